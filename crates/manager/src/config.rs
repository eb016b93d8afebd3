//! The manager's settings.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use titan_proto::id::Epoch;

use crate::policy::PolicyKind;
use crate::worker::Worker;

/// Settings that a manager gets once, before its first event.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Config {
    /// Epoch of this manager.
    pub epoch: Epoch,
    /// Policy that picks workers.
    pub policy: PolicyKind,
    /// Time between two [`crate::Event::Tick`]s.
    pub tick: Duration,
    /// Silence after which a worker is UNHEALTHY.
    pub unhealthy_after: Duration,
    /// Silence after which a worker's session is lost; zero: the session is lost as soon as its channel is.
    pub lease: Duration,
    /// Longest time between two heartbeats.
    pub heartbeat: Duration,
    /// Number of lost attempts that fails a task.
    pub crash_limit: u32,
    /// Number of workers that must be HEALTHY before the first task starts.
    pub min_workers: u32,
    /// Longest time that the batch waits for a host that is away, from the host's last sign of life.
    pub wait_for_hosts: Duration,
    /// True if the batch also waits for hosts that aren't there at the beginning.
    pub waits_at_start: bool,
    /// Time for which a host with repeated faults of its own gets no tasks, the first time; zero: it goes on getting tasks.
    pub quarantine: Duration,
    /// True if stragglers at the tail get a second attempt. Only tasks that may run twice at once do.
    pub speculates: bool,
    /// True if another manager has the workers, and this one follows it.
    pub follows: bool,
    /// Time for which an earlier manager may still speak to agents after this one has begun.
    pub late_span: Duration,
    /// Rule for ending the batch early.
    pub halt: Option<Halt>,
    /// Shortest time between two starts.
    pub start_delay: Duration,
    /// Highest load of a worker that gets new tasks. A worker above it gets none until its load is back below.
    pub max_load: Option<LoadLimit>,
    /// Least free memory of a worker that gets new tasks, in bytes. A worker with less gets none until it has as much again.
    pub min_free_memory_bytes: Option<u64>,
}

/// Limit for the load average of a worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LoadLimit {
    /// Load average × 100.
    Absolute(u32),
    /// Load average in percent of the cores.
    PercentOfCores(u32),
}

/// Rule for ending a batch before all of its tasks have ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Halt {
    /// True if running tasks are stopped too; otherwise they go on, and only no more start.
    pub now: bool,
    /// Condition for the halt.
    pub why: HaltWhy,
}

/// Condition for a [`Halt`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum HaltWhy {
    /// Number of FAILED tasks.
    Failed(u64),
    /// Percentage of FAILED tasks among those that have ended. Counts only when at least three have ended.
    FailedPercent(u32),
    /// Number of COMPLETED tasks.
    Completed(u64),
    /// Number of ended tasks.
    Ended(u64),
}

impl Default for Config {
    fn default() -> Self {
        Self {
            epoch: Epoch(1),
            policy: PolicyKind::LeastLoaded,
            tick: Duration::from_secs(5),
            unhealthy_after: Duration::from_secs(30),
            lease: Duration::from_secs(600),
            heartbeat: Duration::from_secs(10),
            crash_limit: 5,
            min_workers: 1,
            wait_for_hosts: Duration::from_secs(600),
            waits_at_start: false,
            quarantine: Duration::from_secs(300),
            speculates: true,
            follows: false,
            late_span: Duration::ZERO,
            halt: None,
            start_delay: Duration::ZERO,
            max_load: None,
            min_free_memory_bytes: None,
        }
    }
}

impl Config {
    /// Returns true if the load and free memory of a worker must be checked at each start.
    pub(crate) fn has_gate(&self) -> bool {
        self.max_load.is_some() || self.min_free_memory_bytes.is_some()
    }

    /// Returns true if a worker's machine is too busy for new tasks, or if there is a limit and it hasn't reported its load yet.
    pub(crate) fn throttles(&self, worker: &Worker) -> bool {
        let Some(load) = worker.load else { return self.has_gate() };
        let most_load = self.max_load.map(|limit| match limit {
            LoadLimit::Absolute(hundredths) => u64::from(hundredths),
            LoadLimit::PercentOfCores(percent) => u64::from(percent) * u64::from(worker.capacity.cores.max(1)),
        });
        let is_short = self.min_free_memory_bytes.is_some_and(|least| load.free_memory_bytes < least);
        is_short || most_load.is_some_and(|most| u64::from(load.load_hundredths) > most)
    }

    /// Returns the silence that ends a session. It is longer than a short lease: with a lease of zero, nothing else
    /// would end a session whose network is gone.
    pub fn silence_limit(&self) -> Duration {
        self.lease.max(self.unhealthy_after + self.heartbeat)
    }
}
