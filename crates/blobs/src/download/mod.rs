//! Downloads blobs into a host's stores. Agents and host daemons both receive their files this way.
//!
//! The downloader performs no network I/O: it emits requests, and its caller passes in the replies in the same order.
//! Blobs are requested in the order in which they were started, with a limit on the data in flight. Only what the store
//! lacks is requested: see the `assembly` module.
//!
//! A *single-use* blob ([`BlobId::single_use`]) never enters a store.

mod assembly;

use std::collections::{BTreeMap, VecDeque, btree_map};
use std::io;
use std::path::{Path, PathBuf};

use titan_platform::errors::{is_disk_full, is_resource_shortage};
use titan_proto::files::{BlobId, BlobRequest, BlobRequestKind};

use crate::delta::{self, Basis};
use crate::partial::TempBlobFile;
use crate::pins::{BlobPin, PinTable};
use crate::store::BlobStore;
use assembly::{AssemblyError, BlobAssembly};

/// Maximum total length of the ranges that have been requested but not yet received.
pub const MAX_IN_FLIGHT_BYTES: u64 = 16 << 20;
const MAX_IN_FLIGHT_REQUESTS: usize = 256;
/// Minimum number of requests that there must be room for before any is made. Requests for small files then share one
/// write to the connection, and so do their replies.
const MIN_REQUEST_GROUP: usize = 64;
/// A smaller blob is always downloaded in full, because looking for local data would cost more than it saves.
const MIN_LOCAL_REUSE_BYTES: u64 = 128 << 10;

