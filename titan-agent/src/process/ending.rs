//! Turns the way in which an attempt has ended into its outcome.

use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::time::Duration;

use titan_platform::spawn::Used;
use titan_proto::command::ProcessEnd;
use titan_proto::message::{Fault, Outcome, ResultSummary};

use super::attempt::Attempt;
use super::checkpoint::Saved;
use super::service::Replica;
use super::{limits, start};
use crate::core::Computed;
use crate::executor::timed_out;

/// Reason why a task was ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Ending {
    /// The attempt was told to stop.
    Stopped,
    /// Nothing needs the service any more.
    Retired,
    /// A check of the service has failed.
    Unwell { problem: String },
    /// The task has taken longer than it may.
    TimedOut,
    /// The host's allocation is about to end, and the task has a checkpoint.
    Preempted,
    /// The task has used too much memory. The size is as far as known: where the kernel sets the limit, it is that limit.
    TooLarge { used_bytes: u64 },
    /// The kernel has killed the task, since the machine had no memory left.
    MachineFull,
    /// The task's output can't be read any more.
    OutputLost,
    /// The task's stdin was incomplete, or not everything that it declared could be collected.
    Incomplete { problem: String },
}

/// What was measured while an attempt ran.
pub(super) struct RunSummary {
    pub(super) wall: Duration,
    pub(super) saved: Saved,
    /// `None` if waiting for the process has failed.
    pub(super) used: Option<Used>,
}

pub(super) fn conclude(
    attempt: &Attempt,
    directory: Option<&Path>,
    ending: Option<&Ending>,
    run: &RunSummary,
) -> Computed {
    let RunSummary { wall, saved, ref used } = *run;
    let (bytes, crc) = attempt.sink.total();
    let compute_us = micros(wall);
    let summary = ResultSummary { bytes, crc, compute_us };
    let process = used.as_ref().map(|used| ProcessEnd {
        exit: used.status.code(),
        signal: used.status.signal(),
        wall_us: compute_us,
        cpu_us: micros(used.cpu),
        max_rss_bytes: used.max_rss_bytes,
    });
    let failed = |reason: String| Outcome::Failed { reason, fault: Fault::Task, result: Some(summary) };
    let outcome = match ending {
        Some(Ending::Stopped) => Outcome::Cancelled,
        Some(Ending::Retired) => Outcome::Completed(summary),
        Some(Ending::Unwell { problem }) => failed(format!("{problem}{}", last_words(attempt))),
        Some(Ending::MachineFull) => Outcome::failed_by_machine(format!(
            "killed by the OOM killer: {} ran out of memory (use --memory to reserve memory per task)",
            attempt.host.name
        )),
        Some(Ending::OutputLost) => Outcome::failed_by_machine(format!(
            "the task's stdout or stderr was lost because of a disk error on {}",
            attempt.host.name
        )),
        Some(Ending::Incomplete { problem }) => failed(problem.clone()),
        Some(Ending::TimedOut) => failed(timed_out(attempt.job.spec.timeout_ms)),
        // Without progress, the task would be preempted again and again.
        Some(Ending::Preempted)
            if !saved.has_changed && attempt.host.allocation.is_some_and(|(_, length)| wall > length / 2) =>
        {
            failed("reached the allocation's time limit without updating its checkpoint".to_owned())
        }
        Some(Ending::Preempted) => Outcome::Failed { reason: String::new(), fault: Fault::Preempted, result: None },
        Some(Ending::TooLarge { used_bytes }) => {
            let most = attempt.job.spec.memory_bytes;
            let used = if *used_bytes > most { limits::human_bytes(*used_bytes) } else { "all".to_owned() };
            failed(format!("killed: memory limit exceeded (used {used} of {})", limits::human_bytes(most)))
        }
        None => match process {
            Some(ProcessEnd { exit: Some(0), .. }) if attempt.replica.is_none() => Outcome::Completed(summary),
            Some(ProcessEnd { exit: Some(code), .. }) => {
                let behind = start::behind_exit(attempt, directory.unwrap_or(Path::new("")), code);
                failed(format!("exit {code}{}", behind.map_or_else(|| last_words(attempt), |why| format!(": {why}"))))
            }
            Some(ProcessEnd { signal: Some(signal), .. }) => {
                failed(format!("killed by signal {}{}", name(signal), last_words(attempt)))
            }
            _ => failed("the exit status is unknown".to_owned()),
        },
    };
    // The outcome has to follow the checkpoint too, or the next attempt would start without it.
    Computed::Ended { outcome, process, bytes: bytes + saved.sent_bytes }
}

/// Returns what a replica of a service has written last, as the end of a sentence.
fn last_words(attempt: &Attempt) -> String {
    attempt.replica.as_ref().map(Replica::last_words).unwrap_or_default()
}

fn micros(span: Duration) -> u64 {
    u64::try_from(span.as_micros()).unwrap_or(u64::MAX)
}

/// Formats a signal, such as `9 (SIGKILL)`.
fn name(signal: i32) -> String {
    let name = signal_hook::low_level::signal_name(signal);
    name.map_or_else(|| signal.to_string(), |name| format!("{signal} ({name})"))
}
