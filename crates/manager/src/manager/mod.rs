//! The manager's state and its only entry, [`Manager::handle`], which passes each event on. The modules below decide
//! what events mean for placement, outcomes and health. Nothing else changes the state.

mod absence;
mod adoption;
mod backpressure;
mod check;
mod commit;
mod control;
mod drain;
mod failure;
mod follow;
mod health;
mod hold;
mod jobs;
mod loans;
mod outcome;
mod placement;
mod quarantine;
mod recovery;
mod reopen;
mod replacement;
mod requests;
mod retries;
mod services;
mod stop;
mod stragglers;
mod updates;
mod view;

use titan_collections::{SortedMap, SortedSet};
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::time::Timestamp;

use crate::config::Config;
use crate::control::Controls;
use crate::effect::{Effect, End, Kept, Verdict};
use crate::event::{Event, HostId};
use crate::queue::Queue;
use crate::roster::Roster;
use crate::task::{Job, Task, Trouble, Turn};
use crate::worker::{Attempt, Hosts, Phase};
use absence::Away;
use adoption::Adoption;
use drain::Drain;
use hold::{Hold, Holder};
use placement::Reservation;
use quarantine::HostFaults;
use recovery::Recovered;
use services::Services;
use stop::Stop;

pub use backpressure::Backpressure;
pub use hold::LeaseWait;
pub use view::{Counts, ReplicaView, WorkerView};

/// Decides which worker runs which task. Events come in by [`Manager::handle`], and anybody may read the state.
#[derive(Debug, Default)]
pub struct Manager {
    config: Config,
    /// Time of the event that is being handled.
    now: Timestamp,
    /// Effects of that event, in order.
    effects: Vec<Effect>,
    jobs: Vec<Job>,
    /// Number of jobs, from the first on, that are over.
    over: usize,
    /// Number of tasks in all jobs.
    total: u64,
    /// Number of jobs that may grow.
    open_jobs: u64,
    /// The least memory that a task of any job needs of its slot.
    smallest_task_bytes: Option<u64>,
    queue: Queue,
    /// Tasks that failed, each with the time before which it isn't tried again.
    delayed: SortedSet<(Timestamp, TaskId)>,
    /// PENDING tasks that may still run on an agent that was lost.
    held: SortedMap<Holder, Hold>,
    /// Attempts of earlier managers that are being stopped, at tasks that may not run twice.
    leftovers: SortedSet<(TaskId, AttemptId)>,
    /// Tasks that wait only for their files to be put in their places.
    commits: SortedMap<TaskId, Kept>,
    troubles: SortedMap<TaskId, Trouble>,
    recovered: Recovered,
    adoption: Adoption,
    /// Ends that others wait for, until those others have been looked at.
    just_ended: Vec<Turn>,
    /// True if a task may be waiting that no host can ever take.
    recheck: bool,
    attempts: SortedMap<AttemptId, Attempt>,
    /// Number of attempts that were asked back and for which no answer has come.
    recalling: u32,
    /// Number of attempts that were started.
    started: u32,
    hosts: Hosts,
    workers: Roster,
    /// Number of jobs whose setup fails, for each host.
    failed_setups: SortedMap<HostId, usize>,
    /// Faults of each host.
    faults: SortedMap<HostId, HostFaults>,
    last_tick: Option<Timestamp>,
    last_start: Option<Timestamp>,
    /// Time until which the next start has to wait, because another task has just started.
    delayed_until: Option<Timestamp>,
    reservation: Option<Reservation>,
    services: Services,
    drain: Drain,
    backpressure: Backpressure,
    controls: Controls,
    /// PENDING tasks that had ended, and whose sink may still be using their previous result.
    reopening: SortedSet<TaskId>,
    /// Tasks that ended while an attempt on a lost host may have been running, with the end of that host's lease.
    unfenced: SortedMap<TaskId, (HostId, Timestamp)>,
    /// Hosts that are lent when tasks wait.
    lent: SortedSet<HostId>,
    /// Hosts that aren't there at the moment. They were there before, or are waited for from the beginning.
    away: SortedMap<HostId, Away>,
    /// True if it was reported that no host is up.
    is_absence_told: bool,
    /// True if `min_workers` were HEALTHY at once; stays true.
    begun: bool,
    /// Number of jobs for each depth: the number of attempts that a worker may hold for each slot beyond its slots.
    depths: SortedMap<u32, usize>,
    /// End of the manager that this one follows.
    followed: Option<End>,
    /// Reason why no more tasks start.
    stop: Option<Stop>,
    ended: Ended,
    verdict: Option<Verdict>,
}

/// Number of tasks in each final state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Ended {
    completed: u64,
    failed: u64,
    cancelled: u64,
}

