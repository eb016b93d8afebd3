//! IDs of hosts and workers, and the ids by which users know tasks.

use std::fmt::Debug;

use serde::{Deserialize, Serialize};
use titan_proto::id::TaskId;

/// Identifies a host by its index in the driver's host list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct HostId(pub u32);

/// Identifies a worker, which is a connected agent. A restarted agent is a new worker with a new ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct WorkerId(pub u32);

/// Provides the ids that the manager's messages give to tasks. They depend on the kind of batch, which the manager does
/// not know.
pub trait TaskIdSource: Debug + Send + Sync {
    /// Returns the id of the group that a task belongs to, such as `sim:3`.
    fn format_group_id(&self, task: TaskId) -> String;
}
