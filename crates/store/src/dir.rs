//! The directory of one batch, with its journal and spool. It outlives the process, unless nothing was started.

use std::fs::{self, DirBuilder, File};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use titan_config::Error;
use titan_config::paths::named;
use titan_manager::journal::{Boot, Entry, Past};
use titan_manager::{End, Verdict};
use titan_proto::id::{BatchId, TaskId};
use titan_spec::batch::{Job, Lists};

use super::ended::{BatchState, EndMark};
use super::journal::{Journal, Recovery, UNSURE};
use super::live::Live;
use super::lock::{Lock, take_lock};
use super::specification::{self, Convert, Heading, Specification};
use super::temporaries::{Temporaries, remove_left};
use super::{Stored, mailbox, make_folders};
use crate::intake::Intake;
use crate::spool::{Damaged, SPOOL, Spool, spool_of};
use crate::system::System;
use crate::versions::VersionStore;
use crate::{ending, values};

/// Subdirectory with the snapshot of the shared inputs.
pub const SNAPSHOT: &str = "snapshot";
/// Subdirectory with the results whose files are not all at their paths, named by task.
pub const UNDELIVERED: &str = "undelivered";
/// Subdirectory with the local files that tasks have replaced without having been sent them.
pub const REPLACED: &str = "replaced";
/// Subdirectory with a file for each directory that `titan fetch` has created, which lists the attempts in it.
pub const FETCHED: &str = "fetched";
/// Marker file of a cancelled batch whose spool has results that were not printed.
pub(super) const UNPRINTED: &str = "unprinted";

/// A batch's directory, whose lock is held until it is dropped.
#[derive(Debug)]
pub struct BatchDir {
    id: BatchId,
    path: PathBuf,
    system: Arc<dyn System>,
    temporaries: Temporaries,
    journal: Journal,
    spool: Spool,
    /// The pipe that the batch's values come from, if they come from one.
    intake: OnceLock<Intake>,
    /// Random secret that nobody else can guess.
    secret: u64,
    /// True if something was begun, so that the directory stays.
    stays: AtomicBool,
    /// The last field, so that it is released after the journal has been closed.
    _lock: Lock,
}

/// A batch that is resumed.
#[derive(Debug)]
pub struct Opened {
    pub directory: BatchDir,
    pub specification: Specification,
    pub past: Past,
}

/// End of a batch, as it is noted in the batch's directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Conclusion {
    pub verdict: Verdict,
    pub exit_code: u8,
    /// True if nothing is left to be resumed.
    pub is_final: bool,
    /// State that the batch has come to.
    pub state: BatchState,
    /// When the batch ended, in Unix milliseconds, if that was earlier and on its hosts.
    pub ended_at_ms: Option<u64>,
}

impl BatchDir {
    /// Creates and locks a new directory in `batches`.
    pub(super) fn create(system: &Arc<dyn System>, batches: &Path, specification: &Specification) -> io::Result<Self> {
        Self::create_with(system, batches, specification.secret, |path| {
            specification.write(path)?;
            mailbox::create(path)?;
            Journal::open(system, path, |_, _| ()).map_err(io::Error::other)
        })
    }

    /// Creates a directory without a specification. It is removed on drop or, after a kill, when the next batch starts.
    pub(super) fn create_ephemeral(system: &Arc<dyn System>, batches: &Path, secret: u64) -> io::Result<Self> {
        Self::create_with(system, batches, secret, |_| Ok(Journal::none()))
    }

    fn create_with(
        system: &Arc<dyn System>,
        batches: &Path,
        secret: u64,
        open_journal: impl FnOnce(&Path) -> io::Result<Journal>,
    ) -> io::Result<Self> {
        let (id, path) = make_unused(batches).map_err(|error| named(batches, &error))?;
        let made = lock_new(&path).and_then(|lock| Self::new(system, id, &path, secret, open_journal(&path)?, lock));
        made.inspect_err(|_| drop(fs::remove_dir_all(&path)))
    }

