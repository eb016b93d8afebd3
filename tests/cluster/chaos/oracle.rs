//! Judges a run by what its tasks recorded and what the test did. This is a pure function of that history.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use super::schedule::Fault;

/// The lease of every run.
pub(super) const LEASE: Duration = Duration::from_secs(60);
/// Maximum time from an acknowledged cancel to the last start of a task.
const CANCEL_DELAY: Duration = Duration::from_secs(1);
/// Time after an outage in which a host may not have heard of a cancel yet.
const RECONNECT_DELAY: Duration = Duration::from_secs(10);

/// A line that a task wrote: `start|end TASK HOST PID UPTIME`.
#[derive(Clone, Debug)]
pub(super) struct Record {
    pub(super) is_start: bool,
    pub(super) task: usize,
    pub(super) host: String,
    pub(super) pid: u32,
    pub(super) time: Duration,
}

/// An output file that the user got.
#[derive(Clone, Debug)]
pub(super) struct OutputFile {
    pub(super) task: usize,
    /// The host and pid of the attempt that wrote it. `None` if its content is wrong.
    pub(super) writer: Option<(String, u32)>,
}

/// A period during which a host had a fault.
#[derive(Clone, Debug)]
pub(super) struct Outage {
    pub(super) host: String,
    pub(super) fault: Fault,
    pub(super) from: Duration,
    pub(super) until: Duration,
}

/// A cancel that titan acknowledged.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cancel {
    /// When `titan cancel` returned.
    pub(super) time: Duration,
    /// The number of COMPLETED tasks that it reported.
    pub(super) completed: usize,
}

/// A period from an acknowledged pause, or drain of a host, until the request that ended it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Hold {
    pub(super) host: Option<&'static str>,
    pub(super) from: Duration,
    pub(super) until: Duration,
}

