//! Determines an attempt's outcome from its exit status and termination reason.

use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rustix::process::Signal;
use titan_platform::spawn::ExitInfo;
use titan_proto::command::ProcessExit;
use titan_proto::failure::{FailureKind, FailureReason};
use titan_proto::message::{AttemptOutcome, FailureCause, ResultSummary};

use super::attempt::CommandAttempt;
use super::checkpoint::CheckpointSummary;
use super::service::ServiceReplica;
use super::spawn;
use crate::attempt_events::timeout_reason;
use crate::core::AttemptCompletion;
use crate::units::format_bytes;

/// Time within which a shutdown or a scheduler signals the agent after it has signaled a task.
const SIGNAL_SPREAD: Duration = Duration::from_millis(200);

/// A reason for an attempt's termination that takes precedence over its exit status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum TerminationReason {
    /// The attempt was cancelled, or was asked to stop before all of its output was sent.
    Cancelled,
    /// The agent stopped the attempt in order to exit.
    Interrupted,
    /// The attempt runs a service replica that is no longer needed.
    Retired,
    /// The replica failed a health check.
    Unhealthy { message: String },
    /// The task exceeded its timeout.
    TimedOut,
    /// The host's allocation (such as a Slurm job) is about to expire, and the task has a checkpoint to resume from.
    Preempted,
    /// The task exceeded its memory limit. If a cgroup enforced the limit, the actual usage is unknown and `used_bytes`
    /// equals the limit.
    MemoryLimitExceeded { used_bytes: u64 },
    /// The OOM killer killed the task because the host ran out of memory.
    HostOutOfMemory,
    /// Output that was buffered on disk could not be read back.
    OutputLost,
    /// The task's stdin was incomplete, a declared output could not be collected, or a worker gave no valid status.
    IoFailed(FailureReason),
}

impl TerminationReason {
    /// Returns true if the attempt has failed through the task's own fault, so that its result may be the final one.
    pub(super) fn is_task_failure(&self) -> bool {
        matches!(self, Self::TimedOut | Self::MemoryLimitExceeded { .. } | Self::IoFailed(_))
    }
}

/// Measurements from running an attempt's process.
pub(super) struct CommandRunSummary {
    pub(super) wall_time: Duration,
    pub(super) checkpoint_summary: CheckpointSummary,
    /// `None` if waiting for the process failed.
    pub(super) exit_info: Option<ExitInfo>,
}

