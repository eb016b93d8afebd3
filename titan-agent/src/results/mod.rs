//! Carries the results and checkpoints of attempts to the manager, even if the manager or the agent changes.
//!
//! Normally, an attempt's data goes straight to the session, which retains it until the manager has received it. When
//! the session ends, the data that it still has is the only copy:
//!
//! - If a new manager takes over, the data is *held* in memory until that manager adopts the attempt.
//! - If the agent exits, the data is *stored* in a file. The next agent offers the stored attempts for
//!   adoption, and *replays* their data from the file. `format` describes the file.

mod format;
mod reader;
mod slow;
#[cfg(test)]
mod tests;
mod writer;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;

use bytes::Bytes;
use titan_proto::codec;
use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::{AttemptOutcome, HeldAttempt, MAX_HELD_ATTEMPTS, ToManager};
use titan_proto::session::Session;

use crate::core::Agent;
pub(crate) use format::OutputFileExtent;
use reader::{AttemptReader, ResultFile, ResultIndex, StoredAttempt, StoredChunk};
pub use slow::SlowResults;
pub use writer::{ResultFileWriter, ResultLocation};

/// Stored data is read only while less than this is waiting for the manager's acknowledgment.
const MAX_REPLAY_BYTES: u64 = 2 << 20;

/// The end of an attempt's checkpoint stream.
#[derive(Debug, Default)]
struct CheckpointTail {
    /// The task of the last complete checkpoint, and the checkpoint's length and CRC-32.
    last_complete: Option<(TaskId, (u64, u32))>,
    /// Length of the abandoned checkpoints that follow it.
    abandoned_bytes: u64,
    /// Length of the checkpoint that is being sent.
    open_bytes: u64,
    /// The end of the stream that no manager has received, while the attempt waits for adoption.
    held_data: Vec<u8>,
}

impl CheckpointTail {
    /// Returns the last complete checkpoint, if `held_data` has all of it. A manager discards a part of one with its
    /// session.
    fn held_complete(&self) -> Option<(TaskId, (u64, u32), &[u8])> {
        let (task, (length, crc)) = self.last_complete?;
        let checkpoint_and_rest = self.held_suffix(length + self.abandoned_bytes + self.open_bytes)?;
        Some((task, (length, crc), &checkpoint_and_rest[..length as usize]))
    }

    /// Returns the start of the checkpoint that is being sent, if `held_data` has all of it.
    fn held_open(&self) -> &[u8] {
        self.held_suffix(self.open_bytes).unwrap_or_default()
    }

    fn held_suffix(&self, length: u64) -> Option<&[u8]> {
        Some(&self.held_data[self.held_data.len().checked_sub(usize::try_from(length).ok()?)?..])
    }
}

/// A stored attempt whose data is being sent.
#[derive(Debug)]
struct Replay {
    attempt: AttemptId,
    /// Number of bytes of the result that the manager already has.
    received_bytes: u64,
    reader: AttemptReader,
}

/// The data of attempts that the manager has not acknowledged.
#[derive(Debug, Default)]
pub struct ResultStreams {
    /// Total number of bytes that each command has written to its result.
    lengths: BTreeMap<AttemptId, u64>,
    /// The output of a previous manager's attempts that the current manager has not adopted yet. Each buffer starts
    /// with the bytes that the previous manager did not acknowledge.
    held_output: BTreeMap<AttemptId, Vec<u8>>,
    /// Where each command's result has the content of its output files.
    output_files: BTreeMap<AttemptId, Vec<OutputFileExtent>>,
    checkpoints: BTreeMap<AttemptId, CheckpointTail>,
    /// The files of previous agents, each with the number of its attempts that are still in `stored`.
    files: BTreeMap<usize, (ResultFile, usize)>,
    /// The attempts of previous agents, each with the key of its file.
    stored: BTreeMap<AttemptId, (usize, StoredAttempt)>,
    replays: VecDeque<Replay>,
    /// The stored attempts whose outcomes the current manager has been sent.
    replayed: BTreeSet<AttemptId>,
    /// The warnings about damaged files that no manager has been sent.
    warnings: Vec<String>,
}

