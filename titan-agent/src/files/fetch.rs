//! Downloads missing blobs (file contents, identified by hash) from the manager.
//!
//! An attempt's inputs are described by file sets: one that its job shares, and one of its own. The attempt is *staged*
//! once the blobs of all its sets are in a store on this host.
//!
//! Blobs are requested in chunks, in the order in which attempts need them, with a limit on the data in flight. The
//! data of each chunk arrives on its own stream. A failed download fails only the attempts that need that blob.
//!
//! A *single-use* blob ([`BlobId::single_use`]) never enters a store. Its file is deleted when its attempt finishes.

use std::collections::{BTreeMap, BTreeSet, VecDeque, btree_map};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use titan_blobs::store::{BlobStore, PartialBlob, TempBlobFile};
use titan_fs::{as_path, cache};
use titan_proto::command::{STDIN_CHUNK_PATH, VERSION_STORE_PATH};
use titan_proto::files::{
    BlobId, ContentSource, FileEntry, FileEntryKind, FileSetId, MAX_BLOB_CHUNK_BYTES, is_safe_relative_path,
};
use titan_proto::id::AttemptId;
use titan_proto::message::AttemptOutcome;

use super::materialize::MaterializeError;
use super::messages::{FetchCommand, FetchEvent, StagedInputs};
use crate::capacity;

/// Maximum number of bytes that have been requested but not yet received.
const MAX_IN_FLIGHT_BYTES: u64 = 16 << 20;
/// Maximum number of chunks that have been requested but not yet received.
const MAX_IN_FLIGHT_CHUNKS: usize = 256;
/// Minimum number of chunks that there must be room for before any is requested. Requests for small files then share
/// one write to the connection, and so do their replies.
const MIN_REQUEST_GROUP_CHUNKS: usize = 64;
/// How long a check that a file set's blobs are stored remains valid, per blob in the set. Rechecking is necessary only
/// because the user may delete a store.
const RECHECK_INTERVAL_PER_BLOB: Duration = Duration::from_millis(1);

/// Tracks the file sets that attempts need, and downloads their missing blobs.
#[derive(Default)]
pub struct BlobFetcher {
    host_name: String,
    /// The store directories that have not been tried yet, in order of preference.
    candidate_dirs: VecDeque<PathBuf>,
    max_store_bytes: u64,
    /// The stores opened so far. New blobs are written to the last one.
    stores: Vec<BlobStore>,
    /// The errors of the store directories that could not be opened or written to.
    store_errors: Vec<String>,
    file_sets: BTreeMap<FileSetId, FileSetState>,
    /// The file sets of each unfinished attempt.
    attempt_sets: BTreeMap<AttemptId, Vec<FileSetId>>,
    /// The attempts that are waiting for downloads.
    waiting_attempts: BTreeSet<AttemptId>,
    /// The blobs that each incomplete file set is waiting for.
    missing_blobs: BTreeMap<FileSetId, BTreeSet<BlobId>>,
    /// Number of file sets that need each blob. A job's file set holds its references until the agent exits.
    ref_counts: BTreeMap<BlobId, u32>,
    downloads: BTreeMap<BlobId, BlobDownload>,
    /// The files of the single-use blobs that have been downloaded.
    single_use_files: BTreeMap<BlobId, Arc<TempBlobFile>>,
    /// The blobs that still have chunks to request.
    request_queue: VecDeque<BlobId>,
    /// The outstanding chunk requests, by stream ID.
    in_flight: BTreeMap<u64, ChunkRequest>,
    in_flight_bytes: u64,
    next_stream_id: u64,
    /// The events to return from the current call to [`Self::handle`].
    events: Vec<FetchEvent>,
}

/// The entries of a file set and the blobs that they need. Many attempts may share a set, so its blobs are listed once,
/// as the entries arrive.
#[derive(Debug, Default)]
struct FileSetState {
    entries: Arc<Vec<FileEntry>>,
    /// The required blobs and their sizes in bytes.
    blobs: BTreeMap<BlobId, u64>,
    /// Set if an entry has an unsafe path. Every attempt that needs this set fails with this message.
    validation_error: Option<String>,
    /// Whether the blobs are counted in [`BlobFetcher::ref_counts`].
    is_ref_counted: bool,
    /// When the stores were last checked for the blobs.
    checked_at: Option<Instant>,
}

