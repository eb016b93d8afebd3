//! Allocates the resources that a task requests in addition to its slot: cores, GPUs, custom resources and memory.
//!
//! A custom resource is a named, countable resource that the user declares. Its units are identified by indices,
//! starting at 0.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex, OnceLock};

use titan_platform::cgroup::{DelegatedCgroup, TaskCgroup};
use titan_platform::cores::CoreReservation;
use titan_platform::sync::lock;
use titan_proto::command::CommandJob;
use titan_proto::id::AttemptId;
use titan_proto::message::AttemptOutcome;

use super::environment::{TaskEnvironment, to_env_name};
use super::oom::OomDetector;
use super::tree::TaskProcessTree;
use crate::gpu::{GpuAllocator, GpuAssignment, GpuRequest};
use crate::scratch::ScratchDirs;

/// Tracks which of the host's resources are in use.
#[derive(Debug, Default)]
pub(crate) struct ResourceAllocator {
    /// The indices in use for each custom resource, keyed by resource name.
    allocated_indices: Mutex<BTreeMap<String, BTreeSet<u32>>>,
    /// The parent of all task cgroups, or `None` if cgroups are unavailable. Initialized by the first task that has a
    /// memory limit.
    parent_cgroup: OnceLock<Option<DelegatedCgroup>>,
    pub(super) oom_detector: OomDetector,
    pub(crate) gpus: Arc<GpuAllocator>,
}

/// The resources granted to one attempt. They are released on drop.
#[derive(Debug)]
pub(super) struct ResourceGrant {
    allocator: Arc<ResourceAllocator>,
    requested_core_count: u32,
    cores: CoreReservation,
    /// The name and granted indices of each custom resource.
    custom_resources: Vec<(String, Vec<u32>)>,
    gpu_assignment: Option<GpuAssignment>,
}

impl ResourceAllocator {
    /// Acquires the cores, GPUs and custom resources that `job` requests.
    ///
    /// May block until a GPU is free: the manager only counts GPUs, so it can start an attempt while the particular
    /// GPUs that the attempt's environment allows are busy. `on_busy` is called before each wait.
    pub(super) fn acquire(
        self: &Arc<Self>,
        job: &CommandJob,
        host_name: &str,
        environment: &TaskEnvironment,
        on_busy: impl FnMut() -> ControlFlow<()>,
    ) -> Result<ResourceGrant, AttemptOutcome> {
        // A job requests GPUs either with `--gpus` or as a custom resource. A custom resource applies only within
        // its batch.
        let gpu_request =
            GpuRequest { thousandths: job.required_gpu_thousandths(), is_exclusive: job.gpu_thousandths > 0 };
        let get_env = |name: &str| environment.get(name).map(|value| value.to_string_lossy().into_owned());
        let gpu_assignment = if gpu_request.thousandths > 0 {
            Some(self.gpus.assign(gpu_request, &get_env, host_name, on_busy)?)
        } else {
            None
        };
        let mut grant = self.acquire_non_gpu_resources(job);
        grant.gpu_assignment = gpu_assignment;
        Ok(grant)
    }

    /// Reserves cores, and the lowest free indices of each custom resource. The manager has already checked that enough
    /// are free.
    fn acquire_non_gpu_resources(self: &Arc<Self>, job: &CommandJob) -> ResourceGrant {
        let mut allocated_indices = lock(&self.allocated_indices);
        let mut custom_resources = Vec::new();
        for (name, count) in &job.resources {
            let used_indices = allocated_indices.entry(name.clone()).or_default();
            let indices: Vec<u32> = (0..).filter(|index| !used_indices.contains(index)).take(*count as usize).collect();
            used_indices.extend(&indices);
            custom_resources.push((name.clone(), indices));
        }
        drop(allocated_indices);
        ResourceGrant {
            allocator: Arc::clone(self),
            requested_core_count: job.cpus,
            cores: CoreReservation::reserve(job.cpus as usize),
            custom_resources,
            gpu_assignment: None,
        }
    }

    /// Creates a cgroup that limits the attempt's memory. Returns `None` if `max_bytes` is 0 or cgroups are
    /// unavailable.
    pub(super) fn create_memory_cgroup(
        &self,
        attempt: AttemptId,
        max_bytes: u64,
        scratch: &ScratchDirs,
    ) -> Option<TaskCgroup> {
        if max_bytes == 0 {
            return None;
        }
        let parent_cgroup = self.parent_cgroup.get_or_init(|| DelegatedCgroup::acquire(&scratch.id));
        parent_cgroup.as_ref()?.create_task_cgroup(&attempt.to_string(), max_bytes).ok()
    }
}

impl ResourceGrant {
    /// Sets the environment variables that describe the granted resources to the task.
    pub(super) fn set_env_vars(&self, environment: &mut TaskEnvironment) {
        if self.requested_core_count > 0 && environment.get("OMP_NUM_THREADS").is_none() {
            environment.set("OMP_NUM_THREADS", self.requested_core_count.to_string());
        }
        for (name, indices) in &self.custom_resources {
            let index_list = indices.iter().map(u32::to_string).collect::<Vec<_>>().join(",");
            environment.set(format!("TITAN_RESOURCE_{}", to_env_name(name)), index_list);
        }
        for (name, value) in self.gpu_assignment.iter().flat_map(|gpu_assignment| &gpu_assignment.env_vars) {
            environment.set(name, value);
        }
    }

    /// Pins the current thread, and the processes that it spawns, to the reserved cores.
    pub(super) fn pin_current_thread(&self) {
        self.cores.pin_current_thread();
    }

    /// Lets other tasks use the cores while a persistent worker is idle.
    pub(super) fn release_cores(&mut self) {
        self.cores.release();
    }

    /// Reserves cores for a persistent worker's next task. Moves its processes if it does not get the same ones.
    pub(super) fn reserve_cores_again(&mut self, worker: &TaskProcessTree) {
        self.cores.renew(self.requested_core_count as usize, &worker.processes);
    }
}

impl Drop for ResourceGrant {
    fn drop(&mut self) {
        let mut allocated_indices = lock(&self.allocator.allocated_indices);
        for (name, indices) in &self.custom_resources {
            if let Some(used_indices) = allocated_indices.get_mut(name) {
                used_indices.retain(|index| !indices.contains(index));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;

    use super::*;

    #[test]
    fn custom_resources_are_exclusive_until_released() {
        let allocator = Arc::new(ResourceAllocator::default());
        let job = CommandJob { resources: vec![("gpu".to_owned(), 2)], ..CommandJob::default() };
        let first = allocator.acquire_non_gpu_resources(&job);
        let second = allocator.acquire_non_gpu_resources(&job);
        assert_eq!((&first.custom_resources[0].1, &second.custom_resources[0].1), (&vec![0, 1], &vec![2, 3]));
        drop(first);
        assert_eq!(allocator.acquire_non_gpu_resources(&job).custom_resources[0].1, [0, 1]);
        let mut environment = TaskEnvironment::default();
        second.set_env_vars(&mut environment);
        assert_eq!(environment.get("TITAN_RESOURCE_GPU"), Some(OsStr::new("2,3")));
    }
}
