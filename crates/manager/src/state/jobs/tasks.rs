//! The tasks of one job.
//!
//! Leading tasks that have finished are compacted: only their final states are retained, run-length encoded. A job that
//! grows indefinitely therefore uses little memory.

use std::collections::VecDeque;
use std::ops::{Index, IndexMut};

use titan_proto::id::AttemptId;

// Stand-ins for compacted tasks, whose counters are not retained.
const COMPACTED_COMPLETED: Task = Task { state: TaskState::Completed, attempt_count: 0, failures: 0, losses: 0 };
const COMPACTED_FAILED: Task = Task { state: TaskState::Failed, ..COMPACTED_COMPLETED };
const COMPACTED_CANCELLED: Task = Task { state: TaskState::Cancelled, ..COMPACTED_COMPLETED };

/// State of a task, with counters of its attempts.
#[derive(Debug, Clone, Default)]
pub(crate) struct Task {
    pub(super) state: TaskState,
    /// Number of attempts that were started.
    pub(crate) attempt_count: u32,
    /// Number of attempts that failed through the task's fault.
    pub(crate) failures: u32,
    /// Number of attempts that were running when their worker was lost.
    pub(crate) losses: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum TaskState {
    #[default]
    Pending,
    /// SCHEDULED or RUNNING, depending on the phases of the attempts.
    Live(LiveAttempts),
    /// An attempt succeeded, and its output files are being committed. Shown to the user as RUNNING.
    Committing,
    Completed,
    Failed,
    Cancelled,
}

/// The attempts whose outcomes can still affect a task. There are two only if attempts may overlap, or if one has
/// exited and its outcome is outstanding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LiveAttempts {
    pub(crate) first: AttemptId,
    pub(crate) second: Option<AttemptId>,
}

impl TaskState {
    pub(crate) fn live_attempts(self) -> impl Iterator<Item = AttemptId> {
        let (first, second) = match self {
            Self::Live(LiveAttempts { first, second }) => (Some(first), second),
            _ => (None, None),
        };
        first.into_iter().chain(second)
    }

    /// Returns the state with one more live attempt.
    pub(super) fn with_attempt(self, attempt: AttemptId) -> Self {
        match self {
            Self::Pending => Self::Live(LiveAttempts { first: attempt, second: None }),
            Self::Live(LiveAttempts { first, second: None }) => {
                Self::Live(LiveAttempts { first, second: Some(attempt) })
            }
            other => panic!("cannot add an attempt to a task in this state: {other:?}"),
        }
    }

    /// Returns the state without this live attempt.
    pub(super) fn without_attempt(self, attempt: AttemptId) -> Self {
        let single_attempt = |first| Self::Live(LiveAttempts { first, second: None });
        match self {
            Self::Live(LiveAttempts { first, second: Some(second) }) if first == attempt => single_attempt(second),
            Self::Live(LiveAttempts { first, second: Some(second) }) if second == attempt => single_attempt(first),
            Self::Live(LiveAttempts { first, second: None }) if first == attempt => Self::Pending,
            other => panic!("{attempt} is not a live attempt of {other:?}"),
        }
    }

    /// Returns true if the task needs no more attempts: its state is final, or will be once its outputs are committed.
    pub(crate) fn is_done_running(self) -> bool {
        self.is_final() || self == Self::Committing
    }

    pub(crate) fn is_final(self) -> bool {
        matches!(self, Self::Completed | Self::Failed | Self::Cancelled)
    }
}

/// A job's tasks, by index.
#[derive(Debug, Default)]
pub(crate) struct TaskList {
    /// Final states of the compacted tasks, as pairs of a run's exclusive end index and its state.
    compacted_runs: Vec<(u32, TaskState)>,
    /// Number of compacted tasks, which is also the index of the first task in `uncompacted`.
    compacted_len: u32,
    uncompacted: VecDeque<Task>,
}

