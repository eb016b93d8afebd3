//! Rules about what the user receives: every task ends, truthfully, with the whole output of one attempt.

use titan_manager::{HaltWhy, Lifecycle, TaskEnd};
use titan_platform::sync::lock;
use titan_proto::id::{AttemptId, TaskId};
use tokio::time::Instant;
use tracing::info;

use super::{Exit, History, Oracle};
use crate::outcome::Rule;
use crate::scenario::JobKind;

/// The last report of a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Delivered {
    pub(super) state: Lifecycle,
    pub(super) attempt: Option<AttemptId>,
}

impl Oracle {
    pub(crate) fn delivered(&self, end: &TaskEnd, output: &[u8]) {
        let task = end.task;
        let report = Delivered { state: end.state, attempt: end.attempt };
        info!(%task, state = ?end.state, attempt = end.attempt.map(tracing::field::display), "delivered");
        let mut history = lock(&self.history);
        if let Err((rule, problem)) = self.check_report(&history, task, report, output) {
            self.fail(rule, format!("task {task} was reported as {:?} ({:?}), but {problem}", end.state, end.reason));
        }
        self.check_output_file(&history, task, report);
        // A manager that cannot commit a retry reports its tasks as cancelled, and the next one finds them failed.
        let stays_failed = end.state == Lifecycle::Cancelled
            && end.reason.is_none()
            && history.controls.answered_retries < history.controls.retries
            && history.delivered.get(&task).is_some_and(|earlier| earlier.state == Lifecycle::Failed);
        if !stays_failed {
            history.delivered.insert(task, report);
        }
    }

    fn check_report(
        &self,
        history: &History,
        task: TaskId,
        report: Delivered,
        output: &[u8],
    ) -> Result<(), (Rule, String)> {
        let job = self.scenario.job(task);
        // A resumed batch starts its services again.
        if job.kind == JobKind::Service && report.state != Lifecycle::Failed {
            return Ok(());
        }
        // A replica fails if a fault takes its host away before its outputs are downloaded.
        let may_lose_host = self.scenario.changes.is_empty() && history.disturbed_until.is_some();
        if job.kind == JobKind::Service && job.files.has_output() && report.attempt.is_none() && may_lose_host {
            return Ok(());
        }
        // A download also delivers the failure of a task that was retried, and then cancelled.
        let may_be_earlier = report.state == Lifecycle::Failed && history.controls.retries > 0;
        if history.controls.is_cancelled(task) && report.state != Lifecycle::Cancelled && !may_be_earlier {
            return Err((Rule::Control, "its cancellation was acknowledged".to_owned()));
        }
        let is_retried = |earlier: &Delivered| {
            earlier.state == Lifecycle::Failed && history.controls.retries > 0 && *earlier != report
        };
        if let Some(earlier) =
            history.delivered.get(&task).filter(|it| it.state != Lifecycle::Cancelled && !is_retried(it))
            && (*earlier != report || !history.may_redeliver)
        {
            return Err((Rule::Result, format!("it was already reported as {earlier:?}")));
        }
        let exit = match report.state {
            Lifecycle::Completed => Exit::Success,
            Lifecycle::Failed if history.failures(task) > job.retries => Exit::Failure,
            Lifecycle::Cancelled => return Ok(()),
            _ => return Err((Rule::Result, format!("it failed only {} times", history.failures(task)))),
        };
        let execution = report.attempt.and_then(|attempt| history.executions.get(&attempt));
        let Some(execution) = execution.filter(|it| it.start.task == task && it.exit == Some(exit)) else {
            return Err((Rule::Result, format!("attempt {:?} did not end that way", report.attempt)));
        };
        let expected = &execution.behavior.output;
        if output != expected {
            return Err((
                Rule::Output,
                format!("its {} bytes differ from the {} written", output.len(), expected.len()),
            ));
        }
        Ok(())
    }

    /// Checks a count of completed tasks that `status` reported.
    pub(crate) fn status_reported(&self, completed: u64) {
        let history = lock(&self.history);
        let has_succeeded = |task: &TaskId| {
            self.scenario.job(*task).kind == JobKind::Service
                || history.executions_of(*task).any(|execution| execution.exit == Some(Exit::Success))
        };
        let succeeded = self.tasks().filter(has_succeeded).count();
        if completed > succeeded as u64 {
            self.fail(Rule::Status, format!("status counts {completed} completed tasks, but {succeeded} succeeded"));
        }
    }

    /// True if the reported tasks meet the condition of the batch's halt policy.
    fn may_have_halted(&self, history: &History) -> bool {
        let count = |state| history.delivered.values().filter(|report| report.state == state).count() as u64;
        self.scenario.halt.is_some_and(|halt| match halt.why {
            HaltWhy::Failed(minimum) => count(Lifecycle::Failed) >= minimum,
            HaltWhy::Completed(minimum) => count(Lifecycle::Completed) >= minimum,
            HaltWhy::Ended(minimum) => count(Lifecycle::Completed) + count(Lifecycle::Failed) >= minimum,
            HaltWhy::FailedPercent(_) => unreachable!("no scenario halts at a percentage"),
        })
    }

    /// Checks that no task or result was lost, once the batch is over.
    pub(crate) fn batch_finished(&self, is_cancelled: bool) {
        self.check_stdout_complete();
        let history = lock(&self.history);
        let cancel_requested = history.cancel_requested.filter(|_| is_cancelled);
        let state = |task| history.delivered.get(&task).map(|report| report.state);
        for (index, job) in self.scenario.jobs.iter().enumerate().filter(|(_, job)| job.kind != JobKind::Service) {
            let is_blocked = job.after.is_some_and(|after| {
                self.scenario.jobs[after].kind != JobKind::Service
                    && self.tasks_of(after).any(|task| state(task) != Some(Lifecycle::Completed))
            });
            // An addition is all or nothing. A manager that cannot commit it reports its tasks as cancelled.
            let own = job.tasks.len() - job.added;
            let has_run = |task| state(task).is_some_and(|state| state != Lifecycle::Cancelled);
            let is_added = history.controls.has_added_values || self.tasks_of(index).skip(own).any(has_run);
            for task in self.tasks_of(index).take(if is_added { job.tasks.len() } else { own }) {
                let has_lost_result = |before| {
                    history.executions_of(task).any(|execution| {
                        execution.exit == Some(Exit::Success)
                            && execution.acknowledged.is_some_and(|at| at < before)
                            && !history.is_excused(execution)
                    })
                };
                let is_kept = match (state(task), cancel_requested) {
                    (Some(Lifecycle::Completed | Lifecycle::Failed), _) => true,
                    (Some(Lifecycle::Cancelled), _) if history.controls.may_be_cancelled(task) => true,
                    (_, None) if self.may_have_halted(&history) => !has_lost_result(Instant::now()),
                    (state, None) => state.is_some() && is_blocked,
                    (_, Some(cancelled)) => !has_lost_result(cancelled),
                };
                if !is_kept {
                    self.fail(Rule::LostTask, format!("the batch is over, but task {task} is {:?}", state(task)));
                }
            }
        }
    }
}
