//! Notifications of what happens in a batch, for progress, reports and logs.
//!
//! Host daemons send them to clients of other releases, so new variants go at the end.

use serde::{Deserialize, Serialize};
use titan_launch::LaunchError;
use titan_manager::journal::{Aside, Traffic};
use titan_manager::{HostId, Report, TaskEnd};
use titan_proto::id::TaskId;
use titan_store::ending::Ending;

use super::messages::Joined;

/// An event that may be shown to the user.
#[derive(Debug, Serialize, Deserialize)]
pub enum Notification {
    /// A host's agent has completed its handshake.
    Joined { host: HostId, joined: Joined },
    /// A warning about a host, shown once.
    Remark { host: HostId, remark: String },
    /// A launch failed and will be retried.
    Trouble { host: HostId, error: LaunchError },
    /// The scheduler has not allocated the host yet, for this reason.
    Queued { host: HostId, reason: String },
    /// No task needs this host, so it has no allocation.
    Unneeded { host: HostId },
    /// A host's session is lost; its agent is being relaunched.
    Lost { host: HostId, reason: String },
    /// A host is disconnected; its agent keeps running while titan reconnects.
    Away { host: HostId, reason: String },
    /// An agent has reconnected.
    Back { host: HostId },
    /// titan has given up on a host for this batch.
    Down { host: HostId, error: LaunchError },
    /// A task left processes with these names running, and they were killed.
    Left { host: HostId, task: TaskId, names: String },
    /// A task has ended unsuccessfully.
    Missed(TaskEnd),
    /// A report from the manager.
    Manager(Report),
    /// No more tasks can be created; the existing ones keep running.
    NoMoreTasks { reason: String },
    /// A protocol message, for observers that trace them. `is_ours` means that titan sent it.
    Said { host: HostId, is_ours: bool, message: String },
    /// A signal has asked titan to exit.
    Stopping(Ending),
    /// No manager replica can be reached; the download keeps trying.
    ManagersUnreachable { problem: String },
    /// The download has caught up with the replicated log.
    UpToDate,
    /// The batch has been cancelled permanently.
    Cancelling,
    /// Traffic to and from a host since the last such notification.
    Moved { host: HostId, traffic: Traffic },
    /// A detached batch cannot make progress for this reason.
    Blocked { reason: String },
    /// A new checkpoint of a task is in the batch directory.
    CheckpointSaved { task: TaskId },
    /// The user has added a host.
    HostAdded { host: HostId, name: String },
}

impl Notification {
    /// Returns the notification for a logged warning.
    pub(super) fn of_warning(aside: &Aside) -> Option<Self> {
        match aside {
            Aside::Warning { host, text } => Some(Self::Remark { host: *host, remark: text.clone() }),
            Aside::StrayProcesses { host, task, names } => {
                Some(Self::Left { host: *host, task: *task, names: names.clone() })
            }
            _ => None,
        }
    }
}