#[derive(Debug)]
pub enum DownloadEvent {
    Request(BlobRequest),
    /// A download has ended. A single-use blob is returned as a file, and any other blob is in a store.
    Finished {
        blob: BlobId,
        result: Result<Option<TempBlobFile>, DownloadError>,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DownloadError {
    /// No store is usable. Contains the error of each.
    #[error("{}", .0.join("; "))]
    Storage(Vec<String>),
    /// The sender could not read the blob, for this reason.
    #[error("{0}")]
    Unavailable(String),
    #[error("the received data does not match the request")]
    InvalidReply,
    #[error("the file was modified during the upload")]
    HashMismatch,
}

/// Frees disk space for a download that has found the disk full.
pub trait SpaceReclaimer: std::fmt::Debug + Send {
    /// Tries to free `needed_bytes` on the disk of `dir`. Returns true if any space was freed since the last call.
    fn reclaim(&mut self, dir: &Path, needed_bytes: u64) -> bool;
}

#[derive(Debug, Default)]
pub struct BlobDownloader {
    /// The store directories that have not been tried yet, in order of preference.
    candidate_dirs: VecDeque<PathBuf>,
    max_store_bytes: u64,
    max_request_bytes: u64,
    /// Declared before the stores, so that their partial files are deleted before the stores remove their directories.
    downloads: BTreeMap<BlobId, Download>,
    /// The stores opened so far. New blobs are written to the last one.
    stores: Vec<BlobStore>,
    /// The errors of the store directories that could not be opened or written to.
    store_errors: Vec<String>,
    /// Number of users of each blob. These blobs are not evicted to keep a store within its size limit.
    ref_counts: BTreeMap<BlobId, u32>,
    pins: PinTable,
    reclaimer: Option<Box<dyn SpaceReclaimer>>,
    /// The sum of [`Download::remaining_bytes`].
    remaining_bytes: u64,
    written_bytes: u64,
    /// The blobs that may have something to request.
    request_queue: VecDeque<BlobId>,
    /// The outstanding requests, by stream ID.
    in_flight: BTreeMap<u64, PendingReply>,
    in_flight_bytes: u64,
    next_stream_id: u64,
    events: Vec<DownloadEvent>,
}

#[derive(Debug)]
struct Download {
    size_bytes: u64,
    /// The path of a file with this content, by which an earlier version is found.
    name: Vec<u8>,
    /// Replies on lower stream IDs belong to an abandoned download of the same blob.
    first_stream_id: u64,
    may_use_local_data: bool,
    /// Created when the first request is due, because it holds open files.
    assembly: Option<Box<BlobAssembly>>,
}

impl Download {
    fn remaining_bytes(&self) -> u64 {
        self.assembly.as_ref().map_or(self.size_bytes, |assembly| assembly.remaining_bytes())
    }

    fn open(&self, blob: BlobId, store: &BlobStore) -> io::Result<BlobAssembly> {
        if !self.may_use_local_data || self.size_bytes < MIN_LOCAL_REUSE_BYTES || blob.is_single_use() {
            return Ok(BlobAssembly::new(store.create_partial(blob)?, self.size_bytes, None));
        }
        let partial = store.resume_partial(blob, self.size_bytes)?;
        let basis = store.open_latest_version(&self.name).and_then(|file| Basis::new(file).ok());
        Ok(BlobAssembly::new(partial, self.size_bytes, basis))
    }
}

#[derive(Debug)]
struct PendingReply {
    request: BlobRequest,
    received_bytes: u64,
    /// The bytes received so far, if the request is for a signature.
    signature: Vec<u8>,
}

impl BlobDownloader {
    /// Creates a downloader that stores blobs in the first usable one of the `candidate_dirs`. Each store is limited to
    /// `max_store_bytes`, and each request for data to `max_request_bytes`.
    pub fn new(candidate_dirs: Vec<PathBuf>, max_store_bytes: u64, max_request_bytes: u64) -> Self {
        Self { candidate_dirs: candidate_dirs.into(), max_store_bytes, max_request_bytes, ..Self::default() }
    }

    /// Makes the downloader call `reclaimer` before it gives up on a store whose disk is full.
    pub fn set_reclaimer(&mut self, reclaimer: impl SpaceReclaimer + 'static) {
        self.reclaimer = Some(Box::new(reclaimer));
    }

    /// Protects blobs from every eviction, even if the disk is full. Call this before [`Self::find_missing`].
    pub fn pin(&self, blobs: impl Iterator<Item = BlobId>) -> BlobPin {
        self.pins.pin(blobs)
    }

    /// Lets other processes continue the unfinished downloads. Call this when no data arrives, because the sender may
    /// have been killed.
    pub fn release_partial_files(&mut self) {
        for assembly in self.downloads.values_mut().filter_map(|download| download.assembly.as_mut()) {
            assembly.partial.release();
        }
    }

    /// Returns the directories of the open stores.
    pub fn store_dirs(&self) -> Vec<PathBuf> {
        self.stores.iter().map(|store| store.dir.clone()).collect()
    }

    /// Returns the number of bytes that the unfinished downloads still lack.
    pub fn remaining_bytes(&self) -> u64 {
        self.remaining_bytes
    }

    /// Returns the number of bytes that downloads have written so far, whatever their source.
    pub fn written_bytes(&self) -> u64 {
        self.written_bytes
    }

    /// Returns those of `blobs`, given with their sizes, that no store has. Marks the others as recently used.
    pub fn find_missing(&mut self, blobs: Vec<(BlobId, u64)>) -> Result<Vec<(BlobId, u64)>, DownloadError> {
        if self.stores.is_empty() && !self.open_next_store() {
            return Err(DownloadError::Storage(self.store_errors.clone()));
        }
        Ok(self.stores.iter_mut().fold(blobs, |blobs, store| store.find_missing(&blobs)))
    }

    /// Exempts a blob from the stores' size limit until the matching call to [`Self::release`].
    pub fn retain(&mut self, blob: BlobId) {
        *self.ref_counts.entry(blob).or_default() += 1;
    }

    /// Undoes one call to [`Self::retain`]. After the last one, abandons the blob's download and returns true.
    pub fn release(&mut self, blob: BlobId) -> bool {
        let btree_map::Entry::Occupied(mut ref_count) = self.ref_counts.entry(blob) else { return false };
        *ref_count.get_mut() -= 1;
        if *ref_count.get() > 0 {
            return false;
        }
        ref_count.remove();
        self.remove_download(blob);
        true
    }

    /// Starts downloading a blob that [`Self::find_missing`] has returned, unless its download is in progress. `name`
    /// is the path of a file with this content, or empty if earlier versions are of no use.
    pub fn start(&mut self, blob: BlobId, size_bytes: u64, name: &[u8]) {
        if !self.downloads.contains_key(&blob) {
            let name = if size_bytes < MIN_LOCAL_REUSE_BYTES { Vec::new() } else { name.to_vec() };
            let download = Download { size_bytes, name, first_stream_id: 0, may_use_local_data: true, assembly: None };
            self.queue_download(blob, download);
        }
    }

    /// Queues a download to start from its beginning.
    fn queue_download(&mut self, blob: BlobId, download: Download) {
        self.remaining_bytes += download.size_bytes;
        self.downloads.insert(blob, Download { first_stream_id: self.next_stream_id, assembly: None, ..download });
        self.request_queue.push_back(blob);
    }

    fn remove_download(&mut self, blob: BlobId) -> Option<Download> {
        self.downloads.remove(&blob).inspect(|download| self.remaining_bytes -= download.remaining_bytes())
    }

    /// Removes a download, and deletes what it has written.
    fn discard_download(&mut self, blob: BlobId) -> Option<Download> {
        let mut download = self.remove_download(blob)?;
        if let Some(assembly) = download.assembly.take() {
            assembly.partial.discard();
        }
        Some(download)
    }

    fn fail(&mut self, blob: BlobId, error: DownloadError) {
        self.discard_download(blob);
        self.events.push(DownloadEvent::Finished { blob, result: Err(error) });
    }

    /// Handles the next bytes of the reply on a stream.
    pub fn on_data(&mut self, stream_id: u64, data: &[u8]) {
        let Some(reply) = self.in_flight.get_mut(&stream_id) else { return };
        let request = reply.request;
        let offset = request.offset + reply.received_bytes;
        reply.received_bytes += data.len() as u64;
        match request.kind {
            BlobRequestKind::Data if reply.received_bytes <= request.length_bytes => {
                self.assemble(&request, |assembly| assembly.on_data(offset, data));
            }
            BlobRequestKind::Signature if reply.received_bytes <= delta::max_signature_bytes(request.length_bytes) => {
                reply.signature.extend_from_slice(data);
            }
            _ => self.assemble(&request, |_| Err(AssemblyError::InvalidReply)),
        }
    }

    /// Handles the end of the reply on a stream. `failure` is set if the sender could not read the range.
    pub fn on_reply_finished(&mut self, stream_id: u64, failure: Option<String>) {
        let Some(PendingReply { request, received_bytes, signature }) = self.in_flight.remove(&stream_id) else {
            return;
        };
        self.in_flight_bytes -= request.length_bytes;
        let blob = request.blob;
        if let Some(reason) = failure
            && self.assembly_for(&request).is_some()
        {
            return self.fail(blob, DownloadError::Unavailable(reason));
        }
        self.assemble(&request, |assembly| match request.kind {
            BlobRequestKind::Data if received_bytes == request.length_bytes => Ok(()),
            BlobRequestKind::Data => Err(AssemblyError::InvalidReply),
            BlobRequestKind::Signature => assembly.on_signature(&request.range(), &signature),
        });
        let Some(assembly) = self.assembly_for(&request) else { return };
        if assembly.remaining_bytes() == 0 {
            self.commit(blob);
        } else if assembly.has_more_requests() && self.request_queue.front() != Some(&blob) {
            self.request_queue.push_front(blob);
        }
    }

    /// Returns the assembly that made `request`, unless it has been abandoned.
    fn assembly_for(&mut self, request: &BlobRequest) -> Option<&mut BlobAssembly> {
        let download = self.downloads.get_mut(&request.blob)?;
        if request.stream < download.first_stream_id {
            return None;
        }
        download.assembly.as_deref_mut()
    }

    /// Applies `step` to the assembly that made `request`, and handles its error.
    fn assemble(&mut self, request: &BlobRequest, step: impl FnOnce(&mut BlobAssembly) -> Result<(), AssemblyError>) {
        let Some(assembly) = self.assembly_for(request) else { return };
        let remaining_bytes = assembly.remaining_bytes();
        let result = step(assembly);
        let written_bytes = remaining_bytes - assembly.remaining_bytes();
        self.remaining_bytes -= written_bytes;
        self.written_bytes += written_bytes;
        match result {
            Ok(()) => {}
            Err(AssemblyError::Write(error)) => self.on_write_error(request.blob, &error),
            Err(AssemblyError::Basis) => self.restart_without_local_data(request.blob),
            Err(AssemblyError::InvalidReply) => self.fail(request.blob, DownloadError::InvalidReply),
        }
    }

    fn restart_without_local_data(&mut self, blob: BlobId) {
        if let Some(download) = self.discard_download(blob) {
            self.queue_download(blob, Download { may_use_local_data: false, ..download });
        }
    }

    fn commit(&mut self, blob: BlobId) {
        let Some(mut download) = self.remove_download(blob) else { return };
        let (Some(assembly), Some(store)) = (download.assembly.take(), self.stores.last_mut()) else { return };
        let result = if blob.is_single_use() {
            Ok(Some(assembly.partial.temp_file))
        } else {
            match store.commit(assembly.partial, |blob| self.ref_counts.contains_key(&blob)) {
                Ok(true) => {
                    store.record_latest_version(&download.name, blob);
                    Ok(None)
                }
                Ok(false) if assembly.has_local_data => {
                    return self.queue_download(blob, Download { may_use_local_data: false, ..download });
                }
                Ok(false) => Err(DownloadError::HashMismatch),
                Err(error) => {
                    self.queue_download(blob, download);
                    return self.on_write_error(blob, &error);
                }
            }
        };
        self.events.push(DownloadEvent::Finished { blob, result });
    }

    /// Opens a store in the next usable candidate directory. Returns false if none remains.
    fn open_next_store(&mut self) -> bool {
        while let Some(dir) = self.candidate_dirs.pop_front() {
            match BlobStore::open(dir.clone(), self.max_store_bytes) {
                Ok(store) => {
                    self.pins.add_store(&store.dir);
                    self.stores.push(store);
                    return true;
                }
                Err(error) => self.store_errors.push(format_store_error(&dir, &error)),
            }
        }
        false
    }

    /// Handles a failure to write `blob`. If space can be freed, the download continues from what its file has.
    fn on_write_error(&mut self, blob: BlobId, error: &io::Error) {
        let has_freed_space = match (&mut self.reclaimer, self.stores.last()) {
            (Some(reclaimer), Some(store)) if is_disk_full(error) => {
                reclaimer.reclaim(&store.dir, self.remaining_bytes)
            }
            _ => false,
        };
        if !has_freed_space {
            self.switch_store(blob, error);
        } else if let Some(download) = self.remove_download(blob) {
            self.queue_download(blob, download);
        }
    }

    /// Handles a failure to write `blob` by switching to the next store and restarting all downloads. If no other store
    /// is usable, fails the download of `blob`.
    fn switch_store(&mut self, blob: BlobId, error: &io::Error) {
        let error_count = self.store_errors.len();
        self.store_errors.extend(self.stores.last().map(|store| format_store_error(&store.dir, error)));
        if !self.open_next_store() {
            self.fail(blob, DownloadError::Storage(self.store_errors.clone()));
            // Forget the error, because the current store may have space again for the next blob.
            return self.store_errors.truncate(error_count);
        }
        self.request_queue.clear();
        for blob in self.downloads.keys().copied().collect::<Vec<_>>() {
            if let Some(download) = self.discard_download(blob) {
                self.queue_download(blob, download);
            }
        }
    }

    /// Makes the requests that the in-flight limits allow, and returns the events since the last call.
    pub fn poll(&mut self) -> Vec<DownloadEvent> {
        if self.in_flight.len() + MIN_REQUEST_GROUP <= MAX_IN_FLIGHT_REQUESTS {
            self.make_requests();
        }
        std::mem::take(&mut self.events)
    }

    fn make_requests(&mut self) {
        while self.in_flight.len() < MAX_IN_FLIGHT_REQUESTS && self.in_flight_bytes < MAX_IN_FLIGHT_BYTES {
            let (Some(&blob), Some(store)) = (self.request_queue.front(), self.stores.last()) else { return };
            let Some(download) = self.downloads.get_mut(&blob) else {
                self.request_queue.pop_front();
                continue;
            };
            let Some(assembly) = &mut download.assembly else {
                match download.open(blob, store) {
                    Ok(assembly) => {
                        self.remaining_bytes -= assembly.partial.written_bytes();
                        download.assembly = Some(Box::new(assembly));
                        if download.remaining_bytes() == 0 {
                            self.commit(blob);
                        }
                    }
                    // Retry after an active download has finished and closed its file.
                    Err(error) if is_resource_shortage(&error) && !self.in_flight.is_empty() => return,
                    Err(error) => self.on_write_error(blob, &error),
                }
                continue;
            };
            let Some((kind, range)) = assembly.next_request(self.max_request_bytes) else {
                self.request_queue.pop_front();
                continue;
            };
            let length_bytes = range.end - range.start;
            let request = BlobRequest { stream: self.next_stream_id, blob, kind, offset: range.start, length_bytes };
            self.next_stream_id += 1;
            self.in_flight.insert(request.stream, PendingReply { request, received_bytes: 0, signature: Vec::new() });
            self.in_flight_bytes += length_bytes;
            self.events.push(DownloadEvent::Request(request));
        }
    }
}

/// Returns the reply to `request`, given the bytes of its range.
pub fn reply_to(request: &BlobRequest, data: Vec<u8>) -> Vec<u8> {
    match request.kind {
        BlobRequestKind::Data => data,
        BlobRequestKind::Signature => delta::signature(&data),
    }
}

fn format_store_error(dir: &Path, error: &io::Error) -> String {
    format!("{}: {error}", dir.display())
}

#[cfg(test)]
mod fuzz;
#[cfg(test)]
mod tests;
