//! The local batch store. Each batch has a directory from which it can be resumed.
//!
//! # Modules
//! - This file: the directory that holds all batches, and batch lookup.
//! - [`dir`]: one batch's directory; [`lock`]: its locks.
//! - [`specification`]: the batch as submitted; [`journal`]: the log of its execution.
//! - [`spool`]: task results that still have to be printed or saved, and the output that `titan logs` shows.
//! - [`cursors`]: how much of each result has been printed.
//! - [`service_logs`]: the output of service replicas.
//! - [`checkpoints`]: the latest checkpoint of each task.
//! - [`retained_files`]: task files that are still on the hosts.
//! - [`owner`]: who runs a batch; [`detached`]: the hosts that run a detached batch.
//! - [`request`]: requests to a batch's owner; [`mailbox`]: their delivery to a local owner.
//! - [`shutdown`]: reasons to stop a batch early.
//! - [`progress`]: a running batch's progress; [`end_marker`]: a finished batch's outcome; [`view`]: reads either.
//! - [`job_progress`]: the part of that progress that describes each job.
//! - [`history`]: the tasks and attempts of a batch, as users see them; [`naming`]: the ids of tasks.
//! - [`failures`]: groups of tasks that did not complete for the same reason.
//! - [`hints`]: the command lines that messages suggest.
//! - [`traffic`]: bytes exchanged with each host; [`host_status`]: the states of a host.
//! - [`transfer_progress`]: the bytes, rate and remaining time of a transfer.
//! - [`json`]: the JSON Lines form in which commands print all of these.
//! - [`incremental_sync`]: files with incremental writeback; [`disk_share`]: limits that depend on the free space.
//! - [`saved_pipe`]: piped input, saved to disk; [`values`]: reads a job's values from its sources.
//! - [`task_count`]: the number of tasks, before all values are read; [`job_durations`]: how long they took.
//! - [`versions`]: earlier versions of project files that tasks may still need; [`hash`]: content hashes.
//! - [`saved_output`]: the output of a detached batch; [`unfetched`]: what `titan fetch` has yet to download.
//! - [`known_hosts`]: the hosts with which a batch was resumed.
//! - [`removal`]: which batches may be removed; `prune`: removes old ones.
//!
//! # Ownership
//! A running batch has one active manager, either in the process that holds the batch directory's lock or on the Raft
//! leader. A local owner receives requests as files, because a socket would not work between login nodes that share the
//! directory.
//!
//! # The journal
//! The journal's entries are stored in a `BatchLog`. It has three implementations, chosen when the batch is opened: a
//! no-op log (for `titan explore`, where a sync takes longer than rendering a tile), a local write-ahead log, and a
//! replicated log. Appending never blocks; it returns a log position, and the caller can wait until that is committed.
//!
//! - A busy log, local or replicated, delays each sync by 10 ms to cover more entries.
//! - A result is synced before the entry that refers to it. `titan run` skips that sync for tasks that took less than a
//!   second, because they can be recomputed.
//! - With a local log, an attempt can start before its entry is synced. The manager's epoch, which is part of each
//!   attempt ID, is synced first, so the next manager recognizes an attempt that has no entry as stale. With Raft, an
//!   attempt starts only after its entry is committed.
//! - Output files stay in the spool until the journal records that they were moved to their destinations, so a crash
//!   cannot mix the files of two attempts.
//! - A job's task count becomes final only after all its values have been read, so a job with truncated input never
//!   counts as completed.
//!
//! # Formats
//! A batch is stored as JSON instead of as command-line arguments, so that options can change between releases. New
//! fields have defaults. On resume, tasks are regenerated from the JSON and checked against a hash in the journal.
//!
//! The current batch format is 7. The CLI converts batches in format 1, and [`specification`] migrates format 2.
//! Formats 4 to 6 each add kinds of journal entries. A Raft leader omits those entries for a batch of an earlier
//! format, because the other replicas may not understand them.

#![forbid(unsafe_code)]
#![expect(missing_docs, reason = "internal crate: self-explanatory items are not documented")]
#![expect(
    rustdoc::private_intra_doc_links,
    reason = "module overviews link to private files, which keeps the links checked"
)]

