//! Keeps one list of records on the disks of a few processes, the members of a council. It decides which member leads and which records
//! are settled, which means that a majority has them on disk. Nothing here reads a clock or draws a random number, and only [`DiskFile`] does I/O.
//!
//! # Layout
//! - this file: the types that a program sees.
//! - `council`: [`Council`], where ticks, messages and records go in, and what follows from them comes out.
//! - `message`: what members send to each other. `link` numbers messages, so that a lost one is noticed.
//! - `consensus`: the rules by which members agree; the only place that knows the crate `omnipaxos`.
//! - `store`: the list and the promises of a member. `frame`: the same as a file. `file`: that file on a real disk.

mod consensus;
mod council;
mod file;
mod frame;
mod link;
mod message;
#[cfg(test)]
mod simulation;
mod store;

use std::fmt;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use council::Council;
pub use file::DiskFile;
pub use frame::Damage;
pub use message::Message;

/// Time between two calls of [`Council::tick`]. All spans in this crate are counted in ticks. Members share their hosts with the tasks: where
/// disk and cores are busy, an answer takes a second or two.
pub const TICK_SPAN: Duration = Duration::from_millis(200);
/// Longest time for which a member believes that it leads after others have begun to follow another one.
pub const LATE_SPAN: Duration = TICK_SPAN.saturating_mul(consensus::pulse::FRESH_TICKS + 1);
/// Longest record, in bytes.
pub const MAX_RECORD_BYTES: usize = 4 << 20;

/// Number of a member, from 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Member(pub u8);

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "replica {}", self.0)
    }
}

/// A member's disk: one file that grows. After an error nobody knows what is there.
pub trait Disk {
    /// Returns the length of the file. A file that isn't there is empty.
    fn bytes(&mut self) -> io::Result<u64>;

    /// Reads a part of the file. What is returned may be the file itself, as it is on the disk: a council keeps long lists in that form.
    fn read(&mut self, at: u64, bytes: usize) -> io::Result<Bytes>;

    /// Appends bytes to the file. They are durable after the next [`sync`](Self::sync).
    fn append(&mut self, bytes: &[u8]) -> io::Result<()>;

    /// Makes all that was appended durable.
    fn sync(&mut self) -> io::Result<()>;

    /// Cuts the file to that many bytes.
    fn truncate(&mut self, bytes: u64) -> io::Result<()>;
}

/// A member that leads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Leader {
    /// Number of its leadership. It rises with each change, also when a member leads again. A leader of a lower term can settle nothing more.
    pub term: u64,
    /// The member.
    pub member: Member,
}

/// What follows from what a council was told.
#[derive(Debug)]
pub struct Acts {
    /// Messages to send, in this order.
    pub messages: Vec<Message>,
    /// Number of settled records. It never falls, but after the member's death it may begin lower until the others have told the rest.
    pub settled: u64,
    /// Member that leads, as far as this one knows. If it is this member itself, it has all records that earlier leaders have settled.
    pub leader: Option<Leader>,
}

/// The member doesn't lead, so it can't append.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("this replica is not the leader")]
pub struct NotLeading;

/// Reason why a member can't go on.
#[derive(Debug, thiserror::Error)]
pub enum CouncilError {
    /// The disk failed. Nothing more is written, as nobody knows what is there.
    #[error("{0}")]
    Disk(#[from] io::Error),
    /// The file isn't what was written.
    #[error("{0}")]
    Damaged(#[from] Damage),
    /// The file belongs to another member or another council.
    #[error("the log file belongs to {found}, not to {wanted}")]
    Stranger {
        /// Member that wrote the file, and all members of its council.
        found: String,
        /// Member and council that were to open the file.
        wanted: String,
    },
    /// The disk has failed before.
    #[error("the log is unavailable after an earlier disk error")]
    Failed,
}