/// Everything that is known about a finished run.
#[derive(Clone, Debug, Default)]
pub(super) struct History {
    /// The number of tasks. Their values count from 1.
    pub(super) tasks: usize,
    /// In order of time.
    pub(super) records: Vec<Record>,
    pub(super) outages: Vec<Outage>,
    pub(super) cancel: Option<Cancel>,
    pub(super) holds: Vec<Hold>,
    /// A task that was cancelled before it could end.
    pub(super) cancelled_task: Option<usize>,
    /// The final state of the batch, according to titan.
    pub(super) state: String,
    /// The tasks that titan calls COMPLETED.
    pub(super) completed: BTreeSet<usize>,
    /// The tasks whose output the user got.
    pub(super) printed: BTreeSet<usize>,
    /// `None` if the tasks write no files. Otherwise each writes one at its start and one at its end.
    pub(super) files: Option<Vec<OutputFile>>,
    pub(super) remaining_processes: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Violation {
    WrongState(String),
    NeverEnded(usize),
    OutputMissing(usize),
    /// A completed task does not have exactly its two files, whole and from one attempt that ran to its end.
    WrongFiles(usize),
    FilesWithoutCompletion(usize),
    Overlapped(usize),
    Repeated(usize),
    StartedAfterCancel(usize),
    StartedDuringHold(usize),
    CompletedAfterCancel(usize),
    /// Fewer results were downloaded than `titan cancel` reported.
    ResultsLostAfterCancel,
    ProcessRemains(String),
}

/// Returns every violation of a guarantee.
pub(super) fn check(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    let expected = match (history.cancel, history.cancelled_task) {
        (Some(_), _) => "CANCELLED",
        (None, Some(_)) => "FAILED",
        (None, None) => "COMPLETED",
    };
    if history.state != expected {
        violations.push(Violation::WrongState(history.state.clone()));
    }
    for task in 1..=history.tasks {
        violations.extend(check_result(history, task));
        violations.extend(check_files(history, task));
        violations.extend(check_attempts(history, task));
    }
    if let Some(cancel) = history.cancel {
        violations.extend(check_cancel(history, cancel));
    }
    for Hold { host, from, until } in &history.holds {
        let held = history
            .starts_after(*from)
            .filter(|start| start.time < *until && host.is_none_or(|host| start.host == host));
        violations.extend(held.map(|start| Violation::StartedDuringHold(start.task)));
    }
    violations.extend(history.remaining_processes.iter().cloned().map(Violation::ProcessRemains));
    violations
}

fn check_result(history: &History, task: usize) -> Option<Violation> {
    if history.cancelled_task == Some(task) {
        return history.completed.contains(&task).then_some(Violation::CompletedAfterCancel(task));
    }
    if history.cancel.is_some() && !history.completed.contains(&task) {
        return None;
    }
    if !history.records.iter().any(|record| record.task == task && !record.is_start) {
        return Some(Violation::NeverEnded(task));
    }
    (!history.printed.contains(&task)).then_some(Violation::OutputMissing(task))
}

fn check_files(history: &History, task: usize) -> Option<Violation> {
    let files: Vec<&OutputFile> = history.files.as_ref()?.iter().filter(|file| file.task == task).collect();
    if !history.completed.contains(&task) {
        return (!files.is_empty()).then_some(Violation::FilesWithoutCompletion(task));
    }
    let mut ends = history.records.iter().filter(|record| record.task == task && !record.is_start);
    let wrote_all = |end: &Record| files.iter().all(|file| file.writer == Some((end.host.clone(), end.pid)));
    (files.len() != 2 || !ends.any(wrote_all)).then_some(Violation::WrongFiles(task))
}

fn check_attempts(history: &History, task: usize) -> Option<Violation> {
    let (starts, ends): (Vec<&Record>, Vec<&Record>) =
        history.records.iter().filter(|record| record.task == task).partition(|record| record.is_start);
    starts.windows(2).find_map(|pair| {
        let earlier = pair[0];
        let later = pair[1];
        // A rebooted host reuses pids, so the later attempt can have the same host and pid.
        let is_same = |a: &Record, b: &Record| (&a.host, a.pid) == (&b.host, b.pid);
        let overlaps = |end: &&Record| is_same(end, earlier) && !is_same(end, later) && end.time > later.time;
        let is_excuse = |outage: &Outage| {
            outage.host == earlier.host
                && outage.is_host_failure()
                && outage.from <= later.time
                && outage.until >= earlier.time
        };
        if ends.iter().any(overlaps) {
            return Some(Violation::Overlapped(task));
        }
        (!history.outages.iter().any(is_excuse)).then_some(Violation::Repeated(task))
    })
}

fn check_cancel(history: &History, cancel: Cancel) -> Vec<Violation> {
    let late = history.starts_after(cancel.time).map(|record| Violation::StartedAfterCancel(record.task));
    late.chain((history.printed.len() < cancel.completed).then_some(Violation::ResultsLostAfterCancel)).collect()
}

impl History {
    /// Returns the starts on hosts that must have heard of a request that was acknowledged at that time.
    fn starts_after(&self, time: Duration) -> impl Iterator<Item = &Record> {
        let was_unreachable = |record: &Record| {
            let covers = |outage: &Outage| outage.from <= record.time && record.time <= outage.until + RECONNECT_DELAY;
            self.outages.iter().any(|outage| outage.host == record.host && covers(outage))
        };
        self.records.iter().filter(move |it| it.is_start && it.time > time + CANCEL_DELAY && !was_unreachable(it))
    }
}

impl Outage {
    /// True if the host may have lost tasks or their results.
    fn is_host_failure(&self) -> bool {
        match self.fault {
            Fault::PowerOff | Fault::FillDisk => true,
            Fault::Cut | Fault::FreezeDaemon => self.until - self.from >= LEASE,
            Fault::KillDaemon => false,
        }
    }
}

impl Record {
    pub(super) fn parse(line: &str) -> Option<Self> {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [event @ ("start" | "end"), task, host, pid, uptime] = fields[..] else { return None };
        let task = task.parse().ok()?;
        let pid = pid.parse().ok()?;
        let time = parse_uptime(uptime)?;
        Some(Self { is_start: event == "start", task, host: host.to_owned(), pid, time })
    }
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let event = if self.is_start { "start" } else { "end" };
        write!(f, "{event} {} {} {} {:.2}", self.task, self.host, self.pid, self.time.as_secs_f64())
    }
}

/// Parses a number of seconds.
pub(super) fn parse_uptime(text: &str) -> Option<Duration> {
    Duration::try_from_secs_f64(text.parse().ok()?).ok()
}

mod tests {
    use super::*;

    /// The history of a completed batch of one task.
    fn history(records: &str) -> History {
        History {
            tasks: 1,
            records: records.split(',').map(|line| Record::parse(line).unwrap()).collect(),
            state: "COMPLETED".to_owned(),
            completed: [1].into(),
            printed: [1].into(),
            ..History::default()
        }
    }

    fn with_outage(history: &History, host: &str, fault: Fault, [from, until]: [u64; 2]) -> History {
        let from = Duration::from_secs(from);
        let until = Duration::from_secs(until);
        History { outages: vec![Outage { host: host.to_owned(), fault, from, until }], ..history.clone() }
    }

    #[test]
    fn a_clean_history_has_no_violation() {
        assert_eq!(check(&history("start 1 a 7 1.00, end 1 a 7 1.25")), []);
    }

    #[test]
    fn a_task_without_an_end_or_without_output_is_lost() {
        assert_eq!(check(&history("start 1 a 7 1")), [Violation::NeverEnded(1)]);
        let silent = History { printed: BTreeSet::new(), ..history("start 1 a 7 1, end 1 a 7 2") };
        assert_eq!(check(&silent), [Violation::OutputMissing(1)]);
    }

