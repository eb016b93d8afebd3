//! The outcome of a batch, which determines its exit code and its stored state.
//!
//! The CLI, the Rust API and the leader of a detached batch all use this module, so they agree on the outcome.

use std::io;

use titan_manager::journal::recovered::ManagerExit;
use titan_manager::{BatchCompletion, FinishReason};
use titan_store::end_marker::BatchLifecycle;
use titan_store::shutdown::ShutdownReason;

use crate::driver::{BatchDisposition, RunReport};
use crate::exit_code;

/// How a run of a batch ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BatchOutcome {
    /// All tasks completed or were skipped, or the `--halt` condition for success was met.
    Completed,
    /// Some tasks failed or were cancelled.
    TasksFailed,
    /// The tasks completed, but the results are not those of a local run.
    WrongResults,
    /// The batch was cancelled permanently before all of its tasks had completed.
    Cancelled,
    /// All existing tasks completed, but the remaining input values could not be read.
    InvalidValues,
    /// No worker was usable, or there were fewer than `min_workers`.
    NoWorkers,
    /// Some tasks failed because their results could not be written locally.
    ResultsNotWritten,
    /// A local write error stopped the batch.
    WriteFailed,
    /// The process that read stdout has closed the pipe.
    BrokenPipe,
    /// A signal or a bug stopped the batch.
    Interrupted(ShutdownReason),
    /// The batch continues on its hosts.
    Detached,
}

impl BatchOutcome {
    pub fn from_report(report: &RunReport) -> Self {
        if report.disposition == BatchDisposition::Detached {
            return Self::Detached;
        }
        match (report.local_error(), report.shutdown_reason, report.completion) {
            (Some(error), ..) if error.kind() == io::ErrorKind::BrokenPipe => Self::BrokenPipe,
            (Some(_), ..) => Self::WriteFailed,
            (None, Some(ShutdownReason::Dropped), _) => Self::Cancelled,
            (None, Some(reason), _) => Self::Interrupted(reason),
            (None, None, None) => Self::TasksFailed,
            (None, None, Some(completion)) => {
                let has_failures = completion.failed > 0 || completion.reason == FinishReason::Halted(false);
                match Self::from_completion(completion) {
                    Self::NoWorkers => Self::NoWorkers,
                    _ if report.task_write_error.is_some() && has_failures => Self::ResultsNotWritten,
                    Self::Completed if report.feed_error.is_some() => Self::InvalidValues,
                    // The cancelled count can be zero even though work remained, because unread input values never
                    // became tasks.
                    Self::Completed if report.is_cancelled() && report.has_open_jobs => Self::Cancelled,
                    Self::Completed if report.has_wrong_results => Self::WrongResults,
                    // The batch was cancelled while it was halting, or after its last task had failed.
                    Self::TasksFailed if report.is_cancelled() => Self::Cancelled,
                    outcome => outcome,
                }
            }
        }
    }

    /// Returns the outcome based only on the manager's result, ignoring signals and local errors.
    pub fn from_completion(completion: BatchCompletion) -> Self {
        match completion.reason {
            FinishReason::NoWorkers => Self::NoWorkers,
            // `true` means that the halt counts as success.
            FinishReason::Halted(true) | FinishReason::DoneWithInheritedFailures => Self::Completed,
            _ if completion.failed + completion.cancelled == 0 => Self::Completed,
            FinishReason::Cancelled => Self::Cancelled,
            _ => Self::TasksFailed,
        }
    }

    pub fn exit_code(self) -> u8 {
        match self {
            Self::Completed => exit_code::SUCCESS,
            // A detach exits with a failure code, so that a script does not continue with partial results.
            Self::TasksFailed | Self::WrongResults | Self::Cancelled | Self::Detached => exit_code::TASKS_FAILED,
            Self::InvalidValues => exit_code::USAGE,
            Self::NoWorkers => exit_code::NO_WORKERS,
            Self::ResultsNotWritten | Self::WriteFailed => exit_code::CANNOT_WRITE,
            Self::BrokenPipe => exit_code::BROKEN_PIPE,
            Self::Interrupted(reason) => exit_code::for_shutdown(reason),
        }
    }
}

/// Returns the exit record to store for a run, and the state of the batch if that exit is final. Returns `None` if the batch was detached or did not finish. Also returns
/// `None` after a write error or a bug, when only the journal can be trusted.
///
/// `hosts_never_usable` means that no host has ever been usable, and that waiting would not help. The batch is then
/// marked as final, so that `titan resume` does not select it by default.
pub fn exit_record(report: &RunReport, hosts_never_usable: bool) -> Option<(ManagerExit, BatchLifecycle)> {
    let outcome = BatchOutcome::from_report(report);
    if report.write_error.is_some() {
        return None;
    }
    let completion = report.completion?;
    let is_resumable = match outcome {
        BatchOutcome::Detached | BatchOutcome::Interrupted(ShutdownReason::Bug) => return None,
        BatchOutcome::Interrupted(_) | BatchOutcome::WriteFailed | BatchOutcome::BrokenPipe => true,
        _ if report.feed_error.is_some() => true,
        BatchOutcome::NoWorkers => !hosts_never_usable,
        _ => false,
    };
    let state = match outcome {
        BatchOutcome::Completed => BatchLifecycle::Completed,
        _ if report.is_cancelled() => BatchLifecycle::Cancelled,
        _ => BatchLifecycle::Failed,
    };
    let is_final = report.is_cancelled() || !is_resumable;
    let at_ms = report.finished_at_ms.unwrap_or_else(titan_system::now_ms);
    Some((ManagerExit { completion, exit_code: outcome.exit_code(), is_final, at_ms }, state))
}

