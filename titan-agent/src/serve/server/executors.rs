//! Gives attempts to those who run them: the pool computes, and commands are processes.

use std::sync::Arc;
use std::time::Duration;

use titan_proto::id::{AttemptId, JobId};
use titan_proto::message::{Outcome, Part, Work};

use super::starts::Start;
use crate::compute::Pool;
use crate::crew::Crew;
use crate::descriptors;
use crate::executor::Listener;
use crate::files::kept::AttemptKey;
use crate::process::{Budget, FILES_EACH, Host, Processes};
use crate::room::Room;

/// Time for which news of commands that follow each other is gathered. Each time that the manager is woken takes as long as a short task.
pub(super) const GATHERING_SPAN: Duration = Duration::from_millis(10);
/// Time for which news of computations is gathered. Many of them end within a moment.
const SHORT_GATHERING_SPAN: Duration = Duration::from_millis(1);

/// Executors of both kinds, once a manager has said how many slots there are. Each attempt belongs to one of them.
pub(super) struct Executors {
    pub(super) host: Arc<Host>,
    slots: u32,
    room: Room,
    pub(super) pool: Pool,
    pub(super) processes: Processes,
}

impl Executors {
    /// Makes the executors of a host with that many slots. The listener hears of their attempts.
    pub(super) fn new(host: Host, slots: u32, budget: Arc<Budget>, listener: Arc<dyn Listener>) -> Self {
        let host = Arc::new(host);
        let pool = Pool::new(slots, Arc::clone(&listener));
        let processes = Processes::new(Arc::clone(&host), slots, budget, listener);
        Self { host, slots, room: Room::default(), pool, processes }
    }

    /// Changes the number of slots. Running attempts go on.
    pub(super) fn set_slots(&mut self, slots: u32) {
        self.slots = slots;
        descriptors::make_room(slots.into(), FILES_EACH);
        self.crews().iter().for_each(|crew| crew.set_max_threads(slots));
    }

    /// Returns the threads for commands, and those for computations.
    fn crews(&self) -> [&Crew; 2] {
        [&self.processes.crew, &self.pool.crew]
    }

    /// Returns for how many attempts there is room while `running` run, and the reason if that isn't all slots. No more begin than that.
    pub(super) fn look_for_room(&mut self, running: u32) -> (u32, String) {
        let short = self.crews().iter().find_map(|crew| crew.short());
        let files_each = self.processes.has_jobs().then_some(FILES_EACH);
        let (tasks, reason) = self.room.look(self.slots, files_each, running, short);
        self.crews().iter().for_each(|crew| crew.set_max_threads(tasks));
        (tasks, reason)
    }

    /// Sets the time, counted from the machine's boot, after which nothing begins.
    pub(super) fn set_until(&self, until: Option<Duration>) {
        self.crews().iter().for_each(|crew| crew.set_until(until));
        self.processes.services.set_until(until);
    }

    /// Notes what a job's tasks share. True: this is the first job of commands, which need more room than computations.
    pub(super) fn prepare(&mut self, job: JobId, work: Work) -> bool {
        let had_commands = self.processes.has_jobs();
        match work {
            Work::Kernel { name, params, timeout_ms } => self.pool.prepare(job, &name, &params, timeout_ms),
            Work::Command(spec) => self.processes.prepare(job, spec),
        }
        self.processes.has_jobs() != had_commands
    }

    /// Starts an attempt; a computation begins when the pool's threads are [roused](Crew::rouse). After an error nothing more is heard of it.
    pub(super) fn start(&mut self, start: Start) -> Result<(), Outcome> {
        let Start { attempt, task, tried, part, staged, waits } = start;
        match part {
            Part::Command(command) => {
                self.processes.start(AttemptKey { task, attempt }, tried, *command, staged, waits)?;
            }
            Part::OfJob => self.pool.start(attempt, task.job, task.index, None),
            Part::Run { params, index } => self.pool.start(attempt, task.job, index, Some(&params)),
        }
        Ok(())
    }

    /// Withdraws a command that waits for a slot. Computations cannot be withdrawn.
    pub(super) fn withdraw(&mut self, attempt: AttemptId) -> bool {
        self.processes.has(attempt) && self.processes.withdraw(attempt)
    }

    pub(super) fn stop(&mut self, attempt: AttemptId) {
        if self.processes.has(attempt) {
            self.processes.stop(attempt);
        } else {
            self.pool.stop(attempt);
        }
    }

    pub(super) fn ended(&mut self, attempt: AttemptId) {
        if self.processes.has(attempt) {
            self.processes.ended(attempt);
        } else {
            self.pool.ended(attempt);
        }
    }

    /// Returns how long news of attempts may wait for more.
    pub(super) fn gathering(&self) -> Duration {
        if self.processes.crew.backlog().has_more() {
            GATHERING_SPAN
        } else if self.pool.crew.backlog().has_more() {
            SHORT_GATHERING_SPAN
        } else {
            Duration::ZERO
        }
    }

    /// Does what is due now and then.
    pub(super) fn look_around(&self) {
        self.pool.look_around();
        self.processes.look_around();
    }

    /// Gives up attempts for which there is no room at all, and returns their outcomes. None of them had begun.
    pub(super) fn give_up(&self) -> Vec<(AttemptId, Outcome)> {
        let mut given_up = self.pool.give_up(&self.host.name);
        given_up.extend(self.processes.crew.give_up(&self.host.name));
        given_up.extend(self.processes.services.give_up(&self.host.name));
        given_up
    }
}