    /// Creates a working directory for a manager whose log is stored elsewhere. It is removed on drop.
    pub fn scratch(
        system: &Arc<dyn System>,
        id: BatchId,
        path: &Path,
        secret: u64,
        journal: Journal,
    ) -> io::Result<Self> {
        make_folders(&path.join(SPOOL))?;
        Self::new(system, id, path, secret, journal, lock_new(path)?)
    }

    fn new(
        system: &Arc<dyn System>,
        id: BatchId,
        path: &Path,
        secret: u64,
        journal: Journal,
        lock: Lock,
    ) -> io::Result<Self> {
        Ok(Self {
            id,
            path: path.to_owned(),
            system: Arc::clone(system),
            temporaries: Temporaries::begin(path)?,
            journal,
            spool: spool_of(path),
            intake: OnceLock::new(),
            secret,
            stays: AtomicBool::new(false),
            _lock: lock,
        })
    }

    pub(super) fn open(
        system: &Arc<dyn System>,
        id: &BatchId,
        path: &Path,
        convert: Convert<'_>,
    ) -> Result<Opened, Error> {
        let cannot = |problem: &dyn std::fmt::Display| {
            let problem = format!("cannot resume batch {id}: {problem}");
            Error::local(problem).with_hint(format!("the batch's remaining files are in {}", path.display()))
        };
        check_ours(path).map_err(|problem| cannot(&problem))?;
        let lock = match take_lock(path).map_err(|error| cannot(&error))? {
            Ok(lock) => lock,
            Err(holder) => {
                let problem = format!("batch {id} is already being run by {holder}");
                let hint = format!("monitor it with: titan status {id}; cancel it with: titan cancel {id}");
                return Err(Error::usage(problem).with_hint(hint));
            }
        };
        mailbox::create(path).map_err(|error| cannot(&error))?;
        let mut specification = Specification::read(path, convert).map_err(|error| Error {
            kind: error.kind,
            remedy: error.remedy.clone().or(cannot(&error).remedy),
            problem: format!("cannot resume batch {id}: {}", error.problem),
        })?;
        let mut past = Past::default();
        let journal = Journal::open(system, path, |entry, is_sure| past.add(entry, is_sure));
        let in_file = |error| named(&path.join(super::journal::FILE), &io::Error::other(error));
        let journal = journal.map_err(|error| cannot(&in_file(error)))?;
        specification.batch.apply_updates(&past);
        journal.write(Live::left_running(path, &past.hosts), None);
        remove_left(path, id);
        let directory = Self::new(system, id.clone(), path, specification.secret, journal, lock);
        let directory = directory.map_err(|error| cannot(&error))?;
        directory.stays.store(true, Ordering::Relaxed);
        if specification.batch.jobs.iter().any(Job::is_command) {
            directory.spool.retain_output();
        }
        let superseded = past.superseded.iter().filter_map(|(task, end)| Some((*task, end.attempt?)));
        directory.spool.load(past.holders().chain(superseded)).map_err(|error| cannot(&error))?;
        directory.check_results(&mut past).map_err(|error| cannot(&error))?;
        if path.join(UNSURE).exists() {
            // The last records may be missing, so the batch is treated as if its machine had stopped.
            past.boot = Boot::Unknown;
        }
        Ok(Opened { directory, specification, past })
    }

    /// Checks that the results that are to be used again are as they were. A task whose result has changed runs again,
    /// if nobody was told of the result or a computation had made it.
    fn check_results(&self, past: &mut Past) -> io::Result<()> {
        let spool = &self.spool;
        if (past.boot != self.boot() || past.boot == Boot::Unknown) && past.boot != Boot::Replicated {
            // Unfinished results weren't synced to the disk before the machine stopped.
            spool.remove_parts();
        }
        past.half_reused().into_iter().for_each(|task| self.reopen(past, task));
        for result in past.results() {
            match spool.check(result.task, result.summary) {
                Ok(()) => {}
                Err(Damaged::Missing) => self.reopen(past, result.task),
                Err(_) if !result.is_sure || result.is_computed => {
                    spool.remove(result.task);
                    self.reopen(past, result.task);
                }
                Err(damaged) => {
                    let path = spool.path(result.task);
                    let problem = format!("{}: {damaged}; delete the file to rerun its task", path.display());
                    return Err(io::Error::other(problem));
                }
            }
        }
        Ok(())
    }

