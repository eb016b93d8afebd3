//! A write-ahead log: checksummed frames in an append-only file. The journal and the Raft log both use it.
//!
//! Many frames are written before they are synced together. A crash loses at most frames that were not synced; any
//! other loss is reported as [`Damage`].
//!
//! To open a log, [`scan`] it and pass the length of its intact part to [`Writer::open`].

mod frame;
mod group_commit;
mod memory;
mod reader;
mod storage;
mod writer;

pub use frame::{Damage, Format, Frame, HEADER_BYTES};
pub use group_commit::GroupCommit;
pub use memory::MemoryStorage;
pub use reader::{Extent, scan};
pub use storage::{Storage, open_file};
pub use writer::Writer;

#[cfg(test)]
mod tests;
