//! Assigns entire or fractional GPUs to tasks, skipping GPUs that are *occupied*, meaning in use by processes outside
//! the agent, or reserved by another batch.
//!
//! The manager only counts devices. The agent picks them, because a task's environment determines which devices the
//! task may use. If those devices are assigned to other tasks, the task waits on this host, and does not count as
//! started. If they are occupied, the task returns to the manager's queue.

mod amd;
pub mod detect;
mod device;
mod identity;
mod mig;
mod reservation;
#[cfg(test)]
mod tests;
mod visibility;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::ControlFlow;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use titan_platform::sync::lock;
use titan_proto::command::THOUSANDTHS_PER_GPU;
use titan_proto::message::{AttemptOutcome, FailureCause, GpuStatus};

use detect::{GpuDevice, GpuInventory};
use identity::GpuIdentity;
use reservation::{GpuReservation, SCOPE_ENV, TaskScope};
use visibility::{AllowedGpu, AllowedGpus, EnvLookup};

/// Interval at which the monitor thread queries the GPUs.
const MONITOR_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum age of a snapshot before the GPUs are queried again.
const MAX_SNAPSHOT_AGE: Duration = Duration::from_secs(1);
/// Interval at which a waiting task checks for free devices.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a task waits for an occupied device before the task is requeued. This exceeds [`MONITOR_INTERVAL`], so the
/// manager has received an updated status by then.
const OCCUPIED_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the first query is repeated while it fails. A tool that is installed without its driver fails forever.
const FIRST_QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of occupied devices that a [`GpuStatus`] lists.
const MAX_REPORTED_DEVICES: usize = 8;

/// Tracks which GPUs are assigned to the agent's tasks.
#[derive(Debug, Default)]
pub(crate) struct GpuAllocator {
    /// The number of GPUs that the host has according to the cluster file or its allocation (such as a Slurm job), if
    /// either specifies one.
    declared_count: OnceLock<u32>,
    /// The latest snapshot, and the time at which it was taken.
    cached_snapshot: Mutex<Option<(Instant, Arc<GpuSnapshot>)>>,
    assigned: Mutex<BTreeMap<GpuIdentity, GpuUsage>>,
}

/// The use of a device by the agent's tasks.
#[derive(Debug)]
struct GpuUsage {
    thousandths: u32,
    _reservation: Option<GpuReservation>,
}

/// The state of the host's GPUs at the time of a query.
#[derive(Debug, Default)]
struct GpuSnapshot {
    inventory: GpuInventory,
    /// Describes the use of each device by processes outside the agent.
    occupancy_reasons: BTreeMap<GpuIdentity, String>,
}

/// A task's GPU requirement.
#[derive(Debug, Clone, Copy)]
pub(crate) struct GpuRequest {
    /// The requested amount, in thousandths of a GPU.
    pub(crate) thousandths: u32,
    /// Whether to avoid occupied devices, and to reserve the assigned ones. If not, only this batch's tasks count.
    pub(crate) is_exclusive: bool,
}

/// The devices assigned to a task. They are released on drop.
#[derive(Debug)]
pub(crate) struct GpuAssignment {
    allocator: Arc<GpuAllocator>,
    devices: Vec<GpuIdentity>,
    /// The locks that show nested batches which devices the task holds.
    scope_locks: Vec<GpuReservation>,
    thousandths_per_device: u32,
    /// The environment variables that make only the assigned devices visible to the task.
    pub(crate) env_vars: Vec<(&'static str, String)>,
}

impl GpuAllocator {
    pub(crate) fn set_declared_count(&self, count: Option<u32>) {
        if let Some(count) = count {
            self.declared_count.get_or_init(|| count);
        }
    }

