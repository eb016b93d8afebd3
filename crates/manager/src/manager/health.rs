//! Workers that join, fall silent, speak again and are lost; hosts that are started and given up.

use titan_collections::SortedSet;
use titan_proto::id::TaskId;

use super::Manager;
use super::hold::Holder;
use crate::effect::{Effect, Report};
use crate::event::{Capacity, HostId, Rerun, WorkerId};
use crate::worker::{Attempt, Health, HostState, Phase, Worker};

impl Manager {
    pub(super) fn on_host_starting(&mut self, host: HostId) {
        if self.config.waits_at_start {
            self.wait_for_host(host, self.now);
        }
        self.hosts.set(host, HostState::Starting);
        self.adoption.expect(host);
    }

    pub(super) fn on_host_down(&mut self, host: HostId) {
        if let Some(HostState::Up(worker)) = self.hosts.get(&host).copied() {
            self.lose(worker, false);
        }
        self.hosts.set(host, HostState::Down);
        self.stop_awaiting(host);
        self.away.remove(&host);
        self.recheck = true;
    }

    pub(super) fn on_worker_joined(&mut self, host: HostId, worker: WorkerId, capacity: Capacity) {
        assert!(capacity.slots > 0, "a worker has a slot");
        if let Some(HostState::Up(before)) = self.hosts.set(host, HostState::Up(worker)) {
            self.lose(before, false);
            self.hosts.set(host, HostState::Up(worker));
        }
        self.recheck = true;
        self.away.remove(&host);
        let joined = Worker::new(host, capacity, self.now);
        if let Some(task_bytes) = self.smallest_task_bytes.filter(|&bytes| bytes > joined.slot_bytes()) {
            let slot_bytes = joined.slot_bytes();
            self.effects.push(Effect::Report(Report::TooSmall { host, slot_bytes, task_bytes }));
        }
        self.workers.insert(worker, joined);
        self.set_slots(worker);
    }

    pub(super) fn on_heard(&mut self, worker: WorkerId) {
        let before = self.workers.change(worker, |heard| {
            heard.last_heard = self.now;
            heard.is_absent = false;
            std::mem::replace(&mut heard.health, Health::Healthy)
        });
        if before != Some(Health::Unhealthy) {
            return;
        }
        let heard = &self.workers[&worker];
        self.effects.push(Effect::Report(Report::HealthyAgain { host: heard.host }));
        self.stop_replacements_of(worker);
        self.tell_serving_of(worker);
        let heard = &self.workers[&worker];
        for held in heard.attempts.iter().map(|attempt| self.attempts[attempt]).collect::<Vec<_>>() {
            if held.phase.is_live() {
                self.withdraw(held.task);
                self.unsuspend(held.task);
            }
        }
    }

    pub(super) fn on_tick(&mut self) {
        self.save_skipped_starts();
        self.forgive_own_gap();
        let is_silent = |worker: &Worker| self.now.since(worker.last_heard) >= self.config.unhealthy_after;
        for worker in self.workers.which(is_silent) {
            self.on_silence(worker);
        }
        self.give_up_unresponsive();
        self.review_absences();
        self.tell_holds();
    }

    /// Adds the time in which this side itself slept to the workers' last signs of life. It is no silence of theirs:
    /// what they said meanwhile is still to be read.
    fn forgive_own_gap(&mut self) {
        let since = self.last_tick.replace(self.now).map_or(self.config.tick, |last| self.now.since(last));
        if since > self.config.tick * 2 {
            let span = since - self.config.tick;
            for worker in self.workers.which(|_| true) {
                self.workers.change(worker, |worker| worker.last_heard = self.now.min(worker.last_heard + span));
            }
            self.forgive_absences(span);
        }
    }

    fn on_silence(&mut self, worker: WorkerId) {
        let silent = self.now.since(self.workers[&worker].last_heard);
        if silent >= self.config.silence_limit() {
            self.on_session_lost(worker, false);
            self.effects.push(Effect::EndSession { worker });
        } else if self.workers[&worker].health == Health::Healthy {
            let host = self.workers[&worker].host;
            let given_back = self.give_to_others(worker);
            self.effects.push(Effect::Report(Report::Unhealthy { host, silent, given_back }));
        }
    }

    /// Marks a worker as UNHEALTHY, and queues those of its tasks for other workers that may run twice. Returns how many.
    fn give_to_others(&mut self, worker: WorkerId) -> u32 {
        self.workers.change(worker, |silent| silent.health = Health::Unhealthy);
        self.stop_silent_replacements(worker);
        self.tell_serving_of(worker);
        let mut given = 0;
        for attempt in self.workers[&worker].attempts.clone() {
            let held = self.attempts[&attempt];
            let has_one_attempt = self.task(held.task).state.live().count() == 1;
            if held.phase.is_live() && has_one_attempt && self.may_run_beside_silent(held.task) && !self.is_stopping() {
                self.queue_again(held.task);
                given += 1;
            }
        }
        given
    }

    /// Returns true if another attempt may be started at a task that has one.
    pub(super) fn may_be_helped(&self, task: TaskId) -> bool {
        self.may_run_twice(task) && self.may_begin(task) && !self.is_service(task.job)
    }

