//! Finds what is worth telling of a batch: how well its hosts were used, what took long, and what failed.

use std::path::Path;

use titan_collections::SortedMap;
use titan_config::text::counted;
use titan_config::units::human_duration;
use titan_proto::capture::Channel;
use titan_proto::id::{JobId, TaskId};
use titan_store::spool::{each_written, kept};

use super::path::{Step, decisive};
use super::story::{Attempt, Outcome, Story};

/// Most kinds of failures, and most tasks of a kind, that are told.
const MAX_KINDS: usize = 50;
const MAX_NAMED: usize = 20;
/// Lines of a failed task's stderr that are shown, and bytes at its end in which they are looked for.
const MAX_LINES: usize = 8;
const MAX_TAIL_BYTES: usize = 4_000;
/// Most tasks that can take much longer than all others.
const MAX_LONG: usize = 5;
/// Time by which the record of an end may come late, in milliseconds.
const LAG_MS: u64 = 20;
/// Fewest tasks of which some can take longer than all others.
const LEAST_TASKS: usize = 4;
/// Shortest difference that is worth a sentence, in milliseconds.
const LEAST_GAP_MS: u64 = 2_000;

/// Times and memory of the tasks of a job.
#[derive(Debug)]
pub(super) struct Spread {
    pub(super) job: JobId,
    /// Times of its COMPLETED tasks in milliseconds, and memory in bytes, each in order.
    pub(super) times_ms: Vec<u64>,
    pub(super) memory_bytes: Vec<u64>,
    /// Tasks that took far longer than all others, the longest first.
    pub(super) long: Vec<Attempt>,
}

/// Tasks that ended badly for the same reason.
#[derive(Debug)]
pub(super) struct FailureKind {
    pub(super) reason: String,
    pub(super) state: &'static str,
    pub(super) count: usize,
    pub(super) tasks: Vec<String>,
    pub(super) hosts: Vec<String>,
    /// Last lines that one of them wrote to stderr.
    pub(super) stderr: String,
    pub(super) alone: Option<String>,
}

/// Use of a host.
#[derive(Debug, Default, Clone)]
pub(super) struct HostUse {
    /// Tasks that it was to run at once. Where nobody noted that, it is as many as the lanes.
    pub(super) slots: usize,
    /// Slots in which something ran.
    pub(super) lanes: usize,
    /// Lanes of services, which take no slots. They come after the others.
    pub(super) service_lanes: usize,
    /// Time in which something ran there, summed over its slots, and the part of it that came to nothing because work was lost or stopped.
    pub(super) busy_ms: u64,
    pub(super) in_vain_ms: u64,
    pub(super) completed: usize,
    pub(super) failed: usize,
    pub(super) faults: usize,
}

#[derive(Debug)]
pub(super) struct Findings {
    pub(super) hosts: Vec<HostUse>,
    /// Lane of each attempt among those of its host.
    pub(super) lanes: Vec<usize>,
    pub(super) spreads: Vec<Spread>,
    pub(super) failures: Vec<FailureKind>,
    pub(super) path: Vec<Step>,
}

impl Findings {
    pub(super) fn of(story: &Story, directory: &Path) -> Self {
        let (hosts, lanes) = uses(story);
        Self { hosts, lanes, spreads: spreads(story), failures: failures(story, directory), path: decisive(story) }
    }

    /// Returns the number of slots of all hosts.
    pub(super) fn slots(&self) -> usize {
        self.hosts.iter().map(|host| host.slots).sum()
    }

    /// Returns the use of all hosts together.
    fn whole(&self) -> HostUse {
        let sum = |of: fn(&HostUse) -> u64| self.hosts.iter().map(of).sum();
        HostUse {
            slots: self.slots(),
            busy_ms: sum(|host| host.busy_ms),
            in_vain_ms: sum(|host| host.in_vain_ms),
            ..HostUse::default()
        }
    }

