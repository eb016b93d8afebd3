//! Takes over the attempts of earlier managers.
//!
//! The log names the host of each attempt. Until that host reports, the task is *awaited*: it is held, and counts as running, so
//! nothing restarts, cancels or completes it. What was decided meanwhile is applied to the attempt when it is adopted. Decisions
//! that depend on all running tasks wait for the end of the adoption phase.

use std::ops::Range;
use std::time::Duration;

use titan_collections::{SortedMap, SortedSet};
use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::{Held, HeldState, ToAgent};

use super::Manager;
use crate::effect::{Effect, Record, Report};
use crate::event::{HostId, WorkerId};
use crate::saved::Saved;
use crate::state::fencing::Holder;
use crate::state::jobs::TaskState;
use crate::worker::{Attempt, Phase};

impl Manager {
    /// Returns true if a task is probably running on a host that has not reported yet.
    pub(super) fn is_awaited(&self, task: TaskId) -> bool {
        self.fencing.holds().any(|hold| self.recovery.awaits(hold.host) && hold.tasks.contains(&task))
    }

    /// Ends the adoption phase if it is complete or has timed out.
    pub(super) fn review_adoption(&mut self) {
        if !self.recovery.is_adopting() {
            return;
        }
        let is_incomplete = self.fencing.holds().any(|hold| self.recovery.awaits(hold.host))
            || self.has_recovered_commits()
            || self.workers.attempts().values().any(|held| held.has_ended);
        if self.recovery.finish_adoption(!is_incomplete, self.now) {
            self.end_unreported_replicas();
        }
    }

    /// Holds those of these tasks that may be running.
    pub(super) fn hold_for_adoption(&mut self, range: Range<TaskId>) {
        let may_overlap = self.jobs.may_run_twice(range.start);
        let mut by_host: SortedMap<HostId, SortedSet<TaskId>> = SortedMap::new();
        for (task, attempts) in self.recovery.take_attempts(range.clone()) {
            // An attempt starts only when all but this many earlier ones have stopped or were given up.
            let concurrent = usize::from(may_overlap);
            for (_, host) in attempts.into_iter().rev().take(1 + concurrent) {
                self.note_unfenced(task, host, self.now + self.config.lease + self.config.late_span);
                by_host.entry(host).or_default().insert(task);
            }
        }
        for &host in self.recovery.uncertain_hosts() {
            let tasks = range.start.onwards().take_while(|task| *task < range.end);
            by_host.entry(host).or_default().extend(tasks);
        }
        for (host, mut tasks) in by_host {
            tasks.retain(|task| self.jobs.is_pending(*task) && !self.is_stopping());
            if !may_overlap {
                self.hold(Holder::Past(host), host, tasks, self.config.lease);
            } else if self.recovery.awaits(host) {
                self.hold(Holder::Reconnect(host), host, tasks, Duration::ZERO);
            }
        }
    }

    /// Adopts what a new worker holds. If it `is_alone`, nothing else runs on its host.
    pub(super) fn adopt_all(&mut self, worker: WorkerId, held: Vec<Held>, is_alone: bool) {
        let host = self.workers[&worker].host;
        let (known, unknown): (Vec<Held>, Vec<Held>) = held.into_iter().partition(|held| self.jobs.contains(held.task));
        known.into_iter().for_each(|held| self.adopt(worker, held));
        match is_alone {
            true => self.release_host(host),
            false => self.stop_awaiting(host),
        }
        for Held { attempt, task, .. } in unknown {
            // The job may still get this task before the attempt has stopped.
            self.recovery.expect_attempt(task, attempt, host);
            self.effects.push(Effect::Send { worker, message: ToAgent::Forget { attempt } });
        }
    }

    /// Expects no further report from a host. Tasks that would run again and must not overlap still wait for its lease.
    pub(super) fn stop_awaiting(&mut self, host: HostId) {
        self.recovery.stop_awaiting(host);
        self.release_held(Holder::Reconnect(host));
        if self.is_stopping() {
            self.release_holds(|hold| hold.host == host);
        }
    }

