//! Tracks the state of each host in a running batch.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use titan_engine::driver::notification::Notification;
use titan_manager::{HostId, Manager, ManagerReport, WorkerHealth};
use titan_platform::sync::lock;

/// The state of a host in a running batch.
// `computed` and `trouble` keep their names because they are part of the released API.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct HostState {
    /// The name of the host.
    pub name: String,
    /// Whether the host is accepting tasks.
    pub is_up: bool,
    /// The maximum number of concurrent tasks on the host.
    pub slots: u32,
    /// The number of tasks currently running on the host.
    pub running: u32,
    /// The number of tasks that the host has completed since the batch was started or resumed.
    pub completed: u64,
    /// The compute time of the host: the sum of the run times of the tasks that it has completed.
    pub computed: Duration,
    /// The host's latest error message, which explains why the host is down or why connecting to it failed. It is reset
    /// to `None` when the host connects.
    pub trouble: Option<String>,
}

/// The states of all hosts. The thread that runs the batch updates them, and the program reads them through a clone.
#[derive(Debug, Clone, Default)]
pub(super) struct HostTracker {
    states: Arc<Mutex<BTreeMap<HostId, HostState>>>,
}

impl HostTracker {
    /// Resets the tracker to one default state for each host name.
    pub(super) fn reset(&self, host_names: &[String]) {
        let initial_state = |name: &String| HostState { name: name.clone(), ..HostState::default() };
        *lock(&self.states) = (0..).map(HostId).zip(host_names.iter().map(initial_state)).collect();
    }

    pub(super) fn states(&self) -> Vec<HostState> {
        lock(&self.states).values().cloned().collect()
    }

    /// Joins the error messages of all hosts into one line.
    pub(super) fn describe_errors(&self) -> String {
        let states = self.states();
        let errors = states.iter().filter_map(|host| Some(format!("{}: {}", host.name, host.trouble.as_ref()?)));
        errors.collect::<Vec<_>>().join("; ")
    }

    fn update(&self, host: HostId, f: impl FnOnce(&mut HostState)) {
        lock(&self.states).get_mut(&host).map(f);
    }

    pub(super) fn on_notification(&self, notification: &Notification) {
        match notification {
            Notification::HostDown { host, error } | Notification::LaunchFailed { host, error } => {
                self.update(*host, |state| state.trouble = Some(error.reason.clone()));
            }
            Notification::SessionLost { host, reason } => {
                self.update(*host, |state| state.trouble = Some(reason.clone()));
            }
            Notification::HostJoined { host, .. } => self.update(*host, |state| state.trouble = None),
            Notification::Manager(report) if report.reused_task().is_some() => {}
            Notification::Manager(ManagerReport::Completed { host, run_time, .. }) => self.update(*host, |state| {
                state.completed += 1;
                state.computed += *run_time;
            }),
            _ => {}
        }
    }

    /// Copies the health and load of each connected host from the manager, which calls such a host a worker. All other
    /// hosts are marked as down.
    pub(super) fn update_from_manager(&self, manager: &Manager) {
        let mut states = lock(&self.states);
        for host in states.values_mut() {
            (host.is_up, host.running) = (false, 0);
        }
        for worker in manager.workers() {
            if let Some(host) = states.get_mut(&worker.host) {
                // A quarantined host temporarily receives no tasks, because of repeated failures.
                host.is_up = worker.health == WorkerHealth::Healthy && !worker.is_quarantined;
                host.slots = worker.slots;
                host.running = worker.running_count;
            }
        }
    }
}
