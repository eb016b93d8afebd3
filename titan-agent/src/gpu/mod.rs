//! Assigns GPUs to tasks, whole or in fractions, and skips those that other processes occupy.
//!
//! The manager only counts devices. Which ones a task may use depends on its environment, so the agent has the last word: a
//! task waits here if other tasks hold the devices, and returns to the manager's queue if other processes do.

pub mod detect;
mod device;
mod mig;
#[cfg(test)]
mod tests;
mod visibility;

use std::io;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use titan_collections::{SortedMap, SortedSet};
use titan_platform::sync::lock;
use titan_proto::command::WHOLE_GPU;
use titan_proto::message::{Fault, GpuStatus, Outcome};

use detect::{Device, Inventory};
use visibility::{Allowed, Variables, canonical};

/// Time between two queries while nothing starts.
const MONITOR_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum age of the query on which an assignment rests.
const MAX_SURVEY_AGE: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time for which a task waits on this host for an occupied device. By then the manager has a newer status.
const OCCUPIED_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of devices that a status names.
const MAX_NAMED: usize = 8;

/// The GPUs of an agent.
#[derive(Debug, Default)]
pub(crate) struct Gpus {
    declared: OnceLock<u32>,
    survey: Mutex<Option<(Instant, Arc<Survey>)>>,
    /// The thousandths that tasks hold, by canonical name.
    held: Mutex<SortedMap<String, u32>>,
}

/// The result of a query.
#[derive(Debug, Default)]
struct Survey {
    inventory: Inventory,
    /// What occupies a device, by canonical name.
    occupied: SortedMap<String, String>,
}

/// What a task asks for.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Wish {
    pub(crate) thousandths: u32,
    pub(crate) skips_occupied: bool,
}

/// Devices that a task holds until this is dropped.
#[derive(Debug)]
pub(crate) struct Assignment {
    gpus: Arc<Gpus>,
    devices: Vec<String>,
    thousandths_each: u32,
    pub(crate) variables: Vec<(&'static str, String)>,
}

impl Gpus {
    pub(crate) fn declare(&self, count: Option<u32>) {
        if let Some(count) = count {
            self.declared.get_or_init(|| count);
        }
    }

    /// Starts a thread that passes each new status to `report`, as long as that returns true.
    pub(crate) fn monitor(self: &Arc<Self>, report: impl Fn(GpuStatus) -> bool + Send + 'static) -> io::Result<()> {
        let gpus = Arc::clone(self);
        let monitor = move || {
            let mut last = None;
            loop {
                let survey = gpus.survey();
                let status = gpus.status(&survey, &|name| std::env::var(name).ok());
                if (last.replace(status.clone()).as_ref() != Some(&status) && !report(status))
                    || !survey.inventory.has_tool
                {
                    return;
                }
                thread::sleep(MONITOR_INTERVAL);
            }
        };
        thread::Builder::new().name("gpus".to_owned()).spawn(monitor).map(drop)
    }

    fn status(&self, survey: &Survey, variables: Variables<'_>) -> GpuStatus {
        let allowed = Allowed::of(&survey.inventory, self.declared.get().copied(), variables);
        let held = lock(&self.held);
        // The manager already counts the devices that tasks hold.
        let free =
            allowed.ids.iter().map(|id| canonical(&survey.inventory, id)).filter(|name| !held.contains_key(name));
        let reasons: Vec<String> =
            free.filter_map(|name| Some(format!("GPU {name} {}", survey.occupied.get(&name)?))).collect();
        let reason = reasons[..reasons.len().min(MAX_NAMED)].join(", ");
        GpuStatus { total: allowed.ids.len() as u32, occupied: reasons.len() as u32, reason }
    }

    fn survey(&self) -> Arc<Survey> {
        let mut last = lock(&self.survey);
        if let Some((_, survey)) =
            last.as_ref().filter(|(at, it)| at.elapsed() < MAX_SURVEY_AGE || !it.inventory.has_tool)
        {
            return Arc::clone(survey);
        }
        let mut held: SortedSet<String> = lock(&self.held).keys().cloned().collect();
        let output = Command::new("/bin/sh").args(["-c", detect::SCRIPT]).stdin(Stdio::null()).output();
        let inventory =
            Inventory::parse(String::from_utf8_lossy(&output.map(|it| it.stdout).unwrap_or_default()).lines());
        held.extend(lock(&self.held).keys().cloned());
        let own = titan_platform::tree::descendants(rustix::process::getpid());
        let own: SortedSet<i32> = own.into_iter().flatten().map(rustix::process::Pid::as_raw_pid).collect();
        Arc::clone(&last.insert((Instant::now(), Arc::new(Survey::of(inventory, &own, &held)))).1)
    }

