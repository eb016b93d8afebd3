//! The progress of a join. Counting the unfinished tasks of each key makes the cost of a task independent of the number
//! of its partners.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{ManagedJob, TaskState};
use crate::join::KeyJoin;

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct JoinProgress {
    pub(crate) join: Arc<KeyJoin>,
    upstream_group_size: u32,
    /// For each key, the number of upstream tasks that are not in a final state.
    unfinished_counts: Vec<u32>,
    /// The key and index of each upstream task that is FAILED or CANCELLED.
    unsuccessful: BTreeSet<(u32, u32)>,
}

impl JoinProgress {
    pub(super) fn new(join: Arc<KeyJoin>, upstream: &ManagedJob) -> Self {
        let mut progress = Self {
            unfinished_counts: vec![0; join.key_count() as usize],
            join,
            upstream_group_size: upstream.spec.group_size,
            unsuccessful: BTreeSet::new(),
        };
        for (index, task) in (0..).zip(upstream.tasks.iter()) {
            progress.add_unfinished(index);
            if task.state.is_final() {
                progress.finish(index, task.state);
            }
        }
        progress
    }

    /// Returns the key of the upstream task with this index.
    pub(super) fn upstream_key(&self, index: u32) -> u32 {
        self.join.upstream.key(index / self.upstream_group_size)
    }

    /// Records that an upstream task is new or was reopened.
    pub(super) fn add_unfinished(&mut self, index: u32) {
        let key = self.upstream_key(index);
        self.unfinished_counts[key as usize] += 1;
        self.unsuccessful.remove(&(key, index));
    }

    /// Records the final state of an upstream task. Returns its key if that may unblock or cancel downstream tasks.
    pub(super) fn finish(&mut self, index: u32, state: TaskState) -> Option<u32> {
        let key = self.upstream_key(index);
        self.unfinished_counts[key as usize] -= 1;
        let is_first_failure = state != TaskState::Completed && self.first_unsuccessful(key).is_none();
        if state != TaskState::Completed {
            self.unsuccessful.insert((key, index));
        }
        (is_first_failure || self.is_finished(key)).then_some(key)
    }

    pub(super) fn is_finished(&self, key: u32) -> bool {
        self.unfinished_counts[key as usize] == 0
    }

    pub(super) fn first_unsuccessful(&self, key: u32) -> Option<u32> {
        self.unsuccessful.range((key, 0)..=(key, u32::MAX)).next().map(|(_, index)| *index)
    }
}