impl Manager {
    /// Makes a manager to which nothing has happened yet.
    pub fn new(config: Config) -> Self {
        Self { workers: Roster::new(config.policy), config, ..Self::default() }
    }

    /// Handles an event and appends what is to be done about it, in order. After [`Effect::Finished`] nothing changes any more.
    pub fn handle(&mut self, now: Timestamp, event: Event, effects: &mut Vec<Effect>) {
        if self.verdict.is_some() {
            return;
        }
        (self.now, self.effects) = (now, std::mem::take(effects));
        let is_tick = event == Event::Tick;
        self.release_due();
        self.release_delayed();
        self.on_event(event);
        self.review_adoption();
        self.follow();
        self.halt_if_due();
        self.retire_unneeded();
        self.advance_updates();
        self.advance_drain();
        self.review_quarantines();
        self.place();
        if is_tick {
            // Stragglers get help only after everything that waits has had its turn.
            self.help_stragglers();
        }
        self.take_back_for_idle();
        self.finish();
        *effects = std::mem::take(&mut self.effects);
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::Submit(specs) => {
                self.restore_batch();
                self.start_adoption();
                specs.into_iter().for_each(|spec| self.on_submit(spec));
            }
            Event::Grow { job, tasks } => self.on_grow(job, tasks),
            Event::Close { job } => self.on_close(job),
            Event::HostStarting { host } => self.on_host_starting(host),
            Event::HostLater { host } => self.on_host_later(host),
            Event::LetGo { worker } => self.let_go(worker),
            Event::StartFailed { host } => self.on_start_failed(host),
            Event::HostDown { host } => self.on_host_down(host),
            Event::HostEmptied { host } => self.release_host(host),
            Event::WorkerJoined { host, worker, capacity, is_alone, held } => {
                self.on_worker_joined(host, worker, capacity);
                self.adopt_all(worker, held, is_alone);
            }
            Event::Message { worker, message } => {
                self.on_heard(worker);
                self.on_message(worker, message);
            }
            Event::Heard { worker } => self.on_heard(worker),
            Event::SessionLost { worker, is_dead } => self.on_session_lost(worker, is_dead),
            Event::Committed { task, problem } => self.on_committed(task, problem),
            Event::Undelivered { task } => self.on_undelivered(task),
            Event::Unstored { attempt } => self.on_unstored(attempt),
            Event::Backpressure(backpressure) => self.on_backpressure(backpressure),
            Event::Noted(record) => self.on_noted(record),
            Event::Followed(end) => self.followed = Some(end),
            Event::CancelTask { task } => self.on_cancel_task(task),
            Event::Cancel => self.on_cancel(),
            Event::Halt => self.on_halt(),
            Event::StopTimedOut => self.on_stop_timed_out(),
            Event::Abandon => self.on_abandon(),
            Event::Change { job, spec } => self.on_change(job, *spec),
            Event::Tick => self.on_tick(),
            Event::Drain { hosts } => self.on_drain(hosts),
            Event::Control { request, control } => self.on_control(request, control),
            Event::Reopened { task } => self.on_reopened(task),
        }
    }

    /// Follows up what an event means for tasks that wait for others, or for a host that can take them. Repeats this until nothing changes.
    fn follow(&mut self) {
        self.follow_dependencies();
        while self.fail_unmeetable() || self.fail_emptied() || self.fail_suspended() {
            self.follow_dependencies();
        }
        self.over += self.jobs[self.over..].iter().take_while(|job| job.is_over()).count();
    }

    /// Returns the most attempts that a worker may hold for each slot beyond its slots, of any job.
    fn deepest(&self) -> u32 {
        self.depths.last_key_value().map_or(1, |(depth, _)| *depth)
    }

    fn set_phase(&mut self, attempt: AttemptId, phase: Phase) {
        let held = self.attempts.get_mut(&attempt).expect("only held attempts have a phase");
        let before = std::mem::replace(&mut held.phase, phase);
        let (was, is) = (u32::from(before == Phase::Recalling), u32::from(phase == Phase::Recalling));
        if was != is {
            self.recalling = self.recalling + is - was;
            self.workers.change(held.worker, |worker| worker.recalled = worker.recalled + is - was);
        }
    }

    fn job(&self, job: JobId) -> &Job {
        &self.jobs[job.0 as usize]
    }

    fn task(&self, task: TaskId) -> &Task {
        &self.jobs[task.job.0 as usize].tasks[task.index]
    }

    fn task_mut(&mut self, task: TaskId) -> &mut Task {
        &mut self.jobs[task.job.0 as usize].tasks[task.index]
    }
}

#[cfg(test)]
mod tests;
