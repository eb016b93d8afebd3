//! The tasks that wait for a worker. Fresh tasks, which no worker has had yet, are kept as a range: a million take no more memory than one.
//! Fresh tasks that ask for the same resources are alike to a worker, whatever their job, so only the first of them is looked at.

use std::cmp::Reverse;
use std::ops::Range;

use titan_collections::{SortedMap, SortedSet};
use titan_proto::id::{JobId, TaskId};

use crate::event::{JobSpec, Request, WorkerId};

/// A job's place among those that wait: its priority, then its number.
type Place = (Reverse<i32>, JobId);

/// Pending tasks. Those of higher priority come first; among equals first those that came back, then fresh ones in order.
/// The first fresh task of a kind stands for all of them, so no event scans the queue.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    /// Priority of each job.
    priorities: Vec<Reverse<i32>>,
    /// Kind of each job's tasks.
    kinds: Vec<Kind>,
    /// Kind for each pair of a request and the memory that a task needs of its slot.
    of_requests: SortedMap<(Request, u64), Kind>,
    last_kind: Kind,
    returned: SortedSet<(Reverse<i32>, TaskId)>,
    /// Fresh tasks of each job that has any.
    fresh: SortedMap<Place, Fresh>,
    /// Number of all fresh tasks.
    fresh_tasks: u64,
    /// Jobs with fresh tasks, by their kind.
    alike: SortedMap<Kind, SortedSet<Place>>,
    /// The first job of each kind.
    firsts: SortedSet<Place>,
    reservation: Option<Reservation>,
    /// True if a task may be waiting that no host can ever take.
    needs_review: bool,
}

/// A worker that is kept for the first task that finds no room.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Reservation {
    pub(crate) task: TaskId,
    pub(crate) worker: WorkerId,
}

/// Kind of a job's fresh tasks. Tasks of one kind can go to the same workers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Kind(u32);

/// Tasks of a job that haven't been given to any worker.
#[derive(Debug, Default)]
struct Fresh {
    range: Range<u32>,
    /// Fresh tasks outside the range, such as those that became ready one by one.
    single: SortedSet<u32>,
}

impl Fresh {
    fn first(&self) -> Option<u32> {
        let of_range = (!self.range.is_empty()).then_some(self.range.start);
        of_range.into_iter().chain(self.single.first().copied()).min()
    }

    fn len(&self) -> u64 {
        u64::from(self.range.end - self.range.start) + self.single.len() as u64
    }

    fn tasks(self, job: JobId) -> impl Iterator<Item = TaskId> {
        self.range.chain(self.single).map(move |index| TaskId { job, index })
    }

    fn contains(&self, index: u32) -> bool {
        self.range.contains(&index) || self.single.contains(&index)
    }

    fn remove(&mut self, index: u32) {
        if self.single.remove(&index) || !self.range.contains(&index) {
            return;
        }
        if index == self.range.start {
            self.range.start += 1;
        } else {
            // The tasks after it are kept one by one from here on.
            self.single.extend(index + 1..self.range.end);
            self.range.end = index;
        }
    }
}

impl Queue {
    /// Adds the next job, which has no tasks yet.
    pub(crate) fn add_job(&mut self, spec: &JobSpec) {
        self.priorities.push(Reverse(spec.priority));
        let next = Kind(self.last_kind.0 + 1);
        let kind = *self.of_requests.entry((spec.request.clone(), spec.slot_memory_bytes)).or_insert(next);
        self.last_kind = self.last_kind.max(kind);
        self.kinds.push(kind);
    }

    /// Gives the tasks of a job a kind of their own, because they can't go wherever others with the same request can.
    pub(crate) fn set_apart(&mut self, job: JobId) {
        let mut tasks = Fresh::default();
        self.change_fresh(job, |fresh| tasks = std::mem::take(fresh));
        self.last_kind.0 += 1;
        self.kinds[job.0 as usize] = self.last_kind;
        self.change_fresh(job, |fresh| *fresh = tasks);
    }

    fn place(&self, job: JobId) -> Place {
        (self.priorities[job.0 as usize], job)
    }

    fn returned_key(&self, task: TaskId) -> (Reverse<i32>, TaskId) {
        (self.priorities[task.job.0 as usize], task)
    }

