//! The outcome of a batch, which determines its exit code and its stored state.
//!
//! The command line, the Rust API and the leader of a detached batch all decide here.

use std::io;

use titan_manager::{End, Verdict};
use titan_store::dir::Conclusion;
use titan_store::ended::BatchState;
use titan_store::ending::Ending;

use crate::driver::{Disposition, Ended};
use crate::exit_code;

/// How a run of a batch ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BatchOutcome {
    /// All tasks completed, or `--halt` counted a success.
    Completed,
    /// Some tasks failed or were cancelled.
    TasksFailed,
    /// The batch was cancelled permanently before all of its work was done.
    Cancelled,
    /// All tasks completed, but the values of further ones could not be read.
    InvalidValues,
    NoWorkers,
    /// Some tasks failed because their results could not be written locally.
    ResultsNotWritten,
    /// A local write error stopped the batch.
    WriteFailed,
    /// The reader of stdout has exited.
    BrokenPipe,
    /// A signal or a bug stopped the batch.
    Interrupted(Ending),
    /// The batch continues on its hosts.
    Detached,
}

impl BatchOutcome {
    pub fn of(ended: &Ended) -> Self {
        if ended.disposition == Disposition::Detached {
            return Self::Detached;
        }
        match (ended.local_error(), ended.ending, ended.verdict) {
            (Some(error), ..) if error.kind() == io::ErrorKind::BrokenPipe => Self::BrokenPipe,
            (Some(_), ..) => Self::WriteFailed,
            (None, Some(Ending::Dropped), _) => Self::Cancelled,
            (None, Some(ending), _) => Self::Interrupted(ending),
            (None, None, None) => Self::TasksFailed,
            (None, None, Some(verdict)) => {
                let has_failures = verdict.failed > 0 || verdict.end == End::Halted(false);
                match Self::of_verdict(verdict) {
                    Self::NoWorkers => Self::NoWorkers,
                    _ if ended.unwritten.is_some() && has_failures => Self::ResultsNotWritten,
                    Self::Completed if ended.feed_error.is_some() => Self::InvalidValues,
                    // The values that were not read yet have no tasks that could count as cancelled.
                    Self::Completed if ended.is_cancelled() && ended.is_open => Self::Cancelled,
                    outcome => outcome,
                }
            }
        }
    }

    /// Returns the outcome that the tasks alone determine.
    pub fn of_verdict(verdict: Verdict) -> Self {
        match verdict.end {
            End::NoWorkers => Self::NoWorkers,
            End::Halted(true) => Self::Completed,
            _ if verdict.failed + verdict.cancelled == 0 => Self::Completed,
            End::Cancelled => Self::Cancelled,
            _ => Self::TasksFailed,
        }
    }

    pub fn exit_code(self) -> u8 {
        match self {
            Self::Completed => exit_code::SUCCESS,
            // After a detach, a script must not continue with partial results.
            Self::TasksFailed | Self::Cancelled | Self::Detached => exit_code::TASKS_FAILED,
            Self::InvalidValues => exit_code::USAGE,
            Self::NoWorkers => exit_code::NO_WORKERS,
            Self::ResultsNotWritten | Self::WriteFailed => exit_code::CANNOT_WRITE,
            Self::BrokenPipe => exit_code::BROKEN_PIPE,
            Self::Interrupted(ending) => exit_code::of_ending(ending),
        }
    }
}

/// Returns what to record about a run, or `None` if only its log may be trusted, as after a write error or a bug.
///
/// `never_started` means that no host has ever been usable, and that waiting would not change that. Such a batch is final, so that
/// `titan resume` does not choose it by default.
pub fn conclusion(ended: &Ended, never_started: bool) -> Option<Conclusion> {
    let outcome = BatchOutcome::of(ended);
    let verdict = ended.verdict.filter(|_| ended.write_error.is_none())?;
    let is_resumable = match outcome {
        BatchOutcome::Detached | BatchOutcome::Interrupted(Ending::Bug) => return None,
        BatchOutcome::Interrupted(_) | BatchOutcome::WriteFailed | BatchOutcome::BrokenPipe => true,
        _ if ended.feed_error.is_some() => true,
        BatchOutcome::NoWorkers => !never_started,
        _ => false,
    };
    let state = match outcome {
        BatchOutcome::Completed => BatchState::Completed,
        _ if ended.is_cancelled() => BatchState::Cancelled,
        _ => BatchState::Failed,
    };
    let is_final = ended.is_cancelled() || !is_resumable;
    Some(Conclusion { verdict, exit_code: outcome.exit_code(), is_final, state, ended_at_ms: ended.at_ms })
}

