//! Tracks control requests, such as pause, drain and retry, and checks that they take effect.
//!
//! A *hold* is a pause, a drain or a task cancellation: it forbids certain tasks to start. A *release* lifts all pauses
//! and drains.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use titan_platform::sync::lock;
use titan_proto::id::TaskId;
use tokio::time::Instant;

use super::{CommandStart, Oracle, OracleHistory};
use crate::scenario::{MachineId, SchedulingHold};

/// Time within which an acknowledged hold must reach the agents in the absence of faults.
const HOLD_GRACE_PERIOD: Duration = Duration::from_millis(1_500);

#[derive(Default)]
pub(super) struct ControlHistory {
    requested_holds: BTreeSet<SchedulingHold>,
    /// The time at which each hold was first acknowledged.
    acked_holds: BTreeMap<SchedulingHold, Instant>,
    /// True once a release has been requested. The client may have been killed, so the release may take effect at any
    /// time.
    is_release_requested: bool,
    /// Number of retry requests. Each request resets a failed task's attempt budget once.
    pub(super) retry_request_count: u32,
    /// Number of retry requests that were committed or rejected.
    pub(super) retry_response_count: u32,
    /// True once a request to add values has been acknowledged, after which the added tasks must run. Until then,
    /// running them is optional.
    pub(super) has_added_values: bool,
    /// Hosts that the user declared dead, each with the total number of agents that had started at that time.
    hosts_declared_dead: BTreeMap<MachineId, usize>,
}

impl ControlHistory {
    pub(super) fn may_be_cancelled(&self, task: TaskId) -> bool {
        self.requested_holds.contains(&SchedulingHold::Cancel(task))
    }

    pub(super) fn is_task_cancel_acked(&self, task: TaskId) -> bool {
        self.acked_holds.contains_key(&SchedulingHold::Cancel(task))
    }

    pub(super) fn may_be_drained(&self, machine: MachineId) -> bool {
        self.requested_holds.contains(&SchedulingHold::Drain(machine))
    }

    /// Returns true if an agent started on `machine` after the user declared that host dead, which means that the host
    /// was in fact alive. `agent_index` is the agent's position in the order of all agent starts.
    pub(super) fn is_wrongly_declared_dead(&self, machine: MachineId, agent_index: usize) -> bool {
        self.hosts_declared_dead.get(&machine).is_some_and(|agent_count| agent_index >= *agent_count)
    }
}

impl Oracle {
    pub(crate) fn record_hold_request(&self, hold: SchedulingHold) {
        lock(&self.history).controls.requested_holds.insert(hold);
    }

    pub(crate) fn record_hold_ack(&self, hold: SchedulingHold) {
        lock(&self.history).controls.acked_holds.entry(hold).or_insert_with(Instant::now);
    }

    /// Records a request to lift all pauses and drains, and returns the hosts that may need to be undrained.
    ///
    /// Returns `None` if no pause or drain was ever requested.
    pub(crate) fn record_release_request_if_needed(&self) -> Option<Vec<MachineId>> {
        let controls = &mut lock(&self.history).controls;
        let drained_hosts: Vec<MachineId> =
            self.scenario.machines().filter(|machine| controls.may_be_drained(*machine)).collect();
        let is_needed = !drained_hosts.is_empty() || controls.requested_holds.contains(&SchedulingHold::Pause);
        controls.is_release_requested |= is_needed;
        is_needed.then_some(drained_hosts)
    }

    pub(crate) fn record_retry_request(&self) {
        lock(&self.history).controls.retry_request_count += 1;
    }

    pub(crate) fn record_retry_response(&self) {
        lock(&self.history).controls.retry_response_count += 1;
    }

    pub(crate) fn record_add_values_ack(&self) {
        lock(&self.history).controls.has_added_values = true;
    }

    /// Records a request to declare `machine` dead. The oracle also treats it as a request to drain the host.
    pub(crate) fn record_down_request(&self, machine: MachineId) {
        let mut history = lock(&self.history);
        let agent_count = history.agents.len();
        history.controls.hosts_declared_dead.entry(machine).or_insert(agent_count);
        history.controls.requested_holds.insert(SchedulingHold::Drain(machine));
    }
}

impl OracleHistory {
    /// Returns the acknowledged hold, if any, that forbids this start on `machine`.
    pub(super) fn violated_hold(&self, start: &CommandStart, machine: MachineId) -> Option<SchedulingHold> {
        let mut holds = Vec::new();
        if !self.controls.is_release_requested {
            holds.extend([SchedulingHold::Pause, SchedulingHold::Drain(machine)]);
        }
        holds.push(SchedulingHold::Cancel(start.task));
        // A hold is binding if the manager that starts the task connected to the agent after the hold was acknowledged,
        // or if the grace period has passed without faults.
        holds.into_iter().find(|hold| {
            self.controls.acked_holds.get(hold).is_some_and(|acked_at| {
                start.session_opened_at > *acked_at
                    || (acked_at.elapsed() > HOLD_GRACE_PERIOD && self.is_stable_since(*acked_at))
            })
        })
    }
}
