//! Selects and orders tasks, for the tables of `titan tasks` and of the report.

use std::cmp::Reverse;
use std::fmt::Write as _;

use titan_manager::{HostId, TaskLifecycle};
use titan_proto::id::TaskId;

use super::{BatchHistory, TaskView};

/// The order of a list of tasks. Ties are in the order of the ids.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum TaskOrder {
    #[default]
    Id,
    /// The states that need the most attention come first.
    State,
    Host,
    /// This order and the following ones are descending.
    Attempts,
    Duration,
    Memory,
}

impl TaskOrder {
    /// Every order, with its name.
    pub const NAMED: [(&str, Self); 6] = [
        ("id", Self::Id),
        ("state", Self::State),
        ("host", Self::Host),
        ("attempts", Self::Attempts),
        ("duration", Self::Duration),
        ("memory", Self::Memory),
    ];

    pub fn parse(name: &str) -> Option<Self> {
        Self::NAMED.iter().find(|(candidate, _)| candidate.eq_ignore_ascii_case(name)).map(|(_, order)| *order)
    }
}

/// A selection of tasks. A task must match every field that is not empty.
#[derive(Debug, Clone, Default)]
pub struct TaskQuery {
    pub states: Vec<TaskLifecycle>,
    /// Hosts of the task's current or final attempt.
    pub hosts: Vec<String>,
    pub jobs: Vec<String>,
    /// Text that the task's id, host, values or reason contains, ignoring ASCII case.
    pub text: String,
    pub order: TaskOrder,
}

impl TaskQuery {
    /// Returns the matching tasks in order.
    pub fn run(&self, history: &BatchHistory) -> Vec<TaskId> {
        let needle = self.text.to_ascii_lowercase();
        let mut haystack = String::new();
        let mut contains_text = |task: &TaskView<'_>| {
            haystack.clear();
            let _ = write!(
                haystack,
                "{}\n{}\n{}\n",
                task.id(),
                task.host_name().unwrap_or(""),
                task.remark().unwrap_or_default()
            );
            task.write_values(&mut haystack);
            haystack.make_ascii_lowercase();
            haystack.contains(&needle)
        };
        let is_listed =
            |names: &[String], name| names.is_empty() || names.iter().any(|listed| Some(listed.as_str()) == name);
        let tasks = history.tasks().filter(|task| {
            (self.states.is_empty() || self.states.contains(&task.state))
                && is_listed(&self.hosts, task.host_name())
                && is_listed(&self.jobs, Some(task.job_name()))
                && (needle.is_empty() || contains_text(task))
        });
        if self.order == TaskOrder::Id {
            return tasks.map(|task| task.task).collect();
        }
        let host_ranks = rank_hosts(history);
        let mut ranked: Vec<_> = tasks.map(|task| (Reverse(self.rank(&task, &host_ranks)), task.task)).collect();
        ranked.sort_unstable();
        ranked.into_iter().map(|(_, task)| task).collect()
    }

    /// Returns the sort key of a task. The highest comes first, and `None` last.
    fn rank(&self, task: &TaskView<'_>, host_ranks: &[u64]) -> Option<u64> {
        use TaskLifecycle::{Cancelled, Completed, Failed, Pending, Running, Scheduled};
        match self.order {
            TaskOrder::Id => None,
            TaskOrder::State => {
                let states = [Completed, Pending, Scheduled, Running, Cancelled, Failed];
                states.iter().position(|state| *state == task.state).map(|position| position as u64)
            }
            TaskOrder::Host => task.attempt.and_then(|attempt| host_ranks.get(attempt.host.0 as usize).copied()),
            TaskOrder::Attempts => Some(task.attempt_count().into()),
            TaskOrder::Duration => task.run_time_us(),
            TaskOrder::Memory => task.process().map(|process| process.max_rss_bytes),
        }
    }
}

/// Returns a sort key for each host ID, which is highest for the first name in the alphabet.
fn rank_hosts(history: &BatchHistory) -> Vec<u64> {
    let mut hosts: Vec<HostId> = (0..history.host_names.len() as u32).map(HostId).collect();
    hosts.sort_by_key(|host| Reverse(history.host_name(*host)));
    let mut ranks = vec![0; hosts.len()];
    for (host, rank) in hosts.iter().zip(0..) {
        ranks[host.0 as usize] = rank;
    }
    ranks
}