    /// Spawns a thread that calls `report` with the initial GPU status, and again whenever the status changes.
    ///
    /// The thread exits when `report` returns false, or after the first report if the host has neither a vendor tool
    /// nor declared devices.
    pub(crate) fn spawn_monitor(
        self: &Arc<Self>,
        report: impl Fn(GpuStatus) -> bool + Send + 'static,
    ) -> io::Result<()> {
        let allocator = Arc::clone(self);
        let monitor_loop = move || {
            reservation::remove_stale_locks();
            let mut last_status = None;
            loop {
                let snapshot = allocator.snapshot();
                let status = allocator.status(&snapshot, &|name| std::env::var(name).ok());
                let can_change = snapshot.inventory.has_vendor_tool || status.total > 0;
                if last_status.as_ref() != Some(&status) {
                    last_status = Some(status.clone());
                    let is_delivered = report(status);
                    if !is_delivered {
                        return;
                    }
                }
                if !can_change {
                    return;
                }
                thread::sleep(MONITOR_INTERVAL);
            }
        };
        thread::Builder::new().name("gpus".to_owned()).spawn(monitor_loop).map(drop)
    }

    fn status(&self, snapshot: &GpuSnapshot, get_env: EnvLookup<'_>) -> GpuStatus {
        let allowed_gpus = AllowedGpus::resolve(&snapshot.inventory, self.declared_count.get().copied(), get_env);
        let assigned = lock(&self.assigned);
        // Skip devices that are assigned to tasks, because the manager already accounts for them.
        let unassigned = allowed_gpus.devices.iter().filter(|gpu| !assigned.contains_key(&gpu.identity));
        let reasons: Vec<String> = unassigned.filter_map(|gpu| snapshot.describe_occupancy(gpu, &assigned)).collect();
        let reason = reasons[..reasons.len().min(MAX_REPORTED_DEVICES)].join(", ");
        GpuStatus { total: allowed_gpus.devices.len() as u32, occupied: reasons.len() as u32, reason }
    }

    /// Returns the cached snapshot if it is recent or the host has no GPU tool to query. Otherwise, queries the GPUs.
    fn snapshot(&self) -> Arc<GpuSnapshot> {
        let mut cache = lock(&self.cached_snapshot);
        if let Some((_, snapshot)) = cache.as_ref().filter(|(queried_at, snapshot)| {
            queried_at.elapsed() < MAX_SNAPSHOT_AGE || !snapshot.inventory.has_vendor_tool
        }) {
            return Arc::clone(snapshot);
        }
        // A task may start or finish during the query, so record the assigned devices both before and after it.
        let mut assigned_ids: BTreeSet<GpuIdentity> = lock(&self.assigned).keys().cloned().collect();
        let inventory = query_inventory(cache.as_ref().map(|(_, snapshot)| &snapshot.inventory));
        let agent_pids = titan_platform::tree::descendants(rustix::process::getpid());
        let agent_pids: BTreeSet<i32> =
            agent_pids.into_iter().flatten().map(rustix::process::Pid::as_raw_pid).collect();
        assigned_ids.extend(lock(&self.assigned).keys().cloned());
        Arc::clone(&cache.insert((Instant::now(), Arc::new(GpuSnapshot::new(inventory, &agent_pids, &assigned_ids)))).1)
    }

