//! Checks jobs that fan out at run time: all managers use the same rows, which come from the producer's reported
//! attempt. Until its rows are read, such a job has only its first task.

use titan_manager::TaskLifecycle;
use titan_proto::id::{JobId, TaskId};

use super::{CommandExit, CommandStart, Oracle, OracleHistory};
use crate::outcome::OracleRule;
use crate::pipeline::row_value;
use crate::project::{output_path, task_value};
use crate::scenario::fan_out::{FAN_OUT_JOB, JOIN_JOB, LISTING_TASK, PRODUCER_JOB, RowSource};

const FIRST_ROW: TaskId = TaskId { job: JobId(FAN_OUT_JOB as u32), index: 0 };

impl Oracle {
    /// Returns true if the command has its task's value. A row may come from any successful attempt, because the
    /// producer may not be reported yet.
    pub(super) fn has_valid_value(&self, history: &OracleHistory, start: &CommandStart) -> bool {
        if !self.is_row(start.task) {
            return start.value == task_value(start.task.index);
        }
        history
            .executions_of(LISTING_TASK)
            .filter(|execution| execution.exit == Some(CommandExit::Success))
            .filter_map(|execution| execution.behavior.output_file.as_ref())
            .any(|(_, listing)| self.is_listed(start, listing))
    }

    /// Checks the values of all executions against the listing that the user has received.
    pub(super) fn check_rows(&self, history: &OracleHistory) {
        let listing = self.project.read(&output_path(LISTING_TASK)).unwrap_or_default();
        for start in history.executions.values().map(|execution| &execution.start) {
            if self.is_row(start.task) && !self.is_listed(start, &listing) {
                self.fail(OracleRule::Rows, format!("task {} ran with a row that its producer lacks", start.task));
            }
        }
    }

    /// Returns true if the task must fail without running, because the rows that it stands for are invalid.
    pub(super) fn has_invalid_rows(&self, history: &OracleHistory, task: TaskId) -> bool {
        self.scenario.row_source == Some(RowSource::InvalidTable)
            && task == FIRST_ROW
            && self.has_job_succeeded(history, PRODUCER_JOB)
    }

    /// Returns the reason, if there is one, for which a finished batch need not have read a job's rows.
    pub(super) fn reason_for_unread_rows(&self, history: &OracleHistory, job_index: usize) -> Option<&'static str> {
        let first_task = TaskId { job: JobId(job_index as u32), index: 0 };
        let is_in_state = |task, state| history.deliveries.get(&task).is_some_and(|delivery| delivery.state == state);
        let has_producer_in_state = |state| self.tasks_of(PRODUCER_JOB).any(|task| is_in_state(task, state));
        if !self.scenario.is_deferred(first_task.job) || history.has_started(first_task.job) {
            None
        } else if history.controls.may_be_cancelled(first_task) && is_in_state(first_task, TaskLifecycle::Cancelled) {
            Some("the job was cancelled")
        } else if job_index == JOIN_JOB {
            self.reason_for_unread_rows(history, FAN_OUT_JOB)
        } else if has_producer_in_state(TaskLifecycle::Failed) {
            Some("the producer failed")
        } else if has_producer_in_state(TaskLifecycle::Cancelled) {
            Some("the producer was cancelled")
        } else {
            self.has_invalid_rows(history, first_task).then_some("they are invalid")
        }
    }

    /// Records how far the fan-out had come when a manager took over, for the coverage summary.
    pub(super) fn record_takeover(&self, history: &mut OracleHistory, action: &str) {
        let phase = if history.has_started(FIRST_ROW.job) {
            "after"
        } else if self.has_job_succeeded(history, PRODUCER_JOB) {
            "around the time"
        } else {
            "before"
        };
        history.uncounted_takeovers.push(format!("fan-out: {action} {phase} the rows were read"));
    }

    /// Counts what the start of `task` covers. A takeover counts only once a task has needed the rows afterward.
    pub(super) fn count_fan_out_events(&self, history: &mut OracleHistory, task: TaskId) {
        if !self.scenario.is_deferred(task.job) {
            return;
        }
        for event in history.uncounted_takeovers.drain(..) {
            self.count_event(event);
        }
        let has_exhausted_retries = |task| history.failure_count(task) > self.scenario.job_plan(task).retries;
        if task == FIRST_ROW
            && history.controls.retry_request_count > 0
            && self.tasks_of(PRODUCER_JOB).any(has_exhausted_retries)
        {
            self.count_event("fan-out: the user retried the producer");
        }
        if !self.is_row(task) && !self.has_job_succeeded(history, FAN_OUT_JOB) {
            self.count_event("fan-out: a group was joined while another was incomplete");
        }
    }

    fn is_row(&self, task: TaskId) -> bool {
        self.scenario.row_source.is_some() && task.job == FIRST_ROW.job
    }

    fn is_listed(&self, start: &CommandStart, listing: &[u8]) -> bool {
        row_value(&self.scenario, start.task, listing).as_ref() == Some(&start.value)
    }

    fn has_job_succeeded(&self, history: &OracleHistory, job_index: usize) -> bool {
        self.tasks_of(job_index).all(|task| history.has_succeeded(task))
    }
}

impl OracleHistory {
    fn has_started(&self, job: JobId) -> bool {
        self.executions.values().any(|execution| execution.start.task.job == job)
    }
}