impl TaskList {
    /// Returns the number of tasks, including compacted ones.
    pub(crate) fn len(&self) -> usize {
        self.compacted_len as usize + self.uncompacted.len()
    }

    /// Returns a task, if it exists. For a compacted task, only the state is accurate; the counters are zero.
    pub(crate) fn get(&self, index: u32) -> Option<&Task> {
        match index.checked_sub(self.compacted_len) {
            Some(offset) => self.uncompacted.get(offset as usize),
            None => {
                let run_index = self.compacted_runs.partition_point(|(run_end, _)| *run_end <= index);
                Some(match self.compacted_runs[run_index].1 {
                    TaskState::Failed => &COMPACTED_FAILED,
                    TaskState::Cancelled => &COMPACTED_CANCELLED,
                    _ => &COMPACTED_COMPLETED,
                })
            }
        }
    }

    /// Appends `count` new tasks, and compacts the leading tasks that have finished.
    pub(crate) fn grow(&mut self, count: u32) {
        while let Some(final_state) = self.uncompacted.front().map(|task| task.state).filter(|state| state.is_final()) {
            self.uncompacted.pop_front();
            self.compacted_len += 1;
            match self.compacted_runs.last_mut() {
                Some((run_end, state)) if *state == final_state => *run_end = self.compacted_len,
                _ => self.compacted_runs.push((self.compacted_len, final_state)),
            }
        }
        self.uncompacted.extend(std::iter::repeat_n(Task::default(), count as usize));
    }

    /// Makes a task PENDING again, even if it was compacted.
    pub(crate) fn reopen(&mut self, index: u32) {
        while self.compacted_len > index {
            self.uncompacted.push_front(self[self.compacted_len - 1].clone());
            self.compacted_len -= 1;
        }
        let last_run_index = self.compacted_runs.partition_point(|(run_end, _)| *run_end < self.compacted_len);
        self.compacted_runs.truncate(last_run_index + 1);
        if let Some((run_end, _)) = self.compacted_runs.last_mut() {
            *run_end = self.compacted_len;
        }
        self[index] = Task { attempt_count: self[index].attempt_count, ..Task::default() };
    }

    /// Returns all tasks, including compacted ones.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Task> {
        (0..self.len() as u32).filter_map(|index| self.get(index))
    }
}

impl Index<u32> for TaskList {
    type Output = Task;

    fn index(&self, index: u32) -> &Task {
        self.get(index).expect("the task index is in range")
    }
}

impl IndexMut<u32> for TaskList {
    fn index_mut(&mut self, index: u32) -> &mut Task {
        let offset = index.checked_sub(self.compacted_len).expect("a compacted task is never modified");
        &mut self.uncompacted[offset as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finished_prefix_is_run_length_encoded() {
        let mut tasks = TaskList::default();
        let final_states = [TaskState::Completed, TaskState::Completed, TaskState::Failed, TaskState::Cancelled];
        for (index, state) in final_states.into_iter().cycle().take(400).enumerate() {
            tasks.grow(1);
            tasks[index as u32].state = state;
        }
        tasks.grow(1);
        // Each cycle of four states forms three runs, because the two COMPLETED tasks share one.
        assert_eq!((tasks.len(), tasks.uncompacted.len(), tasks.compacted_runs.len()), (401, 1, 300));
        for (index, state) in final_states.into_iter().cycle().take(400).enumerate() {
            assert_eq!(tasks[index as u32].state, state, "task {index}");
        }
        assert_eq!(tasks.iter().filter(|task| task.state.is_final()).count(), 400);
        assert!(tasks.get(401).is_none());
    }

    #[test]
    fn unfinished_task_prevents_compaction_of_later_tasks() {
        let mut tasks = TaskList::default();
        tasks.grow(3);
        tasks[1].state = TaskState::Completed;
        tasks.grow(1);
        assert_eq!((tasks.len(), tasks.uncompacted.len()), (4, 4));
    }
}
