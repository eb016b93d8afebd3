//! The manager's view of a worker and its attempts.
//!
//! An attempt that needs only a slot runs in one of the worker's *shared slots*. When it exits, the agent starts the
//! next attempt of its queue there, without a round trip. Every other attempt is *dedicated*: it has resources of its
//! own, which return to the manager when it exits.

use std::collections::BTreeSet;
use std::time::Duration;

use titan_proto::command::AttemptLimits;
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::message::SlotLimit;
use titan_proto::time::Timestamp;

use crate::effect::StartedAttempt;
use crate::event::{HostId, ResourceRequest, WorkerCapacity, WorkerId};
use crate::resources::{ResourceUsage, UNITS_PER_GPU};

/// Maximum number of queued attempts on a worker, unless it has more slots than this. The limit bounds both the send
/// buffer and the list of attempts that an agent reports to a new manager.
const MAX_QUEUED_ATTEMPTS: u32 = 8_192;

/// The health of a worker. Only HEALTHY workers get new tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WorkerHealth {
    /// The worker was in contact recently.
    Healthy,
    /// The worker has been unresponsive for too long.
    Unhealthy,
}

/// The internal, more detailed form of [`WorkerHealth`]. Any contact makes a worker healthy again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Liveness {
    Healthy,
    Unhealthy,
    /// UNHEALTHY for so long that the batch no longer waits for it.
    TimedOut,
}

/// How a worker takes a new attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum StartMode {
    /// The attempt gets resources that are free.
    Immediate,
    /// The attempt waits for a shared slot.
    Queued,
}

/// A connected agent.
#[derive(Debug)]
pub(crate) struct Worker {
    pub(crate) host: HostId,
    /// Its cores include those that the configured slots oversubscribe, so a task that fits still does if the user
    /// lowers the slots.
    pub(crate) capacity: WorkerCapacity,
    /// Number of cores without oversubscription.
    pub(crate) real_cores: u32,
    /// Number of tasks that the worker can currently run at once. A resource shortage can reduce it below the
    /// configured slots.
    pub(crate) usable_slots: u32,
    /// The last [`Self::slot_limit`] that the agent was sent.
    pub(crate) sent_slot_limit: Option<SlotLimit>,
    pub(crate) liveness: Liveness,
    pub(crate) last_seen: Timestamp,
    /// The round-trip time of the worker's connection, or zero if it is short or unknown.
    pub(crate) round_trip: Duration,
    /// Moving average of the time for which an attempt that was not queued occupies its slot without running, because
    /// of round trips and transfers. `None` until an attempt has completed.
    pub(crate) slot_idle_time: Option<Duration>,
    /// All attempts that the worker may still hold, including cancelled ones.
    pub(crate) attempts: BTreeSet<AttemptId>,
    /// Those of the attempts that are dedicated.
    pub(crate) dedicated_attempts: BTreeSet<AttemptId>,
    /// Number of attempts that wait for a shared slot.
    pub(crate) queue_len: u32,
    /// Number of recalls (requests to give back a queued attempt) that the worker has not answered yet.
    pub(crate) pending_recalls: u32,
    /// Resources that the attempts use, apart from the queued ones.
    pub(crate) usage: ResourceUsage,
    /// The most recently reported load.
    pub(crate) load: Option<WorkerLoad>,
    /// The number of GPUs that other processes on the host occupy, and a description of those processes.
    pub(crate) occupied_gpus: (u32, String),
    /// Jobs whose definitions have been sent to the worker.
    pub(crate) known_jobs: BTreeSet<JobId>,
    /// Expiry time of the worker's allocation, if it has a time limit.
    pub(crate) expires_at: Option<Timestamp>,
    /// Whether the agent has received a termination signal, and is stopping its attempts.
    pub(crate) is_exiting: bool,
}

/// Load that a worker reports.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WorkerLoad {
    /// Load average × 100.
    pub(crate) load_hundredths: u32,
    pub(crate) free_memory_bytes: u64,
}