    /// Says in plain words what matters most.
    pub(super) fn sentence(&self, story: &Story) -> String {
        let whole = self.whole();
        let [used, in_vain] = whole.percents(story);
        let mut parts = vec![match self.hosts.iter().any(|host| host.lanes > 0) {
            true => format!("Utilization was {used:.0}% across {}", counted(whole.slots as u64, "slot")),
            false if self.hosts.iter().any(|host| host.service_lanes > 0) => "Only services ran".to_owned(),
            false => return "No tasks have started yet.".to_owned(),
        }];
        if in_vain >= 1.0 {
            parts.push(format!("{in_vain:.0}% of slot time was wasted on lost or stopped attempts"));
        }
        let longest = self.spreads.iter().filter(|spread| !spread.long.is_empty()).max_by_key(|spread| gap_ms(spread));
        if let Some(spread) = longest {
            let job = if story.jobs.len() > 1 { format!(" in job {}", story.job(spread.job)) } else { String::new() };
            let tasks = counted(spread.long.len() as u64, "task");
            parts.push(format!("{tasks}{job} took up to {} longer than the rest", human_duration(ms(gap_ms(spread)))));
        }
        let bad: usize = self.failures.iter().filter(|kind| kind.state == "FAILED").map(|kind| kind.count).sum();
        if bad > 0 {
            parts.push(format!("{} FAILED", counted(bad as u64, "task")));
        }
        let worst = self.hosts.iter().enumerate().max_by_key(|(_, host)| host.faults);
        if let Some((place, host)) = worst.filter(|(_, host)| host.faults > 0) {
            let times = if host.faults == 1 { "once".to_owned() } else { format!("{} times", host.faults) };
            parts.push(format!("{} failed {times}", story.host(place as u32)));
        }
        parts.join("; ") + "." + self.advice(story)
    }

    /// Says whether more hosts would have helped.
    fn advice(&self, story: &Story) -> &'static str {
        let whole = self.whole();
        let tasks = story.attempts.iter().filter(|attempt| !story.is_service(attempt)).count();
        match whole.percents(story).iter().sum::<f64>() {
            busy if busy > 85.0 && tasks > whole.slots * 4 => " The batch would finish sooner with more hosts.",
            busy if busy < 50.0 && tasks > whole.slots => " Adding hosts is unlikely to speed up the batch.",
            _ => "",
        }
    }
}

impl HostUse {
    /// Adds an attempt that used its slots for that long.
    fn add(&mut self, attempt: &Attempt, used_ms: u64) {
        self.busy_ms += used_ms;
        match attempt.outcome {
            Outcome::Completed => self.completed += 1,
            Outcome::Failed | Outcome::Retried => self.failed += 1,
            Outcome::Runs => {}
            // These didn't fail, and nothing came of them.
            Outcome::Lost | Outcome::Stopped | Outcome::Slower => self.in_vain_ms += used_ms,
        }
    }

    /// Returns how much of its slots' time was used, and how much went into work that came to nothing, in percent.
    pub(super) fn percents(&self, story: &Story) -> [f64; 2] {
        let whole = self.slots.max(1) as f64 * story.worked_ms() as f64;
        [self.busy_ms - self.in_vain_ms, self.in_vain_ms].map(|span| (100.0 * span as f64 / whole).min(100.0))
    }
}

pub(super) fn ms(ms: u64) -> std::time::Duration {
    std::time::Duration::from_millis(ms)
}

/// Puts the attempts of each host into lanes, such that those of a lane follow each other. Services have lanes of their own.
fn uses(story: &Story) -> (Vec<HostUse>, Vec<usize>) {
    let mut hosts = vec![HostUse::default(); story.hosts.len()];
    for (host, slots) in &story.chronicle.slots {
        hosts.get_mut(host.0 as usize).into_iter().for_each(|host| host.slots = *slots as usize);
    }
    // For each host the ends of the last attempts in its lanes, and in those of its services.
    let mut ends: Vec<[SortedMap<u64, Vec<usize>>; 2]> = vec![Default::default(); story.hosts.len()];
    let mut lanes = Vec::with_capacity(story.attempts.len());
    for attempt in &story.attempts {
        let place = attempt.host as usize;
        let (Some(host), Some([ends, service_ends])) = (hosts.get_mut(place), ends.get_mut(place)) else {
            lanes.push(0);
            continue;
        };
        if story.is_service(attempt) {
            let lane = free_lane(service_ends, attempt.start_ms + LAG_MS).unwrap_or(host.service_lanes);
            host.service_lanes = host.service_lanes.max(lane + 1);
            service_ends.entry(attempt.end_ms).or_default().push(lane);
            lanes.push(lane);
            host.add(attempt, 0);
            continue;
        }
        // Where all slots have run something, the records are late.
        let is_full = host.slots > 0 && host.lanes >= host.slots;
        let free_at = if is_full { u64::MAX } else { attempt.start_ms + LAG_MS };
        let lane = free_lane(ends, free_at).unwrap_or(host.lanes);
        host.lanes = host.lanes.max(lane + 1);
        ends.entry(attempt.end_ms).or_default().push(lane);
        lanes.push(lane);
        host.add(attempt, attempt.span_ms());
    }
    for (lane, attempt) in lanes.iter_mut().zip(&story.attempts).filter(|(_, attempt)| story.is_service(attempt)) {
        *lane += hosts.get(attempt.host as usize).map_or(0, |host| host.lanes);
    }
    for fault in &story.faults {
        hosts.get_mut(fault.host as usize).into_iter().for_each(|host| host.faults += 1);
    }
    hosts.iter_mut().filter(|host| host.slots == 0).for_each(|host| host.slots = host.lanes);
    (hosts, lanes)
}

