//! IDs of hosts and workers.

use serde::{Deserialize, Serialize};

/// Identifies a host by its index in the driver's host list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct HostId(pub u32);

/// Identifies a worker, which is a connected agent. A restarted agent is a new worker with a new ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct WorkerId(pub u32);