    /// Blocks until the requested devices are free, and assigns them. Calls `on_busy` before each wait, which may free
    /// a device or cancel the request.
    ///
    /// On failure or cancellation, returns the outcome to report for the attempt.
    pub(crate) fn assign(
        self: &Arc<Self>,
        request: GpuRequest,
        get_env: EnvLookup<'_>,
        host_name: &str,
        mut on_busy: impl FnMut() -> ControlFlow<()>,
    ) -> Result<GpuAssignment, AttemptOutcome> {
        let started = Instant::now();
        loop {
            let snapshot = self.snapshot();
            let allowed_gpus = AllowedGpus::resolve(&snapshot.inventory, self.declared_count.get().copied(), get_env);
            let required_count = request.thousandths.div_ceil(THOUSANDTHS_PER_GPU) as usize;
            let allowed_count = allowed_gpus.devices.len();
            if allowed_count < required_count {
                return Err(AttemptOutcome::host_unsuitable(format!(
                    "the task needs {required_count} of the GPUs of {host_name}, but its environment allows {allowed_count} (see CUDA_VISIBLE_DEVICES)"
                )));
            }
            if let Some(assignment) = self.try_assign(request, &snapshot, &allowed_gpus, get_env) {
                return Ok(assignment);
            }
            let describe_occupancy = |gpu| snapshot.describe_occupancy(gpu, &lock(&self.assigned));
            if request.is_exclusive
                && started.elapsed() > OCCUPIED_TIMEOUT
                && let Some(reason) = allowed_gpus.devices.iter().find_map(describe_occupancy)
            {
                return Err(AttemptOutcome::without_result(FailureCause::GpuBusy, reason));
            }
            if on_busy().is_break() {
                return Err(AttemptOutcome::Cancelled);
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Assigns devices if enough of them are free.
    ///
    /// A fractional request goes to the fullest device that can still hold it, which leaves other devices entirely
    /// free.
    fn try_assign(
        self: &Arc<Self>,
        request: GpuRequest,
        snapshot: &GpuSnapshot,
        allowed_gpus: &AllowedGpus,
        get_env: EnvLookup<'_>,
    ) -> Option<GpuAssignment> {
        let required_count = request.thousandths.div_ceil(THOUSANDTHS_PER_GPU) as usize;
        let thousandths_per_device = request.thousandths.min(THOUSANDTHS_PER_GPU);
        let mut assigned = lock(&self.assigned);
        let used_thousandths = |gpu: &AllowedGpu| assigned.get(&gpu.identity).map_or(0, |usage| usage.thousandths);
        let mut candidates: Vec<&AllowedGpu> = allowed_gpus.devices.iter().collect();
        // A CUDA process cannot combine MIG instances (partitions of a physical GPU). A multi-GPU task therefore waits
        // for physical GPUs, if it is allowed to use enough of them.
        let is_physical = |gpu: &&AllowedGpu| !gpu.selector.starts_with("MIG-");
        if required_count > 1 && allowed_gpus.devices.iter().filter(is_physical).count() >= required_count {
            candidates.retain(is_physical);
        }
        candidates.retain(|gpu| used_thousandths(gpu) + thousandths_per_device <= THOUSANDTHS_PER_GPU);
        if request.is_exclusive {
            candidates.retain(|gpu| snapshot.outside_use(gpu).is_none());
        }
        candidates.sort_by_key(|gpu| std::cmp::Reverse(used_thousandths(gpu)));
        let mut candidates = candidates.into_iter();
        let mut chosen = Vec::new();
        while chosen.len() < required_count {
            let gpu = candidates.next()?;
            if !request.is_exclusive || assigned.contains_key(&gpu.identity) {
                chosen.push((gpu, None));
            } else if let Some(reservation) = GpuReservation::try_acquire(&gpu.lock_name()) {
                chosen.push((gpu, Some(reservation)));
            }
        }
        let (selectors, devices): (Vec<&str>, Vec<GpuIdentity>) =
            chosen.iter().map(|(gpu, _)| (gpu.selector.as_str(), gpu.identity.clone())).unzip();
        let scope = TaskScope::unique();
        let scope_locks = devices.iter().map(|device| scope.add(device)).collect::<Option<_>>()?;
        for (gpu, reservation) in chosen {
            let usage =
                assigned.entry(gpu.identity.clone()).or_insert(GpuUsage { thousandths: 0, _reservation: reservation });
            usage.thousandths += thousandths_per_device;
        }
        let mut env_vars = allowed_gpus.visibility_env_vars(&selectors, request.is_exclusive, get_env);
        env_vars.push((SCOPE_ENV, scope.0));
        Some(GpuAssignment { allocator: Arc::clone(self), devices, scope_locks, thousandths_per_device, env_vars })
    }
}

/// Queries the vendor tools. A failed query shows nothing about the devices, so the `previous` inventory then stands.
/// The first query is repeated instead.
fn query_inventory(previous: Option<&GpuInventory>) -> GpuInventory {
    let started = Instant::now();
    loop {
        let output = Command::new("/bin/sh").args(["-c", detect::DETECTION_SCRIPT]).stdin(Stdio::null()).output();
        let inventory = match output {
            Ok(output) => GpuInventory::parse(String::from_utf8_lossy(&output.stdout).lines()),
            // The host is out of processes or memory, so it is not known yet whether it has a tool.
            Err(_) => GpuInventory { has_vendor_tool: true, has_failed_query: true, ..GpuInventory::default() },
        };
        match previous {
            Some(previous) if inventory.has_failed_query && inventory.is_less_complete_than(previous) => {
                return previous.clone();
            }
            None if inventory.has_failed_query
                && inventory.devices.is_empty()
                && started.elapsed() < FIRST_QUERY_TIMEOUT =>
            {
                thread::sleep(MAX_SNAPSHOT_AGE);
            }
            _ => return inventory,
        }
    }
}

impl GpuSnapshot {
    /// Determines which devices are occupied by processes outside the agent.
    ///
    /// `assigned_ids` lists the devices that were assigned to tasks while the query ran.
    fn new(inventory: GpuInventory, agent_pids: &BTreeSet<i32>, assigned_ids: &BTreeSet<GpuIdentity>) -> Self {
        let describe_occupancy = |device: &GpuDevice| {
            let is_assigned = assigned_ids.contains(&GpuIdentity::of_device(device));
            // If the agent runs in a container, the GPU tool reports the agent's processes under their PIDs outside the
            // container. Those PIDs do not exist inside it.
            let may_belong_to_agent =
                |pid: &i32| agent_pids.contains(pid) || (is_assigned && !titan_platform::machine::process_exists(*pid));
            match device.user_processes().find(|(pid, _)| !may_belong_to_agent(pid)) {
                Some((pid, name)) => Some(format!("is used by {name} (pid {pid})")),
                None if device.exceeds_idle_memory() && !is_assigned => {
                    Some("has its memory in use by another process".to_owned())
                }
                None => None,
            }
        };
        let occupancy_reasons = inventory
            .usable_devices()
            .filter_map(|device| Some((GpuIdentity::of_device(device), describe_occupancy(device)?)))
            .collect();
        Self { inventory, occupancy_reasons }
    }

    /// Describes the use of a device by processes outside the agent. They do not count on a device of the enclosing
    /// task, because that task may be using it, and so may those that share it.
    fn outside_use(&self, gpu: &AllowedGpu) -> Option<&str> {
        if gpu.enclosing_scope.is_some() {
            return None;
        }
        self.occupancy_reasons.get(&gpu.identity).map(String::as_str)
    }

    /// Describes why a device is occupied, if it is.
    fn describe_occupancy(&self, gpu: &AllowedGpu, assigned: &BTreeMap<GpuIdentity, GpuUsage>) -> Option<String> {
        let is_reserved = !assigned.contains_key(&gpu.identity) && GpuReservation::exists(&gpu.lock_name());
        let reason = self.outside_use(gpu).or(is_reserved.then_some("is reserved by another batch"))?;
        Some(format!("GPU {} {reason}", gpu.label))
    }
}

impl Drop for GpuAssignment {
    fn drop(&mut self) {
        // Close the scope before another task can get its devices.
        self.scope_locks.clear();
        let mut assigned = lock(&self.allocator.assigned);
        for device in &self.devices {
            if let Some(usage) = assigned.get_mut(device) {
                usage.thousandths -= self.thousandths_per_device;
            }
        }
        assigned.retain(|_, usage| usage.thousandths > 0);
    }
}
