//! Downloads missing blobs (file contents, identified by hash) from the manager.
//!
//! An attempt's inputs are described by file sets: one that its job shares, and one of its own. The attempt is *staged*
//! once the blobs of all its sets are in a store on this host.
//!
//! A [`BlobDownloader`] requests the blobs in the order in which attempts need them. A failed download fails only the
//! attempts that need that blob.
//!
//! The blobs of an attempt are pinned until it has copied them. If the disk is short of space, the downloads of an
//! attempt are *postponed* until the attempts before it have done so.
//!
//! A *single-use* blob ([`BlobId::single_use`]) never enters a store. Its file is deleted when its attempt finishes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use titan_blobs::download::{BlobDownloader, DownloadError, DownloadEvent};
use titan_blobs::partial::TempBlobFile;
use titan_blobs::pins::BlobPin;
use titan_blobs::store::open_blob;
use titan_fs::as_path;
use titan_proto::codec;
use titan_proto::command::{STDIN_CHUNK_PATH, VERSION_STORE_PATH};
use titan_proto::files::{
    BlobId, ContentSource, FileEntry, FileEntryKind, FileListBlob, FileSetId, MAX_BLOB_CHUNK_BYTES,
    is_safe_relative_path,
};
use titan_proto::id::AttemptId;
use titan_proto::message::AttemptOutcome;

use super::eviction::{CacheEvictor, DownloadReclaimer, has_room_to_cache};
use super::materialize::MaterializeError;
use super::messages::{FetchCommand, FetchEvent, StagedInputs};
use super::spare_dirs::SpareDirs;

/// How long a check that a file set's blobs are stored remains valid, per blob in the set. Rechecking is necessary only
/// because the user may delete a store.
const RECHECK_INTERVAL_PER_BLOB: Duration = Duration::from_millis(1);

/// An attempt whose own inputs are smaller is never postponed.
const MIN_POSTPONED_BYTES: u64 = 64 << 10;
/// Maximum time that an attempt is postponed. The attempts before it may be waiting for it, if it is a service's.
const MAX_POSTPONEMENT: Duration = Duration::from_secs(60);

/// Tracks the file sets that attempts need, and downloads their missing blobs.
#[derive(Default)]
pub struct BlobFetcher {
    host_name: String,
    /// Holds a reference to each blob of each file set. A job's file set holds its references until the agent exits.
    downloader: BlobDownloader,
    file_sets: BTreeMap<FileSetId, FileSetState>,
    /// The file sets of each unfinished attempt.
    attempt_sets: BTreeMap<AttemptId, Vec<FileSetId>>,
    /// The pins of each attempt that is not staged yet.
    pins: BTreeMap<AttemptId, BTreeMap<FileSetId, Arc<BlobPin>>>,
    /// The attempts whose downloads have not started, each with the time of its arrival.
    postponed_attempts: VecDeque<(AttemptId, Instant)>,
    /// The attempts that are waiting for downloads.
    waiting_attempts: BTreeSet<AttemptId>,
    /// The blobs that each incomplete file set is waiting for.
    missing_blobs: BTreeMap<FileSetId, BTreeSet<BlobId>>,
    /// The files of the single-use blobs that have been downloaded.
    single_use_files: BTreeMap<BlobId, Arc<TempBlobFile>>,
    pub(super) spare_dirs: Arc<SpareDirs>,
    /// The events to return from the current call to [`Self::handle`].
    events: Vec<FetchEvent>,
}

/// The entries of a file set and the blobs that they need. Many attempts may share a set, so its blobs are listed once,
/// as the entries arrive.
#[derive(Debug, Default)]
struct FileSetState {
    entries: Arc<Vec<FileEntry>>,
    /// The blob that holds the entries, until they have been read from it.
    unread_list: Option<FileListBlob>,
    /// The required blobs, each with its size in bytes and the index of an entry that has it.
    blobs: BTreeMap<BlobId, (u64, usize)>,
    /// Set if an entry has an unsafe path. Every attempt that needs this set fails with this message.
    validation_error: Option<String>,
    /// Whether the set holds references to its blobs.
    is_ref_counted: bool,
    /// The pin of the blobs, while any attempt holds it.
    pin: Weak<BlobPin>,
    /// When the stores were last checked for the blobs.
    checked_at: Option<Instant>,
    /// Number of stores at that check.
    checked_store_count: usize,
}

