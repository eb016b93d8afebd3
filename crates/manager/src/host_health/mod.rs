//! Keeps tasks away from bad hosts. One rule applies to all evidence: a task runs only on the hosts with the weakest
//! [`Avoidance`] among those that can run it.
//!
//! - [`quarantines`]: hosts that have had repeated faults, which all jobs avoid.
//! - [`failing_hosts`]: hosts on which one job only fails, which that job avoids.

mod failing_hosts;
mod quarantines;

use std::time::Duration;

use titan_proto::id::{JobId, TaskId};
use titan_proto::message::{JobPayload, ResultSummary};
use titan_proto::time::Timestamp;

use crate::cluster::ClusterView;
use crate::effect::{ManagerEffect, ManagerRecord, ManagerReport};
use crate::event::HostId;
use crate::evidence::{EvidenceTable, FAILURE_THRESHOLD, HostEvidence, HostUsage};
use crate::journal::recovered::schedule::RecoveredSchedule;
use crate::saved_state::AttemptInfo;
use crate::state::jobs::JobTable;
use crate::worker::Worker;
pub(crate) use failing_hosts::UsageChange;
use quarantines::QuarantineTracker;

/// Why a task should run on another host, from the weakest reason to the strongest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Avoidance {
    None,
    /// This task has failed or was lost on the host.
    Task,
    /// The host has had repeated faults. These rank below a job's failures, because they use up no retries.
    Quarantine,
    /// The job only fails on the host.
    Job,
}

/// What the outcomes of attempts have shown about each host.
#[derive(Debug, Default)]
pub(crate) struct HostHealth {
    /// Duration of a host's first quarantine. Zero disables both quarantines and the avoidance of failing hosts.
    quarantine_duration: Duration,
    quarantines: QuarantineTracker,
    evidence: EvidenceTable,
}

/// Changes.
impl HostHealth {
    pub(crate) fn new(quarantine_duration: Duration) -> Self {
        Self { quarantine_duration, ..Self::default() }
    }

    pub(crate) fn restore(
        &mut self,
        schedule: &mut RecoveredSchedule,
        now: Timestamp,
        effects: &mut Vec<ManagerEffect>,
    ) {
        self.quarantines.restore(schedule, now, effects);
        self.evidence.append(&mut schedule.hosts.evidence);
    }

    pub(crate) fn record_start(&mut self, job: JobId, host: HostId, now: Timestamp) {
        self.evidence.record_start(job, host, self.quarantine_duration, now);
    }

    pub(crate) fn record_success(
        &mut self,
        AttemptInfo { task, host, .. }: AttemptInfo,
        summary: &ResultSummary,
        now: Timestamp,
        effects: &mut Vec<ManagerEffect>,
    ) {
        // A result without a run time was reused from another batch, and shows nothing about the host.
        if summary.run_time_us > 0 {
            self.evidence.record_success(task.job, host);
        }
        if self.quarantines.clear_faults(host) {
            effects.push(self.faults_record(host, now));
        }
    }

    pub(crate) fn record_failure(&mut self, attempt: AttemptInfo, reason: &str, is_task_fault: bool, now: Timestamp) {
        let run_time = attempt.process.map_or(Duration::ZERO, |process| Duration::from_micros(process.wall_us));
        self.evidence.record_failure(attempt.task.job, attempt.host, reason, is_task_fault, run_time, now);
    }

    /// Records a failure that a host caused. After too many in a row, the host is quarantined unless it `is_needed`.
    pub(crate) fn record_fault(
        &mut self,
        host: HostId,
        reason: &str,
        is_needed: bool,
        now: Timestamp,
        effects: &mut Vec<ManagerEffect>,
    ) {
        effects.push(ManagerEffect::Record(ManagerRecord::HostFault { host }));
        effects.push(ManagerEffect::Report(ManagerReport::HostFault { host }));
        let has_too_many_faults = self.quarantines.record_fault(host);
        if has_too_many_faults && !is_needed && !self.quarantine_duration.is_zero() {
            let report = self.quarantines.start(host, reason, self.quarantine_duration, now);
            effects.extend([self.faults_record(host, now), ManagerEffect::Report(report)]);
        } else {
            effects.push(self.faults_record(host, now));
        }
    }

