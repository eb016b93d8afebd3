//! Jobs and the states of their tasks. A task takes a few bytes: data that all tasks of a job share is stored once, and
//! data that only few tasks have is stored in other parts.

mod dependencies;
mod tasks;

use std::ops::{Index, IndexMut, Range};
use std::time::Duration;

use titan_collections::SortedMap;
use titan_proto::id::{AttemptId, JobId, TaskId};

use super::services::Services;
use crate::effect::Kept;
use crate::event::{Dependency, HostId, JobSpec, Rerun};
use crate::journal::past::schedule::PastSchedule;
use crate::pace::Pace;
use crate::status::Counts;
pub(crate) use dependencies::{Dependent, Gate, Turn, Wait};
use tasks::Tasks;
pub(crate) use tasks::{Task, TaskState};

/// A job and the state of each of its tasks. `spec.tasks` is their current number.
#[derive(Debug)]
pub(crate) struct Job {
    pub(crate) spec: JobSpec,
    tasks: Tasks,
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

impl Job {
    /// Returns the indexes of a group's tasks, whether these tasks exist or not.
    pub(crate) fn group(&self, number: u32) -> std::ops::Range<u32> {
        let first = number.saturating_mul(self.spec.group);
        first..first.saturating_add(self.spec.group)
    }

    /// Returns true if it has all its tasks and they are over.
    pub(crate) fn is_over(&self) -> bool {
        self.spec.closed && self.ended as usize == self.tasks.len()
    }

    pub(crate) fn depends_on(&self, other: JobId) -> bool {
        self.spec.after.iter().any(|after| after.job == other)
    }

    /// Returns the dependencies by which task i waits for task i.
    pub(crate) fn each(&self) -> impl Iterator<Item = &Dependency> {
        self.spec.after.iter().filter(|dependency| dependency.each)
    }
}

/// All jobs. Only these methods change a job or the state of a task, so the totals always match and no event needs a scan.
#[derive(Debug, Default)]
pub(crate) struct Jobs {
    all: Vec<Job>,
    /// Number of jobs, from the first on, that are over.
    over: usize,
    /// Number of all tasks, and of those in each final state.
    counts: Counts,
    /// Number of jobs that may grow.
    open: usize,
    min_slot_bytes: Option<u64>,
    /// Number of jobs for each [`Pace::depth`].
    depths: SortedMap<u32, usize>,
    /// Number of jobs whose setup fails, for each host.
    failed_setups: SortedMap<HostId, usize>,
    /// The result of each task in [`TaskState::Committing`].
    commits: SortedMap<TaskId, Kept>,
    /// Ends whose dependents have not been reevaluated. Empty between events.
    just_ended: Vec<Turn>,
}

impl Jobs {
    /// Adds a job as open and without tasks, and restores its excluded hosts and its pace.
    pub(crate) fn add(&mut self, spec: JobSpec, log: &mut PastSchedule, services: &Services) -> JobId {
        let job = JobId(self.all.len() as u32);
        self.open += 1;
        self.min_slot_bytes = Some(self.min_slot_bytes.unwrap_or(u64::MAX).min(spec.slot_memory_bytes));
        for &Dependency { job: other, each, any_end } in &spec.after {
            assert!(other < job, "a job waits for one that was submitted before");
            self.job_mut(other).dependents.push(Dependent { job, each, any_end });
        }
        self.all.push(Job {
            spec: JobSpec { closed: false, tasks: 0, ..spec },
            tasks: Tasks::default(),
            ended: 0,
            spoiled: None,
            dependents: Vec::new(),
            gate: Gate::Waiting,
            passed: 0,
            pace: Pace::default(),
            lacks: SortedMap::new(),
            unusable: SortedMap::new(),
        });
        for (host, reason) in log.hosts.excluded_by_job.remove(&job).unwrap_or_default() {
            self.exclude_host(job, host, reason);
        }
        log.paces.remove(&job).unwrap_or_default().durations().for_each(|duration| self.note_pace(job, duration));
        self.reset_gate(job, services);
        job
    }

    /// Adds PENDING tasks to a job, and returns their indexes.
    pub(crate) fn grow(&mut self, job: JobId, tasks: u32) -> Range<u32> {
        self.counts.total += u64::from(tasks);
        self.over = self.over.min(job.0 as usize);
        let job = self.job_mut(job);
        job.tasks.grow(tasks);
        job.spec.tasks += tasks;
        job.spec.tasks - tasks..job.spec.tasks
    }

    pub(crate) fn close(&mut self, job: JobId) {
        self.open -= usize::from(!std::mem::replace(&mut self.job_mut(job).spec.closed, true));
    }

