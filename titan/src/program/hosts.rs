//! The hosts of a running batch, as a program may want to show them.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use titan_collections::SortedMap;
use titan_engine::driver::notification::Notification;
use titan_manager::{Health, HostId, Manager, Report};
use titan_platform::sync::lock;

/// The state of a host in a running batch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostState {
    /// The name of the host.
    pub name: String,
    /// Whether the host is accepting tasks.
    pub is_up: bool,
    /// The maximum number of concurrent tasks on the host.
    pub slots: u32,
    /// The number of tasks currently running on the host.
    pub running: u32,
    /// The number of tasks that the host has completed.
    pub completed: u64,
    /// The total kernel compute time of the completed tasks.
    pub computed: Duration,
    /// Why the host is unavailable, or why the last connection attempt failed.
    pub trouble: Option<String>,
}

/// The states of all hosts. Clones share them.
#[derive(Debug, Clone, Default)]
pub(super) struct Hosts {
    states: Arc<Mutex<SortedMap<HostId, HostState>>>,
}

impl Hosts {
    /// Gives the hosts their names.
    pub(super) fn name(&self, names: &[String]) {
        let state = |name: &String| HostState { name: name.clone(), ..HostState::default() };
        *lock(&self.states) = (0..).map(HostId).zip(names.iter().map(state)).collect();
    }

    pub(super) fn states(&self) -> Vec<HostState> {
        lock(&self.states).values().cloned().collect()
    }

    /// Lists what is wrong with hosts.
    pub(super) fn troubles(&self) -> String {
        let states = self.states();
        let troubles = states.iter().filter_map(|host| Some(format!("{}: {}", host.name, host.trouble.as_ref()?)));
        troubles.collect::<Vec<_>>().join("; ")
    }

    fn change(&self, host: HostId, change: impl FnOnce(&mut HostState)) {
        lock(&self.states).get_mut(&host).map(change);
    }

    pub(super) fn note(&self, note: &Notification) {
        match note {
            Notification::Down { host, error } | Notification::Trouble { host, error } => {
                self.change(*host, |host| host.trouble = Some(error.reason.clone()));
            }
            Notification::Lost { host, reason } => self.change(*host, |host| host.trouble = Some(reason.clone())),
            Notification::Joined { host, .. } => self.change(*host, |host| host.trouble = None),
            Notification::Manager(Report::Completed { host, compute, .. }) => self.change(*host, |host| {
                host.completed += 1;
                host.computed += *compute;
            }),
            _ => {}
        }
    }

    pub(super) fn tick(&self, manager: &Manager) {
        let mut hosts = lock(&self.states);
        hosts.values_mut().for_each(|host| (host.is_up, host.running) = (false, 0));
        for worker in manager.workers() {
            if let Some(host) = hosts.get_mut(&worker.host) {
                host.is_up = worker.health == Health::Healthy && !worker.is_quarantined;
                host.slots = worker.slots;
                host.running = worker.running;
            }
        }
    }
}