    pub(crate) fn lift_quarantine(&mut self, host: HostId, now: Timestamp, effects: &mut Vec<ManagerEffect>) {
        let is_early = self.quarantines.release(host) > Some(now);
        effects.push(self.faults_record(host, now));
        effects.push(ManagerEffect::Report(ManagerReport::QuarantineLifted { host, is_early }));
    }

    fn faults_record(&self, host: HostId, now: Timestamp) -> ManagerEffect {
        ManagerEffect::Record(ManagerRecord::Saved(self.quarantines.saved_state(host, now)))
    }

    /// Records that a task of a job runs again at the user's request.
    pub(crate) fn record_reopening(&mut self, job: JobId) {
        self.evidence.resume_evaluating(job);
    }

    /// Stops evaluating the jobs that have finished or have no failing host.
    pub(crate) fn prune(&mut self, jobs: &JobTable) {
        for id in self.evidence.jobs_to_evaluate().clone() {
            // Restored evidence may concern a job that has not been submitted yet.
            let Some(job) = jobs.get(id) else { continue };
            let has_failing_host = self.evidence.of_job(id).any(|(_, evidence)| evidence.is_failing());
            if job.is_finished() || job.spec.service.is_some() || !has_failing_host {
                self.evidence.stop_evaluating(id);
            }
        }
    }

    pub(crate) fn apply(&mut self, change: UsageChange, now: Timestamp, effects: &mut Vec<ManagerEffect>) {
        let UsageChange { job, host, usage } = change;
        let is_first_avoidance = self.evidence.set_usage(job, host, usage, self.quarantine_duration, now);
        if is_first_avoidance
            && let Some(HostEvidence { failures, last_failure_reason, .. }) = self.evidence.get(job, host)
        {
            let report =
                ManagerReport::HostAvoided { job, host, failure_count: *failures, reason: last_failure_reason.clone() };
            effects.push(ManagerEffect::Report(report));
        }
    }
}

/// Queries.
impl HostHealth {
    /// Returns false if no job needs its hosts evaluated.
    pub(crate) fn may_have_failing_hosts(&self) -> bool {
        !self.quarantine_duration.is_zero() && !self.evidence.jobs_to_evaluate().is_empty()
    }

    /// Returns how the jobs should change their usage of failing hosts.
    pub(crate) fn usage_changes(&self, cluster: ClusterView<'_>) -> Vec<UsageChange> {
        let jobs = self.evidence.jobs_to_evaluate().iter().filter(|job| cluster.jobs.get(**job).is_some());
        jobs.flat_map(|job| failing_hosts::evaluate(*job, &self.evidence, cluster)).collect()
    }

    pub(crate) fn is_quarantined(&self, host: HostId) -> bool {
        self.quarantines.is_quarantined(host)
    }

    /// Returns the quarantined hosts, each with the time of its release.
    pub(crate) fn quarantined_hosts(&self) -> impl Iterator<Item = (HostId, Timestamp)> {
        self.quarantines.quarantined_hosts()
    }

    /// Returns a predicate for the hosts that a task accepts, among those that are not quarantined.
    pub(crate) fn host_filter(&self, task: TaskId, cluster: ClusterView<'_>) -> impl Fn(HostId) -> bool {
        let may_avoid_hosts = cluster.retries.avoided_host(task).is_some()
            || cluster.retries.failed_host(task).is_some()
            || self.evidence.jobs_to_evaluate().contains(&task.job);
        // A worker that already has the task also counts as an alternative. Otherwise the task could be moved from that
        // worker to a host that it avoids.
        let weakest = if may_avoid_hosts { self.weakest_avoidance(task, None, cluster) } else { None };
        move |host| {
            weakest.is_none_or(|weakest| self.avoidance(task, host, cluster) <= weakest)
                && !self.waits_for_better_host(task, host, cluster)
        }
    }

