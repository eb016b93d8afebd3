//! The host daemons of a detached batch send serialized notifications to clients, which may run another release of
//! Titan. New variants must therefore be added at the end.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use titan_launch::LaunchError;
use titan_manager::journal::{HostTraffic, TimelineEvent};
use titan_manager::{HostId, ManagerEffect, ManagerReport, TaskLifecycle, TaskOutcome};
use titan_proto::id::TaskId;
use titan_proto::message::{TransferReport, TransferSample};
use titan_store::shutdown::ShutdownReason;

use super::messages::JoinInfo;

/// An event that may be shown to the user.
#[derive(Debug, Serialize, Deserialize)]
pub enum Notification {
    /// A host's agent has completed its handshake.
    HostJoined { host: HostId, info: JoinInfo },
    /// A warning about a host, shown once.
    HostWarning { host: HostId, text: String },
    /// A launch failed and will be retried.
    LaunchFailed { host: HostId, error: LaunchError },
    /// The cluster scheduler has not allocated the host yet.
    AllocationQueued { host: HostId, reason: String },
    /// No task needs this on-demand host, so it holds no Slurm node or Kubernetes pod.
    HostUnneeded { host: HostId },
    /// A host's session was lost, and its agent is being relaunched.
    SessionLost { host: HostId, reason: String },
    /// The connection to a host was lost. Its agent keeps running while Titan reconnects.
    Disconnected { host: HostId, reason: String },
    /// An agent has reconnected.
    Reconnected { host: HostId },
    /// Titan has given up on a host for this batch.
    HostDown { host: HostId, error: LaunchError },
    /// A task left processes running, and they were killed. `names` lists their program names.
    StrayProcesses { host: HostId, task: TaskId, names: String },
    /// A task has failed or was cancelled.
    TaskNotCompleted(TaskOutcome),
    /// A report from the manager.
    Manager(ManagerReport),
    /// Reading the input values has failed, so no more tasks can be created. The existing tasks keep running.
    FeedFailed { reason: String },
    /// A message to or from an agent, for observers that trace the protocol.
    ProtocolMessage { host: HostId, is_outgoing: bool, message: String },
    /// The batch is shutting down, usually because of a signal.
    Stopping(ShutdownReason),
    /// The download of a detached batch cannot reach any manager replica, and keeps retrying.
    ManagersUnreachable { reason: String },
    /// The download of a detached batch has caught up with the manager replicas' log.
    DownloadCaughtUp,
    /// The user has cancelled the batch permanently, and its tasks are being stopped.
    Cancelling,
    /// Traffic to and from a host since the previous notification of this kind.
    BytesTransferred { host: HostId, traffic: HostTraffic },
    /// The batch cannot make progress.
    Blocked { reason: String },
    /// A task has waited this long for copies of inputs that could have been read-only. `path` took longest.
    InputCopied { path: String, copy_time: Duration },
    /// A task's new checkpoint was stored in the batch directory.
    CheckpointSaved { task: TaskId },
    /// The user has added a host.
    HostAdded { host: HostId, name: String },
    /// The values will produce this many tasks. Never sent by a host daemon, which has all values from the start.
    TasksCounted { task_count: u64 },
    /// The progress of the large transfers between the manager and a host.
    Transfers {
        host: HostId,
        report: TransferReport,
        /// Total size of the host's inputs that another host also needs.
        repeated_input_bytes: u64,
    },
    /// The progress of the download of a detached batch, and its traffic since the previous notification of this kind.
    DownloadProgress { results: TransferSample, traffic: HostTraffic },
    /// The combined progress of slow uploads of the agent.
    ExecutableUploads(TransferSample),
    /// Explains why the first task of a job is not reused. Never sent by a host daemon, which reuses nothing.
    RerunExplained { text: String },
    /// Some of the rows that were read from the outputs of a job were probably not meant as tasks.
    RowsWarning { text: String },
}

impl Notification {
    /// Returns the notifications that performing `effect` produces.
    pub(super) fn from_effect(effect: &ManagerEffect) -> impl Iterator<Item = Self> + use<> {
        let (notification, unstarted_tasks) = match effect {
            ManagerEffect::Deliver(outcome) if outcome.state != TaskLifecycle::Completed => {
                (Some(Self::TaskNotCompleted(outcome.clone())), None)
            }
            ManagerEffect::DeliverUnstarted(tasks) => (None, Some(tasks.clone())),
            ManagerEffect::Report(report) => (Some(Self::Manager(report.clone())), None),
            _ => (None, None),
        };
        notification.into_iter().chain(unstarted_tasks.into_iter().flatten().map(Self::TaskNotCompleted))
    }

    /// Converts a journaled warning to a notification. Returns `None` if the event is not a warning.
    pub(super) fn from_warning(event: &TimelineEvent) -> Option<Self> {
        match event {
            TimelineEvent::Warning { host, text } => Some(Self::HostWarning { host: *host, text: text.clone() }),
            TimelineEvent::RowsWarning { text } => Some(Self::RowsWarning { text: text.clone() }),
            TimelineEvent::StrayProcesses { host, task, program_names } => {
                Some(Self::StrayProcesses { host: *host, task: *task, names: program_names.clone() })
            }
            _ => None,
        }
    }
}
