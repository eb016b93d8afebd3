//! The partial order of a batch's tasks. A task *precedes* another if that one waits for it, directly or through others.

use std::ops::RangeInclusive;
use std::sync::OnceLock;

use titan_collections::{SortedMap, SortedSet};
use titan_manager::Dependency;
use titan_proto::id::{JobId, TaskId};

/// What the order depends on, for one job.
#[derive(Debug)]
pub(crate) struct JobNode {
    pub(crate) after: Vec<Dependency>,
    /// Number of tasks that `each` treats as one.
    pub(crate) group: u32,
    /// A service precedes nothing, because it runs beside the tasks that wait for it.
    pub(crate) is_service: bool,
    pub(crate) has_inputs: bool,
}

/// Which tasks of an earlier job precede a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Extent {
    SameNumber,
    All,
}

#[derive(Debug, Default)]
pub struct TaskOrder {
    /// The ancestors of a job are computed on demand, since a long chain has quadratically many.
    jobs: Vec<(JobNode, OnceLock<SortedMap<JobId, Extent>>)>,
    /// The jobs that precede a job with inputs.
    inherited: SortedSet<JobId>,
}

impl TaskOrder {
    pub(crate) fn new(jobs: impl Iterator<Item = JobNode>) -> Self {
        let mut order = Self { jobs: jobs.map(|job| (job, OnceLock::new())).collect(), inherited: SortedSet::new() };
        for (index, (job, _)) in order.jobs.iter().enumerate().rev() {
            if job.has_inputs || order.inherited.contains(&JobId(index as u32)) {
                order.inherited.extend(job.after.iter().map(|dependency| dependency.job));
            }
        }
        order
    }

    /// Returns true if later tasks may get the files of this job.
    pub fn is_inherited(&self, job: JobId) -> bool {
        self.inherited.contains(&job) && !self.node(job).is_service
    }

    fn node(&self, job: JobId) -> &JobNode {
        &self.jobs[job.0 as usize].0
    }

    pub fn has_predecessors(&self, job: JobId) -> bool {
        self.jobs.get(job.0 as usize).is_some_and(|(job, _)| !job.after.is_empty())
    }

    /// Returns the jobs with tasks that precede those of `job`.
    pub fn ancestors(&self, job: JobId) -> &SortedMap<JobId, Extent> {
        self.jobs[job.0 as usize].1.get_or_init(|| {
            let mut ancestors = SortedMap::new();
            let mut pending = vec![(job, Extent::SameNumber)];
            while let Some((next, extent)) = pending.pop() {
                for dependency in &self.node(next).after {
                    let extent = if dependency.each { extent } else { Extent::All };
                    if ancestors.get(&dependency.job).is_none_or(|known| *known < extent) {
                        ancestors.insert(dependency.job, extent);
                        pending.push((dependency.job, extent));
                    }
                }
            }
            ancestors.retain(|ancestor, _| !self.node(*ancestor).is_service);
            ancestors
        })
    }

    /// Returns the tasks of `job` that precede or follow `task`. A job depends only on jobs with lower IDs.
    pub fn related(&self, task: TaskId, job: JobId) -> Option<RangeInclusive<TaskId>> {
        let earlier = job.min(task.job);
        let later = job.max(task.job);
        let is_direct = |after: &Dependency| after.job == earlier && !after.each && !self.node(earlier).is_service;
        let extent = match &self.jobs.get(later.0 as usize)?.0.after[..] {
            [only] if is_direct(only) => Extent::All,
            _ => *self.ancestors(later).get(&earlier)?,
        };
        let number = task.index / self.node(task.job).group;
        let group = self.node(job).group;
        let (first, last) = match extent {
            Extent::SameNumber => (number * group, number * group + (group - 1)),
            Extent::All => (0, u32::MAX),
        };
        Some(TaskId { job, index: first }..=TaskId { job, index: last })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_chain_of_each_limits_the_predecessors_to_one_number() {
        let job = |group, after: &[(u32, bool)]| JobNode {
            after: after.iter().map(|&(job, each)| Dependency { job: JobId(job), each, any_end: false }).collect(),
            group,
            is_service: false,
            has_inputs: true,
        };
        let jobs =
            [job(1, &[]), job(4, &[(0, false)]), job(1, &[(1, true)]), job(1, &[(2, true)]), job(1, &[(2, false)])];
        let order = TaskOrder::new(jobs.into_iter());
        let related = |job, other| {
            order
                .related(TaskId { job: JobId(job), index: 2 }, JobId(other))
                .map(|it| (it.start().index, it.end().index))
        };
        assert_eq!(
            [0, 1, 2, 3, 4].map(|other| related(3, other)),
            [Some((0, u32::MAX)), Some((8, 11)), Some((2, 2)), None, None]
        );
        assert_eq!((related(4, 1), related(1, 3)), (Some((0, u32::MAX)), Some((0, 0))));
    }
}
