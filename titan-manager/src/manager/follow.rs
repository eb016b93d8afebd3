//! Follows another manager, which has the workers: its records say how tasks end. Results and files get their places here all the same.

use std::time::Duration;

use titan_proto::id::TaskId;

use super::Manager;
use crate::effect::{Effect, End, Record, Report, TaskEnd};
use crate::journal::past::{PastState, PastTask, PastTaskEnd};
use crate::task::{Lifecycle, TaskState};

impl Manager {
    /// Takes over what the other manager has noted, if it says something new.
    pub(super) fn on_noted(&mut self, record: Record) {
        let (task, state, tried) = match &record {
            Record::Kept(kept) => (kept.task, PastState::Kept(Box::new(*kept)), 1),
            Record::Ended { end, summary } => {
                let past = PastTaskEnd::new(end.clone(), *summary);
                (end.task, PastState::Ended(Box::new(past)), end.attempts)
            }
            Record::Control { request, control } => return self.on_control(*request, control.clone()),
            Record::Appended { request, first, values } => return self.append(*request, *first, values.clone()),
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
        self.recall_task(task, PastTask::new(state, tried));
    }

    /// Returns true if nothing is known of the end of a task.
    fn is_open(&self, task: TaskId) -> bool {
        let job = self.jobs.get(task.job.0 as usize);
        job.is_some_and(|job| job.tasks.get(task.index).is_some()) && self.task(task).state == TaskState::Pending
    }

    /// Ends the batch as the other manager has ended it, as soon as all files are in their places.
    pub(super) fn end_followed(&mut self) -> Option<End> {
        let end = self.followed.filter(|_| self.commits.is_empty())?;
        self.cancel_pending();
        Some(end)
    }
}