    /// Notes that a job has fresh tasks now, or none any more, among the jobs of its kind.
    fn note_fresh(&mut self, place: Place, has_fresh: bool) {
        let kind = self.kinds[place.1.0 as usize];
        let alike = self.alike.entry(kind).or_default();
        let before = alike.first().copied();
        if has_fresh {
            alike.insert(place);
        } else {
            alike.remove(&place);
        }
        let first = alike.first().copied();
        if first.is_none() {
            self.alike.remove(&kind);
        }
        if first != before {
            if let Some(before) = before {
                self.firsts.remove(&before);
            }
            self.firsts.extend(first);
        }
    }

    /// Changes the fresh tasks of a job.
    fn change_fresh(&mut self, job: JobId, change: impl FnOnce(&mut Fresh)) {
        let place = self.place(job);
        let fresh = self.fresh.entry(place).or_default();
        let before = fresh.len();
        change(fresh);
        let after = fresh.len();
        self.fresh_tasks = self.fresh_tasks + after - before;
        if after == 0 {
            self.fresh.remove(&place);
        }
        if (before == 0) != (after == 0) {
            self.note_fresh(place, after > 0);
        }
    }

    /// Adds fresh tasks of a job, after those that it has.
    pub(crate) fn grow(&mut self, job: JobId, tasks: Range<u32>) {
        self.change_fresh(job, |fresh| {
            if fresh.range.is_empty() {
                fresh.range = tasks;
            } else if fresh.range.end == tasks.start {
                fresh.range.end = tasks.end;
            } else {
                // The range was cut short when one of its tasks was taken out.
                fresh.single.extend(tasks);
            }
        });
    }

    /// Adds one fresh task of a job whose tasks don't come in order.
    pub(crate) fn add(&mut self, task: TaskId) {
        self.change_fresh(task.job, |fresh| fresh.single.extend([task.index]));
    }

    /// Puts a task back that a worker has had.
    pub(crate) fn give_back(&mut self, task: TaskId) {
        self.returned.insert(self.returned_key(task));
    }

    /// Removes a task that was put back.
    pub(crate) fn withdraw(&mut self, task: TaskId) {
        self.returned.remove(&self.returned_key(task));
    }

    /// Removes a task, wherever in the queue it is.
    pub(crate) fn remove(&mut self, task: TaskId) {
        if !self.returned.remove(&self.returned_key(task)) {
            self.change_fresh(task.job, |fresh| fresh.remove(task.index));
        }
    }

    /// Takes a task that [`Queue::heads`] returned. If it is fresh, takes all fresh tasks of its kind with it.
    pub(crate) fn take_alike(&mut self, head: TaskId) -> Vec<TaskId> {
        if self.returned.remove(&self.returned_key(head)) {
            return vec![head];
        }
        let jobs = self.alike.get(&self.kinds[head.job.0 as usize]).cloned().unwrap_or_default();
        let mut all = Vec::new();
        for (_, job) in jobs {
            self.change_fresh(job, |fresh| all.extend(std::mem::take(fresh).tasks(job)));
        }
        all
    }

    /// Returns the tasks that may go next, in order: each task that came back, and the first fresh one of each kind.
    /// The other fresh tasks of a kind are like its first.
    pub(crate) fn heads(&self) -> impl Iterator<Item = TaskId> + '_ {
        let of_job = |&(priority, job): &Place| {
            self.fresh[&(priority, job)].first().map(|index| (priority, TaskId { job, index }))
        };
        let mut fresh = self.firsts.iter().filter_map(of_job).peekable();
        let mut returned = self.returned.iter().copied().peekable();
        std::iter::from_fn(move || {
            let takes_fresh = match (returned.peek(), fresh.peek()) {
                (Some((of_returned, _)), Some((of_fresh, _))) => of_fresh < of_returned,
                (of_returned, _) => of_returned.is_none(),
            };
            let next = if takes_fresh { fresh.next() } else { returned.next() };
            next.map(|(_, task)| task)
        })
    }

    /// Returns the latest reservation, as long as its task waits.
    pub(crate) fn reservation(&self) -> Option<Reservation> {
        self.reservation.filter(|reservation| self.contains(reservation.task))
    }

    pub(crate) fn reserve(&mut self, reservation: Reservation) {
        self.reservation = Some(reservation);
    }

    /// Notes a change after which a waiting task may have no host left.
    pub(crate) fn request_review(&mut self) {
        self.needs_review = true;
    }

    pub(crate) fn take_review_request(&mut self) -> bool {
        std::mem::take(&mut self.needs_review)
    }

    /// Returns the number of tasks that wait.
    pub(crate) fn len(&self) -> u64 {
        self.returned.len() as u64 + self.fresh_tasks
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.returned.is_empty() && self.fresh.is_empty()
    }

    /// Returns true if that task waits.
    pub(crate) fn contains(&self, task: TaskId) -> bool {
        self.returned.contains(&self.returned_key(task))
            || self.fresh.get(&self.place(task.job)).is_some_and(|fresh| fresh.contains(task.index))
    }

    /// Empties the queue and returns the tasks that waited.
    pub(crate) fn drain(&mut self) -> Vec<TaskId> {
        let mut all: Vec<TaskId> = std::mem::take(&mut self.returned).into_iter().map(|(_, task)| task).collect();
        for ((_, job), fresh) in std::mem::take(&mut self.fresh) {
            all.extend(fresh.tasks(job));
        }
        self.fresh_tasks = 0;
        self.alike.clear();
        self.firsts.clear();
        all
    }

    /// Panics if the counters and orders of fresh tasks contradict each other.
    pub(crate) fn check(&self) {
        assert_eq!(self.fresh_tasks, self.fresh.values().map(Fresh::len).sum::<u64>(), "fresh tasks");
        let places: SortedSet<Place> = self.alike.values().flatten().copied().collect();
        assert!(places.iter().eq(self.fresh.keys()), "jobs that have fresh tasks");
        let firsts: SortedSet<Place> = self.alike.values().filter_map(|jobs| jobs.first().copied()).collect();
        assert_eq!(self.firsts, firsts, "the first job of each kind");
    }
}

