//! The manager's settings.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use titan_proto::id::{Epoch, JobId};

use crate::event::{AGENT_LABELS, LabelConstraint};
use crate::id::{HostId, TaskIdSource};
use crate::policy::Placement;
use crate::worker::Worker;

/// Settings that are fixed when a manager is created.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ManagerConfig {
    /// Epoch of this manager.
    pub epoch: Epoch,
    /// Policy that chooses the worker for a task.
    pub policy: Placement,
    /// Interval between two [`crate::ManagerEvent::Tick`]s.
    pub tick_interval: Duration,
    /// Time without contact after which a worker is UNHEALTHY.
    pub unhealthy_after: Duration,
    /// Time without contact after which a worker's session is lost. If zero, the session ends with its connection.
    pub lease: Duration,
    /// Limit up to which a lease grows with the age of a worker's attempts, or `None` if the lease is fixed.
    pub max_lease: Option<Duration>,
    /// Maximum interval between two heartbeats.
    pub heartbeat_interval: Duration,
    /// A task fails once this many of its running attempts have been lost with their worker.
    pub crash_limit: u32,
    /// Number of workers that must be HEALTHY before the first task starts.
    pub min_workers: u32,
    /// Maximum time to wait for a disconnected host, measured from the last contact.
    pub host_wait_timeout: Duration,
    /// Whether to wait for a disconnected host for as long as its lease, if that has grown beyond `host_wait_timeout`.
    pub waits_for_grown_leases: bool,
    /// Whether the batch also waits for hosts that are unreachable when it starts.
    #[serde(rename = "waits_for_initial_hosts")]
    pub waits_for_initially_unreachable_hosts: bool,
    /// Duration of a host's first quarantine. Zero disables quarantines.
    pub quarantine_duration: Duration,
    /// Whether unusually slow tasks (stragglers) at the end of a job get a speculative second attempt. Applies only to
    /// tasks whose attempts may overlap.
    pub speculates: bool,
    /// Whether this manager only replays the records of a leader, which owns the workers.
    pub is_follower: bool,
    /// Time for which the previous leader may still be in contact with agents after this manager has started.
    pub leader_overlap: Duration,
    /// Policy for stopping the batch early.
    pub halt: Option<HaltPolicy>,
    /// Minimum interval between two task starts.
    pub start_delay: Duration,
    /// A worker gets no new tasks while its load average exceeds this limit.
    pub max_load: Option<LoadLimit>,
    /// A worker gets no new tasks while it has less free memory than this.
    pub min_free_memory_bytes: Option<u64>,
    /// The labels of each host that are known before its agent connects.
    pub configured_labels: BTreeMap<HostId, BTreeMap<String, String>>,
    /// The jobs whose purpose is to run on one particular host (`--each-host`). They fail if it is unreachable.
    pub host_bound_jobs: BTreeSet<JobId>,
    /// The ids of tasks in messages. The default is `JOB:N`.
    #[serde(skip)]
    pub task_ids: Option<Arc<dyn TaskIdSource>>,
}

/// Limit for the load average of a worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LoadLimit {
    /// Load average × 100.
    Absolute(u32),
    /// Load average as a percentage of the number of cores.
    PercentOfCores(u32),
}

/// Policy for stopping a batch before all of its tasks have finished (`--halt`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HaltPolicy {
    /// Whether running tasks are stopped. Otherwise they run to completion, and no new tasks start.
    #[serde(rename = "now")]
    pub is_immediate: bool,
    /// Condition that triggers the halt.
    #[serde(rename = "why")]
    pub condition: HaltCondition,
}

/// Threshold that triggers a [`HaltPolicy`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum HaltCondition {
    /// Number of FAILED tasks.
    Failed(u64),
    /// Percentage of finished tasks that are FAILED. Applies once at least three tasks have finished.
    FailedPercent(u32),
    /// Number of COMPLETED tasks.
    Completed(u64),
    /// Number of tasks that are COMPLETED or FAILED.
    #[serde(rename = "Ended")]
    CompletedOrFailed(u64),
}

impl Default for ManagerConfig {
    fn default() -> Self {
        Self {
            epoch: Epoch(1),
            policy: Placement::LeastLoaded,
            tick_interval: Duration::from_secs(5),
            unhealthy_after: Duration::from_secs(30),
            lease: Duration::from_secs(600),
            max_lease: None,
            heartbeat_interval: Duration::from_secs(10),
            crash_limit: 5,
            min_workers: 1,
            host_wait_timeout: Duration::from_secs(600),
            waits_for_grown_leases: false,
            waits_for_initially_unreachable_hosts: false,
            quarantine_duration: Duration::from_secs(300),
            speculates: true,
            is_follower: false,
            leader_overlap: Duration::ZERO,
            halt: None,
            start_delay: Duration::ZERO,
            max_load: None,
            min_free_memory_bytes: None,
            configured_labels: BTreeMap::new(),
            host_bound_jobs: BTreeSet::new(),
            task_ids: None,
        }
    }
}

impl ManagerConfig {
    /// Returns false if the configured labels of a host show that it cannot meet all constraints.
    pub(crate) fn labels_may_match(&self, host: HostId, constraints: &[LabelConstraint]) -> bool {
        let Some(labels) = self.configured_labels.get(&host) else { return true };
        constraints.iter().all(|constraint| match labels.get(&constraint.label) {
            Some(value) => constraint.value.as_ref().is_none_or(|wanted| wanted == value) != constraint.negated,
            None => constraint.negated || AGENT_LABELS.contains(&constraint.label.as_str()),
        })
    }

    /// Returns true if a worker's load or free memory must be checked before each task starts.
    pub(crate) fn has_load_limits(&self) -> bool {
        self.max_load.is_some() || self.min_free_memory_bytes.is_some()
    }

    /// Returns true if a worker is too busy for new tasks. If a limit is set, a worker that has not reported its load
    /// yet counts as too busy.
    pub(crate) fn should_throttle(&self, worker: &Worker) -> bool {
        let Some(load) = worker.load else { return self.has_load_limits() };
        let max_load_hundredths = self.max_load.map(|limit| match limit {
            LoadLimit::Absolute(hundredths) => u64::from(hundredths),
            LoadLimit::PercentOfCores(percent) => u64::from(percent) * u64::from(worker.real_cores.max(1)),
        });
        let is_low_on_memory = self.min_free_memory_bytes.is_some_and(|min_bytes| load.free_memory_bytes < min_bytes);
        is_low_on_memory || max_load_hundredths.is_some_and(|limit| u64::from(load.load_hundredths) > limit)
    }

    /// Returns the time without contact after which a session is closed, unless its lease has grown.
    ///
    /// This is the lease, but at least `unhealthy_after` plus one heartbeat interval. The timeout applies even if the
    /// lease is zero, because nothing else would close a session whose network has failed.
    pub fn session_timeout(&self) -> Duration {
        self.lease.max(self.unhealthy_after + self.heartbeat_interval)
    }
}