#[derive(Debug)]
struct BlobDownload {
    /// The lowest stream ID that can belong to this download. Lower IDs may still deliver chunks of an abandoned
    /// download of the same blob.
    first_stream_id: u64,
    total_bytes: u64,
    /// Number of bytes requested so far, which is the offset of the next chunk.
    requested_bytes: u64,
    /// The destination file, which is created when the first chunk is requested.
    partial: Option<PartialBlob>,
    received_bytes: u64,
}

#[derive(Debug)]
struct ChunkRequest {
    blob: BlobId,
    requested_bytes: u64,
    received_bytes: u64,
}

impl BlobFetcher {
    /// Creates a fetcher that stores blobs in the first usable one of the `candidate_dirs`. Each store is limited to
    /// `max_store_bytes`.
    pub fn new(host_name: String, candidate_dirs: Vec<PathBuf>, max_store_bytes: u64) -> Self {
        Self { host_name, candidate_dirs: candidate_dirs.into(), max_store_bytes, ..Self::default() }
    }

    /// Handles a command and returns the resulting events.
    pub fn handle(&mut self, command: FetchCommand) -> Vec<FetchEvent> {
        match command {
            FetchCommand::AddEntries { set, entries } => self.file_sets.entry(set).or_default().extend(entries),
            FetchCommand::Stage { attempt, sets } => self.stage(attempt, sets),
            FetchCommand::ChunkData { stream_id, data } => self.on_chunk_data(stream_id, &data),
            FetchCommand::ChunkFinished { stream_id, failure } => self.on_chunk_finished(stream_id, failure),
            FetchCommand::Release { attempt } => self.release(attempt),
            FetchCommand::Delete(path) => cache::force_remove(&path),
        }
        self.request_chunks();
        std::mem::take(&mut self.events)
    }

    /// Starts downloading the missing blobs of an attempt. Reports the result immediately if there is nothing to wait
    /// for.
    fn stage(&mut self, attempt: AttemptId, set_ids: Vec<FileSetId>) {
        let error = self.lookup_sets(&set_ids).find_map(|set| set.validation_error.clone());
        if let Some(error) = error {
            // The attempt holds no blob references yet, so there are none to release.
            self.file_sets.remove(&FileSetId::Attempt(attempt));
            return self.fail_attempt(attempt, AttemptOutcome::failed(error));
        }
        let result = set_ids.iter().try_for_each(|set_id| self.queue_missing_blobs(*set_id));
        self.attempt_sets.insert(attempt, set_ids);
        match result {
            Ok(()) => self.report_staged_or_wait(attempt),
            Err(outcome) => self.fail_attempt(attempt, outcome),
        }
    }

    /// Queues downloads for the missing blobs of a file set. The larger the set, the less often the stores are
    /// rechecked for it, so the average cost per attempt does not grow with the size of a job's set.
    fn queue_missing_blobs(&mut self, set_id: FileSetId) -> Result<(), AttemptOutcome> {
        let is_recently_checked = |set: &FileSetState| {
            set.checked_at
                .is_some_and(|checked_at| checked_at.elapsed() < RECHECK_INTERVAL_PER_BLOB * set.blobs.len() as u32)
        };
        if self.missing_blobs.contains_key(&set_id)
            || self.file_sets.get(&set_id).is_none_or(|set| set.blobs.is_empty() || is_recently_checked(set))
        {
            return Ok(());
        }
        if self.stores.is_empty() && !self.open_next_store() {
            return Err(self.storage_failure_outcome());
        }
        let set = self.file_sets.get_mut(&set_id).expect("the file set was found above");
        if !std::mem::replace(&mut set.is_ref_counted, true) {
            set.blobs.keys().for_each(|blob| *self.ref_counts.entry(*blob).or_default() += 1);
        }
        let required_blobs: Vec<(BlobId, u64)> =
            set.blobs.iter().map(|(blob, size_bytes)| (*blob, *size_bytes)).collect();
        for (blob, size_bytes) in self.stores.iter_mut().fold(required_blobs, |blobs, store| store.find_missing(&blobs))
        {
            if let btree_map::Entry::Vacant(entry) = self.downloads.entry(blob) {
                entry.insert(BlobDownload::new(self.next_stream_id, size_bytes));
                self.request_queue.push_back(blob);
            }
            self.missing_blobs.entry(set_id).or_default().insert(blob);
        }
        set.checked_at = Some(Instant::now());
        Ok(())
    }

