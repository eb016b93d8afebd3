//! Files of commands' tasks. Contents are fetched from the manager once and kept. They are put into a task's folder before it
//! starts, and the outputs that a task declares are sent after it has ended.
//!
//! # Layout
//! - this file: the thread that fetches, so that no disk holds up the deciding thread.
//! - `fetch`: which contents are missing, and what is asked for next.
//! - `blobs`: the contents that are kept on this host.
//! - `place`: puts one entry into a task directory.
//! - `workspace`: a task directory that knows its inputs; `pool`: reuses them within a batch; `parked`: across batches.
//! - `changes`: what a task has written, and which of that is a cache; `start_marker`: finds that out after a crash.
//! - `collect`: finds the outputs that a task declared; [`archive`]: directory trees as a stream.
//! - `kept`: files that were not downloaded; `caches`: those of them that successors get.

pub mod archive;
pub(crate) mod blobs;
pub(crate) mod caches;
pub(crate) mod changes;
pub(crate) mod collect;
mod fetch;
pub(crate) mod kept;
pub(crate) mod parked;
pub(crate) mod place;
pub(crate) mod pool;
pub(crate) mod start_marker;
pub(crate) mod workspace;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{self, Sender};
use std::thread;

use bytes::Bytes;
use titan_proto::files::{BlobId, Entry, FileSet};
use titan_proto::id::AttemptId;
use titan_proto::message::Outcome;

pub(crate) use blobs::clean_up;
pub use blobs::path_of as blob_path;
pub use fetch::Fetcher;

/// Entries for one task's folder, and the folders that hold their contents.
#[derive(Debug, Clone, Default)]
pub struct Staged {
    /// The inputs of all tasks of the job, sorted by path.
    pub shared: Option<Arc<Vec<Entry>>>,
    /// The inputs of this task alone.
    pub own: Arc<Vec<Entry>>,
    /// The pieces of this task's stdin, if that is a chunk of a split file.
    pub chunk: Vec<Entry>,
    /// Folders of the stores. Each content is in one of them.
    pub stores: Vec<PathBuf>,
}

/// Order from the deciding thread.
#[derive(Debug)]
#[expect(missing_docs, reason = "the fields are what their names say")]
pub enum Order {
    /// Adds entries to a set.
    Files { set: FileSet, entries: Vec<Entry> },
    /// Fetches the sets that an attempt needs.
    Stage { attempt: AttemptId, sets: Vec<FileSet> },
    /// Passes on bytes of a piece that was asked for.
    Bytes { stream: u64, data: Bytes },
    /// Ends a piece, with the reason if it doesn't come.
    Piece { stream: u64, failure: Option<String> },
    /// Releases the files of an attempt that is over.
    Release { attempt: AttemptId },
    /// Deletes a directory tree.
    Delete(PathBuf),
}

/// News for the deciding thread.
#[derive(Debug)]
#[expect(missing_docs, reason = "the fields are what their names say")]
pub enum Told {
    /// Requests a piece from the manager.
    Want { stream: u64, blob: BlobId, offset: u64, bytes: u64 },
    /// Reports that all files of an attempt are here, or the attempt's outcome if they can't be had.
    Staged { attempt: AttemptId, staged: Result<Staged, Outcome> },
}

/// Starts the thread that fetches. It carries out one order after the other, until nobody can send more. Contents are kept beside the
/// agent's own file, or in one of the `scratch` folders if that place can't be had or is full.
pub(crate) fn start(
    host: String,
    cache_bytes: u64,
    scratch: Vec<PathBuf>,
    tell: impl Fn(Told) + Send + 'static,
) -> std::io::Result<Sender<Order>> {
    let (orders, ordered) = mpsc::channel();
    thread::Builder::new().name("files".to_owned()).spawn(move || {
        let mut fetcher = Fetcher::new(host, blobs::places(scratch), cache_bytes);
        ordered.into_iter().flat_map(|order| fetcher.handle(order)).for_each(tell);
    })?;
    Ok(orders)
}
