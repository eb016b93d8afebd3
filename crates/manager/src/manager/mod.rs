//! [`Manager::handle`] passes each event on. The modules below coordinate the parts in [`crate::state`], one subject each.

mod adoption;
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
mod services;
mod stop;
mod stragglers;
mod updates;
mod view;

use titan_proto::time::Timestamp;

use crate::config::Config;
use crate::control::Controls;
use crate::effect::Effect;
use crate::event::Event;
use crate::state::admission::Admission;
use crate::state::fencing::Fencing;
use crate::state::hosts::Hosts;
use crate::state::jobs::Jobs;
use crate::state::quarantines::Quarantines;
use crate::state::queue::Queue;
use crate::state::recovery::Recovery;
use crate::state::retries::Retries;
use crate::state::services::Services;
use crate::state::shutdown::Shutdown;
use crate::state::workers::Workers;
pub use hold::LeaseWait;
pub use view::{ReplicaView, WorkerView};

/// Decides which worker runs which task. Events come in by [`Manager::handle`], and anybody may read the state.
#[derive(Debug, Default)]
pub struct Manager {
    config: Config,
    /// Time of the event that is being handled.
    now: Timestamp,
    /// Effects of that event, in order.
    effects: Vec<Effect>,
    jobs: Jobs,
    queue: Queue,
    admission: Admission,
    retries: Retries,
    fencing: Fencing,
    workers: Workers,
    hosts: Hosts,
    quarantines: Quarantines,
    services: Services,
    controls: Controls,
    recovery: Recovery,
    shutdown: Shutdown,
}

impl Manager {
    /// Makes a manager to which nothing has happened yet.
    pub fn new(config: Config) -> Self {
        Self { workers: Workers::new(config.policy), config, ..Self::default() }
    }

    /// Handles an event and appends what is to be done about it, in order. After [`Effect::Finished`] nothing changes any more.
    pub fn handle(&mut self, now: Timestamp, event: Event, effects: &mut Vec<Effect>) {
        if self.has_finished() {
            return;
        }
        self.now = now;
        self.effects = std::mem::take(effects);
        let is_tick = event == Event::Tick;
        self.release_holds(|hold| hold.until <= now);
        while let Some(task) = self.retries.pop_due(now) {
            self.wait_again(task);
            self.queue.request_review();
        }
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
                specs.into_iter().for_each(|spec| self.on_submit(spec));
            }
            Event::Grow { job, tasks } => self.on_grow(job, tasks),
            Event::Close { job } => self.on_close(job),
            Event::HostStarting { host } => self.on_host_starting(host),
            Event::HostLater { host } => self.hosts.add_on_demand(host),
            Event::LetGo { worker } => self.let_go(worker),
            Event::StartFailed { host } => self.hosts.note_failed_start(host),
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
            Event::Followed(end) => self.shutdown.follow(end),
            Event::CancelTask { task } => self.on_cancel_task(task, None),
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
        self.jobs.skip_finished();
    }
}

#[cfg(test)]
mod tests;