    /// Returns true if a worker would be the best one for a task even in quarantine.
    pub(crate) fn needs_worker(&self, task: TaskId, worker: &Worker, cluster: ClusterView<'_>) -> bool {
        let avoidance = self.avoidance(task, worker.host, cluster).max(Avoidance::Quarantine);
        cluster.can_run(task, worker)
            && self.weakest_avoidance(task, Some(worker.host), cluster).is_none_or(|elsewhere| avoidance <= elsewhere)
    }

    /// Returns true unless one more queued command could let a broken host fail more than its slots plus
    /// [`FAILURE_THRESHOLD`] tasks. A queued attempt starts before the manager can take it back.
    pub(crate) fn may_queue(&self, job: JobId, worker: &Worker, cluster: ClusterView<'_>) -> bool {
        let (successes, failures, usage) = self
            .evidence
            .get(job, worker.host)
            .map_or((0, 0, HostUsage::Usable), |evidence| (evidence.successes, evidence.failures, evidence.usage));
        let may_be_avoided = successes == 0
            && cluster.hosts.up_or_starting_count() > 1
            && !self.quarantine_duration.is_zero()
            && matches!(cluster.jobs[job].spec.work, JobPayload::Command(_));
        let is_usable_despite_failures = failures >= FAILURE_THRESHOLD && usage == HostUsage::Usable;
        let possible_failures = failures + u64::from(worker.queue_len);
        !may_be_avoided || is_usable_despite_failures || possible_failures < FAILURE_THRESHOLD
    }

    /// Returns the avoidance of the best host that can run a task, apart from `ignored_host`.
    fn weakest_avoidance(
        &self,
        task: TaskId,
        ignored_host: Option<HostId>,
        cluster: ClusterView<'_>,
    ) -> Option<Avoidance> {
        let is_candidate = |worker: &&Worker| Some(worker.host) != ignored_host && cluster.can_run(task, worker);
        cluster.available_workers().filter(is_candidate).map(|worker| self.avoidance(task, worker.host, cluster)).min()
    }

    fn avoidance(&self, task: TaskId, host: HostId, ClusterView { now, retries, .. }: ClusterView<'_>) -> Avoidance {
        // The user may have repaired the host before retrying the task, so the host gets another chance in the end.
        let is_known_to_be_bad = |(failed_host, reopened_at)| {
            failed_host == host
                && now.since(reopened_at) < self.quarantine_duration
                && self.evidence.works_only_elsewhere(task.job, host)
        };
        if self.evidence.get(task.job, host).is_some_and(|evidence| evidence.is_avoided(now)) {
            Avoidance::Job
        } else if self.is_quarantined(host) {
            Avoidance::Quarantine
        } else if retries.avoided_host(task) == Some(host) || retries.failed_host(task).is_some_and(is_known_to_be_bad)
        {
            Avoidance::Task
        } else {
            Avoidance::None
        }
    }

    /// Returns true if a task must not run on this host yet, because a better one is likely to become known shortly.
    fn waits_for_better_host(&self, task: TaskId, host: HostId, cluster: ClusterView<'_>) -> bool {
        let is_undecided =
            || self.evidence.get(task.job, host).is_some_and(|evidence| evidence.usage == HostUsage::Undecided);
        let has_failed_there = cluster.retries.failed_host(task).is_some_and(|(failed_host, _)| failed_host == host);
        let awaits_new_host = has_failed_there && cluster.hosts.expects_new_host(cluster.now);
        awaits_new_host || (self.evidence.jobs_to_evaluate().contains(&task.job) && is_undecided())
    }
}
