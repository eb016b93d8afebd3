//! A Raft group with fixed membership: a replicated log, leader election and a leader lease.
//!
//! [`start`] returns a [`Raft`] handle and two [`Tasks`] for the caller to run. Files, the clock and connections come
//! from an [`Environment`], and randomness from [`Config::seed`], so a simulator can run this code deterministically.
//!
//! A replica whose disk fails, or whose leader resigns, *withdraws*: it takes no part in the group, and rejoins by
//! itself once it can write again. One that has lost its files must never return, because it has forgotten its votes.
//!
//! The log is never compacted: downloads read it from the start, and it is deleted with the batch.
//!
//! The protocol is that of raft-rs, which does no I/O and so keeps the simulation cheap; openraft's runtime crates had no stable
//! release. The build of raft-rs has no `protoc` for Apple silicon, and a Mac is never a host, so this crate is built only for Linux.
//!
//! # Layout
//! - `handle`, `leadership`, `environment`: the API.
//! - `replica`: the storage task, which withdraws and rejoins. `node` drives raft-rs for it.
//! - `network`: connections and ticks. `wire` is the message format.
//! - `shared`, `queue`, `signal`: what the handles and tasks share.
//! - `log`: the files.

#![cfg(target_os = "linux")]

mod environment;
mod handle;
mod leadership;
mod log;
mod network;
mod node;
mod queue;
mod replica;
mod shared;
mod signal;
mod wire;

pub use environment::{BoxFuture, Config, Duplex, Environment, ReplicaId, Stream};
pub use handle::{Raft, Tasks, start};
pub use leadership::{LEASE, Leadership};
pub use log::{MAX_RECORD_BYTES, Record, Stored};
pub use shared::State;

#[cfg(test)]
mod fuzz;
#[cfg(test)]
mod tests;
