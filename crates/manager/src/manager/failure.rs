//! Attempts that failed or were lost. Decides whether their task is tried again, and on which hosts it isn't.

use std::time::Duration;

use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::Fault;

use super::Manager;
use super::services::{EMPTIED, LOST_BEFORE_KEPT};
use crate::effect::{Effect, Record, Report};
use crate::event::HostId;
use crate::saved::{Saved, Tried};
use crate::state::retries::retry_wait;
use crate::worker::Phase;

/// Number of losses after which a task isn't given again to the host that lost it last, if there is another host.
const LOSSES_TO_AVOID: u32 = 2;

impl Manager {
    /// Handles an attempt that failed. `has_result`: its output until the failure is there.
    pub(super) fn on_attempt_failed(&mut self, tried: Tried, fault: Fault, reason: &str, has_result: bool) {
        let Tried { task, attempt, host, .. } = tried;
        let is_its_own = match fault {
            // A second attempt that fails does no harm to the first one, which goes on.
            Fault::Task | Fault::Inputs => !self.is_in_addition(task, attempt),
            // The failure counts as a try if the task can't go elsewhere.
            Fault::Machine => !self.may_go_elsewhere(task, host),
            Fault::Host | Fault::Setup | Fault::Busy | Fault::Preempted => false,
        };
        // The setup of a job fails for each of its tasks, but that is only one fault of the host.
        let is_known = fault == Fault::Setup && self.jobs[task.job].unusable.contains_key(&host);
        self.jobs.remove_attempt(task, attempt);
        let (report, end) =
            if is_its_own { self.count_failure(tried, reason) } else { self.exclude(tried, fault, reason) };
        if self.is_updating(task.job) {
            self.services.note_update_failure(task, attempt, reason);
        }
        let end = end.filter(|reason| !self.suspend(task, reason));
        let kept = end.as_ref().map(|_| tried).filter(|_| has_result);
        self.effects.push(match kept {
            Some(_) => Effect::Keep { attempt, task, is_empty: false },
            None => Effect::Discard { attempt },
        });
        self.services.note_replica_failed(task, reason);
        let record = Record::AttemptFailed { task, attempt, host, reason: reason.to_owned(), is_its_own };
        self.effects.extend([Effect::Record(record), Effect::Report(report)]);
        match end {
            Some(reason) => {
                self.services.note_service_failed(task, &reason);
                self.fail_task(task, reason, kept);
            }
            None => {
                self.save_retries(task);
                self.wait_again(task);
            }
        }
        if matches!(fault, Fault::Machine | Fault::Setup) && !is_known {
            self.count_host_fault(host, reason);
        }
    }

    /// Returns true if an attempt was begun beside an earlier one that runs on a HEALTHY worker.
    fn is_in_addition(&self, task: TaskId, attempt: AttemptId) -> bool {
        let is_running = |other| self.workers.attempt(other).phase == Phase::Running && self.workers.is_heard(other);
        self.jobs.state(task).live().any(|other| other < attempt && is_running(other))
    }

    /// Counts a failure of the task itself. Returns the report, and the reason of the failure if that was the task's last try.
    fn count_failure(&mut self, tried: Tried, reason: &str) -> (Report, Option<String>) {
        let Tried { task, host, process, .. } = tried;
        let loses_work = self.loses_work(task.job);
        self.jobs[task].failures += 1;
        let spec = &self.jobs[task.job].spec;
        let retries = if self.services.is_retired(task.job) || loses_work { 0 } else { spec.retries };
        let attempt = self.jobs[task].failures;
        let of = retries.saturating_add(1);
        let wait = if attempt < of { retry_wait(spec, attempt, process.is_some()) } else { Duration::ZERO };
        self.retries.note_failure(tried, (!wait.is_zero()).then_some(self.now + wait));
        let report = Report::AttemptFailed { task, host, reason: reason.to_owned(), attempt, of, wait, process };
        let end = if loses_work { format!("{reason}; {EMPTIED}") } else { reason.to_owned() };
        (report, (attempt >= of).then_some(end))
    }

    /// Returns true if another host could take a task, or may be able to when it is up.
    fn may_go_elsewhere(&self, task: TaskId, host: HostId) -> bool {
        let is_other = |other: HostId| other != host && !self.controls.drained.contains(&other);
        self.hosts.starting().any(|other| is_other(other) && !self.is_excluded(task, other))
            || self.workers.values().any(|worker| is_other(worker.host) && self.could_take(task, worker))
    }