/// Takes the lane that was free first, if nothing runs in it at that time.
fn free_lane(ends: &mut SortedMap<u64, Vec<usize>>, at_ms: u64) -> Option<usize> {
    let mut first = ends.first_entry().filter(|first| *first.key() <= at_ms)?;
    let lane = first.get_mut().pop();
    if first.get().is_empty() {
        first.remove();
    }
    lane
}

fn spreads(story: &Story) -> Vec<Spread> {
    let mut by_job: SortedMap<JobId, Vec<&Attempt>> = SortedMap::new();
    for attempt in story.attempts.iter().filter(|attempt| attempt.outcome == Outcome::Completed) {
        by_job.entry(attempt.task.job).or_default().push(attempt);
    }
    let spread = |(job, mut attempts): (JobId, Vec<&Attempt>)| {
        attempts.sort_unstable_by_key(|attempt| attempt.span_ms());
        let mut memory_bytes: Vec<u64> =
            attempts.iter().map(|attempt| attempt.memory_bytes).filter(|bytes| *bytes > 0).collect();
        memory_bytes.sort_unstable();
        // Services end when nothing needs them.
        let long = if story.services.contains(&job) { Vec::new() } else { long(&attempts) };
        Spread { job, times_ms: attempts.iter().map(|attempt| attempt.span_ms()).collect(), memory_bytes, long }
    };
    by_job.into_iter().map(spread).collect()
}

/// Returns the few attempts that took far longer than all others. They come in order of their length.
fn long(attempts: &[&Attempt]) -> Vec<Attempt> {
    let first = attempts.len().saturating_sub(MAX_LONG).max(attempts.len() / 2).max(1);
    let gap = |at: usize| attempts[at].span_ms() - attempts[at - 1].span_ms();
    let widest = (first..attempts.len()).max_by_key(|at| gap(*at));
    let far = widest
        .filter(|_| attempts.len() >= LEAST_TASKS)
        .filter(|at| gap(*at) >= LEAST_GAP_MS.max(attempts[*at - 1].span_ms() / 2));
    far.map(|at| attempts[at..].iter().rev().map(|attempt| **attempt).collect()).unwrap_or_default()
}

/// Returns how much longer the longest of the long tasks took than any other.
fn gap_ms(spread: &Spread) -> u64 {
    let others = spread.times_ms.len() - spread.long.len();
    spread.times_ms[spread.times_ms.len() - 1] - others.checked_sub(1).map_or(0, |last| spread.times_ms[last])
}

