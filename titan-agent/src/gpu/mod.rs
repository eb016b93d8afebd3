//! Assigns entire or fractional GPUs to tasks, skipping GPUs that are *occupied*, meaning in use by processes outside
//! the agent, or reserved by another batch.
//!
//! The manager only counts devices. The agent picks them, because a task's environment determines which devices the
//! task may use. If those devices are assigned to other tasks, the task waits on this host. If they are occupied, the
//! task returns to the manager's queue.

pub mod detect;
mod device;
mod mig;
mod reservation;
#[cfg(test)]
mod tests;
mod visibility;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use titan_platform::sync::lock;
use titan_proto::command::THOUSANDTHS_PER_GPU;
use titan_proto::message::{AttemptOutcome, FailureCause, GpuStatus};

use detect::{GpuDevice, GpuInventory};
use reservation::GpuReservation;
use visibility::{AllowedGpus, EnvLookup, canonical_id};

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
    /// The assigned fraction of each device, in thousandths, keyed by [`canonical_id`].
    assigned_thousandths: Mutex<BTreeMap<String, u32>>,
    /// The reservation of each detected device in `assigned_thousandths`. Locked after that.
    reservations: Mutex<BTreeMap<String, GpuReservation>>,
}

/// The state of the host's GPUs at the time of a query.
#[derive(Debug, Default)]
struct GpuSnapshot {
    inventory: GpuInventory,
    /// Describes why each occupied device is unavailable, keyed by [`canonical_id`].
    occupancy_reasons: BTreeMap<String, String>,
}

/// A task's GPU requirement.
#[derive(Debug, Clone, Copy)]
pub(crate) struct GpuRequest {
    /// The requested amount, in thousandths of a GPU.
    pub(crate) thousandths: u32,
    /// Whether to avoid devices that processes outside Titan are using.
    pub(crate) skip_occupied: bool,
}

/// The devices assigned to a task. They are released on drop.
#[derive(Debug)]
pub(crate) struct GpuAssignment {
    allocator: Arc<GpuAllocator>,
    device_ids: Vec<String>,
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
    /// The thread exits when `report` returns false, or after the first report if no vendor tool is installed.
    pub(crate) fn spawn_monitor(
        self: &Arc<Self>,
        report: impl Fn(GpuStatus) -> bool + Send + 'static,
    ) -> io::Result<()> {
        let allocator = Arc::clone(self);
        let monitor_loop = move || {
            let mut last_status = None;
            loop {
                let snapshot = allocator.snapshot();
                let status = allocator.status(&snapshot, &|name| std::env::var(name).ok());
                if (last_status.replace(status.clone()).as_ref() != Some(&status) && !report(status))
                    || !snapshot.inventory.has_vendor_tool
                {
                    return;
                }
                thread::sleep(MONITOR_INTERVAL);
            }
        };
        thread::Builder::new().name("gpus".to_owned()).spawn(monitor_loop).map(drop)
    }

    fn status(&self, snapshot: &GpuSnapshot, get_env: EnvLookup<'_>) -> GpuStatus {
        let allowed_gpus = AllowedGpus::resolve(&snapshot.inventory, self.declared_count.get().copied(), get_env);
        let assigned_thousandths = lock(&self.assigned_thousandths);
        // Skip devices that are assigned to tasks, because the manager already accounts for them.
        let unassigned_ids = allowed_gpus
            .ids
            .iter()
            .map(|id| canonical_id(&snapshot.inventory, id))
            .filter(|device_id| !assigned_thousandths.contains_key(device_id));
        let reasons: Vec<String> = unassigned_ids
            .filter_map(|device_id| Some(format!("GPU {device_id} {}", snapshot.occupancy_reasons.get(&device_id)?)))
            .collect();
        let reason = reasons[..reasons.len().min(MAX_REPORTED_DEVICES)].join(", ");
        GpuStatus { total: allowed_gpus.ids.len() as u32, occupied: reasons.len() as u32, reason }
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
        let mut assigned_ids: BTreeSet<String> = lock(&self.assigned_thousandths).keys().cloned().collect();
        let inventory = query_inventory(cache.as_ref().map(|(_, snapshot)| &snapshot.inventory));
        let agent_pids = titan_platform::tree::descendants(rustix::process::getpid());
        let agent_pids: BTreeSet<i32> =
            agent_pids.into_iter().flatten().map(rustix::process::Pid::as_raw_pid).collect();
        // While this is locked, any other reservation belongs to another agent.
        let assigned_thousandths = lock(&self.assigned_thousandths);
        assigned_ids.extend(assigned_thousandths.keys().cloned());
        Arc::clone(&cache.insert((Instant::now(), Arc::new(GpuSnapshot::new(inventory, &agent_pids, &assigned_ids)))).1)
    }

