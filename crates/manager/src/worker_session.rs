//! The manager's side of a session with a worker.
//!
//! A [`WorkerSession`] tracks the worker's attempts and rejects messages that violate the protocol. It performs no I/O,
//! so both real connections and the simulator can use it.

use std::collections::HashMap;
use std::io;

use titan_proto::codec::{self, CodecError};
use titan_proto::frame::Frame;
use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::{AttemptOutcome, ResultSummary, RetainedFiles, ToAgent, ToManager};
use titan_proto::session::{IncomingPayload, Session, SessionError};
use titan_proto::time::Timestamp;

/// The `received_bytes` of a [`ToAgent::Adopt`] that asks for no more of a result, because it is discarded.
pub const ENTIRE_RESULT_BYTES: u64 = u64::MAX;

/// Storage for the results and checkpoints that attempts send.
pub trait ResultStore {
    /// Stores the next bytes of an attempt's result.
    ///
    /// # Errors
    /// The bytes cannot be stored.
    fn append(&mut self, attempt: AttemptId, data: &[u8]) -> Result<(), ResultStoreError>;

    /// Finishes the result of an attempt that has reported its outcome. Returns the effective outcome, which is a
    /// failure if the result is incomplete.
    fn finish(&mut self, attempt: AttemptId, outcome: AttemptOutcome, summary: ResultSummary) -> AttemptOutcome;

    /// Discards the result of an attempt. No more bytes follow.
    fn abandon(&mut self, attempt: AttemptId);

    /// Stores the next bytes of an attempt's checkpoint.
    fn append_checkpoint(&mut self, attempt: AttemptId, data: &[u8]);

    /// Commits the appended bytes as the task's checkpoint if they match `length_and_crc`, which is `None` if the agent
    /// abandoned the checkpoint. Returns true on a match.
    ///
    /// # Errors
    /// Local storage has failed.
    fn finish_checkpoint(
        &mut self,
        attempt: AttemptId,
        task: TaskId,
        length_and_crc: Option<(u64, u32)>,
    ) -> io::Result<bool>;
}

