//! Workers and their attempts as the manager sees them.

use titan_collections::SortedSet;
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::time::Timestamp;

use crate::event::{Capacity, HostId, Request, WorkerId};
use crate::room::{GPU_UNITS, Used};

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

/// The stages of a worker's silence. Any sign of life ends it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Liveness {
    Healthy,
    Unhealthy,
    /// UNHEALTHY for so long that the batch no longer waits for it.
    Absent,
}

/// One running agent.
#[derive(Debug)]
pub(crate) struct Worker {
    pub(crate) host: HostId,
    pub(crate) capacity: Capacity,
    /// Number of tasks for which it has room at once: its slots, or fewer.
    pub(crate) room: u32,
    pub(crate) liveness: Liveness,
    pub(crate) last_heard: Timestamp,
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
            liveness: Liveness::Healthy,
            last_heard: now,
            attempts: SortedSet::new(),
            recalled: 0,
            used: Used::default(),
            load: None,
            occupied_gpus: (0, String::new()),
            jobs: SortedSet::new(),
        }
    }

    pub(crate) fn is_healthy(&self) -> bool {
        self.liveness == Liveness::Healthy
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

    /// Returns true if everything that is asked for beside a slot is free at the moment.
    pub(crate) fn has_free(&self, request: &Request) -> bool {
        let used = &self.used;
        let capacity = &self.capacity;
        let has_cores = request.cpus == 0 || used.cores.saturating_add(request.cpus) <= capacity.most_cores();
        let has = |name: &str, number: u32| number == 0 || used.of(name).saturating_add(number) <= capacity.of(name);
        has_cores
            && self.has_free_gpus(request)
            && used.memory_bytes.saturating_add(request.memory_bytes) <= capacity.memory_bytes
            && request.resources.iter().all(|(name, &number)| has(name, number))
    }

    pub(crate) fn has_free_gpus(&self, request: &Request) -> bool {
        let available = self.capacity.gpus.unwrap_or(0).saturating_sub(self.occupied_gpus.0);
        request.gpu_thousandths == 0 || self.used.gpu_units + request.gpu_units() <= GPU_UNITS * u64::from(available)
    }

    /// Returns true if a task with that request may be queued beyond the slots. A queued task starts by itself when a
    /// slot is free, so a slot must be all that it needs then.
    pub(crate) fn may_queue(&self, request: &Request) -> bool {
        !request.is_large() && (request.cpus == 0 || self.used.large == 0)
    }

    /// Returns the cores and the memory that are missing at the moment.
    pub(crate) fn missing(&self, request: &Request) -> (u32, u64) {
        let cores = self.used.cores.saturating_add(request.cpus).saturating_sub(self.capacity.most_cores());
        let memory_bytes =
            self.used.memory_bytes.saturating_add(request.memory_bytes).saturating_sub(self.capacity.memory_bytes);
        (cores, memory_bytes)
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
