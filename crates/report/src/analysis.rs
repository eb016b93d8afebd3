//! Analyzes a batch's history: host utilization, stragglers and groups of failures.
//!
//! A *straggler* is a task that took much longer than the rest of its job. A *lane* is one row of a host in the
//! report's timeline, and shows attempts that ran one after another.

use std::path::Path;

use titan_collections::SortedMap;
use titan_config::text::pluralize;
use titan_config::units::human_duration;
use titan_proto::capture::CaptureChannel;
use titan_proto::id::{JobId, TaskId};
use titan_store::spool::{for_each_output_record, retained_output};

use super::critical_path::{CriticalPathStep, find_critical_path};
use super::history::{AttemptRecord, AttemptStatus, BatchHistory};

const MAX_FAILURE_GROUPS: usize = 50;
/// Maximum number of tasks that are listed by name in a failure group.
const MAX_TASKS_PER_GROUP: usize = 20;
/// Maximum number of lines shown from a failed task's stderr.
const MAX_STDERR_LINES: usize = 8;
/// Number of bytes at the end of stderr from which the shown lines are taken.
const MAX_STDERR_BYTES: usize = 4_000;
/// Maximum number of stragglers per job.
const MAX_STRAGGLERS: usize = 5;
/// How late the end of an attempt may be recorded. Attempts that overlap by no more than this can share a lane.
const MAX_RECORD_LAG_MS: u64 = 20;
/// Minimum number of completed tasks that a job needs for straggler detection.
const MIN_TASKS_FOR_STRAGGLERS: usize = 4;
/// Minimum difference in duration between the fastest straggler and the slowest other task.
const MIN_STRAGGLER_GAP_MS: u64 = 2_000;

/// The durations and memory usage of a job's completed tasks.
#[derive(Debug)]
pub(super) struct JobStats {
    pub(super) job: JobId,
    /// Sorted in ascending order.
    pub(super) durations_ms: Vec<u64>,
    /// Peak memory of the tasks for which it was measured, in ascending order.
    pub(super) memory_bytes: Vec<u64>,
    /// Tasks that took much longer than all others, longest first.
    pub(super) stragglers: Vec<AttemptRecord>,
}

/// Tasks that failed or were cancelled for the same reason.
#[derive(Debug)]
pub(super) struct TaskFailureGroup {
    pub(super) reason: String,
    /// `"FAILED"` or `"CANCELLED"`.
    pub(super) state: &'static str,
    pub(super) task_count: usize,
    /// The labels of the first [`MAX_TASKS_PER_GROUP`] tasks.
    pub(super) task_labels: Vec<String>,
    pub(super) host_names: Vec<String>,
    /// The end of the stderr of one of the tasks.
    pub(super) stderr_tail: String,
    /// A shell command that reruns the first task.
    pub(super) rerun_command: Option<String>,
}

/// The slot usage and attempt counts of a host.
#[derive(Debug, Default, Clone)]
pub(super) struct HostUsage {
    /// Falls back to `task_lane_count` if the journal does not record the host's slots.
    pub(super) slot_count: usize,
    pub(super) task_lane_count: usize,
    /// Services occupy no slots. Their lanes are drawn below the task lanes.
    pub(super) service_lane_count: usize,
    /// Time spent running attempts, summed over all slots.
    pub(super) busy_ms: u64,
    /// The part of `busy_ms` spent on attempts that were lost, stopped or superseded.
    pub(super) wasted_ms: u64,
    pub(super) completed_count: usize,
    pub(super) failed_attempt_count: usize,
    /// The number of failures that were attributed to the host instead of a task.
    pub(super) fault_count: usize,
}

#[derive(Debug)]
pub(super) struct BatchAnalysis {
    /// The usage of each host, indexed by host ID.
    pub(super) host_usage: Vec<HostUsage>,
    /// The lane of each attempt on its host, in the order of `BatchHistory::attempts`.
    pub(super) attempt_lanes: Vec<usize>,
    pub(super) job_stats: Vec<JobStats>,
    pub(super) failure_groups: Vec<TaskFailureGroup>,
    pub(super) critical_path: Vec<CriticalPathStep>,
}