pub(super) fn determine_outcome(
    attempt: &CommandAttempt,
    working_dir: Option<&Path>,
    termination: Option<&TerminationReason>,
    run_summary: &CommandRunSummary,
) -> AttemptCompletion {
    let CommandRunSummary { wall_time, checkpoint_summary, ref exit_info } = *run_summary;
    let (size_bytes, crc) = attempt.sink.length_and_crc();
    let run_time_us = saturating_micros(wall_time);
    let result_summary = ResultSummary { size_bytes, crc, run_time_us };
    // The exit status omits the children that were killed together with their parent.
    let measured_bytes = match termination {
        Some(TerminationReason::MemoryLimitExceeded { used_bytes }) => *used_bytes,
        _ => 0,
    };
    let process_exit = exit_info.as_ref().map(|exit_info| ProcessExit {
        exit_code: exit_info.status.code(),
        signal: exit_info.status.signal(),
        wall_us: run_time_us,
        cpu_us: saturating_micros(exit_info.cpu_time),
        max_rss_bytes: exit_info.max_rss_bytes.max(measured_bytes),
    });
    let fail_with = |reason| AttemptOutcome::Failed { reason, cause: FailureCause::Task, result: Some(result_summary) };
    let task_failure = |message: String| fail_with(message.into());
    let outcome = match termination {
        // A task that has saved its progress can be interrupted any number of times.
        Some(TerminationReason::Interrupted)
            if checkpoint_summary.has_changed && attempt.host.is_terminated.load(Ordering::Relaxed) =>
        {
            AttemptOutcome::without_result(FailureCause::Preempted, "")
        }
        Some(TerminationReason::Cancelled | TerminationReason::Interrupted) => AttemptOutcome::Cancelled,
        Some(TerminationReason::Retired) => AttemptOutcome::Completed(result_summary),
        Some(TerminationReason::Unhealthy { message }) => {
            task_failure(format!("{message}{}", log_tail_suffix(attempt)))
        }
        Some(TerminationReason::HostOutOfMemory) => AttemptOutcome::host_degraded(format!(
            "killed by the OOM killer: {} ran out of memory (reserve it with --memory, or 'memory' in a batch file)",
            attempt.host.name
        )),
        Some(TerminationReason::OutputLost) => AttemptOutcome::host_degraded(format!(
            "the task's stdout or stderr was lost because of a disk error on {}",
            attempt.host.name
        )),
        Some(TerminationReason::IoFailed(reason)) => fail_with(reason.clone()),
        Some(TerminationReason::TimedOut) => fail_with(timeout_reason(attempt.job.spec.timeout_ms)),
        // Fail a task that ran for more than half of the allocation without updating its checkpoint. Requeuing it would
        // only get it preempted again.
        Some(TerminationReason::Preempted)
            if !checkpoint_summary.has_changed
                && attempt
                    .host
                    .allocation
                    .is_some_and(|(_, allocation_duration)| wall_time > allocation_duration / 2) =>
        {
            task_failure("reached the allocation's time limit without updating its checkpoint".to_owned())
        }
        Some(TerminationReason::Preempted) => AttemptOutcome::without_result(FailureCause::Preempted, ""),
        Some(TerminationReason::MemoryLimitExceeded { used_bytes }) => {
            let limit_bytes = attempt.job.spec.memory_bytes;
            let usage = if *used_bytes > limit_bytes { format_bytes(*used_bytes) } else { "all".to_owned() };
            let message = format!("killed: memory limit exceeded (used {usage} of {})", format_bytes(limit_bytes));
            fail_with(FailureReason::new(FailureKind::MemoryLimitExceeded, message))
        }
        None => match process_exit {
            Some(ProcessExit { exit_code: Some(0), .. }) if attempt.replica.is_none() => {
                AttemptOutcome::Completed(result_summary)
            }
            Some(ProcessExit { exit_code: Some(code), .. }) => {
                let diagnosis = spawn::diagnose_exit_code(attempt, working_dir.unwrap_or(Path::new("")), code);
                task_failure(format!(
                    "exit {code}{}",
                    diagnosis.map_or_else(|| log_tail_suffix(attempt), |diagnosis| format!(": {diagnosis}"))
                ))
            }
            Some(ProcessExit { signal: Some(signal), .. }) => {
                task_failure(format!("killed by signal {}{}", format_signal(signal), log_tail_suffix(attempt)))
            }
            _ => task_failure("the exit status is unknown".to_owned()),
        },
    };
    // If any bytes were streamed, the outcome is sent after the last one, so count the checkpoint too. If the outcome
    // overtook the checkpoint, the next attempt would start without it.
    AttemptCompletion::CommandFinished {
        outcome,
        process: process_exit,
        streamed_bytes: size_bytes + checkpoint_summary.sent_bytes,
    }
}

/// Returns true if the process was killed by `signal`, or exited with the code by which a shell reports that its child
/// was.
pub(super) fn was_killed_by(signal: Signal, exit_info: &ExitInfo) -> bool {
    exit_info.status.signal() == Some(signal.as_raw()) || exit_info.status.code() == Some(128 + signal.as_raw())
}

/// Returns true if the task has died of a SIGTERM that was sent to all processes, including the agent.
pub(super) fn shares_agents_signal(attempt: &CommandAttempt, exit_info: Option<&ExitInfo>) -> bool {
    exit_info.is_some_and(|exit_info| was_killed_by(Signal::TERM, exit_info)) && {
        std::thread::sleep(SIGNAL_SPREAD);
        attempt.host.is_terminated.load(Ordering::Relaxed)
    }
}

/// Returns a replica's last log lines as a suffix for an error message, or an empty string for other attempts.
fn log_tail_suffix(attempt: &CommandAttempt) -> String {
    attempt.replica.as_ref().map(ServiceReplica::log_tail_suffix).unwrap_or_default()
}

fn saturating_micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// Formats a signal, such as `9 (SIGKILL)`.
fn format_signal(signal: i32) -> String {
    let name = signal_hook::low_level::signal_name(signal);
    name.map_or_else(|| signal.to_string(), |name| format!("{signal} ({name})"))
}
