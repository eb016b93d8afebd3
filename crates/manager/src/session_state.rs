//! The manager's side of one session with a worker. It tracks the worker's attempts and rejects messages that the
//! worker may not send. It does no I/O: the driver and the simulator both feed it their streams.

use std::io;

use titan_collections::SortedMap;
use titan_proto::codec::{self, CodecError};
use titan_proto::frame::Frame;
use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::{KeptFiles, Outcome, ResultSummary, ToAgent, ToManager};
use titan_proto::session::{Incoming, Session, SessionError};
use titan_proto::time::Timestamp;

/// Store for the results that attempts send.
pub trait Results {
    /// Stores the next bytes of an attempt's result.
    ///
    /// # Errors
    /// The bytes cannot be stored.
    fn append(&mut self, attempt: AttemptId, data: &[u8]) -> Result<(), StoreError>;

    /// Finishes the result of an attempt that has reported its outcome. Returns the effective outcome, which is a
    /// failure if the result is incomplete.
    fn finish(&mut self, attempt: AttemptId, outcome: Outcome, summary: ResultSummary) -> Outcome;

    /// Discards the result of an attempt. No more bytes follow.
    fn abandon(&mut self, attempt: AttemptId);

    /// Stores the next bytes of an attempt's checkpoint.
    fn append_checkpoint(&mut self, attempt: AttemptId, data: &[u8]);

    /// Makes those bytes the task's checkpoint, if they have this length and CRC-32. Returns whether they did.
    ///
    /// # Errors
    /// Local storage has failed.
    fn finish_checkpoint(&mut self, attempt: AttemptId, task: TaskId, checksum: Option<(u64, u32)>)
    -> io::Result<bool>;
}

/// Reason why bytes cannot be stored.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The sender violated the protocol.
    #[error(transparent)]
    Sender(Box<dyn std::error::Error + Send + Sync>),
    /// Local storage failed, which fails the attempt.
    #[error("cannot store the task's output locally: {0}")]
    Local(#[source] io::Error),
}

/// A protocol violation by a worker, which ends its session.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Broken {
    /// Its frames are out of order.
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
    Rejected(StoreError),
}

/// Content of a frame, for the manager.
#[derive(Debug)]
pub enum Heard {
    /// A message, for the manager.
    Message(ToManager),
    /// Only a proof of liveness.
    Nothing,
}

/// State of an attempt assigned to the worker.
#[derive(Debug)]
enum AttemptState {
    /// The attempt may send its result, and checkpoints of this task.
    Open(TaskId),
    /// The attempt gets this outcome when it ends, and its result is discarded.
    Discarded(Outcome),
    /// The attempt has reported its outcome; nothing more follows.
    Ended,
}

/// One session, as titan sees it.
#[derive(Debug)]
pub struct SessionState {
    /// The underlying session: what to transmit, when, and whether it has ended.
    pub session: Session,
    /// Attempts assigned to the worker and not yet acknowledged.
    given: SortedMap<AttemptId, AttemptState>,
}

impl SessionState {
    /// Creates the state for a new session.
    pub fn new(session: Session) -> Self {
        Self { session, given: SortedMap::new() }
    }

    /// Sends a message to the worker. After the start or adoption of an attempt the worker may send its result. When
    /// the attempt is acknowledged, it is forgotten here.
    ///
    /// # Errors
    /// The message is too long, and nothing was sent.
    pub fn say(&mut self, message: &ToAgent, results: &mut impl Results) -> Result<(), CodecError> {
        let bytes = codec::encode(message)?;
        match message {
            ToAgent::Start { attempt, task, .. } | ToAgent::Adopt { attempt, task, .. } => {
                self.given.insert(*attempt, AttemptState::Open(*task));
            }
            ToAgent::Acknowledge { attempt } => self.forget(*attempt, results),
            _ => {}
        }
        self.session.send(bytes);
        Ok(())
    }

    /// Discards the result of an attempt that was just adopted. It counts as CANCELLED when it ends.
    pub fn ignore(&mut self, attempt: AttemptId) {
        self.given.insert(attempt, AttemptState::Discarded(Outcome::Cancelled));
    }

