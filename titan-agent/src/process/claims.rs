//! Counts the resources that the agent's task processes hold, including those of idle persistent workers.
//!
//! The manager counts only running attempts, and never exceeds a host's capacity with them. Any excess is therefore
//! held by idle workers. GPUs are not counted, because an attempt waits for particular devices.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use titan_platform::sync::lock;
use titan_proto::command::{CommandJob, HostResources};

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum ResourceKind {
    Slots,
    Cores,
    MemoryBytes,
    Custom(String),
}

/// The claims on one host, and its capacity.
#[derive(Debug, Default)]
pub(super) struct ClaimCounter {
    claimed: Mutex<BTreeMap<ResourceKind, u64>>,
    capacity: Mutex<BTreeMap<ResourceKind, u64>>,
}

/// The resources that one process holds. They are released on drop.
#[derive(Debug)]
pub(super) struct ResourceClaim {
    counter: Arc<ClaimCounter>,
    amounts: Vec<(ResourceKind, u64)>,
}

impl ClaimCounter {
    pub(super) fn set_slots(&self, slots: u32) {
        lock(&self.capacity).insert(ResourceKind::Slots, slots.into());
    }

    pub(super) fn set_resources(&self, resources: HostResources) {
        let mut capacity = lock(&self.capacity);
        capacity.insert(ResourceKind::Cores, resources.cores.into());
        capacity.insert(ResourceKind::MemoryBytes, resources.memory_bytes);
        for (name, quantity) in resources.custom {
            capacity.insert(ResourceKind::Custom(name), quantity.into());
        }
    }

    /// Claims what one process of a job needs, even if that exceeds the capacity.
    pub(super) fn claim(self: &Arc<Self>, job: &CommandJob) -> ResourceClaim {
        let mut amounts = vec![
            (ResourceKind::Slots, job.service.is_none().into()),
            (ResourceKind::Cores, job.cpus.into()),
            (ResourceKind::MemoryBytes, job.memory_bytes),
        ];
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
        let (claimed, capacity) = (lock(&self.counter.claimed), lock(&self.counter.capacity));
        let limit = |kind| match kind {
            // More slots than cores is deliberate oversubscription, for the manager too.
            &ResourceKind::Cores => capacity.get(kind).max(capacity.get(&ResourceKind::Slots)),
            _ => capacity.get(kind),
        };
        let is_scarce = |kind| limit(kind).is_some_and(|limit| claimed[kind] > *limit);
        self.amounts.iter().filter(|(kind, _)| is_scarce(kind)).count()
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
