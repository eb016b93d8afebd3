//! Checks Titan's guarantees as a black box. The oracle observes only the commands that agents run and the output that
//! the user sees, never Titan's internal state.
//!
//! - An *execution* is one run of a task's command on an agent.
//! - A *delivery* is one report of a task's result to the user.
//! - A *disruption* is an injected fault, or another event with similar effects, such as a killed manager.

mod controls;
mod delays;
mod differential;
mod executions;
mod files;
mod limits;
mod results;
mod rows;
mod stdout;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use titan_manager::BatchCompletion;
use titan_platform::sync::lock;
use titan_proto::id::{AttemptId, Epoch, TaskId};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tracing::error;

use crate::laptop::Laptop;
use crate::outcome::{OracleRule, RuleViolation, SimulationOutcome};
use crate::project::SimProject;
use crate::scenario::{MachineId, SimScenario};
pub(crate) use differential::BatchObservation;
pub(crate) use executions::{AgentExitCause, AgentId, CommandBehavior, CommandExit, CommandStart};
use executions::{AgentRecord, ExecutionRecord};
use results::DeliveryRecord;

/// Time after a disruption within which every connection is reestablished.
pub(crate) const RECOVERY_TIME: Duration = Duration::from_secs(10);

pub(crate) struct Oracle {
    scenario: Arc<SimScenario>,
    project: Arc<SimProject>,
    /// Number of command starts, signals and exits so far.
    progress_count: watch::Sender<u64>,
    history: Mutex<OracleHistory>,
    outcome: Mutex<SimulationOutcome>,
    violation_notify: Notify,
    pub(crate) laptop: Laptop,
}

/// Everything that the oracle has observed so far.
#[derive(Default)]
struct OracleHistory {
    agents: Vec<AgentRecord>,
    executions: BTreeMap<AttemptId, ExecutionRecord>,
    /// The most recent delivery for each task.
    deliveries: BTreeMap<TaskId, DeliveryRecord>,
    /// The bytes printed for each task, across all processes.
    printed_output: BTreeMap<TaskId, Vec<u8>>,
    /// Printed bytes that are not attributed to a task yet. They belong to the next delivery that has output.
    unattributed_stdout: Vec<u8>,
    /// True if a local disk fault may have lost Titan's record of what it has printed.
    may_reprint: bool,
    print_order: Vec<TaskId>,
    warnings: BTreeSet<String>,
    /// The completion status and exit code of the last run or download.
    batch_exit: Option<(BatchCompletion, u8)>,
    /// The highest manager epoch that any agent has seen. Each new manager has a higher epoch than its predecessor.
    max_epoch: Epoch,
    /// The machine on which the most recent manager started.
    manager_machine: Option<MachineId>,
    /// Coverage events for the managers that have taken over since a task of a deferred job last started.
    uncounted_takeovers: Vec<String>,
    /// The time at which the last disruption so far ends. `None` if there has been no disruption.
    disrupted_until: Option<Instant>,
    interruptions: Vec<Interruption>,
    /// Total duration of the faults that can hide a host from a manager which is still in contact with others.
    partition_time: Duration,
    /// The configured lease.
    lease: Duration,
    /// The time at which the disk of the project directory first became full.
    project_disk_filled_at: Option<Instant>,
    /// True if a process that delivers results exited abruptly, and so may have failed to record a delivery.
    may_redeliver: bool,
    is_detach_requested: bool,
    cancel_requested_at: Option<Instant>,
    cancel_acked_at: Option<Instant>,
    /// Version of the most recently requested service update. Updates are numbered from 1.
    last_requested_version: u32,
    /// Versions of unacknowledged service updates, which may take effect at any time.
    pending_versions: BTreeSet<u32>,
    /// Version of the most recently acknowledged service update, or 0 if there is none.
    acknowledged_version: u32,
    controls: controls::ControlHistory,
}

/// An event in which the foreground process stopped its tasks, because of Ctrl-C or a full local disk.
struct Interruption {
    started_at: Instant,
    /// The epoch of the manager that was interrupted.
    epoch: Epoch,
}

impl Oracle {
    pub(crate) fn new(scenario: Arc<SimScenario>, project: Arc<SimProject>) -> Self {
        let history = Mutex::new(OracleHistory { lease: scenario.lease, ..OracleHistory::default() });
        Self {
            scenario,
            project,
            progress_count: watch::Sender::new(0),
            history,
            outcome: Mutex::default(),
            violation_notify: Notify::new(),
            laptop: Laptop::default(),
        }
    }

