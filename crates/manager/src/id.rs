//! IDs of hosts and workers.

use serde::{Deserialize, Serialize};

/// Number of a host: its place in the driver's list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct HostId(pub u32);

/// Number of a worker: one running agent, as the manager sees it. A host whose agent is started afresh is a new worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct WorkerId(pub u32);
