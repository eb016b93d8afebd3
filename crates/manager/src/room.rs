//! Counts the cores, memory and resources that requests take of workers. Slots are counted elsewhere.

use std::collections::BTreeMap;

use titan_proto::command::{GPU_RESOURCE, WHOLE_GPU};

use crate::event::{Capacity, Condition, Request};

/// One GPU in [`Used::gpu_units`]. It is large, so that rounding never admits an extra task.
pub(crate) const GPU_UNITS: u64 = 1 << 30;

/// Resources that the attempts of a worker take.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Used {
    /// Cores that were asked for, and one for each attempt that didn't ask.
    pub(crate) cores: u32,
    pub(crate) memory_bytes: u64,
    /// Counted resources, by name. Those with the number 0 aren't in the map.
    pub(crate) resources: BTreeMap<String, u32>,
    pub(crate) gpu_units: u64,
    /// Number of attempts that need more than a slot and one core.
    pub(crate) large: u32,
    /// Number of attempts that take no slot.
    pub(crate) beside: u32,
}

impl Used {
    pub(crate) fn add(&mut self, request: &Request) {
        self.cores += request.cores();
        self.memory_bytes += request.memory_bytes;
        self.gpu_units += request.gpu_units();
        self.large += u32::from(request.is_large());
        self.beside += u32::from(request.is_beside);
        for (name, number) in request.resources.iter().filter(|(_, number)| **number > 0) {
            *self.resources.entry(name.clone()).or_default() += number;
        }
    }

    pub(crate) fn remove(&mut self, request: &Request) {
        self.cores -= request.cores();
        self.memory_bytes -= request.memory_bytes;
        self.gpu_units -= request.gpu_units();
        self.large -= u32::from(request.is_large());
        self.beside -= u32::from(request.is_beside);
        for (name, number) in request.resources.iter().filter(|(_, number)| **number > 0) {
            let left = self.resources.get_mut(name).expect("what is given back was taken");
            *left -= number;
            if *left == 0 {
                self.resources.remove(name);
            }
        }
    }

    pub(crate) fn of(&self, resource: &str) -> u32 {
        self.resources.get(resource).copied().unwrap_or(0)
    }
}

impl Request {
    /// Returns the cores that count as used while an attempt is held.
    pub(crate) fn cores(&self) -> u32 {
        self.cpus.max(u32::from(!self.is_beside))
    }

    /// Returns the share of GPUs that an attempt takes. A fraction cannot span devices, so 0.4 counts as a half.
    pub(crate) fn gpu_units(&self) -> u64 {
        match self.gpu_thousandths {
            0 => GPU_UNITS * u64::from(self.resources.get(GPU_RESOURCE).copied().unwrap_or(0)),
            fraction @ ..WHOLE_GPU => GPU_UNITS / u64::from(WHOLE_GPU / fraction),
            multiple => GPU_UNITS * u64::from(multiple.div_ceil(WHOLE_GPU)),
        }
    }

    /// Returns true if it needs more than a slot and one core. Such a task is never queued on a worker.
    pub(crate) fn is_large(&self) -> bool {
        self.cpus > 1
            || self.memory_bytes > 0
            || self.gpu_thousandths > 0
            || self.resources.values().any(|&number| number > 0)
    }
}

impl Capacity {
    /// Returns the cores that tasks can have. If a machine was given more slots than cores, that is the number of
    /// slots, because somebody wants them used.
    pub(crate) fn most_cores(&self) -> u32 {
        self.cores.max(self.slots)
    }

    pub(crate) fn of(&self, resource: &str) -> u32 {
        self.resources.get(resource).copied().unwrap_or(0)
    }

    /// Returns the same of a worker with another name.
    #[must_use]
    pub fn of_name(&self, name: &str) -> Self {
        let mut other = self.clone();
        other.labels.insert("name".to_owned(), name.to_owned());
        other
    }

    /// Returns true if the worker could meet that request if nothing else ran.
    pub fn meets(&self, request: &Request) -> bool {
        request.cpus <= self.most_cores()
            && request.memory_bytes <= self.memory_bytes
            && self.gpus.is_none_or(|gpus| request.gpu_thousandths.div_ceil(WHOLE_GPU) <= gpus)
            && request.resources.iter().all(|(name, &number)| number <= self.of(name))
            && request.wanted.iter().all(|condition| self.holds(condition))
    }

    fn holds(&self, condition: &Condition) -> bool {
        let value = self.labels.get(&condition.label);
        let matches = value.is_some_and(|value| condition.value.as_ref().is_none_or(|wanted| wanted == value));
        matches != condition.negated
    }
}