    fn lookup_sets<'a>(&'a self, set_ids: &'a [FileSetId]) -> impl Iterator<Item = &'a FileSetState> {
        set_ids.iter().filter_map(|set_id| self.file_sets.get(set_id))
    }

    /// Returns the waiting attempts that need a file set.
    fn attempts_waiting_for(&self, set_id: FileSetId) -> Vec<AttemptId> {
        match set_id {
            FileSetId::Attempt(attempt) => {
                self.waiting_attempts.contains(&attempt).then_some(attempt).into_iter().collect()
            }
            FileSetId::Job(_) => self
                .waiting_attempts
                .iter()
                .copied()
                .filter(|attempt| self.attempt_sets[attempt].contains(&set_id))
                .collect(),
        }
    }

    /// Emits [`FetchEvent::Staged`] if all of the attempt's blobs are stored, and otherwise marks the attempt as
    /// waiting.
    fn report_staged_or_wait(&mut self, attempt: AttemptId) {
        let set_ids = &self.attempt_sets[&attempt];
        if set_ids.iter().any(|set_id| self.missing_blobs.contains_key(set_id)) {
            self.waiting_attempts.insert(attempt);
            return;
        }
        self.waiting_attempts.remove(&attempt);
        let mut staged = StagedInputs {
            store_dirs: self.stores.iter().map(|store| store.dir.clone()).collect(),
            ..StagedInputs::default()
        };
        for (set_id, set) in set_ids.iter().filter_map(|set_id| Some((set_id, self.file_sets.get(set_id)?))) {
            match set_id {
                FileSetId::Job(_) => staged.shared_inputs = Some(Arc::clone(&set.entries)),
                FileSetId::Attempt(_) => {
                    for entry in set.entries.iter() {
                        // Entries with reserved paths are not files to create in the task directory.
                        match (&entry.path[..], &entry.kind) {
                            (STDIN_CHUNK_PATH, _) => self.add_stdin_segment(entry.clone(), &mut staged),
                            // The target is the directory in which a manager on this machine stores past versions of
                            // input files. It serves as an additional blob store.
                            (VERSION_STORE_PATH, FileEntryKind::Symlink { target }) => {
                                staged.store_dirs.push(as_path(target).to_owned());
                            }
                            _ => Arc::make_mut(&mut staged.task_inputs).push(entry.clone()),
                        }
                    }
                }
            }
        }
        self.events.push(FetchEvent::Staged { attempt, result: Ok(staged) });
    }

    /// Adds a segment to an attempt's stdin. A single-use blob is read from its own file.
    fn add_stdin_segment(&self, mut segment: FileEntry, staged: &mut StagedInputs) {
        if let Some(file) = segment.blob().and_then(|blob| self.single_use_files.get(&blob))
            && let FileEntryKind::File { content, .. } = &mut segment.kind
        {
            *content = ContentSource::LocalRange { path: file.path.as_os_str().as_bytes().to_vec(), offset: 0 };
            // The time is that of the manager's file, so it must not be checked.
            segment.mtime_ns = 0;
            staged.single_use_files.push(Arc::clone(file));
        }
        staged.stdin_segments.push(segment);
    }

    fn fail_attempt(&mut self, attempt: AttemptId, outcome: AttemptOutcome) {
        self.waiting_attempts.remove(&attempt);
        self.events.push(FetchEvent::Staged { attempt, result: Err(outcome) });
    }

    /// Opens a store in the next usable candidate directory. Returns false if none remains.
    fn open_next_store(&mut self) -> bool {
        while let Some(dir) = self.candidate_dirs.pop_front() {
            match BlobStore::open(dir.clone(), self.max_store_bytes) {
                Ok(store) => {
                    self.stores.push(store);
                    return true;
                }
                Err(error) => self.store_errors.push(format_store_error(&dir, &error)),
            }
        }
        false
    }

