//! Tracks the files that a worker may request. A worker has access only to the inputs of its own tasks.
//!
//! Files are offered in sets, each of which belongs to a job or to one attempt. The worker's agent receives a listing
//! of each set, and then requests the contents (*blobs*) of the files in chunks.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use titan_blobs::download::reply_to;
use titan_project::files::InputError;
use titan_project::files::contents::{BlobSource, InputListing};
use titan_proto::files::{
    BlobId, BlobRequest, ContentSource, FileEntry, FileEntryKind, FileListBlob, FileSetId, MAX_BLOB_CHUNK_BYTES,
};
use titan_proto::id::AttemptId;
use titan_proto::message::ToAgent;
use titan_system::{System, run_blocking};
use tokio::sync::oneshot;

use super::upload_turns::SharedUploads;

/// Size at which a listing is split into another message. It is far below the message size limit.
const MESSAGE_SPLIT_BYTES: usize = 256 << 10;
/// Upper bound on the encoded size of a file entry, excluding its paths.
const ENTRY_OVERHEAD_BYTES: usize = 128;
/// Maximum number of chunk requests that wait to be read. A well-behaved agent stays well below this limit.
const MAX_QUEUED_REQUESTS: usize = 1_024;

/// A shorter listing is sent in messages, which saves a round trip.
const MIN_LIST_BLOB_ENTRIES: usize = 1_000;
/// An input of a single task must be this large to count toward [`OfferedFiles::repeated_bytes`].
const MIN_REPEATED_INPUT_BYTES: u64 = 1 << 20;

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

#[derive(Debug, Clone)]
enum OfferedBlob {
    File(BlobSource),
    /// The encoded entries of a file set.
    List(Arc<[u8]>),
}

impl OfferedBlob {
    fn read(&self, request: &BlobRequest) -> Result<Vec<u8>, InputError> {
        match self {
            Self::File(source) => source.read(request.blob, request.offset, request.length_bytes),
            Self::List(bytes) => {
                let range = request.range();
                Ok(bytes.get(range.start as usize..range.end as usize).ok_or(InputError::ReadPastEnd)?.to_vec())
            }
        }
    }
}

/// The files that are offered to a worker, and its outstanding chunk requests.
#[derive(Debug, Default)]
pub(crate) struct OfferedFiles {
    /// The source from which each offered blob is read, and the number of file sets that refer to the blob.
    blobs: HashMap<BlobId, (OfferedBlob, u32)>,
    /// Whether the agent understands [`ToAgent::FileList`], and is remote.
    sends_lists_as_blobs: bool,
    /// Per-job file sets that were already sent. Each is sent only once.
    sent_job_sets: BTreeSet<FileSetId>,
    /// The listings of the file sets that belong to a single attempt.
    attempt_listings: BTreeMap<AttemptId, Arc<InputListing>>,
    queued_requests: VecDeque<BlobRequest>,
    /// The requests and the result channel of the read that is in progress.
    active_read: Option<(Vec<BlobRequest>, oneshot::Receiver<Vec<ChunkResult>>)>,
    /// Total length of the queued and active requests.
    requested_bytes: u64,
    /// Total size of the offered inputs that another worker was offered first.
    pub(super) repeated_bytes: u64,
    /// The inputs that have been considered for `repeated_bytes`.
    counted_inputs: BTreeSet<BlobId>,
}

impl OfferedFiles {
    pub(super) fn new(sends_lists_as_blobs: bool) -> Self {
        Self { sends_lists_as_blobs, ..Self::default() }
    }

