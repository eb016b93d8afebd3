//! Message ↔ bytes. The only module that knows the encodings, bincode and postcard, so that each can be exchanged in one place.
//!
//! bincode 2 without a limit lets a length in the input abort the process, and it accepts input with bytes left over.
//! So every decoding here has a limit, and all input must be consumed.

use std::fmt::Display;

use bincode::config::{self, Configuration, Fixint, Limit, LittleEndian};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Longest encoded message, in bytes. The parameters of a kernel are the largest thing in any message.
pub const MAX_MESSAGE_BYTES: usize = 1 << 20;
/// Longest value in a file of titan's own, in bytes.
pub const MAX_LONG_BYTES: usize = 1 << 30;

/// Reason why a message can't be encoded, or bytes can't be decoded.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the fields are what their names say")]
pub enum CodecError {
    /// The message is longer than it may be.
    #[error("cannot encode a message within the limit of {max_bytes} bytes: {cause}")]
    Encode { max_bytes: usize, cause: String },
    /// The bytes aren't a message of this version.
    #[error("cannot decode a message of {bytes} bytes: {cause}")]
    Decode { bytes: usize, cause: String },
    /// More bytes follow a complete message.
    #[error("{extra} unexpected bytes after the end of a message")]
    Trailing { extra: usize },
}

const fn config<const MAX_BYTES: usize>() -> Configuration<LittleEndian, Fixint, Limit<MAX_BYTES>> {
    config::standard().with_little_endian().with_fixed_int_encoding().with_limit::<MAX_BYTES>()
}

/// Returns an encoded value if it has at most `max_bytes`. The encoders themselves know no limit.
fn bounded(max_bytes: usize, encoded: Result<Vec<u8>, impl Display>) -> Result<Vec<u8>, CodecError> {
    match encoded {
        Ok(bytes) if bytes.len() <= max_bytes => Ok(bytes),
        Ok(bytes) => Err(CodecError::Encode { max_bytes, cause: format!("the message is {} bytes long", bytes.len()) }),
        Err(error) => Err(CodecError::Encode { max_bytes, cause: error.to_string() }),
    }
}

/// Returns a decoded value if `bytes` has nothing after it.
fn whole<T>(bytes: &[u8], decoded: Result<(T, usize), impl Display>) -> Result<T, CodecError> {
    match decoded {
        Ok((value, used)) if used == bytes.len() => Ok(value),
        Ok((_, used)) => Err(CodecError::Trailing { extra: bytes.len() - used }),
        Err(error) => Err(CodecError::Decode { bytes: bytes.len(), cause: error.to_string() }),
    }
}

/// Encodes a message.
///
/// # Errors
/// The message is longer than [`MAX_MESSAGE_BYTES`].
pub fn encode<T: Serialize>(message: &T) -> Result<Vec<u8>, CodecError> {
    bounded(MAX_MESSAGE_BYTES, bincode::serde::encode_to_vec(message, config::<MAX_MESSAGE_BYTES>()))
}

/// Decodes a message.
///
/// # Errors
/// The bytes are no such message, or more bytes follow it.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    whole(bytes, bincode::serde::decode_from_slice(bytes, config::<MAX_MESSAGE_BYTES>()))
}

/// Encodes a value for a file of titan's own.
///
/// # Errors
/// The value is longer than [`MAX_LONG_BYTES`].
pub fn encode_long<T: Serialize>(value: &T) -> Result<Vec<u8>, CodecError> {
    bounded(MAX_LONG_BYTES, bincode::serde::encode_to_vec(value, config::<MAX_LONG_BYTES>()))
}

/// Decodes a value that [`encode_long`] has encoded. Only for bytes whose checksum was right, because lengths in them are believed.
///
/// # Errors
/// The bytes are no such value, or more bytes follow it.
pub fn decode_long<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    whole(bytes, bincode::serde::decode_from_slice(bytes, config::<MAX_LONG_BYTES>()))
}

