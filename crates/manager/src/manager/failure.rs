//! Attempts that failed or were lost. Decides whether their task is tried again, and on which hosts it isn't.

use std::time::Duration;

use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::message::Fault;

use super::Manager;
use super::services::{EMPTIED, LOST_BEFORE_KEPT};
use crate::effect::{Effect, Record, Report};
use crate::event::HostId;
use crate::saved::Saved;
use crate::task::{TaskState, Tried};
use crate::worker::{Health, HostState, Phase};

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
        let is_known = fault == Fault::Setup && self.job(task.job).unusable.contains_key(&host);
        self.detach(task, attempt);
        let (report, end) = match fault {
            _ if is_its_own => self.count_failure(tried, reason),
            Fault::Task | Fault::Machine | Fault::Inputs | Fault::Busy | Fault::Preempted => {
                self.send_elsewhere(tried, reason)
            }
            Fault::Host => self.exclude(tried, reason),
            Fault::Setup => self.exclude_from_job(tried, reason),
        };
        self.note_update_failure(task, attempt, reason);
        let end = end.filter(|reason| !self.suspend(task, reason));
        let kept = end.as_ref().map(|_| tried).filter(|_| has_result);
        self.effects.push(match kept {
            Some(_) => Effect::Keep { attempt, task, is_empty: false },
            None => Effect::Discard { attempt },
        });
        self.note_replica_failed(task, reason);
        let record = Record::AttemptFailed { task, attempt, host, reason: reason.to_owned(), is_its_own };
        self.effects.extend([Effect::Record(record), Effect::Report(report)]);
        match end {
            Some(reason) => {
                self.note_service_failed(task, &reason);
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
        self.task(task).state.live().filter(|other| *other < attempt).any(|other| {
            let other = self.attempts[&other];
            other.phase == Phase::Running && self.workers[&other.worker].health == Health::Healthy
        })
    }

    /// Counts a failure of the task itself. Returns the report, and the reason of the failure if that was the task's last try.
    fn count_failure(&mut self, tried: Tried, reason: &str) -> (Report, Option<String>) {
        let Tried { task, host, process, .. } = tried;
        let loses_work = self.loses_work(task.job);
        let retries = if self.is_retired(task.job) || loses_work { 0 } else { self.job(task.job).spec.retries };
        let state = self.task_mut(task);
        state.failures += 1;
        let (attempt, of) = (state.failures, retries.saturating_add(1));
        let wait = if attempt < of { self.retry_wait(task, process.is_some()) } else { Duration::ZERO };
        let trouble = self.troubles.entry(task).or_default();
        (trouble.avoid, trouble.last_failed) = (Some(host), Some(tried));
        trouble.retried_at = (!wait.is_zero()).then_some(self.now + wait);
        let report = Report::AttemptFailed { task, host, reason: reason.to_owned(), attempt, of, wait, process };
        let end = if loses_work { format!("{reason}; {EMPTIED}") } else { reason.to_owned() };
        (report, (attempt >= of).then_some(end))
    }

    /// Returns true if another host could take a task, or may be able to when it is up.
    fn may_go_elsewhere(&self, task: TaskId, host: HostId) -> bool {
        self.hosts.iter().filter(|(other, _)| **other != host && !self.controls.drained.contains(other)).any(
            |(other, state)| match state {
                HostState::Starting => !self.is_excluded(task, *other),
                HostState::Up(worker) => self.could_take(task, &self.workers[worker]),
                HostState::Absent | HostState::Down => false,
            },
        )
    }

    /// Notes that a host lacks what a task needs. Returns the report, and the reason of the failure if no host is left for the task.
    fn exclude(&mut self, tried: Tried, reason: &str) -> (Report, Option<String>) {
        let lacks = self.jobs[tried.task.job.0 as usize].lacks.entry(tried.host).or_default();
        *lacks += 1;
        if *lacks == 1 {
            self.queue.set_apart(tried.task.job);
        }
        self.send_elsewhere(tried, reason)
    }

    /// Keeps a task away from a host for good. Returns the report, and the reason of the failure if no host is left for the task.
    fn send_elsewhere(&mut self, tried: Tried, reason: &str) -> (Report, Option<String>) {
        let Tried { task, host, .. } = tried;
        let trouble = self.troubles.entry(task).or_default();
        trouble.last_failed = Some(tried);
        trouble.lacks.insert(host, reason.to_owned());
        self.save(Saved::TaskExcluded { task, host, reason: reason.to_owned() });
        (Report::HostLacks { task, host, reason: reason.to_owned() }, self.end_if_unmeetable(task))
    }

    /// Keeps all tasks of a job away from a host. Returns the report, and the reason of the failure if no host is left for the task.
    fn exclude_from_job(&mut self, tried: Tried, reason: &str) -> (Report, Option<String>) {
        let Tried { task, host, .. } = tried;
        self.mark_unusable(task.job, host, reason.to_owned());
        self.save(Saved::JobExcluded { job: task.job, host, reason: reason.to_owned() });
        self.troubles.entry(task).or_default().last_failed = Some(tried);
        self.recheck = true;
        (Report::SetupFailed { task, host, reason: reason.to_owned() }, self.end_if_unmeetable(task))
    }

    pub(super) fn mark_unusable(&mut self, job: JobId, host: HostId, reason: String) {
        if self.jobs[job.0 as usize].unusable.insert(host, reason).is_none() {
            *self.failed_setups.entry(host).or_default() += 1;
            self.queue.set_apart(job);
        }
    }

    fn end_if_unmeetable(&self, task: TaskId) -> Option<String> {
        let is_over = self.task(task).state == TaskState::Pending && self.is_unmeetable(task);
        is_over.then(|| self.unmet_reason(task))
    }

    /// Handles an attempt that was lost with its worker. Returns the task if it goes on and that
    /// attempt was live, or kept it from starting.
    pub(super) fn on_attempt_lost(&mut self, attempt: AttemptId, host: HostId) -> Option<TaskId> {
        let held = self.release(attempt);
        self.effects.push(Effect::Discard { attempt });
        if !held.phase.is_live() {
            return self.leftovers.remove(&(held.task, attempt)).then_some(held.task);
        }
        self.detach(held.task, attempt);
        let task = self.task_mut(held.task);
        task.losses += u32::from(held.phase == Phase::Running);
        let (losses, state) = (task.losses, task.state);
        // A single loss may be the network's fault. A task that is lost with its host again and again goes elsewhere.
        if losses >= LOSSES_TO_AVOID {
            self.troubles.entry(held.task).or_default().avoid = Some(host);
        }
        let is_retired = self.is_retired(held.task.job) && self.job(held.task.job).spec.commits;
        if (losses < self.config.crash_limit && !is_retired) || state != TaskState::Pending {
            return Some(held.task);
        }
        let attempts = if losses == 1 { "attempt" } else { "attempts" };
        let reason = match is_retired {
            true => LOST_BEFORE_KEPT.to_owned(),
            false => format!("the task lost its agent on {losses} {attempts}"),
        };
        if self.suspend(held.task, &reason) {
            return None;
        }
        self.note_service_failed(held.task, &reason);
        self.fail_task(held.task, reason, None);
        None
    }

    /// Puts a task without a live attempt back into the queue, or cancels it if no more tasks start.
    pub(super) fn wait_again(&mut self, task: TaskId) {
        if self.task(task).state != TaskState::Pending {
            self.wait_beside_silent(task);
            return;
        }
        if self.is_awaited(task) {
            // Another attempt may be running.
        } else if self.is_stopping() {
            self.cancel_task(task, None);
        } else if self.is_retired(task.job) {
            self.end_unrun(task);
        } else if self.is_held(task) {
            // The task may still run somewhere, and comes back when that has certainly ended.
        } else if self.may_begin(task) {
            self.queue_again(task);
        } else {
            // An earlier manager started it when its dependencies were met. They may not be met any more.
            self.look_at_task(task);
        }
    }

    /// Queues a task for other workers if its only attempt left is on a silent one. The same happens when a worker falls silent.
    fn wait_beside_silent(&mut self, task: TaskId) {
        let silent = |attempt: AttemptId| {
            let worker = self.attempts[&attempt].worker;
            self.workers.get(worker).is_some_and(|worker| worker.health == Health::Unhealthy)
        };
        let is_alone = self.task(task).state.live().count() == 1 && self.task(task).state.live().all(silent);
        if is_alone && self.may_run_beside_silent(task) && !self.is_stopping() {
            self.queue_again(task);
        }
    }
}
