//! Checks a finished chaos run against Titan's guarantees. The check is a pure function of the run's history: the
//! events that the tasks logged and the actions that the test performed.
//!
//! All points in time are system uptimes, which the test and the simulated hosts share.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use super::schedule::HostFault;

/// How long an agent keeps running without contact with the manager, in every run.
pub(super) const LEASE: Duration = Duration::from_secs(60);
/// How long tasks may still start after titan has acknowledged a cancel, pause or drain request.
const MAX_REQUEST_DELAY: Duration = Duration::from_secs(1);
/// How long after an outage a host may still be unaware of a cancel, pause or drain request.
const MAX_RECONNECT_DELAY: Duration = Duration::from_secs(10);

/// An event that a task logs when an attempt starts or ends, in the format `start|end TASK HOST PID UPTIME`.
#[derive(Clone, Debug)]
pub(super) struct TaskEvent {
    pub(super) is_start: bool,
    pub(super) task: usize,
    pub(super) host: String,
    pub(super) pid: u32,
    pub(super) time: Duration,
}

/// An output file of a task that titan downloaded.
#[derive(Clone, Debug)]
pub(super) struct OutputFile {
    pub(super) task: usize,
    /// The host and PID of the attempt that wrote the file, or `None` if the file's contents are wrong.
    pub(super) writer: Option<(String, u32)>,
}

/// A period during which a host had a fault.
#[derive(Clone, Debug)]
pub(super) struct Outage {
    pub(super) host: String,
    pub(super) fault: HostFault,
    pub(super) start: Duration,
    pub(super) end: Duration,
}

/// A request to cancel the batch that titan acknowledged.
#[derive(Clone, Copy, Debug)]
pub(super) struct AcknowledgedBatchCancel {
    /// When `titan cancel` returned.
    pub(super) time: Duration,
    /// The number of COMPLETED tasks that `titan cancel` reported.
    pub(super) completed_count: usize,
}

/// A period during which the batch was paused or a host was drained. It starts when titan acknowledges the request, and
/// ends just before the test requests the unpause or undrain.
#[derive(Clone, Copy, Debug)]
pub(super) struct PausePeriod {
    /// The drained host, or `None` if the entire batch was paused.
    pub(super) host: Option<&'static str>,
    pub(super) start: Duration,
    pub(super) end: Duration,
}

/// The observations from a finished run.
#[derive(Clone, Debug, Default)]
pub(super) struct RunHistory {
    /// The number of tasks. Tasks are numbered from 1.
    pub(super) task_count: usize,
    /// The events of all tasks, sorted by time.
    pub(super) events: Vec<TaskEvent>,
    pub(super) outages: Vec<Outage>,
    /// The request that cancelled the entire batch, if any.
    pub(super) batch_cancel: Option<AcknowledgedBatchCancel>,
    pub(super) pauses: Vec<PausePeriod>,
    /// The task that the test cancelled individually before the task could finish, if any.
    pub(super) cancelled_task: Option<usize>,
    /// The final state of the batch, according to titan.
    pub(super) final_state: String,
    /// The tasks that titan reports as COMPLETED.
    pub(super) completed_tasks: BTreeSet<usize>,
    /// The tasks whose stdout the user received.
    pub(super) tasks_with_stdout: BTreeSet<usize>,
    /// The output files, or `None` if the tasks write none. Each task writes one file at its start and one at its end.
    pub(super) output_files: Option<Vec<OutputFile>>,
    /// Descriptions of the processes that should have exited with the batch but did not.
    pub(super) leftover_processes: Vec<String>,
}

/// A way in which a run broke a guarantee. The `usize` fields are task numbers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum GuaranteeViolation {
    /// The batch finished in the given state, which is not the expected one.
    WrongBatchState(String),
    /// A task that should have finished logged no end event.
    NeverFinished(usize),
    /// A task finished, but the user did not receive its stdout.
    MissingStdout(usize),
    /// A completed task does not have exactly two intact files that come from the same finished attempt.
    WrongOutputFiles(usize),
    /// A task has output files although it is not COMPLETED.
    FilesWithoutCompletion(usize),
    /// Two attempts of a task ran at the same time.
    OverlappingAttempts(usize),
    /// A task started again although the host of its previous attempt did not fail.
    UnjustifiedRetry(usize),
    StartedAfterBatchCancel(usize),
    StartedDuringPause(usize),
    CancelledTaskCompleted(usize),
    /// The user received the stdout of fewer tasks than `titan cancel` reported as COMPLETED.
    ResultsLostAfterBatchCancel,
    LeftoverProcess(String),
}