    /// Waits for devices. The error is the attempt's outcome.
    pub(crate) fn assign(
        self: &Arc<Self>,
        wish: Wish,
        variables: Variables<'_>,
        host: &str,
        is_stopped: impl Fn() -> bool,
    ) -> Result<Assignment, Outcome> {
        let started = Instant::now();
        while !is_stopped() {
            let survey = self.survey();
            let allowed = Allowed::of(&survey.inventory, self.declared.get().copied(), variables);
            let needed = wish.thousandths.div_ceil(WHOLE_GPU) as usize;
            let available = allowed.ids.len();
            if available < needed {
                return Err(Outcome::failed_by_host(format!(
                    "the task needs {needed} of the GPUs of {host}, but its environment allows {available} (see CUDA_VISIBLE_DEVICES)"
                )));
            }
            if let Some(assignment) = self.try_assign(wish, &survey, &allowed, variables) {
                return Ok(assignment);
            }
            let occupant =
                |id: &String| Some(format!("GPU {id} {}", survey.occupied.get(&canonical(&survey.inventory, id))?));
            if let Some(reason) = allowed
                .ids
                .iter()
                .find_map(occupant)
                .filter(|_| wish.skips_occupied && started.elapsed() > OCCUPIED_TIMEOUT)
            {
                return Err(Outcome::Failed { reason, fault: Fault::Busy, result: None });
            }
            thread::sleep(POLL_INTERVAL);
        }
        Err(Outcome::Cancelled)
    }

    /// A fraction goes to the fullest device that has room, which keeps whole devices free.
    fn try_assign(
        self: &Arc<Self>,
        wish: Wish,
        survey: &Survey,
        allowed: &Allowed,
        variables: Variables<'_>,
    ) -> Option<Assignment> {
        let count = wish.thousandths.div_ceil(WHOLE_GPU) as usize;
        let thousandths_each = wish.thousandths.min(WHOLE_GPU);
        let mut held = lock(&self.held);
        let used = |name: &String| held.get(name).copied().unwrap_or(0);
        let mut free: Vec<(&str, String)> =
            allowed.ids.iter().map(|id| (id.as_str(), canonical(&survey.inventory, id))).collect();
        // A CUDA process cannot combine MIG instances, so a task with several devices waits for physical GPUs if there are enough.
        let is_physical = |id: &str| !id.starts_with("MIG-");
        if count > 1 && allowed.ids.iter().filter(|id| is_physical(id)).count() >= count {
            free.retain(|(id, _)| is_physical(id));
        }
        free.retain(|(_, name)| {
            used(name) + thousandths_each <= WHOLE_GPU && !(wish.skips_occupied && survey.occupied.contains_key(name))
        });
        titan_collections::sort_by_key(&mut free, |(_, name)| std::cmp::Reverse(used(name)));
        let (ids, devices): (Vec<&str>, Vec<String>) = free.get(..count)?.iter().cloned().unzip();
        devices.iter().for_each(|name| *held.entry(name.clone()).or_default() += thousandths_each);
        let variables = allowed.variables(&ids, wish.skips_occupied, variables);
        Some(Assignment { gpus: Arc::clone(self), devices, thousandths_each, variables })
    }
}

impl Survey {
    /// `own` are the agent's processes, and `held` the devices that its tasks held during the query.
    fn of(inventory: Inventory, own: &SortedSet<i32>, held: &SortedSet<String>) -> Self {
        let occupant = |device: &Device| {
            let is_held = held.contains(&device.id());
            // In a container, the agent's own processes are listed under IDs that do not exist there.
            let may_be_own = |pid: &i32| own.contains(pid) || (is_held && !titan_platform::machine::has_process(*pid));
            match device.jobs().find(|(pid, _)| !may_be_own(pid)) {
                Some((pid, name)) => Some(format!("is used by {name} (pid {pid})")),
                None if device.has_memory_in_use() && !is_held => {
                    Some("has its memory in use by another process".to_owned())
                }
                None => None,
            }
        };
        let occupied = inventory.usable().filter_map(|device| Some((device.id(), occupant(device)?))).collect();
        Self { inventory, occupied }
    }
}

impl Drop for Assignment {
    fn drop(&mut self) {
        let mut held = lock(&self.gpus.held);
        self.devices.iter().for_each(|name| *held.entry(name.clone()).or_default() -= self.thousandths_each);
        held.retain(|_, thousandths| *thousandths > 0);
    }
}
