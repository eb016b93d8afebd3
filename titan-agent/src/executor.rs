//! What the executors of kernels and commands share: the events by which they report on their attempts.

use std::sync::Arc;

use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::ToManager;
use titan_proto::service::Endpoint;

use crate::core::Computed;
use crate::crew::Backlog;

/// Failure reason of a task whose job was not prepared for its executor.
pub(crate) const UNKNOWN_JOB: &str = "the agent did not receive the job specification";

/// An event from an attempt's thread.
pub(crate) enum AttemptEvent {
    /// The attempt begins, after it has waited for a slot.
    Begun,
    /// The task has written something.
    Wrote(Vec<u8>),
    /// A message for the manager.
    Message(ToManager),
    /// The next part of a checkpoint.
    CheckpointData(Vec<u8>),
    /// The end of a checkpoint, with its length and CRC-32 if it is complete.
    CheckpointEnd(TaskId, Option<(u64, u32)>),
    /// A replica of a service is ready at that place.
    Ready(Endpoint),
    /// A replica has written something for its log.
    Said(TaskId, Vec<u8>),
    /// The attempt has ended.
    Ended(Computed),
}

/// Receives the events of attempts, on their threads.
pub(crate) trait Listener: Send + Sync {
    /// Events arrive in order. With `can_wait`, the event may be batched with later ones.
    fn hear(&self, attempt: AttemptId, event: AttemptEvent, can_wait: bool);
}

/// Sends the events of one attempt to the listener.
#[derive(Clone)]
pub(crate) struct AttemptReporter {
    pub(crate) attempt: AttemptId,
    pub(crate) listener: Arc<dyn Listener>,
    pub(crate) backlog: Backlog,
}

impl AttemptReporter {
    /// An event that `can_wait` is batched only while other attempts wait for slots.
    pub(crate) fn report(&self, event: AttemptEvent, can_wait: bool) {
        self.listener.hear(self.attempt, event, can_wait && self.backlog.has_more());
    }
}

/// Returns the message for a task that took longer than it may.
pub(crate) fn timed_out(timeout_ms: u64) -> String {
    match timeout_ms.is_multiple_of(1_000) {
        true => format!("timed out after {}s", timeout_ms / 1_000),
        false => format!("timed out after {timeout_ms}ms"),
    }
}
