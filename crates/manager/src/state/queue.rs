//! The queue of tasks that are waiting for a worker.
//!
//! A *fresh* task has no attempt history that affects its placement. Fresh tasks are stored as index ranges, so a
//! million of them use no more memory than one. Fresh tasks with the same resource request form a *class*, even across
//! jobs. They are interchangeable for placement, so only the first task of each class is considered.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use titan_proto::id::{JobId, TaskId};

use crate::event::{JobSpec, ResourceRequest};

/// The sort key of a job in the queue: its position, then its ID.
type JobKey = (u32, JobId);

/// Pending tasks, in the order of their jobs' positions. Within a job, requeued tasks come before fresh ones.
///
/// The first fresh task of a class represents the entire class, so no event needs to scan the queue.
#[derive(Debug, Default)]
pub(crate) struct TaskQueue {
    jobs: Vec<QueuedJob>,
    /// The class for each combination of resource request and memory per slot.
    class_by_request: BTreeMap<(ResourceRequest, u64), TaskClass>,
    /// Tasks that are not fresh, each with its job's position.
    requeued: BTreeSet<(u32, TaskId)>,
    /// Fresh tasks of each job that has any.
    fresh: BTreeMap<JobId, FreshTasks>,
    /// Total number of fresh tasks.
    fresh_count: u64,
    /// Jobs that have fresh tasks, by class.
    jobs_by_class: BTreeMap<TaskClass, BTreeSet<JobKey>>,
    /// The first job of each class.
    class_heads: BTreeSet<JobKey>,
    /// Whether the queue may contain a task that no host can ever run.
    needs_schedulability_check: bool,
}

#[derive(Debug)]
struct QueuedJob {
    position: u32,
    priority: i32,
    /// Class of the job's fresh tasks.
    class: TaskClass,
}

/// An equivalence class of fresh tasks. All tasks of a class can run on the same workers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TaskClass {
    /// The jobs with the request that has this number.
    Shared(u32),
    Unique(JobId),
}

/// The tasks that one of the queue's [heads](TaskQueue::heads) stands for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum QueueEntry {
    Fresh(TaskClass),
    Requeued(TaskId),
}

/// The indexes of a job's fresh tasks.
#[derive(Debug, Default)]
struct FreshTasks {
    range: Range<u32>,
    /// Indexes outside the range, such as those of tasks that became ready individually.
    scattered: BTreeSet<u32>,
}

impl FreshTasks {
    fn first(&self) -> Option<u32> {
        let range_start = (!self.range.is_empty()).then_some(self.range.start);
        range_start.into_iter().chain(self.scattered.first().copied()).min()
    }

    fn len(&self) -> u64 {
        u64::from(self.range.end - self.range.start) + self.scattered.len() as u64
    }

    fn into_tasks(self, job: JobId) -> impl Iterator<Item = TaskId> {
        self.range.chain(self.scattered).map(move |index| TaskId { job, index })
    }

    fn contains(&self, index: u32) -> bool {
        self.range.contains(&index) || self.scattered.contains(&index)
    }

    fn remove(&mut self, index: u32) {
        let was_scattered = self.scattered.remove(&index);
        if was_scattered || !self.range.contains(&index) {
            return;
        }
        if index == self.range.start {
            self.range.start += 1;
        } else {
            // Split the range, and store the indexes after the removed one individually.
            self.scattered.extend(index + 1..self.range.end);
            self.range.end = index;
        }
    }
}

impl TaskQueue {
    /// Adds the next job, which has no tasks yet, in the last position.
    pub(crate) fn add_job(&mut self, spec: &JobSpec) {
        let next_class = TaskClass::Shared(self.class_by_request.len() as u32);
        let class = *self.class_by_request.entry((spec.request.clone(), spec.slot_memory_bytes)).or_insert(next_class);
        self.jobs.push(QueuedJob { position: self.jobs.len() as u32, priority: spec.priority, class });
    }

    /// Gives each job a new position.
    pub(crate) fn reorder(&mut self, position_of: impl Fn(JobId) -> u32) {
        let mut has_changed = false;
        for (id, job) in (0..).map(JobId).zip(&mut self.jobs) {
            has_changed |= job.position != position_of(id);
            job.position = position_of(id);
        }
        if !has_changed {
            return;
        }
        self.requeued = self.requeued.iter().map(|&(_, task)| (position_of(task.job), task)).collect();
        for jobs in self.jobs_by_class.values_mut() {
            *jobs = jobs.iter().map(|&(_, job)| (position_of(job), job)).collect();
        }
        self.class_heads = self.jobs_by_class.values().filter_map(|jobs| jobs.first().copied()).collect();
    }

