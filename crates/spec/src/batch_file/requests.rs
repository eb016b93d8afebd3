//! Compares the requests of tasks with what is known of hosts before they are contacted. A host may have what isn't known.

use std::collections::BTreeMap;
use std::ops::Range;

use titan_config::cluster::labels::labels;
use titan_config::cluster::slots::Slots;
use titan_config::cluster::{Cluster, Host, Reach};
use titan_config::toml_file::Problems;
use titan_config::units::human_size;
use titan_manager::{Capacity, Request};

use super::Entry;

/// Known properties of a host. Unknown ones have no bound.
#[derive(Debug, Clone)]
pub struct KnownHost {
    pub(crate) capacity: Capacity,
    /// True for this machine, whose operating system is known.
    pub(crate) is_here: bool,
}

impl KnownHost {
    /// Returns the hosts of a cluster.
    pub fn all(cluster: &Cluster) -> Vec<Self> {
        let share = cluster.local_share_bytes();
        cluster.hosts.iter().map(|host| Self::of(host, share)).collect()
    }

    fn of(host: &Host, share: u64) -> Self {
        let is_here = host.reach == Reach::Local;
        let cores = if is_here { titan_platform::machine::cores() } else { u32::MAX };
        let memory_bytes = host.memory.into_iter().chain(host.pod_memory_bytes()).min().unwrap_or(u64::MAX);
        let target = if is_here { titan_platform::machine::target() } else { String::new() };
        let slots = match host.slots {
            Slots::Exactly(slots) => slots,
            Slots::Cores | Slots::Jobs(_) => 0,
        };
        let capacity = Capacity {
            slots,
            cores,
            memory_bytes: if is_here { memory_bytes.min(share) } else { memory_bytes },
            resources: host.resources.clone(),
            labels: labels(&host.name, &target, &host.labels),
            gpus: host.allocated_gpus(),
            loan: None,
        };
        Self { capacity, is_here }
    }

    /// Checks whether the host may have what a task requests. It may have what isn't known.
    pub fn may_meet(&self, request: &Request) -> bool {
        let mut request = request.clone();
        if !self.is_here {
            request.wanted.retain(|condition| !["os", "arch"].contains(&condition.label.as_str()));
        }
        self.capacity.meets(&request)
    }
}

/// Reports each key of a job that no host can meet, or that no host can meet all of them at once.
pub(super) fn check(Entry { job, places, .. }: &Entry, hosts: &[KnownHost], problems: &mut Problems) {
    let request = &job.request;
    if hosts.is_empty() || hosts.iter().any(|host| host.may_meet(request)) {
        return;
    }
    let none = Request::default;
    let alone: [(Range<usize>, Request, String, String); 4] = [
        (
            places.of("gpus"),
            Request { gpu_thousandths: request.gpu_thousandths, ..none() },
            "enough GPUs".to_owned(),
            "request them in the Slurm options, as in --gres=gpu:1, or in the Kubernetes settings, as in gpus=1"
                .to_owned(),
        ),
        (
            places.of("cpus"),
            Request { cpus: request.cpus, ..none() },
            format!("{} cores", request.cpus),
            most(hosts, |capacity| u64::from(capacity.cores.max(capacity.slots)), |cores| cores.to_string()),
        ),
        (
            places.of("memory"),
            Request { memory_bytes: request.memory_bytes, ..none() },
            human_size(request.memory_bytes),
            most(hosts, |capacity| capacity.memory_bytes, human_size),
        ),
        (
            places.of("where"),
            Request { wanted: request.wanted.clone(), ..none() },
            "the required labels".to_owned(),
            "set host labels in the cluster file: labels = [\"audio\"]".to_owned(),
        ),
    ];
    let of_resources = request.resources.iter().map(|(name, count)| {
        let resources = BTreeMap::from([(name.clone(), *count)]);
        let has = |capacity: &Capacity| -> u64 { capacity.resources.get(name).copied().unwrap_or(0).into() };
        let largest = match hosts.iter().any(|host| has(&host.capacity) > 0) {
            true => most(hosts, has, |count| count.to_string()),
            false => format!("declare host resources in the cluster file: resources = {{ {name} = {count} }}"),
        };
        (places.of("resources"), Request { resources, ..none() }, format!("{count} of '{name}'"), largest)
    });
    let before = problems.count();
    for (place, part, what, label) in alone.into_iter().chain(of_resources) {
        if !hosts.iter().any(|host| host.may_meet(&part)) {
            problems.add(place, format!("no host has {what} for a task of '{}'", job.name), label);
        }
    }
    if problems.count() == before {
        let message = format!("no single host meets all requirements of job '{}'", job.name);
        problems.add(places.of("name"), message, "each requirement can be met, but not all on the same host");
    }
}

fn most(hosts: &[KnownHost], of: impl Fn(&Capacity) -> u64, shown: impl Fn(u64) -> String) -> String {
    let most = hosts.iter().map(|host| of(&host.capacity)).max().unwrap_or(0);
    format!("the largest host has {}", shown(most))
}
