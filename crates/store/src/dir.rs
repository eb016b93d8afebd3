//! The directory of one batch, including its journal and its [`Spool`] of task results. Once the batch has started, the
//! directory outlives the process.

use std::fs::{self, DirBuilder, File};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use titan_config::Error;
use titan_fs::temp_files::{TempFileRegistry, remove_stale_temp_files};
use titan_fs::{create_private_dir_all, error_with_path};
use titan_manager::journal::{BootId, JournalEntry, JournalError, RecoveredState};
use titan_manager::{BatchCompletion, FinishReason};
use titan_proto::id::{BatchId, TaskId};
use titan_spec::batch::{Job, ValueLists};
use titan_system::System;

use super::end_marker::{BatchLifecycle, EndMarker};
use super::hints::batch_command;
use super::journal::{BatchJournal, JOURNAL_FAILED_MARKER, RecoveryScope, damage};
use super::lock::{ExclusiveLock, lock_batch};
use super::progress::BatchProgress;
use super::specification::{self, BatchHeader, BatchSpecification, LegacyConverter};
use super::{StoredBatch, mailbox};
use crate::saved_pipe::SavedPipe;
use crate::spool::{SPOOL_DIR, Spool, StoredResultError, batch_spool};
use crate::versions::VersionStore;
use crate::{shutdown, values};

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
pub(super) const UNFETCHED_FILE: &str = "unfetched.json";
/// File with the hashes of the environment variables that the batch started with.
pub const ENVIRONMENT_FILE: &str = "environment.json";
/// Marker file of a cancelled batch whose spool still has unprinted results.
pub(super) const UNPRINTED_MARKER: &str = "unprinted";
/// Marker file of a batch whose job log a later batch has continued.
pub(super) const CONTINUED_MARKER: &str = "continued";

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

/// A batch that was opened for resuming, with the state recovered from its journal.
#[derive(Debug)]
pub struct OpenedBatch {
    pub directory: BatchDir,
    pub specification: BatchSpecification,
    pub recovered: RecoveredState,
}

/// The outcome of a manager's run, as recorded in the batch directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchExit {
    pub completion: BatchCompletion,
    pub exit_code: u8,
    /// Whether the batch has finished permanently, with nothing left to resume.
    pub is_final: bool,
    pub state: BatchLifecycle,
    /// The finish time in Unix milliseconds, if the batch finished earlier while detached. `None` means now.
    pub ended_at_ms: Option<u64>,
}