impl BlobFetcher {
    /// Creates a fetcher that stores blobs in the first usable one of the `candidate_dirs`. Each store is limited to
    /// `max_store_bytes`.
    pub fn new(host_name: String, candidate_dirs: Vec<PathBuf>, max_store_bytes: u64) -> Self {
        let downloader = BlobDownloader::new(candidate_dirs, max_store_bytes, MAX_BLOB_CHUNK_BYTES);
        Self { host_name, downloader, ..Self::default() }
    }

    /// Makes downloads evict the host's caches if the disk is full.
    pub(super) fn set_evictor(&mut self, evictor: Arc<CacheEvictor>) {
        self.downloader.set_reclaimer(DownloadReclaimer::new(evictor));
    }

    /// Returns true if [`FetchCommand::Idle`] may have an effect.
    pub(super) fn has_pending_work(&self) -> bool {
        self.remaining_bytes() > 0 || !self.postponed_attempts.is_empty()
    }

    /// Returns the number of bytes that the unfinished downloads still lack.
    pub(super) fn remaining_bytes(&self) -> u64 {
        self.downloader.remaining_bytes()
    }

    /// Returns the number of bytes that downloads have written so far.
    pub(super) fn written_bytes(&self) -> u64 {
        self.downloader.written_bytes()
    }

    /// Handles a command and returns the resulting events.
    pub fn handle(&mut self, command: FetchCommand) -> Vec<FetchEvent> {
        match command {
            FetchCommand::AddEntries { set, entries } => self.file_sets.entry(set).or_default().extend(entries),
            FetchCommand::SetList { set, list } => {
                self.downloader.retain(list.blob);
                self.file_sets.entry(set).or_default().unread_list = Some(list);
            }
            FetchCommand::Stage { attempt, sets } => {
                for set_id in &sets {
                    self.pin_set(*set_id, attempt);
                }
                self.attempt_sets.insert(attempt, sets);
                self.postponed_attempts.push_back((attempt, Instant::now()));
                self.stage_postponed();
            }
            FetchCommand::ChunkData { stream_id, data } => self.downloader.on_data(stream_id, &data),
            FetchCommand::ChunkFinished { stream_id, failure } => self.downloader.on_reply_finished(stream_id, failure),
            FetchCommand::Release { attempt } => {
                self.release(attempt);
                self.stage_postponed();
            }
            FetchCommand::Delete(path) => self.spare_dirs.remove_tree(&path),
            FetchCommand::Idle => {
                self.downloader.release_partial_files();
                self.stage_postponed();
            }
        }
        loop {
            let mut has_finished_download = false;
            for event in self.downloader.poll() {
                has_finished_download |= matches!(event, DownloadEvent::Finished { .. });
                match event {
                    DownloadEvent::Request(request) => self.events.push(FetchEvent::Request(request)),
                    DownloadEvent::Finished { blob, result: Ok(file) } => self.on_downloaded(blob, file),
                    DownloadEvent::Finished { blob, result: Err(error) } => self.on_download_failed(blob, error),
                }
            }
            // If that was the list of a file set, its files have to be requested.
            if !has_finished_download {
                return std::mem::take(&mut self.events);
            }
        }
    }

    /// Pins the blobs of a file set, or the blob that lists them, for an attempt.
    fn pin_set(&mut self, set_id: FileSetId, attempt: AttemptId) {
        let Some(set) = self.file_sets.get_mut(&set_id) else { return };
        let pin = set.pin.upgrade().unwrap_or_else(|| {
            // Without a pin, blobs may have been evicted since the last check.
            set.checked_at = None;
            let list_blob = set.unread_list.as_ref().map(|list| list.blob);
            Arc::new(self.downloader.pin(set.blobs.keys().copied().chain(list_blob)))
        });
        set.pin = Arc::downgrade(&pin);
        self.pins.entry(attempt).or_default().insert(set_id, pin);
    }

    /// Stages the postponed attempts in order, up to one that must still wait.
    fn stage_postponed(&mut self) {
        while let Some(&(attempt, arrived_at)) = self.postponed_attempts.front() {
            if self.must_wait_for_space(attempt) && arrived_at.elapsed() < MAX_POSTPONEMENT {
                return;
            }
            self.postponed_attempts.pop_front();
            self.stage(attempt);
        }
    }