pub mod checkpoints;
pub mod cursors;
pub mod detached;
pub mod dir;
pub mod disk_share;
pub mod end_marker;
pub mod failures;
#[cfg(test)]
mod fuzz;
pub mod hash;
pub mod hints;
pub mod history;
pub mod host_status;
pub mod incremental_sync;
pub mod job_durations;
pub mod job_progress;
pub mod journal;
pub mod json;
pub mod known_hosts;
pub mod lock;
pub mod mailbox;
pub mod naming;
pub mod owner;
pub mod progress;
pub(crate) mod prune;
pub mod removal;
mod repair;
pub mod request;
pub mod retained_files;
pub mod saved_output;
pub mod saved_pipe;
pub mod service_logs;
pub mod shutdown;
pub mod specification;
pub mod spool;
pub mod task_count;
pub mod traffic;
pub mod transfer_progress;
pub mod unfetched;
pub mod values;
pub mod versions;
pub mod view;

use std::collections::HashSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use titan_config::Error;
use titan_config::cluster::StateOptions;
use titan_config::suggest::closest_match;
use titan_config::text::printable;
use titan_fs::{create_private_dir_all, write_private_file};
use titan_manager::journal::BatchKey;
use titan_proto::id::BatchId;
use titan_spec::batch::BatchFileInfo;
use titan_system::{RealSystem, System};

use detached::DetachRecord;
use dir::{BatchDir, OpenedBatch, check_owned_dir};
use lock::open_lock_file;
use owner::BatchOwner;
use specification::{BatchHeader, BatchSpecification, LegacyConverter};

/// Lock file held while batches are created or pruned, so that a new batch is not pruned before it is locked.
const STORE_LOCK_FILE: &str = ".lock";

/// Lock file held from the check for overlapping runs of a batch file until the new batch is locked.
const START_LOCK_FILE: &str = ".start-lock";

/// The directory that holds all batches.
#[derive(Debug, Clone)]
pub struct BatchStore {
    dir: PathBuf,
    system: Arc<dyn System>,
    /// Called before an expired batch is removed.
    before_removal: fn(&StoredBatch),
}

/// A batch in the store. Unlike [`BatchDir`], this does not hold the batch's lock.
#[derive(Debug, Clone)]
pub struct StoredBatch {
    pub id: BatchId,
    pub path: PathBuf,
    /// When the batch was created. Only used for sorting.
    pub created_at: SystemTime,
    /// A short description of the batch, or `None` if it is unreadable.
    pub header: Option<BatchHeader>,
}

impl BatchStore {
    /// Returns the store in `custom_dir` if given, or else the user's default store.
    pub fn locate(custom_dir: Option<&Path>) -> Result<Self, Error> {
        if let Some(dir) = custom_dir {
            let absolute_dir = std::path::absolute(dir);
            let to_error = |error| Error::usage(format!("--batch-dir {}: {error}", dir.display()));
            return absolute_dir.map(|dir| Self::new(&dir)).map_err(to_error);
        }
        let state_dir = titan_platform::directories::state().ok_or_else(|| {
            let hint = "set HOME or XDG_STATE_HOME to a directory that you own";
            Error::local("cannot determine the state directory").with_hint(hint)
        })?;
        Ok(Self::new(&state_dir.join("titan").join("batches")))
    }

    /// Like [`BatchStore::locate`], but fails if `custom_dir` does not exist.
    pub fn locate_existing(custom_dir: Option<&Path>) -> Result<Self, Error> {
        if let Some(dir) = custom_dir.filter(|dir| !dir.is_dir()) {
            let message = format!("--batch-dir {}: no such directory", dir.display());
            return Err(Error::usage(message));
        }
        Self::locate(custom_dir)
    }