    fn adopt(&mut self, worker: WorkerId, Held { attempt, task, state, .. }: Held) {
        let has_ended = state == HeldState::Ended;
        let is_wanted = self.may_continue(task, worker);
        let is_invalid = attempt.epoch >= self.config.epoch || self.workers.attempts().contains_key(&attempt);
        if is_invalid || (has_ended && (!is_wanted || self.recovery.has_counted(attempt))) {
            return self.effects.push(Effect::Send { worker, message: ToAgent::Forget { attempt } });
        }
        let phase = match state {
            _ if !is_wanted => Phase::Cancelling,
            HeldState::Ended | HeldState::Stops => Phase::Stopping,
            HeldState::Runs => Phase::Running,
        };
        let logged_start = self.recovery.schedule().running_since.remove(&attempt);
        let since = (phase == Phase::Running).then(|| logged_start.unwrap_or(self.now).min(self.now));
        let held = Attempt { task, worker, phase, since, has_ended };
        self.workers.adopt(attempt, held, &self.jobs[task.job].spec.request);
        self.effects.push(Effect::Send { worker, message: ToAgent::Adopt { attempt, task, have: 0 } });
        if !is_wanted {
            if !self.jobs.may_run_twice(task) && !self.jobs.state(task).is_over() {
                self.fencing.add_leftover(task, attempt);
            }
            return self.effects.push(Effect::Send { worker, message: ToAgent::Cancel { attempt } });
        }
        if state == HeldState::Stops {
            self.services.note_leaving(task.job, attempt);
        }
        self.make_live(attempt);
        if let Some(since) = since {
            let host = self.workers[&worker].host;
            let elapsed = self.now.since(since);
            self.effects.push(Effect::Report(Report::Adopted { task, attempt, host, elapsed }));
            self.save(Saved::Running { attempt, elapsed });
            self.effects.extend(self.missed_stop(task, attempt).map(|message| Effect::Send { worker, message }));
        }
    }

    /// Returns true if an earlier attempt on this worker may count for its task.
    fn may_continue(&self, task: TaskId, worker: WorkerId) -> bool {
        let state = self.jobs.state(task);
        let TaskState::Live(live) = state else { return state == TaskState::Pending };
        let other = self.workers.attempt(live.first);
        let is_surplus = live.second.is_some()
            || other.worker == worker
            || self.is_stopping()
            || (self.services.contains(task.job) && self.is_staying(live.first));
        // A journal that has lost the end of an attempt does not know that another one followed it.
        !is_surplus && (self.jobs.may_run_twice(task) || other.has_ended)
    }

    /// Makes an adopted attempt count for its task.
    fn make_live(&mut self, attempt: AttemptId) {
        let Attempt { task, worker, has_ended, .. } = *self.workers.attempt(attempt);
        let host = self.workers[&worker].host;
        // An earlier manager has started tasks, so it had as many workers as it wanted.
        self.admission.review(true);
        self.withdraw(task);
        self.queue.remove(task);
        self.services.unsuspend(task);
        if !has_ended {
            self.release_from_holds(task);
        }
        self.jobs.add_attempt(task, attempt);
        self.retries.note_adopted(task, host);
        self.effects.push(Effect::Record(Record::Given { task, attempt, host }));
    }

    /// Returns the message to stop that a running attempt would have got if its host had been connected.
    fn missed_stop(&self, task: TaskId, attempt: AttemptId) -> Option<ToAgent> {
        match self.services.contains(task.job) {
            true => (!self.services.is_running(task.job)).then_some(ToAgent::Retire { attempt }),
            false => self.is_stopping_tasks().then_some(ToAgent::Cancel { attempt }),
        }
    }

    /// Logs the starts since the previous tick that were left out because the tasks are short, if they are still running.
    pub(super) fn save_skipped_starts(&mut self) {
        for (attempt, since) in self.workers.started_since_tick() {
            if self.jobs[self.workers.attempt(attempt).task.job].pace.is_short() {
                let saved = Saved::Running { attempt, elapsed: self.now.since(since) };
                self.effects.push(Effect::Record(Record::Saved(saved)));
            }
        }
    }
}
