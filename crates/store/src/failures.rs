//! Groups the tasks that did not complete by their reasons.

use std::collections::{BTreeSet, HashMap};

use titan_manager::{HostId, TaskLifecycle};
use titan_proto::failure::{FailureClass, FailureReason};
use titan_proto::id::TaskId;

/// Maximum number of groups. Tasks that would need another group are omitted.
const MAX_GROUPS: usize = 1_000;

/// Tasks whose reasons differ only in the names that they mention.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailureGroup {
    /// FAILED or CANCELLED.
    pub state: TaskLifecycle,
    /// Why the first task in the group did not complete.
    pub reason: FailureReason,
    /// True if the reason of another task differs from `reason`.
    pub has_varying_reasons: bool,
    pub tasks: Vec<TaskId>,
    /// The hosts on which the tasks' last attempts ran.
    pub hosts: BTreeSet<HostId>,
}

impl FailureGroup {
    pub fn is_cancelled(&self) -> bool {
        self.state == TaskLifecycle::Cancelled
    }

    /// Returns up to `count` tasks, in task order instead of the order in which they finished.
    pub fn first_tasks(&self, count: usize) -> Vec<TaskId> {
        let mut first_tasks: Vec<TaskId> = Vec::new();
        for task in &self.tasks {
            first_tasks.insert(first_tasks.partition_point(|other| other < task), *task);
            first_tasks.truncate(count);
        }
        first_tasks
    }
}

/// The failure groups of a batch, in the order of their first tasks.
#[derive(Debug, Clone, Default)]
pub struct FailureGroups {
    groups: Vec<FailureGroup>,
    /// Maps `is_cancelled` and the class of the reason to an index into `groups`.
    indexes: HashMap<(bool, FailureClass), usize>,
}

impl FailureGroups {
    pub fn as_slice(&self) -> &[FailureGroup] {
        &self.groups
    }

    pub fn add(&mut self, task: TaskId, state: TaskLifecycle, reason: &FailureReason, host: Option<HostId>) {
        let key = (state == TaskLifecycle::Cancelled, reason.class());
        if let Some(index) = self.indexes.get(&key) {
            let group = &mut self.groups[*index];
            group.has_varying_reasons |= group.reason != *reason;
            group.tasks.push(task);
            group.hosts.extend(host);
        } else if self.groups.len() < MAX_GROUPS {
            self.indexes.insert(key, self.groups.len());
            let hosts = host.into_iter().collect();
            let reason = reason.clone();
            self.groups.push(FailureGroup { state, reason, has_varying_reasons: false, tasks: vec![task], hosts });
        }
    }

    /// Removes tasks that run again.
    pub fn remove(&mut self, tasks: &BTreeSet<TaskId>) {
        for group in &mut self.groups {
            group.tasks.retain(|task| !tasks.contains(task));
        }
        self.groups.retain(|group| !group.tasks.is_empty());
        let keys = self.groups.iter().map(|group| (group.is_cancelled(), group.reason.class()));
        self.indexes = keys.zip(0..).collect();
    }
}