    /// Returns true if another attempt may start while the only attempt of a task is on a silent worker.
    pub(super) fn may_run_beside_silent(&self, task: TaskId) -> bool {
        self.may_be_helped(task) || self.may_be_replaced(task)
    }

    pub(super) fn may_run_twice(&self, task: TaskId) -> bool {
        self.job(task.job).spec.rerun != Rerun::Lost
    }

    /// Handles the end of a worker's session. Comes again for a worker that is lost already, when it is known to be dead at last.
    pub(super) fn on_session_lost(&mut self, worker: WorkerId, is_dead: bool) {
        if let Some(lost) = self.lose(worker, is_dead) {
            let host = lost.host;
            self.hosts.set(host, HostState::Starting);
            self.wait_for_host(host, lost.last_heard);
            if self.cut_off(&lost).is_none() {
                self.count_host_fault(host, "the agent was lost");
            }
        } else if is_dead {
            self.release_held(Holder::Worker(worker));
        }
    }

    /// Forgets a worker and gives back the tasks that it held, at once or when they can't run there any more.
    fn lose(&mut self, worker: WorkerId, is_dead: bool) -> Option<Worker> {
        let lost = self.workers.remove(worker)?;
        let host = lost.host;
        self.recheck = true;
        let (mut given_back, mut held) = (0, SortedSet::new());
        let cut_off = self.cut_off(&lost);
        for &attempt in &lost.attempts {
            let cut = cut_off.as_ref().filter(|(whole, _)| self.ran_for_most_of(*whole, &self.attempts[&attempt]));
            let Attempt { task, phase, .. } = self.attempts[&attempt];
            if is_dead {
                self.note_over(attempt);
            }
            match (self.on_attempt_lost(attempt, host), cut) {
                (Some(task), Some((_, asked))) if self.is_cut_again(task) => {
                    self.fail_task(task, format!("the task takes longer than the allocation allows ({asked})"), None);
                }
                (Some(task), _) if !is_dead && self.must_hold(task) => drop(held.insert(task)),
                (Some(task), _) => {
                    self.wait_again(task);
                    given_back += 1;
                }
                (None, _) => {}
            }
            if phase == Phase::Running {
                self.save_retries(task);
            }
            if !is_dead {
                self.note_unfenced(task, host, lost.last_heard + self.config.lease);
            }
        }
        self.effects.push(Effect::Report(Report::Lost { host, given_back }));
        let lease_left = (lost.last_heard + self.config.lease).since(self.now);
        self.hold(Holder::Worker(worker), host, held, lease_left);
        Some(lost)
    }

    /// Returns true if no worker is left that could run anything, or too few to begin.
    pub(super) fn lacks_workers(&self) -> bool {
        if self.hosts.is_empty() || self.jobs.is_empty() {
            return false;
        }
        let needed = if self.begun { 1 } else { self.config.min_workers.max(1) as usize };
        self.usable_hosts().take(needed).count() < needed
    }

    /// Returns true if there is a host that is up, or may be, and on which not every job's setup has failed.
    pub(super) fn has_usable_hosts(&self) -> bool {
        self.hosts.iter().any(|(host, state)| self.is_usable(*state) && !self.fails_all_setups(*host))
    }

    fn fails_all_setups(&self, host: HostId) -> bool {
        self.failed_setups.get(&host).is_some_and(|&jobs| jobs == self.jobs.len())
    }

    /// Returns the hosts that may still end a task. A host on which all setups fail counts as long as it holds
    /// attempts, because it still reports their outcomes, and replicas from before an update keep running there.
    fn usable_hosts(&self) -> impl Iterator<Item = HostId> {
        let holds_some =
            |state: HostState| matches!(state, HostState::Up(worker) if !self.workers[&worker].attempts.is_empty());
        let is_left = move |(host, state): &(&HostId, &HostState)| {
            self.is_usable(**state) && (holds_some(**state) || !self.fails_all_setups(**host))
        };
        self.hosts.iter().filter(is_left).map(|(host, _)| *host)
    }

    /// Returns true if only tasks are left that no host is large enough for, though some hosts were large enough for others. Services that are
    /// ready change nothing about that.
    pub(super) fn waits_for_nobody(&self) -> bool {
        if self.hosts.is_empty() || self.jobs.is_empty() {
            return false;
        }
        let mut waiting = self.queue.heads().filter(|task| !self.is_service(task.job)).peekable();
        let may_change = self.attempts.values().any(|held| self.endpoint(held.task).is_none())
            || !self.held.is_empty()
            || waiting.peek().is_none()
            || self.hosts.values().any(|host| *host == HostState::Starting)
            || !self.delayed.is_empty()
            || self.open_jobs > 0;
        let is_for_nobody = |task: TaskId| !self.workers.values().any(|worker| self.could_take(task, worker));
        !may_change && waiting.all(is_for_nobody)
    }

    fn is_usable(&self, host: HostState) -> bool {
        match host {
            HostState::Starting => true,
            HostState::Absent | HostState::Down => false,
            HostState::Up(worker) if self.workers[&worker].is_absent => false,
            HostState::Up(worker) => {
                self.smallest_task_bytes.is_none_or(|bytes| self.workers[&worker].slot_bytes() >= bytes)
            }
        }
    }
}
