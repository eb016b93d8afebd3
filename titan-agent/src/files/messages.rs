//! The requests to the thread that fetches inputs, and its replies.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use titan_proto::files::{BlobId, Entry, FileSet};
use titan_proto::id::AttemptId;
use titan_proto::message::Outcome;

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
