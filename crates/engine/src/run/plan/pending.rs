//! Tracks the tasks that a plan has not reused, and finds those that affect a given task.

use std::collections::{BTreeMap, BTreeSet};

use titan_project::files::TaskFiles;
use titan_proto::files::{OutputPattern, has_glob, unescape_glob};
use titan_proto::id::{JobId, TaskId};
use titan_spec::batch::Batch;
use titan_spec::order::{TaskOrder, TaskSet};
use titan_spec::paths::{DeclaredOutput, path_to_bytes};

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
        for pattern in outputs.iter().map(DeclaredOutput::local_pattern) {
            let prefix = if has_glob(&pattern) {
                path_prefix(&pattern, true)
            } else {
                path_prefix(&unescape_glob(&pattern), false)
            };
            self.by_output.entry(prefix).or_default().insert(task);
        }
    }

    /// Returns a job with a pending task whose outputs `task` may receive, or reads through `named_paths`.
    pub(super) fn find_producer(
        &self,
        task: TaskId,
        (files, named_paths): (&TaskFiles, &BTreeSet<Vec<u8>>),
        batch: &Batch,
        order: &TaskOrder,
    ) -> Option<JobId> {
        let predecessors: Vec<TaskSet> =
            order.ancestors(task.job).keys().rev().filter_map(|job| order.related_tasks(task, *job)).collect();
        let is_input = |job: JobId| {
            files.input_jobs.contains(&job) || (files.is_synced && batch.jobs[job.0 as usize].has_output_files())
        };
        let partners = files.input_joins.iter().map(|index| order.partners(task, *index).1);
        let mut producers = partners.chain(predecessors.iter().filter(|tasks| is_input(tasks.job)).cloned());
        if let Some(tasks) = producers.find(|tasks| overlaps(tasks, &self.all)) {
            return Some(tasks.job);
        }
        let inputs =
            files.inputs.iter().chain(&files.shared_inputs).map(|input| path_prefix(&input.local_path, input.is_glob));
        let split_file = files.chunk.iter().map(|chunk| path_prefix(path_to_bytes(&chunk.path), false));
        let named = named_paths.iter().map(|glob| path_prefix(glob, has_glob(glob)));
        inputs.chain(split_file).chain(named).find_map(|prefix| {
            let above = (0..prefix.len()).filter_map(|length| self.by_output.get(&prefix[..length]));
            let below = self.by_output.range(prefix.clone()..).take_while(|(output, _)| output.starts_with(&prefix));
            let mut writers = above.chain(below.map(|(_, tasks)| tasks));
            writers
                .find_map(|writers| predecessors.iter().find(|tasks| overlaps(tasks, writers)))
                .map(|tasks| tasks.job)
        })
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
fn path_prefix(path: &[u8], is_glob: bool) -> Vec<u8> {
    let prefix = if is_glob {
        OutputPattern { text: path.to_vec(), is_glob }.literal_prefix().to_vec()
    } else {
        [path, b"/"].concat()
    };
    prefix.trim_prefix(b"./").to_vec()
}
