//! Follows another manager, which has the workers: its records say how tasks end. Results and files get their places here all the same.

use std::time::Duration;

use titan_proto::id::TaskId;

use super::Manager;
use crate::effect::{Effect, Record, Report, TaskEnd};
use crate::event::HostId;
use crate::journal::past::{PastState, PastTask, PastTaskEnd};
use crate::saved::Saved;
use crate::state::retries::retry_wait;
use crate::status::Lifecycle;

impl Manager {
    /// Takes over what the other manager has noted, if it says something new.
    pub(super) fn on_noted(&mut self, record: Record) {
        let (task, state, tried) = match &record {
            Record::Kept(kept) if self.is_open(kept.task) => {
                (kept.task, PastState::Kept(Box::new(*kept)), self.jobs[kept.task].tried + 1)
            }
            Record::Kept(_) => return,
            Record::Ended { end, summary } => {
                let past = PastTaskEnd::new(end.clone(), *summary);
                (end.task, PastState::Ended(Box::new(past)), end.attempts)
            }
            Record::Control { request, control } => return self.on_control(*request, control.clone()),
            Record::Appended { request, first, values } => return self.append(*request, *first, values.clone()),
            Record::AttemptFailed { task, host, reason, is_its_own: true, .. } if self.is_open(*task) => {
                let report = self.count_followed_failure(*task, *host, reason.clone());
                return self.effects.extend([Effect::Record(record), Effect::Report(report)]);
            }
            Record::Saved(Saved::Retries { task, state }) if self.is_open(*task) => {
                let task = &mut self.jobs[*task];
                task.tried = state.finished_attempts;
                task.failures = state.failures;
                return self.effects.push(Effect::Record(record));
            }
            _ => return self.effects.push(Effect::Record(record)),
        };
        if !self.is_open(task) {
            return;
        }
        self.withdraw(task);
        self.queue.remove(task);
        self.release_from_holds(task);
        if let Record::Ended { end: TaskEnd { state: Lifecycle::Cancelled, reason, .. }, .. } = record {
            return self.cancel_task(task, reason);
        }
        let attempt = match &record {
            Record::Kept(kept) => Some((kept.attempt, kept.summary.bytes == 0)),
            Record::Ended { end: TaskEnd { attempt, has_result: true, .. }, summary } => {
                attempt.map(|attempt| (attempt, summary.is_some_and(|summary| summary.bytes == 0)))
            }
            _ => None,
        };
        self.effects.extend(attempt.map(|(attempt, is_empty)| Effect::Keep { attempt, task, is_empty }));
        if let Record::Ended { end: TaskEnd { state: Lifecycle::Completed, attempt, host, process, .. }, summary } =
            &record
        {
            let compute = Duration::from_micros(summary.map_or(0, |summary| summary.compute_us));
            let completed = attempt.zip(*host);
            let report =
                completed.map(|(attempt, host)| Report::Completed { task, attempt, host, compute, process: *process });
            self.effects.extend(report.map(Effect::Report));
        }
        self.effects.push(Effect::Record(record));
        self.restore_task(task, PastTask::new(state, tried));
    }

    /// Returns the report of a failed attempt. It comes from the log, because nobody may have been attached at the time.
    fn count_followed_failure(&mut self, task: TaskId, host: HostId, reason: String) -> Report {
        self.jobs[task].failures += 1;
        let attempt = self.jobs[task].failures;
        let of = self.jobs[task.job].spec.retries.saturating_add(1);
        let wait = if attempt < of { retry_wait(&self.jobs[task.job].spec, attempt, true) } else { Duration::ZERO };
        Report::AttemptFailed { task, host, reason, attempt, of, wait, process: None }
    }

    /// Returns true if nothing is known of the end of a task.
    fn is_open(&self, task: TaskId) -> bool {
        self.jobs.contains(task) && self.jobs.is_pending(task)
    }
}