impl BatchDir {
    /// Creates and locks a new batch directory in `store_dir`.
    pub(super) fn create(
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
    pub(super) fn create_ephemeral(system: &Arc<dyn System>, store_dir: &Path, secret: u64) -> io::Result<Self> {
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
        result.inspect_err(|_| drop(fs::remove_dir_all(&path)))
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

    pub(super) fn open(
        system: &Arc<dyn System>,
        id: &BatchId,
        path: &Path,
        convert: LegacyConverter<'_>,
    ) -> Result<OpenedBatch, Error> {
        let resume_error = |cause: &dyn std::fmt::Display| {
            let message = format!("cannot resume batch {id}: {cause}");
            Error::local(message).with_hint(format!("the batch's remaining files are in {}", path.display()))
        };
        check_owned_dir(path).map_err(|error| resume_error(&error))?;
        let lock = match lock_batch(path).map_err(|error| resume_error(&error))? {
            Ok(lock) => lock,
            Err(holder) => {
                let message = format!("batch {id} is already being run by {holder}");
                let [status, cancel] = ["status", "cancel"].map(|subcommand| batch_command(path, subcommand));
                let hint = format!("monitor it with: {status}; cancel it with: {cancel}");
                return Err(Error::usage(message).with_hint(hint));
            }
        };
        mailbox::create(path).map_err(|error| resume_error(&error))?;
        let mut specification = BatchSpecification::read(path, convert).map_err(|error| Error {
            kind: error.kind,
            remedy: error.remedy.clone().or(resume_error(&error).remedy),
            problem: format!("cannot resume batch {id}: {}", error.problem),
        })?;
        let journal_error = |cause: &dyn std::fmt::Display| {
            resume_error(&format!("{}: {cause}", path.join(super::journal::JOURNAL_FILE).display()))
        };
        if damage::is_shortened(path) {
            return Err(journal_error(&"the end of the file is missing").with_hint(damage::recovery_hint(path)));
        }
        let mut recovered = RecoveredState::default();
        let journal = BatchJournal::open(system, path, |entry, is_synced| recovered.apply(entry, is_synced));
        let journal = journal.map_err(|error| match error {
            JournalError::Corrupt(_) => journal_error(&error).with_hint(damage::recovery_hint(path)),
            _ => journal_error(&error),
        })?;
        specification.batch.apply_updates(&recovered);
        journal.append_and_flush(BatchProgress::orphaned_attempt_entries(path, &recovered.host_names), None);
        remove_stale_temp_files(path, id);
        BatchProgress::remove(path);
        let directory = Self::new(system, id.clone(), path, specification.secret, journal, lock);
        let directory = directory.map_err(|error| resume_error(&error))?;
        directory.keep_on_drop.store(true, Ordering::Relaxed);
        if specification.batch.jobs.iter().any(Job::is_command) {
            directory.spool.enable_output_retention();
        }
        // Also load the results of failures that the user retried before they were printed.
        let superseded_attempts =
            recovered.superseded_failures.iter().filter_map(|(task, outcome)| Some((*task, outcome.attempt?)));
        directory
            .spool
            .load(recovered.result_attempts().chain(superseded_attempts))
            .map_err(|error| resume_error(&error))?;
        directory.verify_results(&mut recovered).map_err(|error| resume_error(&error))?;
        if path.join(JOURNAL_FAILED_MARKER).exists() {
            // The last journal entries may be missing, so recover as if the machine had crashed.
            recovered.boot = BootId::Unknown;
        }
        Ok(OpenedBatch { directory, specification, recovered })
    }

    /// Verifies the spooled results that the resumed batch depends on.
    ///
    /// A task whose result is missing runs again. So does a task with a corrupt result, if a kernel produced the result
    /// or its journal entry may not have been synced. Any other corrupt result is an error.
    fn verify_results(&self, recovered: &mut RecoveredState) -> io::Result<()> {
        let spool = &self.spool;
        if (recovered.boot != self.boot_id() || recovered.boot == BootId::Unknown)
            && recovered.boot != BootId::Replicated
        {
            // The results of unfinished attempts are not synced, so they cannot be trusted if the machine may have
            // rebooted.
            spool.remove_unassigned_files();
        }
        // Rerun the tasks for which reusing another batch's result was interrupted.
        recovered.partially_reused_tasks().into_iter().for_each(|task| self.reopen_task(recovered, task));
        for result in recovered.required_results() {
            match spool.verify_and_sync(result.task, result.summary) {
                Ok(()) => {}
                Err(StoredResultError::Missing) => self.reopen_task(recovered, result.task),
                Err(_) if !result.is_synced || result.is_kernel_result => {
                    spool.remove(result.task);
                    self.reopen_task(recovered, result.task);
                }
                Err(error) => {
                    let path = spool.path(result.task);
                    let message = format!("{}: {error}; delete the file to rerun its task", path.display());
                    return Err(io::Error::other(message));
                }
            }
        }
        Ok(())
    }

    /// Marks the tasks whose results are no longer in the spool to run again.
    ///
    /// This matters when failed tasks are retried. A task that failed only because its output files could not be moved
    /// into place does not have to run again while its result is still spooled.
    pub fn reopen_tasks_without_results(&self, recovered: &mut RecoveredState) {
        for result in recovered.required_results() {
            if !self.spool.has_result(result.task) {
                self.reopen_task(recovered, result.task);
            }
        }
    }

    /// Marks a task to run again. The change is journaled, so that later managers do not expect the old result either.
    pub fn reopen_task(&self, recovered: &mut RecoveredState, task: TaskId) {
        recovered.reopen(task);
        self.journal.append([JournalEntry::Reopened { task }], None);
        let (results_position, entries_position) = recovered.download_positions;
        if results_position > 0 {
            // A detached batch's results and journal entries are downloaded up to separate positions. Rewind only the
            // results, so that the next download fetches this result again if the batch is still on its hosts.
            recovered.download_positions = (0, entries_position);
            self.journal.append([JournalEntry::Downloaded { results_position: 0, entries_position }], None);
        }
        self.journal.flush();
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
        let Some(name) = lists.pipe_name().filter(|_| SavedPipe::exists(&self.path)) else { return Ok(()) };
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
            super::end_marker::remove(&self.path);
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

    /// Makes [`BatchDir::record_exit`] keep the files that a resume needs to print the remaining results. The journal
    /// must already contain a cancel request.
    pub fn keep_unprinted_results(&self) -> io::Result<()> {
        titan_fs::create_private_file(&self.path.join(UNPRINTED_MARKER)).map(drop)
    }

    /// Undoes [`BatchDir::keep_unprinted_results`].
    pub fn mark_results_printed(&self) {
        // Most batches have no marker.
        let _ = fs::remove_file(self.path.join(UNPRINTED_MARKER));
    }

    /// Records that the manager has stopped. If the batch has finished permanently, also writes the [`EndMarker`] and
    /// deletes the files that only a resume would need.
    pub fn record_exit(&self, exit: BatchExit) -> io::Result<()> {
        let BatchExit { completion, exit_code, is_final, state, ended_at_ms } = exit;
        let at_ms = ended_at_ms.unwrap_or_else(titan_system::now_ms);
        // A signal may also have killed the pipe's writer, so EOF proves complete input only if there was no signal.
        if !shutdown::signal_received() {
            self.saved_pipe().iter().for_each(|saved_pipe| saved_pipe.mark_complete());
        }
        self.journal.append_and_flush([JournalEntry::ManagerExited { completion, exit_code, is_final, at_ms }], None);
        self.journal.sync()?;
        BatchProgress::remove(&self.path);
        if is_final {
            // The list exists only if an earlier run has finished, and lacks the files of this one.
            let _ = fs::remove_file(self.path.join(UNFETCHED_FILE));
            EndMarker { state, completion, exit_code, at_ms }.write(&self.path)?;
        }
        if is_final && !self.path.join(UNPRINTED_MARKER).exists() {
            self.spool.clean_up();
            let may_be_retried =
                state == BatchLifecycle::Failed || completion.reason == FinishReason::DoneWithInheritedFailures;
            if !may_be_retried {
                let _ = fs::remove_dir_all(self.path.join(SNAPSHOT_DIR));
            }
            if state == BatchLifecycle::Completed {
                let _ = fs::remove_dir_all(self.path.join(super::checkpoints::CHECKPOINTS_DIR));
            }
            if !may_be_retried && !matches!(completion.reason, FinishReason::Halted(_)) {
                let _ = fs::remove_file(self.path.join(ENVIRONMENT_FILE));
                let _ = fs::remove_file(self.path.join(crate::saved_pipe::STDIN_FILE));
                VersionStore::new(&self.path).trim();
            }
            let _ = fs::remove_file(self.path.join(JOURNAL_FAILED_MARKER));
            // A batch that `--halt` stopped can still be resumed, and then needs its input.
            if !matches!(completion.reason, FinishReason::Halted(_)) {
                SavedPipe::remove(&self.path);
            }
        }
        Ok(())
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
pub(super) fn check_owned_dir(path: &Path) -> io::Result<()> {
    let metadata = fs::symlink_metadata(path)?;
    let message = match metadata.is_dir() {
        false => "is not a directory",
        true if metadata.uid() != rustix::process::geteuid().as_raw() => "is owned by another user",
        true => return Ok(()),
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

#[cfg(test)]
mod tests {
    use titan_manager::{FinishReason, ManagerRecord, TaskLifecycle, TaskOutcome};
    use titan_proto::command::ProcessExit;
    use titan_proto::files::BlobId;
    use titan_proto::id::{AttemptId, Epoch, JobId};
    use titan_proto::message::ResultSummary;

    use super::super::lock::batch_holder;
    use super::*;
    use crate::specification::reject_legacy;
    use crate::{BatchStore, create_test_batch};
    use titan_config::ErrorKind;

    fn start_epoch(batch: &BatchDir, epoch: u32) {
        let epoch = Epoch(epoch);
        let plan_hash = BlobId([0; 32]);
        let boot = BootId::Unknown;
        let start_entry = JournalEntry::ManagerStarted {
            epoch,
            boot,
            host_names: Vec::new(),
            jobs: Vec::new(),
            plan_hash,
            should_retry_failed: false,
            at_ms: 0,
        };
        tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap()
            .block_on(batch.record_start(start_entry))
            .unwrap();
    }

    #[test]
    fn unstarted_batch_is_removed_on_drop() {
        let temp_dir = tempfile::tempdir().unwrap();
        let store_dir = temp_dir.path().join("titan/batches");
        let batch = create_test_batch(&store_dir);
        let temp_file = temp_dir.path().join(format!("x-{}", batch.id()));
        let temp_files = batch.temp_files();
        temp_files.create(&temp_file, || fs::write(&temp_file, "x")).unwrap();
        let foreign_file = temp_dir.path().join(format!("theirs-{}", batch.id()));
        fs::write(&foreign_file, "").unwrap();
        assert!(temp_files.create(&foreign_file, || fs::create_dir(&foreign_file)).is_err(), "the path already exists");
        assert!(batch.path().is_dir());
        drop(batch);
        assert!(!temp_file.exists() && foreign_file.exists());
        assert!(temp_files.create(&temp_file, || Ok(())).is_err(), "the registry is closed");
        let remaining_names: Vec<_> =
            fs::read_dir(&store_dir).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(remaining_names, [".lock"]);
    }

    #[test]
    fn only_one_process_can_open_started_batch() {
        let temp_dir = tempfile::tempdir().unwrap();
        let store = BatchStore::new(temp_dir.path());
        let batch = create_test_batch(temp_dir.path());
        start_epoch(&batch, 1);
        let id = batch.id().clone();
        let stored_batch = store.resolve(id.as_str()).unwrap();
        let error = store.open(&stored_batch, &reject_legacy).unwrap_err();
        assert_eq!(error.kind, ErrorKind::Usage);
        let message = error.problem;
        assert!(message.contains(&format!("titan process {} on ", std::process::id())), "{message}");
        assert_eq!(batch_holder(&stored_batch.path).unwrap().pid, std::process::id());
        drop(batch);
        let opened = store.open(&stored_batch, &reject_legacy).unwrap();
        assert_eq!((opened.recovered.epoch, opened.directory.id()), (Epoch(1), &id));
    }

    #[test]
    fn finished_batch_keeps_outcome_and_removes_spool() {
        let temp_dir = tempfile::tempdir().unwrap();
        let store = BatchStore::new(temp_dir.path());
        let batch = create_test_batch(temp_dir.path());
        start_epoch(&batch, 1);
        let completion = BatchCompletion { reason: FinishReason::Done, completed: 1, failed: 0, cancelled: 0 };
        batch
            .record_exit(BatchExit {
                completion,
                exit_code: 0,
                is_final: true,
                state: BatchLifecycle::Completed,
                ended_at_ms: None,
            })
            .unwrap();
        let stored_batch = store.resolve(batch.id().as_str()).unwrap();
        drop(batch);
        assert!(!stored_batch.path.join(SPOOL_DIR).exists());
        let opened = store.open(&stored_batch, &reject_legacy).unwrap();
        assert!(opened.recovered.exit.is_some_and(|exit| exit.is_final && exit.completion == completion));
    }

    #[test]
    fn corrupt_journal_is_reported_and_left_unchanged() {
        let temp_dir = tempfile::tempdir().unwrap();
        let store = BatchStore::new(temp_dir.path());
        let batch = create_test_batch(temp_dir.path());
        start_epoch(&batch, 1);
        start_epoch(&batch, 2);
        let stored_batch = store.resolve(batch.id().as_str()).unwrap();
        drop(batch);
        let journal_path = stored_batch.path.join("journal");
        let mut bytes = fs::read(&journal_path).unwrap();
        // Corrupt the first entry, which follows the 16-byte file header.
        bytes[50] ^= 1;
        fs::write(&journal_path, &bytes).unwrap();
        let error = store.open(&stored_batch, &reject_legacy).unwrap_err();
        assert_eq!(error.kind, ErrorKind::Local);
        assert!(error.problem.contains("journal: the file is corrupt at byte 16"), "the error must give the offset");
        assert_eq!(fs::read(&journal_path).unwrap(), bytes);
    }

    /// Opens a batch that has a corrupt result. Returns `true` if the result is discarded so that its task runs again,
    /// and `false` if opening fails. `process_exit` is `None` for a kernel task, which has no process.
    fn reruns_task_with_corrupt_result(process_exit: Option<ProcessExit>) -> bool {
        let temp_dir = tempfile::tempdir().unwrap();
        let store = BatchStore::new(temp_dir.path());
        let batch = create_test_batch(temp_dir.path());
        start_epoch(&batch, 1);
        let task = TaskId { job: JobId(0), index: 3 };
        let outcome = TaskOutcome {
            task,
            state: TaskLifecycle::Completed,
            attempt: Some(AttemptId { epoch: Epoch(1), number: 1 }),
            attempt_count: 1,
            host: None,
            has_result: true,
            process: process_exit,
            reason: None,
        };
        let summary = Some(ResultSummary { size_bytes: 5, crc: 1, run_time_us: 1 });
        let finished_entry =
            JournalEntry::Manager { record: ManagerRecord::TaskFinished { outcome, summary }, at_ms: 0 };
        for entry in [finished_entry, JournalEntry::ValuesRead { task, values: Vec::new() }] {
            batch.journal().append_and_flush([entry], None);
            batch.journal().sync().unwrap();
        }
        let result_path = batch.spool().path(task);
        fs::write(&result_path, "").unwrap();
        let stored_batch = store.resolve(batch.id().as_str()).unwrap();
        drop(batch);
        match store.open(&stored_batch, &reject_legacy) {
            Ok(opened) => {
                assert!(opened.recovered.required_results().is_empty() && !result_path.exists());
                true
            }
            Err(error) => {
                assert!(error.problem.contains("the stored result is corrupt or was modified"));
                false
            }
        }
    }

    #[test]
    fn corrupt_result_is_recomputed_only_for_kernel_tasks() {
        assert!(reruns_task_with_corrupt_result(None));
        assert!(!reruns_task_with_corrupt_result(Some(ProcessExit::default())));
    }
}
