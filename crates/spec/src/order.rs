//! The partial order that job dependencies impose on the tasks of a batch.
//!
//! Task A *precedes* task B if B depends on A, directly or transitively. Every dependency is a join: a row's *partners*
//! are the rows of the other job that have the same key.

mod task_set;
#[cfg(test)]
mod tests;

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::iter;
use std::sync::Arc;

use titan_manager::journal::JournaledRows;
use titan_manager::{JobDependency, KeyJoins};
use titan_proto::id::{JobId, TaskId};

use crate::batch::join::{JoinError, join_rows};
use crate::batch::{Job, JobRead, JobValues, TaskArray};
use task_set::RowSet;
pub use task_set::TaskSet;

/// The properties of a job that determine the task order.
#[derive(Debug, Default)]
struct JobNode {
    name: String,
    dependencies: Vec<JobDependency>,
    dependents: Vec<Edge>,
    /// Number of consecutive tasks that compute one row.
    group_size: u32,
    /// A service precedes no task, because it runs concurrently with its dependents.
    is_service: bool,
    /// Whether the rows come from an optional axis.
    has_optional_rows: bool,
    /// `None` until the rows are known, and for a job that is independent of all others.
    rows: Option<Arc<TaskArray>>,
    joins: KeyJoins,
    /// Computed lazily, because a long chain of jobs has quadratically many ancestors in total.
    ancestors: OnceCell<BTreeMap<JobId, DependencyScope>>,
}

/// One of the dependencies of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Edge {
    job: JobId,
    dependency_index: usize,
}

/// Identifies the result of [`TaskOrder::partners`]. Tasks that have the same key also have the same partners.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PartnerKey(Edge, u32);

/// The tasks of an upstream job that precede a given downstream task. Variants are ordered from narrow to wide.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DependencyScope {
    /// Only the row with the same index, because the two jobs are connected only by `each`.
    SameRow,
    /// The rows that the joins between the two jobs lead to.
    JoinedRows,
    AllTasks,
}

/// Answers which tasks precede or follow a given task.
#[derive(Debug, Default)]
pub struct TaskOrder {
    jobs: Vec<JobNode>,
    /// The jobs whose output files may be consumed: those that a job with inputs depends on, directly or transitively.
    jobs_with_consumers: BTreeSet<JobId>,
    temporary_jobs: BTreeSet<JobId>,
    /// The rows of a more distant job that the partners with a key lead to.
    reachable_rows: RefCell<HashMap<(PartnerKey, JobId), RowSet>>,
}