impl ResultStreams {
    /// Opens the files that previous agents have stored, and passes their attempts to `agent`.
    pub fn load(paths: impl Iterator<Item = PathBuf>, agent: &mut Agent) -> Self {
        let mut streams = Self::default();
        for (key, (file, ResultIndex { attempts, damage })) in paths.filter_map(ResultFile::open).enumerate() {
            streams.warnings.extend(damage.as_ref().map(damage_warning));
            streams.files.insert(key, (file, attempts.len()));
            for stored in attempts {
                agent.restore(stored.finished.clone());
                streams.stored.insert(stored.finished.attempt, (key, stored));
            }
        }
        streams
    }

    /// Returns true if a previous agent has exited in an orderly way, and no manager has collected its results.
    pub fn has_stored_results(&self) -> bool {
        !self.files.is_empty()
    }

    /// Returns the warnings about the files of previous agents, once.
    pub(crate) fn take_warnings(&mut self) -> Vec<String> {
        std::mem::take(&mut self.warnings)
    }

    /// Records that a later part of a command's result is the content of an output file.
    pub(crate) fn add_output_file(&mut self, attempt: AttemptId, extent: OutputFileExtent) {
        self.output_files.entry(attempt).or_default().push(extent);
    }

    /// Returns true if an attempt's outcome must not be sent yet, because the manager has not adopted the attempt.
    pub fn is_held(&self, attempt: AttemptId) -> bool {
        self.held_output.contains_key(&attempt)
    }

    /// Returns the size of the output that waits for adoption.
    pub fn held_bytes(&self) -> u64 {
        let checkpoint_data = self.checkpoints.values().map(|tail| &tail.held_data);
        self.held_output.values().chain(checkpoint_data).map(|data| data.len() as u64).sum()
    }

    /// Sends the next bytes of a command's result.
    pub fn send_output(&mut self, session: &mut Session, attempt: AttemptId, bytes: Vec<u8>) {
        *self.lengths.entry(attempt).or_default() += bytes.len() as u64;
        match self.held_output.get_mut(&attempt) {
            Some(held_output) => held_output.extend(bytes),
            None => session.send_chunk(attempt.stream_id(), bytes.into()),
        }
    }

    /// Sends the next bytes of a checkpoint.
    pub fn send_checkpoint_data(&mut self, session: &mut Session, attempt: AttemptId, bytes: Vec<u8>) {
        let tail = self.checkpoints.entry(attempt).or_default();
        tail.open_bytes += bytes.len() as u64;
        if self.held_output.contains_key(&attempt) {
            tail.held_data.extend(bytes);
        } else {
            session.send_chunk(attempt.checkpoint_stream_id(), bytes.into());
        }
    }

    /// Ends a checkpoint. `length_and_crc` is `None` if the checkpoint is incomplete.
    pub fn send_checkpoint_end(
        &mut self,
        session: &mut Session,
        attempt: AttemptId,
        task: TaskId,
        length_and_crc: Option<(u64, u32)>,
    ) {
        let tail = self.checkpoints.entry(attempt).or_default();
        let checkpoint_bytes = std::mem::take(&mut tail.open_bytes);
        match length_and_crc {
            Some(length_and_crc) => (tail.last_complete, tail.abandoned_bytes) = (Some((task, length_and_crc)), 0),
            None => tail.abandoned_bytes += checkpoint_bytes,
        }
        if !self.is_held(attempt) {
            send_checkpoint_end(session, attempt, task, length_and_crc);
        }
    }

    /// Holds the data that the previous manager has not acknowledged, and returns the attempts to offer to the new one.
    pub fn take_over(&mut self, previous_session: Session, agent: &Agent) -> Vec<HeldAttempt> {
        let mut unacknowledged = previous_session.into_unacknowledged();
        self.hold_checkpoints(&mut unacknowledged);
        self.replays.clear();
        self.replayed.clear();
        self.remove_collected_files();
        let offer = |(attempt, task, state)| {
            let first_offset = match self.stored.get(&attempt) {
                Some((_, stored)) => stored.first_offset,
                None => self.hold(attempt, &mut unacknowledged),
            };
            HeldAttempt { attempt, task, state, first_offset }
        };
        agent.held_attempts().into_iter().take(MAX_HELD_ATTEMPTS).map(offer).collect()
    }