    /// Blocks until the requested devices are free, and assigns them.
    ///
    /// On failure or cancellation, returns the outcome to report for the attempt.
    pub(crate) fn assign(
        self: &Arc<Self>,
        request: GpuRequest,
        get_env: EnvLookup<'_>,
        host_name: &str,
        is_stop_requested: impl Fn() -> bool,
    ) -> Result<GpuAssignment, AttemptOutcome> {
        let started = Instant::now();
        while !is_stop_requested() {
            let snapshot = self.snapshot();
            let allowed_gpus = AllowedGpus::resolve(&snapshot.inventory, self.declared_count.get().copied(), get_env);
            let required_count = request.thousandths.div_ceil(THOUSANDTHS_PER_GPU) as usize;
            let allowed_count = allowed_gpus.ids.len();
            if allowed_count < required_count {
                return Err(AttemptOutcome::host_unsuitable(format!(
                    "the task needs {required_count} of the GPUs of {host_name}, but its environment allows {allowed_count} (see CUDA_VISIBLE_DEVICES)"
                )));
            }
            if let Some(assignment) = self.try_assign(request, &snapshot, &allowed_gpus, get_env) {
                return Ok(assignment);
            }
            let describe_occupancy = |id: &String| {
                Some(format!("GPU {id} {}", snapshot.occupancy_reasons.get(&canonical_id(&snapshot.inventory, id))?))
            };
            if let Some(reason) = allowed_gpus
                .ids
                .iter()
                .find_map(describe_occupancy)
                .filter(|_| request.skip_occupied && started.elapsed() > OCCUPIED_TIMEOUT)
            {
                return Err(AttemptOutcome::Failed { reason, cause: FailureCause::GpuBusy, result: None });
            }
            thread::sleep(POLL_INTERVAL);
        }
        Err(AttemptOutcome::Cancelled)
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
        let mut assigned_thousandths = lock(&self.assigned_thousandths);
        let used_thousandths = |device_id: &String| assigned_thousandths.get(device_id).copied().unwrap_or(0);
        // Each candidate is a device's ID as the task's environment spells it, and the device's canonical ID.
        let mut candidates: Vec<(&str, String)> =
            allowed_gpus.ids.iter().map(|id| (id.as_str(), canonical_id(&snapshot.inventory, id))).collect();
        // A CUDA process cannot combine MIG instances (partitions of a physical GPU). A multi-GPU task therefore waits
        // for physical GPUs, if it is allowed to use enough of them.
        let is_physical = |id: &str| !id.starts_with("MIG-");
        if required_count > 1 && allowed_gpus.ids.iter().filter(|id| is_physical(id)).count() >= required_count {
            candidates.retain(|(id, _)| is_physical(id));
        }
        candidates.retain(|(_, device_id)| {
            used_thousandths(device_id) + thousandths_per_device <= THOUSANDTHS_PER_GPU
                && !(request.skip_occupied && snapshot.occupancy_reasons.contains_key(device_id))
        });
        candidates.sort_by_cached_key(|(_, device_id)| std::cmp::Reverse(used_thousandths(device_id)));
        let mut reservations = lock(&self.reservations);
        let mut new_reservations = Vec::new();
        let try_reserve = |(_, device_id): &(&str, String)| {
            let device = snapshot.inventory.usable_devices().find(|device| device.id() == *device_id);
            let Some(device) = device.filter(|_| !reservations.contains_key(device_id)) else { return true };
            GpuReservation::try_acquire(device)
                .map(|reservation| new_reservations.push((device_id.clone(), reservation)))
                .is_some()
        };
        let (visible_ids, device_ids): (Vec<&str>, Vec<String>) =
            candidates.into_iter().filter(try_reserve).take(required_count).unzip();
        if device_ids.len() < required_count {
            return None;
        }
        reservations.extend(new_reservations);
        device_ids.iter().for_each(|device_id| {
            *assigned_thousandths.entry(device_id.clone()).or_default() += thousandths_per_device;
        });
        let env_vars = allowed_gpus.visibility_env_vars(&visible_ids, request.skip_occupied, get_env);
        Some(GpuAssignment { allocator: Arc::clone(self), device_ids, thousandths_per_device, env_vars })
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
            Some(previous) if inventory.has_failed_query && inventory.devices.len() < previous.devices.len() => {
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
    fn new(inventory: GpuInventory, agent_pids: &BTreeSet<i32>, assigned_ids: &BTreeSet<String>) -> Self {
        let describe_occupancy = |device: &GpuDevice| {
            let is_assigned = assigned_ids.contains(&device.id());
            // If the agent runs in a container, the GPU tool reports the agent's processes under their PIDs outside the
            // container. Those PIDs do not exist inside it.
            let may_belong_to_agent =
                |pid: &i32| agent_pids.contains(pid) || (is_assigned && !titan_platform::machine::process_exists(*pid));
            match device.user_processes().find(|(pid, _)| !may_belong_to_agent(pid)) {
                Some((pid, name)) => Some(format!("is used by {name} (pid {pid})")),
                None if device.exceeds_idle_memory() && !is_assigned => {
                    Some("has its memory in use by another process".to_owned())
                }
                None if !is_assigned && GpuReservation::exists(device) => {
                    Some("is reserved by another batch".to_owned())
                }
                None => None,
            }
        };
        let occupancy_reasons =
            inventory.usable_devices().filter_map(|device| Some((device.id(), describe_occupancy(device)?))).collect();
        Self { inventory, occupancy_reasons }
    }
}

impl Drop for GpuAssignment {
    fn drop(&mut self) {
        let mut assigned_thousandths = lock(&self.allocator.assigned_thousandths);
        self.device_ids.iter().for_each(|device_id| {
            *assigned_thousandths.entry(device_id.clone()).or_default() -= self.thousandths_per_device;
        });
        assigned_thousandths.retain(|_, thousandths| *thousandths > 0);
        lock(&self.allocator.reservations).retain(|device_id, _| assigned_thousandths.contains_key(device_id));
    }
}