impl BatchAnalysis {
    pub(super) fn new(history: &BatchHistory, journal_dir: &Path) -> Self {
        let (host_usage, attempt_lanes) = compute_host_usage_and_lanes(history);
        Self {
            host_usage,
            attempt_lanes,
            job_stats: compute_job_stats(history),
            failure_groups: group_failures(history, journal_dir),
            critical_path: find_critical_path(history),
        }
    }

    pub(super) fn total_slots(&self) -> usize {
        self.host_usage.iter().map(|host| host.slot_count).sum()
    }

    /// Returns the combined usage of all hosts.
    fn total_usage(&self) -> HostUsage {
        let sum = |field: fn(&HostUsage) -> u64| self.host_usage.iter().map(field).sum();
        HostUsage {
            slot_count: self.total_slots(),
            busy_ms: sum(|host| host.busy_ms),
            wasted_ms: sum(|host| host.wasted_ms),
            ..HostUsage::default()
        }
    }

    /// Returns a short prose summary of the most important findings.
    pub(super) fn summary(&self, history: &BatchHistory) -> String {
        let total = self.total_usage();
        let [used_percent, wasted_percent] = total.used_and_wasted_percent(history);
        let mut findings = vec![match self.host_usage.iter().any(|host| host.task_lane_count > 0) {
            true => format!("Utilization was {used_percent:.0}% across {}", pluralize(total.slot_count as u64, "slot")),
            false if self.host_usage.iter().any(|host| host.service_lane_count > 0) => "Only services ran".to_owned(),
            false => return "No tasks have started yet.".to_owned(),
        }];
        if wasted_percent >= 1.0 {
            findings.push(format!("{wasted_percent:.0}% of slot time was wasted on lost or stopped attempts"));
        }
        let job_with_largest_excess = self
            .job_stats
            .iter()
            .filter(|stats| !stats.stragglers.is_empty())
            .max_by_key(|stats| max_straggler_excess_ms(stats));
        if let Some(stats) = job_with_largest_excess {
            let job_suffix =
                if history.jobs.len() > 1 { format!(" in job {}", history.job_name(stats.job)) } else { String::new() };
            let tasks = pluralize(stats.stragglers.len() as u64, "task");
            findings.push(format!(
                "{tasks}{job_suffix} took up to {} longer than the rest",
                human_duration(duration_from_ms(max_straggler_excess_ms(stats)))
            ));
        }
        let failed_count: usize =
            self.failure_groups.iter().filter(|group| group.state == "FAILED").map(|group| group.task_count).sum();
        if failed_count > 0 {
            findings.push(format!("{} FAILED", pluralize(failed_count as u64, "task")));
        }
        let host_with_most_faults = self.host_usage.iter().enumerate().max_by_key(|(_, host)| host.fault_count);
        if let Some((index, host)) = host_with_most_faults.filter(|(_, host)| host.fault_count > 0) {
            let times = if host.fault_count == 1 { "once".to_owned() } else { format!("{} times", host.fault_count) };
            findings.push(format!("{} failed {times}", history.host_name(index as u32)));
        }
        findings.join("; ") + "." + self.scaling_advice(history)
    }

    /// Returns a sentence on whether more hosts would help, or an empty string if that is unclear.
    fn scaling_advice(&self, history: &BatchHistory) -> &'static str {
        let total = self.total_usage();
        let attempt_count = history.attempts.iter().filter(|attempt| !history.is_service(attempt)).count();
        match total.used_and_wasted_percent(history).iter().sum::<f64>() {
            busy_percent if busy_percent > 85.0 && attempt_count > total.slot_count * 4 => {
                " The batch would finish sooner with more hosts."
            }
            busy_percent if busy_percent < 50.0 && attempt_count > total.slot_count => {
                " Adding hosts is unlikely to speed up the batch."
            }
            _ => "",
        }
    }
}

impl HostUsage {
    /// Adds an attempt that occupied a slot for `slot_time_ms`.
    fn add_attempt(&mut self, attempt: &AttemptRecord, slot_time_ms: u64) {
        self.busy_ms += slot_time_ms;
        match attempt.status {
            AttemptStatus::Completed => self.completed_count += 1,
            AttemptStatus::Failed | AttemptStatus::Retried => self.failed_attempt_count += 1,
            AttemptStatus::Running => {}
            // These attempts did not fail, but produced no result.
            AttemptStatus::Lost | AttemptStatus::Stopped | AttemptStatus::Superseded => self.wasted_ms += slot_time_ms,
        }
    }