    fn hold_checkpoints(&mut self, unacknowledged: &mut BTreeMap<u64, Vec<u8>>) {
        for (attempt, tail) in &mut self.checkpoints {
            tail.held_data.extend(unacknowledged.remove(&attempt.checkpoint_stream_id()).unwrap_or_default());
        }
    }

    /// Sends the checkpoints that an adopted attempt has saved without a manager.
    fn resend_checkpoints(&mut self, session: &mut Session, attempt: AttemptId) {
        let Some(tail) = self.checkpoints.get_mut(&attempt) else { return };
        if let Some((task, length_and_crc, data)) = tail.held_complete() {
            session.send_chunk(attempt.checkpoint_stream_id(), Bytes::copy_from_slice(data));
            send_checkpoint_end(session, attempt, task, Some(length_and_crc));
        }
        session.send_chunk(attempt.checkpoint_stream_id(), Bytes::copy_from_slice(tail.held_open()));
        (tail.held_data, tail.abandoned_bytes) = (Vec::new(), 0);
    }

    /// Moves an attempt's output from `unacknowledged` to `held_output`, and returns the offset of its first byte.
    fn hold(&mut self, attempt: AttemptId, unacknowledged: &mut BTreeMap<u64, Vec<u8>>) -> u64 {
        // After consecutive takeovers, some output may still be held from an earlier manager. It comes first.
        let held_output = self.held_output.entry(attempt).or_default();
        held_output.extend(unacknowledged.remove(&attempt.stream_id()).unwrap_or_default());
        self.lengths.get(&attempt).map_or(0, |length| length.saturating_sub(held_output.len() as u64))
    }

    /// Sends the part of an adopted attempt's result that the manager is missing, followed by the outcome if there is
    /// one. `kernel_result` is empty for a command.
    pub fn resend(
        &mut self,
        session: &mut Session,
        attempt: AttemptId,
        received_bytes: u64,
        kernel_result: Bytes,
        outcome: Option<&ToManager>,
    ) {
        if let Some((_, stored)) = self.stored.get(&attempt) {
            return self.replays.push_back(Replay { attempt, received_bytes, reader: AttemptReader::new(stored) });
        }
        self.resend_checkpoints(session, attempt);
        let held_output = self.held_output.remove(&attempt).unwrap_or_default();
        // A kernel's result is available in full. Of a command's, only the unacknowledged tail is.
        let missing_data = if kernel_result.is_empty() {
            let offset = self.lengths.get(&attempt).map_or(0, |length| length.saturating_sub(held_output.len() as u64));
            without_received(held_output.into(), offset, received_bytes)
        } else {
            without_received(kernel_result, 0, received_bytes)
        };
        match outcome {
            Some(outcome) => session.send_final_chunk(attempt.stream_id(), missing_data, encode(outcome)),
            None => session.send_chunk(attempt.stream_id(), missing_data),
        }
    }

    /// Sends as much stored data as the session should buffer. Must be called whenever the manager has acknowledged
    /// some.
    pub fn replay(&mut self, session: &mut Session) {
        while session.unacked_bulk_bytes() < MAX_REPLAY_BYTES
            && let Some(Replay { attempt, received_bytes, reader }) = self.replays.front_mut()
        {
            let attempt = *attempt;
            let (file_key, stored) = &self.stored[&attempt];
            let (file, _) = &self.files[file_key];
            match reader.next_chunk(file, stored) {
                Ok(Some(StoredChunk::Output { offset, data })) => {
                    session.send_chunk(attempt.stream_id(), without_received(data.into(), offset, *received_bytes));
                }
                Ok(Some(StoredChunk::CheckpointData(data))) => {
                    session.send_chunk(attempt.checkpoint_stream_id(), data.into());
                }
                Ok(Some(StoredChunk::CheckpointEnd(length_and_crc))) => {
                    send_checkpoint_end(session, attempt, stored.finished.task, length_and_crc);
                }
                Ok(None) => {
                    session.send_final_chunk(
                        attempt.stream_id(),
                        Bytes::new(),
                        encode(&stored.finished.outcome_message),
                    );
                    self.replayed.insert(attempt);
                    self.replays.pop_front();
                }
                Err(error) => {
                    session.send(encode(&ToManager::Warning { text: damage_warning(&error) }));
                    // The task is not at fault, so it runs again as if it had been stopped.
                    let outcome = ToManager::Finished { attempt, outcome: AttemptOutcome::Cancelled, process: None };
                    session.send_final_chunk(attempt.stream_id(), Bytes::new(), encode(&outcome));
                    self.replays.pop_front();
                }
            }
        }
    }

