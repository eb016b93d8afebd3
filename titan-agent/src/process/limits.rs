//! Resources that a task asked for beside a slot: cores, counted resources and memory.

use std::sync::{Arc, Mutex, OnceLock};

use titan_collections::{SortedMap, SortedSet};
use titan_platform::cgroup::{Cgroups, TaskCgroup};
use titan_platform::cores::Cores;
use titan_platform::sync::lock;
use titan_proto::command::{CommandJob, GPU_RESOURCE, WHOLE_GPU};
use titan_proto::id::AttemptId;
use titan_proto::message::Outcome;

use super::environment::{Environment, in_capitals};
use super::exhaustion::Exhaustion;
use crate::gpu::{Assignment, Gpus, Wish};
use crate::scratch::ScratchRoot;

/// Pieces of each resource that are given out.
#[derive(Debug, Default)]
pub(crate) struct Shares {
    taken: Mutex<SortedMap<String, SortedSet<u32>>>,
    /// Cgroups for tasks. The first task that asks for memory looks for them.
    cgroups: OnceLock<Option<Cgroups>>,
    pub(super) exhaustion: Exhaustion,
    pub(crate) gpus: Arc<Gpus>,
}

/// Resources that one attempt has until this is dropped.
#[derive(Debug)]
pub(super) struct Share {
    shares: Arc<Shares>,
    /// Number of cores that it asked for, and the cores that are reserved for it.
    cpus: u32,
    cores: Cores,
    resources: Vec<(String, Vec<u32>)>,
    gpus: Option<Assignment>,
}

impl Shares {
    /// Takes what an attempt asks for. It may have to wait for a GPU, since only its environment tells which ones it may use.
    pub(super) fn take(
        self: &Arc<Self>,
        job: &CommandJob,
        host: &str,
        environment: &Environment,
        is_stopped: impl Fn() -> bool,
    ) -> Result<Share, Outcome> {
        let counted = job.resources.iter().find(|(name, _)| name == GPU_RESOURCE).map_or(0, |(_, count)| *count);
        let wish = Wish {
            thousandths: job.gpu_thousandths.max(counted.saturating_mul(WHOLE_GPU)),
            skips_occupied: job.gpu_thousandths > 0,
        };
        let variable = |name: &str| environment.get(name).map(|value| value.to_string_lossy().into_owned());
        let gpus = (wish.thousandths > 0).then(|| self.gpus.assign(wish, &variable, host, is_stopped)).transpose()?;
        let mut share = self.take_counted(job);
        share.gpus = gpus;
        Ok(share)
    }

    /// Takes the lowest free numbers of each resource. The manager has counted them, so there are enough.
    fn take_counted(self: &Arc<Self>, job: &CommandJob) -> Share {
        let mut taken = lock(&self.taken);
        let mut resources = Vec::new();
        for (name, count) in &job.resources {
            let used = taken.entry(name.clone()).or_default();
            let numbers: Vec<u32> = (0..).filter(|number| !used.contains(number)).take(*count as usize).collect();
            used.extend(&numbers);
            resources.push((name.clone(), numbers));
        }
        drop(taken);
        Share { shares: Arc::clone(self), cpus: job.cpus, cores: Cores::keep(job.cpus as usize), resources, gpus: None }
    }

    /// Makes a cgroup that limits the attempt's memory, if it asked for memory and the host allows cgroups.
    pub(super) fn bound_memory(&self, attempt: AttemptId, max_bytes: u64, scratch: &ScratchRoot) -> Option<TaskCgroup> {
        let cgroups = (max_bytes > 0).then(|| self.cgroups.get_or_init(|| Cgroups::find(&scratch.word)))?;
        cgroups.as_ref()?.make(&attempt.to_string(), max_bytes).ok()
    }
}

impl Share {
    /// Tells the task in its environment what it has.
    pub(super) fn tell(&self, environment: &mut Environment) {
        if self.cpus > 0 && environment.get("OMP_NUM_THREADS").is_none() {
            environment.set("OMP_NUM_THREADS", self.cpus.to_string());
        }
        for (name, numbers) in &self.resources {
            let list = numbers.iter().map(u32::to_string).collect::<Vec<_>>().join(",");
            environment.set(format!("TITAN_RESOURCE_{}", in_capitals(name)), list);
        }
        for (name, value) in self.gpus.iter().flat_map(|gpus| &gpus.variables) {
            environment.set(name, value);
        }
    }

    /// Applies the CPU affinity to this thread and to what it starts.
    pub(super) fn apply(&self) {
        self.cores.apply();
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let mut taken = lock(&self.shares.taken);
        for (name, numbers) in &self.resources {
            if let Some(used) = taken.get_mut(name) {
                used.retain(|number| !numbers.contains(number));
            }
        }
    }
}

/// Formats a size, such as `3.1 GiB`.
pub(super) fn human_bytes(bytes: u64) -> String {
    let units = [(1 << 40, "TiB"), (1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")];
    let Some((unit, name)) = units.into_iter().find(|(unit, _)| bytes >= *unit) else {
        return format!("{bytes} B");
    };
    let tenths = (u128::from(bytes) * 10 + u128::from(unit) / 2) / u128::from(unit);
    match tenths % 10 {
        0 => format!("{} {name}", tenths / 10),
        tenth => format!("{}.{tenth} {name}", tenths / 10),
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;

    use super::*;

    #[test]
    fn sizes_are_short() {
        assert_eq!(human_bytes(3 << 30), "3 GiB");
        assert_eq!(human_bytes((31 << 30) / 10), "3.1 GiB");
        assert_eq!(human_bytes(1_000), "1000 B");
    }

    #[test]
    fn resources_are_given_out_once_and_come_back() {
        let shares = Arc::new(Shares::default());
        let job = CommandJob { resources: vec![("gpu".to_owned(), 2)], ..CommandJob::default() };
        let first = shares.take_counted(&job);
        let second = shares.take_counted(&job);
        assert_eq!((&first.resources[0].1, &second.resources[0].1), (&vec![0, 1], &vec![2, 3]));
        drop(first);
        assert_eq!(shares.take_counted(&job).resources[0].1, [0, 1]);
        let mut environment = Environment::default();
        second.tell(&mut environment);
        assert_eq!(environment.get("TITAN_RESOURCE_GPU"), Some(OsStr::new("2,3")));
    }
}