    pub fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), system: Arc::new(RealSystem), before_removal: |_| () }
    }

    /// Replaces the [`System`] implementation for all batches that this store opens.
    #[must_use]
    pub fn with_system(self, system: Arc<dyn System>) -> Self {
        Self { system, ..self }
    }

    /// Sets the function that saves what must outlive a batch, before the batch is pruned.
    #[must_use]
    pub fn with_removal_hook(self, before_removal: fn(&StoredBatch)) -> Self {
        Self { before_removal, ..self }
    }

    /// Returns the directory for the records of batch files, which outlive the batches.
    pub fn records_dir(&self) -> PathBuf {
        if Self::locate(None).is_ok_and(|default| default.dir == self.dir) {
            self.dir.with_file_name("records")
        } else {
            self.dir.join(".records")
        }
    }

    /// Waits until no other process is deciding whether its batch may start, and returns the lock.
    pub fn lock_starts(&self) -> io::Result<fs::File> {
        create_private_dir_all(&self.dir)?;
        let lock = open_lock_file(&self.dir.join(START_LOCK_FILE))?;
        lock.lock().map(|()| lock)
    }

    /// Creates a new batch. Also prunes expired batches and the temporary files of killed processes.
    pub fn create(&self, specification: &BatchSpecification, options: StateOptions) -> Result<BatchDir, Error> {
        self.create_with(options, || BatchDir::create(&self.system, &self.dir, specification))
    }

    /// Creates the directory for a batch that lasts only as long as this process. The batch has no journal, and cannot
    /// be listed or resumed. See [`BatchDir::secret`] for `secret`.
    pub fn create_ephemeral(&self, secret: u64, options: StateOptions) -> Result<BatchDir, Error> {
        self.create_with(options, || BatchDir::create_ephemeral(&self.system, &self.dir, secret))
    }

    /// Like [`Self::create_ephemeral`], but removes no expired batch, so that it does not affect the next run.
    pub fn create_for_dry_run(&self, secret: u64) -> io::Result<BatchDir> {
        create_private_dir_all(&self.dir)?;
        let store_lock = open_lock_file(&self.dir.join(STORE_LOCK_FILE))?;
        store_lock.lock()?;
        BatchDir::create_ephemeral(&self.system, &self.dir, secret)
    }

    fn create_with(
        &self,
        options: StateOptions,
        create_batch_dir: impl FnOnce() -> io::Result<BatchDir>,
    ) -> Result<BatchDir, Error> {
        let create = || {
            create_private_dir_all(&self.dir)?;
            let store_lock = open_lock_file(&self.dir.join(STORE_LOCK_FILE))?;
            store_lock.lock()?;
            prune::prune_batches(self, options);
            create_batch_dir().inspect(|directory| prune::on_batch_created(self, directory.id()))
        };
        create().map_err(|error| {
            let hint_prefix = match error.kind() {
                io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => "free up disk space, set",
                _ => "set",
            };
            let hint = format!("{hint_prefix} XDG_STATE_HOME to a directory that you own, or pass --batch-dir DIR");
            Error::local(format!("cannot create the batch directory: {error}")).with_hint(hint)
        })
    }

    /// Creates the directory for a batch that was started on another machine, keeping its ID. `journal` is that
    /// machine's copy of the journal.
    pub fn adopt(
        &self,
        id: &BatchId,
        specification: &BatchSpecification,
        journal: &[u8],
    ) -> Result<StoredBatch, Error> {
        let path = self.dir.join(id.as_str());
        create_private_dir_all(&path.join(spool::SPOOL_DIR))?;
        specification.write(&path)?;
        write_private_file(&path.join(journal::JOURNAL_FILE), journal)?;
        self.resolve(id.as_str())
    }

    /// Opens a batch to resume it. `convert` upgrades a specification from an older release.
    ///
    /// Fails if the batch is unreadable, detached or in use by another process.
    pub fn open(&self, batch: &StoredBatch, convert: LegacyConverter<'_>) -> Result<OpenedBatch, Error> {
        let opened = self.open_for_transfer(batch, convert)?;
        // Check for a handover (`titan detach`) only now, while holding the batch lock. A handover takes its own lock
        // first and then checks the batch lock, so at least one of the two processes sees the other's lock.
        match lock::handover_holder(&batch.path) {
            Some(holder) => Err(Error::usage(format!("batch {} is being detached by {holder}", batch.id))),
            None if DetachRecord::read(&batch.path).is_some() => {
                let message = format!("cannot resume batch {}: it is detached and managed by its hosts", batch.id);
                Err(Error::usage(message)
                    .with_hint(format!("attach to download its results: {}", batch.command("attach"))))
            }
            None => Ok(opened),
        }
    }

    /// Opens a batch without becoming its manager: to hand it over to its hosts, or to download its results from them.
    pub fn open_for_transfer(&self, batch: &StoredBatch, convert: LegacyConverter<'_>) -> Result<OpenedBatch, Error> {
        BatchDir::open(&self.system, &batch.id, &batch.path, convert)
    }

    /// Returns the command line that runs `subcommand` on this store, including `--batch-dir` if needed.
    pub fn command(&self, subcommand: &str) -> String {
        hints::store_command(&self.dir, subcommand)
    }

    /// Returns all batches, newest first.
    pub fn list(&self) -> Vec<StoredBatch> {
        self.list_except(&HashSet::new())
    }

    /// Like [`Self::list`], but omits the old, completed batches that remain only because they are protected. Use this
    /// when starting a batch, because their number has no limit.
    pub fn list_current(&self) -> Vec<StoredBatch> {
        self.list_except(&prune::read_spared_list(self).lines().collect())
    }

    fn list_except(&self, skipped_ids: &HashSet<&str>) -> Vec<StoredBatch> {
        let mut batches: Vec<StoredBatch> =
            self.batch_dirs(skipped_ids).filter_map(|(id, path)| StoredBatch::read(id, path)).collect();
        batches.sort_by(|a, b| b.created_at.cmp(&a.created_at).then_with(|| a.id.cmp(&b.id)));
        batches
    }

    /// Returns the batch directories that the current user owns. Other users may have write access to the store. They
    /// could plant a directory that lists this user's files as its temporary files, which pruning would then delete.
    fn batch_dirs(&self, skipped_ids: &HashSet<&str>) -> impl Iterator<Item = (BatchId, PathBuf)> {
        let entries = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let batch_dirs = entries.filter_map(|entry| {
            let id = BatchId::parse(entry.file_name().to_str().filter(|name| !skipped_ids.contains(name))?)?;
            Some((id, entry.path()))
        });
        batch_dirs.filter(|(_, path)| check_owned_dir(path).is_ok())
    }

    /// Finds a batch by its ID, its name or a unique ID prefix.
    pub fn resolve(&self, query: &str) -> Result<StoredBatch, Error> {
        let path = self.dir.join(query);
        if let Some(id) = BatchId::parse(query)
            && check_owned_dir(&path).is_ok()
            && let Some(exact_match) = StoredBatch::read(id, path)
        {
            return Ok(exact_match);
        }
        let batches = self.list();
        let prefix_matches: Vec<&StoredBatch> =
            batches.iter().filter(|batch| batch.id.as_str().starts_with(query)).collect();
        let name_matches = || batches.iter().filter(|batch| batch.has_id_or_name(query));
        // Prefer a running batch to a newer one that has finished.
        let best_name_match = || name_matches().find(|batch| batch.is_running()).or_else(|| name_matches().next());
        match (&prefix_matches[..], best_name_match()) {
            (_, Some(batch)) => Ok(batch.clone()),
            ([only_match], None) if !query.is_empty() => Ok((*only_match).clone()),
            ([_, _, ..], None) if !query.is_empty() => {
                let ids: Vec<&str> = prefix_matches.iter().map(|batch| batch.id.as_str()).collect();
                let message = format!("'{}' matches more than one batch: {}", printable(query), ids.join(", "));
                Err(Error::usage(message).with_hint("specify the full batch ID"))
            }
            _ => {
                let names = batches.iter().flat_map(|batch| {
                    let name = batch.header.as_ref().map(|header| header.name.as_str());
                    [Some(batch.id.as_str()), name].into_iter().flatten()
                });
                let suggestion = closest_match(query, names).map(|name| format!("did you mean '{name}'? "));
                let hint =
                    format!("{}to list all batches, run: {}", suggestion.unwrap_or_default(), self.command("batches"));
                Err(Error::usage(format!("batch '{}' not found", printable(query))).with_hint(hint))
            }
        }
    }
}