    /// Handles a frame that has arrived.
    ///
    /// # Errors
    /// No agent sends such a frame.
    pub fn on_frame(&mut self, now: Timestamp, frame: Frame, results: &mut impl Results) -> Result<Heard, Broken> {
        match self.session.on_frame(now, frame)? {
            Incoming::Control(bytes) => {
                match codec::decode(&bytes)? {
                    // An attempt that was not adopted may still send these.
                    ToManager::Kept(KeptFiles { attempt, task, .. }) | ToManager::Checkpoint { attempt, task, .. }
                        if self.task_of(attempt) != Some(task) =>
                    {
                        Ok(Heard::Nothing)
                    }
                    message @ ToManager::Checkpoint { attempt, task, checksum } => {
                        Ok(match results.finish_checkpoint(attempt, task, checksum) {
                            Ok(true) => Heard::Message(message),
                            Ok(false) => Heard::Nothing,
                            Err(error) => Heard::Message(ToManager::Warning {
                                text: format!("cannot store a checkpoint in the batch directory: {error}"),
                            }),
                        })
                    }
                    message => self.on_message(message, results).map(Heard::Message),
                }
            }
            Incoming::Bulk { stream, data } => {
                match AttemptId::from_checkpoint_stream(stream) {
                    Some(attempt) if self.task_of(attempt).is_some() => results.append_checkpoint(attempt, &data),
                    Some(_) => {}
                    None => self.on_bytes(AttemptId::from_stream(stream), &data, results)?,
                }
                Ok(Heard::Nothing)
            }
            Incoming::Heartbeat => Ok(Heard::Nothing),
        }
    }

    fn task_of(&self, attempt: AttemptId) -> Option<TaskId> {
        if let AttemptState::Open(task) = self.given.get(&attempt)? { Some(*task) } else { None }
    }

    fn on_message(&mut self, message: ToManager, results: &mut impl Results) -> Result<ToManager, Broken> {
        let (attempt, outcome, process) = match message {
            ToManager::Finished { attempt, outcome, process } => (attempt, outcome, process),
            ToManager::Recalled { attempt } => {
                self.forget(attempt, results);
                return Ok(message);
            }
            other => return Ok(other),
        };
        let given = self.given.get_mut(&attempt).map(|given| std::mem::replace(given, AttemptState::Ended));
        let outcome = match (given, outcome.result()) {
            (None | Some(AttemptState::Ended), _) => return Err(Broken::UnexpectedOutcome(attempt)),
            (Some(AttemptState::Discarded(_)), _) if outcome == Outcome::Cancelled => outcome,
            (Some(AttemptState::Discarded(instead)), _) => instead,
            (Some(AttemptState::Open(_)), Some(summary)) => results.finish(attempt, outcome, summary),
            (Some(AttemptState::Open(_)), None) => {
                results.abandon(attempt);
                outcome
            }
        };
        Ok(ToManager::Finished { attempt, outcome, process })
    }

    fn on_bytes(&mut self, attempt: AttemptId, data: &[u8], results: &mut impl Results) -> Result<(), Broken> {
        match self.given.get(&attempt) {
            Some(AttemptState::Open(_)) => {}
            Some(AttemptState::Discarded(_)) => return Ok(()),
            Some(AttemptState::Ended) | None => return Err(Broken::UnexpectedResult(attempt)),
        }
        match results.append(attempt, data) {
            Ok(()) => Ok(()),
            Err(error @ StoreError::Sender(_)) => Err(Broken::Rejected(error)),
            Err(error @ StoreError::Local(_)) => {
                results.abandon(attempt);
                self.given.insert(attempt, AttemptState::Discarded(Outcome::failed(error.to_string())));
                Ok(())
            }
        }
    }

