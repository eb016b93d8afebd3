//! Keeps tasks away from bad hosts. One rule applies to all evidence: a task runs only on the hosts with the weakest
//! [`Avoidance`] among those that can run it.
//!
//! A host that fails its tasks at once always has free slots, and would otherwise fail most of the queue. Failures
//! alone do not show whether the host or the tasks are bad, so the manager compares each failing host with the
//! *peers*: the other hosts that can run the job. The decision is revised after every event.

use std::time::Duration;

use titan_proto::id::{JobId, TaskId};
use titan_proto::message::JobPayload;

use super::Manager;
use crate::effect::{ManagerEffect, ManagerReport};
use crate::event::HostId;
use crate::evidence::{FAILURE_THRESHOLD, HostEvidence, HostUsage};
use crate::state::hosts::FIRST_LAUNCH_WAIT;
use crate::worker::{AssignedAttempt, Worker};

/// A running attempt counts as a success once it has run this many times longer than the longest failure.
const LONG_RUN_FACTOR: u32 = 4;

/// Minimum run time at which an attempt counts as a success.
const MIN_LONG_RUN: Duration = Duration::from_secs(1);

/// A host is avoided only if the peers' failure rate explains its failures with a lower probability than this.
const MAX_CHANCE: f64 = 0.001;

/// Why a task should run on another host, from the weakest reason to the strongest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Avoidance {
    None,
    /// This task has failed or was lost on the host.
    Task,
    /// The host has had repeated faults. These rank below a job's failures, because they use up no retries.
    Quarantine,
    /// The job only fails on the host.
    Job,
}

/// What the peers show about a job.
#[derive(Default)]
struct PeerSummary {
    /// Number of attempts that have succeeded or are running for long.
    successes: u64,
    /// Number of failures that tasks have caused on the hosts that also have successes.
    failures: u64,
    /// Whether a host without failures has attempts whose outcomes will decide.
    has_open_attempts: bool,
    /// Whether a host without failures could start an attempt now.
    has_free_slot: bool,
}

impl Manager {
    /// Revises the usage of all failing hosts.
    pub(super) fn evaluate_failing_hosts(&mut self) {
        if self.evidence.jobs_to_evaluate().is_empty()
            || self.config.quarantine_duration.is_zero()
            || self.is_stopping()
        {
            return;
        }
        for job in self.evidence.jobs_to_evaluate().clone() {
            // Restored evidence may concern a job that has not been submitted yet.
            let Some(managed_job) = self.jobs.get(job) else { continue };
            let has_failing_host = self.evidence.of_job(job).any(|(_, evidence)| evidence.is_failing());
            if managed_job.is_finished() || self.services.contains(job) || !has_failing_host {
                self.evidence.stop_evaluating(job);
            } else {
                self.evaluate_hosts_of(job);
            }
        }
    }

    fn evaluate_hosts_of(&mut self, job: JobId) {
        let failing_hosts = || self.evidence.of_job(job).filter(|(_, evidence)| evidence.is_failing());
        let longest_failure = failing_hosts().map(|(_, evidence)| evidence.longest_failure).max().unwrap_or_default();
        let long_run = longest_failure.saturating_mul(LONG_RUN_FACTOR).max(MIN_LONG_RUN);
        let peers = self.summarize_peers(job, long_run);
        let changed_usage = |(host, evidence): (HostId, &HostEvidence)| {
            let usage = self.decide_usage(job, host, evidence, &peers, long_run);
            (usage != evidence.usage).then_some((host, usage))
        };
        for (host, usage) in failing_hosts().filter_map(changed_usage).collect::<Vec<_>>() {
            self.apply_usage(job, host, usage);
        }
    }

    fn summarize_peers(&self, job: JobId, long_run: Duration) -> PeerSummary {
        let mut summary = PeerSummary::default();
        for worker in self.available_workers().filter(|worker| self.can_run_job(job, worker)) {
            let counts = |evidence: &HostEvidence| (evidence.successes, evidence.failures, evidence.task_faults);
            let (completed, failures, task_faults) = self.evidence.get(job, worker.host).map_or((0, 0, 0), counts);
            // Count long attempts only where nothing has completed, because a busy worker may queue thousands.
            let successes = if completed > 0 { completed } else { self.long_attempt_count(job, worker, long_run) };
            if successes > 0 {
                summary.successes += successes;
                summary.failures += task_faults;
            } else if failures == 0 {
                summary.has_open_attempts |= self.live_attempts_of(job, worker).next().is_some();
                summary.has_free_slot |= worker.free_slots() > 0;
            }
        }
        summary
    }

    fn decide_usage(
        &self,
        job: JobId,
        host: HostId,
        evidence: &HostEvidence,
        peers: &PeerSummary,
        long_run: Duration,
    ) -> HostUsage {
        let worker = self.hosts.worker_on(host).and_then(|worker| self.workers.get(worker));
        if worker.is_some_and(|worker| self.long_attempt_count(job, worker, long_run) > 0) {
            return HostUsage::Usable;
        }
        if peers.successes > 0 {
            let failure_rate = peers.failures as f64 / (peers.failures + peers.successes) as f64;
            let chance = failure_rate.powi(i32::try_from(evidence.failures).unwrap_or(i32::MAX));
            return if chance < MAX_CHANCE { HostUsage::Avoided } else { HostUsage::Usable };
        }
        let expects_peer = (peers.has_free_slot || self.hosts.is_launching_new_host())
            && self.now.since(evidence.failing_since) < FIRST_LAUNCH_WAIT;
        if peers.has_open_attempts || expects_peer { HostUsage::Undecided } else { HostUsage::Usable }
    }