    /// Returns the percentages of the available slot time that were used productively and wasted, in that order.
    pub(super) fn used_and_wasted_percent(&self, history: &BatchHistory) -> [f64; 2] {
        let capacity_ms = self.slot_count.max(1) as f64 * history.active_ms() as f64;
        [self.busy_ms - self.wasted_ms, self.wasted_ms].map(|time_ms| (100.0 * time_ms as f64 / capacity_ms).min(100.0))
    }
}

pub(super) fn duration_from_ms(ms: u64) -> std::time::Duration {
    std::time::Duration::from_millis(ms)
}

/// Returns the usage of each host and the lane of each attempt.
///
/// Each attempt is assigned to a lane of its host so that attempts in a lane do not overlap. Services get separate
/// lanes.
fn compute_host_usage_and_lanes(history: &BatchHistory) -> (Vec<HostUsage>, Vec<usize>) {
    let mut hosts = vec![HostUsage::default(); history.host_names.len()];
    for (host, slots) in &history.annotations.max_slots {
        hosts.get_mut(host.0 as usize).into_iter().for_each(|host| host.slot_count = *slots as usize);
    }
    // For each host, its task lanes and its service lanes, keyed by the end time of their last attempt.
    let mut lane_ends_by_host: Vec<[SortedMap<u64, Vec<usize>>; 2]> =
        vec![Default::default(); history.host_names.len()];
    let mut lanes = Vec::with_capacity(history.attempts.len());
    for attempt in &history.attempts {
        let host_index = attempt.host as usize;
        let (Some(host), Some([lane_ends, service_lane_ends])) =
            (hosts.get_mut(host_index), lane_ends_by_host.get_mut(host_index))
        else {
            lanes.push(0);
            continue;
        };
        if history.is_service(attempt) {
            let lane = take_free_lane(service_lane_ends, attempt.start_ms + MAX_RECORD_LAG_MS)
                .unwrap_or(host.service_lane_count);
            host.service_lane_count = host.service_lane_count.max(lane + 1);
            service_lane_ends.entry(attempt.end_ms).or_default().push(lane);
            lanes.push(lane);
            host.add_attempt(attempt, 0);
            continue;
        }
        // Once every slot has a lane, an overlap can only come from late timestamps, so reuse a lane regardless.
        let is_full = host.slot_count > 0 && host.task_lane_count >= host.slot_count;
        let free_by_ms = if is_full { u64::MAX } else { attempt.start_ms + MAX_RECORD_LAG_MS };
        let lane = take_free_lane(lane_ends, free_by_ms).unwrap_or(host.task_lane_count);
        host.task_lane_count = host.task_lane_count.max(lane + 1);
        lane_ends.entry(attempt.end_ms).or_default().push(lane);
        lanes.push(lane);
        host.add_attempt(attempt, attempt.duration_ms());
    }
    // Move each host's service lanes below its task lanes, whose number is known only now.
    for (lane, attempt) in lanes.iter_mut().zip(&history.attempts).filter(|(_, attempt)| history.is_service(attempt)) {
        *lane += hosts.get(attempt.host as usize).map_or(0, |host| host.task_lane_count);
    }
    for fault in &history.host_faults {
        hosts.get_mut(fault.host as usize).into_iter().for_each(|host| host.fault_count += 1);
    }
    hosts.iter_mut().filter(|host| host.slot_count == 0).for_each(|host| host.slot_count = host.task_lane_count);
    (hosts, lanes)
}

/// Removes and returns the lane that became free first, if it is free by `at_ms`.
fn take_free_lane(lane_ends: &mut SortedMap<u64, Vec<usize>>, at_ms: u64) -> Option<usize> {
    let mut earliest = lane_ends.first_entry().filter(|earliest| *earliest.key() <= at_ms)?;
    let lane = earliest.get_mut().pop();
    if earliest.get().is_empty() {
        earliest.remove();
    }
    lane
}

