//! Compares the requests of tasks with what is known of hosts before they are contacted. A host may have what isn't known.

use std::collections::BTreeMap;
use std::ops::Range;

use titan_config::toml_file::Problems;
use titan_config::units::human_size;
use titan_manager::{Capacity, Request};

use super::Entry;
use crate::hosts::KnownHost;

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