    /// Moves a job to a class of its own, because its tasks have placement restrictions beyond their resource request.
    pub(crate) fn assign_unique_class(&mut self, job: JobId) {
        let mut tasks = FreshTasks::default();
        self.update_fresh(job, |fresh| tasks = std::mem::take(fresh));
        self.jobs[job.0 as usize].class = TaskClass::Unique(job);
        self.update_fresh(job, |fresh| *fresh = tasks);
    }

    fn job(&self, job: JobId) -> &QueuedJob {
        &self.jobs[job.0 as usize]
    }

    fn job_key(&self, job: JobId) -> JobKey {
        (self.job(job).position, job)
    }

    fn requeued_key(&self, task: TaskId) -> (u32, TaskId) {
        (self.job(task.job).position, task)
    }

    /// Updates `jobs_by_class` and `class_heads` after a job has gained its first fresh task or lost its last one.
    fn update_class_tables(&mut self, key: JobKey, has_fresh: bool) {
        let class = self.job(key.1).class;
        let class_jobs = self.jobs_by_class.entry(class).or_default();
        let previous_head = class_jobs.first().copied();
        if has_fresh {
            class_jobs.insert(key);
        } else {
            class_jobs.remove(&key);
        }
        let head = class_jobs.first().copied();
        if head.is_none() {
            self.jobs_by_class.remove(&class);
        }
        if head != previous_head {
            if let Some(previous_head) = previous_head {
                self.class_heads.remove(&previous_head);
            }
            self.class_heads.extend(head);
        }
    }

    /// Applies `update` to the fresh tasks of a job, and keeps `fresh_count` and the class tables consistent.
    fn update_fresh(&mut self, job: JobId, update: impl FnOnce(&mut FreshTasks)) {
        let key = self.job_key(job);
        let fresh = self.fresh.entry(job).or_default();
        let len_before = fresh.len();
        update(fresh);
        let len_after = fresh.len();
        self.fresh_count = self.fresh_count + len_after - len_before;
        if len_after == 0 {
            self.fresh.remove(&job);
        }
        if (len_before == 0) != (len_after == 0) {
            self.update_class_tables(key, len_after > 0);
        }
    }

    /// Appends a range of fresh tasks to a job.
    pub(crate) fn grow(&mut self, job: JobId, indexes: Range<u32>) {
        self.update_fresh(job, |fresh| {
            if fresh.range.is_empty() {
                fresh.range = indexes;
            } else if fresh.range.end == indexes.start {
                fresh.range.end = indexes.end;
            } else {
                // The range was truncated when one of its tasks was removed.
                fresh.scattered.extend(indexes);
            }
        });
    }

    /// Returns the number of a job's tasks in the queue.
    pub(crate) fn len_of(&self, job: JobId) -> u64 {
        let key = |index| self.requeued_key(TaskId { job, index });
        self.fresh.get(&job).map_or(0, FreshTasks::len) + self.requeued.range(key(0)..=key(u32::MAX)).count() as u64
    }

    /// Adds a single fresh task, which may be out of order.
    pub(crate) fn add(&mut self, task: TaskId) {
        self.update_fresh(task.job, |fresh| fresh.scattered.extend([task.index]));
    }

    /// Requeues a task that was previously assigned to a worker.
    pub(crate) fn requeue(&mut self, task: TaskId) {
        self.requeued.insert(self.requeued_key(task));
    }

    /// Removes a task if it was requeued.
    pub(crate) fn remove_requeued(&mut self, task: TaskId) {
        self.requeued.remove(&self.requeued_key(task));
    }

    /// Removes a task, whether fresh or requeued.
    pub(crate) fn remove(&mut self, task: TaskId) {
        if !self.requeued.remove(&self.requeued_key(task)) {
            self.update_fresh(task.job, |fresh| fresh.remove(task.index));
        }
    }

    /// Removes a task that [`TaskQueue::heads`] returned. If the task is fresh, also removes all other fresh tasks of
    /// its class. Returns the removed tasks.
    pub(crate) fn take_class(&mut self, head: TaskId) -> Vec<TaskId> {
        if self.requeued.remove(&self.requeued_key(head)) {
            return vec![head];
        }
        let jobs = self.jobs_by_class.get(&self.job(head.job).class).cloned().unwrap_or_default();
        let mut tasks = Vec::new();
        for (_, job) in jobs {
            self.update_fresh(job, |fresh| tasks.extend(std::mem::take(fresh).into_tasks(job)));
        }
        tasks
    }

