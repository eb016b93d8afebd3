//! Jobs and the states of their tasks.
//!
//! Each task needs only a few bytes. Data that all tasks of a job share is stored once, and data that few tasks have is
//! stored in other components.

mod dependencies;
mod durations;
mod invariants;
mod joins;
mod requests;
mod tasks;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Index, IndexMut, Range};
use std::sync::Arc;
use std::time::Duration;

use titan_proto::failure::FailureReason;
use titan_proto::id::{AttemptId, JobId, TaskId};

use super::services::ServiceTable;
use crate::effect::AcceptedResult;
use crate::event::{HostId, JobDependency, JobSpec, RerunPolicy, ServiceState};
use crate::id::TaskIdSource;
use crate::join::KeyJoins;
use crate::journal::recovered::schedule::RecoveredSchedule;
use crate::status::TaskCounts;
use crate::task_durations::TaskDurations;
pub(crate) use dependencies::{DependencyGate, DependencyStatus, DependentJob, FinishEvent};
use joins::JoinProgress;
use requests::RowTable;
use tasks::TaskList;
pub(crate) use tasks::{Task, TaskState};

/// A job and the state of each of its tasks. `spec.task_count` is kept up to date as the job grows.
#[derive(Debug)]
pub(crate) struct ManagedJob {
    pub(crate) spec: JobSpec,
    tasks: TaskList,
    /// Set if the job has [`JobSpec::row_limits`].
    row_table: Option<Box<RowTable>>,
    /// Number of PENDING tasks.
    pub(crate) pending_count: u32,
    /// Number of tasks in a final state.
    pub(crate) finished_count: u32,
    failed_count: u32,
    cancelled_count: u32,
    /// Index of the FAILED or CANCELLED task that dependent tasks cite when they cannot run. This is the first such
    /// task, or the latest one for a service.
    pub(crate) failure_cause_index: Option<u32>,
    /// Jobs that depend on this one.
    pub(crate) dependents: Vec<DependentJob>,
    /// Whether the job is a service or depends on one, directly or not.
    pub(crate) involves_service: bool,
    /// The progress of the dependencies that have key columns, by the dependency's index.
    pub(crate) joins: BTreeMap<usize, JoinProgress>,
    /// Whether the job's dependencies on entire jobs allow its tasks to start.
    pub(crate) gate: DependencyGate,
    /// Number of leading entries of `spec.dependencies` that are known to be satisfied. They are not checked again.
    pub(crate) satisfied_prefix_len: usize,
    pub(crate) durations: TaskDurations,
    /// The total run time of the completed tasks that were not reused, and their number.
    run_times: (Duration, u32),
    /// Hosts on which the job's setup has failed, each with the reported reason.
    pub(crate) excluded_hosts: BTreeMap<HostId, FailureReason>,
}

impl ManagedJob {
    /// Returns the task indexes of a group (see [`JobSpec::group_size`]), whether these tasks exist or not.
    pub(crate) fn group_range(&self, group_index: u32) -> Range<u32> {
        let first = group_index.saturating_mul(self.spec.group_size);
        first..first.saturating_add(self.spec.group_size)
    }

    /// Returns true if the job is closed and all of its tasks are in a final state.
    pub(crate) fn is_finished(&self) -> bool {
        self.spec.is_closed && self.finished_count as usize == self.tasks.len()
    }

    /// Returns the total number of tasks, and the number in each final state.
    pub(crate) fn counts(&self) -> TaskCounts {
        TaskCounts {
            total: self.spec.task_count.into(),
            completed: (self.finished_count - self.failed_count - self.cancelled_count).into(),
            failed: self.failed_count.into(),
            cancelled: self.cancelled_count.into(),
            is_growing: !self.spec.is_closed || self.spec.awaits_rows,
            ..TaskCounts::default()
        }
    }

    pub(crate) fn depends_on(&self, upstream: JobId) -> bool {
        self.spec.dependencies.iter().any(|dependency| dependency.job == upstream)
    }

