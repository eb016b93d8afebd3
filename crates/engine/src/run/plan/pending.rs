//! Tracks the tasks that a plan has not reused, and finds those that affect a given task.

use std::collections::{BTreeMap, BTreeSet};

use titan_proto::files::LocalPattern;
use titan_proto::id::{JobId, TaskId};
use titan_spec::batch::{Batch, Read};
use titan_spec::order::{TaskOrder, TaskSet};
use titan_spec::paths::DeclaredOutput;

#[derive(Default)]
pub(super) struct PendingTasks {
    pub(super) all: BTreeSet<TaskId>,
    /// Those that are certain to run.
    pub(super) running: BTreeSet<TaskId>,
    /// By the [`path_prefix`] of each of their outputs.
    by_output: BTreeMap<Vec<u8>, BTreeSet<TaskId>>,
}

impl PendingTasks {
    pub(super) fn add(&mut self, task: TaskId, will_run: bool, outputs: &[DeclaredOutput]) {
        self.all.insert(task);
        self.running.extend(will_run.then_some(task));
        for output in outputs {
            self.by_output.entry(path_prefix(&output.local_pattern())).or_default().insert(task);
        }
    }

    /// Returns a job with a pending task whose outputs may be among the `reads` of `task`.
    pub(super) fn find_producer(
        &self,
        task: TaskId,
        reads: &[Read],
        batch: &Batch,
        order: &TaskOrder,
    ) -> Option<JobId> {
        let predecessors: Vec<TaskSet> =
            order.ancestors(task.job).keys().rev().filter_map(|job| order.related_tasks(task, *job)).collect();
        let is_pending = |tasks: &&TaskSet| overlaps(tasks, &self.all);
        let has_output_files = |tasks: &&TaskSet| batch.jobs[tasks.job.0 as usize].has_output_files();
        let producer_of = |read: &Read| match read {
            Read::Project => predecessors.iter().filter(has_output_files).find(is_pending).map(|tasks| tasks.job),
            Read::Job(job) => predecessors.iter().find(|tasks| tasks.job == *job).filter(is_pending).map(|_| *job),
            Read::Partners { dependency_index } => {
                Some(&order.partners(task, *dependency_index).1).filter(is_pending).map(|tasks| tasks.job)
            }
            Read::Shared(_) | Read::Input(_) | Read::Chunk(_) | Read::Stdin(_) | Read::Named(_) => {
                let mut writers = self.possible_writers(path_prefix(&read.pattern()?));
                writers
                    .find_map(|writers| predecessors.iter().find(|tasks| overlaps(tasks, writers)))
                    .map(|tasks| tasks.job)
            }
            // The rest of the project is not part of a signature.
            Read::WorkingDirectory => None,
        };
        reads.iter().find_map(producer_of)
    }

    /// Returns the sets of tasks whose outputs may overlap with a pattern that has this [`path_prefix`].
    fn possible_writers(&self, prefix: Vec<u8>) -> impl Iterator<Item = &BTreeSet<TaskId>> {
        let above: Vec<_> = (0..prefix.len()).filter_map(|length| self.by_output.get(&prefix[..length])).collect();
        let below = self.by_output.range(prefix.clone()..).take_while(move |(output, _)| output.starts_with(&prefix));
        above.into_iter().chain(below.map(|(_, tasks)| tasks))
    }
}

/// Returns a job, apart from `ignored_jobs`, in which `task` directly waits for one of the tasks in `among`.
pub(super) fn find_partner(
    task: TaskId,
    among: &BTreeSet<TaskId>,
    ignored_jobs: &BTreeSet<JobId>,
    order: &TaskOrder,
) -> Option<JobId> {
    let dependencies = order.upstream_jobs(task.job).filter(|(_, job)| !ignored_jobs.contains(job));
    let mut partners = dependencies.map(|(index, _)| order.partners(task, index).1);
    partners.find(|tasks| overlaps(tasks, among)).map(|tasks| tasks.job)
}

pub(super) fn has_task_of(tasks: &BTreeSet<TaskId>, job: JobId) -> bool {
    tasks.range(TaskId { job, index: 0 }..).next().is_some_and(|task| task.job == job)
}

fn overlaps(tasks: &TaskSet, others: &BTreeSet<TaskId>) -> bool {
    tasks.intersect(|task| others.range(task..).next().copied()).next().is_some()
}

/// Returns a text such that two paths or globs can cover the same file only if one's text starts with the other's.
fn path_prefix(pattern: &LocalPattern) -> Vec<u8> {
    match pattern {
        LocalPattern::Literal(path) if !path.is_empty() => [path, &b"/"[..]].concat(),
        _ => pattern.literal_prefix().to_vec(),
    }
}