#[cfg(test)]
mod tests {
    use titan_proto::message::Work;

    use super::*;

    fn task(job: u32, index: u32) -> TaskId {
        TaskId { job: JobId(job), index }
    }

    /// A job of that priority whose tasks ask for so many cores.
    fn job(priority: i32, cpus: u32) -> JobSpec {
        let work = Work::Kernel { name: "test".into(), params: vec![], timeout_ms: 0 };
        JobSpec { priority, request: Request { cpus, ..Request::default() }, ..JobSpec::new("job", work, 0) }
    }

    #[test]
    fn priority_comes_first_then_what_came_back_then_the_order_of_submission() {
        let mut queue = Queue::default();
        for (priority, cpus) in [(0, 0), (5, 1), (0, 2)] {
            queue.add_job(&job(priority, cpus));
        }
        for job in 0..3 {
            queue.grow(JobId(job), 0..3);
        }
        queue.remove(task(2, 0));
        queue.give_back(task(2, 0));
        let heads: Vec<TaskId> = queue.heads().collect();
        assert_eq!(heads, [task(1, 0), task(2, 0), task(0, 0), task(2, 1)]);
        assert_eq!(queue.len(), 9);
        assert_eq!(queue.take_alike(task(2, 0)), [task(2, 0)]);
        assert_eq!(queue.take_alike(task(1, 0)).len(), 3);
        assert_eq!(queue.drain().len(), 5);
    }

    #[test]
    fn of_all_jobs_that_ask_for_the_same_one_task_is_looked_at() {
        let mut queue = Queue::default();
        for number in 0..1_000 {
            queue.add_job(&job(0, number % 2));
            queue.grow(JobId(number), 0..2);
            queue.check();
        }
        assert_eq!(queue.heads().collect::<Vec<_>>(), [task(0, 0), task(1, 0)]);
        queue.set_apart(JobId(4));
        queue.check();
        assert_eq!(queue.heads().collect::<Vec<_>>(), [task(0, 0), task(1, 0), task(4, 0)]);
        queue.remove(task(0, 0));
        queue.remove(task(0, 1));
        queue.check();
        assert_eq!(queue.heads().collect::<Vec<_>>(), [task(1, 0), task(2, 0), task(4, 0)]);
        queue.add(task(0, 1));
        queue.check();
        assert_eq!(queue.heads().next(), Some(task(0, 1)));
        assert_eq!((queue.take_alike(task(0, 1)).len(), queue.len()), (997, 1_002));
        queue.check();
    }

    #[test]
    fn a_task_is_taken_out_of_the_middle_and_the_others_stay_in_order() {
        let mut queue = Queue::default();
        queue.add_job(&job(0, 0));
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
    fn tasks_that_become_ready_one_by_one_go_in_order_too() {
        let mut queue = Queue::default();
        queue.add_job(&job(0, 0));
        queue.add(task(0, 7));
        queue.add(task(0, 2));
        assert_eq!(queue.heads().next(), Some(task(0, 2)));
        queue.remove(task(0, 2));
        queue.remove(task(0, 7));
        assert!(queue.is_empty());
    }
}
