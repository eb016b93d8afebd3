//! Tracks the files that a worker may request. A worker has access only to the inputs of its own tasks.
//!
//! Files are offered in sets, each of which belongs to a job or to one attempt. The worker's agent receives a listing
//! of each set, and then requests the contents (*blobs*) of the files in chunks.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use titan_project::files::InputError;
use titan_project::files::contents::{BlobSource, InputListing};
use titan_proto::files::{BlobId, ContentSource, FileEntry, FileEntryKind, FileSetId, MAX_BLOB_CHUNK_BYTES};
use titan_proto::id::AttemptId;
use titan_proto::message::ToAgent;
use titan_system::{System, run_blocking};
use tokio::sync::oneshot;

/// Size at which a listing is split into another message. It is far below the message size limit.
const MESSAGE_SPLIT_BYTES: usize = 256 << 10;
/// Upper bound on the encoded size of a file entry, excluding its paths.
const ENTRY_OVERHEAD_BYTES: usize = 128;
/// Maximum number of chunk requests that wait to be read. A well-behaved agent stays well below this limit.
const MAX_QUEUED_REQUESTS: usize = 1_024;

/// The contents of a file chunk, or the error from reading it.
pub(super) type ChunkResult = Result<Vec<u8>, OfferError>;

/// Chunks that were read together, each with its stream ID.
pub(super) type ReadChunks = Vec<(u64, ChunkResult)>;

#[derive(Debug, thiserror::Error)]
pub(crate) enum OfferError {
    #[error("the agent requested too much file data at once")]
    ExcessiveRequests,
    #[error("the file is no longer needed")]
    Withdrawn,
    #[error(transparent)]
    Input(#[from] InputError),
    #[error(transparent)]
    ReadAborted(#[from] oneshot::error::RecvError),
}

/// The files that are offered to a worker, and its outstanding chunk requests.
#[derive(Debug, Default)]
pub(crate) struct OfferedFiles {
    /// The source from which each offered blob is read, and the number of file sets that refer to the blob.
    blobs: BTreeMap<BlobId, (BlobSource, u32)>,
    /// Per-job file sets that were already sent. Each is sent only once.
    sent_job_sets: BTreeSet<FileSetId>,
    /// The listings of the file sets that belong to a single attempt.
    attempt_listings: BTreeMap<AttemptId, Arc<InputListing>>,
    queued_requests: VecDeque<BlobChunkRequest>,
    /// The stream IDs and the result channel of the read that is in progress.
    active_read: Option<(Vec<u64>, oneshot::Receiver<Vec<ChunkResult>>)>,
}

#[derive(Debug)]
struct BlobChunkRequest {
    /// The session stream on which the agent expects the chunk.
    stream_id: u64,
    blob: BlobId,
    offset: u64,
    length_bytes: u64,
}

impl OfferedFiles {
    /// Offers a set of files for an attempt. Returns the messages that list the set, or no messages if the agent
    /// already has the listing.
    pub(crate) fn offer(&mut self, attempt: AttemptId, set_id: FileSetId, listing: Arc<InputListing>) -> Vec<ToAgent> {
        if matches!(set_id, FileSetId::Job(_)) && !self.sent_job_sets.insert(set_id) {
            return Vec::new();
        }
        for (blob, source) in &listing.sources {
            self.blobs.entry(*blob).or_insert_with(|| (source.clone(), 0)).1 += 1;
        }
        let messages = listing_messages(set_id, &listing.entries);
        if set_id == FileSetId::Attempt(attempt) {
            self.attempt_listings.insert(attempt, listing);
        }
        messages
    }

    /// Withdraws the files of a finished attempt, except those that other attempts still need.
    pub(crate) fn withdraw(&mut self, attempt: AttemptId) {
        let Some(listing) = self.attempt_listings.remove(&attempt) else { return };
        for (blob, _) in &listing.sources {
            if let Some((_, ref_count)) = self.blobs.get_mut(blob) {
                *ref_count -= 1;
                if *ref_count == 0 {
                    self.blobs.remove(blob);
                }
            }
        }
    }

    /// Queues a request for a chunk. Fails if the chunk is too large or too many requests are queued.
    pub(crate) fn queue_request(
        &mut self,
        stream_id: u64,
        blob: BlobId,
        offset: u64,
        length_bytes: u64,
    ) -> Result<(), OfferError> {
        if self.queued_requests.len() >= MAX_QUEUED_REQUESTS || length_bytes > MAX_BLOB_CHUNK_BYTES {
            return Err(OfferError::ExcessiveRequests);
        }
        self.queued_requests.push_back(BlobChunkRequest { stream_id, blob, offset, length_bytes });
        Ok(())
    }

    /// Reads the next requested chunks. Starts a new read only if `has_send_capacity` is true, and never returns if
    /// there is nothing to read.
    ///
    /// This method is cancel safe.
    pub(crate) async fn next_chunks(&mut self, system: &dyn System, has_send_capacity: bool) -> ReadChunks {
        if self.active_read.is_none() && has_send_capacity && !self.queued_requests.is_empty() {
            self.start_read(system);
        }
        let Some((stream_ids, receiver)) = &mut self.active_read else { return std::future::pending().await };
        let chunks =
            receiver.await.unwrap_or_else(|error| stream_ids.iter().map(|_| Err(error.clone().into())).collect());
        let chunks = stream_ids.iter().copied().zip(chunks).collect();
        self.active_read = None;
        chunks
    }

    /// Starts reading queued chunks up to a total of [`MAX_BLOB_CHUNK_BYTES`]. Small files thus share one
    /// thread wakeup and one write to the connection.
    fn start_read(&mut self, system: &dyn System) {
        let mut remaining_bytes = MAX_BLOB_CHUNK_BYTES;
        let mut stream_ids = Vec::new();
        let mut reads = Vec::new();
        while let Some(request) = self.queued_requests.pop_front_if(|request| request.length_bytes <= remaining_bytes) {
            remaining_bytes -= request.length_bytes;
            stream_ids.push(request.stream_id);
            reads.push((self.blobs.get(&request.blob).map(|(source, _)| source.clone()), request));
        }
        let read = |(source, request): (Option<BlobSource>, BlobChunkRequest)| {
            Ok(source.ok_or(OfferError::Withdrawn)?.read(request.blob, request.offset, request.length_bytes)?)
        };
        self.active_read = Some((stream_ids, run_blocking(system, move || reads.into_iter().map(read).collect())));
    }
}

/// Splits the listing of a file set into messages of about `MESSAGE_SPLIT_BYTES`.
fn listing_messages(set_id: FileSetId, entries: &[FileEntry]) -> Vec<ToAgent> {
    let mut messages = Vec::new();
    let mut message_entries: Vec<FileEntry> = Vec::new();
    let mut message_bytes = 0;
    for entry in entries {
        let extra_path_bytes = match &entry.kind {
            FileEntryKind::Symlink { target } => target.len(),
            FileEntryKind::File {
                content: ContentSource::LocalFile(path) | ContentSource::LocalBlob { path, .. },
                ..
            } => path.len(),
            _ => 0,
        };
        message_bytes += ENTRY_OVERHEAD_BYTES + entry.path.len() + extra_path_bytes;
        message_entries.push(entry.clone());
        if message_bytes >= MESSAGE_SPLIT_BYTES {
            messages.push(ToAgent::Files { set: set_id, entries: std::mem::take(&mut message_entries) });
            message_bytes = 0;
        }
    }
    if !message_entries.is_empty() {
        messages.push(ToAgent::Files { set: set_id, entries: message_entries });
    }
    messages
}