    /// Returns the blob that stands for the entries of `listing`, unless they are sent in messages.
    fn list_blob<'l>(&self, listing: &'l InputListing) -> Option<&'l (BlobId, Arc<[u8]>)> {
        if !self.sends_lists_as_blobs || listing.entries.len() < MIN_LIST_BLOB_ENTRIES {
            return None;
        }
        listing.encoded_entries()
    }
    /// Offers a set of files for an attempt. Returns the messages that list the set, or no messages if the agent
    /// already has the listing.
    pub(crate) fn offer(
        &mut self,
        attempt: AttemptId,
        set_id: FileSetId,
        listing: Arc<InputListing>,
        shared_uploads: &SharedUploads,
    ) -> Vec<ToAgent> {
        if let FileSetId::Job(_) = set_id {
            let is_first_offer = self.sent_job_sets.insert(set_id);
            if !is_first_offer {
                return Vec::new();
            }
        }
        self.blobs.reserve(listing.sources.len());
        for (blob, source) in &listing.sources {
            self.blobs.entry(*blob).or_insert_with(|| (OfferedBlob::File(source.clone()), 0)).1 += 1;
        }
        self.count_repeated_inputs(set_id, &listing, shared_uploads);
        let messages = match (self.list_blob(&listing), listing.entries.last()) {
            (Some((blob, bytes)), Some(last_entry)) => {
                self.blobs.entry(*blob).or_insert_with(|| (OfferedBlob::List(Arc::clone(bytes)), 0)).1 += 1;
                // The last path rarely changes, and differs between projects.
                let name = [&last_entry.path[..], b"/file list"].concat();
                let list = FileListBlob { blob: *blob, size_bytes: bytes.len() as u64, name };
                vec![ToAgent::FileList { set: set_id, list }]
            }
            _ => listing_messages(set_id, &listing.entries),
        };
        if set_id == FileSetId::Attempt(attempt) {
            self.attempt_listings.insert(attempt, listing);
        }
        messages
    }

    fn count_repeated_inputs(&mut self, set_id: FileSetId, listing: &InputListing, shared_uploads: &SharedUploads) {
        let blobs = listing.entries.iter().filter_map(|entry| match entry.kind {
            FileEntryKind::File { size_bytes, content: ContentSource::Blob(blob) } => Some((blob, size_bytes)),
            _ => None,
        });
        // A job's files count as one input, however small they are.
        let inputs: Vec<(BlobId, u64)> = match set_id {
            FileSetId::Job(_) => vec![(listing.identity, blobs.map(|(_, size_bytes)| size_bytes).sum())],
            FileSetId::Attempt(_) => blobs
                .filter(|(blob, size_bytes)| *size_bytes >= MIN_REPEATED_INPUT_BYTES && !blob.is_single_use())
                .collect(),
        };
        for (input, size_bytes) in inputs {
            let is_new_to_host = self.counted_inputs.insert(input);
            if !is_new_to_host {
                continue;
            }
            let is_repeated = shared_uploads.record_offer(input);
            if is_repeated {
                self.repeated_bytes += size_bytes;
            }
        }
    }

    /// Withdraws the files of a finished attempt, except those that other attempts still need.
    pub(crate) fn withdraw(&mut self, attempt: AttemptId) {
        let Some(listing) = self.attempt_listings.remove(&attempt) else { return };
        let list_blob = self.list_blob(&listing).map(|(blob, _)| blob);
        for blob in listing.sources.iter().map(|(blob, _)| blob).chain(list_blob) {
            if let Some((_, ref_count)) = self.blobs.get_mut(blob) {
                *ref_count -= 1;
                if *ref_count == 0 {
                    self.blobs.remove(blob);
                }
            }
        }
    }

    /// Queues a request for a chunk. Fails if the chunk is too large or too many requests are queued.
    pub(crate) fn queue_request(&mut self, request: BlobRequest) -> Result<(), OfferError> {
        if self.queued_requests.len() >= MAX_QUEUED_REQUESTS || request.is_oversized() {
            return Err(OfferError::ExcessiveRequests);
        }
        self.requested_bytes += request.length_bytes;
        self.queued_requests.push_back(request);
        Ok(())
    }

    /// Returns the total length of the requested ranges that have not been read yet.
    pub(super) fn requested_bytes(&self) -> u64 {
        self.requested_bytes
    }

    /// Reads the next requested chunks. Starts a new read only if `has_send_capacity` is true, and never returns if
    /// there is nothing to read.
    ///
    /// This method is cancel safe.
    pub(crate) async fn next_chunks(&mut self, system: &dyn System, has_send_capacity: bool) -> ReadChunks {
        if self.active_read.is_none() && has_send_capacity && !self.queued_requests.is_empty() {
            self.start_read(system);
        }
        let Some((requests, receiver)) = &mut self.active_read else { return std::future::pending().await };
        let chunks =
            receiver.await.unwrap_or_else(|error| requests.iter().map(|_| Err(error.clone().into())).collect());
        self.requested_bytes -= requests.iter().map(|request| request.length_bytes).sum::<u64>();
        let chunks = requests.iter().map(|request| request.stream).zip(chunks).collect();
        self.active_read = None;
        chunks
    }

    /// Starts reading queued chunks up to a total of [`MAX_BLOB_CHUNK_BYTES`]. Small files thus share one
    /// thread wakeup and one write to the connection.
    fn start_read(&mut self, system: &dyn System) {
        let mut total_bytes = 0;
        let mut reads = Vec::new();
        while let Some(request) = self
            .queued_requests
            .pop_front_if(|request| reads.is_empty() || total_bytes + request.length_bytes <= MAX_BLOB_CHUNK_BYTES)
        {
            total_bytes += request.length_bytes;
            reads.push((self.blobs.get(&request.blob).map(|(source, _)| source.clone()), request));
        }
        let requests = reads.iter().map(|(_, request)| *request).collect();
        let read = |(source, request): (Option<OfferedBlob>, BlobRequest)| {
            Ok(reply_to(&request, source.ok_or(OfferError::Withdrawn)?.read(&request)?))
        };
        self.active_read = Some((requests, run_blocking(system, move || reads.into_iter().map(read).collect())));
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
