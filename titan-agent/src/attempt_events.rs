//! The events through which the kernel and command executors report on their attempts.

use std::sync::Arc;

use titan_proto::failure::{FailureKind, FailureReason};
use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::ToManager;
use titan_proto::service::ServiceEndpoint;

use crate::core::AttemptCompletion;
use crate::results::OutputFileExtent;
use crate::slot_pool::SlotBacklog;

/// The failure reason for a task whose job is not registered with its executor.
pub(crate) const UNKNOWN_JOB: &str = "the agent did not receive the job specification";

/// An event from the thread that runs an attempt.
pub(crate) enum AttemptEvent {
    /// The attempt has started after waiting for a slot or for GPUs.
    Started,
    /// The next chunk of the attempt's output stream.
    Output(Vec<u8>),
    /// A later part of the output stream is the content of an output file.
    OutputFile(OutputFileExtent),
    /// The attempt is reading an output file without sending it.
    Progress,
    /// A message for the user, such as a warning, to forward to the manager.
    Notice(ToManager),
    /// The next chunk of a checkpoint: saved files from which a later attempt can resume the task.
    CheckpointData(Vec<u8>),
    /// The end of a task's checkpoint. Contains the checkpoint's length and CRC-32, or `None` if it is incomplete.
    CheckpointEnd(TaskId, Option<(u64, u32)>),
    /// A service replica is ready at this endpoint.
    ReplicaReady(ServiceEndpoint),
    /// Log output of a service replica.
    ServiceLog(TaskId, Vec<u8>),
    /// The attempt has finished.
    Finished(AttemptCompletion),
}

/// Receives the events of attempts. Called on the threads that run the attempts.
pub(crate) trait AttemptListener: Send + Sync {
    /// Delivers an event, preserving order. If `can_delay` is set, the event may be batched with later ones.
    fn on_event(&self, attempt: AttemptId, event: AttemptEvent, can_delay: bool);
}

/// Sends the events of one attempt to an [`AttemptListener`].
#[derive(Clone)]
pub(crate) struct AttemptReporter {
    pub(crate) attempt: AttemptId,
    pub(crate) listener: Arc<dyn AttemptListener>,
    /// Shows whether other attempts are waiting for slots.
    pub(crate) backlog: SlotBacklog,
}

impl AttemptReporter {
    /// Makes the batch fail, because a part of what completed tasks produced is lost.
    pub(crate) fn report_lost_results(&self, text: String) {
        self.report(AttemptEvent::Notice(ToManager::ResultsLost { text }), false);
    }

    /// Reports an event. Even if `can_delay` is set, the event is only delayed while other attempts are waiting for
    /// slots.
    pub(crate) fn report(&self, event: AttemptEvent, can_delay: bool) {
        self.listener.on_event(self.attempt, event, can_delay && self.backlog.has_queued_work());
    }
}

/// Returns the failure reason for a task that exceeded its timeout.
pub(crate) fn timeout_reason(timeout_ms: u64) -> FailureReason {
    let timeout =
        if timeout_ms.is_multiple_of(1_000) { format!("{}s", timeout_ms / 1_000) } else { format!("{timeout_ms}ms") };
    FailureReason::new(FailureKind::TimedOut, format!("timed out after {timeout}"))
}
