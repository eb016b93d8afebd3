//! The partial order that job dependencies impose on the tasks of a batch.
//!
//! Task A *precedes* task B if B depends on A, directly or transitively.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::OnceLock;

use titan_manager::JobDependency;
use titan_proto::id::{JobId, TaskId};

/// The properties of a job that determine the task order.
#[derive(Debug)]
pub(crate) struct JobNode {
    pub(crate) dependencies: Vec<JobDependency>,
    /// Number of tasks in a *task group*: a run of consecutive tasks that a per-task dependency (`each = true`) treats
    /// as one unit.
    pub(crate) group_size: u32,
    /// A service precedes no task, because it runs concurrently with its dependents.
    pub(crate) is_service: bool,
    /// Whether the job's tasks receive input files, which may include the outputs of upstream jobs.
    pub(crate) has_inputs: bool,
}

/// The tasks of an upstream job that precede a given downstream task. Variants are ordered from narrow to wide.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DependencyScope {
    /// Only the task group with the same index as the downstream task's group. This applies if the two jobs are
    /// connected by per-task dependencies only.
    SameGroup,
    AllTasks,
}

/// Answers which tasks precede or follow a given task.
#[derive(Debug, Default)]
pub struct TaskOrder {
    /// Each job with its ancestors. Ancestors are computed lazily, because a long chain of jobs has quadratically many
    /// of them in total.
    jobs: Vec<(JobNode, OnceLock<BTreeMap<JobId, DependencyScope>>)>,
    /// The jobs whose output files may be consumed: those that a job with inputs depends on, directly or transitively.
    jobs_with_consumers: BTreeSet<JobId>,
}

impl TaskOrder {
    pub(crate) fn new(jobs: impl Iterator<Item = JobNode>) -> Self {
        let mut order =
            Self { jobs: jobs.map(|job| (job, OnceLock::new())).collect(), jobs_with_consumers: BTreeSet::new() };
        // A job depends only on jobs with lower IDs, so one pass in reverse order reaches all transitive dependencies.
        for (index, (job, _)) in order.jobs.iter().enumerate().rev() {
            if job.has_inputs || order.jobs_with_consumers.contains(&JobId(index as u32)) {
                order.jobs_with_consumers.extend(job.dependencies.iter().map(|dependency| dependency.job));
            }
        }
        order
    }

    /// Returns `true` if downstream tasks may receive the output files of `job`.
    pub fn has_file_consumers(&self, job: JobId) -> bool {
        self.jobs_with_consumers.contains(&job) && !self.node(job).is_service
    }

    fn node(&self, job: JobId) -> &JobNode {
        &self.jobs[job.0 as usize].0
    }

    pub fn has_dependencies(&self, job: JobId) -> bool {
        self.jobs.get(job.0 as usize).is_some_and(|(job, _)| !job.dependencies.is_empty())
    }

    /// Returns the transitive dependencies of `job`, excluding services, each with the scope of its tasks that precede
    /// a task of `job`.
    pub fn ancestors(&self, job: JobId) -> &BTreeMap<JobId, DependencyScope> {
        self.jobs[job.0 as usize].1.get_or_init(|| {
            let mut ancestors = BTreeMap::new();
            let mut pending = vec![(job, DependencyScope::SameGroup)];
            while let Some((current_job, scope)) = pending.pop() {
                for dependency in &self.node(current_job).dependencies {
                    let scope = if dependency.is_per_task { scope } else { DependencyScope::AllTasks };
                    if ancestors.get(&dependency.job).is_none_or(|previous_scope| *previous_scope < scope) {
                        ancestors.insert(dependency.job, scope);
                        pending.push((dependency.job, scope));
                    }
                }
            }
            ancestors.retain(|ancestor, _| !self.node(*ancestor).is_service);
            ancestors
        })
    }

    /// Returns the tasks of `job` that precede or follow `task`, or `None` if the two jobs are independent.
    pub fn related_tasks(&self, task: TaskId, job: JobId) -> Option<RangeInclusive<TaskId>> {
        // A job depends only on jobs with lower IDs.
        let upstream = job.min(task.job);
        let downstream = job.max(task.job);
        let waits_for_all_upstream_tasks = |dependency: &JobDependency| {
            dependency.job == upstream && !dependency.is_per_task && !self.node(upstream).is_service
        };
        let scope = match &self.jobs.get(downstream.0 as usize)?.0.dependencies[..] {
            // Fast path: avoid computing all ancestors if `upstream` is the only direct dependency.
            [dependency] if waits_for_all_upstream_tasks(dependency) => DependencyScope::AllTasks,
            _ => *self.ancestors(downstream).get(&upstream)?,
        };
        let group_index = task.index / self.node(task.job).group_size;
        let group_size = self.node(job).group_size;
        let (first, last) = match scope {
            DependencyScope::SameGroup => (group_index * group_size, group_index * group_size + (group_size - 1)),
            DependencyScope::AllTasks => (0, u32::MAX),
        };
        Some(TaskId { job, index: first }..=TaskId { job, index: last })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_per_task_chains_narrow_predecessors_to_one_group() {
        const PER_TASK: bool = true;
        const WHOLE_JOB: bool = false;
        let job = |group_size, dependencies: &[(u32, bool)]| JobNode {
            dependencies: dependencies
                .iter()
                .map(|&(job, is_per_task)| JobDependency { job: JobId(job), is_per_task, allows_failure: false })
                .collect(),
            group_size,
            is_service: false,
            has_inputs: true,
        };
        let jobs = [
            job(1, &[]),
            job(4, &[(0, WHOLE_JOB)]),
            job(1, &[(1, PER_TASK)]),
            job(1, &[(2, PER_TASK)]),
            job(1, &[(2, WHOLE_JOB)]),
        ];
        let order = TaskOrder::new(jobs.into_iter());
        // Returns the first and last index of the tasks in `other_job` that precede or follow task 2 of `job`.
        let related_range = |job, other_job| {
            order
                .related_tasks(TaskId { job: JobId(job), index: 2 }, JobId(other_job))
                .map(|range| (range.start().index, range.end().index))
        };
        assert_eq!(
            [0, 1, 2, 3, 4].map(|other_job| related_range(3, other_job)),
            [Some((0, u32::MAX)), Some((8, 11)), Some((2, 2)), None, None]
        );
        assert_eq!((related_range(4, 1), related_range(1, 3)), (Some((0, u32::MAX)), Some((0, 0))));
    }
}
