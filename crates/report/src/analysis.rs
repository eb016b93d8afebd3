//! Analyzes a batch's history: host utilization, stragglers and groups of failures.
//!
//! A *straggler* is a task that took much longer than the rest of its job. A *lane* is one row of a host in the
//! report's timeline, and shows attempts that ran one after another.

use std::collections::BTreeMap;

use titan_config::text::pluralize;
use titan_config::units::human_duration;
use titan_manager::HostId;
use titan_proto::id::JobId;
use titan_store::failures::FailureGroup;
use titan_store::history::{AttemptRecord, AttemptStatus, BatchHistory};

use super::critical_path::{CriticalPathStep, find_critical_path};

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
pub(super) struct JobStats<'a> {
    pub(super) job: JobId,
    /// Sorted in ascending order.
    pub(super) durations_ms: Vec<u64>,
    /// Peak memory of the tasks for which it was measured, in ascending order.
    pub(super) memory_bytes: Vec<u64>,
    /// Tasks that took much longer than all others, longest first.
    pub(super) stragglers: Vec<&'a AttemptRecord>,
}

/// The slot usage of a host.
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
}

#[derive(Debug)]
pub(super) struct BatchAnalysis<'a> {
    /// The attempts that have started, in the order of their start.
    pub(super) attempts: Vec<&'a AttemptRecord>,
    /// The lane of each of these attempts on its host.
    pub(super) attempt_lanes: Vec<usize>,
    /// The usage of each host, indexed by host ID.
    pub(super) host_usage: Vec<HostUsage>,
    pub(super) job_stats: Vec<JobStats<'a>>,
    /// Failed groups come before cancelled ones, then larger groups first.
    pub(super) failure_groups: Vec<FailureGroup>,
    pub(super) critical_path: Vec<CriticalPathStep<'a>>,
}

/// Returns the failure groups in the order of [`BatchAnalysis::failure_groups`].
pub(super) fn sorted_failure_groups(history: &BatchHistory) -> Vec<FailureGroup> {
    let mut groups = history.failure_groups().as_slice().to_vec();
    groups.sort_by_key(|group| (group.is_cancelled(), std::cmp::Reverse(group.tasks.len())));
    groups
}

