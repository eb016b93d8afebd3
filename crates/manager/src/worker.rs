//! Hosts and workers as the manager sees them.

use std::ops::Deref;

use titan_collections::{SortedMap, SortedSet};
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::time::Timestamp;

use crate::config::{Config, LoadLimit};
use crate::event::{Capacity, HostId, WorkerId};
use crate::room::Used;

/// Most attempts that a worker holds beyond its slots, unless it has more slots than this. The limit keeps two things within their own
/// bounds: the list of attempts that an agent reports when another titan takes over, and the messages that wait to be sent.
const MOST_QUEUED: u32 = 8_192;

/// Health of a worker. Only a HEALTHY one gets new work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Health {
    /// The worker was heard from lately.
    Healthy,
    /// The worker has been silent for too long.
    Unhealthy,
}

/// State of a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HostState {
    /// An agent is being started on it, for the first time or afresh.
    Starting,
    /// Its agent is this worker.
    Up(WorkerId),
    /// The host has been away for so long that the batch doesn't wait for it. It may still come back.
    Absent,
    /// Given up for this batch.
    Down,
}

/// All hosts, with their states.
#[derive(Debug, Default)]
pub(crate) struct Hosts {
    states: SortedMap<HostId, HostState>,
    /// Number of hosts that are up or being started.
    expected: u64,
}

impl Hosts {
    /// Sets the state of a host. Returns the one before.
    pub(crate) fn set(&mut self, host: HostId, state: HostState) -> Option<HostState> {
        let before = self.states.insert(host, state);
        self.expected += u64::from(state.is_expected());
        self.expected -= u64::from(before.is_some_and(HostState::is_expected));
        before
    }

    pub(crate) fn expected(&self) -> u64 {
        self.expected
    }
}

impl Deref for Hosts {
    type Target = SortedMap<HostId, HostState>;

    fn deref(&self) -> &SortedMap<HostId, HostState> {
        &self.states
    }
}

impl HostState {
    pub(crate) fn is_expected(self) -> bool {
        matches!(self, Self::Starting | Self::Up(_))
    }
}

/// One running agent.
#[derive(Debug)]
pub(crate) struct Worker {
    pub(crate) host: HostId,
    pub(crate) capacity: Capacity,
    /// Number of tasks for which it has room at once: its slots, or fewer.
    pub(crate) room: u32,
    pub(crate) health: Health,
    pub(crate) last_heard: Timestamp,
    /// True if it has been silent for so long that the batch doesn't wait for it.
    pub(crate) is_absent: bool,
    /// Every attempt that it may hold, cancelled ones included.
    pub(crate) attempts: SortedSet<AttemptId>,
    /// Number of these attempts that were asked back and for which no answer has come.
    pub(crate) recalled: u32,
    /// Resources that these attempts take.
    pub(crate) used: Used,
    /// Load that it reported last.
    pub(crate) load: Option<Load>,
    /// The number of GPUs that other processes occupy, and which processes those are.
    pub(crate) occupied_gpus: (u32, String),
    /// Jobs that have been described to it.
    pub(crate) jobs: SortedSet<JobId>,
    /// End of a lent worker.
    pub(crate) until: Option<Timestamp>,
}

/// Load that a worker reports.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Load {
    pub(crate) load_hundredths: u32,
    pub(crate) free_memory_bytes: u64,
}

impl Worker {
    pub(crate) fn new(host: HostId, capacity: Capacity, now: Timestamp) -> Self {
        Self {
            host,
            room: capacity.slots,
            until: capacity.loan.as_ref().and_then(|loan| Some(now + loan.left?)),
            capacity,
            health: Health::Healthy,
            last_heard: now,
            is_absent: false,
            attempts: SortedSet::new(),
            recalled: 0,
            used: Used::default(),
            load: None,
            occupied_gpus: (0, String::new()),
            jobs: SortedSet::new(),
        }
    }

    /// Returns the number of its attempts, without those that take no slot.
    pub(crate) fn held(&self) -> u32 {
        self.attempts.len() as u32 - self.used.beside
    }

    pub(crate) fn free_slots(&self) -> u32 {
        self.room.saturating_sub(self.held())
    }

    /// Returns the number of attempts beyond those that it has room for.
    pub(crate) fn queued(&self) -> u32 {
        self.held().saturating_sub(self.room)
    }

    /// Returns the number of attempts in its queue that weren't asked back.
    pub(crate) fn left_in_queue(&self) -> u32 {
        self.queued().saturating_sub(self.recalled)
    }

    pub(crate) fn slot_bytes(&self) -> u64 {
        self.capacity.memory_bytes / u64::from(self.capacity.slots)
    }

    /// Returns true if it may hold another attempt. Beyond its slots it may hold the least of three numbers: `beyond`,
    /// `depth` for each slot, and [`MOST_QUEUED`] (or one for each slot, if that is more).
    pub(crate) fn has_place(&self, beyond: u32, depth: u32) -> bool {
        let slots = self.room;
        let most = slots.saturating_mul(depth).min(MOST_QUEUED.max(slots));
        self.held() < slots + beyond.min(most)
    }

    /// Returns true if its machine is too busy for new tasks, or if there is a limit and it hasn't reported its load yet.
    pub(crate) fn is_throttled(&self, config: &Config) -> bool {
        let Some(load) = self.load else { return config.has_gate() };
        let most_load = config.max_load.map(|limit| match limit {
            LoadLimit::Absolute(hundredths) => u64::from(hundredths),
            LoadLimit::PercentOfCores(percent) => u64::from(percent) * u64::from(self.capacity.cores.max(1)),
        });
        let is_short = config.min_free_memory_bytes.is_some_and(|least| load.free_memory_bytes < least);
        is_short || most_load.is_some_and(|most| u64::from(load.load_hundredths) > most)
    }
}

/// One try at a task that a worker may hold.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Attempt {
    pub(crate) task: TaskId,
    pub(crate) worker: WorkerId,
    pub(crate) phase: Phase,
    /// Time at which its worker said that it runs.
    pub(crate) since: Option<Timestamp>,
    /// True if it takes no resources of its worker. This is an attempt of an earlier manager that has ended, and of
    /// which only the outcome is missing.
    pub(crate) has_ended: bool,
}

/// State of an attempt, as far as the manager has heard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The attempt was sent to its worker.
    Scheduled,
    /// The attempt was asked back, and the answer hasn't come.
    Recalling,
    /// Its worker says that it runs.
    Running,
    /// An attempt of an earlier manager that was told to stop or has ended. Its worker will report the outcome.
    Stopping,
    /// The attempt doesn't count for its task any more, and its worker has been told to stop it.
    Cancelling,
}

impl Phase {
    /// Returns true if the attempt's outcome counts.
    pub(crate) fn is_live(self) -> bool {
        self != Self::Cancelling
    }
}
