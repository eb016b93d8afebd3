//! The protocol between titan and its agents: messages, their encoding, frames and sessions. Uses no socket, no clock and no file.
//!
//! # Layout
//! - [`id`]: the numbers and names that both sides use.
//! - [`time`]: moments and spans, given to the logic as arguments.
//! - [`message`]: the messages, one enum for each direction.
//! - [`command`]: tasks that run a command, and how its process ended.
//! - [`service`]: commands that run as long as others need them.
//! - [`files`]: input and output files of tasks.
//! - [`capture`]: the output of a command task and the files that it left, as one stream.
//! - [`helper`]: requests to a host outside a session.
//! - [`codec`]: message ↔ bytes; the only module that knows bincode and postcard.
//! - [`frame`]: bytes on a connection ↔ checked frames.
//! - [`handshake`]: Hello and Goodbye, whose bytes are the same in all versions.
//! - [`pacer`]: limits how much bulk data may be unacknowledged.
//! - [`session`]: sequence numbers, acknowledgements and sending order; the same code on both sides.

#![forbid(unsafe_code)]

pub mod capture;
pub mod codec;
pub mod command;
pub mod files;
pub mod frame;
#[cfg(test)]
mod fuzz;
pub mod handshake;
pub mod helper;
pub mod id;
pub mod message;
pub mod pacer;
pub mod service;
pub mod session;
pub mod time;
mod word;

/// Version of everything after the handshake. A peer with any other version is refused.
pub const PROTOCOL_VERSION: u16 = 9;
