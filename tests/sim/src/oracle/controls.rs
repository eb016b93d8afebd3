//! Rules about the user's changes to a running batch.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use titan_platform::sync::lock;
use titan_proto::id::TaskId;
use tokio::time::Instant;

use super::{History, Oracle, Start};
use crate::scenario::{Hold, MachineId};

/// Time in which an acknowledged hold must reach the agents if nothing fails.
const GRACE: Duration = Duration::from_millis(1_500);

#[derive(Default)]
pub(super) struct Controls {
    requested: BTreeSet<Hold>,
    acknowledged: BTreeMap<Hold, Instant>,
    /// True once a release was requested. Its client may have been killed, so it may take effect at any time.
    is_released: bool,
    /// Number of retry requests. Each gives a failed task all of its attempts again, once.
    pub(super) retries: u32,
    /// Number of these requests that were committed or refused.
    pub(super) answered_retries: u32,
    /// True once the added values must run. Before that, they may.
    pub(super) has_added_values: bool,
    /// Hosts that were declared dead, with the number of agents that had started by then.
    declared_dead: BTreeMap<MachineId, usize>,
}

impl Controls {
    pub(super) fn may_be_cancelled(&self, task: TaskId) -> bool {
        self.requested.contains(&Hold::Cancel(task))
    }

    pub(super) fn is_cancelled(&self, task: TaskId) -> bool {
        self.acknowledged.contains_key(&Hold::Cancel(task))
    }

    pub(super) fn may_be_drained(&self, machine: MachineId) -> bool {
        self.requested.contains(&Hold::Drain(machine))
    }

    /// True if the agent started after the user saw its host switched off, so that declaring it dead was a mistake.
    pub(super) fn is_wrongly_declared_dead(&self, machine: MachineId, agent: usize) -> bool {
        self.declared_dead.get(&machine).is_some_and(|agents| agent >= *agents)
    }
}

impl Oracle {
    pub(crate) fn hold_requested(&self, hold: Hold) {
        lock(&self.history).controls.requested.insert(hold);
    }

    pub(crate) fn hold_acknowledged(&self, hold: Hold) {
        lock(&self.history).controls.acknowledged.entry(hold).or_insert_with(Instant::now);
    }

    /// Returns the hosts that may be drained, or `None` if nothing may need a release.
    pub(crate) fn release_requested(&self) -> Option<Vec<MachineId>> {
        let controls = &mut lock(&self.history).controls;
        let drained: Vec<MachineId> = self.scenario.machines().filter(|it| controls.may_be_drained(*it)).collect();
        let is_needed = !drained.is_empty() || controls.requested.contains(&Hold::Pause);
        controls.is_released |= is_needed;
        is_needed.then_some(drained)
    }

    pub(crate) fn retry_requested(&self) {
        lock(&self.history).controls.retries += 1;
    }

    pub(crate) fn retry_answered(&self) {
        lock(&self.history).controls.answered_retries += 1;
    }

    pub(crate) fn addition_acknowledged(&self) {
        lock(&self.history).controls.has_added_values = true;
    }

    pub(crate) fn down_requested(&self, machine: MachineId) {
        let mut history = lock(&self.history);
        let agents = history.agents.len();
        history.controls.declared_dead.entry(machine).or_insert(agents);
        history.controls.requested.insert(Hold::Drain(machine));
    }
}

impl History {
    /// Returns the hold that forbids the start of a task on a machine.
    pub(super) fn violated_hold(&self, start: &Start, machine: MachineId) -> Option<Hold> {
        let released = [Hold::Pause, Hold::Drain(machine)].into_iter().filter(|_| !self.controls.is_released);
        released.chain([Hold::Cancel(start.task)]).find(|hold| {
            self.controls
                .acknowledged
                .get(hold)
                .is_some_and(|at| start.session_opened > *at || (at.elapsed() > GRACE && self.is_calm_since(*at)))
        })
    }
}