    /// Keeps a task away from a host for good, or its whole job if the setup has failed. Returns the report, and the reason of the
    /// failure if no host is left for the task.
    fn exclude(&mut self, tried: Tried, fault: Fault, reason: &str) -> (Report, Option<String>) {
        let Tried { task, host, .. } = tried;
        let is_job_affected = match fault {
            Fault::Setup => self.jobs.exclude_host(task.job, host, reason.to_owned()),
            _ => fault == Fault::Host && self.jobs.count_lack(task.job, host),
        };
        if is_job_affected {
            self.queue.set_apart(task.job);
        }
        self.retries.note_host_failure(tried, (fault != Fault::Setup).then_some(reason));
        let report = if fault == Fault::Setup {
            self.save(Saved::JobExcluded { job: task.job, host, reason: reason.to_owned() });
            self.queue.request_review();
            Report::SetupFailed { task, host, reason: reason.to_owned() }
        } else {
            self.save(Saved::TaskExcluded { task, host, reason: reason.to_owned() });
            Report::HostLacks { task, host, reason: reason.to_owned() }
        };
        (report, (self.jobs.is_pending(task) && self.is_unmeetable(task)).then(|| self.unmet_reason(task)))
    }

    /// Handles an attempt that was lost with its worker. Returns the task if it goes on and that
    /// attempt was live, or kept it from starting.
    pub(super) fn on_attempt_lost(&mut self, attempt: AttemptId, host: HostId) -> Option<TaskId> {
        let held = self.release(attempt);
        self.effects.push(Effect::Discard { attempt });
        if !held.phase.is_live() {
            return self.fencing.remove_leftover(held.task, attempt).then_some(held.task);
        }
        self.jobs.remove_attempt(held.task, attempt);
        self.jobs[held.task].losses += u32::from(held.phase == Phase::Running);
        let losses = self.jobs[held.task].losses;
        // A single loss may be the network's fault. A task that is lost with its host again and again goes elsewhere.
        if losses >= LOSSES_TO_AVOID {
            self.retries.avoid(held.task, host);
        }
        let is_retired = self.services.is_retired(held.task.job) && self.jobs[held.task.job].spec.commits;
        if (losses < self.config.crash_limit && !is_retired) || !self.jobs.is_pending(held.task) {
            return Some(held.task);
        }
        let attempts = if losses == 1 { "attempt" } else { "attempts" };
        let reason = match is_retired {
            true => LOST_BEFORE_KEPT.to_owned(),
            false => format!("the task lost its agent on {losses} {attempts}"),
        };
        if !self.suspend(held.task, &reason) {
            self.services.note_service_failed(held.task, &reason);
            self.fail_task(held.task, reason, None);
        }
        None
    }

    /// Puts a task without a live attempt back into the queue, or cancels it if no more tasks start.
    pub(super) fn wait_again(&mut self, task: TaskId) {
        if !self.jobs.is_pending(task) {
            self.wait_beside_silent(task);
        } else if self.is_awaited(task) {
            // Another attempt may be running.
        } else if self.is_stopping() {
            self.cancel_task(task, None);
        } else if self.services.is_retired(task.job) {
            self.end_unrun(task);
        } else if self.is_held(task) {
            // The task may still run somewhere, and comes back when that has certainly ended.
        } else if self.jobs.may_begin(task) {
            self.queue_again(task);
        } else {
            // An earlier manager started it when its dependencies were met. They may not be met any more.
            self.look_at_task(task);
        }
    }

    /// Queues a task for other workers if its only attempt is on a silent one, and returns true if so.
    pub(super) fn wait_beside_silent(&mut self, task: TaskId) -> bool {
        let is_silent = |attempt| self.workers.holder(attempt).is_some_and(|worker| !worker.is_healthy());
        let is_alone = self.jobs.state(task).live().count() == 1 && self.jobs.state(task).live().all(is_silent);
        let waits = is_alone && self.may_start_copy(task) && !self.is_stopping();
        if waits {
            self.queue_again(task);
        }
        waits
    }

    /// Returns true if another attempt may start at a task that has one.
    fn may_start_copy(&self, task: TaskId) -> bool {
        let is_replaceable = self.services.is_running(task.job) && !self.services.is_suspended(task);
        (is_replaceable || !self.services.contains(task.job))
            && self.jobs.may_run_twice(task)
            && self.jobs.may_begin(task)
    }

    /// Queues a task for a worker, or lets it wait until it may be tried again. A task that has had trouble is queued
    /// by itself, because other tasks of its kind may go to hosts where it may not.
    pub(super) fn queue_again(&mut self, task: TaskId) {
        if self.retries.delay(task) || self.queue.contains(task) {
            // It may have been queued beside an attempt that has gone since.
        } else if self.jobs.is_pending(task) && !self.retries.contains(task) {
            // A host may give back thousands of tasks. Queued as fresh ones, only the first of them is looked at at each event, not all.
            self.queue.add(task);
        } else {
            self.queue.give_back(task);
        }
    }

    /// Removes a task from those that came back to the queue and from those that wait for their next try.
    pub(super) fn withdraw(&mut self, task: TaskId) {
        self.queue.withdraw(task);
        self.retries.undelay(task);
    }

    /// Logs the counters and the retry wait of a task, unless it has finished.
    pub(super) fn save_retries(&mut self, task: TaskId) {
        if !self.jobs.state(task).is_over() {
            self.save(self.retries.saved(task, &self.jobs, self.now));
        }
    }
}