    #[test]
    fn only_a_completed_task_has_files_and_they_are_whole_and_from_one_finished_attempt() {
        let repeated = history("start 1 a 6 1, start 1 a 7 2, end 1 a 7 3, start 1 a 8 4, end 1 a 8 5");
        let with_files = |pids: &[Option<u32>]| {
            let file = |pid: &Option<u32>| OutputFile { task: 1, writer: pid.map(|pid| ("a".to_owned(), pid)) };
            History {
                files: Some(pids.iter().map(file).collect()),
                ..with_outage(&repeated, "a", Fault::FillDisk, [1, 4])
            }
        };
        assert_eq!(check(&with_files(&[Some(8); 2])), []);
        for pids in [&[Some(8)][..], &[Some(8); 3], &[Some(8), None], &[Some(7), Some(8)], &[Some(6); 2]] {
            assert_eq!(check(&with_files(pids)), [Violation::WrongFiles(1)], "{pids:?}");
        }
        let unfinished = History { completed: BTreeSet::new(), ..with_files(&[Some(8)]) };
        assert_eq!(check(&unfinished), [Violation::FilesWithoutCompletion(1)]);
    }

    #[test]
    fn overlapping_attempts_are_never_excused() {
        let overlapping = history("start 1 a 7 1, start 1 b 7 3, end 1 a 7 4, end 1 b 7 5");
        assert_eq!(check(&with_outage(&overlapping, "a", Fault::FillDisk, [2, 3])), [Violation::Overlapped(1)]);
    }

    #[test]
    fn only_a_failure_of_its_own_host_excuses_a_repeated_task() {
        let repeated = history("start 1 a 7 10, start 1 b 8 90, end 1 b 8 91");
        for (host, fault, period, is_excused) in [
            ("a", Fault::PowerOff, [11, 12], true),
            ("a", Fault::FillDisk, [9, 12], true),
            ("a", Fault::Cut, [11, 80], true),
            ("a", Fault::Cut, [11, 20], false),
            ("a", Fault::KillDaemon, [11, 11], false),
            ("a", Fault::PowerOff, [1, 2], false),
            ("a", Fault::PowerOff, [92, 93], false),
            ("b", Fault::PowerOff, [11, 12], false),
        ] {
            let expected = if is_excused { vec![] } else { vec![Violation::Repeated(1)] };
            assert_eq!(check(&with_outage(&repeated, host, fault, period)), expected, "{host} {fault:?} {period:?}");
        }
    }

    #[test]
    fn an_acknowledged_cancel_must_take_effect() {
        let cancel = Some(Cancel { time: Duration::from_secs(5), completed: 1 });
        let cancelled = |records| History { tasks: 2, cancel, state: "CANCELLED".to_owned(), ..history(records) };
        let in_time = cancelled("start 1 a 7 1, end 1 a 7 2, start 2 a 8 4");
        assert_eq!(check(&in_time), []);
        let running = History { state: "RUNNING".to_owned(), ..in_time.clone() };
        assert_eq!(check(&running), [Violation::WrongState("RUNNING".to_owned())]);
        let lost = History { printed: BTreeSet::new(), ..in_time };
        assert_eq!(check(&lost), [Violation::OutputMissing(1), Violation::ResultsLostAfterCancel]);
        let late = cancelled("start 1 a 7 1, end 1 a 7 2, start 2 a 8 9");
        assert_eq!(check(&late), [Violation::StartedAfterCancel(2)]);
        assert_eq!(check(&with_outage(&late, "a", Fault::Cut, [4, 10])), []);
    }

    #[test]
    fn a_hold_forbids_starts_on_its_hosts_while_it_lasts() {
        for (host, until, is_violated) in
            [(None, 9, true), (Some("a"), 9, true), (Some("b"), 9, false), (None, 4, false)]
        {
            let holds = vec![Hold { host, from: Duration::from_secs(1), until: Duration::from_secs(until) }];
            let violations = check(&History { holds, ..history("start 1 a 7 5, end 1 a 7 6") });
            assert_eq!(violations, Vec::from_iter(is_violated.then_some(Violation::StartedDuringHold(1))));
        }
    }

    #[test]
    fn a_cancelled_task_must_not_complete() {
        let history = History { cancelled_task: Some(1), state: "FAILED".to_owned(), ..history("start 1 a 7 1") };
        assert_eq!(check(&history), [Violation::CompletedAfterCancel(1)]);
    }

    #[test]
    fn a_remaining_process_is_a_violation() {
        let dirty = History { remaining_processes: vec!["sleep".to_owned()], ..history("start 1 a 7 1, end 1 a 7 2") };
        assert_eq!(check(&dirty), [Violation::ProcessRemains("sleep".to_owned())]);
    }
}