    /// Discards all data of an attempt that the manager has acknowledged or declined.
    pub fn discard(&mut self, attempt: AttemptId) {
        self.lengths.remove(&attempt);
        self.output_files.remove(&attempt);
        self.held_output.remove(&attempt);
        self.checkpoints.remove(&attempt);
        let Some((file_key, StoredAttempt { finished, .. })) = self.stored.remove(&attempt) else { return };
        self.replays.retain(|replay| replay.attempt != attempt);
        if let Some((file, attempt_count)) = self.files.get_mut(&file_key) {
            *attempt_count -= 1;
            // The previous agent has also kept the output files for `titan fetch`, in case that no manager would accept
            // them. They share their directory with any other files that the attempt has left.
            let has_completed =
                matches!(finished.outcome_message, ToManager::Finished { outcome: AttemptOutcome::Completed(_), .. });
            let has_other_files = finished.notices.iter().any(|notice| matches!(notice, ToManager::FilesRetained(_)));
            let was_replayed = self.replayed.remove(&attempt);
            if was_replayed && has_completed && !has_other_files {
                titan_fs::cache::force_remove(&file.retained_dir(&finished));
            }
        }
        self.remove_collected_files();
    }

    /// Discards the stored attempts that were replayed. A manager that ends the session has received their outcomes,
    /// but its acknowledgments may never arrive.
    pub fn discard_replayed(&mut self) {
        for attempt in self.replayed.clone() {
            self.discard(attempt);
        }
    }

    fn remove_collected_files(&mut self) {
        for (_, (file, _)) in self.files.extract_if(.., |_, (_, attempt_count)| *attempt_count == 0) {
            writer::remove_with_empty_parents(&file.path);
        }
    }

    /// Passes the data that the manager has not acknowledged to `writer`, because the agent exits. Any later data must
    /// go directly to `writer`.
    pub fn store(mut self, session: Session, writer: &mut ResultFileWriter<'_>) {
        let mut unacknowledged = session.into_unacknowledged();
        for (attempt, extents) in std::mem::take(&mut self.output_files) {
            for extent in extents {
                writer.add_output_file(attempt, extent);
            }
        }
        for attempt in self.lengths.keys().copied().collect::<Vec<_>>() {
            writer.start_output(attempt, self.hold(attempt, &mut unacknowledged));
            writer.write_output(attempt, &self.held_output.remove(&attempt).unwrap_or_default());
        }
        self.hold_checkpoints(&mut unacknowledged);
        for (attempt, tail) in self.checkpoints {
            if let Some((_, length_and_crc, data)) = tail.held_complete() {
                writer.write_checkpoint_data(attempt, data);
                writer.write_checkpoint_end(attempt, Some(length_and_crc));
            }
            writer.write_checkpoint_data(attempt, tail.held_open());
        }
    }
}

fn damage_warning(error: &std::io::Error) -> String {
    format!("a stored result is damaged, so its task runs again: {error}")
}

/// Returns `data`, which starts at `offset` in a result, without the bytes that the manager has already received.
fn without_received(mut data: Bytes, offset: u64, received_bytes: u64) -> Bytes {
    data.split_off(received_bytes.saturating_sub(offset).min(data.len() as u64) as usize)
}

fn send_checkpoint_end(session: &mut Session, attempt: AttemptId, task: TaskId, length_and_crc: Option<(u64, u32)>) {
    let trailer = encode(&ToManager::Checkpoint { attempt, task, length_and_crc });
    session.send_final_chunk(attempt.checkpoint_stream_id(), Bytes::new(), trailer);
}

/// Encodes a message for the manager.
pub fn encode(message: &ToManager) -> Vec<u8> {
    codec::encode(message).expect("agent messages fit the size limit because failure reasons are truncated")
}