    /// Handles a failure to write `blob` by switching to the next store and restarting all active downloads. If no
    /// other store is usable, fails the download of `blob`.
    fn switch_store(&mut self, blob: BlobId, error: &io::Error) {
        let error_count = self.store_errors.len();
        self.store_errors.extend(self.stores.last().map(|store| format_store_error(&store.dir, error)));
        if !self.open_next_store() {
            let outcome = self.storage_failure_outcome();
            // Forget the error, because the current store may have space again for the next blob.
            self.store_errors.truncate(error_count);
            return self.fail_download(blob, &outcome);
        }
        self.request_queue = self.downloads.keys().copied().collect();
        for download in self.downloads.values_mut() {
            *download = BlobDownload::new(self.next_stream_id, download.total_bytes);
        }
    }

    fn storage_failure_outcome(&self) -> AttemptOutcome {
        AttemptOutcome::host_degraded(format!(
            "cannot store files on {}: {}",
            self.host_name,
            self.store_errors.join("; ")
        ))
    }

    fn on_chunk_data(&mut self, stream_id: u64, data: &[u8]) {
        let Some(request) = self.in_flight.get_mut(&stream_id) else { return };
        request.received_bytes += data.len() as u64;
        let blob = request.blob;
        let is_oversized = request.received_bytes > request.requested_bytes;
        let Some(download) = self.downloads.get_mut(&blob).filter(|download| stream_id >= download.first_stream_id)
        else {
            return;
        };
        if is_oversized {
            return self.fail_download(
                blob,
                &AttemptOutcome::failed("input upload failed: received more data than requested"),
            );
        }
        if let Some(Err(error)) = download.partial.as_mut().map(|partial| partial.write(data)) {
            self.switch_store(blob, &error);
        }
    }

    fn on_chunk_finished(&mut self, stream_id: u64, failure: Option<String>) {
        let Some(request) = self.in_flight.remove(&stream_id) else { return };
        self.in_flight_bytes -= request.requested_bytes;
        let blob = request.blob;
        let Some(download) = self.downloads.get_mut(&blob).filter(|download| stream_id >= download.first_stream_id)
        else {
            return;
        };
        if let Some(reason) = failure {
            return self.fail_download(blob, &AttemptOutcome::inputs_changed(reason));
        }
        if request.received_bytes != request.requested_bytes {
            return self.fail_download(
                blob,
                &AttemptOutcome::failed("input upload failed: received less data than requested"),
            );
        }
        download.received_bytes += request.requested_bytes;
        if download.received_bytes == download.total_bytes {
            self.commit_blob(blob);
        }
    }

    fn commit_blob(&mut self, blob: BlobId) {
        let partial = self.downloads.get_mut(&blob).and_then(|download| download.partial.take());
        let (Some(partial), Some(store)) = (partial, self.stores.last_mut()) else { return };
        let result = if blob.is_single_use() {
            self.single_use_files.insert(blob, Arc::new(partial.temp_file));
            Ok(true)
        } else {
            store.commit(partial, |blob| self.ref_counts.contains_key(&blob))
        };
        match result {
            Ok(true) => {
                self.downloads.remove(&blob);
                let completed_sets = self
                    .missing_blobs
                    .extract_if(.., |_, missing| missing.remove(&blob) && missing.is_empty())
                    .collect::<Vec<_>>();
                for (set_id, _) in completed_sets {
                    self.attempts_waiting_for(set_id)
                        .into_iter()
                        .for_each(|attempt| self.report_staged_or_wait(attempt));
                }
            }
            Ok(false) => self.fail_download(blob, &self.hash_mismatch_error(blob).into_outcome(&self.host_name)),
            Err(error) => self.switch_store(blob, &error),
        }
    }

    /// Abandons the download of a blob, and fails all attempts that need it.
    fn fail_download(&mut self, blob: BlobId, outcome: &AttemptOutcome) {
        self.downloads.remove(&blob);
        self.request_queue.retain(|queued| *queued != blob);
        let failed_sets: Vec<_> = self.missing_blobs.extract_if(.., |_, missing| missing.contains(&blob)).collect();
        for (set_id, _) in failed_sets {
            self.file_sets.entry(set_id).or_default().checked_at = None;
            self.attempts_waiting_for(set_id)
                .into_iter()
                .for_each(|attempt| self.fail_attempt(attempt, outcome.clone()));
        }
    }

