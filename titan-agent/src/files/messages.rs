//! The commands that the fetch thread receives, and the events that it emits.
//!
//! The fetch thread downloads blobs (file contents, identified by hash) from the manager. It requests each blob in
//! chunks, and the data of each chunk arrives on its own stream.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use titan_blobs::partial::TempBlobFile;
use titan_blobs::pins::BlobPin;
use titan_proto::files::{BlobRequest, FileEntry, FileListBlob, FileSetId};
use titan_proto::id::AttemptId;
use titan_proto::message::AttemptOutcome;

use super::read_only::ReadOnlyInputs;

/// The inputs of an attempt, once all of their blobs are available on this host.
#[derive(Debug, Clone, Default)]
pub struct StagedInputs {
    /// The inputs that all tasks of the job share, sorted by path.
    pub shared_inputs: Option<Arc<Vec<FileEntry>>>,
    /// The inputs that are specific to this task.
    pub task_inputs: Arc<Vec<FileEntry>>,
    /// The entries whose contents are concatenated to form the task's stdin. Empty unless the task reads part of a
    /// split file.
    pub stdin_segments: Vec<FileEntry>,
    /// The blob store directories. Each required blob is in one of them.
    pub store_dirs: Vec<PathBuf>,
    /// The targets of the read-only inputs, once these are symlinks among the `task_inputs`.
    pub(crate) read_only: Arc<ReadOnlyInputs>,
    /// Keeps the files of single-use blobs in `stdin_segments` from being deleted.
    pub(crate) single_use_files: Vec<Arc<TempBlobFile>>,
    /// Protects the blobs of `shared_inputs` from eviction.
    pub(crate) shared_pin: Option<Arc<BlobPin>>,
    /// Protects the other blobs.
    pub(crate) task_pin: Option<Arc<BlobPin>>,
}

/// A command from the agent's event loop to the fetch thread.
#[derive(Debug)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum FetchCommand {
    /// Adds entries to a file set, which lists the inputs of a job or of one attempt.
    AddEntries { set: FileSetId, entries: Vec<FileEntry> },
    /// Defines a file set by a blob, which is downloaded when an attempt first needs the set.
    SetList { set: FileSetId, list: FileListBlob },
    /// Downloads the missing blobs of the file sets that an attempt needs. Answered by [`FetchEvent::Staged`].
    Stage { attempt: AttemptId, sets: Vec<FileSetId> },
    /// Delivers data for a requested chunk.
    ChunkData { stream_id: u64, data: Bytes },
    /// Ends a chunk's stream. `failure` is set if the manager could not send the chunk.
    ChunkFinished { stream_id: u64, failure: Option<String> },
    /// Reports that an attempt has finished, so that its file set can be dropped and its blobs evicted.
    Release { attempt: AttemptId },
    /// Deletes a directory tree, so that the event loop does not block on the deletion.
    Delete(PathBuf),
    /// Reports that no other command has arrived for a while.
    Idle,
}

/// An event from the fetch thread to the agent's event loop.
#[derive(Debug)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum FetchEvent {
    /// Requests a range of a blob from the manager.
    Request(BlobRequest),
    /// Reports that an attempt's inputs are available, or the attempt's outcome if they could not be fetched.
    Staged { attempt: AttemptId, result: Result<StagedInputs, AttemptOutcome> },
}
