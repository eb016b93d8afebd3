//! Checks the guarantees from the outside. The oracle sees what agents run and what the user is told, never Titan's state.

mod controls;
mod differential;
mod executions;
mod files;
mod results;
mod stdout;
mod waits;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use titan_manager::Verdict;
use titan_platform::sync::lock;
use titan_proto::id::{AttemptId, Epoch, TaskId};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tracing::error;

use crate::outcome::{Outcome, Rule, Violation};
use crate::project::Project;
use crate::scenario::{MachineId, Scenario};
pub(crate) use differential::Observation;
pub(crate) use executions::{AgentEnd, AgentId, Behavior, Exit, Start};
use executions::{AgentRecord, Execution};
use results::Delivered;

/// Time after a disturbance by which every connection has been reestablished.
pub(crate) const RECOVERY: Duration = Duration::from_secs(10);

pub(crate) struct Oracle {
    scenario: Arc<Scenario>,
    project: Arc<Project>,
    progress: watch::Sender<u64>,
    history: Mutex<History>,
    outcome: Mutex<Outcome>,
    violated: Notify,
}

#[derive(Default)]
struct History {
    agents: Vec<AgentRecord>,
    executions: BTreeMap<AttemptId, Execution>,
    delivered: BTreeMap<TaskId, Delivered>,
    /// What all processes together have printed of each task.
    printed: BTreeMap<TaskId, Vec<u8>>,
    /// What has been printed since the last report.
    unreported_stdout: Vec<u8>,
    may_reprint: bool,
    print_order: Vec<TaskId>,
    warnings: BTreeSet<String>,
    /// The verdict and the exit code of the last run or download.
    conclusion: Option<(Verdict, u8)>,
    /// The highest epoch that an agent has seen.
    epoch: Epoch,
    /// Where the last manager started.
    manager: Option<MachineId>,
    /// When the last fault so far is repaired.
    disturbed_until: Option<Instant>,
    interruptions: Vec<Interruption>,
    project_disk_filled: Option<Instant>,
    /// True if a process that delivers results ended abruptly, so that it may not have recorded a delivery.
    may_redeliver: bool,
    is_detach_requested: bool,
    cancel_requested: Option<Instant>,
    cancel_acknowledged: Option<Instant>,
    requested_version: u32,
    /// Updates that were never acknowledged, and so may take effect at any time.
    pending_versions: BTreeSet<u32>,
    acknowledged_version: u32,
    controls: controls::Controls,
}

/// The foreground process stopped its tasks, because of Ctrl-C or a full local disk.
struct Interruption {
    since: Instant,
    epoch: Epoch,
}

impl Oracle {
    pub(crate) fn new(scenario: Arc<Scenario>, project: Arc<Project>) -> Self {
        Self {
            scenario,
            project,
            progress: watch::Sender::new(0),
            history: Mutex::default(),
            outcome: Mutex::default(),
            violated: Notify::new(),
        }
    }

    /// Records a violation. The first one ends the simulation.
    pub(crate) fn fail(&self, rule: Rule, detail: impl Into<String>) {
        let detail = detail.into();
        error!("VIOLATION {rule:?}: {detail}");
        lock(&self.outcome).violation.get_or_insert(Violation { rule, detail });
        self.violated.notify_one();
    }

    pub(crate) async fn violated(&self) {
        self.violated.notified().await;
    }

    /// Counts an event, to show what the schedules cover.
    pub(crate) fn count(&self, event: impl Into<String>) {
        *lock(&self.outcome).counts.entry(event.into()).or_default() += 1;
    }

    pub(crate) fn outcome(&self) -> Outcome {
        lock(&self.outcome).clone()
    }

    /// Records where faults that target the manager go. No rule depends on it.
    pub(crate) fn manager_started(&self, machine: MachineId) {
        self.count(match (lock(&self.history).manager.replace(machine), machine) {
            (None, _) => "manager: started",
            (Some(_), MachineId::LOCAL) => "manager: resumed",
            (Some(MachineId::LOCAL), _) => "manager: handed over",
            (Some(_), _) => "manager: failed over",
        });
    }

    pub(crate) fn manager_machine(&self) -> MachineId {
        lock(&self.history).manager.unwrap_or(MachineId::LOCAL)
    }

    /// Records a fault that lasts for `duration`.
    pub(crate) fn disturbed(&self, duration: Duration) {
        let mut history = lock(&self.history);
        history.disturbed_until = history.disturbed_until.max(Some(Instant::now() + duration));
    }

    pub(crate) fn is_undisturbed(&self) -> bool {
        lock(&self.history).disturbed_until.is_none()
    }

    /// True if no fault can have had an effect since `since`.
    pub(crate) fn is_calm_since(&self, since: Instant) -> bool {
        lock(&self.history).is_calm_since(since)
    }

    /// Records that the foreground process, which has now exited, stopped its tasks from `since` on.
    pub(crate) fn interrupted(&self, since: Instant) {
        let mut history = lock(&self.history);
        let epoch = history.epoch;
        history.interruptions.push(Interruption { since, epoch });
    }

    pub(crate) fn project_disk_filled(&self) {
        lock(&self.history).project_disk_filled.get_or_insert_with(Instant::now);
    }

    pub(crate) fn allow_redelivery(&self) {
        lock(&self.history).may_redeliver = true;
    }

    pub(crate) fn detach_requested(&self) {
        lock(&self.history).is_detach_requested = true;
    }

    pub(crate) fn cancel_requested(&self) {
        lock(&self.history).cancel_requested.get_or_insert_with(Instant::now);
    }

    pub(crate) fn cancel_acknowledged(&self) {
        lock(&self.history).cancel_acknowledged.get_or_insert_with(Instant::now);
    }

    pub(crate) fn is_cancel_requested(&self) -> bool {
        lock(&self.history).cancel_requested.is_some()
    }

    pub(crate) fn is_cancel_acknowledged(&self) -> bool {
        lock(&self.history).cancel_acknowledged.is_some()
    }

    /// Returns the version that the next service update installs.
    pub(crate) fn update_requested(&self) -> u32 {
        let mut history = lock(&self.history);
        history.requested_version += 1;
        let version = history.requested_version;
        history.pending_versions.insert(version);
        version
    }

    pub(crate) fn update_acknowledged(&self, version: u32) {
        let mut history = lock(&self.history);
        history.pending_versions.remove(&version);
        history.acknowledged_version = version;
    }
}

impl History {
    fn is_calm_since(&self, since: Instant) -> bool {
        self.disturbed_until.is_none_or(|until| until + RECOVERY < since)
    }

    fn executions_of(&self, task: TaskId) -> impl Iterator<Item = &Execution> {
        self.executions.values().filter(move |execution| execution.start.task == task)
    }
}
