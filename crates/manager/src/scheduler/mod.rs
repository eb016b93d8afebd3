//! Decides which queued task starts next, and on which worker.
//!
//! The scheduler reads a [`SchedulerView`] and returns [`Decision`]s, which the manager carries out. It knows nothing
//! of failures or recovery: [`Eligibility`] determines which tasks and workers it may use.
//!
//! - [`estimates`]: how long each job takes, and how many of its tasks the cluster can run at once.
//! - [`ranking`]: the order of the jobs, which follows from those estimates.
//! - [`placement`]: finds the first task in that order that fits on a worker.
//! - [`backfill`]: lets later tasks use what an earlier one does not need, by means of [`reservations`].
//! - [`successor_waits`]: keeps resources free for a task that is about to become ready.
//! - [`worker_queues`]: how many tasks a worker gets in advance, and when they are taken back.

mod backfill;
mod estimates;
mod placement;
mod ranking;
mod reservations;
mod successor_waits;
mod worker_queues;

use titan_proto::id::{JobId, TaskId};
use titan_proto::time::Timestamp;

use crate::config::ManagerConfig;
use crate::event::{HostId, WorkerId};
use crate::state::hosts::HostTable;
use crate::state::jobs::JobTable;
use crate::state::locality::LocalityTable;
use crate::state::queue::{QueueEntry, TaskQueue};
use crate::state::workers::WorkerTable;
use crate::worker::{StartMode, Worker};
pub(crate) use placement::Planner;
use ranking::Ranking;
pub(crate) use reservations::Reservation;
use reservations::ReservationTable;
use successor_waits::SuccessorWaits;

/// The tasks and workers, as far as the scheduler may read them.
#[derive(Clone, Copy)]
pub(crate) struct SchedulerView<'a> {
    pub(crate) now: Timestamp,
    pub(crate) jobs: &'a JobTable,
    pub(crate) queue: &'a TaskQueue,
    pub(crate) locality: &'a LocalityTable,
    pub(crate) workers: &'a WorkerTable,
    /// Number of hosts that are up or starting.
    pub(crate) host_count: u64,
    pub(crate) hosts: &'a HostTable,
    pub(crate) config: &'a ManagerConfig,
}

/// The restrictions on placement that have nothing to do with capacity.
pub(crate) trait Eligibility {
    /// Returns true if a queued task waits for nothing but a worker.
    fn may_start(&self, task: TaskId) -> bool;

    /// Returns the queued replicas that wait for nothing but a worker. The manager places them itself, before any other
    /// task, but they reserve resources like those.
    fn startable_replicas(&self) -> impl Iterator<Item = TaskId>;

    /// Returns true if a worker may get any task now.
    fn may_use(&self, worker: &Worker) -> bool;

    /// Returns a predicate for the workers that may get a task once they have room for it.
    fn worker_filter(&self, task: TaskId) -> impl Fn(&Worker) -> bool;

    /// Returns a host that a task should use only if no other has a free slot.
    fn last_choice(&self, task: TaskId) -> Option<HostId>;

    /// Returns false if each start must be checked or timed individually.
    fn allows_queueing(&self) -> bool;

    /// Returns true if a task may wait on a worker behind `depth` others per slot.
    fn may_queue(&self, task: TaskId, worker: &Worker, depth: u32) -> bool;
}

#[derive(Debug)]
pub(crate) enum Decision {
    /// Assign an attempt of the task to the worker.
    Start(TaskId, WorkerId, StartMode),
    /// Give a free slot to the worker's queue.
    AddSharedSlot(WorkerId),
    /// Add a reservation, or replace the one of the same entry.
    Reserve(WorkerId, Reservation),
    CancelReservation(WorkerId, QueueEntry),
}

/// What the scheduler remembers between decisions. None of it is journaled, because it only affects the order of tasks.
#[derive(Debug, Default)]
pub(crate) struct Scheduler {
    ranking: Ranking,
    reservations: ReservationTable,
    pub(crate) successor_waits: SuccessorWaits,
}

impl Scheduler {
    pub(crate) fn planner<'a, E: Eligibility>(&'a self, view: SchedulerView<'a>, eligibility: &'a E) -> Planner<'a, E> {
        Planner { scheduler: self, view, eligibility }
    }

    /// Returns a new ranking, if enough has changed to justify its cost.
    pub(crate) fn revised_ranking(&self, view: SchedulerView<'_>) -> Option<Ranking> {
        self.ranking.is_outdated(view).then(|| Ranking::new(view))
    }

    pub(crate) fn set_ranking(&mut self, ranking: Ranking) {
        self.ranking = ranking;
    }

    /// Returns the position of a job in the order in which jobs start, from 0.
    pub(crate) fn position(&self, job: JobId) -> u32 {
        self.ranking[job].position
    }

    pub(crate) fn reserve(&mut self, worker: WorkerId, reservation: Reservation) {
        self.reservations.insert(worker, reservation);
    }

    pub(crate) fn cancel_reservation(&mut self, worker: WorkerId, entry: QueueEntry) {
        self.reservations.remove(worker, entry);
    }

    #[cfg(test)]
    pub(crate) fn reservations(&self) -> impl Iterator<Item = (WorkerId, &Reservation)> {
        self.reservations.iter()
    }
}
