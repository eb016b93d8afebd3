//! A Raft group with fixed membership: a replicated log, leader election and a leader lease.
//!
//! [`start`] returns a [`Raft`] handle and the [`RaftTasks`] that the caller must run. Files, the clock and connections
//! come from a [`ReplicaEnvironment`], and randomness from [`RaftConfig::seed`], so a simulator can run this code
//! deterministically.
//!
//! A replica *withdraws* if its disk fails or if it resigns as leader: it stops participating in the group, and rejoins
//! automatically once it can write again. A replica that has lost its files must never rejoin, because it no longer
//! knows how it voted.
//!
//! The log is never compacted. It holds the journal of a single batch, is read from the start when the user downloads
//! the batch's results, and is deleted with the batch.
//!
//! The consensus algorithm comes from raft-rs, which does no I/O and is therefore cheap to simulate. The alternative,
//! openraft, had no stable release of its runtime crates. This crate is built only for Linux: the raft-rs build script
//! has no `protoc` binary for Apple silicon, and replicas never run on a Mac.
//!
//! # Layout
//! - `handle`, `leadership`, `environment`: the public API.
//! - `storage_task`: the task that writes the log, withdraws and rejoins. It drives raft-rs through `node`.
//! - `network`: the task that maintains connections and produces the ticks of the Raft clock. `wire` defines the
//!   message format.
//! - `context`, `queue`, `watch_cell`: the state that the handles and tasks share.
//! - `log`: the on-disk log.

#![cfg(target_os = "linux")]

mod context;
mod environment;
mod handle;
mod leadership;
mod log;
mod network;
mod node;
mod queue;
mod storage_task;
mod watch_cell;
mod wire;

pub use context::RaftStatus;
pub use environment::{BoxFuture, BoxedStream, Duplex, RaftConfig, ReplicaEnvironment, ReplicaId};
pub use handle::{Raft, RaftTasks, start};
pub use leadership::{LEASE_DURATION, Leadership};
pub use log::{LogExtent, LogReader, LogRecord, MAX_RECORD_BYTES, StoredRecord};

#[cfg(test)]
mod fuzz;
#[cfg(test)]
mod tests;
