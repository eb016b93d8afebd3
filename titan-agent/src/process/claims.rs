//! Counts the resources that the agent's task processes hold, including those of idle persistent workers.
//!
//! The manager counts only running attempts, and never exceeds a host's capacity with them. Any excess is therefore
//! held by idle workers. GPUs are not counted, because an attempt waits for particular devices.
//!
//! An idle worker computes nothing, so it holds no cores, and no slot that another job needs. Otherwise the steps of a
//! pipeline, which take turns, would stop each other's workers all the time.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

use titan_platform::sync::lock;
use titan_proto::command::{CommandJob, HostResources};
use titan_proto::id::JobId;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum ResourceKind {
    /// The processes of one job, of which there are at most as many as slots.
    Processes(JobId),
    MemoryBytes,
    Custom(String),
}

/// The claims on one host, and its capacity.
#[derive(Debug, Default)]
pub(super) struct ClaimCounter {
    claimed: Mutex<BTreeMap<ResourceKind, u64>>,
    slots: AtomicU32,
    resources: Mutex<HostResources>,
}

/// The resources that one process holds. They are released on drop.
#[derive(Debug)]
pub(super) struct ResourceClaim {
    counter: Arc<ClaimCounter>,
    amounts: Vec<(ResourceKind, u64)>,
}

impl ClaimCounter {
    pub(super) fn slots(&self) -> u32 {
        self.slots.load(Ordering::Relaxed)
    }

    pub(super) fn set_slots(&self, slots: u32) {
        self.slots.store(slots, Ordering::Relaxed);
    }

    pub(super) fn set_resources(&self, resources: HostResources) {
        *lock(&self.resources) = resources;
    }

    fn capacity(&self, kind: &ResourceKind) -> u64 {
        match kind {
            ResourceKind::Processes(_) => self.slots().into(),
            ResourceKind::MemoryBytes => lock(&self.resources).memory_bytes,
            // A request for GPUs as a custom resource needs no declared quantity.
            ResourceKind::Custom(name) => {
                lock(&self.resources).custom.get(name).map_or(u64::MAX, |count| (*count).into())
            }
        }
    }

    /// Claims what one process of a job needs, even if that exceeds the capacity.
    pub(super) fn claim(self: &Arc<Self>, job_id: JobId, job: &CommandJob) -> ResourceClaim {
        let mut amounts = vec![(ResourceKind::Processes(job_id), 1), (ResourceKind::MemoryBytes, job.memory_bytes)];
        for (name, quantity) in &job.resources {
            amounts.push((ResourceKind::Custom(name.clone()), (*quantity).into()));
        }
        amounts.retain(|(_, amount)| *amount > 0);
        let mut claimed = lock(&self.claimed);
        for (kind, amount) in &amounts {
            *claimed.entry(kind.clone()).or_default() += amount;
        }
        ResourceClaim { counter: Arc::clone(self), amounts }
    }
}

impl ResourceClaim {
    /// Returns how many of this claim's resources are claimed beyond the host's capacity.
    pub(super) fn scarce_resource_count(&self) -> usize {
        let claimed = lock(&self.counter.claimed);
        self.amounts.iter().filter(|(kind, _)| claimed[kind] > self.counter.capacity(kind)).count()
    }
}

impl Drop for ResourceClaim {
    fn drop(&mut self) {
        let mut claimed = lock(&self.counter.claimed);
        for (kind, amount) in &self.amounts {
            *claimed.get_mut(kind).expect("the amount was added when it was claimed") -= amount;
        }
    }
}