/// Returns all violations in `history`.
pub(super) fn find_violations(history: &RunHistory) -> Vec<GuaranteeViolation> {
    let mut violations = Vec::new();
    let expected_state = match (history.batch_cancel, history.cancelled_task) {
        (Some(_), _) => "CANCELLED",
        // A batch fails if one of its tasks is cancelled.
        (None, Some(_)) => "FAILED",
        (None, None) => "COMPLETED",
    };
    if history.final_state != expected_state {
        violations.push(GuaranteeViolation::WrongBatchState(history.final_state.clone()));
    }
    for task in 1..=history.task_count {
        violations.extend(check_completion_and_stdout(history, task));
        violations.extend(check_output_files(history, task));
        violations.extend(check_retries(history, task));
    }
    if let Some(cancel) = history.batch_cancel {
        violations.extend(check_batch_cancel(history, cancel));
    }
    for pause in &history.pauses {
        let forbidden_starts = history
            .start_events_after_request(pause.start)
            .filter(|event| event.time < pause.end && pause.host.is_none_or(|host| event.host == host));
        violations.extend(forbidden_starts.map(|event| GuaranteeViolation::StartedDuringPause(event.task)));
    }
    violations.extend(history.leftover_processes.iter().cloned().map(GuaranteeViolation::LeftoverProcess));
    violations
}

/// Checks that `task` ran to its end and that the user received its stdout, unless a cancellation prevented that.
fn check_completion_and_stdout(history: &RunHistory, task: usize) -> Option<GuaranteeViolation> {
    if history.cancelled_task == Some(task) {
        return history.completed_tasks.contains(&task).then_some(GuaranteeViolation::CancelledTaskCompleted(task));
    }
    if history.batch_cancel.is_some() && !history.completed_tasks.contains(&task) {
        return None;
    }
    if !history.events.iter().any(|event| event.task == task && !event.is_start) {
        return Some(GuaranteeViolation::NeverFinished(task));
    }
    (!history.tasks_with_stdout.contains(&task)).then_some(GuaranteeViolation::MissingStdout(task))
}

/// Checks that `task` has both of its output files if it is COMPLETED, and none otherwise.
fn check_output_files(history: &RunHistory, task: usize) -> Option<GuaranteeViolation> {
    let files: Vec<&OutputFile> = history.output_files.as_ref()?.iter().filter(|file| file.task == task).collect();
    if !history.completed_tasks.contains(&task) {
        return (!files.is_empty()).then_some(GuaranteeViolation::FilesWithoutCompletion(task));
    }
    let mut end_events = history.events.iter().filter(|event| event.task == task && !event.is_start);
    let wrote_all_files = |end: &TaskEvent| files.iter().all(|file| file.writer == Some((end.host.clone(), end.pid)));
    (files.len() != 2 || !end_events.any(wrote_all_files)).then_some(GuaranteeViolation::WrongOutputFiles(task))
}

/// Checks that each retry of `task` is explained by an outage and does not overlap with the previous attempt.
fn check_retries(history: &RunHistory, task: usize) -> Option<GuaranteeViolation> {
    let (start_events, end_events): (Vec<&TaskEvent>, Vec<&TaskEvent>) =
        history.events.iter().filter(|event| event.task == task).partition(|event| event.is_start);
    start_events.windows(2).find_map(|pair| {
        let earlier_start = pair[0];
        let later_start = pair[1];
        // An end event that also matches the later attempt does not count as an overlap, because a rebooted host reuses
        // PIDs.
        let is_same_process = |a: &TaskEvent, b: &TaskEvent| (&a.host, a.pid) == (&b.host, b.pid);
        let is_overlapping_end = |end: &&TaskEvent| {
            is_same_process(end, earlier_start) && !is_same_process(end, later_start) && end.time > later_start.time
        };
        let justifies_retry = |outage: &Outage| {
            outage.host == earlier_start.host
                && outage.may_have_lost_tasks()
                && outage.start <= later_start.time
                && outage.end >= earlier_start.time
        };
        if end_events.iter().any(is_overlapping_end) {
            return Some(GuaranteeViolation::OverlappingAttempts(task));
        }
        (!history.outages.iter().any(justifies_retry)).then_some(GuaranteeViolation::UnjustifiedRetry(task))
    })
}

fn check_batch_cancel(history: &RunHistory, cancel: AcknowledgedBatchCancel) -> Vec<GuaranteeViolation> {
    let mut violations: Vec<GuaranteeViolation> = history
        .start_events_after_request(cancel.time)
        .map(|event| GuaranteeViolation::StartedAfterBatchCancel(event.task))
        .collect();
    if history.tasks_with_stdout.len() < cancel.completed_count {
        violations.push(GuaranteeViolation::ResultsLostAfterBatchCancel);
    }
    violations
}