impl Worker {
    pub(crate) fn new(host: HostId, capacity: WorkerCapacity, now: Timestamp) -> Self {
        Self {
            host,
            usable_slots: capacity.slots,
            expires_at: capacity.allocation.as_ref().and_then(|allocation| Some(now + allocation.remaining_time?)),
            real_cores: capacity.cores,
            capacity: WorkerCapacity { cores: capacity.usable_cores(), ..capacity },
            sent_slot_limit: None,
            liveness: Liveness::Healthy,
            last_seen: now,
            round_trip: Duration::ZERO,
            slot_idle_time: None,
            attempts: BTreeSet::new(),
            dedicated_attempts: BTreeSet::new(),
            queue_len: 0,
            pending_recalls: 0,
            usage: ResourceUsage::default(),
            load: None,
            occupied_gpus: (0, String::new()),
            known_jobs: BTreeSet::new(),
            is_exiting: false,
        }
    }

    pub(crate) fn is_healthy(&self) -> bool {
        self.liveness == Liveness::Healthy
    }

    pub(crate) fn newest_attempt(&self) -> Option<AttemptId> {
        self.attempts.last().copied()
    }

    pub(crate) fn add_attempt(&mut self, attempt: AttemptId, request: &ResourceRequest, mode: StartMode) {
        self.attempts.insert(attempt);
        if !request.needs_only_slot() {
            self.dedicated_attempts.insert(attempt);
        }
        match mode {
            StartMode::Immediate => self.usage.add(request),
            StartMode::Queued => self.queue_len += 1,
        }
        // The attempts of a previous manager may exceed the slots.
        self.set_shared_slots(self.usage.shared_slots);
    }

    pub(crate) fn remove_attempt(&mut self, attempt: AttemptId, request: &ResourceRequest) {
        self.attempts.remove(&attempt);
        let was_dedicated = self.dedicated_attempts.remove(&attempt);
        if was_dedicated || self.queue_len == 0 {
            self.usage.remove(request);
        } else {
            self.queue_len -= 1;
        }
    }

    /// Gives the attempts that are not dedicated up to `max_slots` slots, and queues the rest of them.
    pub(crate) fn set_shared_slots(&mut self, max_slots: u32) {
        let attempt_count = self.usage.shared_slots + self.queue_len;
        let dedicated_slots = self.usage.slots - self.usage.shared_slots;
        let available_slots = self.slots_with_core(&self.usage).saturating_sub(dedicated_slots);
        self.usage.set_shared_slots(max_slots.min(available_slots).min(attempt_count));
        self.queue_len = attempt_count - self.usage.shared_slots;
    }

    /// Returns the limit that the agent needs to keep its queue in the shared slots.
    pub(crate) fn slot_limit(&self) -> Option<SlotLimit> {
        let shared_slots = self.usage.shared_slots;
        let needs_limit = self.queue_len > 0 && shared_slots < self.usable_slots;
        if !needs_limit {
            return None;
        }
        Some(SlotLimit { shared_slots, dedicated_attempts: self.dedicated_attempts.iter().copied().collect() })
    }

    /// Returns the number of assigned attempts that need a slot, whether running or queued.
    pub(crate) fn assigned_count(&self) -> u32 {
        self.attempts.len() as u32 - self.usage.slotless_attempt_count
    }

    /// Returns the number of slots that have a core, which replicas and attempts with several cores reduce. One always
    /// remains, so that a service cannot block the tasks that use it.
    fn slots_with_core(&self, usage: &ResourceUsage) -> u32 {
        let extra_cores = usage.cores - usage.slots;
        self.capacity.usable_cores().saturating_sub(extra_cores).clamp(1, self.usable_slots)
    }

    pub(crate) fn free_slots(&self) -> u32 {
        self.slots_with_core(&self.usage).saturating_sub(self.usage.slots)
    }

    /// Returns the number of queued attempts that are not being recalled.
    pub(crate) fn unrecalled_queue_len(&self) -> u32 {
        self.queue_len.saturating_sub(self.pending_recalls)
    }

    /// Returns the worker's memory per slot.
    pub(crate) fn slot_memory_bytes(&self) -> u64 {
        self.capacity.memory_bytes / u64::from(self.capacity.slots)
    }

    /// Returns true if the worker's queue is shorter than `max_queued`, than `max_queued_per_slot` for each shared slot,
    /// and than the larger of [`MAX_QUEUED_ATTEMPTS`] and the number of those slots.
    pub(crate) fn has_space_in_queue(&self, max_queued: u32, max_queued_per_slot: u32) -> bool {
        let slots = self.usage.shared_slots;
        let queue_limit = slots.saturating_mul(max_queued_per_slot).min(MAX_QUEUED_ATTEMPTS.max(slots));
        // Adopted attempts that have exited count too, because the agent still holds them.
        self.assigned_count() < self.usage.slots + max_queued.min(queue_limit)
    }

