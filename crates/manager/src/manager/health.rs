//! Workers that join, fall silent, speak again and are lost; hosts that are started and given up.

use titan_collections::SortedSet;
use titan_proto::id::TaskId;

use super::Manager;
use crate::effect::{Effect, Report};
use crate::event::{Capacity, HostId, WorkerId};
use crate::state::fencing::Holder;
use crate::state::hosts::HostState;
use crate::worker::{Attempt, Liveness, Phase, Worker};

impl Manager {
    pub(super) fn on_host_starting(&mut self, host: HostId) {
        if self.config.waits_at_start {
            self.hosts.wait_for(host, self.now);
        }
        self.hosts.set(host, HostState::Starting);
        self.recovery.expect_host(host);
    }

    pub(super) fn on_host_down(&mut self, host: HostId) {
        if let Some(worker) = self.hosts.worker_on(host) {
            self.lose(worker, false);
        }
        self.hosts.set(host, HostState::Down);
        self.stop_awaiting(host);
        self.queue.request_review();
    }

    pub(super) fn on_worker_joined(&mut self, host: HostId, worker: WorkerId, capacity: Capacity) {
        assert!(capacity.slots > 0, "a worker has a slot");
        if let Some(HostState::Up(before)) = self.hosts.set(host, HostState::Up(worker)) {
            self.lose(before, false);
        }
        self.queue.request_review();
        let joined = Worker::new(host, capacity, self.now);
        let slot_bytes = joined.slot_bytes();
        let task_bytes = self.jobs.min_slot_bytes();
        if task_bytes > slot_bytes {
            self.effects.push(Effect::Report(Report::TooSmall { host, slot_bytes, task_bytes }));
        }
        self.workers.insert(worker, joined);
        self.set_slots(worker);
    }

    pub(super) fn on_heard(&mut self, worker: WorkerId) {
        if !self.workers.note_heard(worker, self.now) {
            return;
        }
        self.effects.push(Effect::Report(Report::HealthyAgain { host: self.workers[&worker].host }));
        self.stop_replacements_of(worker);
        self.tell_serving_of(worker);
        for held in self.workers.attempts_of(&self.workers[&worker]).copied().collect::<Vec<_>>() {
            if held.phase.is_live() {
                self.withdraw(held.task);
                self.services.unsuspend(held.task);
            }
        }
    }

    pub(super) fn on_tick(&mut self) {
        self.save_skipped_starts();
        if let Some(suspended) = self.workers.tick(self.now, self.config.tick) {
            self.hosts.discount(suspended, self.now);
        }
        let is_silent = |worker: &Worker| self.now.since(worker.last_heard) >= self.config.unhealthy_after;
        for worker in self.workers.which(is_silent) {
            self.on_silence(worker);
        }
        self.give_up_unresponsive();
        self.review_absences();
        self.fencing.report_holds(self.now, &mut self.effects);
    }

    /// Stops waiting for workers and hosts that have been away for too long, and checks whether any host is up.
    fn review_absences(&mut self) {
        if self.config.follows {
            return;
        }
        let timeout = self.config.wait_for_hosts;
        for worker in self.workers.which(|it| !it.is_healthy() && self.now.since(it.last_heard) >= timeout) {
            self.workers.set_liveness(worker, Liveness::Absent);
        }
        if self.hosts.expire(timeout, self.now) {
            self.queue.request_review();
        }
        self.effects.extend(self.hosts.report_absence(&self.workers, timeout, self.now).map(Effect::Report));
    }

    fn on_silence(&mut self, worker: WorkerId) {
        let silent = self.now.since(self.workers[&worker].last_heard);
        if silent >= self.config.silence_limit() {
            self.on_session_lost(worker, false);
            self.effects.push(Effect::EndSession { worker });
        } else if self.workers[&worker].is_healthy() {
            let host = self.workers[&worker].host;
            let given_back = self.give_to_others(worker);
            self.effects.push(Effect::Report(Report::Unhealthy { host, silent, given_back }));
        }
    }

    /// Marks a worker as UNHEALTHY, and queues those of its tasks for other workers that may run twice. Returns how many.
    fn give_to_others(&mut self, worker: WorkerId) -> u32 {
        self.workers.set_liveness(worker, Liveness::Unhealthy);
        self.stop_silent_replacements(worker);
        self.tell_serving_of(worker);
        let mut given = 0;
        for attempt in self.workers[&worker].attempts.clone() {
            let held = *self.workers.attempt(attempt);
            given += u32::from(held.phase.is_live() && self.wait_beside_silent(held.task));
        }
        given
    }

    /// Handles the end of a worker's session. Comes again for a worker that is lost already, when it is known to be dead at last.
    pub(super) fn on_session_lost(&mut self, worker: WorkerId, is_dead: bool) {
        if let Some(lost) = self.lose(worker, is_dead) {
            let host = lost.host;
            self.hosts.set(host, HostState::Starting);
            self.hosts.wait_for(host, lost.last_heard);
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
        self.queue.request_review();
        let mut given_back = 0;
        let mut held = SortedSet::new();
        let cut_off = self.cut_off(&lost);
        for &attempt in &lost.attempts {
            let cut = cut_off.as_ref().filter(|(whole, _)| self.ran_for_most_of(*whole, self.workers.attempt(attempt)));
            let Attempt { task, phase, .. } = *self.workers.attempt(attempt);
            if is_dead {
                self.note_over(attempt);
            }
            match (self.on_attempt_lost(attempt, host), cut) {
                (Some(task), Some((_, asked))) if self.retries.count_cut(task) && self.jobs.is_pending(task) => {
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
        let needed = if self.admission.is_open() { 1 } else { self.config.min_workers.max(1) as usize };
        // A host on which all setups fail counts as long as it holds attempts, because it still reports their outcomes, and
        // replicas from before an update keep running there.
        let is_busy = |host| self.hosts.worker_on(host).is_some_and(|worker| !self.is_idle(worker));
        let left = self.usable_hosts().filter(|host| !self.jobs.fails_all_setups(*host) || is_busy(*host));
        left.take(needed).count() < needed
    }

    /// Returns true if only tasks are left that no host is large enough for, though some hosts were large enough for others. Services that are
    /// ready change nothing about that.
    pub(super) fn waits_for_nobody(&self) -> bool {
        if self.hosts.is_empty() || self.jobs.is_empty() {
            return false;
        }
        let mut waiting = self.queue.heads().filter(|task| !self.services.contains(task.job)).peekable();
        let may_change = self.workers.attempts().values().any(|held| self.services.ready(held.task).is_none())
            || self.fencing.has_holds()
            || waiting.peek().is_none()
            || self.hosts.starting().next().is_some()
            || !self.retries.delayed().is_empty()
            || self.jobs.counts().is_growing;
        let is_for_nobody = |task: TaskId| !self.workers.values().any(|worker| self.could_take(task, worker));
        !may_change && waiting.all(is_for_nobody)
    }

    /// Returns the hosts that are being started, or whose worker is waited for and large enough for some job.
    pub(super) fn usable_hosts(&self) -> impl Iterator<Item = HostId> {
        let is_usable = |it: &Worker| it.liveness != Liveness::Absent && it.slot_bytes() >= self.jobs.min_slot_bytes();
        self.hosts.iter().filter_map(move |(&host, state)| match state {
            HostState::Starting => Some(host),
            HostState::Up(worker) => is_usable(&self.workers[worker]).then_some(host),
            HostState::Absent | HostState::Down => None,
        })
    }
}