    fn apply_usage(&mut self, job: JobId, host: HostId, usage: HostUsage) {
        if self.evidence.set_usage(job, host, usage, self.config.quarantine_duration, self.now)
            && let Some(HostEvidence { failures, last_failure_reason, .. }) = self.evidence.get(job, host)
        {
            let reason = last_failure_reason.clone();
            self.effects.push(ManagerEffect::Report(ManagerReport::HostAvoided {
                job,
                host,
                failure_count: *failures,
                reason,
            }));
        }
        if usage != HostUsage::Usable {
            // Other jobs with the same requirements may still use the host.
            self.queue.assign_unique_class(job);
            let worker = self.hosts.worker_on(host);
            let attempts = self
                .workers
                .attempts_where(|assignment| Some(assignment.worker) == worker && assignment.task.job == job);
            self.workers.recall(attempts, &mut self.effects);
        }
    }

    fn live_attempts_of(&self, job: JobId, worker: &Worker) -> impl Iterator<Item = &AssignedAttempt> {
        self.workers
            .attempts_of(worker)
            .filter(move |assignment| assignment.task.job == job && assignment.phase.is_live())
    }

    fn long_attempt_count(&self, job: JobId, worker: &Worker, long_run: Duration) -> u64 {
        let start_times = self.live_attempts_of(job, worker).filter_map(|assignment| assignment.started_at);
        start_times.filter(|started_at| self.now.since(*started_at) >= long_run).count() as u64
    }

    /// Returns the workers that can take tasks, whether or not their hosts are avoided.
    pub(super) fn available_workers(&self) -> impl Iterator<Item = &Worker> {
        self.workers.values().filter(|worker| self.is_available(worker))
    }

    /// Returns the avoidance of the best host that can run a task, apart from `ignored_host`.
    pub(super) fn weakest_avoidance(&self, task: TaskId, ignored_host: Option<HostId>) -> Option<Avoidance> {
        let workers = self.available_workers().filter(|worker| Some(worker.host) != ignored_host);
        workers.filter(|worker| self.can_run(task, worker)).map(|worker| self.avoidance(task, worker.host)).min()
    }

    /// Returns false if a task avoids no host that [accepts tasks](Self::accepts_tasks).
    pub(super) fn may_avoid_hosts(&self, task: TaskId) -> bool {
        self.retries.avoided_host(task).is_some()
            || self.retries.failed_host(task).is_some()
            || self.evidence.jobs_to_evaluate().contains(&task.job)
    }

    pub(super) fn avoidance(&self, task: TaskId, host: HostId) -> Avoidance {
        // The user may have repaired the host before retrying the task, so the host gets another chance in the end.
        let is_known_to_be_bad = |(failed_host, reopened_at)| {
            failed_host == host
                && self.now.since(reopened_at) < self.config.quarantine_duration
                && self.evidence.works_only_elsewhere(task.job, host)
        };
        if self.evidence.get(task.job, host).is_some_and(|evidence| evidence.is_avoided(self.now)) {
            Avoidance::Job
        } else if self.quarantines.is_quarantined(host) {
            Avoidance::Quarantine
        } else if self.retries.avoided_host(task) == Some(host)
            || self.retries.failed_host(task).is_some_and(is_known_to_be_bad)
        {
            Avoidance::Task
        } else {
            Avoidance::None
        }
    }

    /// Returns true if a task must not run on this host yet, because a better one is likely to become known shortly.
    pub(super) fn waits_for_better_host(&self, task: TaskId, host: HostId) -> bool {
        let is_undecided =
            || self.evidence.get(task.job, host).is_some_and(|evidence| evidence.usage == HostUsage::Undecided);
        let has_failed_there = self.retries.failed_host(task).is_some_and(|(failed_host, _)| failed_host == host);
        (has_failed_there && self.hosts.expects_new_host(self.now))
            || (self.evidence.jobs_to_evaluate().contains(&task.job) && is_undecided())
    }

    /// Returns true unless one more queued command could let a broken host fail more than its slots plus
    /// [`FAILURE_THRESHOLD`] tasks. A queued attempt starts before the manager can take it back.
    pub(super) fn may_queue_before_first_success(&self, job: JobId, worker: &Worker) -> bool {
        let (successes, failures, usage) = self
            .evidence
            .get(job, worker.host)
            .map_or((0, 0, HostUsage::Usable), |evidence| (evidence.successes, evidence.failures, evidence.usage));
        let may_be_avoided = successes == 0
            && self.hosts.up_or_starting_count() > 1
            && !self.config.quarantine_duration.is_zero()
            && matches!(self.jobs[job].spec.work, JobPayload::Command(_));
        !may_be_avoided
            || (failures >= FAILURE_THRESHOLD && usage == HostUsage::Usable)
            || failures + u64::from(worker.queue_len()) < FAILURE_THRESHOLD
    }
}