    /// Returns the dependencies in which a task waits for only some upstream tasks, each with its index.
    pub(crate) fn per_task_dependencies(&self) -> impl Iterator<Item = (usize, &JobDependency)> {
        self.spec.dependencies.iter().enumerate().filter(|(_, dependency)| dependency.is_per_task)
    }
}

/// All jobs. Jobs and task states change only through this type's methods, which keep the totals up to date.
#[derive(Debug, Default)]
pub(crate) struct JobTable {
    jobs: Vec<ManagedJob>,
    task_ids: Option<Arc<dyn TaskIdSource>>,
    /// Number of leading jobs that are known to be finished.
    finished_prefix_len: usize,
    /// The total number of tasks, and the number in each final state.
    counts: TaskCounts,
    /// Grows by one for each new task, and for each change of a task's state.
    version: u64,
    /// Number of jobs that may grow.
    open_job_count: usize,
    /// Number of jobs that await their rows.
    unread_job_count: usize,
    requests_gpus: bool,
    /// The smallest memory per slot that any job requires.
    min_slot_memory_bytes: Option<u64>,
    /// Number of jobs for each value of [`TaskDurations::queue_depth`]. Only the largest key is used, so jobs that
    /// still have the initial depth of 1 are not counted.
    job_count_by_queue_depth: BTreeMap<u32, usize>,
    /// The round-trip time of the most distant worker, to which those depths apply.
    max_round_trip: Duration,
    /// For each host, the number of jobs whose setup has failed there.
    failed_setup_counts: BTreeMap<HostId, usize>,
    /// The result of each task in [`TaskState::Committing`].
    commits: BTreeMap<TaskId, AcceptedResult>,
    /// Finished tasks and jobs whose dependents have not been reevaluated yet. Empty between manager events.
    finish_events: Vec<FinishEvent>,
    /// Jobs whose rows differ, and whose next row has not been compared with the hosts yet.
    row_checks: BTreeSet<JobId>,
}

impl JobTable {
    pub(crate) fn new(task_ids: Option<Arc<dyn TaskIdSource>>) -> Self {
        Self { task_ids, ..Self::default() }
    }

    /// Returns the id by which messages name a task.
    pub(crate) fn display_id(&self, task: TaskId) -> String {
        let JobSpec { name, group_size, .. } = &self[task.job].spec;
        match &self.task_ids {
            Some(task_ids) => task_ids.format_group_id(task),
            None => format!("{name}:{}", u64::from(task.index / group_size) + 1),
        }
    }

    /// Adds an open job without tasks, and restores its excluded hosts and task durations.
    pub(crate) fn add(
        &mut self,
        mut spec: JobSpec,
        schedule: &mut RecoveredSchedule,
        services: &ServiceTable,
    ) -> JobId {
        let job = JobId(self.jobs.len() as u32);
        self.open_job_count += 1;
        self.unread_job_count += usize::from(spec.awaits_rows);
        self.requests_gpus |= spec.request.gpu_thousandths > 0;
        let joins = std::mem::take(&mut spec.joins);
        self.min_slot_memory_bytes = Some(self.min_slot_memory_bytes.unwrap_or(u64::MAX).min(spec.slot_memory_bytes));
        for (dependency_index, dependency) in spec.dependencies.iter().enumerate() {
            let &JobDependency { job: upstream, is_per_task, allows_failure, .. } = dependency;
            assert!(upstream < job, "a job can only depend on earlier jobs");
            self.job_mut(upstream).dependents.push(DependentJob { job, dependency_index, is_per_task, allows_failure });
        }
        let involves_service =
            spec.service.is_some() || spec.dependencies.iter().any(|dependency| self[dependency.job].involves_service);
        let raises = schedule.memory_raises.remove(&job).unwrap_or_default();
        let row_table = spec.row_limits.clone().map(|source| Box::new(RowTable::new(source, raises)));
        let excluded_hosts = spec.excluded_hosts.iter().map(|(host, reason)| (*host, reason.into())).collect();
        self.jobs.push(ManagedJob {
            spec: JobSpec { is_closed: false, task_count: 0, ..spec },
            tasks: TaskList::default(),
            row_table,
            pending_count: 0,
            finished_count: 0,
            failed_count: 0,
            cancelled_count: 0,
            failure_cause_index: None,
            dependents: Vec::new(),
            involves_service,
            joins: BTreeMap::new(),
            gate: DependencyGate::Waiting,
            satisfied_prefix_len: 0,
            durations: TaskDurations::default(),
            run_times: (Duration::ZERO, 0),
            excluded_hosts,
        });
        for (host, reason) in schedule.hosts.excluded_by_job.remove(&job).unwrap_or_default() {
            self.exclude_host(job, host, reason);
        }
        for duration in schedule.durations.remove(&job).unwrap_or_default().samples() {
            self.record_duration(job, duration);
            self.record_run_time(job, duration);
        }
        self.set_joins(job, joins);
        self.recompute_gate(job, services);
        job
    }

