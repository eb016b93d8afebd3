//! A job and its tasks. A task takes a few bytes: data that all tasks of a job share is stored once, and data that only
//! few tasks have is stored apart.

use serde::{Deserialize, Serialize};
use titan_collections::SortedMap;
use titan_proto::command::ProcessEnd;
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::time::Timestamp;

use crate::effect::Kept;
use crate::event::{Dependency, HostId, JobSpec};
use crate::pace::Pace;
use crate::tasks::Tasks;

/// State of a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Lifecycle {
    /// Waits for a worker.
    Pending,
    /// Given to a worker; hasn't begun.
    Scheduled,
    /// Runs.
    Running,
    /// Has run well, and its result counts.
    Completed,
    /// Has failed and isn't tried again.
    Failed,
    /// Will not run.
    Cancelled,
}

/// A job and the state of each of its tasks.
#[derive(Debug)]
pub(crate) struct Job {
    pub(crate) spec: JobSpec,
    pub(crate) tasks: Tasks,
    /// Number of its tasks that are over.
    pub(crate) ended: u32,
    /// The task that was the first to end FAILED or CANCELLED.
    pub(crate) spoiled: Option<u32>,
    /// Jobs that wait for this one or its tasks.
    pub(crate) dependents: Vec<Dependent>,
    pub(crate) gate: Gate,
    /// Number of dependencies, from the first on, that don't keep the gate shut. They aren't looked at again.
    pub(crate) passed: usize,
    /// Times that its tasks take.
    pub(crate) pace: Pace,
    /// Hosts that lacked what its tasks need, and how often since a task of the job was last COMPLETED there.
    pub(crate) lacks: SortedMap<HostId, u32>,
    /// Hosts on which its setup has failed, each with the reason that it gave.
    pub(crate) unusable: SortedMap<HostId, String>,
}

/// Gate of a job that waits for other jobs as a whole. Its tasks may start only when the gate is open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Gate {
    /// Some of the other jobs aren't over yet.
    Waiting,
    /// All of the other jobs have ended as they should.
    Open,
    /// The tasks never start, because this task of another job has ended badly.
    Shut(TaskId),
}

/// A job that waits for another one, as that other job keeps it. It mirrors a [`Dependency`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct Dependent {
    pub(crate) job: JobId,
    pub(crate) each: bool,
    pub(crate) any_end: bool,
}

/// An end that others may wait for.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Turn {
    /// A task has ended.
    Task(TaskId),
    /// A job is over, or a task of it is the first that ended badly.
    Job(JobId),
}

impl Job {
    /// Returns the indexes of a group's tasks, whether these tasks exist or not.
    pub(crate) fn group(&self, number: u32) -> std::ops::Range<u32> {
        let first = number.saturating_mul(self.spec.group);
        first..first.saturating_add(self.spec.group)
    }

    pub(crate) fn new(spec: JobSpec) -> Self {
        Self {
            spec,
            tasks: Tasks::default(),
            ended: 0,
            spoiled: None,
            dependents: Vec::new(),
            gate: Gate::Waiting,
            passed: 0,
            pace: Pace::default(),
            lacks: SortedMap::new(),
            unusable: SortedMap::new(),
        }
    }

    /// Returns true if it has all its tasks and they are over.
    pub(crate) fn is_over(&self) -> bool {
        self.spec.closed && self.ended as usize == self.tasks.len()
    }

    /// Returns the dependencies by which task i waits for task i.
    pub(crate) fn each(&self) -> impl Iterator<Item = &Dependency> {
        self.spec.after.iter().filter(|dependency| dependency.each)
    }
}

/// An attempt that has ended, with its host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tried {
    pub(crate) task: TaskId,
    pub(crate) attempt: AttemptId,
    pub(crate) host: HostId,
    pub(crate) process: Option<ProcessEnd>,
}

impl From<Kept> for Tried {
    fn from(Kept { task, attempt, host, process, .. }: Kept) -> Self {
        Self { task, attempt, host, process }
    }
}

/// Troubles that a task has had. Only tasks that aren't over and have had some have an entry.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Trouble {
    /// Host on which it failed or was lost last. It goes to another host if there is one.
    pub(crate) avoid: Option<HostId>,
    /// Time before which it isn't tried again.
    pub(crate) retried_at: Option<Timestamp>,
    /// The last attempt that failed.
    pub(crate) last_failed: Option<Tried>,
    /// Hosts that lack what it needs, each with the reason that it gave. The task never goes there again.
    pub(crate) lacks: SortedMap<HostId, String>,
    /// Number of times that its inputs had moved when an attempt was about to begin.
    pub(crate) moves: u32,
    /// Number of times that it ran when the time of a lent worker was over.
    pub(crate) cuts: u32,
}

/// State of a task, with counters of its attempts.
#[derive(Debug, Clone, Default)]
pub(crate) struct Task {
    pub(crate) state: TaskState,
    /// Number of attempts that were started.
    pub(crate) tried: u32,
    /// Number of attempts that failed by themselves.
    pub(crate) failures: u32,
    /// Number of attempts that were lost with their worker while they ran.
    pub(crate) losses: u32,
}

impl Task {
    /// Makes a task of which only its end is known.
    pub(crate) const fn ended(state: TaskState) -> Self {
        Self { state, tried: 0, failures: 0, losses: 0 }
    }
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
    pub(crate) fn with(self, attempt: AttemptId) -> Self {
        match self {
            Self::Pending => Self::Live(Live { first: attempt, second: None }),
            Self::Live(Live { first, second: None }) => Self::Live(Live { first, second: Some(attempt) }),
            other => panic!("an attempt is added to a task that can't have it: {other:?}"),
        }
    }

    /// Returns the state without that live attempt.
    pub(crate) fn without(self, attempt: AttemptId) -> Self {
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