fn compute_job_stats(history: &BatchHistory) -> Vec<JobStats> {
    let mut by_job: SortedMap<JobId, Vec<&AttemptRecord>> = SortedMap::new();
    for attempt in history.attempts.iter().filter(|attempt| attempt.status == AttemptStatus::Completed) {
        by_job.entry(attempt.task.job).or_default().push(attempt);
    }
    let to_stats = |(job, mut attempts): (JobId, Vec<&AttemptRecord>)| {
        attempts.sort_unstable_by_key(|attempt| attempt.duration_ms());
        let mut memory_bytes: Vec<u64> =
            attempts.iter().map(|attempt| attempt.max_rss_bytes).filter(|bytes| *bytes > 0).collect();
        memory_bytes.sort_unstable();
        // A service runs for as long as it is needed, so it is never a straggler.
        let stragglers = if history.service_jobs.contains(&job) { Vec::new() } else { find_stragglers(&attempts) };
        JobStats {
            job,
            durations_ms: attempts.iter().map(|attempt| attempt.duration_ms()).collect(),
            memory_bytes,
            stragglers,
        }
    };
    by_job.into_iter().map(to_stats).collect()
}

/// Returns the few attempts that took much longer than all others, longest first. `attempts` must be sorted by
/// duration.
fn find_stragglers(attempts: &[&AttemptRecord]) -> Vec<AttemptRecord> {
    // Split the slowest attempts at the widest gap between neighboring durations. The attempts above that gap are
    // stragglers if the gap is large, both in absolute terms and relative to the duration below it.
    let first_candidate = attempts.len().saturating_sub(MAX_STRAGGLERS).max(attempts.len() / 2).max(1);
    let gap_before_ms = |index: usize| attempts[index].duration_ms() - attempts[index - 1].duration_ms();
    let widest_gap_index = (first_candidate..attempts.len()).max_by_key(|index| gap_before_ms(*index));
    let first_straggler = widest_gap_index
        .filter(|_| attempts.len() >= MIN_TASKS_FOR_STRAGGLERS)
        .filter(|index| gap_before_ms(*index) >= MIN_STRAGGLER_GAP_MS.max(attempts[*index - 1].duration_ms() / 2));
    first_straggler.map(|index| attempts[index..].iter().rev().map(|attempt| **attempt).collect()).unwrap_or_default()
}

/// Returns how much longer the slowest straggler took than the slowest other task.
fn max_straggler_excess_ms(stats: &JobStats) -> u64 {
    let other_count = stats.durations_ms.len() - stats.stragglers.len();
    stats.durations_ms[stats.durations_ms.len() - 1]
        - other_count.checked_sub(1).map_or(0, |last| stats.durations_ms[last])
}

/// Groups the unsuccessful tasks by reason and state. Failed groups come before cancelled ones, then larger groups
/// first.
fn group_failures(history: &BatchHistory, journal_dir: &Path) -> Vec<TaskFailureGroup> {
    let mut groups: SortedMap<(&str, bool), Vec<&super::history::UnsuccessfulTask>> = SortedMap::new();
    for task in history.unsuccessful_tasks.values() {
        let is_failed = task.outcome.state == titan_manager::TaskLifecycle::Failed;
        groups.entry((&task.reason, !is_failed)).or_default().push(task);
    }
    let mut groups: Vec<_> = groups.into_iter().collect();
    titan_collections::sort_by_key(&mut groups, |((_, is_cancelled), tasks)| {
        (*is_cancelled, std::cmp::Reverse(tasks.len()))
    });
    let to_group = |((reason, is_cancelled), tasks): ((&str, bool), Vec<&super::history::UnsuccessfulTask>)| {
        let mut hosts: Vec<u32> = tasks.iter().filter_map(|task| task.outcome.host).map(|host| host.0).collect();
        titan_collections::sort(&mut hosts);
        hosts.dedup();
        TaskFailureGroup {
            reason: reason.to_owned(),
            state: if is_cancelled { "CANCELLED" } else { "FAILED" },
            task_count: tasks.len(),
            task_labels: tasks
                .iter()
                .take(MAX_TASKS_PER_GROUP)
                .map(|task| history.task_label(task.outcome.task))
                .collect(),
            host_names: hosts.iter().map(|host| history.host_name(*host).to_owned()).collect(),
            stderr_tail: tasks
                .iter()
                .map(|task| read_stderr_tail(journal_dir, task.outcome.task, task.outcome.attempt))
                .find(|text| !text.is_empty())
                .unwrap_or_default(),
            rerun_command: if is_cancelled { None } else { history.rerun_command(tasks[0].outcome.task) },
        }
    };
    groups.into_iter().take(MAX_FAILURE_GROUPS).map(to_group).collect()
}