impl TaskOrder {
    /// Builds the order of `jobs`, each paired with its number of tasks per row.
    pub fn new<'j>(jobs: impl Iterator<Item = (&'j Job, u32)>, journaled_rows: &JournaledRows) -> Self {
        let mut order = Self::default();
        let jobs: Vec<(JobId, (&Job, u32))> = (0..).map(JobId).zip(jobs).collect();
        for &(id, (job, group_size)) in &jobs {
            for (dependency_index, dependency) in job.dependencies.iter().enumerate() {
                order.jobs[dependency.job.0 as usize].dependents.push(Edge { job: id, dependency_index });
            }
            order.temporary_jobs.extend(job.derived.temporary_for.as_ref().map(|_| id));
            order.jobs.push(JobNode {
                name: job.name.clone(),
                dependencies: job.dependencies.clone(),
                group_size: group_size.max(1),
                is_service: job.service.is_some(),
                has_optional_rows: job.values.has_optional_rows(),
                ..JobNode::default()
            });
        }
        for &(id, (job, _)) in &jobs {
            let rows = match &job.values {
                _ if job.dependencies.is_empty() && order.node(id).dependents.is_empty() => None,
                JobValues::Array(array) => Some(array.clone()),
                _ => journaled_rows.get(id).map(|rows| TaskArray::from_rows(rows.to_vec())),
            };
            // The joins were checked before the rows were stored.
            let _ = rows.map(|rows| order.set_rows(id, Arc::new(rows)));
        }
        // A job depends only on jobs with lower IDs, so one pass in reverse order reaches all transitive dependencies.
        for (id, (job, _)) in jobs.into_iter().rev() {
            let fills_task_dir = |read: &JobRead<'_>| match read {
                JobRead::Project | JobRead::Outputs(_) | JobRead::Shared(_) | JobRead::Input(_) => true,
                JobRead::Stdin(_) | JobRead::Rows(_) => false,
            };
            if job.reads().iter().any(fills_task_dir) || order.jobs_with_consumers.contains(&id) {
                order.jobs_with_consumers.extend(job.dependencies.iter().map(|dependency| dependency.job));
            }
        }
        order
    }

    /// Sets the rows of a job, and joins them with those of its dependencies. Changes nothing if that fails.
    pub fn set_rows(&mut self, job: JobId, rows: Arc<TaskArray>) -> Result<(), JoinError> {
        let mut joins = KeyJoins::new();
        for (index, dependency) in self.node(job).dependencies.iter().enumerate() {
            let upstream = self.node(dependency.job);
            if dependency.is_per_task
                && let Some(upstream_rows) = upstream.rows.as_ref()
            {
                let join = join_rows(
                    dependency,
                    (self.job_name(job), &rows),
                    (&upstream.name, upstream_rows),
                    upstream.has_optional_rows,
                )?;
                joins.extend(join.map(|join| (index, Arc::new(join))));
            }
        }
        let node = &mut self.jobs[job.0 as usize];
        node.rows = Some(rows);
        node.joins = joins;
        self.reachable_rows.get_mut().clear();
        Ok(())
    }

    /// Returns the number of a job's tasks and its joins, if it has dependencies or dependents and its rows are known.
    pub fn task_count_and_joins(&self, job: JobId) -> Option<(u32, &KeyJoins)> {
        let node = self.jobs.get(job.0 as usize)?;
        Some((node.rows.as_ref()?.count() as u32 * node.group_size, &node.joins))
    }

    pub fn job_name(&self, job: JobId) -> &str {
        &self.node(job).name
    }

    /// Returns `true` if downstream tasks may receive the output files of `job`.
    pub fn has_file_consumers(&self, job: JobId) -> bool {
        self.jobs_with_consumers.contains(&job) && !self.node(job).is_service
    }

    pub fn is_service(&self, job: JobId) -> bool {
        self.node(job).is_service
    }

    pub fn has_temporary_jobs(&self) -> bool {
        !self.temporary_jobs.is_empty()
    }

    pub fn is_temporary(&self, job: JobId) -> bool {
        self.temporary_jobs.contains(&job)
    }

    fn node(&self, job: JobId) -> &JobNode {
        &self.jobs[job.0 as usize]
    }

    pub fn has_dependencies(&self, job: JobId) -> bool {
        self.jobs.get(job.0 as usize).is_some_and(|job| !job.dependencies.is_empty())
    }

    /// Returns the direct dependencies of `job` that are not services, each with the index of the dependency.
    pub fn upstream_jobs(&self, job: JobId) -> impl Iterator<Item = (usize, JobId)> {
        let dependencies = self.jobs.get(job.0 as usize).into_iter().flat_map(|job| &job.dependencies);
        dependencies.map(|dependency| dependency.job).enumerate().filter(|(_, job)| !self.node(*job).is_service)
    }

    /// Returns the transitive dependencies of `job`, excluding services, each with the scope of its tasks that precede
    /// a task of `job`.
    pub fn ancestors(&self, job: JobId) -> &BTreeMap<JobId, DependencyScope> {
        self.node(job).ancestors.get_or_init(|| {
            let mut ancestors = BTreeMap::new();
            let mut pending = vec![(job, DependencyScope::SameRow)];
            while let Some((current_job, scope)) = pending.pop() {
                for dependency in &self.node(current_job).dependencies {
                    let scope = match dependency {
                        JobDependency { is_per_task: false, .. } => DependencyScope::AllTasks,
                        JobDependency { by, .. } if by.is_empty() => scope,
                        // Even all rows together need not have every upstream row as a partner.
                        _ => DependencyScope::JoinedRows,
                    };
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

    /// Returns the tasks that `task` waits for through the dependency with this index.
    pub fn partners(&self, task: TaskId, dependency_index: usize) -> (PartnerKey, TaskSet) {
        let (key, job, rows) = self.follow(Edge { job: task.job, dependency_index }, task.job, self.row_of(task));
        (key, self.task_set(job, rows))
    }

    /// Returns the tasks of `job` that precede or follow `task`, or `None` if the two jobs are independent.
    pub fn related_tasks(&self, task: TaskId, job: JobId) -> Option<TaskSet> {
        self.scope(task.job, job)?;
        Some(self.task_set(job, self.related_rows(task.job, self.row_of(task), job)?))
    }

    /// Returns `true` if one of the tasks precedes the other.
    pub fn are_related(&self, task: TaskId, other: TaskId) -> bool {
        self.related_tasks(task, other.job).is_some_and(|tasks| tasks.contains(other))
    }

    /// Lists the tasks of a set that exist.
    pub fn list(&self, tasks: &TaskSet) -> impl Iterator<Item = TaskId> + use<> {
        let count = self.task_count_and_joins(tasks.job).map_or(0, |(count, _)| count);
        tasks.intersect(move |task| (task.index < count).then_some(task))
    }

    /// Returns the first task, the values and the number of each row in `tasks`, in order, if the rows are known.
    pub fn rows_of(&self, tasks: &TaskSet) -> Option<impl Iterator<Item = (TaskId, Vec<Vec<u8>>, u64)>> {
        let JobNode { rows, group_size, .. } = self.node(tasks.job);
        let rows = rows.as_ref()?;
        let first_tasks: BTreeSet<TaskId> = self.list(tasks).filter(|task| task.index % group_size == 0).collect();
        Some(first_tasks.into_iter().map(move |task| {
            let row = task.index / group_size;
            (task, rows.values(row), u64::from(rows.position(row)) + 1)
        }))
    }

    fn row_of(&self, task: TaskId) -> u32 {
        task.index / self.node(task.job).group_size
    }

    fn task_set(&self, job: JobId, rows: RowSet) -> TaskSet {
        TaskSet { job, group_size: self.node(job).group_size, rows }
    }

    /// Returns how the later of two jobs depends on the earlier one, if it does.
    fn scope(&self, job: JobId, other: JobId) -> Option<DependencyScope> {
        let (upstream, downstream) = (job.min(other), job.max(other));
        match self.jobs.get(downstream.0 as usize)?.dependencies[..] {
            // Fast path: avoid computing all ancestors if `upstream` is the only direct dependency.
            [JobDependency { job, is_per_task: false, .. }] if job == upstream && !self.node(job).is_service => {
                Some(DependencyScope::AllTasks)
            }
            _ => self.ancestors(downstream).get(&upstream).copied(),
        }
    }

    /// Follows an edge from a row of `job`, which may be at either end. Returns the other job, and the partners there.
    fn follow(&self, edge: Edge, job: JobId, row: u32) -> (PartnerKey, JobId, RowSet) {
        let downstream = self.node(edge.job);
        let dependency = &downstream.dependencies[edge.dependency_index];
        let is_upward = job == edge.job;
        let (key, rows) = match downstream.joins.get(&edge.dependency_index) {
            Some(join) => {
                let (near, far) =
                    if is_upward { (&join.downstream, &join.upstream) } else { (&join.upstream, &join.downstream) };
                (near.key(row), RowSet::Lists(vec![Arc::clone(far.rows(near.key(row)))]))
            }
            None if !dependency.is_per_task => (0, RowSet::All),
            None if dependency.by.is_empty() => (row, RowSet::single(row)),
            // The downstream job has no rows yet.
            None => (0, RowSet::Lists(Vec::new())),
        };
        (PartnerKey(edge, key), if is_upward { dependency.job } else { edge.job }, rows)
    }

    fn related_rows(&self, job: JobId, row: u32, target: JobId) -> Option<RowSet> {
        let edges = match self.scope(job, target)? {
            DependencyScope::AllTasks => return Some(RowSet::All),
            DependencyScope::SameRow => return Some(RowSet::single(row)),
            DependencyScope::JoinedRows if target > job => self.node(job).dependents.clone(),
            DependencyScope::JoinedRows => {
                (0..self.node(job).dependencies.len()).map(|dependency_index| Edge { job, dependency_index }).collect()
            }
        };
        let reachable_rows = |edge| {
            let (key, neighbor, partners) = self.follow(edge, job, row);
            if neighbor == target {
                return Some(partners);
            }
            let is_between = (neighbor < target) == (job < target) && self.scope(neighbor, target).is_some();
            is_between.then(|| self.rows_beyond(key, neighbor, &partners, target))
        };
        Some(RowSet::union(edges.into_iter().filter_map(reachable_rows)))
    }

    /// Returns the rows of `target` that are related to any of the `partners` in `job`.
    fn rows_beyond(&self, key: PartnerKey, job: JobId, partners: &RowSet, target: JobId) -> RowSet {
        if let Some(rows) = self.reachable_rows.borrow().get(&(key, target)) {
            return rows.clone();
        }
        let count = self.node(job).rows.as_ref().map_or(0, |rows| rows.count() as u32);
        let partners = iter::successors(partners.first_from(0), |row| partners.first_from(row + 1));
        let rows = RowSet::union(
            partners.take_while(|row| *row < count).filter_map(|row| self.related_rows(job, row, target)),
        );
        self.reachable_rows.borrow_mut().insert((key, target), rows.clone());
        rows
    }
}