impl StoredBatch {
    fn read(id: BatchId, path: PathBuf) -> Option<Self> {
        let (created_at, header) = BatchHeader::read(&path)?;
        Some(Self { id, path, created_at, header })
    }

    pub fn key(&self) -> BatchKey {
        BatchKey {
            started_at_ms: self.header.as_ref().map_or(0, |header| header.started_at_ms),
            id: self.id.to_string(),
        }
    }

    /// Returns `true` if `text` is the batch's whole ID or its name.
    pub fn has_id_or_name(&self, text: &str) -> bool {
        self.id.as_str() == text || self.header.as_ref().is_some_and(|header| header.name == text)
    }

    /// Returns `true` if the batch is running, either locally or detached.
    pub fn is_running(&self) -> bool {
        match BatchOwner::detect(&self.path) {
            BatchOwner::Process(_) | BatchOwner::Handover(_) => true,
            BatchOwner::Hosts(_) => {
                DetachRecord::cached_progress(&self.path).is_none_or(|progress| progress.end_marker.is_none())
            }
            BatchOwner::Unowned => false,
        }
    }

    /// Returns a lower limit on the time since a local manager was last active. Such a manager replaces the progress
    /// file every second, which modifies the directory.
    pub fn idle_time(&self) -> Duration {
        removal::age_since(fs::metadata(&self.path).and_then(|metadata| metadata.modified()).ok())
    }