    /// Returns true if an attempt's own inputs would take space that tasks may need, while an earlier attempt has yet
    /// to copy its own.
    fn must_wait_for_space(&self, attempt: AttemptId) -> bool {
        let Some(set) = self.file_sets.get(&FileSetId::Attempt(attempt)) else { return false };
        let input_bytes: u64 = set.blobs.values().map(|(size_bytes, _)| size_bytes).sum();
        let awaits_copy = |(set_id, set): (&FileSetId, &FileSetState)| {
            matches!(set_id, FileSetId::Attempt(_)) && set.is_ref_counted && set.pin.strong_count() > 0
        };
        let lacks_room = |dir: &PathBuf| !has_room_to_cache(dir, self.remaining_bytes() + input_bytes);
        input_bytes >= MIN_POSTPONED_BYTES
            && self.downloader.store_dirs().last().is_some_and(lacks_room)
            && self.file_sets.iter().any(awaits_copy)
    }

    /// Starts downloading the missing blobs of an attempt. Reports the result immediately if there is nothing to wait
    /// for.
    fn stage(&mut self, attempt: AttemptId) {
        match self.attempt_sets[&attempt].clone().into_iter().try_for_each(|set_id| self.prepare_set(set_id)) {
            Ok(()) => self.report_staged_or_wait(attempt),
            Err(outcome) => self.fail_attempt(attempt, outcome),
        }
    }

    fn prepare_set(&mut self, set_id: FileSetId) -> Result<(), AttemptOutcome> {
        self.read_or_queue_list(set_id).map_err(|error| self.storage_failure(&error))?;
        match self.file_sets.get(&set_id).and_then(|set| set.validation_error.as_ref()) {
            Some(error) => Err(AttemptOutcome::failed(error)),
            None => self.queue_missing_blobs(set_id).map_err(|error| self.storage_failure(&error)),
        }
    }

    /// Reads the entries of a set that is defined by a blob, or starts downloading that blob.
    fn read_or_queue_list(&mut self, set_id: FileSetId) -> io::Result<()> {
        let Some(set) = self.file_sets.get_mut(&set_id) else { return Ok(()) };
        let Some(FileListBlob { blob, size_bytes, ref name }) = set.unread_list else { return Ok(()) };
        if !self.downloader.find_missing(vec![(blob, size_bytes)]).map_err(io::Error::other)?.is_empty() {
            self.downloader.start(blob, size_bytes, name);
            self.missing_blobs.entry(set_id).or_default().insert(blob);
            return Ok(());
        }
        let mut encoded = Vec::new();
        open_blob(&self.downloader.store_dirs(), blob)?.read_to_end(&mut encoded)?;
        set.extend(codec::decode_large(&encoded).map_err(io::Error::other)?);
        set.unread_list = None;
        // Replace the pins of the list with a pin of its blobs.
        let pin = Arc::new(self.downloader.pin(set.blobs.keys().copied()));
        set.pin = Arc::downgrade(&pin);
        for attempt_pin in self.pins.values_mut().filter_map(|pins| pins.get_mut(&set_id)) {
            *attempt_pin = Arc::clone(&pin);
        }
        self.missing_blobs.remove(&set_id);
        self.downloader.release(blob);
        Ok(())
    }

    /// Queues downloads for the missing blobs of a file set. The larger the set, the less often the stores are
    /// rechecked for it, so the average cost per attempt does not grow with the size of a job's set.
    fn queue_missing_blobs(&mut self, set_id: FileSetId) -> Result<(), DownloadError> {
        let is_recently_checked = |set: &FileSetState| {
            set.checked_at
                .is_some_and(|checked_at| checked_at.elapsed() < RECHECK_INTERVAL_PER_BLOB * set.blobs.len() as u32)
        };
        if self.missing_blobs.contains_key(&set_id)
            || self.file_sets.get(&set_id).is_none_or(|set| set.blobs.is_empty() || is_recently_checked(set))
        {
            return Ok(());
        }
        let set = self.file_sets.get_mut(&set_id).expect("the file set was found above");
        if !std::mem::replace(&mut set.is_ref_counted, true) {
            for blob in set.blobs.keys() {
                self.downloader.retain(*blob);
            }
        }
        let needed_blobs = set.blobs.iter().filter(|(blob, _)| !self.single_use_files.contains_key(blob));
        let required_blobs = needed_blobs.map(|(blob, (size_bytes, _))| (*blob, *size_bytes)).collect();
        for (blob, size_bytes) in self.downloader.find_missing(required_blobs)? {
            let path = &set.entries[set.blobs[&blob].1].path[..];
            // All chunks of stdin have the same path, but are not versions of each other.
            self.downloader.start(blob, size_bytes, if path == STDIN_CHUNK_PATH { &[] } else { path });
            self.missing_blobs.entry(set_id).or_default().insert(blob);
        }
        set.checked_at = Some(Instant::now());
        set.checked_store_count = self.downloader.store_dirs().len();
        Ok(())
    }

