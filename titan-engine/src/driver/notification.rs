//! Notifications of what happens in a batch, for progress, reports and logs.
//!
//! Host daemons send them to clients of other releases, so new variants go at the end.

use serde::{Deserialize, Serialize};
use titan_manager::journal::Traffic;
use titan_manager::{HostId, Report, TaskEnd};
use titan_proto::id::TaskId;

use super::messages::Joined;
use crate::ending::Ending;
use crate::launch::LaunchError;

/// An event that a person may want to know of.
#[derive(Debug, Serialize, Deserialize)]
pub enum Notification {
    /// A host's agent has said hello.
    Joined { host: HostId, joined: Joined },
    /// A sentence about a host that people should know once.
    Remark { host: HostId, remark: String },
    /// A start failed and will be tried again.
    Trouble { host: HostId, error: LaunchError },
    /// An engine hasn't lent the host yet, for this reason.
    Queued { host: HostId, reason: String },
    /// No task needs a host that an engine would lend.
    Unneeded { host: HostId },
    /// A host's session is lost; it is being started afresh.
    Lost { host: HostId, reason: String },
    /// A host's connection is gone; its agent goes on, and is being reached again.
    Away { host: HostId, reason: String },
    /// An agent has been reached again, over another connection.
    Back { host: HostId },
    /// A host is given up for this batch.
    Down { host: HostId, error: LaunchError },
    /// A task has left programs of these names running, which were ended with it.
    Left { host: HostId, task: TaskId, names: String },
    /// A task has ended, but not well.
    Missed(TaskEnd),
    /// A report of the manager.
    Manager(Report),
    /// No more tasks can be made; those that were made run on.
    NoMoreTasks { reason: String },
    /// A message on a session, for observers that want to see them. `is_ours`: titan sent it.
    Said { host: HostId, is_ours: bool, message: String },
    /// A signal asks titan to end.
    Stopping(Ending),
    /// No manager replica can be reached; the download keeps trying.
    ManagersUnreachable { problem: String },
    /// The download has caught up with the replicated log.
    UpToDate,
    /// Somebody has cancelled the batch for good.
    Cancelling,
    /// This much more has gone to a host, and come from it.
    Moved { host: HostId, traffic: Traffic },
    /// A detached batch cannot make progress for this reason.
    Blocked { reason: String },
}
