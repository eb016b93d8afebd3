//! The outcomes of finished attempts, which are kept until the manager acknowledges them.

use std::time::Duration;

use bytes::Bytes;
use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::{AttemptOutcome, ResultSummary, ToManager};

use super::exit::OutcomeOrigin;
use super::{Agent, AgentEffect, AttemptCompletion, FinishedAttempt};

impl Agent {
    pub(super) fn on_finished(
        &mut self,
        attempt: AttemptId,
        completion: AttemptCompletion,
        effects: &mut Vec<AgentEffect>,
    ) {
        let Some(task) = self.remove_dispatched(attempt) else { return };
        let origin = self.outcome_origin(attempt);
        self.stopping.remove(&attempt);
        self.ready_replicas.remove(&attempt);
        match &completion {
            AttemptCompletion::KernelSucceeded { compute_time, .. } => {
                self.average_kernel_time = (self.average_kernel_time * 3 + *compute_time) / 4;
            }
            AttemptCompletion::CommandFinished { process: Some(process), .. }
                if !self.service_jobs.contains(&task.job) =>
            {
                self.average_command_time =
                    (self.average_command_time * 3 + Duration::from_micros(process.wall_us)) / 4;
            }
            _ => {}
        }
        if self.forgotten.remove(&attempt) {
            return self.release_inputs(attempt, effects);
        }
        self.report_outcome(attempt, task, completion, origin, effects);
    }

    /// Sends an attempt's outcome to the manager, and retains it until it is acknowledged.
    pub(super) fn report_outcome(
        &mut self,
        attempt: AttemptId,
        task: TaskId,
        completion: AttemptCompletion,
        origin: OutcomeOrigin,
        effects: &mut Vec<AgentEffect>,
    ) {
        let finished_message = |outcome| ToManager::Finished { attempt, outcome, process: None };
        let (result, outcome_message, has_stream_data) = match completion {
            AttemptCompletion::KernelSucceeded { result, crc, compute_time } => {
                let size_bytes = result.len() as u64;
                let run_time_us = (compute_time.as_micros() as u64).max(1);
                (
                    result,
                    finished_message(AttemptOutcome::Completed(ResultSummary { size_bytes, crc, run_time_us })),
                    true,
                )
            }
            AttemptCompletion::Failed { reason } => {
                (Bytes::new(), finished_message(AttemptOutcome::failed(reason)), false)
            }
            // If the command streamed any output, the outcome must be sent after the last byte.
            AttemptCompletion::CommandFinished { outcome, process, streamed_bytes } => {
                (Bytes::new(), ToManager::Finished { attempt, outcome, process }, streamed_bytes > 0)
            }
            AttemptCompletion::Cancelled => (Bytes::new(), finished_message(AttemptOutcome::Cancelled), false),
        };
        effects.push(if has_stream_data {
            AgentEffect::SendResult { attempt, result: result.clone(), outcome: outcome_message.clone() }
        } else {
            AgentEffect::Send(outcome_message.clone())
        });
        self.unacknowledged_bytes += result.len() as u64;
        self.unacknowledged.insert(attempt, FinishedAttempt { task, result, outcome_message, origin });
        self.release_inputs(attempt, effects);
    }

    /// Drops the outcome and the notices of an attempt, which no longer have to be resent.
    pub(super) fn discard_outcome(&mut self, attempt: AttemptId) {
        self.notices.remove(&attempt);
        if let Some(finished) = self.unacknowledged.remove(&attempt) {
            self.unacknowledged_bytes -= finished.result.len() as u64;
        }
    }
}