/// Decodes a value that [`encode_long`] has encoded, and allocates at most `MAX_BYTES` whatever lengths it claims.
///
/// # Errors
/// The bytes are no such value, or more bytes follow it.
pub fn decode_limited<T: DeserializeOwned, const MAX_BYTES: usize>(bytes: &[u8]) -> Result<T, CodecError> {
    whole(bytes, bincode::serde::decode_from_slice(bytes, config::<MAX_BYTES>()))
}

/// Encodes a value as [`encode`] does, but with numbers only as long as they need to be. This takes a third of the
/// bytes and more time. It is for values that are kept in great numbers.
///
/// # Errors
/// The value is longer than [`MAX_MESSAGE_BYTES`].
pub fn encode_compact<T: Serialize>(value: &T) -> Result<Vec<u8>, CodecError> {
    bounded(MAX_MESSAGE_BYTES, postcard::to_allocvec(value))
}

/// Decodes a value that [`encode_compact`] has encoded.
///
/// # Errors
/// The bytes are no such value, or more bytes follow it.
pub fn decode_compact<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    whole(bytes, postcard::take_from_bytes(bytes).map(|(value, rest)| (value, bytes.len() - rest.len())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Blank, CommandJob, CommandTask, ProcessEnd, Secret, Word, Workdir};
    use crate::files::{BlobId, Content, Entry, EntryKind, FileSet, OutputPattern};
    use crate::id::{AttemptId, Epoch, JobId, TaskId};
    use crate::message::{Configure, Held, HeldState, Outcome, Part, ResultSummary, ToAgent, ToManager, Work};
    use crate::service::{Alive, Check, Endpoint, Port, Service};

    fn attempt() -> AttemptId {
        AttemptId { epoch: Epoch(1), number: 2 }
    }

    fn configure() -> Configure {
        let (batch, host) = ("b".to_owned(), "h".to_owned());
        Configure {
            batch,
            host,
            slots: 2,
            heartbeat_ms: 3,
            lease_ms: 4,
            ends_with_channel: false,
            cache_bytes: 5,
            reports_load: true,
            kept_key: 6,
            time_left_ms: None,
            declared_gpus: None,
            reports_gpus: false,
        }
    }

    fn command_job() -> CommandJob {
        CommandJob {
            name: "j".into(),
            env: vec![(vec![1], Secret(Word::from(&[2][..])))],
            setup: Some(Secret(vec![3])),
            workdir: Workdir::Folder(vec![4]),
            timeout_ms: 5,
            kill_after_ms: 6,
            nice: 7,
            cpus: 8,
            memory_bytes: 9,
            resources: vec![("r".into(), 10)],
            captures: true,
            service: Some(Box::new(service())),
            needs: vec!["s".into()],
            setup_has_inputs: true,
            project: Some(crate::command::ProjectId(13)),
            venv: Some(crate::files::BlobId([11; 32])),
            gpu_thousandths: 12,
        }
    }

    fn service() -> Service {
        Service {
            ports: vec![Port { name: "p".into(), number: 1 }],
            is_shared: true,
            ready: Check::Http { port: "p".into(), path: "/".into(), status: 2 },
            ready_within_ms: 3,
            alive: Some(Alive { check: Check::Connect("p".into()), every_ms: 4, tries: 5 }),
            stop_signal: 6,
        }
    }

    fn endpoint() -> Endpoint {
        Endpoint { address: [127, 0, 0, 1].into(), ports: vec![("p".into(), 7)] }
    }

    fn command_task() -> CommandTask {
        let words = vec![Word { text: vec![1], blanks: vec![(2, Blank::Slot)] }];
        let outputs = vec![OutputPattern { text: vec![6], is_glob: true }];
        let inputs = vec![FileSet::Job(JobId(7)), FileSet::Attempt(attempt())];
        CommandTask {
            words,
            number: 9,
            env: vec![(vec![3], Secret(Word::from(&[4][..])))],
            folder: None,
            stdin: Some(vec![5]),
            inputs,
            outputs,
            checkpoint: Some(crate::command::Checkpoint { path: vec![8], interval_ms: 10 }),
        }
    }

    fn entries() -> Vec<Entry> {
        let entry = |kind| Entry { place: vec![1], mode: 2, mtime_ns: 3, kind };
        let file = |content| EntryKind::File { bytes: 4, content };
        vec![
            entry(file(Content::Blob(BlobId([5; 32])))),
            entry(file(Content::Here(vec![6]))),
            entry(file(Content::Follows)),
            entry(EntryKind::Folder),
            entry(EntryKind::Link { target: vec![7] }),
        ]
    }

    fn process() -> Option<ProcessEnd> {
        Some(ProcessEnd { exit: Some(1), signal: Some(2), wall_us: 3, cpu_us: 4, max_rss_bytes: 5 })
    }

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    #[test]
    fn messages_to_agents_keep_their_bytes_within_a_protocol_version() {
        let (attempt, task) = (attempt(), TaskId { job: JobId(3), index: 4 });
        let work = Work::Kernel { name: "m".into(), params: vec![9], timeout_ms: 0 };
        let golden = [
            (
                ToAgent::Configure(configure()),
                "000000000100000000000000620100000000000000680200000003000000000000000400000000000000000500000000000000010600000000000000000000",
            ),
            (
                ToAgent::Job { job: JobId(3), work },
                "01000000030000000000000001000000000000006d0100000000000000090000000000000000",
            ),
            (
                ToAgent::Start { attempt, task, tried: 5, part: Part::OfJob },
                "02000000010000000200000003000000040000000500000000000000",
            ),
            (
                ToAgent::Start { attempt, task, tried: 5, part: Part::Run { params: vec![1], index: 2 } },
                "0200000001000000020000000300000004000000050000000100000001000000000000000102000000",
            ),
            (
                ToAgent::Start { attempt, task, tried: 5, part: Part::Command(Box::new(command_task())) },
                "02000000010000000200000003000000040000000500000002000000010000000000000001000000000000000101000000000000000200000000000000090000000000000001000000000000000100000000000000030100000000000000040000000000000000000101000000000000000502000000000000000000000007000000010000000100000002000000010000000000000001000000000000000601010100000000000000080a00000000000000",
            ),
            (
                ToAgent::Job { job: JobId(3), work: Work::Command(command_job()) },
                "01000000030000000100000001000000000000006a010000000000000001000000000000000101000000000000000200000000000000000101000000000000000301010d00000000000000010b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b01000000010000000000000004050000000000000006000000000000000700000008000000090000000000000001000000000000000100000000000000720a0000000c000000010101000000000000000100000000000000700100010200000001000000000000007001000000000000002f020003000000000000000101000000010000000000000070040000000000000005000000060000000100000000000000010000000000000073",
            ),
            (ToAgent::Recall { attempt }, "030000000100000002000000"),
            (ToAgent::Adopt { attempt, task, have: 7 }, "08000000010000000200000003000000040000000700000000000000"),
            (ToAgent::Forget { attempt }, "090000000100000002000000"),
            (ToAgent::Cancel { attempt }, "040000000100000002000000"),
            (ToAgent::Acknowledge { attempt }, "050000000100000002000000"),
            (
                ToAgent::Files { set: FileSet::Job(JobId(3)), entries: entries() },
                "060000000000000003000000050000000000000001000000000000000102000000030000000000000000000000040000000000000000000000050505050505050505050505050505050505050505050505050505050505050501000000000000000102000000030000000000000000000000040000000000000001000000010000000000000006010000000000000001020000000300000000000000000000000400000000000000020000000100000000000000010200000003000000000000000100000001000000000000000102000000030000000000000002000000010000000000000007",
            ),
            (
                ToAgent::Serving { service: "s".into(), endpoints: vec![endpoint()] },
                "0a0000000100000000000000730100000000000000000000007f00000101000000000000000100000000000000700700",
            ),
            (ToAgent::Retire { attempt }, "0b0000000100000002000000"),
            (ToAgent::Slots { slots: 3 }, "0c00000003000000"),
            (ToAgent::Piece { stream: 1, failure: Some("x".into()) }, "07000000010000000000000001010000000000000078"),
        ];
        for (message, bytes) in golden {
            assert_eq!(hex(&encode(&message).unwrap()), bytes, "{message:?}");
            assert_eq!(decode::<ToAgent>(&encode(&message).unwrap()).unwrap(), message);
        }
    }

    #[test]
    fn messages_to_managers_keep_their_bytes_within_a_protocol_version() {
        let (attempt, task) = (attempt(), TaskId { job: JobId(3), index: 4 });
        let held = vec![Held { attempt, task, state: HeldState::Stops, from: 5 }];
        let completed = Outcome::Completed(ResultSummary { bytes: 5, crc: 6, compute_us: 7 });
        let golden = [
            (ToManager::Started { attempt }, "000000000100000002000000"),
            (
                ToManager::Finished { attempt, outcome: completed, process: process() },
                "0100000001000000020000000000000005000000000000000600000007000000000000000101010000000102000000030000000000000004000000000000000500000000000000",
            ),
            (
                ToManager::Finished { attempt, outcome: Outcome::failed("x"), process: None },
                "01000000010000000200000001000000010000000000000078000000000000",
            ),
            (
                ToManager::Finished { attempt, outcome: Outcome::Cancelled, process: None },
                "0100000001000000020000000200000000",
            ),
            (ToManager::Recalled { attempt }, "020000000100000002000000"),
            (
                ToManager::Holds { held },
                "06000000010000000000000001000000020000000300000004000000010000000500000000000000",
            ),
            (ToManager::Room { tasks: 1, reason: "x".into() }, "0700000001000000010000000000000078"),
            (ToManager::Left { task, names: "a".into() }, "080000000300000004000000010000000000000061"),
            (
                ToManager::Ready { attempt, endpoint: endpoint() },
                "090000000100000002000000000000007f00000101000000000000000100000000000000700700",
            ),
            (
                ToManager::Wrote { task, text: vec![8], missing: 9 },
                "0a00000003000000040000000100000000000000080900000000000000",
            ),
            (ToManager::AlreadyStarted { attempt }, "030000000100000002000000"),
            (ToManager::Load { load_hundredths: 1, free_memory_bytes: 2 }, "04000000010000000200000000000000"),
            (
                ToManager::Want { stream: 1, blob: BlobId([2; 32]), offset: 3, bytes: 4 },
                "050000000100000000000000020202020202020202020202020202020202020202020202020202020202020203000000000000000400000000000000",
            ),
        ];
        for (message, bytes) in golden {
            assert_eq!(hex(&encode(&message).unwrap()), bytes, "{message:?}");
            assert_eq!(decode::<ToManager>(&encode(&message).unwrap()).unwrap(), message);
        }
    }

    #[test]
    fn bytes_after_a_message_are_an_error() {
        let mut bytes = encode(&ToAgent::Recall { attempt: attempt() }).unwrap();
        bytes.push(0);
        assert!(matches!(decode::<ToAgent>(&bytes), Err(CodecError::Trailing { extra: 1 })));
    }

    #[test]
    fn a_length_beyond_the_limit_is_an_error_and_no_allocation() {
        let mut bytes = vec![1, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0];
        bytes.extend(u64::MAX.to_le_bytes());
        assert!(matches!(decode::<ToAgent>(&bytes), Err(CodecError::Decode { .. })));
        bytes.truncate(12);
        bytes.extend((1u64 << 40).to_le_bytes());
        assert!(matches!(decode::<ToAgent>(&bytes), Err(CodecError::Decode { .. })));
    }

    #[test]
    fn a_message_beyond_the_limit_is_refused_before_it_is_sent() {
        let work = Work::Kernel { name: "m".into(), params: vec![0; MAX_MESSAGE_BYTES], timeout_ms: 0 };
        assert!(matches!(encode(&ToAgent::Job { job: JobId(0), work }), Err(CodecError::Encode { .. })));
    }
}
