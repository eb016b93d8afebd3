//! The directory of one batch, including its journal and its [`Spool`] of task results. Once the batch has started, the
//! directory outlives the process.
//!
//! This file creates a directory and names its contents. [`resume`] reopens one, and [`exit`] records how a run ended.

mod exit;
mod resume;
#[cfg(test)]
mod tests;

use std::fs::{self, DirBuilder, File};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use titan_fs::temp_files::TempFileRegistry;
use titan_fs::{create_private_dir_all, error_with_path};
use titan_manager::journal::{BootId, JournalEntry};
use titan_proto::id::BatchId;
use titan_spec::batch::ValueLists;
use titan_system::System;

use crate::journal::{BatchJournal, RecoveryScope};
use crate::lock::{ExclusiveLock, lock_batch};
use crate::progress::BatchProgress;
use crate::saved_pipe::SavedPipe;
use crate::specification::{self, BatchHeader, BatchSpecification};
use crate::spool::{SPOOL_DIR, Spool, batch_spool};
use crate::{StoredBatch, mailbox, values};
pub use resume::OpenedBatch;

/// Subdirectory that holds a snapshot of the input files that tasks share.
pub const SNAPSHOT_DIR: &str = "snapshot";
/// Subdirectory that holds results whose output files could not all be moved to their destinations, one file per task.
pub const UNDELIVERED_DIR: &str = "undelivered";
/// Subdirectory that holds backups of local files that a task overwrote without having received them as input.
pub const REPLACED_DIR: &str = "replaced";
/// Subdirectory that tracks `titan fetch`. For each download directory, a file lists the attempts that were fetched
/// into it.
pub const FETCHED_DIR: &str = "fetched";
/// File that lists the tasks of a finished batch whose files have not been fetched.
pub(crate) const UNFETCHED_FILE: &str = "unfetched.json";
/// File with the hashes of the environment variables that the batch started with.
pub const ENVIRONMENT_FILE: &str = "environment.json";
/// Marker file of a cancelled batch whose spool still has unprinted results.
pub(crate) const UNPRINTED_MARKER: &str = "unprinted";
/// Marker file of a batch whose job log a later batch has continued.
pub(crate) const CONTINUED_MARKER: &str = "continued";

/// An open batch directory. Holds the directory's lock until dropped.
#[derive(Debug)]
pub struct BatchDir {
    id: BatchId,
    path: PathBuf,
    system: Arc<dyn System>,
    temp_files: TempFileRegistry,
    journal: BatchJournal,
    spool: Spool,
    /// The pipe that supplies the batch's values, if any.
    saved_pipe: OnceLock<SavedPipe>,
    /// See [`Self::secret`].
    secret: u64,
    /// Set once the batch has started. While it is unset, the directory is removed on drop.
    keep_on_drop: AtomicBool,
    /// Declared last, so that the lock is released after the journal is closed.
    _lock: ExclusiveLock,
}

impl BatchDir {
    /// Creates and locks a new batch directory in `store_dir`.
    pub(crate) fn create(
        system: &Arc<dyn System>,
        store_dir: &Path,
        specification: &BatchSpecification,
    ) -> io::Result<Self> {
        Self::create_with(system, store_dir, specification.secret, |path| {
            specification.write(path)?;
            mailbox::create(path)?;
            BatchJournal::open(system, path, |_, _| ()).map_err(io::Error::other)
        })
    }

    /// Creates a directory without a specification or journal. It is removed on drop or, if the process is killed, when
    /// the next batch starts.
    pub(crate) fn create_ephemeral(system: &Arc<dyn System>, store_dir: &Path, secret: u64) -> io::Result<Self> {
        Self::create_with(system, store_dir, secret, |_| Ok(BatchJournal::disabled()))
    }

    fn create_with(
        system: &Arc<dyn System>,
        store_dir: &Path,
        secret: u64,
        open_journal: impl FnOnce(&Path) -> io::Result<BatchJournal>,
    ) -> io::Result<Self> {
        let (id, path) = create_unique_dir(store_dir).map_err(|error| error_with_path(store_dir, &error))?;
        let result =
            lock_new_dir(&path).and_then(|lock| Self::new(system, id, &path, secret, open_journal(&path)?, lock));
        if result.is_err() {
            // The original error is the one to report.
            let _ = fs::remove_dir_all(&path);
        }
        result
    }

    /// Creates a working directory for a manager whose journal is stored elsewhere. It is removed on drop.
    pub fn create_scratch(
        system: &Arc<dyn System>,
        id: BatchId,
        path: &Path,
        secret: u64,
        journal: BatchJournal,
    ) -> io::Result<Self> {
        create_private_dir_all(&path.join(SPOOL_DIR))?;
        Self::new(system, id, path, secret, journal, lock_new_dir(path)?)
    }

    fn new(
        system: &Arc<dyn System>,
        id: BatchId,
        path: &Path,
        secret: u64,
        journal: BatchJournal,
        lock: ExclusiveLock,
    ) -> io::Result<Self> {
        Ok(Self {
            id,
            path: path.to_owned(),
            system: Arc::clone(system),
            temp_files: TempFileRegistry::new(path)?,
            journal,
            spool: batch_spool(path),
            saved_pipe: OnceLock::new(),
            secret,
            keep_on_drop: AtomicBool::new(false),
            _lock: lock,
        })
    }