    fn forget(&mut self, attempt: AttemptId, results: &mut impl Results) {
        if self.given.remove(&attempt).is_some() {
            results.abandon(attempt);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use titan_proto::frame::FrameKind;
    use titan_proto::id::{Epoch, JobId, TaskId};
    use titan_proto::message::Part;

    use super::*;

    /// Keeps 4 bytes of each attempt.
    #[derive(Default)]
    struct Small {
        parts: SortedMap<AttemptId, Vec<u8>>,
        is_full: bool,
    }

    impl Results for Small {
        fn append(&mut self, attempt: AttemptId, data: &[u8]) -> Result<(), StoreError> {
            if self.is_full {
                return Err(StoreError::Local(io::Error::other("no room")));
            }
            let part = self.parts.entry(attempt).or_default();
            part.extend_from_slice(data);
            if part.len() > 4 { Err(StoreError::Sender("too much".into())) } else { Ok(()) }
        }

        fn finish(&mut self, attempt: AttemptId, outcome: Outcome, summary: ResultSummary) -> Outcome {
            let part = self.parts.get(&attempt).map_or(0, Vec::len);
            if part as u64 == summary.bytes { outcome } else { Outcome::failed("damaged") }
        }

        fn append_checkpoint(&mut self, _attempt: AttemptId, _data: &[u8]) {}

        fn finish_checkpoint(&mut self, _: AttemptId, _: TaskId, _: Option<(u64, u32)>) -> io::Result<bool> {
            Ok(true)
        }

        fn abandon(&mut self, attempt: AttemptId) {
            self.parts.remove(&attempt);
        }
    }

    /// A session whose worker was assigned attempt 1, and what the worker sends next.
    struct Case {
        state: SessionState,
        results: Small,
        sequence: u64,
    }

    fn attempt(number: u32) -> AttemptId {
        AttemptId { epoch: Epoch(1), number }
    }

    fn completed(bytes: u64) -> Outcome {
        Outcome::Completed(ResultSummary { bytes, crc: 0, compute_us: 0 })
    }

    impl Case {
        fn new() -> Self {
            let state = SessionState::new(Session::new(Timestamp::default(), Duration::from_secs(1)));
            let mut case = Self { state, results: Small::default(), sequence: 0 };
            let task = TaskId { job: JobId(0), index: 0 };
            let start = ToAgent::Start { attempt: attempt(1), task, tried: 1, part: Part::OfJob };
            case.state.say(&start, &mut case.results).unwrap();
            case
        }

        fn frame(&mut self, kind: FrameKind, payload: Vec<u8>) -> Result<Heard, String> {
            self.sequence += 1;
            let frame = Frame { kind, sequence: self.sequence, acknowledged: 0, payload: payload.into() };
            self.state.on_frame(Timestamp::default(), frame, &mut self.results).map_err(|error| error.to_string())
        }

        fn bytes(&mut self, number: u32, data: &[u8]) -> Result<Heard, String> {
            let payload = [&attempt(number).stream().to_le_bytes()[..], data].concat();
            self.frame(FrameKind::Bulk, payload)
        }

        fn says(&mut self, message: &ToManager) -> Result<Heard, String> {
            self.frame(FrameKind::Control, codec::encode(message).unwrap())
        }

        fn ends(&mut self, number: u32, outcome: Outcome) -> Result<Outcome, String> {
            let message = ToManager::Finished { attempt: attempt(number), outcome, process: None };
            match self.says(&message)? {
                Heard::Message(ToManager::Finished { outcome, .. }) => Ok(outcome),
                other => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn a_result_that_is_whole_counts_and_one_that_is_not_fails() {
        let mut case = Case::new();
        case.bytes(1, b"abc").unwrap();
        assert_eq!(case.ends(1, completed(3)), Ok(completed(3)));
        let mut case = Case::new();
        case.bytes(1, b"abc").unwrap();
        assert_eq!(case.ends(1, completed(2)), Ok(Outcome::failed("damaged")));
    }

    #[test]
    fn nothing_is_taken_that_was_not_asked_for() {
        let doesnt_run =
            |what: &str, number| Err(format!("received {what} for attempt 1-{number}, which the agent is not running"));
        assert_eq!(Case::new().bytes(2, b"a").map(drop), doesnt_run("a result", 2));
        assert_eq!(Case::new().ends(2, completed(0)).map(drop), doesnt_run("an outcome", 2));
        let mut case = Case::new();
        case.ends(1, completed(0)).unwrap();
        assert_eq!(case.bytes(1, b"a").map(drop), doesnt_run("a result", 1));
        assert_eq!(case.ends(1, completed(0)).map(drop), doesnt_run("an outcome", 1));
        let mut case = Case::new();
        case.says(&ToManager::Recalled { attempt: attempt(1) }).unwrap();
        assert_eq!(case.ends(1, completed(0)).map(drop), doesnt_run("an outcome", 1));
    }

    #[test]
    fn what_does_not_count_goes_at_once() {
        let mut case = Case::new();
        case.bytes(1, b"abc").unwrap();
        assert_eq!(case.ends(1, Outcome::Cancelled), Ok(Outcome::Cancelled));
        assert!(case.results.parts.is_empty());
        let mut case = Case::new();
        case.bytes(1, b"abc").unwrap();
        case.says(&ToManager::Recalled { attempt: attempt(1) }).unwrap();
        assert!(case.results.parts.is_empty());
    }

    #[test]
    fn what_is_not_kept_concerns_its_attempt_alone_and_too_much_ends_the_session() {
        let mut case = Case::new();
        case.bytes(1, b"a").unwrap();
        case.results.is_full = true;
        case.bytes(1, b"b").unwrap();
        case.results.is_full = false;
        case.bytes(1, b"c").unwrap();
        assert!(case.results.parts.is_empty());
        assert_eq!(case.ends(1, completed(3)), Ok(Outcome::failed("cannot store the task's output locally: no room")));
        let mut case = Case::new();
        case.state.ignore(attempt(1));
        case.bytes(1, b"abcde").unwrap();
        assert!(case.results.parts.is_empty());
        assert_eq!(case.ends(1, completed(5)), Ok(Outcome::Cancelled));
        assert_eq!(Case::new().bytes(1, b"abcde").map(drop), Err("too much".to_owned()));
    }
}