    /// Returns the candidates for placement, in order: every requeued task, and the first fresh task of each class.
    pub(crate) fn heads(&self) -> impl Iterator<Item = TaskId> + '_ {
        let first_fresh_task = |&(position, job): &JobKey| Some((position, self.first_fresh(job)?));
        let mut fresh = self.class_heads.iter().filter_map(first_fresh_task).peekable();
        let mut requeued = self.requeued.iter().copied().peekable();
        std::iter::from_fn(move || {
            let is_fresh_next = match (requeued.peek(), fresh.peek()) {
                (Some((requeued_position, _)), Some((fresh_position, _))) => fresh_position < requeued_position,
                (requeued_position, _) => requeued_position.is_none(),
            };
            let next = if is_fresh_next { fresh.next() } else { requeued.next() };
            next.map(|(_, task)| task)
        })
    }

    pub(crate) fn first_fresh(&self, job: JobId) -> Option<TaskId> {
        Some(TaskId { job, index: self.fresh.get(&job)?.first()? })
    }

    pub(crate) fn fresh_len(&self, job: JobId) -> u64 {
        self.fresh.get(&job).map_or(0, FreshTasks::len)
    }

    /// Returns true if a job other than this one has fresh tasks.
    pub(crate) fn has_other_jobs(&self, job: JobId) -> bool {
        self.fresh.keys().any(|other| *other != job)
    }

    pub(crate) fn entry_of(&self, task: TaskId) -> QueueEntry {
        if self.requeued.contains(&self.requeued_key(task)) {
            QueueEntry::Requeued(task)
        } else {
            QueueEntry::Fresh(self.job(task.job).class)
        }
    }

    /// Returns the first task of an entry, if it still has any.
    pub(crate) fn head_of(&self, entry: QueueEntry) -> Option<TaskId> {
        match entry {
            QueueEntry::Fresh(class) => self.first_fresh(self.jobs_by_class.get(&class)?.first()?.1),
            QueueEntry::Requeued(task) => (self.entry_of(task) == entry).then_some(task),
        }
    }

    /// Counts the tasks of an entry that have the priority of its first one, up to `max_count`.
    pub(crate) fn count_equal_tasks(&self, entry: QueueEntry, max_count: usize) -> usize {
        let Some(head) = self.head_of(entry) else { return 0 };
        let QueueEntry::Fresh(class) = entry else { return 1 };
        // Each of these jobs has at least one task.
        let jobs = self.jobs_by_class[&class].iter().map(|(_, job)| *job).take(max_count);
        let equal_jobs = jobs.take_while(|job| self.job(*job).priority == self.job(head.job).priority);
        equal_jobs.map(|job| self.fresh_len(job) as usize).sum::<usize>().min(max_count)
    }

    /// Records that a change may have left a queued task without any suitable host.
    pub(crate) fn request_schedulability_check(&mut self) {
        self.needs_schedulability_check = true;
    }

    /// Returns true if a schedulability check was requested since the last call.
    pub(crate) fn take_schedulability_check_request(&mut self) -> bool {
        std::mem::take(&mut self.needs_schedulability_check)
    }

    /// Returns the number of queued tasks.
    pub(crate) fn len(&self) -> u64 {
        self.requeued.len() as u64 + self.fresh_count
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.requeued.is_empty() && self.fresh.is_empty()
    }

    pub(crate) fn contains(&self, task: TaskId) -> bool {
        self.requeued.contains(&self.requeued_key(task))
            || self.fresh.get(&task.job).is_some_and(|fresh| fresh.contains(task.index))
    }

    /// Removes and returns all tasks.
    pub(crate) fn drain(&mut self) -> Vec<TaskId> {
        let mut tasks: Vec<TaskId> = std::mem::take(&mut self.requeued).into_iter().map(|(_, task)| task).collect();
        for (job, fresh) in std::mem::take(&mut self.fresh) {
            tasks.extend(fresh.into_tasks(job));
        }
        self.fresh_count = 0;
        self.jobs_by_class.clear();
        self.class_heads.clear();
        tasks
    }

    /// Panics if `fresh_count` or the class tables are inconsistent with the fresh tasks.
    pub(crate) fn check_invariants(&self) {
        assert_eq!(self.fresh_count, self.fresh.values().map(FreshTasks::len).sum::<u64>(), "fresh tasks");
        let keys: BTreeSet<JobKey> = self.jobs_by_class.values().flatten().copied().collect();
        assert_eq!(keys, self.fresh.keys().map(|job| self.job_key(*job)).collect(), "jobs that have fresh tasks");
        let class_heads: BTreeSet<JobKey> =
            self.jobs_by_class.values().filter_map(|jobs| jobs.first().copied()).collect();
        assert_eq!(self.class_heads, class_heads, "the first job of each class");
    }
}