    /// Reads the batch's specification, without taking the batch lock.
    pub fn specification(&self, convert: LegacyConverter<'_>) -> Result<BatchSpecification, Error> {
        BatchSpecification::read(&self.path, convert)
    }

    /// Reads the specification, and includes the hosts that were added later according to the local journal.
    pub fn current_specification(&self, convert: LegacyConverter<'_>) -> Result<BatchSpecification, Error> {
        let mut specification = self.specification(convert)?;
        let mut added_hosts = Vec::new();
        if let Ok(bytes) = fs::read(self.path.join(journal::JOURNAL_FILE)) {
            // Ignore corruption here. It is reported by the callers that need the whole journal.
            let _ = titan_manager::journal::read(&bytes, |entry, _| {
                if let titan_manager::journal::JournalEntry::HostAdded(host) = entry {
                    added_hosts.push(host);
                }
            });
        }
        specification.batch.add_hosts(&added_hosts);
        Ok(specification)
    }

    /// Returns `true` if the batch was cancelled before all of its results were printed. Resuming it prints them
    /// without running any task.
    pub fn has_unprinted_results(&self) -> bool {
        self.path.join(dir::UNPRINTED_MARKER).exists()
    }

    /// Records that a later batch has taken over the remaining tasks, through the job log.
    pub fn mark_continued(&self) -> std::io::Result<()> {
        titan_fs::create_private_file(&self.path.join(dir::CONTINUED_MARKER)).map(drop)
    }

    /// Returns `true` after [`Self::mark_continued`].
    pub fn is_continued(&self) -> bool {
        self.path.join(dir::CONTINUED_MARKER).exists()
    }

    /// Returns `true` if only the program that started the batch can receive its results, so it cannot be resumed.
    pub fn is_embedded(&self) -> bool {
        self.specification(&specification::reject_legacy).is_ok_and(|specification| specification.batch.is_embedded())
    }

    /// Returns the command line that resumes the batch. `options` must be empty or start with a space.
    pub fn resume_command(&self, options: &str) -> String {
        self.command(&format!("resume{options}"))
    }

    /// Returns the command line that runs `subcommand` on this batch, including `--batch-dir` if needed.
    pub fn command(&self, subcommand: &str) -> String {
        hints::batch_command(&self.path, subcommand)
    }

    /// Describes the batch file (the input of `titan batch`) that the batch was created from, if any. `convert`
    /// extracts that information from a specification that an older release wrote.
    pub fn batch_file_info(&self, convert: impl Fn(&[u8]) -> Option<BatchFileInfo>) -> Option<BatchFileInfo> {
        specification::read_batch_file_info(&self.path, convert)
    }
}

pub fn read_json<T: serde::de::DeserializeOwned>(path: &Path) -> Option<T> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

/// Creates a default batch in the store at `store_dir`.
#[cfg(test)]
pub(crate) fn create_test_batch(store_dir: &Path) -> BatchDir {
    BatchStore::new(store_dir).create(&BatchSpecification::default(), StateOptions::default()).unwrap()
}