    /// Returns true if a slot and the requested resources are free under this usage.
    pub(crate) fn has_room(&self, usage: &ResourceUsage, request: &ResourceRequest) -> bool {
        usage.slots < self.slots_with_core(usage) && self.has_free_resources(usage, request)
    }

    /// Like [`Self::has_room`], but slots are not checked.
    pub(crate) fn has_free_resources(&self, usage: &ResourceUsage, request: &ResourceRequest) -> bool {
        let capacity = &self.capacity;
        let has_cores = request.cpus == 0 || usage.cores.saturating_add(request.cpus) <= capacity.usable_cores();
        let has_resource = |name: &str, quantity: u32| {
            quantity == 0 || usage.resource_quantity(name).saturating_add(quantity) <= capacity.resource_quantity(name)
        };
        has_cores
            && self.has_free_gpus(usage, request)
            && request.memory_bytes <= capacity.memory_bytes.saturating_sub(usage.memory_bytes)
            && request.resources.iter().all(|(name, &quantity)| has_resource(name, quantity))
    }

    pub(crate) fn has_free_gpus(&self, usage: &ResourceUsage, request: &ResourceRequest) -> bool {
        let available_gpus = self.capacity.gpus.unwrap_or(0).saturating_sub(self.occupied_gpus.0);
        request.gpu_thousandths == 0
            || usage.gpu_units + request.gpu_units() <= UNITS_PER_GPU * u64::from(available_gpus)
    }

    /// Returns the additional cores and bytes of memory that the worker would need to run the request now.
    pub(crate) fn shortfall(&self, request: &ResourceRequest) -> (u32, u64) {
        let cores = self.usage.cores.saturating_add(request.cpus).saturating_sub(self.capacity.usable_cores());
        let memory_bytes =
            self.usage.memory_bytes.saturating_add(request.memory_bytes).saturating_sub(self.capacity.memory_bytes);
        (cores, memory_bytes)
    }
}

/// An attempt that is assigned to a worker.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AssignedAttempt {
    pub(crate) task: TaskId,
    pub(crate) worker: WorkerId,
    pub(crate) phase: AttemptPhase,
    /// The attempt's own limits, or `None` if it has those of its job.
    pub(crate) limits: Option<AttemptLimits>,
    /// Time at which the attempt got a free slot, if it counts toward [`Worker::slot_idle_time`].
    pub(crate) slot_free_at: Option<Timestamp>,
    /// Time at which the worker reported the attempt as started.
    pub(crate) started_at: Option<Timestamp>,
    /// Time for which the attempt has been running while the manager's machine was asleep, and its clock had stopped.
    pub(crate) uncounted_time: Duration,
    /// Whether the attempt had already exited when it was adopted from a previous manager, so that only its outcome is
    /// outstanding. It uses none of the worker's resources.
    pub(crate) has_exited: bool,
    /// Whether the worker has reported that the attempt has stopped running, and that its result is on the way.
    pub(crate) is_sending_result: bool,
}

impl AssignedAttempt {
    /// Describes the attempt as of `now`, if it is running.
    pub(crate) fn as_running(&self, attempt: AttemptId, host: HostId, now: Timestamp) -> Option<StartedAttempt> {
        if self.phase != AttemptPhase::Running {
            return None;
        }
        let elapsed = now.since(self.started_at?) + self.uncounted_time;
        Some(StartedAttempt { task: self.task, attempt, host, elapsed })
    }
}

/// The last known state of an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AttemptPhase {
    /// The attempt was sent to its worker.
    Scheduled,
    /// The attempt is being recalled, and the worker has not answered yet.
    Recalling,
    /// The worker has reported the attempt as started.
    Running,
    /// The attempt was adopted while it was being stopped or after it had exited. The worker will report the outcome.
    Stopping,
    /// The attempt is being cancelled, and its outcome will be ignored.
    Cancelling,
}

impl AttemptPhase {
    /// Returns true if the attempt's outcome can still affect its task.
    pub(crate) fn is_live(self) -> bool {
        self != Self::Cancelling
    }
}
