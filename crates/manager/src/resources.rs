//! Accounts for the slots, cores, memory, GPUs and custom resources that attempts use.

use std::collections::BTreeMap;

use titan_proto::command::{GPU_RESOURCE, THOUSANDTHS_PER_GPU};

use crate::event::{LabelConstraint, ResourceRequest, WorkerCapacity};

/// Number of fixed-point units that make up one GPU. It is large enough that rounding never admits an extra task.
pub(crate) const UNITS_PER_GPU: u64 = 1 << 30;

/// The resources that a worker's attempts use.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ResourceUsage {
    /// Number of occupied slots.
    pub(crate) slots: u32,
    /// Number of those slots whose attempts [need only a slot](ResourceRequest::needs_only_slot).
    pub(crate) shared_slots: u32,
    /// Sum of the requested cores. An attempt that occupies a slot counts as at least one core.
    pub(crate) cores: u32,
    pub(crate) memory_bytes: u64,
    /// Quantities of custom resources, by name. Entries are removed when they reach zero.
    pub(crate) resources: BTreeMap<String, u32>,
    /// GPUs in use, in fixed point with [`UNITS_PER_GPU`].
    pub(crate) gpu_units: u64,
    /// Number of attempts that do not occupy a slot.
    pub(crate) slotless_attempt_count: u32,
}

impl ResourceUsage {
    pub(crate) fn add(&mut self, request: &ResourceRequest) {
        self.slots += u32::from(!request.is_slotless);
        self.cores += request.cores();
        self.memory_bytes += request.memory_bytes;
        self.gpu_units += request.gpu_units();
        self.shared_slots += u32::from(request.needs_only_slot());
        self.slotless_attempt_count += u32::from(request.is_slotless);
        for (name, quantity) in request.resources.iter().filter(|(_, quantity)| **quantity > 0) {
            *self.resources.entry(name.clone()).or_default() += quantity;
        }
    }

    pub(crate) fn remove(&mut self, request: &ResourceRequest) {
        self.slots -= u32::from(!request.is_slotless);
        self.cores -= request.cores();
        self.memory_bytes -= request.memory_bytes;
        self.gpu_units -= request.gpu_units();
        self.shared_slots -= u32::from(request.needs_only_slot());
        self.slotless_attempt_count -= u32::from(request.is_slotless);
        for (name, quantity) in request.resources.iter().filter(|(_, quantity)| **quantity > 0) {
            let in_use = self.resources.get_mut(name).expect("a released resource was acquired earlier");
            *in_use -= quantity;
            if *in_use == 0 {
                self.resources.remove(name);
            }
        }
    }

    /// Changes the number of shared slots, each of which has one core.
    pub(crate) fn set_shared_slots(&mut self, count: u32) {
        self.slots = self.slots - self.shared_slots + count;
        self.cores = self.cores - self.shared_slots + count;
        self.shared_slots = count;
    }

    pub(crate) fn resource_quantity(&self, resource: &str) -> u32 {
        self.resources.get(resource).copied().unwrap_or(0)
    }
}

impl ResourceRequest {
    /// Returns the number of cores that one attempt counts as using.
    pub(crate) fn cores(&self) -> u32 {
        self.cpus.max(u32::from(!self.is_slotless))
    }

    /// Returns the GPU units that one attempt uses.
    ///
    /// A fractional request cannot span devices, so it is rounded up to `1/n` of a GPU. For example, only two requests
    /// for 0.4 GPUs fit on one device, so each counts as 0.5.
    pub(crate) fn gpu_units(&self) -> u64 {
        match self.gpu_thousandths {
            // GPUs may also be requested as a custom resource.
            0 => UNITS_PER_GPU * u64::from(self.resources.get(GPU_RESOURCE).copied().unwrap_or(0)),
            fraction @ ..THOUSANDTHS_PER_GPU => UNITS_PER_GPU / u64::from(THOUSANDTHS_PER_GPU / fraction),
            thousandths => UNITS_PER_GPU * u64::from(thousandths.div_ceil(THOUSANDTHS_PER_GPU)),
        }
    }

    /// Returns true if the request is for a slot with one core, and nothing else. Only such tasks are queued on a
    /// worker, because its agent counts only slots.
    pub(crate) fn needs_only_slot(&self) -> bool {
        !self.is_slotless
            && self.cpus <= 1
            && self.memory_bytes == 0
            && self.gpu_thousandths == 0
            && self.resources.values().all(|&quantity| quantity == 0)
    }
}

impl WorkerCapacity {
    /// Returns the number of cores available to tasks. Configuring more slots than cores is deliberate
    /// oversubscription, so the slot count applies in that case.
    pub(crate) fn usable_cores(&self) -> u32 {
        self.cores.max(self.slots)
    }

    pub(crate) fn resource_quantity(&self, resource: &str) -> u32 {
        self.resources.get(resource).copied().unwrap_or(0)
    }

    /// Returns a copy with a different `name` label.
    #[must_use]
    pub fn with_name(&self, name: &str) -> Self {
        let mut capacity = self.clone();
        capacity.labels.insert("name".to_owned(), name.to_owned());
        capacity
    }

    /// Returns true if the worker could satisfy the request while idle.
    pub fn satisfies(&self, request: &ResourceRequest) -> bool {
        request.cpus <= self.usable_cores()
            && request.memory_bytes <= self.memory_bytes
            && self.gpus.is_none_or(|gpus| request.gpu_thousandths.div_ceil(THOUSANDTHS_PER_GPU) <= gpus)
            && request.resources.iter().all(|(name, &quantity)| quantity <= self.resource_quantity(name))
            && request.constraints.iter().all(|constraint| self.matches_constraint(constraint))
    }

    /// Returns how many attempts with this request the worker could run at once.
    pub(crate) fn concurrency(&self, request: &ResourceRequest) -> u64 {
        if !self.satisfies(request) {
            return 0;
        }
        let gpu_units = if request.gpu_thousandths > 0 { request.gpu_units() } else { 0 };
        let built_in = [
            (self.usable_cores().into(), request.cpus.into()),
            (self.memory_bytes, request.memory_bytes),
            (UNITS_PER_GPU * u64::from(self.gpus.unwrap_or(0)), gpu_units),
        ];
        let custom =
            request.resources.iter().map(|(name, &quantity)| (self.resource_quantity(name).into(), quantity.into()));
        let limits = built_in.into_iter().chain(custom).filter_map(|(total, each)| total.checked_div(each));
        limits.fold(self.slots.into(), u64::min)
    }

    fn matches_constraint(&self, constraint: &LabelConstraint) -> bool {
        let value = self.labels.get(&constraint.label);
        let matches = value.is_some_and(|value| constraint.value.as_ref().is_none_or(|expected| expected == value));
        matches != constraint.negated
    }
}
