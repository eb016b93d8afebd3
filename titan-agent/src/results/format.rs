//! The format of the file in which an exiting agent stores its unacknowledged results for the next agent of its batch.
//!
//! The file starts with [`MAGIC`]. Each record consists of three numbers (u32, little-endian), a header, and any data
//! that the header announces. The numbers are the header's length, the header's CRC-32 and the data's CRC-32. The file
//! gets its final name only once it is complete and synced.
//!
//! The content of an output file is not copied. The file stays among the attempt's retained files, and a record refers
//! to it.
//!
//! Titan 0.5.0 wrote version 1, which has no checksums, no references and no [`RecordHeader::End`]. In
//! versions 1 and 2, an outcome is an [`OldOutcomeMessage`].

use std::ops::Range;

use serde::{Deserialize, Serialize};
use titan_proto::capture::HEADER_BYTES;
use titan_proto::command::ProcessExit;
use titan_proto::failure::FailureReason;
use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::{AttemptOutcome, FailureCause, ResultSummary, ToManager};

/// The first bytes of the file. The last one is the version of the format.
pub(super) const MAGIC: &[u8; 8] = b"TITANRS3";

pub(super) const COMPLETE_EXTENSION: &str = "complete";
pub(super) const PARTIAL_EXTENSION: &str = "partial";

/// Maximum length of a record's data, so that a record can be read into memory.
pub(super) const MAX_DATA_BYTES: usize = 1 << 20;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum RecordHeader<Message = ToManager> {
    /// The next `length` bytes of an attempt's result, which start at `offset`.
    Output { attempt: AttemptId, offset: u64, length: u32 },
    /// The next `length` bytes of an attempt's checkpoint.
    CheckpointData { attempt: AttemptId, length: u32 },
    /// The end of a checkpoint: its length and CRC-32, or `None` if it is incomplete.
    CheckpointEnd { attempt: AttemptId, length_and_crc: Option<(u64, u32)> },
    /// The last record of an attempt.
    Finished {
        attempt: AttemptId,
        task: TaskId,
        /// Offset of the first stored byte of the result. The manager has received all earlier ones.
        first_offset: u64,
        outcome_message: Message,
        notices: Vec<ToManager>,
        /// The build that computed the result of a kernel task. Another build might have computed other bits.
        kernel_build: Option<String>,
    },
    /// The next bytes of an attempt's result, from `offset` to the end of `extent`. `crc` is their CRC-32.
    OutputFile { attempt: AttemptId, offset: u64, extent: OutputFileExtent, crc: u32 },
    /// The last record of the file.
    End,
}

/// [`ToManager::Finished`] without the kind of a failure. The first field is the position of that variant.
#[derive(Deserialize)]
pub(super) struct OldOutcomeMessage(u32, AttemptId, OldOutcome, Option<ProcessExit>);

#[derive(Deserialize)]
enum OldOutcome {
    Completed(ResultSummary),
    Failed(String, FailureCause, Option<ResultSummary>),
    Cancelled,
}

impl From<OldOutcomeMessage> for ToManager {
    fn from(OldOutcomeMessage(_variant, attempt, outcome, process): OldOutcomeMessage) -> Self {
        let outcome = match outcome {
            OldOutcome::Completed(summary) => AttemptOutcome::Completed(summary),
            OldOutcome::Failed(message, cause, result) => {
                AttemptOutcome::Failed { reason: FailureReason::from_old_message(&message), cause, result }
            }
            OldOutcome::Cancelled => AttemptOutcome::Cancelled,
        };
        Self::Finished { attempt, outcome, process }
    }
}

/// The part of a result that carries the content of one output file, as a series of capture records.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct OutputFileExtent {
    /// The offset of the first record in the result.
    pub(crate) offset: u64,
    /// The file's path in the task directory.
    pub(crate) path: Vec<u8>,
    pub(crate) size_bytes: u64,
    /// The length of the content in each record but the last.
    pub(crate) record_bytes: u32,
}

impl OutputFileExtent {
    /// Returns the offset in the result that follows the last record.
    pub(super) fn end(&self) -> u64 {
        self.offset + self.size_bytes + self.size_bytes.div_ceil(self.record_bytes.into()) * HEADER_BYTES as u64
    }

    /// Returns the offset of the record that contains the result's byte at `offset`, and the record's part of the file.
    pub(super) fn record_at(&self, offset: u64) -> (u64, Range<u64>) {
        let record_bytes = u64::from(self.record_bytes);
        let framed_bytes = record_bytes + HEADER_BYTES as u64;
        let index = (offset - self.offset) / framed_bytes;
        (self.offset + index * framed_bytes, index * record_bytes..self.size_bytes.min((index + 1) * record_bytes))
    }
}

#[cfg(test)]
mod tests {
    use titan_proto::codec;
    use titan_proto::failure::FailureKind;
    use titan_proto::id::Epoch;

    use super::*;

    #[test]
    fn failure_of_version_2_gets_its_kind() {
        let (finished, failed, task_cause) = (1_u32, 1_u32, 0_u32);
        let attempt = AttemptId { epoch: Epoch(1), number: 2 };
        let stored = (finished, attempt, (failed, "timed out after 2s", task_cause, None::<()>), None::<()>);
        let message: OldOutcomeMessage = codec::decode(&codec::encode(&stored).unwrap()).unwrap();
        let outcome = AttemptOutcome::failed(FailureReason::new(FailureKind::TimedOut, "timed out after 2s"));
        assert_eq!(ToManager::from(message), ToManager::Finished { attempt, outcome, process: None });
    }
}
