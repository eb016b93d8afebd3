//! The protocol between the manager and its agents: messages, encoding, framing and sessions.
//!
//! This crate performs no I/O and reads no clock. Callers pass in the received bytes and the current time.
//!
//! # Layout
//! - [`id`]: identifiers of batches, sessions, jobs, tasks and attempts.
//! - [`time`]: monotonic timestamps.
//! - [`message`]: the session messages, with one enum per direction.
//! - [`command`]: jobs and tasks that run a command.
//! - [`service`]: long-running commands that other jobs depend on.
//! - [`failure`]: why a task did not complete.
//! - [`files`]: input and output files of tasks.
//! - [`hash`]: the hash that identifies their contents.
//! - [`capture`]: multiplexes a task's stdout, stderr and output files into one stream.
//! - [`terminal`]: the text that such output leaves on a terminal.
//! - [`helper`]: one-off requests to a host that need no session, such as installing a Python environment.
//! - [`codec`]: serialization with bincode and postcard.
//! - [`frame`]: length-prefixed, checksummed frames.
//! - [`compression`]: compresses frames on slow links.
//! - [`length_prefix`]: the simpler framing of those streams and files that are no session.
//! - [`handshake`]: the Hello and Goodbye messages, whose format is the same in all versions.
//! - [`pacer`]: congestion control for bulk data.
//! - [`session`]: reliable, ordered delivery across reconnects.

#![forbid(unsafe_code)]

pub mod capture;
pub mod codec;
pub mod command;
mod command_arg;
pub mod compression;
pub mod failure;
pub mod files;
pub mod frame;
#[cfg(test)]
mod fuzz;
pub mod handshake;
pub mod hash;
pub mod helper;
pub mod id;
pub mod length_prefix;
pub mod message;
pub mod pacer;
pub mod service;
pub mod session;
pub mod shell;
pub mod terminal;
pub mod time;

/// Version of the protocols of agents and daemons. A peer with a different version is rejected.
pub const PROTOCOL_VERSION: u16 = 12;