    /// Returns an error that names an input whose content did not match the hash `blob`.
    fn hash_mismatch_error(&self, blob: BlobId) -> MaterializeError {
        let mut entries = self.file_sets.values().flat_map(|set| set.entries.iter());
        let input = entries.find(|entry| required_blob(entry).is_some_and(|(entry_blob, _)| entry_blob == blob));
        MaterializeError::HashMismatch { path: input.map(|entry| entry.path.clone()).unwrap_or_default() }
    }

    /// Forgets a finished attempt, and abandons the downloads that only this attempt needed.
    fn release(&mut self, attempt: AttemptId) {
        self.attempt_sets.remove(&attempt);
        self.waiting_attempts.remove(&attempt);
        self.missing_blobs.remove(&FileSetId::Attempt(attempt));
        let Some(set) = self.file_sets.remove(&FileSetId::Attempt(attempt)).filter(|set| set.is_ref_counted) else {
            return;
        };
        let download_count = self.downloads.len();
        for blob in set.blobs.into_keys() {
            if let Some(ref_count) = self.ref_counts.get_mut(&blob) {
                *ref_count -= 1;
                if *ref_count == 0 {
                    self.ref_counts.remove(&blob);
                    // No attempt needs this blob anymore. Chunks that still arrive are discarded.
                    self.downloads.remove(&blob);
                    self.single_use_files.remove(&blob);
                }
            }
        }
        if self.downloads.len() < download_count {
            self.request_queue.retain(|queued| self.downloads.contains_key(queued));
        }
    }

    /// Requests chunks of the queued blobs until an in-flight limit is reached.
    fn request_chunks(&mut self) {
        if self.in_flight.len() + MIN_REQUEST_GROUP_CHUNKS > MAX_IN_FLIGHT_CHUNKS {
            return;
        }
        while self.in_flight.len() < MAX_IN_FLIGHT_CHUNKS && self.in_flight_bytes < MAX_IN_FLIGHT_BYTES {
            let (Some(blob), Some(store)) = (self.request_queue.front().copied(), self.stores.last()) else { return };
            let Some(download) = self.downloads.get_mut(&blob) else { return };
            if download.partial.is_none() {
                match store.create_partial(blob) {
                    Ok(partial) => download.partial = Some(partial),
                    // The host is out of file descriptors or memory. Retry after an active download has finished and
                    // closed its file.
                    Err(error) if capacity::is_resource_shortage(&error) && !self.in_flight.is_empty() => return,
                    Err(error) => {
                        self.switch_store(blob, &error);
                        continue;
                    }
                }
            }
            let requested_bytes = (download.total_bytes - download.requested_bytes).min(MAX_BLOB_CHUNK_BYTES);
            let stream_id = self.next_stream_id;
            let offset = download.requested_bytes;
            self.next_stream_id += 1;
            download.requested_bytes += requested_bytes;
            if download.requested_bytes == download.total_bytes {
                self.request_queue.pop_front();
            }
            self.in_flight.insert(stream_id, ChunkRequest { blob, requested_bytes, received_bytes: 0 });
            self.in_flight_bytes += requested_bytes;
            self.events.push(FetchEvent::RequestChunk { stream_id, blob, offset, length_bytes: requested_bytes });
        }
    }
}

impl BlobDownload {
    fn new(first_stream_id: u64, total_bytes: u64) -> Self {
        Self { first_stream_id, total_bytes, requested_bytes: 0, partial: None, received_bytes: 0 }
    }
}

fn format_store_error(dir: &Path, error: &io::Error) -> String {
    format!("{}: {error}", dir.display())
}

impl FileSetState {
    fn extend(&mut self, entries: Vec<FileEntry>) {
        for entry in &entries {
            self.blobs.extend(required_blob(entry));
            // Only an unsafe path is an error. An input symlink may point outside the task directory.
            if self.validation_error.is_none() {
                self.validation_error = entry.validation_error().filter(|_| !is_safe_relative_path(&entry.path));
            }
        }
        Arc::make_mut(&mut self.entries).extend(entries);
    }
}

/// Returns the blob that an entry needs and its size in bytes. Returns `None` if there is nothing to download, as for
/// an empty file.
fn required_blob(entry: &FileEntry) -> Option<(BlobId, u64)> {
    match entry.kind {
        FileEntryKind::File { size_bytes: size_bytes @ 1.., content: ContentSource::Blob(blob) } => {
            Some((blob, size_bytes))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests;