#[cfg(test)]
mod tests {
    use titan_proto::message::JobPayload;

    use super::*;

    fn task(job: u32, index: u32) -> TaskId {
        TaskId { job: JobId(job), index }
    }

    /// Returns an empty job with this priority and core request.
    fn job_spec(priority: i32, cpus: u32) -> JobSpec {
        let work = JobPayload::Kernel { name: "test".into(), params: vec![], timeout_ms: 0 };
        JobSpec {
            priority,
            request: ResourceRequest { cpus, ..ResourceRequest::default() },
            ..JobSpec::new("job", work, 0)
        }
    }

    #[test]
    fn orders_by_position_then_requeued_then_index() {
        let mut queue = TaskQueue::default();
        for (priority, cpus) in [(0, 0), (5, 1), (0, 2)] {
            queue.add_job(&job_spec(priority, cpus));
        }
        for job in 0..3 {
            queue.grow(JobId(job), 0..3);
        }
        queue.remove(task(2, 0));
        queue.requeue(task(2, 0));
        queue.reorder(|job| [1, 0, 2][job.0 as usize]);
        queue.check_invariants();
        let heads: Vec<TaskId> = queue.heads().collect();
        assert_eq!(heads, [task(1, 0), task(0, 0), task(2, 0), task(2, 1)]);
        assert_eq!(queue.len(), 9);
        assert_eq!(queue.take_class(task(2, 0)), [task(2, 0)]);
        assert_eq!(queue.take_class(task(1, 0)).len(), 3);
        assert_eq!(queue.drain().len(), 5);
    }

    #[test]
    fn jobs_with_equal_requests_share_one_head() {
        let mut queue = TaskQueue::default();
        for job in 0..1_000 {
            queue.add_job(&job_spec(0, job % 2));
            queue.grow(JobId(job), 0..2);
            queue.check_invariants();
        }
        assert_eq!(queue.heads().collect::<Vec<_>>(), [task(0, 0), task(1, 0)]);
        queue.assign_unique_class(JobId(4));
        queue.check_invariants();
        assert_eq!(queue.heads().collect::<Vec<_>>(), [task(0, 0), task(1, 0), task(4, 0)]);
        queue.remove(task(0, 0));
        queue.remove(task(0, 1));
        queue.check_invariants();
        assert_eq!(queue.heads().collect::<Vec<_>>(), [task(1, 0), task(2, 0), task(4, 0)]);
        queue.add(task(0, 1));
        queue.check_invariants();
        assert_eq!(queue.heads().next(), Some(task(0, 1)));
        // The class has both tasks of each even job, except for job 4 (own class) and the first task of job 0.
        assert_eq!((queue.take_class(task(0, 1)).len(), queue.len()), (997, 1_002));
        queue.check_invariants();
    }

    #[test]
    fn removing_from_middle_preserves_order() {
        let mut queue = TaskQueue::default();
        queue.add_job(&job_spec(0, 0));
        queue.grow(JobId(0), 0..5);
        queue.remove(task(0, 2));
        queue.remove(task(0, 9));
        queue.grow(JobId(0), 5..6);
        assert!(!queue.contains(task(0, 2)));
        let mut order = Vec::new();
        while let Some(head) = { queue.heads().next() } {
            queue.remove(head);
            order.push(head.index);
        }
        assert_eq!(order, [0, 1, 3, 4, 5]);
    }

    #[test]
    fn individually_added_tasks_are_ordered_by_index() {
        let mut queue = TaskQueue::default();
        queue.add_job(&job_spec(0, 0));
        queue.add(task(0, 7));
        queue.add(task(0, 2));
        assert_eq!(queue.heads().next(), Some(task(0, 2)));
        queue.remove(task(0, 2));
        queue.remove(task(0, 7));
        assert!(queue.is_empty());
    }
}