fn read_stderr_tail(journal_dir: &Path, task: TaskId, attempt: Option<titan_proto::id::AttemptId>) -> String {
    let mut tail: Vec<u8> = Vec::new();
    let read_result = retained_output::open(journal_dir, task, attempt).map(|stored_output| {
        for_each_output_record(stored_output, |channel, bytes| {
            if channel == CaptureChannel::Stderr {
                tail.extend_from_slice(bytes);
                let excess_bytes = tail.len().saturating_sub(MAX_STDERR_BYTES);
                tail.drain(..excess_bytes);
            }
            Ok(true) // Continue reading.
        })
    });
    if !matches!(read_result, Some(Ok(()))) {
        return String::new();
    }
    let text = String::from_utf8_lossy(&tail);
    let lines: Vec<&str> = text.lines().filter(|line| !line.trim().is_empty()).collect();
    lines[lines.len().saturating_sub(MAX_STDERR_LINES)..].join("\n")
}

#[cfg(test)]
mod tests {
    use titan_manager::journal::{JournalEntry, TimelineEvent, WasteReason};
    use titan_manager::{ManagerRecord, TaskLifecycle, TaskOutcome};
    use titan_proto::command::ProcessExit;

    use super::*;
    use crate::history::tests::{HOST, attempt_id, build_history, failed_entry, timeline_entry, wasted_entry};

    #[test]
    fn lost_attempts_count_as_wasted_slot_time() {
        let joined = timeline_entry(TimelineEvent::HostJoined { host: HOST, slots: 4 }, 1_000);
        let history = build_history([
            joined,
            wasted_entry(1, 2_000, WasteReason::Lost, 5_000),
            failed_entry(2, 5_000),
            wasted_entry(2, 4_000, WasteReason::Failed, 5_000),
        ]);
        let analysis = BatchAnalysis::new(&history, Path::new("/nowhere"));
        assert_eq!(analysis.host_usage[0].used_and_wasted_percent(&history), [25.0, 12.5]);
        let summary = analysis.summary(&history);
        assert!(
            summary.starts_with(
                "Utilization was 25% across 4 slots; 12% of slot time was wasted on lost or stopped attempts"
            ),
            "{summary}"
        );
    }

    #[test]
    fn services_use_no_slots_and_get_separate_lanes() {
        let finished_entry = |job, attempt_number, (start_ms, end_ms)| {
            let outcome = TaskOutcome {
                task: TaskId { job: JobId(job), index: 0 },
                state: TaskLifecycle::Completed,
                attempt: Some(attempt_id(attempt_number)),
                attempt_count: 1,
                host: Some(HOST),
                has_result: true,
                process: Some(ProcessExit { wall_us: (end_ms - start_ms) * 1_000, ..ProcessExit::default() }),
                reason: None,
            };
            JournalEntry::Manager { record: ManagerRecord::TaskFinished { outcome, summary: None }, at_ms: end_ms }
        };
        let joined = timeline_entry(TimelineEvent::HostJoined { host: HOST, slots: 2 }, 1_000);
        let first_task = finished_entry(1, 2, (1_000, 3_000));
        let second_task = finished_entry(2, 3, (3_000, 5_000));
        let service = finished_entry(0, 1, (1_000, 5_000));
        let mut history = build_history([joined, first_task, second_task, service]);
        history.service_jobs.insert(JobId(0));
        history.attempts.sort_unstable_by_key(|attempt| (attempt.start_ms, attempt.end_ms));
        let analysis = BatchAnalysis::new(&history, Path::new("/nowhere"));
        let summary = analysis.summary(&history);
        assert!(summary.starts_with("Utilization was 50% across 2 slots."), "{summary}");
        assert_eq!((analysis.attempt_lanes, analysis.host_usage[0].task_lane_count), (vec![0, 1, 0], 1));
        let critical_path_jobs: Vec<u32> =
            analysis.critical_path.iter().map(|step| step.last_attempt.task.job.0).collect();
        assert_eq!(critical_path_jobs, [1, 2]);
    }
}