impl<'a> BatchAnalysis<'a> {
    pub(super) fn new(history: &'a BatchHistory) -> Self {
        let attempts = history.started_attempts();
        let (host_usage, attempt_lanes) = compute_host_usage_and_lanes(history, &attempts);
        Self {
            host_usage,
            attempt_lanes,
            job_stats: compute_job_stats(history, &attempts),
            failure_groups: sorted_failure_groups(history),
            // Only a batch with several jobs has dependencies.
            critical_path: if history.jobs.len() > 1 { find_critical_path(history, &attempts) } else { Vec::new() },
            attempts,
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
        let mut findings = Vec::new();
        if self.host_usage.iter().any(|host| host.task_lane_count > 0) {
            let slots = pluralize(total.slot_count as u64, "slot");
            findings.push(format!("Utilization was {used_percent:.0}% across {slots}"));
        } else if self.host_usage.iter().any(|host| host.service_lane_count > 0) {
            findings.push("Only services ran".to_owned());
        } else if history.counters.reused_count() > 0 {
            findings.push("No task has run, but earlier results were reused".to_owned());
        } else {
            return "No tasks have started yet.".to_owned();
        }
        if wasted_percent >= 1.0 {
            findings.push(format!("{wasted_percent:.0}% of slot time was wasted on lost or stopped attempts"));
        }
        let job_with_largest_excess = self
            .job_stats
            .iter()
            .filter(|stats| !stats.stragglers.is_empty())
            .max_by_key(|stats| max_straggler_excess_ms(stats));
        if let Some(stats) = job_with_largest_excess {
            let job_suffix = if history.jobs.len() > 1 {
                format!(" in job {}", history.naming.job_name(stats.job))
            } else {
                String::new()
            };
            let tasks = pluralize(stats.stragglers.len() as u64, "task");
            findings.push(format!(
                "{tasks}{job_suffix} took up to {} longer than the rest",
                human_duration(duration_from_ms(max_straggler_excess_ms(stats)))
            ));
        }
        let failed_count: usize =
            self.failure_groups.iter().filter(|group| !group.is_cancelled()).map(|group| group.tasks.len()).sum();
        if failed_count > 0 {
            findings.push(format!("{} FAILED", pluralize(failed_count as u64, "task")));
        }
        let faults =
            (0..history.host_names.len() as u32).map(|id| (history.counters.host(HostId(id)).faults, HostId(id)));
        if let Some((fault_count @ 1.., host)) = faults.max() {
            let times = if fault_count == 1 { "once".to_owned() } else { format!("{fault_count} times") };
            findings.push(format!("{} failed {times}", history.host_name(host)));
        }
        findings.join("; ") + "." + self.scaling_advice(history)
    }

    /// Returns a sentence on whether more hosts would help, or an empty string if that is unclear.
    fn scaling_advice(&self, history: &BatchHistory) -> &'static str {
        let total = self.total_usage();
        let attempt_count = self.attempts.iter().filter(|attempt| !history.is_service(attempt.task.job)).count();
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
    /// Adds an attempt that occupied a slot.
    fn add_attempt(&mut self, attempt: &AttemptRecord) {
        let slot_time_ms = attempt.duration_ms();
        self.busy_ms += slot_time_ms;
        // These attempts did not fail, but produced no result.
        if matches!(attempt.status, AttemptStatus::Lost | AttemptStatus::Stopped | AttemptStatus::Superseded) {
            self.wasted_ms += slot_time_ms;
        }
    }

    /// Returns the percentages of the available slot time that were used productively and wasted, in that order.
    pub(super) fn used_and_wasted_percent(&self, history: &BatchHistory) -> [f64; 2] {
        let capacity_ms = self.slot_count.max(1) as f64 * history.active_ms().max(1) as f64;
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
fn compute_host_usage_and_lanes(history: &BatchHistory, attempts: &[&AttemptRecord]) -> (Vec<HostUsage>, Vec<usize>) {
    let mut hosts = vec![HostUsage::default(); history.host_names.len()];
    for (host, slots) in &history.annotations.max_slots {
        if let Some(host) = hosts.get_mut(host.0 as usize) {
            host.slot_count = *slots as usize;
        }
    }
    // For each host, its task lanes and its service lanes, keyed by the end time of their last attempt.
    let mut lane_ends_by_host: Vec<[BTreeMap<u64, Vec<usize>>; 2]> = vec![Default::default(); history.host_names.len()];
    let mut lanes = Vec::with_capacity(attempts.len());
    for attempt in attempts {
        let host_index = attempt.host.0 as usize;
        let (Some(host), Some([lane_ends, service_lane_ends])) =
            (hosts.get_mut(host_index), lane_ends_by_host.get_mut(host_index))
        else {
            lanes.push(0);
            continue;
        };
        if history.is_service(attempt.task.job) {
            let lane = take_free_lane(service_lane_ends, attempt.start_ms + MAX_RECORD_LAG_MS)
                .unwrap_or(host.service_lane_count);
            host.service_lane_count = host.service_lane_count.max(lane + 1);
            service_lane_ends.entry(attempt.end_ms).or_default().push(lane);
            lanes.push(lane);
            continue;
        }
        // Once every slot has a lane, an overlap can only come from late timestamps, so reuse a lane regardless.
        let is_full = host.slot_count > 0 && host.task_lane_count >= host.slot_count;
        let free_by_ms = if is_full { u64::MAX } else { attempt.start_ms + MAX_RECORD_LAG_MS };
        let lane = take_free_lane(lane_ends, free_by_ms).unwrap_or(host.task_lane_count);
        host.task_lane_count = host.task_lane_count.max(lane + 1);
        lane_ends.entry(attempt.end_ms).or_default().push(lane);
        lanes.push(lane);
        host.add_attempt(attempt);
    }
    // Move each host's service lanes below its task lanes, whose number is known only now.
    for (lane, attempt) in lanes.iter_mut().zip(attempts).filter(|(_, attempt)| history.is_service(attempt.task.job)) {
        *lane += hosts.get(attempt.host.0 as usize).map_or(0, |host| host.task_lane_count);
    }
    for host in hosts.iter_mut().filter(|host| host.slot_count == 0) {
        host.slot_count = host.task_lane_count;
    }
    (hosts, lanes)
}

/// Removes and returns the lane that became free first, if it is free by `at_ms`.
fn take_free_lane(lane_ends: &mut BTreeMap<u64, Vec<usize>>, at_ms: u64) -> Option<usize> {
    let mut earliest = lane_ends.first_entry().filter(|earliest| *earliest.key() <= at_ms)?;
    let lane = earliest.get_mut().pop();
    if earliest.get().is_empty() {
        earliest.remove();
    }
    lane
}

fn compute_job_stats<'a>(history: &BatchHistory, attempts: &[&'a AttemptRecord]) -> Vec<JobStats<'a>> {
    let mut by_job: BTreeMap<JobId, Vec<&AttemptRecord>> = BTreeMap::new();
    for attempt in attempts.iter().filter(|attempt| attempt.status == AttemptStatus::Completed) {
        by_job.entry(attempt.task.job).or_default().push(attempt);
    }
    let to_stats = |(job, mut attempts): (JobId, Vec<&'a AttemptRecord>)| {
        attempts.sort_unstable_by_key(|attempt| attempt.duration_ms());
        let mut memory_bytes: Vec<u64> = attempts
            .iter()
            .filter_map(|attempt| Some(attempt.process?.max_rss_bytes))
            .filter(|bytes| *bytes > 0)
            .collect();
        memory_bytes.sort_unstable();
        // A service runs for as long as it is needed, so it is never a straggler.
        let stragglers = if history.is_service(job) { Vec::new() } else { find_stragglers(&attempts) };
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
fn find_stragglers<'a>(attempts: &[&'a AttemptRecord]) -> Vec<&'a AttemptRecord> {
    if attempts.len() < MIN_TASKS_FOR_STRAGGLERS {
        return Vec::new();
    }
    // Split the slowest attempts at the widest gap between neighboring durations. The attempts above that gap are
    // stragglers if the gap is large, both in absolute terms and relative to the duration below it.
    let first_candidate = attempts.len().saturating_sub(MAX_STRAGGLERS).max(attempts.len() / 2).max(1);
    let gap_before_ms = |index: usize| attempts[index].duration_ms() - attempts[index - 1].duration_ms();
    let widest_gap_index = (first_candidate..attempts.len()).max_by_key(|index| gap_before_ms(*index));
    let is_large_gap =
        |index: &usize| gap_before_ms(*index) >= MIN_STRAGGLER_GAP_MS.max(attempts[*index - 1].duration_ms() / 2);
    let first_straggler = widest_gap_index.filter(is_large_gap);
    first_straggler.map(|index| attempts[index..].iter().rev().copied().collect()).unwrap_or_default()
}