    fn set_joins(&mut self, job: JobId, joins: KeyJoins) {
        for (dependency_index, join) in joins {
            let progress = JoinProgress::new(join, &self[self[job].spec.dependencies[dependency_index].job]);
            self.job_mut(job).joins.insert(dependency_index, progress);
        }
    }

    /// Ends a job's wait for its rows. If there are none, removes the task that stood for them.
    pub(crate) fn set_rows(&mut self, job: JobId, has_rows: bool, joins: KeyJoins) {
        self.unread_job_count -= 1;
        self.job_mut(job).spec.awaits_rows = false;
        self.set_joins(job, joins);
        if !has_rows {
            if self[job].is_finished() {
                self.reopen(TaskId { job, index: 0 });
            }
            self.counts.total -= 1;
            let job = self.job_mut(job);
            job.tasks = TaskList::default();
            job.spec.task_count = 0;
            job.pending_count = 0;
            job.failure_cause_index = None;
        }
    }

    /// Calls `update` for each join in which `upstream` is waited for. It returns the key to reevaluate, if any.
    fn update_joins(&mut self, upstream: JobId, update: impl Fn(&mut JoinProgress) -> Option<u32>) {
        for i in 0..self[upstream].dependents.len() {
            let dependent = self[upstream].dependents[i];
            if let Some(key) = self.job_mut(dependent.job).joins.get_mut(&dependent.dependency_index).and_then(&update)
            {
                self.finish_events.push(FinishEvent::KeyFinishedOrFailed(dependent, key));
            }
        }
    }

    /// Adds PENDING tasks to a job, and returns their indexes.
    pub(crate) fn grow(&mut self, job: JobId, count: u32) -> Range<u32> {
        self.counts.total += u64::from(count);
        self.version += u64::from(count);
        self.finished_prefix_len = self.finished_prefix_len.min(job.0 as usize);
        let job = self.job_mut(job);
        job.tasks.grow(count);
        job.pending_count += count;
        job.spec.task_count += count;
        if let Some(table) = &mut job.row_table
            && !job.spec.awaits_rows
        {
            table.grow_to(job.spec.task_count);
        }
        job.spec.task_count - count..job.spec.task_count
    }

    pub(crate) fn close(&mut self, job: JobId) {
        self.open_job_count -= usize::from(!std::mem::replace(&mut self.job_mut(job).spec.is_closed, true));
    }

    /// Switches a service to a new version, and clears the excluded hosts of the old version.
    pub(crate) fn update_service(&mut self, job: JobId, spec: JobSpec) {
        let JobSpec { work, service, retries, retry_delay, .. } = spec;
        let job = &mut self.jobs[job.0 as usize];
        job.spec = JobSpec { work, service, retries, retry_delay, ..job.spec.clone() };
        for host in std::mem::take(&mut job.excluded_hosts).into_keys() {
            *self.failed_setup_counts.entry(host).or_default() -= 1;
        }
    }

    /// Changes the state of an unfinished task, and returns its previous state.
    fn set_state(&mut self, task: TaskId, state: TaskState) -> TaskState {
        let previous = std::mem::replace(&mut self[task].state, state);
        self.version += 1;
        let job = self.job_mut(task.job);
        job.pending_count += u32::from(state == TaskState::Pending);
        job.pending_count -= u32::from(previous == TaskState::Pending);
        previous
    }

