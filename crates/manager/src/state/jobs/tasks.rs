//! The tasks of one job. Tasks at its beginning that are over are forgotten, except for their ends, which are kept as
//! runs of equal ends. So a job that grows for ever takes little memory.

use std::collections::VecDeque;
use std::ops::{Index, IndexMut};

use titan_proto::id::AttemptId;

const COMPLETED: Task = Task { state: TaskState::Completed, tried: 0, failures: 0, losses: 0 };
const FAILED: Task = Task { state: TaskState::Failed, ..COMPLETED };
const CANCELLED: Task = Task { state: TaskState::Cancelled, ..COMPLETED };

/// State of a task, with counters of its attempts.
#[derive(Debug, Clone, Default)]
pub(crate) struct Task {
    pub(super) state: TaskState,
    /// Number of attempts that were started.
    pub(crate) tried: u32,
    /// Number of attempts that failed by themselves.
    pub(crate) failures: u32,
    /// Number of attempts that were lost with their worker while they ran.
    pub(crate) losses: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum TaskState {
    #[default]
    Pending,
    /// SCHEDULED or RUNNING: its attempts know which.
    Live(Live),
    /// An attempt has run well, and its files are being put in their places. People see the task as RUNNING.
    Committing,
    Completed,
    Failed,
    Cancelled,
}

/// The live attempts of a task. There are two only if the task may run twice at once, or if one of them has ended and
/// only its outcome is missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Live {
    pub(crate) first: AttemptId,
    pub(crate) second: Option<AttemptId>,
}

impl TaskState {
    /// Returns the live attempts.
    pub(crate) fn live(self) -> impl Iterator<Item = AttemptId> {
        let (first, second) = match self {
            Self::Live(Live { first, second }) => (Some(first), second),
            _ => (None, None),
        };
        first.into_iter().chain(second)
    }

    /// Returns the state with one more live attempt.
    pub(super) fn with(self, attempt: AttemptId) -> Self {
        match self {
            Self::Pending => Self::Live(Live { first: attempt, second: None }),
            Self::Live(Live { first, second: None }) => Self::Live(Live { first, second: Some(attempt) }),
            other => panic!("an attempt is added to a task that can't have it: {other:?}"),
        }
    }

    /// Returns the state without that live attempt.
    pub(super) fn without(self, attempt: AttemptId) -> Self {
        let only = |first| Self::Live(Live { first, second: None });
        match self {
            Self::Live(Live { first, second: Some(second) }) if first == attempt => only(second),
            Self::Live(Live { first, second: Some(second) }) if second == attempt => only(first),
            Self::Live(Live { first, second: None }) if first == attempt => Self::Pending,
            other => panic!("{attempt} is no live attempt of {other:?}"),
        }
    }

    /// Returns true if nothing more is tried: the state is final, or will be when the task's files are in their places.
    pub(crate) fn is_over(self) -> bool {
        self.is_final() || self == Self::Committing
    }

    pub(crate) fn is_final(self) -> bool {
        matches!(self, Self::Completed | Self::Failed | Self::Cancelled)
    }
}

/// Tasks by their index.
#[derive(Debug, Default)]
pub(crate) struct Tasks {
    /// Ends of forgotten tasks, as runs: the index after the last task of a run, and the end that they share.
    forgotten: Vec<(u32, TaskState)>,
    /// The first task that isn't forgotten.
    first: u32,
    known: VecDeque<Task>,
}

impl Tasks {
    /// Returns the number of tasks, forgotten ones included.
    pub(crate) fn len(&self) -> usize {
        self.first as usize + self.known.len()
    }

    /// Returns a task, if it exists. Of a forgotten task only the state is true.
    pub(crate) fn get(&self, index: u32) -> Option<&Task> {
        match index.checked_sub(self.first) {
            Some(place) => self.known.get(place as usize),
            None => {
                let run = self.forgotten.partition_point(|(end, _)| *end <= index);
                Some(match self.forgotten[run].1 {
                    TaskState::Failed => &FAILED,
                    TaskState::Cancelled => &CANCELLED,
                    _ => &COMPLETED,
                })
            }
        }
    }

    /// Adds that many new tasks, and forgets those at the beginning that are over.
    pub(crate) fn grow(&mut self, tasks: u32) {
        while let Some(ended) = self.known.front().map(|task| task.state).filter(|state| state.is_final()) {
            self.known.pop_front();
            self.first += 1;
            match self.forgotten.last_mut() {
                Some((end, state)) if *state == ended => *end = self.first,
                _ => self.forgotten.push((self.first, ended)),
            }
        }
        self.known.extend(std::iter::repeat_n(Task::default(), tasks as usize));
    }

    /// Makes a task PENDING again, even if it was forgotten.
    pub(crate) fn reopen(&mut self, index: u32) {
        while self.first > index {
            self.known.push_front(self[self.first - 1].clone());
            self.first -= 1;
        }
        let runs = self.forgotten.partition_point(|(end, _)| *end < self.first);
        self.forgotten.truncate(runs + 1);
        if let Some((end, _)) = self.forgotten.last_mut() {
            *end = self.first;
        }
        self[index] = Task { tried: self[index].tried, ..Task::default() };
    }

    /// Returns all tasks, forgotten ones included.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Task> {
        (0..self.len() as u32).filter_map(|index| self.get(index))
    }
}

impl Index<u32> for Tasks {
    type Output = Task;

    fn index(&self, index: u32) -> &Task {
        self.get(index).expect("a task that is named is there")
    }
}

impl IndexMut<u32> for Tasks {
    fn index_mut(&mut self, index: u32) -> &mut Task {
        let place = index.checked_sub(self.first).expect("a task that is over doesn't change");
        &mut self.known[place as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_over_is_remembered_in_runs() {
        let mut tasks = Tasks::default();
        let ends = [TaskState::Completed, TaskState::Completed, TaskState::Failed, TaskState::Cancelled];
        for (index, end) in ends.into_iter().cycle().take(400).enumerate() {
            tasks.grow(1);
            tasks[index as u32].state = end;
        }
        tasks.grow(1);
        assert_eq!((tasks.len(), tasks.known.len(), tasks.forgotten.len()), (401, 1, 300));
        for (index, end) in ends.into_iter().cycle().take(400).enumerate() {
            assert_eq!(tasks[index as u32].state, end, "task {index}");
        }
        assert_eq!(tasks.iter().filter(|task| task.state.is_final()).count(), 400);
        assert!(tasks.get(401).is_none());
    }

    #[test]
    fn what_runs_keeps_all_after_it() {
        let mut tasks = Tasks::default();
        tasks.grow(3);
        tasks[1].state = TaskState::Completed;
        tasks.grow(1);
        assert_eq!((tasks.len(), tasks.known.len()), (4, 4));
    }
}
