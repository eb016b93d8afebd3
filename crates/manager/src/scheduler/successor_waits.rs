//! Lets a task that has exited keep its resources for a successor that is about to become ready. Otherwise a
//! lower-ranked task would take them, and the successor would have to wait for that one.

use std::collections::BTreeMap;
use std::time::Duration;

use titan_proto::id::{JobId, TaskId};
use titan_proto::time::Timestamp;

use crate::event::WorkerId;
use crate::state::jobs::{DependencyGate, JobTable};
use crate::worker::Worker;

/// A shorter task frees its resources at once, because its commit would take a large part of its time.
const MIN_RUN_TIME: Duration = Duration::from_millis(200);

#[derive(Debug)]
struct SuccessorWait {
    task: TaskId,
    exited_at: Timestamp,
    run_time: Duration,
    /// A successor that needs more than a slot, and whose other predecessors are all running.
    large_successor: Option<JobId>,
}

impl SuccessorWait {
    /// Returns when the wait ends at the latest, or `None` if it has no purpose any more.
    fn deadline(&self, jobs: &JobTable) -> Option<Timestamp> {
        if jobs.commits().contains_key(&self.task) {
            // Without the wait, the successor would wait for another task to finish, which takes about as long.
            Some(self.exited_at + self.run_time / 2)
        } else if self.large_successor.is_some_and(|job| jobs[job].gate == DependencyGate::Waiting) {
            // Similar tasks that started together exit at almost the same time.
            Some(self.exited_at + self.run_time / 8)
        } else {
            None
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct SuccessorWaits(BTreeMap<WorkerId, Vec<SuccessorWait>>);

impl SuccessorWaits {
    /// Records that a task has succeeded after `run_time`.
    pub(crate) fn start(
        &mut self,
        task: TaskId,
        (id, worker): (WorkerId, &Worker),
        run_time: Duration,
        jobs: &JobTable,
        now: Timestamp,
    ) {
        if run_time < MIN_RUN_TIME || jobs[task.job].dependents.is_empty() {
            return;
        }
        let large_successor = find_large_successor(task.job, worker, jobs);
        self.0.entry(id).or_default().push(SuccessorWait { task, exited_at: now, run_time, large_successor });
    }

    pub(crate) fn expire(&mut self, jobs: &JobTable, now: Timestamp) {
        self.0.retain(|_, waits| {
            waits.retain(|wait| wait.deadline(jobs).is_some_and(|deadline| now < deadline));
            !waits.is_empty()
        });
    }

    pub(crate) fn next_deadline(&self, jobs: &JobTable) -> Option<Timestamp> {
        self.0.values().flatten().filter_map(|wait| wait.deadline(jobs)).min()
    }

    /// Returns the tasks that keep their resources on a worker, or `None` if there are none.
    pub(super) fn tasks_on(&self, worker: WorkerId) -> Option<impl Iterator<Item = TaskId>> {
        Some(self.0.get(&worker)?.iter().map(|wait| wait.task))
    }
}

fn find_large_successor(job: JobId, worker: &Worker, jobs: &JobTable) -> Option<JobId> {
    if jobs[job].pending_count > 0 {
        return None;
    }
    let mut successors = jobs[job].dependents.iter().filter(|next| !next.is_per_task).map(|next| next.job);
    successors.find(|id| {
        let successor = &jobs[*id];
        let request = &successor.spec.request;
        let is_large = !request.needs_only_slot() && worker.capacity.satisfies(request);
        let open_dependencies = &successor.spec.dependencies[successor.satisfied_prefix_len..];
        is_large && open_dependencies.iter().all(|dependency| jobs[dependency.job].pending_count == 0)
    })
}