    /// Switches a service to a new version, for which no host has failed yet.
    pub(crate) fn change(&mut self, job: JobId, spec: JobSpec) {
        let JobSpec { work, service, retries, retry_wait, .. } = spec;
        let job = &mut self.all[job.0 as usize];
        job.spec = JobSpec { work, service, retries, retry_wait, ..job.spec.clone() };
        job.lacks.clear();
        for host in std::mem::take(&mut job.unusable).into_keys() {
            *self.failed_setups.entry(host).or_default() -= 1;
        }
    }

    pub(crate) fn add_attempt(&mut self, task: TaskId, attempt: AttemptId) {
        let task = &mut self[task];
        task.state = task.state.with(attempt);
        task.tried += 1;
    }

    pub(crate) fn remove_attempt(&mut self, task: TaskId, attempt: AttemptId) {
        self[task].state = self.state(task).without(attempt);
    }

    /// Makes a task wait for its output files. Returns its previous state.
    pub(crate) fn start_commit(&mut self, kept: Kept) -> TaskState {
        let before = std::mem::replace(&mut self[kept.task].state, TaskState::Committing);
        assert!(!before.is_final(), "{} is committed although it is {before:?}", kept.task);
        self.commits.insert(kept.task, kept);
        before
    }

    /// Puts a task into a final state. Returns its previous state.
    pub(crate) fn finish(&mut self, task: TaskId, state: TaskState) -> TaskState {
        let before = std::mem::replace(&mut self[task].state, state);
        assert!(!before.is_final(), "{task} goes from {before:?} to {state:?}");
        if before == TaskState::Committing {
            self.commits.remove(&task);
        }
        *self.count_mut(state) += 1;
        let job = &mut self.all[task.job.0 as usize];
        job.ended += 1;
        // A service is spoiled only when too few replicas are left, so each of them is looked at.
        let is_first_bad = state != TaskState::Completed && (job.spoiled.is_none() || job.spec.service.is_some());
        if is_first_bad {
            job.spoiled = Some(task.index);
        }
        if !job.dependents.is_empty() {
            self.just_ended.push(Turn::Task(task));
            self.just_ended.extend((is_first_bad || job.is_over()).then_some(Turn::Job(task.job)));
        }
        before
    }

    /// Makes a finished task PENDING again.
    pub(crate) fn reopen(&mut self, task: TaskId) {
        *self.count_mut(self.state(task)) -= 1;
        self.over = self.over.min(task.job.0 as usize);
        let job = self.job_mut(task.job);
        job.ended -= 1;
        job.tasks.reopen(task.index);
    }

    /// Notes how long a task of that job took.
    pub(crate) fn note_pace(&mut self, job: JobId, span: Duration) {
        let pace = &mut self.job_mut(job).pace;
        let before = pace.depth();
        pace.add(span);
        let after = pace.depth();
        if after != before {
            *self.depths.entry(after).or_default() += 1;
            match self.depths.get_mut(&before) {
                Some(jobs @ 2..) => *jobs -= 1,
                _ => drop(self.depths.remove(&before)),
            }
        }
    }

    /// Counts that a host lacks what a task of this job needs. Returns true the first time in a row.
    pub(crate) fn count_lack(&mut self, job: JobId, host: HostId) -> bool {
        let lacks = self.job_mut(job).lacks.entry(host).or_default();
        *lacks += 1;
        *lacks == 1
    }

    pub(crate) fn clear_lacks(&mut self, job: JobId, host: HostId) {
        self.job_mut(job).lacks.remove(&host);
    }

    /// Notes that the setup of a job fails on a host. Returns true if that is new.
    pub(crate) fn exclude_host(&mut self, job: JobId, host: HostId, reason: String) -> bool {
        let is_new = self.job_mut(job).unusable.insert(host, reason).is_none();
        *self.failed_setups.entry(host).or_default() += usize::from(is_new);
        is_new
    }

    pub(crate) fn fails_all_setups(&self, host: HostId) -> bool {
        self.failed_setups.get(&host) == Some(&self.all.len())
    }

    /// Advances the start of [`Jobs::unfinished`].
    pub(crate) fn skip_finished(&mut self) {
        self.over += self.all[self.over..].iter().take_while(|job| job.is_over()).count();
    }

    /// Returns the jobs from the first unfinished one on.
    pub(crate) fn unfinished(&self) -> impl Iterator<Item = (JobId, &Job)> {
        (self.over as u32..).map(JobId).zip(&self.all[self.over..])
    }

