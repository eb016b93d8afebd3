//! How the tasks of each job have fared on each host, from which the manager distinguishes a bad host from a bad task.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use titan_proto::id::JobId;
use titan_proto::time::Timestamp;

use crate::event::HostId;

/// Number of failures without a success after which a host is *failing* for a job. A lower number would blame a host
/// for a few bad values, and a higher one would fail more tasks.
pub(crate) const FAILURE_THRESHOLD: u64 = 5;

/// Maximum time until an avoided host is first probed with a task. It is short, because a run of bad values can make a
/// healthy host look broken.
const FIRST_PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// Each time, a host is avoided twice as long as before, up to this multiple of the configured quarantine.
const MAX_BACKOFF_FACTOR: u32 = 16;

/// Returns how long to avoid a host that was avoided `repeat_count` times before. The first time lasts
/// `first_duration`.
pub(crate) fn backoff(first_duration: Duration, repeat_count: u32, quarantine_duration: Duration) -> Duration {
    let max_duration = quarantine_duration.saturating_mul(MAX_BACKOFF_FACTOR);
    first_duration.saturating_mul(2_u32.saturating_pow(repeat_count)).min(max_duration)
}

/// Whether a job uses a host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum HostUsage {
    #[default]
    Usable,
    /// The host is failing, and it is not known yet whether the job works on other hosts. It gets no tasks until then.
    Undecided,
    /// The host is failing, but the job works elsewhere. It gets only probes, and tasks that no other host can run.
    Avoided,
}

/// The evidence about one job on one host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct HostEvidence {
    pub(crate) successes: u64,
    pub(crate) failures: u64,
    /// Number of the failures that used up a retry. The others show nothing about how often the job's values are bad.
    pub(crate) task_faults: u64,
    /// The longest run time of a failed attempt.
    pub(crate) longest_failure: Duration,
    pub(crate) last_failure_reason: String,
    /// When the failures reached [`FAILURE_THRESHOLD`].
    pub(crate) failing_since: Timestamp,
    pub(crate) usage: HostUsage,
    /// When the next probe may start, or `None` if the host has never been avoided.
    next_probe_at: Option<Timestamp>,
    /// Number of times that a probe was scheduled.
    probe_count: u32,
}

impl HostEvidence {
    pub(crate) fn is_failing(&self) -> bool {
        self.successes == 0 && self.failures >= FAILURE_THRESHOLD
    }

    /// Returns true if the host should get a task only as a last resort.
    pub(crate) fn is_avoided(&self, now: Timestamp) -> bool {
        match self.usage {
            HostUsage::Usable => false,
            HostUsage::Undecided => true,
            HostUsage::Avoided => self.next_probe_at.is_some_and(|probe_at| now < probe_at),
        }
    }

    fn schedule_probe(&mut self, quarantine_duration: Duration, now: Timestamp) {
        let first_interval = FIRST_PROBE_INTERVAL.min(quarantine_duration);
        self.next_probe_at = Some(now + backoff(first_interval, self.probe_count, quarantine_duration));
        self.probe_count += 1;
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct EvidenceTable {
    evidence: BTreeMap<(JobId, HostId), HostEvidence>,
    /// The jobs that may have a failing host.
    jobs_to_evaluate: BTreeSet<JobId>,
    /// The hosts on which each job had completed a task before the user last resumed the batch.
    earlier_successes: BTreeSet<(JobId, HostId)>,
}

impl EvidenceTable {
    pub(crate) fn get(&self, job: JobId, host: HostId) -> Option<&HostEvidence> {
        self.evidence.get(&(job, host))
    }

    pub(crate) fn of_job(&self, job: JobId) -> impl Iterator<Item = (HostId, &HostEvidence)> {
        self.evidence.range((job, HostId(0))..=(job, HostId(u32::MAX))).map(|((_, host), evidence)| (*host, evidence))
    }

    pub(crate) fn jobs_to_evaluate(&self) -> &BTreeSet<JobId> {
        &self.jobs_to_evaluate
    }

    /// Stops evaluating a job's hosts until its next failure.
    pub(crate) fn stop_evaluating(&mut self, job: JobId) {
        self.jobs_to_evaluate.remove(&job);
    }

    /// Continues to evaluate a job that had finished.
    pub(crate) fn resume_evaluating(&mut self, job: JobId) {
        self.jobs_to_evaluate.insert(job);
    }

    pub(crate) fn record_success(&mut self, job: JobId, host: HostId) {
        let evidence = self.evidence.entry((job, host)).or_default();
        evidence.successes += 1;
        evidence.usage = HostUsage::Usable;
    }

    pub(crate) fn record_failure(
        &mut self,
        job: JobId,
        host: HostId,
        reason: &str,
        is_task_fault: bool,
        run_time: Duration,
        now: Timestamp,
    ) {
        let evidence = self.evidence.entry((job, host)).or_default();
        evidence.failures += 1;
        evidence.task_faults += u64::from(is_task_fault);
        evidence.longest_failure = evidence.longest_failure.max(run_time);
        if evidence.failures == FAILURE_THRESHOLD {
            evidence.failing_since = now;
        }
        if evidence.is_failing() {
            reason.clone_into(&mut evidence.last_failure_reason);
            self.jobs_to_evaluate.insert(job);
        }
    }

    /// Records that a task was assigned to a host. If it is a probe, the next one waits twice as long.
    pub(crate) fn record_start(&mut self, job: JobId, host: HostId, quarantine_duration: Duration, now: Timestamp) {
        if let Some(evidence) = self.evidence.get_mut(&(job, host))
            && evidence.usage == HostUsage::Avoided
            && !evidence.is_avoided(now)
        {
            evidence.schedule_probe(quarantine_duration, now);
        }
    }

    /// Changes how a job uses a host. Returns true if the host is avoided for the first time.
    pub(crate) fn set_usage(
        &mut self,
        job: JobId,
        host: HostId,
        usage: HostUsage,
        quarantine_duration: Duration,
        now: Timestamp,
    ) -> bool {
        let evidence = self.evidence.entry((job, host)).or_default();
        evidence.usage = usage;
        let is_first_avoidance = usage == HostUsage::Avoided && evidence.next_probe_at.is_none();
        if is_first_avoidance {
            evidence.schedule_probe(quarantine_duration, now);
        }
        is_first_avoidance
    }

    /// Returns true if a job has ever completed a task on another host, but never on this one.
    pub(crate) fn works_only_elsewhere(&self, job: JobId, host: HostId) -> bool {
        let current_hosts = self.of_job(job).filter(|(_, evidence)| evidence.successes > 0).map(|(host, _)| host);
        let earlier_hosts = self.earlier_successes.range((job, HostId(0))..=(job, HostId(u32::MAX)));
        let mut working_hosts = current_hosts.chain(earlier_hosts.map(|(_, host)| *host)).peekable();
        working_hosts.peek().is_some() && working_hosts.all(|working_host| working_host != host)
    }

    /// Forgets everything except where each job has worked.
    pub(crate) fn without_counts(mut self) -> Self {
        let successes = self.evidence.iter().filter(|(_, evidence)| evidence.successes > 0);
        self.earlier_successes.extend(successes.map(|(key, _)| *key));
        Self { earlier_successes: self.earlier_successes, ..Self::default() }
    }

    /// Moves all evidence from `other` to this table.
    pub(crate) fn append(&mut self, other: &mut Self) {
        self.evidence.append(&mut other.evidence);
        self.jobs_to_evaluate.append(&mut other.jobs_to_evaluate);
        self.earlier_successes.append(&mut other.earlier_successes);
    }
}
