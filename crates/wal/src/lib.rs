//! A write-ahead log of checksummed frames in an append-only file, used by the scheduler's journal and by the Raft log.
//!
//! One sync (`fsync`) covers many frames. A crash can only lose unsynced frames; any other data loss is reported as a
//! [`WalReadError`].
//!
//! To open a log, [`scan`] it and pass [`WalExtent::intact_bytes`] to [`WalWriter::open`].

mod frame;
mod group_commit;
mod memory;
mod reader;
mod storage;
mod writer;

pub use frame::{HEADER_BYTES, WalFormat, WalFrame, WalReadError};
pub use group_commit::{GroupCommit, SyncUrgency};
pub use memory::MemoryStorage;
pub use reader::{WalExtent, scan, scan_from};
pub use storage::{WalStorage, open_file};
pub use writer::WalWriter;

#[cfg(test)]
mod tests;