/// An error while storing the bytes of a result.
#[derive(Debug, thiserror::Error)]
pub enum ResultStoreError {
    /// The sender violated the protocol.
    #[error(transparent)]
    Protocol(Box<dyn std::error::Error + Send + Sync>),
    /// Local storage failed, which fails the attempt.
    #[error("cannot store the task's output locally: {0}")]
    Local(#[source] io::Error),
}

/// A protocol violation by a worker, which ends its session.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ProtocolViolation {
    /// The worker sent frames out of order.
    #[error("{0}")]
    Session(#[from] SessionError),
    /// The worker sent bytes that do not decode as a message.
    #[error("{0}")]
    Codec(#[from] CodecError),
    /// The worker reported the outcome of an attempt that it does not hold.
    #[error("received an outcome for attempt {0}, which the agent is not running")]
    UnexpectedOutcome(AttemptId),
    /// The worker sent the result of an attempt that it does not hold.
    #[error("received a result for attempt {0}, which the agent is not running")]
    UnexpectedResult(AttemptId),
    /// The store has rejected a result.
    #[error(transparent)]
    Rejected(ResultStoreError),
}

/// The content of a received frame, as far as it concerns the manager.
#[derive(Debug)]
pub enum FrameContent {
    /// A message to pass to the manager.
    Message(ToManager),
    /// The frame has no message for the manager, but shows that the worker is alive.
    NoMessage,
}

/// The state of an assigned attempt's result.
#[derive(Debug)]
enum ResultState {
    /// The attempt may send its result and checkpoints. The value is the attempt's task.
    Open(TaskId),
    /// The attempt's result is discarded, and this outcome replaces the one that it reports.
    Discarded(AttemptOutcome),
    /// The attempt has reported its outcome; nothing more follows.
    Finished,
}

/// A session with one worker, and the attempts assigned through it.
#[derive(Debug)]
pub struct WorkerSession {
    /// The underlying transport session.
    pub session: Session,
    /// Attempts assigned to the worker and not yet acknowledged.
    attempts: HashMap<AttemptId, ResultState>,
}

impl WorkerSession {
    /// Creates the state for a new session.
    pub fn new(session: Session) -> Self {
        Self { session, attempts: HashMap::new() }
    }

    /// Sends a message to the worker. Starting or adopting an attempt allows the worker to send its result.
    /// Acknowledging an attempt removes it from the session.
    ///
    /// # Errors
    /// The message is too long. Nothing is sent in that case.
    pub fn send(&mut self, message: &ToAgent, store: &mut impl ResultStore) -> Result<(), CodecError> {
        let bytes = codec::encode(message)?;
        match message {
            ToAgent::Adopt { attempt, received_bytes: ENTIRE_RESULT_BYTES, .. } => self.discard_result(*attempt),
            ToAgent::Start { attempt, task, .. } | ToAgent::Adopt { attempt, task, .. } => {
                self.attempts.insert(*attempt, ResultState::Open(*task));
            }
            ToAgent::Acknowledge { attempt } => self.remove_attempt(*attempt, store),
            _ => {}
        }
        self.session.send(bytes);
        Ok(())
    }

    /// Discards the result of an attempt that was just adopted from a previous manager. The attempt's outcome becomes
    /// CANCELLED.
    pub fn discard_result(&mut self, attempt: AttemptId) {
        self.attempts.insert(attempt, ResultState::Discarded(AttemptOutcome::Cancelled));
    }

    /// Returns true if the worker holds an attempt whose outcome has not been acknowledged.
    pub fn has_attempts(&self) -> bool {
        !self.attempts.is_empty()
    }

    /// Handles a frame that has arrived.
    ///
    /// # Errors
    /// The frame violates the protocol.
    pub fn on_frame(
        &mut self,
        now: Timestamp,
        frame: Frame,
        store: &mut impl ResultStore,
    ) -> Result<FrameContent, ProtocolViolation> {
        match self.session.on_frame(now, frame)? {
            IncomingPayload::Control(bytes) => {
                match codec::decode(&bytes)? {
                    // Ignore these messages unless the attempt is open. They are not a violation, because an agent may
                    // still send them for an attempt of a previous manager that was not adopted.
                    ToManager::FilesRetained(RetainedFiles { attempt, task, .. })
                    | ToManager::Checkpoint { attempt, task, .. }
                        if self.task_if_open(attempt) != Some(task) =>
                    {
                        Ok(FrameContent::NoMessage)
                    }
                    message @ ToManager::Checkpoint { attempt, task, length_and_crc } => {
                        Ok(match store.finish_checkpoint(attempt, task, length_and_crc) {
                            Ok(true) => FrameContent::Message(message),
                            Ok(false) => FrameContent::NoMessage,
                            Err(error) => FrameContent::Message(ToManager::Warning {
                                text: format!("cannot store a checkpoint in the batch directory: {error}"),
                            }),
                        })
                    }
                    message => self.on_message(message, store).map(FrameContent::Message),
                }
            }
            IncomingPayload::Bulk { stream: stream_id, data } => {
                match AttemptId::from_checkpoint_stream_id(stream_id) {
                    Some(attempt) if self.task_if_open(attempt).is_some() => store.append_checkpoint(attempt, &data),
                    Some(_) => {}
                    None => self.on_result_data(AttemptId::from_stream_id(stream_id), &data, store)?,
                }
                Ok(FrameContent::NoMessage)
            }
            IncomingPayload::Empty => Ok(FrameContent::NoMessage),
        }
    }

    /// Returns an attempt's task if the attempt is in [`ResultState::Open`].
    fn task_if_open(&self, attempt: AttemptId) -> Option<TaskId> {
        if let ResultState::Open(task) = self.attempts.get(&attempt)? { Some(*task) } else { None }
    }

    /// Updates the attempt that a message concerns, if any. Returns the message to pass to the manager, in which the
    /// attempt's outcome may have been replaced.
    fn on_message(&mut self, message: ToManager, store: &mut impl ResultStore) -> Result<ToManager, ProtocolViolation> {
        let (attempt, outcome, process) = match message {
            ToManager::Finished { attempt, outcome, process } => (attempt, outcome, process),
            ToManager::Recalled { attempt } => {
                self.remove_attempt(attempt, store);
                return Ok(message);
            }
            other => return Ok(other),
        };
        let state = self.attempts.get_mut(&attempt).map(|state| std::mem::replace(state, ResultState::Finished));
        let outcome = match (state, outcome.result()) {
            (None | Some(ResultState::Finished), _) => return Err(ProtocolViolation::UnexpectedOutcome(attempt)),
            (Some(ResultState::Discarded(_)), _) if outcome == AttemptOutcome::Cancelled => outcome,
            (Some(ResultState::Discarded(replacement)), _) => replacement,
            (Some(ResultState::Open(_)), Some(summary)) => store.finish(attempt, outcome, summary),
            (Some(ResultState::Open(_)), None) => {
                store.abandon(attempt);
                outcome
            }
        };
        Ok(ToManager::Finished { attempt, outcome, process })
    }

    fn on_result_data(
        &mut self,
        attempt: AttemptId,
        data: &[u8],
        store: &mut impl ResultStore,
    ) -> Result<(), ProtocolViolation> {
        match self.attempts.get(&attempt) {
            Some(ResultState::Open(_)) => {}
            Some(ResultState::Discarded(_)) => return Ok(()),
            Some(ResultState::Finished) | None => return Err(ProtocolViolation::UnexpectedResult(attempt)),
        }
        match store.append(attempt, data) {
            Ok(()) => Ok(()),
            Err(error @ ResultStoreError::Protocol(_)) => Err(ProtocolViolation::Rejected(error)),
            Err(error @ ResultStoreError::Local(_)) => {
                store.abandon(attempt);
                self.attempts.insert(attempt, ResultState::Discarded(AttemptOutcome::failed(error.to_string())));
                Ok(())
            }
        }
    }

    fn remove_attempt(&mut self, attempt: AttemptId, store: &mut impl ResultStore) {
        if self.attempts.remove(&attempt).is_some() {
            store.abandon(attempt);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use titan_proto::frame::FrameKind;
    use titan_proto::id::{Epoch, JobId, TaskId};
    use titan_proto::message::TaskPayload;

    use super::*;

    /// A store that accepts at most 4 bytes per attempt.
    #[derive(Default)]
    struct LimitedStore {
        buffers: HashMap<AttemptId, Vec<u8>>,
        is_full: bool,
    }

    impl ResultStore for LimitedStore {
        fn append(&mut self, attempt: AttemptId, data: &[u8]) -> Result<(), ResultStoreError> {
            if self.is_full {
                return Err(ResultStoreError::Local(io::Error::other("no room")));
            }
            let buffer = self.buffers.entry(attempt).or_default();
            buffer.extend_from_slice(data);
            if buffer.len() > 4 { Err(ResultStoreError::Protocol("too much".into())) } else { Ok(()) }
        }

        fn finish(&mut self, attempt: AttemptId, outcome: AttemptOutcome, summary: ResultSummary) -> AttemptOutcome {
            let stored_bytes = self.buffers.get(&attempt).map_or(0, Vec::len);
            if stored_bytes as u64 == summary.size_bytes { outcome } else { AttemptOutcome::failed("damaged") }
        }

        fn append_checkpoint(&mut self, _attempt: AttemptId, _data: &[u8]) {}

        fn finish_checkpoint(&mut self, _: AttemptId, _: TaskId, _: Option<(u64, u32)>) -> io::Result<bool> {
            Ok(true)
        }

        fn abandon(&mut self, attempt: AttemptId) {
            self.buffers.remove(&attempt);
        }
    }

    /// Feeds frames to a session whose worker was assigned attempt 1.
    struct SessionHarness {
        session: WorkerSession,
        store: LimitedStore,
        sequence: u64,
    }

    fn attempt(number: u32) -> AttemptId {
        AttemptId { epoch: Epoch(1), number }
    }

    fn completed(size_bytes: u64) -> AttemptOutcome {
        AttemptOutcome::Completed(ResultSummary { size_bytes, crc: 0, run_time_us: 0 })
    }

    impl SessionHarness {
        fn new() -> Self {
            let session = WorkerSession::new(Session::new(Timestamp::default(), Duration::from_secs(1)));
            let mut harness = Self { session, store: LimitedStore::default(), sequence: 0 };
            let task = TaskId { job: JobId(0), index: 0 };
            let start = ToAgent::Start { attempt: attempt(1), task, attempt_count: 1, payload: TaskPayload::Kernel };
            harness.session.send(&start, &mut harness.store).unwrap();
            harness
        }

        fn receive_frame(&mut self, kind: FrameKind, payload: Vec<u8>) -> Result<FrameContent, String> {
            self.sequence += 1;
            let frame = Frame { kind, sequence: self.sequence, ack_sequence: 0, payload: payload.into() };
            self.session.on_frame(Timestamp::default(), frame, &mut self.store).map_err(|error| error.to_string())
        }

        fn receive_data(&mut self, attempt_number: u32, data: &[u8]) -> Result<FrameContent, String> {
            let payload = [&attempt(attempt_number).stream_id().to_le_bytes()[..], data].concat();
            self.receive_frame(FrameKind::Bulk, payload)
        }

        fn receive_message(&mut self, message: &ToManager) -> Result<FrameContent, String> {
            self.receive_frame(FrameKind::Control, codec::encode(message).unwrap())
        }

        fn receive_outcome(&mut self, attempt_number: u32, outcome: AttemptOutcome) -> Result<AttemptOutcome, String> {
            let message = ToManager::Finished { attempt: attempt(attempt_number), outcome, process: None };
            match self.receive_message(&message)? {
                FrameContent::Message(ToManager::Finished { outcome, .. }) => Ok(outcome),
                other => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn result_with_wrong_length_fails_attempt() {
        let mut harness = SessionHarness::new();
        harness.receive_data(1, b"abc").unwrap();
        assert_eq!(harness.receive_outcome(1, completed(3)), Ok(completed(3)));
        let mut harness = SessionHarness::new();
        harness.receive_data(1, b"abc").unwrap();
        assert_eq!(harness.receive_outcome(1, completed(2)), Ok(AttemptOutcome::failed("damaged")));
    }

    #[test]
    fn results_for_unassigned_attempts_are_rejected() {
        let not_running_error = |subject: &str, number| {
            Err(format!("received {subject} for attempt 1-{number}, which the agent is not running"))
        };
        assert_eq!(SessionHarness::new().receive_data(2, b"a").map(drop), not_running_error("a result", 2));
        assert_eq!(
            SessionHarness::new().receive_outcome(2, completed(0)).map(drop),
            not_running_error("an outcome", 2)
        );
        let mut harness = SessionHarness::new();
        harness.receive_outcome(1, completed(0)).unwrap();
        assert_eq!(harness.receive_data(1, b"a").map(drop), not_running_error("a result", 1));
        assert_eq!(harness.receive_outcome(1, completed(0)).map(drop), not_running_error("an outcome", 1));
        let mut harness = SessionHarness::new();
        harness.receive_message(&ToManager::Recalled { attempt: attempt(1) }).unwrap();
        assert_eq!(harness.receive_outcome(1, completed(0)).map(drop), not_running_error("an outcome", 1));
    }

    #[test]
    fn cancelled_and_recalled_results_are_discarded() {
        let mut harness = SessionHarness::new();
        harness.receive_data(1, b"abc").unwrap();
        assert_eq!(harness.receive_outcome(1, AttemptOutcome::Cancelled), Ok(AttemptOutcome::Cancelled));
        assert!(harness.store.buffers.is_empty());
        let mut harness = SessionHarness::new();
        harness.receive_data(1, b"abc").unwrap();
        harness.receive_message(&ToManager::Recalled { attempt: attempt(1) }).unwrap();
        assert!(harness.store.buffers.is_empty());
    }

    #[test]
    fn only_protocol_errors_close_session() {
        let mut harness = SessionHarness::new();
        harness.receive_data(1, b"a").unwrap();
        harness.store.is_full = true;
        harness.receive_data(1, b"b").unwrap();
        harness.store.is_full = false;
        harness.receive_data(1, b"c").unwrap();
        assert!(harness.store.buffers.is_empty());
        assert_eq!(
            harness.receive_outcome(1, completed(3)),
            Ok(AttemptOutcome::failed("cannot store the task's output locally: no room"))
        );
        let mut harness = SessionHarness::new();
        harness.session.discard_result(attempt(1));
        harness.receive_data(1, b"abcde").unwrap();
        assert!(harness.store.buffers.is_empty());
        assert_eq!(harness.receive_outcome(1, completed(5)), Ok(AttemptOutcome::Cancelled));
        assert_eq!(SessionHarness::new().receive_data(1, b"abcde").map(drop), Err("too much".to_owned()));
    }
}
