//! Sets of one job's tasks. A set shares the row lists of the joins that it comes from, so creating one is cheap even
//! if it is large.

use std::iter;
use std::sync::Arc;

use titan_proto::id::{JobId, TaskId};

/// A union of more lists is merged into one, to keep lookups fast.
const MAX_LISTS: usize = 16;

#[derive(Debug, Clone)]
pub(super) enum RowSet {
    All,
    /// The union of these sorted lists.
    Lists(Vec<Arc<[u32]>>),
}

impl RowSet {
    pub(super) fn single(row: u32) -> Self {
        Self::Lists(vec![[row].into()])
    }

    pub(super) fn union(sets: impl Iterator<Item = Self>) -> Self {
        let mut lists = Vec::new();
        for set in sets {
            let Self::Lists(more_lists) = set else { return Self::All };
            lists.extend(more_lists);
        }
        lists.sort_unstable_by_key(|list| list.as_ptr());
        lists.dedup_by_key(|list| list.as_ptr());
        if lists.len() > MAX_LISTS {
            let mut rows = lists.concat();
            rows.sort_unstable();
            rows.dedup();
            lists = vec![rows.into()];
        }
        Self::Lists(lists)
    }

    /// Returns the first row that is not less than `row`.
    pub(super) fn first_from(&self, row: u32) -> Option<u32> {
        let Self::Lists(lists) = self else { return Some(row) };
        lists.iter().filter_map(|list| list.get(list.partition_point(|other| *other < row))).min().copied()
    }
}

/// Some of a job's tasks. The set of all tasks also has the indexes beyond the job's last task.
#[derive(Debug, Clone)]
pub struct TaskSet {
    pub job: JobId,
    /// Number of tasks per row.
    pub(super) group_size: u32,
    pub(super) rows: RowSet,
}

impl TaskSet {
    pub fn contains(&self, task: TaskId) -> bool {
        task.job == self.job && self.first_from(task) == Some(task)
    }

    /// Returns the tasks that are also in `other`, which must belong to the same job.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        let rows = match (&self.rows, &other.rows) {
            (RowSet::All, rows) | (rows, RowSet::All) => rows.clone(),
            _ => RowSet::Lists(vec![
                self.intersect(|task| other.first_from(task)).map(|task| task.index / self.group_size).collect(),
            ]),
        };
        Self { rows, ..*self }
    }

    /// Returns the first task that does not come before `task`, which must belong to the same job.
    fn first_from(&self, task: TaskId) -> Option<TaskId> {
        let row = self.rows.first_from(task.index / self.group_size)?;
        Some(TaskId { job: self.job, index: task.index.max(row * self.group_size) })
    }

    /// Returns the tasks that are also in a sorted collection, in time proportional to the smaller of the two. `seek`
    /// returns the collection's first task that does not come before its argument.
    pub fn intersect<F: Fn(TaskId) -> Option<TaskId>>(&self, seek: F) -> impl Iterator<Item = TaskId> + use<F> {
        let set = self.clone();
        let mut next = TaskId { job: set.job, index: 0 };
        iter::from_fn(move || {
            loop {
                let candidate = seek(set.first_from(next)?).filter(|task| task.job == set.job)?;
                next.index = candidate.index + 1;
                if set.contains(candidate) {
                    return Some(candidate);
                }
            }
        })
    }
}