impl RunHistory {
    /// Returns the start events that a cancel, pause or drain request acknowledged at `ack_time` should have prevented.
    /// Hosts are exempt during an outage and while they reconnect.
    fn start_events_after_request(&self, ack_time: Duration) -> impl Iterator<Item = &TaskEvent> {
        let was_unreachable = |event: &TaskEvent| {
            let covers_event =
                |outage: &Outage| outage.start <= event.time && event.time <= outage.end + MAX_RECONNECT_DELAY;
            self.outages.iter().any(|outage| outage.host == event.host && covers_event(outage))
        };
        self.events
            .iter()
            .filter(move |event| event.is_start && event.time > ack_time + MAX_REQUEST_DELAY && !was_unreachable(event))
    }
}

impl Outage {
    /// Returns `true` if the outage may have caused the host to lose tasks or their results.
    fn may_have_lost_tasks(&self) -> bool {
        match self.fault {
            HostFault::PowerOff | HostFault::FillDisk => true,
            HostFault::Partition | HostFault::FreezeDaemon => self.end - self.start >= LEASE,
            HostFault::KillDaemon => false,
        }
    }
}

impl TaskEvent {
    pub(super) fn parse(line: &str) -> Option<Self> {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [kind @ ("start" | "end"), task, host, pid, uptime] = fields[..] else { return None };
        let task = task.parse().ok()?;
        let pid = pid.parse().ok()?;
        let time = parse_uptime(uptime)?;
        Some(Self { is_start: kind == "start", task, host: host.to_owned(), pid, time })
    }
}

impl fmt::Display for TaskEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.is_start { "start" } else { "end" };
        write!(f, "{kind} {} {} {} {:.2}", self.task, self.host, self.pid, self.time.as_secs_f64())
    }
}

/// Parses an uptime given in fractional seconds.
pub(super) fn parse_uptime(text: &str) -> Option<Duration> {
    Duration::try_from_secs_f64(text.parse().ok()?).ok()
}

mod tests {
    use super::*;

    /// Returns the history of a completed batch with one task. `events` is a comma-separated list of events, each in
    /// the format `start|end TASK HOST PID UPTIME`.
    fn completed_history(events: &str) -> RunHistory {
        RunHistory {
            task_count: 1,
            events: events.split(',').map(|line| TaskEvent::parse(line).unwrap()).collect(),
            final_state: "COMPLETED".to_owned(),
            completed_tasks: [1].into(),
            tasks_with_stdout: [1].into(),
            ..RunHistory::default()
        }
    }

    fn with_outage(history: &RunHistory, host: &str, fault: HostFault, [start_secs, end_secs]: [u64; 2]) -> RunHistory {
        let start = Duration::from_secs(start_secs);
        let end = Duration::from_secs(end_secs);
        RunHistory { outages: vec![Outage { host: host.to_owned(), fault, start, end }], ..history.clone() }
    }

    #[test]
    fn clean_history_has_no_violations() {
        assert_eq!(find_violations(&completed_history("start 1 a 7 1.00, end 1 a 7 1.25")), []);
    }

    #[test]
    fn missing_end_event_or_stdout_is_violation() {
        assert_eq!(find_violations(&completed_history("start 1 a 7 1")), [GuaranteeViolation::NeverFinished(1)]);
        let without_stdout =
            RunHistory { tasks_with_stdout: BTreeSet::new(), ..completed_history("start 1 a 7 1, end 1 a 7 2") };
        assert_eq!(find_violations(&without_stdout), [GuaranteeViolation::MissingStdout(1)]);
    }

    #[test]
    fn output_files_must_come_from_one_completed_attempt() {
        let retried_history =
            completed_history("start 1 a 6 1, start 1 a 7 2, end 1 a 7 3, start 1 a 8 4, end 1 a 8 5");
        // Each element of `writer_pids` stands for one output file. `None` stands for a corrupt file.
        let with_files = |writer_pids: &[Option<u32>]| {
            let output_file = |pid: &Option<u32>| OutputFile { task: 1, writer: pid.map(|pid| ("a".to_owned(), pid)) };
            RunHistory {
                output_files: Some(writer_pids.iter().map(output_file).collect()),
                ..with_outage(&retried_history, "a", HostFault::FillDisk, [1, 4])
            }
        };
        assert_eq!(find_violations(&with_files(&[Some(8); 2])), []);
        // The cases are a missing file, an extra file, a corrupt file, two different attempts, and an attempt that
        // never finished.
        for writer_pids in [&[Some(8)][..], &[Some(8); 3], &[Some(8), None], &[Some(7), Some(8)], &[Some(6); 2]] {
            assert_eq!(
                find_violations(&with_files(writer_pids)),
                [GuaranteeViolation::WrongOutputFiles(1)],
                "{writer_pids:?}"
            );
        }
        let not_completed_history = RunHistory { completed_tasks: BTreeSet::new(), ..with_files(&[Some(8)]) };
        assert_eq!(find_violations(&not_completed_history), [GuaranteeViolation::FilesWithoutCompletion(1)]);
    }