    pub(crate) fn add_attempt(&mut self, task: TaskId, attempt: AttemptId) {
        self.request_row_check(task.job);
        self.set_state(task, self.state(task).with_attempt(attempt));
        self[task].attempt_count += 1;
    }

    pub(crate) fn remove_attempt(&mut self, task: TaskId, attempt: AttemptId) {
        self.set_state(task, self.state(task).without_attempt(attempt));
    }

    /// Moves a task to [`TaskState::Committing`]. Returns its previous state.
    pub(crate) fn start_commit(&mut self, result: AcceptedResult) -> TaskState {
        let previous = self.set_state(result.task, TaskState::Committing);
        assert!(!previous.is_final(), "{} is committed although it is {previous:?}", result.task);
        self.commits.insert(result.task, result);
        previous
    }

    /// Puts a task into a final state. Returns its previous state.
    pub(crate) fn finish(&mut self, task: TaskId, state: TaskState) -> TaskState {
        let previous = self.set_state(task, state);
        assert!(!previous.is_final(), "{task} goes from {previous:?} to {state:?}");
        if previous == TaskState::Committing {
            self.commits.remove(&task);
        }
        *self.count_mut(state) += 1;
        self.request_row_check(task.job);
        let job = &mut self.jobs[task.job.0 as usize];
        job.finished_count += 1;
        job.failed_count += u32::from(state == TaskState::Failed);
        job.cancelled_count += u32::from(state == TaskState::Cancelled);
        if let (Some(table), TaskState::Completed) = (&mut job.row_table, state) {
            table.forget_raises(task.index);
        }
        // A service fails only when too few replicas remain, so every failed replica triggers a new check.
        let is_new_failure_cause =
            state != TaskState::Completed && (job.failure_cause_index.is_none() || job.spec.service.is_some());
        if is_new_failure_cause {
            job.failure_cause_index = Some(task.index);
        }
        if !job.dependents.is_empty() {
            self.finish_events.push(FinishEvent::TaskFinished(task));
            self.finish_events.extend(
                (is_new_failure_cause || job.is_finished()).then_some(FinishEvent::JobFinishedOrFailed(task.job)),
            );
            self.update_joins(task.job, |progress| progress.finish(task.index, state));
        }
        previous
    }

    /// Makes a finished task PENDING again.
    pub(crate) fn reopen(&mut self, task: TaskId) {
        let state = self.state(task);
        *self.count_mut(state) -= 1;
        self.finished_prefix_len = self.finished_prefix_len.min(task.job.0 as usize);
        let job = self.job_mut(task.job);
        job.finished_count -= 1;
        job.failed_count -= u32::from(state == TaskState::Failed);
        job.cancelled_count -= u32::from(state == TaskState::Cancelled);
        job.pending_count += 1;
        job.tasks.reopen(task.index);
        self.version += 1;
        self.update_joins(task.job, |progress| {
            progress.add_unfinished(task.index);
            None
        });
    }

    /// Records that a job's setup failed on a host. Returns true if the host was not already excluded.
    pub(crate) fn exclude_host(&mut self, job: JobId, host: HostId, reason: String) -> bool {
        let is_new = self.job_mut(job).excluded_hosts.insert(host, reason.into()).is_none();
        *self.failed_setup_counts.entry(host).or_default() += usize::from(is_new);
        is_new
    }

    /// Returns true if the setup of every job has failed on this host.
    pub(crate) fn fails_all_setups(&self, host: HostId) -> bool {
        self.failed_setup_counts.get(&host) == Some(&self.jobs.len())
    }

    /// Advances past the leading jobs that have finished, so that [`JobTable::possibly_unfinished`] skips them.
    pub(crate) fn advance_finished_prefix(&mut self) {
        self.finished_prefix_len +=
            self.jobs[self.finished_prefix_len..].iter().take_while(|job| job.is_finished()).count();
    }