    pub(crate) fn ids(&self) -> impl ExactSizeIterator<Item = JobId> + use<> {
        (0..self.all.len() as u32).map(JobId)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(crate) fn get(&self, job: JobId) -> Option<&Job> {
        self.all.get(job.0 as usize)
    }

    pub(crate) fn contains(&self, task: TaskId) -> bool {
        self.get(task.job).is_some_and(|job| task.index < job.spec.tasks)
    }

    pub(crate) fn tasks(&self, job: JobId) -> impl Iterator<Item = TaskId> + use<> {
        (0..self[job].spec.tasks).map(move |index| TaskId { job, index })
    }

    pub(crate) fn state(&self, task: TaskId) -> TaskState {
        self[task].state
    }

    pub(crate) fn is_pending(&self, task: TaskId) -> bool {
        self.state(task) == TaskState::Pending
    }

    pub(crate) fn may_run_twice(&self, task: TaskId) -> bool {
        self[task.job].spec.rerun != Rerun::Lost
    }

    pub(crate) fn is_stateful(&self, job: JobId) -> bool {
        self[job].spec.service.as_ref().is_some_and(|serves| serves.is_stateful)
    }

    /// Returns the counts without the tasks that are on workers.
    pub(crate) fn counts(&self) -> Counts {
        Counts { running: self.commits.len() as u64, is_growing: self.open > 0, ..self.counts }
    }

    /// Returns true if all tasks are in a final state, and either no more can come or they would not run.
    pub(crate) fn have_all_ended(&self, is_stopping: bool) -> bool {
        let Counts { total, completed, failed, cancelled, .. } = self.counts;
        !self.is_empty() && (is_stopping || self.open == 0) && completed + failed + cancelled == total
    }

    pub(crate) fn commits(&self) -> &SortedMap<TaskId, Kept> {
        &self.commits
    }

    /// Returns the least memory that a task of any job needs of its slot.
    pub(crate) fn min_slot_bytes(&self) -> u64 {
        self.min_slot_bytes.unwrap_or(0)
    }

    /// Returns the most attempts that a worker may hold for each slot beyond its slots, of any job.
    pub(crate) fn max_depth(&self) -> u32 {
        self.depths.last_key_value().map_or(1, |(depth, _)| *depth)
    }

    fn job_mut(&mut self, job: JobId) -> &mut Job {
        &mut self.all[job.0 as usize]
    }

    fn count_mut(&mut self, state: TaskState) -> &mut u64 {
        match state {
            TaskState::Completed => &mut self.counts.completed,
            TaskState::Failed => &mut self.counts.failed,
            TaskState::Cancelled => &mut self.counts.cancelled,
            _ => panic!("{state:?} is not final"),
        }
    }

    /// Panics if the totals do not match the jobs.
    pub(crate) fn check(&self) {
        for Job { spec, tasks, ended, .. } in &self.all {
            let over = tasks.iter().filter(|task| task.state.is_final()).count();
            assert_eq!((*ended as usize, spec.tasks as usize), (over, tasks.len()), "the counters of {}", spec.name);
        }
        let tasks = || self.all.iter().flat_map(|job| job.tasks.iter());
        let count = |state| tasks().filter(|task| task.state == state).count() as u64;
        let Counts { total, completed, failed, cancelled, .. } = self.counts;
        assert_eq!(total, tasks().count() as u64, "tasks of all jobs");
        let ended = [TaskState::Completed, TaskState::Failed, TaskState::Cancelled].map(count);
        assert_eq!([completed, failed, cancelled], ended, "the counters of final states");
        assert!(self.commits.keys().all(|task| self.state(*task) == TaskState::Committing), "tasks being committed");
        assert_eq!(self.open, self.all.iter().filter(|job| !job.spec.closed).count(), "jobs that may grow");
        let max_depth = self.all.iter().map(|job| job.pace.depth()).max().unwrap_or(1);
        assert_eq!(self.max_depth(), max_depth, "the longest queue of a slot");
        for (host, jobs) in &self.failed_setups {
            let failing = self.all.iter().filter(|job| job.unusable.contains_key(host)).count();
            assert_eq!(*jobs, failing, "jobs whose setup fails on {host:?}");
        }
        assert!(self.just_ended.is_empty(), "nobody has looked at what ended");
    }
}

impl Index<JobId> for Jobs {
    type Output = Job;

    fn index(&self, job: JobId) -> &Job {
        &self.all[job.0 as usize]
    }
}

impl Index<TaskId> for Jobs {
    type Output = Task;

    fn index(&self, task: TaskId) -> &Task {
        &self[task.job].tasks[task.index]
    }
}

impl IndexMut<TaskId> for Jobs {
    fn index_mut(&mut self, task: TaskId) -> &mut Task {
        &mut self.job_mut(task.job).tasks[task.index]
    }
}
