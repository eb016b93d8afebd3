//! The files that one worker may request: the inputs of its tasks, and no others.

use std::collections::VecDeque;
use std::sync::Arc;

use titan_collections::{SortedMap, SortedSet};
use titan_project::files::InputError;
use titan_project::files::contents::{HashedFile, Listing};
use titan_proto::files::{BlobId, Content, Entry, EntryKind, FileSet, MAX_PIECE_BYTES};
use titan_proto::id::AttemptId;
use titan_proto::message::ToAgent;
use titan_store::system::{System, blocking};
use tokio::sync::oneshot;

/// Size of the entries in one message, far below the message size limit.
const MESSAGE_BYTES: usize = 256 << 10;
/// Upper estimate of an entry's bytes without its paths.
const ENTRY_BYTES: usize = 128;
/// Maximum number of chunks that an agent may request ahead, with a margin.
const MAX_WANTS: usize = 1_024;

/// A chunk of a file, or the reason why it cannot be read.
pub(super) type Piece = Result<Vec<u8>, OfferError>;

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

/// Files offered to a worker, and the chunks that it has requested.
#[derive(Debug, Default)]
pub(crate) struct Offers {
    /// Contents, each with the number of sets that hold it.
    sources: SortedMap<BlobId, (HashedFile, u32)>,
    /// Per-job sets that the agent knows. Each is sent once.
    told: SortedSet<FileSet>,
    /// Sets that belong to a single attempt.
    attempts: SortedMap<AttemptId, Arc<Listing>>,
    wants: VecDeque<Want>,
    reading: Option<(u64, oneshot::Receiver<Piece>)>,
}

#[derive(Debug)]
struct Want {
    stream: u64,
    blob: BlobId,
    offset: u64,
    bytes: u64,
}

impl Offers {
    /// Offers a set of files for an attempt. Returns the messages that describe the set, or none if the agent knows it
    /// already.
    pub(crate) fn offer(&mut self, attempt: AttemptId, set: FileSet, listing: Arc<Listing>) -> Vec<ToAgent> {
        if matches!(set, FileSet::Job(_)) && !self.told.insert(set) {
            return Vec::new();
        }
        for (blob, source) in &listing.sources {
            self.sources.entry(*blob).or_insert_with(|| (source.clone(), 0)).1 += 1;
        }
        let messages = messages(set, &listing.entries);
        if set == FileSet::Attempt(attempt) {
            self.attempts.insert(attempt, listing);
        }
        messages
    }

    /// Withdraws the files of a finished attempt, except those that other attempts still need.
    pub(crate) fn withdraw(&mut self, attempt: AttemptId) {
        let Some(listing) = self.attempts.remove(&attempt) else { return };
        for (blob, _) in &listing.sources {
            if let Some((_, count)) = self.sources.get_mut(blob) {
                *count -= 1;
                if *count == 0 {
                    self.sources.remove(blob);
                }
            }
        }
    }

    /// Queues a request for a chunk. Fails if the request exceeds what a correct agent asks for.
    pub(crate) fn ask(&mut self, stream: u64, blob: BlobId, offset: u64, bytes: u64) -> Result<(), OfferError> {
        if self.wants.len() >= MAX_WANTS || bytes > MAX_PIECE_BYTES {
            return Err(OfferError::ExcessiveRequests);
        }
        self.wants.push_back(Want { stream, blob, offset, bytes });
        Ok(())
    }

    /// Waits for the next chunk. Never returns if there is no room for one. Cancel safe.
    pub(crate) async fn next_piece(&mut self, system: &dyn System, has_room: bool) -> (u64, Piece) {
        if self.reading.is_none()
            && has_room
            && let Some(Want { stream, blob, offset, bytes }) = self.wants.pop_front()
        {
            let source = self.sources.get(&blob).map(|(source, _)| source.clone());
            let read = move || Ok(source.ok_or(OfferError::Withdrawn)?.read(blob, offset, bytes)?);
            self.reading = Some((stream, blocking(system, read)));
        }
        let Some((stream, reading)) = &mut self.reading else { return std::future::pending().await };
        let stream = *stream;
        let piece = reading.await.unwrap_or_else(|error| Err(error.into()));
        self.reading = None;
        (stream, piece)
    }
}

fn messages(set: FileSet, entries: &[Entry]) -> Vec<ToAgent> {
    let mut messages = Vec::new();
    let mut part: Vec<Entry> = Vec::new();
    let mut bytes = 0;
    for entry in entries {
        let path = match &entry.kind {
            EntryKind::Link { target } => target.len(),
            EntryKind::File { content: Content::Here(path) | Content::LocalBlob { path, .. }, .. } => path.len(),
            _ => 0,
        };
        bytes += ENTRY_BYTES + entry.place.len() + path;
        part.push(entry.clone());
        if bytes >= MESSAGE_BYTES {
            messages.push(ToAgent::Files { set, entries: std::mem::take(&mut part) });
            bytes = 0;
        }
    }
    if !part.is_empty() {
        messages.push(ToAgent::Files { set, entries: part });
    }
    messages
}