/// Returns how much longer the slowest straggler took than the slowest other task.
fn max_straggler_excess_ms(stats: &JobStats<'_>) -> u64 {
    let other_count = stats.durations_ms.len() - stats.stragglers.len();
    stats.durations_ms[stats.durations_ms.len() - 1]
        - other_count.checked_sub(1).map_or(0, |last| stats.durations_ms[last])
}

#[cfg(test)]
mod tests {
    use titan_manager::WasteReason;
    use titan_manager::journal::{BootId, JobDisplayInfo, JournalEntry, TimelineEvent};
    use titan_manager::{ManagerRecord, TaskLifecycle, TaskOutcome};
    use titan_proto::command::ProcessExit;
    use titan_proto::id::{AttemptId, Epoch, TaskId};
    use titan_spec::batch::{Batch, Job, ServiceSettings};

    use super::*;

    const HOST: HostId = HostId(0);
    const OTHER_HOST: HostId = HostId(1);

    /// Builds the history of a batch with three jobs that starts at 1,000 ms on `HOST`. Job 0 is a service.
    fn build_history(slots: u32, entries: impl IntoIterator<Item = JournalEntry>) -> BatchHistory {
        let service = Job { service: Some(ServiceSettings::default()), ..Job::default() };
        let mut history = BatchHistory::new(Some(Batch { jobs: vec![service], ..Batch::default() }));
        history.apply(JournalEntry::ManagerStarted {
            epoch: Epoch(1),
            boot: BootId::Unknown,
            host_names: vec!["a".to_owned(), "b".to_owned()],
            jobs: ["db", "x", "y"].map(|name| JobDisplayInfo { name: name.to_owned(), group_size: 1 }).into(),
            plan_hash: Default::default(),
            should_retry_failed: false,
            at_ms: 1_000,
        });
        history.apply(JournalEntry::Timeline { event: TimelineEvent::HostJoined { host: HOST, slots }, at_ms: 1_000 });
        for entry in entries {
            history.apply(entry);
        }
        history
    }

