//! Places the jobs that have `local = true` on the user's machine, by means of two host labels.

use titan_config::cluster::{Cluster, ConnectionMethod, Host};
use titan_manager::LabelConstraint;

use crate::batch::Batch;

/// The label of each host on the user's machine.
const LOCAL_LABEL: &str = "titan.local";
/// The label of a host that was added for the local jobs alone.
const LOCAL_ONLY_LABEL: &str = "titan.local-only";

impl Batch {
    /// Makes sure that the local jobs have a host, and run only there. Must be called whenever hosts have been selected.
    pub fn place_local_jobs(&mut self) {
        if !self.jobs.iter().any(|job| job.is_local) {
            return;
        }
        let is_local = |host: &Host| host.reach == ConnectionMethod::Local;
        if !self.cluster.hosts.iter().any(is_local) {
            let mut host = Cluster::local().hosts.remove(0);
            // An ssh host may be named `localhost`.
            while self.cluster.find_host(&host.name).is_some() {
                host.name.push('_');
            }
            host.labels.push(LOCAL_ONLY_LABEL.to_owned());
            self.cluster.hosts.push(host);
        }
        for host in self.cluster.hosts.iter_mut().filter(|host| is_local(host)) {
            push_if_missing(&mut host.labels, LOCAL_LABEL.to_owned());
        }
        for job in &mut self.jobs {
            let label = if job.is_local { LOCAL_LABEL } else { LOCAL_ONLY_LABEL };
            let constraint = LabelConstraint { label: label.to_owned(), value: None, negated: !job.is_local };
            push_if_missing(&mut job.limits.request.constraints, constraint);
        }
    }
}

fn push_if_missing<T: PartialEq>(items: &mut Vec<T>, item: T) {
    if !items.contains(&item) {
        items.push(item);
    }
}