    /// Returns the waiting attempts that need a file set.
    fn attempts_waiting_for(&self, set_id: FileSetId) -> Vec<AttemptId> {
        match set_id {
            FileSetId::Attempt(attempt) => {
                if self.waiting_attempts.contains(&attempt) {
                    vec![attempt]
                } else {
                    Vec::new()
                }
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
        let mut staged = StagedInputs { store_dirs: self.downloader.store_dirs(), ..StagedInputs::default() };
        let mut pins = self.pins.remove(&attempt).unwrap_or_default();
        for (set_id, set) in set_ids.iter().filter_map(|set_id| Some((set_id, self.file_sets.get(set_id)?))) {
            match set_id {
                FileSetId::Job(_) => {
                    staged.shared_inputs = Some(Arc::clone(&set.entries));
                    staged.shared_pin = pins.remove(set_id);
                }
                FileSetId::Attempt(_) => {
                    staged.task_pin = pins.remove(set_id);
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

    fn storage_failure(&self, error: &dyn std::error::Error) -> AttemptOutcome {
        let note = super::retained::full_disk_note();
        AttemptOutcome::host_degraded(format!("cannot store files on {}: {error}{note}", self.host_name))
    }

    fn on_downloaded(&mut self, blob: BlobId, single_use_file: Option<TempBlobFile>) {
        self.single_use_files.extend(single_use_file.map(|file| (blob, Arc::new(file))));
        let mut completed_sets = Vec::new();
        for (set_id, missing) in &mut self.missing_blobs {
            let was_missing = missing.remove(&blob);
            if was_missing && missing.is_empty() {
                completed_sets.push(*set_id);
            }
        }
        for set_id in &completed_sets {
            self.missing_blobs.remove(set_id);
        }
        for set_id in completed_sets {
            // A store is replaced after an error, for example because the user has deleted it with the set's other blobs.
            let store_count = self.downloader.store_dirs().len();
            let result = match self.file_sets.get_mut(&set_id) {
                Some(set) if set.checked_at.is_none() || set.checked_store_count != store_count => {
                    set.checked_at = None;
                    self.prepare_set(set_id)
                }
                _ => Ok(()),
            };
            for attempt in self.attempts_waiting_for(set_id) {
                match &result {
                    Ok(()) => self.report_staged_or_wait(attempt),
                    Err(outcome) => self.fail_attempt(attempt, outcome.clone()),
                }
            }
        }
    }

    /// Fails all attempts that need a blob.
    fn on_download_failed(&mut self, blob: BlobId, error: DownloadError) {
        let outcome = match error {
            DownloadError::Storage(_) => self.storage_failure(&error),
            DownloadError::Unavailable(reason) => AttemptOutcome::inputs_changed(reason),
            DownloadError::InvalidReply => AttemptOutcome::failed(format!("input upload failed: {error}")),
            DownloadError::HashMismatch => self.hash_mismatch_error(blob).into_outcome(&self.host_name),
        };
        let failed_sets: Vec<_> = self.missing_blobs.extract_if(.., |_, missing| missing.contains(&blob)).collect();
        for (set_id, _) in failed_sets {
            self.file_sets.entry(set_id).or_default().checked_at = None;
            for attempt in self.attempts_waiting_for(set_id) {
                self.fail_attempt(attempt, outcome.clone());
            }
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
        self.pins.remove(&attempt);
        self.postponed_attempts.retain(|(postponed, _)| *postponed != attempt);
        self.waiting_attempts.remove(&attempt);
        self.missing_blobs.remove(&FileSetId::Attempt(attempt));
        let Some(set) = self.file_sets.remove(&FileSetId::Attempt(attempt)) else { return };
        let mut blobs: Vec<BlobId> = if set.is_ref_counted { set.blobs.into_keys().collect() } else { Vec::new() };
        blobs.extend(set.unread_list.map(|list| list.blob));
        for blob in blobs {
            if self.downloader.release(blob) {
                self.single_use_files.remove(&blob);
            }
        }
    }
}

impl FileSetState {
    fn extend(&mut self, entries: Vec<FileEntry>) {
        for (index, entry) in (self.entries.len()..).zip(&entries) {
            self.blobs.extend(required_blob(entry).map(|(blob, size_bytes)| (blob, (size_bytes, index))));
            // Only an unsafe path is an error. An input symlink may point outside the task directory.
            if self.validation_error.is_none()
                && let Some(error) = entry.validation_error()
                && !is_safe_relative_path(&entry.path)
            {
                self.validation_error = Some(error);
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