    /// Returns the jobs, skipping the leading ones that are known to be finished.
    pub(crate) fn possibly_unfinished(&self) -> impl Iterator<Item = (JobId, &ManagedJob)> {
        (self.finished_prefix_len as u32..).map(JobId).zip(&self.jobs[self.finished_prefix_len..])
    }

    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    pub(crate) fn ids(&self) -> impl ExactSizeIterator<Item = JobId> + DoubleEndedIterator + use<> {
        (0..self.jobs.len() as u32).map(JobId)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.jobs.is_empty()
    }

    pub(crate) fn get(&self, job: JobId) -> Option<&ManagedJob> {
        self.jobs.get(job.0 as usize)
    }

    pub(crate) fn contains(&self, task: TaskId) -> bool {
        self.get(task.job).is_some_and(|job| task.index < job.spec.task_count)
    }

    pub(crate) fn tasks(&self, job: JobId) -> impl Iterator<Item = TaskId> + use<> {
        (0..self[job].spec.task_count).map(move |index| TaskId { job, index })
    }

    pub(crate) fn state(&self, task: TaskId) -> TaskState {
        self[task].state
    }

    pub(crate) fn is_pending(&self, task: TaskId) -> bool {
        self.state(task) == TaskState::Pending
    }

    /// Returns true if two attempts of a task may run at the same time.
    pub(crate) fn allows_overlap(&self, task: TaskId) -> bool {
        self[task.job].spec.rerun != RerunPolicy::Lost
    }

    pub(crate) fn service_state(&self, job: JobId) -> ServiceState {
        self[job].spec.service.as_ref().map_or(ServiceState::Stateless, |service| service.state)
    }

    /// Returns true if a job is a service that must stay on its host, because tasks may have data in it.
    pub(crate) fn is_pinned_service(&self, job: JobId) -> bool {
        match self.service_state(job) {
            ServiceState::Stateless => false,
            ServiceState::Stateful => true,
            ServiceState::Undeclared => self.was_service_used(job),
        }
    }

    /// Returns the total number of tasks, and the number in each final state.
    pub(crate) fn counts(&self) -> TaskCounts {
        let is_growing = self.has_open_jobs() || self.unread_job_count > 0;
        TaskCounts { is_growing, ..self.counts }
    }

    /// Returns true if a job may get more tasks from outside the batch.
    pub(crate) fn has_open_jobs(&self) -> bool {
        self.open_job_count > 0
    }

    /// Returns true if all tasks are in a final state, and either all jobs are closed or the batch is stopping.
    pub(crate) fn have_all_finished(&self, is_stopping: bool) -> bool {
        let TaskCounts { total, completed, failed, cancelled, .. } = self.counts;
        let may_get_more_tasks = !is_stopping && self.open_job_count > 0;
        !self.is_empty() && !may_get_more_tasks && completed + failed + cancelled == total
    }

    pub(crate) fn commits(&self) -> &BTreeMap<TaskId, AcceptedResult> {
        &self.commits
    }

    /// Returns true if any job requests GPUs.
    pub(crate) fn requests_gpus(&self) -> bool {
        self.requests_gpus
    }

    /// Returns the smallest memory per slot that any job requires.
    pub(crate) fn min_slot_memory_bytes(&self) -> u64 {
        self.min_slot_memory_bytes.unwrap_or(0)
    }

    fn job_mut(&mut self, job: JobId) -> &mut ManagedJob {
        &mut self.jobs[job.0 as usize]
    }

    fn count_mut(&mut self, state: TaskState) -> &mut u64 {
        match state {
            TaskState::Completed => &mut self.counts.completed,
            TaskState::Failed => &mut self.counts.failed,
            TaskState::Cancelled => &mut self.counts.cancelled,
            _ => panic!("{state:?} is not final"),
        }
    }
}

impl Index<JobId> for JobTable {
    type Output = ManagedJob;

    fn index(&self, job: JobId) -> &ManagedJob {
        &self.jobs[job.0 as usize]
    }
}

impl Index<TaskId> for JobTable {
    type Output = Task;

    fn index(&self, task: TaskId) -> &Task {
        &self[task.job].tasks[task.index]
    }
}

impl IndexMut<TaskId> for JobTable {
    fn index_mut(&mut self, task: TaskId) -> &mut Task {
        &mut self.job_mut(task.job).tasks[task.index]
    }
}