    fn task_of(job: u32) -> TaskId {
        TaskId { job: JobId(job), index: 0 }
    }

    /// Returns an attempt ID that differs for attempts that start at different times or belong to different jobs.
    fn attempt_id(job: u32, start_ms: u64) -> AttemptId {
        AttemptId { epoch: Epoch(1), number: start_ms as u32 + job }
    }

    fn wasted(job: u32, host: HostId, (start_ms, end_ms): (u64, u64), reason: WasteReason) -> JournalEntry {
        let attempt = attempt_id(job, start_ms);
        let event =
            TimelineEvent::AttemptWasted { task: task_of(job), attempt, host, ran_ms: end_ms - start_ms, reason };
        JournalEntry::Timeline { event, at_ms: end_ms }
    }

    fn completed(job: u32, host: HostId, (start_ms, end_ms): (u64, u64)) -> JournalEntry {
        let outcome = TaskOutcome {
            task: task_of(job),
            state: TaskLifecycle::Completed,
            attempt: Some(attempt_id(job, start_ms)),
            attempt_count: 1,
            host: Some(host),
            has_result: true,
            process: Some(ProcessExit { wall_us: (end_ms - start_ms) * 1_000, ..ProcessExit::default() }),
            reason: None,
        };
        JournalEntry::Manager { record: ManagerRecord::TaskFinished { outcome, summary: None }, at_ms: end_ms }
    }

    #[test]
    fn lost_attempts_count_as_wasted_slot_time() {
        let lost = wasted(1, HOST, (3_000, 5_000), WasteReason::Lost);
        let history = build_history(4, [lost, wasted(2, HOST, (1_000, 5_000), WasteReason::Failed)]);
        let analysis = BatchAnalysis::new(&history);
        assert_eq!(analysis.host_usage[0].used_and_wasted_percent(&history), [25.0, 12.5]);
        let summary = analysis.summary(&history);
        let expected = "Utilization was 25% across 4 slots; 12% of slot time was wasted on lost or stopped attempts";
        assert!(summary.starts_with(expected), "{summary}");
    }

    #[test]
    fn services_use_no_slots_and_get_separate_lanes() {
        let intervals = [(1, (1_000, 3_000)), (2, (3_000, 5_000)), (0, (1_000, 5_000))];
        let history = build_history(2, intervals.map(|(job, interval)| completed(job, HOST, interval)));
        let analysis = BatchAnalysis::new(&history);
        let summary = analysis.summary(&history);
        assert!(summary.starts_with("Utilization was 50% across 2 slots."), "{summary}");
        assert_eq!((analysis.attempt_lanes, analysis.host_usage[0].task_lane_count), (vec![0, 1, 0], 1));
        let critical_path_jobs: Vec<u32> =
            analysis.critical_path.iter().map(|step| step.last_attempt.task.job.0).collect();
        assert_eq!(critical_path_jobs, [1, 2]);
    }

    #[test]
    fn critical_path_counts_failed_attempt_as_work() {
        for retry_host in [HOST, OTHER_HOST] {
            let failure = wasted(2, HOST, (2_000, 5_000), WasteReason::Failed);
            let history = build_history(
                1,
                [completed(1, HOST, (1_000, 2_000)), failure, completed(2, retry_host, (5_000, 8_000))],
            );
            let path = BatchAnalysis::new(&history).critical_path;
            let steps: Vec<_> =
                path.iter().map(|step| (step.last_attempt.status, step.duration_ms, step.idle_ms)).collect();
            let [completed, retried] = [AttemptStatus::Completed, AttemptStatus::Retried];
            assert_eq!(steps, [(completed, 1_000, 0), (retried, 3_000, 0), (completed, 3_000, 0)]);
        }
    }
}