    /// Records a violation. The first one ends the simulation.
    pub(crate) fn fail(&self, rule: OracleRule, detail: impl Into<String>) {
        let detail = detail.into();
        error!("VIOLATION {rule:?}: {detail}");
        lock(&self.outcome).violation.get_or_insert(RuleViolation { rule, detail });
        self.violation_notify.notify_one();
    }

    pub(crate) async fn wait_for_violation(&self) {
        self.violation_notify.notified().await;
    }

    /// Counts an occurrence of `event`, for the coverage summary.
    pub(crate) fn count_event(&self, event: impl Into<String>) {
        *lock(&self.outcome).counts.entry(event.into()).or_default() += 1;
    }

    pub(crate) fn outcome(&self) -> SimulationOutcome {
        lock(&self.outcome).clone()
    }

    /// Records the manager's machine, so that faults can target it. No rule depends on this.
    pub(crate) fn record_manager_start(&self, machine: MachineId) {
        let mut history = lock(&self.history);
        let action = match (history.manager_machine.replace(machine), machine) {
            (None, _) => return self.count_event("manager: started"),
            (Some(_), MachineId::LOCAL) => "resumed",
            (Some(MachineId::LOCAL), _) => "handed over",
            (Some(_), _) => "failed over",
        };
        self.count_event(format!("manager: {action}"));
        self.record_takeover(&mut history, action);
    }

    pub(crate) fn manager_machine(&self) -> MachineId {
        lock(&self.history).manager_machine.unwrap_or(MachineId::LOCAL)
    }

    /// Records a disruption that lasts for `duration`.
    pub(crate) fn record_disruption(&self, duration: Duration) {
        let mut history = lock(&self.history);
        history.disrupted_until = history.disrupted_until.max(Some(Instant::now() + duration));
    }

    /// Records a fault that can hide a host from a manager which is still in contact with others.
    pub(crate) fn record_partition(&self, duration: Duration) {
        lock(&self.history).partition_time += duration;
    }

    pub(crate) fn was_never_disrupted(&self) -> bool {
        lock(&self.history).disrupted_until.is_none()
    }

    /// Returns true if Titan had recovered from all disruptions by `start`, and none has occurred afterward.
    pub(crate) fn is_stable_since(&self, start: Instant) -> bool {
        lock(&self.history).is_stable_since(start)
    }

    /// Records that the foreground process has exited after an [`Interruption`] that started at `started_at`.
    pub(crate) fn record_interruption(&self, started_at: Instant) {
        let mut history = lock(&self.history);
        let epoch = history.max_epoch;
        history.interruptions.push(Interruption { started_at, epoch });
    }

    pub(crate) fn record_project_disk_full(&self) {
        lock(&self.history).project_disk_filled_at.get_or_insert_with(Instant::now);
    }

    /// Allows results to be delivered again, because a process may have exited before it recorded their delivery.
    pub(crate) fn allow_redelivery(&self) {
        lock(&self.history).may_redeliver = true;
    }

    pub(crate) fn record_detach_request(&self) {
        lock(&self.history).is_detach_requested = true;
    }

    pub(crate) fn record_cancel_request(&self) {
        lock(&self.history).cancel_requested_at.get_or_insert_with(Instant::now);
    }

    pub(crate) fn record_cancel_ack(&self) {
        lock(&self.history).cancel_acked_at.get_or_insert_with(Instant::now);
    }

    pub(crate) fn is_cancel_requested(&self) -> bool {
        lock(&self.history).cancel_requested_at.is_some()
    }

    pub(crate) fn is_cancel_acknowledged(&self) -> bool {
        lock(&self.history).cancel_acked_at.is_some()
    }

    /// Records a service update request, and returns the version that it installs.
    pub(crate) fn record_update_request(&self) -> u32 {
        let mut history = lock(&self.history);
        history.last_requested_version += 1;
        let version = history.last_requested_version;
        history.pending_versions.insert(version);
        version
    }

    pub(crate) fn record_update_ack(&self, version: u32) {
        let mut history = lock(&self.history);
        history.pending_versions.remove(&version);
        history.acknowledged_version = version;
    }
}

impl OracleHistory {
    fn is_stable_since(&self, start: Instant) -> bool {
        self.disrupted_until.is_none_or(|until| until + RECOVERY_TIME < start)
    }

    fn has_succeeded(&self, task: TaskId) -> bool {
        self.executions_of(task).any(|execution| execution.exit == Some(CommandExit::Success))
    }

    fn executions_of(&self, task: TaskId) -> impl Iterator<Item = &ExecutionRecord> {
        self.executions.values().filter(move |execution| execution.start.task == task)
    }
}