    pub fn id(&self) -> &BatchId {
        &self.id
    }

    /// Returns the random number from which the batch's tokens and keys are derived. It stays the same when the batch
    /// is resumed.
    pub fn secret(&self) -> u64 {
        self.secret
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the batch as [`crate::BatchStore::list`] would report it.
    pub fn to_stored(&self) -> StoredBatch {
        let (created_at, header) = BatchHeader::read(&self.path).unwrap_or((SystemTime::UNIX_EPOCH, None));
        StoredBatch { id: self.id.clone(), path: self.path.clone(), created_at, header }
    }

    pub fn spool(&self) -> Spool {
        self.spool.clone()
    }

    pub fn journal(&self) -> &BatchJournal {
        &self.journal
    }

    pub fn system(&self) -> &Arc<dyn System> {
        &self.system
    }

    /// Returns the boot ID to record in the journal. A later manager compares it with its own to detect a reboot, which
    /// may have lost entries that were written but not synced.
    pub fn boot_id(&self) -> BootId {
        match self.journal.recovery_scope() {
            RecoveryScope::SameMachine => self.system.boot_id().into(),
            RecoveryScope::AnyReplica { .. } => BootId::Replicated,
        }
    }

    pub fn temp_files(&self) -> TempFileRegistry {
        self.temp_files.clone()
    }

    /// Starts saving the piped input, which supplies the batch's values, to this directory.
    pub fn attach_pipe(&self, saved_pipe: SavedPipe) -> io::Result<()> {
        saved_pipe.save_to(&self.path)?;
        self.saved_pipe.get_or_init(|| saved_pipe);
        Ok(())
    }

    /// Reopens the piped input that a previous process saved, if one of the sources in `lists` is a pipe. `more_input`
    /// is appended to the saved input.
    pub fn reopen_pipe(&self, lists: &ValueLists, more_input: Option<File>) -> io::Result<()> {
        let Some(name) = lists.pipe_name() else { return Ok(()) };
        if !SavedPipe::exists(&self.path) {
            return Ok(());
        }
        self.attach_pipe(SavedPipe::reopen(name, values::pipe_framing(lists), &self.path, more_input)?)
    }

    /// Returns the pipe that supplies the batch's values, if any.
    pub fn saved_pipe(&self) -> Option<&SavedPipe> {
        self.saved_pipe.get()
    }

    /// Commits a manager's first journal entry. From then on, the directory is no longer removed on drop, provided that
    /// it has a specification from which the batch can be resumed.
    pub async fn record_start(&self, start_entry: JournalEntry) -> io::Result<()> {
        // A cancelled batch runs only to print its results, so it stays cancelled however this run ends.
        if !self.path.join(UNPRINTED_MARKER).exists() {
            crate::end_marker::remove(&self.path);
        }
        self.spool.create_dir()?;
        self.journal.append([start_entry], None);
        self.journal.commit().await?;
        self.keep_on_drop.store(self.path.join(specification::SPECIFICATION_FILE).exists(), Ordering::Relaxed);
        Ok(())
    }

    /// Records that the rest of a detached batch's log is lost, so that the next manager relies on its agents instead.
    pub fn record_lost_entries(&self) -> io::Result<()> {
        self.journal.append_and_flush([JournalEntry::EntriesLost], None);
        self.journal.sync()
    }

    /// Marks the directory for removal on drop. Used for a new batch that was rejected before any task started.
    pub fn discard(&self) {
        self.keep_on_drop.store(false, Ordering::Relaxed);
    }

    /// Keeps the directory on drop, even if the batch has not started.
    pub fn keep(&self) {
        self.keep_on_drop.store(true, Ordering::Relaxed);
    }
}

impl Drop for BatchDir {
    fn drop(&mut self) {
        self.temp_files.remove_all();
        if !self.keep_on_drop.load(Ordering::Relaxed) {
            let _ = fs::remove_dir_all(&self.path);
        }
        // Signal to other processes that the batch is no longer running.
        BatchProgress::remove(&self.path);
        mailbox::remove(&self.path);
    }
}

fn lock_new_dir(path: &Path) -> io::Result<ExclusiveLock> {
    lock_batch(path)?.map_err(|holder| error_with_path(path, &io::Error::other(holder.to_string())))
}

/// Checks that `path` is a directory owned by the current user. Symlinks and other users' directories are untrusted.
pub(crate) fn check_owned_dir(path: &Path) -> io::Result<()> {
    let metadata = fs::symlink_metadata(path)?;
    let message = if !metadata.is_dir() {
        "is not a directory"
    } else if metadata.uid() != rustix::process::geteuid().as_raw() {
        "is owned by another user"
    } else {
        return Ok(());
    };
    Err(error_with_path(path, &io::Error::other(message)))
}

fn create_unique_dir(store_dir: &Path) -> io::Result<(BatchId, PathBuf)> {
    loop {
        let id = BatchId::from_random(RandomState::new().hash_one(std::process::id()));
        let path = store_dir.join(id.as_str());
        match DirBuilder::new().mode(0o700).create(&path) {
            Ok(()) => return Ok((id, path)),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Err(error) => return Err(error),
        }
    }
}