    /// Makes a task run again if its result is gone. This is for new tries of what has FAILED: a task whose files
    /// couldn't be put in their places needn't run again as long as its result is here.
    pub fn reopen_without_result(&self, past: &mut Past) {
        for result in past.results() {
            if !self.spool.has(result.task) {
                self.reopen(past, result.task);
            }
        }
    }

    /// Makes a task run again. This is noted, since later titans mustn't look for its result either.
    pub fn reopen(&self, past: &mut Past, task: TaskId) {
        past.reopen(task);
        self.journal.append([Entry::Reopened { task }], None);
        if past.downloaded.0 > 0 {
            // If the batch is still on its hosts, the next download fetches the result again.
            past.downloaded.0 = 0;
            self.journal.append([Entry::Downloaded { from: 0, until: past.downloaded.1 }], None);
        }
        self.journal.flush();
    }

    pub fn id(&self) -> &BatchId {
        &self.id
    }

    /// Returns the batch's random secret. It stays the same when the batch is resumed.
    pub fn secret(&self) -> u64 {
        self.secret
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the batch as other commands find it.
    pub fn stored(&self) -> Stored {
        let (began, heading) = Heading::read(&self.path).unwrap_or((SystemTime::UNIX_EPOCH, None));
        Stored { id: self.id.clone(), path: self.path.clone(), began, heading }
    }

    pub fn spool(&self) -> Spool {
        self.spool.clone()
    }

    pub fn journal(&self) -> &Journal {
        &self.journal
    }

    pub fn system(&self) -> &Arc<dyn System> {
        &self.system
    }

    /// Returns what a later manager must know to tell whether entries that were flushed but not committed can be missing.
    pub fn boot(&self) -> Boot {
        match self.journal.recovery() {
            Recovery::SameMachine => self.system.boot_id().into(),
            Recovery::AnyReplica { .. } => Boot::Replicated,
        }
    }

    pub fn temporaries(&self) -> Temporaries {
        self.temporaries.clone()
    }

    /// Keeps in this directory what the pipe gives that the batch's values come from.
    pub fn take_in(&self, intake: Intake) -> io::Result<()> {
        intake.keep_in(&self.path)?;
        self.intake.get_or_init(|| intake);
        Ok(())
    }

    /// Reopens what an earlier process has saved of the pipe among `lists`, if anything. `more` continues it.
    pub fn reopen_pipe(&self, lists: &Lists, more: Option<File>) -> io::Result<()> {
        let Some(name) = lists.pipe().filter(|_| Intake::is_kept(&self.path)) else { return Ok(()) };
        self.take_in(Intake::go_on(name, values::framing(lists), &self.path, more)?)
    }

    /// Returns the pipe that the batch's values come from.
    pub fn intake(&self) -> Option<&Intake> {
        self.intake.get()
    }

    /// Commits the entry with which a manager starts. From then on, a directory that can be resumed is kept.
    pub async fn begin(&self, began: Entry) -> io::Result<()> {
        super::ended::remove(&self.path);
        let _ = fs::remove_file(self.path.join(UNPRINTED));
        self.spool.prepare()?;
        self.journal.append([began], None);
        self.journal.commit().await?;
        self.stays.store(self.path.join(specification::FILE).exists(), Ordering::Relaxed);
        Ok(())
    }

    /// Makes the directory go when this value is dropped. For a new batch that was rejected before any task started.
    pub fn discard(&self) {
        self.stays.store(false, Ordering::Relaxed);
    }

    /// Makes [`BatchDir::conclude`] keep what a resume needs to print the remaining results. The log has a request to cancel.
    pub fn keep_unprinted(&self) -> io::Result<()> {
        super::make_file(&self.path.join(UNPRINTED)).map(drop)
    }

    /// Notes that the manager's work has ended. If the batch is over for good, its outcome is kept, and what it would
    /// need to go on is deleted.
    pub fn conclude(&self, conclusion: Conclusion) -> io::Result<()> {
        let Conclusion { verdict, exit_code, is_final, state, ended_at_ms } = conclusion;
        let at_ms = ended_at_ms.unwrap_or_else(super::now_ms);
        if !ending::signal_came() {
            self.intake().iter().for_each(|intake| intake.confirm());
        }
        self.journal.write([Entry::Ended { verdict, exit_code, is_final, at_ms }], None);
        self.journal.sync()?;
        Live::forget(&self.path);
        if is_final {
            EndMark { state, verdict, exit_code, at_ms }.write(&self.path)?;
        }
        if is_final && !self.path.join(UNPRINTED).exists() {
            self.spool.conclude();
            // Failed tasks may still be retried.
            if state != BatchState::Failed {
                let _ = fs::remove_dir_all(self.path.join(SNAPSHOT));
            }
            if state == BatchState::Completed {
                let _ = fs::remove_dir_all(self.path.join(super::checkpoints::DIRECTORY));
            }
            if state != BatchState::Failed && !matches!(verdict.end, End::Halted(_)) {
                let _ = fs::remove_file(self.path.join(crate::intake::STDIN));
                VersionStore::of_batch(&self.path).trim();
            }
            let _ = fs::remove_file(self.path.join(UNSURE));
            // A batch that was halted may be resumed, and needs its input again.
            if !matches!(verdict.end, End::Halted(_)) {
                Intake::remove(&self.path);
            }
        }
        Ok(())
    }
}

impl Drop for BatchDir {
    fn drop(&mut self) {
        self.temporaries.remove_all();
        if !self.stays.load(Ordering::Relaxed) {
            let _ = fs::remove_dir_all(&self.path);
        }
        // Shows others that nobody works on the batch any more.
        Live::forget(&self.path);
        mailbox::remove(&self.path);
    }
}

fn lock_new(path: &Path) -> io::Result<Lock> {
    take_lock(path)?.map_err(|holder| named(path, &io::Error::other(holder.to_string())))
}

/// Checks that a path is a directory of this user. Any other, or a link to one, can't be trusted.
pub(super) fn check_ours(path: &Path) -> io::Result<()> {
    let data = fs::symlink_metadata(path)?;
    let problem = match data.is_dir() {
        false => "is not a directory",
        true if data.uid() != rustix::process::geteuid().as_raw() => "is owned by another user",
        true => return Ok(()),
    };
    Err(named(path, &io::Error::other(problem)))
}

fn make_unused(batches: &Path) -> io::Result<(BatchId, PathBuf)> {
    loop {
        let id = BatchId::from_random(RandomState::new().hash_one(std::process::id()));
        let path = batches.join(id.as_str());
        match DirBuilder::new().mode(0o700).create(&path) {
            Ok(()) => return Ok((id, path)),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Err(error) => return Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use titan_manager::{End, Lifecycle, Record, TaskEnd};
    use titan_proto::command::ProcessEnd;
    use titan_proto::files::BlobId;
    use titan_proto::id::{AttemptId, Epoch, JobId};
    use titan_proto::message::ResultSummary;

    use super::super::lock::holder;
    use super::*;
    use crate::specification::refuse;
    use crate::{Store, any_batch};
    use titan_config::ErrorKind;

    fn begin(batch: &BatchDir, epoch: u32) {
        let epoch = Epoch(epoch);
        let plan = BlobId([0; 32]);
        let boot = Boot::Unknown;
        let began =
            Entry::Began { epoch, boot, hosts: Vec::new(), jobs: Vec::new(), plan, retries_failed: false, at_ms: 0 };
        tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(batch.begin(began)).unwrap();
    }

    #[test]
    fn a_batch_that_was_never_begun_leaves_nothing_behind() {
        let folder = tempfile::tempdir().unwrap();
        let batches = folder.path().join("titan/batches");
        let batch = any_batch(&batches);
        let temporary = folder.path().join(format!("x-{}", batch.id()));
        let temporaries = batch.temporaries();
        temporaries.make(&temporary, || fs::write(&temporary, "x")).unwrap();
        let theirs = folder.path().join(format!("theirs-{}", batch.id()));
        fs::write(&theirs, "").unwrap();
        assert!(temporaries.make(&theirs, || fs::create_dir(&theirs)).is_err(), "it is there already");
        assert!(batch.path().is_dir());
        drop(batch);
        assert!(!temporary.exists() && theirs.exists());
        assert!(temporaries.make(&temporary, || Ok(())).is_err(), "nothing is made after the end");
        let left: Vec<_> = fs::read_dir(&batches).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(left, [".lock"]);
    }

    #[test]
    fn a_batch_that_was_begun_can_be_gone_on_with_by_one_titan_at_a_time() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::at(folder.path());
        let batch = any_batch(folder.path());
        begin(&batch, 1);
        let id = batch.id().clone();
        let stored = store.named(id.as_str()).unwrap();
        let refused = store.open(&stored, &refuse).unwrap_err();
        assert_eq!(refused.kind, ErrorKind::Asked);
        let message = refused.problem;
        assert!(message.contains(&format!("titan process {} on ", std::process::id())), "{message}");
        assert_eq!(holder(&stored.path).unwrap().pid, std::process::id());
        drop(batch);
        let opened = store.open(&stored, &refuse).unwrap();
        assert_eq!((opened.past.epoch, opened.directory.id()), (Epoch(1), &id));
    }

    #[test]
    fn of_a_batch_that_is_over_stays_what_it_has_come_to() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::at(folder.path());
        let batch = any_batch(folder.path());
        begin(&batch, 1);
        let verdict = Verdict { end: End::Done, completed: 1, failed: 0, cancelled: 0 };
        batch
            .conclude(Conclusion {
                verdict,
                exit_code: 0,
                is_final: true,
                state: BatchState::Completed,
                ended_at_ms: None,
            })
            .unwrap();
        let stored = store.named(batch.id().as_str()).unwrap();
        drop(batch);
        assert!(!stored.path.join(SPOOL).exists());
        let opened = store.open(&stored, &refuse).unwrap();
        assert!(opened.past.ended.is_some_and(|ended| ended.is_final && ended.verdict == verdict));
    }

    #[test]
    fn a_journal_that_is_damaged_is_told_and_left_as_it_is() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::at(folder.path());
        let batch = any_batch(folder.path());
        begin(&batch, 1);
        begin(&batch, 2);
        let stored = store.named(batch.id().as_str()).unwrap();
        drop(batch);
        let journal = stored.path.join("journal");
        let mut bytes = fs::read(&journal).unwrap();
        bytes[50] ^= 1;
        fs::write(&journal, &bytes).unwrap();
        let refused = store.open(&stored, &refuse).unwrap_err();
        assert_eq!(refused.kind, ErrorKind::Here);
        assert!(refused.problem.contains("journal: the file is corrupt at byte 16"), "it names the place");
        assert_eq!(fs::read(&journal).unwrap(), bytes);
    }