    #[test]
    fn overlapping_attempts_are_violation_despite_outage() {
        let overlapping_history = completed_history("start 1 a 7 1, start 1 b 7 3, end 1 a 7 4, end 1 b 7 5");
        assert_eq!(
            find_violations(&with_outage(&overlapping_history, "a", HostFault::FillDisk, [2, 3])),
            [GuaranteeViolation::OverlappingAttempts(1)]
        );
    }

    #[test]
    fn retry_is_justified_only_by_failure_of_original_host() {
        let retried_history = completed_history("start 1 a 7 10, start 1 b 8 90, end 1 b 8 91");
        for (host, fault, period_secs, is_justified) in [
            ("a", HostFault::PowerOff, [11, 12], true),
            ("a", HostFault::FillDisk, [9, 12], true),
            ("a", HostFault::Partition, [11, 80], true),
            ("a", HostFault::Partition, [11, 20], false),
            ("a", HostFault::KillDaemon, [11, 11], false),
            ("a", HostFault::PowerOff, [1, 2], false),
            ("a", HostFault::PowerOff, [92, 93], false),
            ("b", HostFault::PowerOff, [11, 12], false),
        ] {
            let expected = if is_justified { vec![] } else { vec![GuaranteeViolation::UnjustifiedRetry(1)] };
            assert_eq!(
                find_violations(&with_outage(&retried_history, host, fault, period_secs)),
                expected,
                "{host} {fault:?} {period_secs:?}"
            );
        }
    }

    #[test]
    fn acknowledged_cancel_must_take_effect() {
        let batch_cancel = Some(AcknowledgedBatchCancel { time: Duration::from_secs(5), completed_count: 1 });
        let cancelled_history = |events| RunHistory {
            task_count: 2,
            batch_cancel,
            final_state: "CANCELLED".to_owned(),
            ..completed_history(events)
        };
        let timely_cancel = cancelled_history("start 1 a 7 1, end 1 a 7 2, start 2 a 8 4");
        assert_eq!(find_violations(&timely_cancel), []);
        let still_running = RunHistory { final_state: "RUNNING".to_owned(), ..timely_cancel.clone() };
        assert_eq!(find_violations(&still_running), [GuaranteeViolation::WrongBatchState("RUNNING".to_owned())]);
        let lost_results = RunHistory { tasks_with_stdout: BTreeSet::new(), ..timely_cancel };
        assert_eq!(
            find_violations(&lost_results),
            [GuaranteeViolation::MissingStdout(1), GuaranteeViolation::ResultsLostAfterBatchCancel]
        );
        let late_start = cancelled_history("start 1 a 7 1, end 1 a 7 2, start 2 a 8 9");
        assert_eq!(find_violations(&late_start), [GuaranteeViolation::StartedAfterBatchCancel(2)]);
        assert_eq!(find_violations(&with_outage(&late_start, "a", HostFault::Partition, [4, 10])), []);
    }

    #[test]
    fn tasks_must_not_start_on_paused_hosts() {
        for (host, end_secs, is_violated) in
            [(None, 9, true), (Some("a"), 9, true), (Some("b"), 9, false), (None, 4, false)]
        {
            let pauses = vec![PausePeriod { host, start: Duration::from_secs(1), end: Duration::from_secs(end_secs) }];
            let violations = find_violations(&RunHistory { pauses, ..completed_history("start 1 a 7 5, end 1 a 7 6") });
            assert_eq!(violations, Vec::from_iter(is_violated.then_some(GuaranteeViolation::StartedDuringPause(1))));
        }
    }

    #[test]
    fn cancelled_task_must_not_complete() {
        let history = RunHistory {
            cancelled_task: Some(1),
            final_state: "FAILED".to_owned(),
            ..completed_history("start 1 a 7 1")
        };
        assert_eq!(find_violations(&history), [GuaranteeViolation::CancelledTaskCompleted(1)]);
    }

    #[test]
    fn leftover_process_is_violation() {
        let with_leftover = RunHistory {
            leftover_processes: vec!["sleep".to_owned()],
            ..completed_history("start 1 a 7 1, end 1 a 7 2")
        };
        assert_eq!(find_violations(&with_leftover), [GuaranteeViolation::LeftoverProcess("sleep".to_owned())]);
    }
}