#[cfg(test)]
mod tests {
    use BatchState::{Cancelled, Completed, Failed};

    use super::*;

    const FINAL: bool = true;
    const RESUMABLE: bool = false;

    fn ended(end: End, failed: u64, cancelled: u64) -> Ended {
        Ended { verdict: Some(Verdict { end, completed: 1, failed, cancelled }), ..Ended::default() }
    }

    fn recorded(ended: &Ended, never_started: bool) -> Option<(u8, BatchState, bool)> {
        conclusion(ended, never_started).map(|it| (it.exit_code, it.state, it.is_final))
    }

    #[test]
    fn each_end_records_its_documented_exit_code_and_state() {
        let full = || io::Error::from(io::ErrorKind::StorageFull);
        let cancelled = |tasks| Ended { disposition: Disposition::Cancelled, ..ended(End::Cancelled, 0, tasks) };
        let stopped = |ending| Ended { ending: Some(ending), ..ended(End::Cancelled, 0, 1) };
        let cases = [
            (ended(End::Done, 0, 0), (0, Completed, FINAL)),
            (ended(End::Done, 1, 0), (1, Failed, FINAL)),
            (ended(End::Halted(true), 1, 5), (0, Completed, FINAL)),
            (ended(End::Halted(false), 1, 5), (1, Failed, FINAL)),
            (ended(End::NoWorkers, 0, 0), (3, Failed, RESUMABLE)),
            (cancelled(2), (1, Cancelled, FINAL)),
            (cancelled(0), (0, Completed, FINAL)),
            (Ended { is_open: true, ..cancelled(0) }, (1, Cancelled, FINAL)),
            (Ended { ending: Some(Ending::Terminate), ..cancelled(2) }, (143, Cancelled, FINAL)),
            (stopped(Ending::Interrupt), (130, Failed, RESUMABLE)),
            (stopped(Ending::Dropped), (1, Cancelled, FINAL)),
            (Ended { feed_error: Some(String::new()), ..ended(End::Done, 0, 0) }, (2, Failed, RESUMABLE)),
            (Ended { feed_error: Some(String::new()), ..ended(End::Done, 1, 0) }, (1, Failed, RESUMABLE)),
            (Ended { unwritten: Some(full()), ..ended(End::Done, 1, 0) }, (4, Failed, FINAL)),
            (Ended { files: Err(full()), ..ended(End::Done, 0, 0) }, (4, Failed, RESUMABLE)),
        ];
        for (ended, expected) in cases {
            assert_eq!(recorded(&ended, false), Some(expected), "{ended:?}");
        }
        assert_eq!(recorded(&ended(End::NoWorkers, 0, 4), true), Some((3, Failed, FINAL)));
    }

    #[test]
    fn a_write_error_a_bug_or_a_detach_records_nothing() {
        let done = || ended(End::Done, 0, 0);
        for (ended, exit_code) in [
            (Ended { write_error: Some(io::ErrorKind::StorageFull.into()), ..done() }, 4),
            (Ended { write_error: Some(io::ErrorKind::BrokenPipe.into()), ..done() }, 141),
            (Ended { ending: Some(Ending::Bug), ..done() }, 70),
            (Ended { disposition: Disposition::Detached, ..done() }, 1),
        ] {
            assert_eq!((recorded(&ended, false), BatchOutcome::of(&ended).exit_code()), (None, exit_code));
        }
    }
}
