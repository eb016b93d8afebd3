//! Decides whether a job avoids a host on which its tasks only fail.
//!
//! A host that fails its tasks at once always has free slots, and would otherwise fail most of the queue. Failures
//! alone do not show whether the host or the tasks are bad, so each failing host is compared with the
//! *peers*: the other hosts that can run the job. The decision is revised after every event.

use std::time::Duration;

use titan_proto::id::JobId;

use crate::cluster::ClusterView;
use crate::event::HostId;
use crate::evidence::{EvidenceTable, HostEvidence, HostUsage};
use crate::state::hosts::FIRST_LAUNCH_WAIT;
use crate::worker::{AssignedAttempt, Worker};

/// A running attempt counts as a success once it has run this many times longer than the longest failure.
const LONG_RUN_FACTOR: u32 = 4;

/// Minimum run time at which an attempt counts as a success.
const MIN_LONG_RUN: Duration = Duration::from_secs(1);

/// A host is avoided only if the peers' failure rate explains its failures with a lower probability than this.
const MAX_CHANCE: f64 = 0.001;

/// A decision on how a job uses a host from now on.
#[derive(Debug, Clone, Copy)]
pub(crate) struct UsageChange {
    pub(crate) job: JobId,
    pub(crate) host: HostId,
    pub(crate) usage: HostUsage,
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

/// Compares the hosts of one job.
struct HostComparison<'a> {
    job: JobId,
    evidence: &'a EvidenceTable,
    cluster: ClusterView<'a>,
    /// The run time at which an attempt counts as a success.
    long_run: Duration,
}

/// Returns the changes to a job's usage of its failing hosts.
pub(super) fn evaluate(job: JobId, evidence: &EvidenceTable, cluster: ClusterView<'_>) -> Vec<UsageChange> {
    let failing_hosts = || evidence.of_job(job).filter(|(_, evidence)| evidence.is_failing());
    let longest_failure = failing_hosts().map(|(_, evidence)| evidence.longest_failure).max().unwrap_or_default();
    let long_run = longest_failure.saturating_mul(LONG_RUN_FACTOR).max(MIN_LONG_RUN);
    let comparison = HostComparison { job, evidence, cluster, long_run };
    let peers = comparison.summarize_peers();
    let change = |(host, evidence): (HostId, &HostEvidence)| {
        let usage = comparison.decide_usage(host, evidence, &peers);
        (usage != evidence.usage).then_some(UsageChange { job, host, usage })
    };
    failing_hosts().filter_map(change).collect()
}

impl HostComparison<'_> {
    fn summarize_peers(&self) -> PeerSummary {
        let mut summary = PeerSummary::default();
        for worker in self.cluster.available_workers().filter(|worker| self.cluster.can_run_job(self.job, worker)) {
            let counts = |evidence: &HostEvidence| (evidence.successes, evidence.failures, evidence.task_faults);
            let (completed, failures, task_faults) = self.evidence.get(self.job, worker.host).map_or((0, 0, 0), counts);
            // Count long attempts only where nothing has completed, because a busy worker may queue thousands.
            let successes = if completed > 0 { completed } else { self.long_attempt_count(worker) };
            if successes > 0 {
                summary.successes += successes;
                summary.failures += task_faults;
            } else if failures == 0 {
                summary.has_open_attempts |= self.live_attempts_of(worker).next().is_some();
                summary.has_free_slot |= worker.free_slots() > 0;
            }
        }
        summary
    }

    fn decide_usage(&self, host: HostId, evidence: &HostEvidence, peers: &PeerSummary) -> HostUsage {
        if self.cluster.worker_on(host).is_some_and(|worker| self.long_attempt_count(worker) > 0) {
            return HostUsage::Usable;
        }
        if peers.successes > 0 {
            let failure_rate = peers.failures as f64 / (peers.failures + peers.successes) as f64;
            let chance = failure_rate.powi(i32::try_from(evidence.failures).unwrap_or(i32::MAX));
            return if chance < MAX_CHANCE { HostUsage::Avoided } else { HostUsage::Usable };
        }
        let expects_peer = (peers.has_free_slot || self.cluster.hosts.is_launching_new_host())
            && self.cluster.now.since(evidence.failing_since) < FIRST_LAUNCH_WAIT;
        if peers.has_open_attempts || expects_peer { HostUsage::Undecided } else { HostUsage::Usable }
    }

    fn live_attempts_of(&self, worker: &Worker) -> impl Iterator<Item = &AssignedAttempt> {
        self.cluster
            .workers
            .attempts_of(worker)
            .filter(move |assignment| assignment.task.job == self.job && assignment.phase.is_live())
    }

    fn long_attempt_count(&self, worker: &Worker) -> u64 {
        let start_times = self.live_attempts_of(worker).filter_map(|assignment| assignment.started_at);
        start_times.filter(|started_at| self.cluster.now.since(*started_at) >= self.long_run).count() as u64
    }
}