fn failures(story: &Story, directory: &Path) -> Vec<FailureKind> {
    let mut kinds: SortedMap<(&str, bool), Vec<&super::story::Bad>> = SortedMap::new();
    for bad in story.bad.values() {
        let is_failed = bad.end.state == titan_manager::Lifecycle::Failed;
        kinds.entry((&bad.reason, !is_failed)).or_default().push(bad);
    }
    let mut kinds: Vec<_> = kinds.into_iter().collect();
    titan_collections::sort_by_key(&mut kinds, |((_, is_cancelled), bad)| {
        (*is_cancelled, std::cmp::Reverse(bad.len()))
    });
    let kind = |((reason, is_cancelled), bad): ((&str, bool), Vec<&super::story::Bad>)| {
        let mut hosts: Vec<u32> = bad.iter().filter_map(|bad| bad.end.host).map(|host| host.0).collect();
        titan_collections::sort(&mut hosts);
        hosts.dedup();
        FailureKind {
            reason: reason.to_owned(),
            state: if is_cancelled { "CANCELLED" } else { "FAILED" },
            count: bad.len(),
            tasks: bad.iter().take(MAX_NAMED).map(|bad| story.label(bad.end.task)).collect(),
            hosts: hosts.iter().map(|host| story.host(*host).to_owned()).collect(),
            stderr: bad
                .iter()
                .map(|bad| last_lines(directory, bad.end.task, bad.end.attempt))
                .find(|text| !text.is_empty())
                .unwrap_or_default(),
            alone: if is_cancelled { None } else { story.alone(bad[0].end.task) },
        }
    };
    kinds.into_iter().take(MAX_KINDS).map(kind).collect()
}

fn last_lines(directory: &Path, task: TaskId, attempt: Option<titan_proto::id::AttemptId>) -> String {
    let mut tail: Vec<u8> = Vec::new();
    let read = kept::open(directory, task, attempt).map(|result| {
        each_written(result, |channel, bytes| {
            if channel == Channel::Stderr {
                tail.extend_from_slice(bytes);
                let beyond = tail.len().saturating_sub(MAX_TAIL_BYTES);
                tail.drain(..beyond);
            }
            Ok(true)
        })
    });
    if !matches!(read, Some(Ok(()))) {
        return String::new();
    }
    let text = String::from_utf8_lossy(&tail);
    let lines: Vec<&str> = text.lines().filter(|line| !line.trim().is_empty()).collect();
    lines[lines.len().saturating_sub(MAX_LINES)..].join("\n")
}

#[cfg(test)]
mod tests {
    use titan_manager::journal::{Aside, Entry, Why};
    use titan_manager::{Lifecycle, Record, TaskEnd};
    use titan_proto::command::ProcessEnd;

    use super::*;
    use crate::story::tests::{HOST, aside, attempt, failed, in_vain, story};

    #[test]
    fn work_that_was_lost_is_no_use_of_its_slots() {
        let slots = aside(Aside::Slots { host: HOST, slots: 4 }, 1_000);
        let story = story([
            slots,
            in_vain(1, 2_000, Why::Lost, 5_000),
            failed(2, 5_000),
            in_vain(2, 4_000, Why::Failed, 5_000),
        ]);
        let findings = Findings::of(&story, Path::new("/nowhere"));
        assert_eq!(findings.hosts[0].percents(&story), [25.0, 12.5]);
        let told = findings.sentence(&story);
        assert!(
            told.starts_with(
                "Utilization was 25% across 4 slots; 12% of slot time was wasted on lost or stopped attempts"
            ),
            "{told}"
        );
    }

    #[test]
    fn services_use_no_slots_and_have_lanes_below_them() {
        let ended = |job, number, (start_ms, end_ms)| {
            let end = TaskEnd {
                task: TaskId { job: JobId(job), index: 0 },
                state: Lifecycle::Completed,
                attempt: Some(attempt(number)),
                attempts: 1,
                host: Some(HOST),
                has_result: true,
                process: Some(ProcessEnd { wall_us: (end_ms - start_ms) * 1_000, ..ProcessEnd::default() }),
                reason: None,
            };
            Entry::Manager { record: Record::Ended { end, summary: None }, at_ms: end_ms }
        };
        let slots = aside(Aside::Slots { host: HOST, slots: 2 }, 1_000);
        let first = ended(1, 2, (1_000, 3_000));
        let second = ended(2, 3, (3_000, 5_000));
        let service = ended(0, 1, (1_000, 5_000));
        let mut story = story([slots, first, second, service]);
        story.services.insert(JobId(0));
        story.attempts.sort_unstable_by_key(|attempt| (attempt.start_ms, attempt.end_ms));
        let findings = Findings::of(&story, Path::new("/nowhere"));
        let told = findings.sentence(&story);
        assert!(told.starts_with("Utilization was 50% across 2 slots."), "{told}");
        assert_eq!((findings.lanes, findings.hosts[0].lanes), (vec![0, 1, 0], 1));
        let path: Vec<u32> = findings.path.iter().map(|step| step.attempt.task.job.0).collect();
        assert_eq!(path, [1, 2]);
    }
}