    /// Opens a batch again whose result isn't what was kept. Returns whether the batch goes on without it.
    fn goes_on_without(process: Option<ProcessEnd>) -> bool {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::at(folder.path());
        let batch = any_batch(folder.path());
        begin(&batch, 1);
        let task = TaskId { job: JobId(0), index: 3 };
        let end = TaskEnd {
            task,
            state: Lifecycle::Completed,
            attempt: Some(AttemptId { epoch: Epoch(1), number: 1 }),
            attempts: 1,
            host: None,
            has_result: true,
            process,
            reason: None,
        };
        let summary = Some(ResultSummary { bytes: 5, crc: 1, compute_us: 1 });
        let ended = Entry::Manager { record: Record::Ended { end, summary }, at_ms: 0 };
        for entry in [ended, Entry::Taken { task, values: Vec::new() }] {
            batch.journal().write([entry], None);
            batch.journal().sync().unwrap();
        }
        let result = batch.spool().path(task);
        fs::write(&result, "").unwrap();
        let stored = store.named(batch.id().as_str()).unwrap();
        drop(batch);
        match store.open(&stored, &refuse) {
            Ok(opened) => {
                assert!(opened.past.results().is_empty() && !result.exists());
                true
            }
            Err(refused) => {
                assert!(refused.problem.contains("the stored result is corrupt or was modified"));
                false
            }
        }
    }

    #[test]
    fn what_a_computation_made_is_made_again_if_it_is_gone_and_nothing_else() {
        assert!(goes_on_without(None));
        assert!(!goes_on_without(Some(ProcessEnd::default())));
    }
}