#[cfg(test)]
mod tests {
    use BatchLifecycle::{Cancelled, Completed, Failed};

    use super::*;

    const FINAL: bool = true;
    const RESUMABLE: bool = false;
    const HOSTS_NEVER_USABLE: bool = true;
    const HOSTS_WERE_USABLE: bool = false;

    /// Returns the report of a run with one completed task and the given numbers of failed and cancelled tasks.
    fn finished_run(reason: FinishReason, failed: u64, cancelled: u64) -> RunReport {
        RunReport {
            completion: Some(BatchCompletion { reason, completed: 1, failed, cancelled }),
            ..RunReport::default()
        }
    }

    /// Returns the exit code, state and finality from the run's exit record.
    fn recorded_exit(report: &RunReport, hosts_never_usable: bool) -> Option<(u8, BatchLifecycle, bool)> {
        exit_record(report, hosts_never_usable).map(|(exit, state)| (exit.exit_code, state, exit.is_final))
    }

    #[test]
    fn outcomes_record_documented_exit_code_and_state() {
        let disk_full = || io::Error::from(io::ErrorKind::StorageFull);
        let cancelled_run = |cancelled_count| RunReport {
            disposition: BatchDisposition::Cancelled,
            ..finished_run(FinishReason::Cancelled, 0, cancelled_count)
        };
        let interrupted_run =
            |reason| RunReport { shutdown_reason: Some(reason), ..finished_run(FinishReason::Cancelled, 0, 1) };
        // Each case pairs a report with the expected exit code, state and finality.
        let cases = [
            (finished_run(FinishReason::Done, 0, 0), (0, Completed, FINAL)),
            (finished_run(FinishReason::Done, 1, 0), (1, Failed, FINAL)),
            (RunReport { has_wrong_results: true, ..finished_run(FinishReason::Done, 0, 0) }, (1, Failed, FINAL)),
            (finished_run(FinishReason::Halted(true), 1, 5), (0, Completed, FINAL)),
            (finished_run(FinishReason::Halted(false), 1, 5), (1, Failed, FINAL)),
            (finished_run(FinishReason::NoWorkers, 0, 0), (3, Failed, RESUMABLE)),
            (cancelled_run(2), (1, Cancelled, FINAL)),
            (cancelled_run(0), (0, Completed, FINAL)),
            (RunReport { has_open_jobs: true, ..cancelled_run(0) }, (1, Cancelled, FINAL)),
            (
                RunReport { shutdown_reason: Some(ShutdownReason::Terminate), ..cancelled_run(2) },
                (143, Cancelled, FINAL),
            ),
            (interrupted_run(ShutdownReason::Interrupt), (130, Failed, RESUMABLE)),
            (interrupted_run(ShutdownReason::Dropped), (1, Cancelled, FINAL)),
            (
                RunReport { feed_error: Some(String::new()), ..finished_run(FinishReason::Done, 0, 0) },
                (2, Failed, RESUMABLE),
            ),
            (
                RunReport { feed_error: Some(String::new()), ..finished_run(FinishReason::Done, 1, 0) },
                (1, Failed, RESUMABLE),
            ),
            (
                RunReport { task_write_error: Some(disk_full()), ..finished_run(FinishReason::Done, 1, 0) },
                (4, Failed, FINAL),
            ),
            (
                RunReport { output_files: Err(disk_full()), ..finished_run(FinishReason::Done, 0, 0) },
                (4, Failed, RESUMABLE),
            ),
        ];
        for (report, expected) in cases {
            assert_eq!(recorded_exit(&report, HOSTS_WERE_USABLE), Some(expected), "{report:?}");
        }
        assert_eq!(
            recorded_exit(&finished_run(FinishReason::NoWorkers, 0, 4), HOSTS_NEVER_USABLE),
            Some((3, Failed, FINAL))
        );
    }

    #[test]
    fn write_error_bug_or_detach_records_no_exit() {
        let completed_run = || finished_run(FinishReason::Done, 0, 0);
        for (report, expected_exit_code) in [
            (RunReport { write_error: Some(io::ErrorKind::StorageFull.into()), ..completed_run() }, 4),
            (RunReport { write_error: Some(io::ErrorKind::BrokenPipe.into()), ..completed_run() }, 141),
            (RunReport { shutdown_reason: Some(ShutdownReason::Bug), ..completed_run() }, 70),
            (RunReport { disposition: BatchDisposition::Detached, ..completed_run() }, 1),
        ] {
            assert_eq!(
                (recorded_exit(&report, HOSTS_WERE_USABLE), BatchOutcome::from_report(&report).exit_code()),
                (None, expected_exit_code)
            );
        }
    }
}
