//! The local write-ahead log. A background thread syncs it using group commit: entries appended during one sync are
//! committed together by the next. Positions are file offsets.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};
use std::{io, thread};

use titan_faults::inject_in_thread;
use titan_fs::error_with_path;
use titan_fs::sync::{sync, sync_files, sync_parent_dirs};
use titan_manager::journal::{self, JournalEntry, JournalError};
use titan_platform::sync::lock;
use titan_system::System;
use titan_wal::{GroupCommit, SyncUrgency, WalStorage};
use tokio::sync::{mpsc, watch};

use super::damage::LengthRecorder;
use super::{BatchLog, CommitStatus, JOURNAL_FILE, clone_io_error};

/// Marker file that is created when the journal fails, to show that its last entries may be missing.
pub(crate) const JOURNAL_FAILED_MARKER: &str = "journal.unsure";
/// Once this many entries are buffered, they are encoded as one frame (a checksummed block of the file) without waiting
/// for a flush.
const MAX_BUFFERED_ENTRIES: usize = 256;

#[derive(Debug)]
pub(super) struct LocalLog {
    path: PathBuf,
    storage: Arc<dyn WalStorage>,
    writer: Mutex<LocalLogWriter>,
    /// Held for the duration of a sync, so that a concurrent sync cannot commit entries whose files are still being
    /// synced.
    sync_lock: Mutex<()>,
    length_recorder: LengthRecorder,
    urgency: Mutex<SyncUrgency>,
    /// Wakes the sync thread.
    wake_sender: mpsc::Sender<()>,
    commit_sender: watch::Sender<CommitStatus>,
    commit_receiver: watch::Receiver<CommitStatus>,
}

#[derive(Debug)]
struct LocalLogWriter {
    journal_file: journal::JournalFile,
    buffered_entries: Vec<JournalEntry>,
    /// Whether any appended entries would be lost if this process were killed.
    has_unflushed_entries: bool,
    /// Result files that must be synced before the appended entries, which refer to them.
    files_to_sync: Vec<PathBuf>,
    failure: Option<Arc<io::Error>>,
}

impl LocalLog {
    pub(super) fn open(
        system: &Arc<dyn System>,
        batch_dir: &Path,
        visit: impl FnMut(JournalEntry, bool),
    ) -> Result<Arc<Self>, JournalError> {
        let path = batch_dir.join(JOURNAL_FILE);
        let storage = system.open_log(&path)?;
        let journal_file = journal::JournalFile::open(Arc::clone(&storage), visit)?;
        sync(batch_dir)?;
        let (wake_sender, wake_receiver) = mpsc::channel(1);
        let (commit_sender, commit_receiver) = watch::channel(Ok(journal_file.len_bytes()));
        let length_recorder = LengthRecorder::create(batch_dir);
        let writer = LocalLogWriter {
            journal_file,
            buffered_entries: Vec::new(),
            has_unflushed_entries: false,
            files_to_sync: Vec::new(),
            failure: None,
        };
        let writer = Mutex::new(writer);
        let sync_lock = Mutex::new(());
        let log = Arc::new(Self {
            path,
            storage,
            writer,
            sync_lock,
            length_recorder,
            urgency: Mutex::default(),
            wake_sender,
            commit_sender,
            commit_receiver,
        });
        system.spawn_thread(
            "journal",
            Box::pin(run_sync_loop(Arc::clone(system), Arc::downgrade(&log), wake_receiver)),
        )?;
        Ok(log)
    }

    /// Encodes the buffered entries. Returns `false` if the journal has failed.
    fn encode_buffered(&self, writer: &mut LocalLogWriter) -> bool {
        let result = writer.journal_file.append(&writer.buffered_entries);
        writer.buffered_entries.clear();
        self.fail_on_error(writer, result.map(drop))
    }

    /// Writes all appended entries to the file. Returns the end offset, or `None` if the journal has failed.
    fn write_to_file(&self, writer: &mut LocalLogWriter) -> Option<u64> {
        let had_unflushed_entries = std::mem::take(&mut writer.has_unflushed_entries);
        if had_unflushed_entries && self.encode_buffered(writer) {
            let result = writer.journal_file.flush();
            self.fail_on_error(writer, result);
        }
        writer.failure.is_none().then(|| writer.journal_file.len_bytes())
    }

    /// Fails the journal if `result` is an error. Returns `true` if the journal is still usable.
    fn fail_on_error(&self, writer: &mut LocalLogWriter, result: Result<(), JournalError>) -> bool {
        if let Err(error) = result {
            self.fail(writer, &io::Error::other(error));
        }
        writer.failure.is_none()
    }

    fn fail(&self, writer: &mut LocalLogWriter, error: &io::Error) {
        writer.journal_file.mark_failed();
        // Best effort: the same disk error may prevent this too.
        let _ = File::create(self.path.with_file_name(JOURNAL_FAILED_MARKER));
        let failure = writer.failure.get_or_insert_with(|| Arc::new(error_with_path(&self.path, error)));
        let _ = self.commit_sender.send_replace(Err(Arc::clone(failure)));
    }
}

impl BatchLog for LocalLog {
    fn append(&self, entries: &mut dyn Iterator<Item = JournalEntry>, result_file: Option<PathBuf>) -> u64 {
        let mut writer = lock(&self.writer);
        writer.files_to_sync.extend(result_file);
        writer.buffered_entries.extend(entries);
        writer.has_unflushed_entries = true;
        if writer.buffered_entries.len() >= MAX_BUFFERED_ENTRIES && !self.encode_buffered(&mut writer) {
            // The journal has failed, so return a position that is never committed.
            return u64::MAX;
        }
        // Buffered entries have no offsets yet. They are committed together, so one byte past the current end of the
        // file serves as the position of all of them.
        writer.journal_file.len_bytes() + u64::from(!writer.buffered_entries.is_empty())
    }

    fn flush(&self) -> Option<u64> {
        let mut writer = lock(&self.writer);
        let needs_sync = writer.has_unflushed_entries;
        let end_offset = self.write_to_file(&mut writer);
        // Unlock before waking the sync thread, which needs this lock right away.
        drop(writer);
        if needs_sync {
            let _ = self.wake_sender.try_send(());
        }
        end_offset
    }

    fn set_urgency(&self, urgency: SyncUrgency) {
        *lock(&self.urgency) = urgency;
    }

    fn sync(&self) -> io::Result<()> {
        let _sync_guard = lock(&self.sync_lock);
        let mut writer = lock(&self.writer);
        let is_uncommitted =
            |end_offset: &u64| self.commit_receiver.borrow().as_ref().is_ok_and(|committed| committed < end_offset);
        if let Some(end_offset) = self.write_to_file(&mut writer).filter(is_uncommitted) {
            let files = std::mem::take(&mut writer.files_to_sync);
            drop(writer);
            let result = sync_files(&files).and_then(|()| sync_parent_dirs(&files)).and_then(|()| self.storage.sync());
            writer = lock(&self.writer);
            match result {
                Ok(()) if writer.failure.is_none() => {
                    writer.journal_file.mark_synced(end_offset);
                    self.length_recorder.record(end_offset);
                    let _ = self.commit_sender.send_replace(Ok(end_offset));
                }
                Ok(()) => {}
                Err(error) => self.fail(&mut writer, &error),
            }
        }
        writer.failure.as_deref().map_or(Ok(()), |failure| Err(clone_io_error(failure)))
    }

    fn commit_status(&self) -> &watch::Receiver<CommitStatus> {
        &self.commit_receiver
    }
}

/// Fails the journal if the sync thread panics, so that waiters get an error instead of hanging.
struct FailOnPanic(Weak<LocalLog>);

impl Drop for FailOnPanic {
    fn drop(&mut self) {
        if thread::panicking()
            && let Some(log) = self.0.upgrade()
        {
            log.fail(&mut lock(&log.writer), &io::Error::other("the journal writer thread panicked"));
        }
    }
}

/// Syncs after each flush, until the journal is dropped.
async fn run_sync_loop(system: Arc<dyn System>, log: Weak<LocalLog>, mut wake_receiver: mpsc::Receiver<()>) {
    let guard = FailOnPanic(log);
    let mut group_commit = GroupCommit::new(system.uptime());
    while wake_receiver.recv().await.is_some() {
        inject_in_thread();
        let urgency = || guard.0.upgrade().map_or(SyncUrgency::High, |log| *lock(&log.urgency));
        for delay in group_commit.delays(system.uptime(), urgency) {
            system.sleep(delay).await;
        }
        // The sync below also covers flushes that happened during the delay, so drop their wake-up.
        let _ = wake_receiver.try_recv();
        let Some(log) = guard.0.upgrade() else { return };
        // `sync` also publishes any error through the commit status.
        let _ = log.sync();
    }
}

#[cfg(test)]
mod tests {
    use titan_proto::id::{JobId, TaskId};

    use super::*;
    use crate::journal::BatchJournal;
    use titan_system::RealSystem;

    fn system() -> Arc<dyn System> {
        Arc::new(RealSystem)
    }

    fn reported_entry(index: u32) -> JournalEntry {
        JournalEntry::TaskReported { task: TaskId { job: JobId(0), index } }
    }

    #[test]
    fn synced_entries_survive_reopen() {
        let temp_dir = tempfile::tempdir().unwrap();
        let result_file = temp_dir.path().join("result");
        std::fs::write(&result_file, "x").unwrap();
        let journal =
            BatchJournal::open(&system(), temp_dir.path(), |_, _| panic!("a new journal has no entries")).unwrap();
        // A missing result file must not block the commit.
        let files = [result_file, temp_dir.path().join("gone")];
        let write_entry =
            |index| journal.append_and_flush([reported_entry(index)], Some(files[index as usize % 2].clone()));
        let positions: Vec<u64> = (0..100).map(write_entry).collect();
        assert!(positions.is_sorted_by(|a, b| a < b), "{positions:?}");
        journal.sync().unwrap();
        let last_position = positions[99];
        assert_eq!(
            (journal.committed_position(), *journal.commit_status().borrow().as_ref().unwrap()),
            (last_position, last_position)
        );
        drop(journal);
        let mut entries = Vec::new();
        BatchJournal::open(&system(), temp_dir.path(), |entry, _| entries.push(entry)).unwrap();
        assert_eq!(entries, (0..100).map(reported_entry).collect::<Vec<_>>());
    }

    #[test]
    fn buffered_entries_commit_together_in_one_frame() {
        let temp_dir = tempfile::tempdir().unwrap();
        let journal =
            BatchJournal::open(&system(), temp_dir.path(), |_, _| panic!("a new journal has no entries")).unwrap();
        let start_position = journal.committed_position();
        for index in 0..10 {
            journal.append_and_flush([reported_entry(index)], None);
        }
        journal.sync().unwrap();
        let position_after_flushes = journal.committed_position();
        // Ten buffered entries share a frame, so they take at most half the space of the ten flushed above. The second
        // round overflows the buffer.
        let entry_count = 20 + 2 * MAX_BUFFERED_ENTRIES as u32;
        for (range, max_bytes) in [(10..20, (position_after_flushes - start_position) / 2), (20..entry_count, u64::MAX)]
        {
            let committed_before = journal.committed_position();
            let positions: Vec<u64> = range.map(|index| journal.append([reported_entry(index)], None)).collect();
            assert!(
                positions.iter().all(|position| *position > committed_before),
                "committed too early: {positions:?}, {committed_before}"
            );
            journal.sync().unwrap();
            let committed = journal.committed_position();
            assert!(
                positions.iter().all(|position| *position <= committed),
                "not committed: {positions:?}, {committed}"
            );
            assert!(
                committed - committed_before <= max_bytes,
                "{} bytes, at most {max_bytes}",
                committed - committed_before
            );
        }
        drop(journal);
        let mut entries = Vec::new();
        BatchJournal::open(&system(), temp_dir.path(), |entry, _| entries.push(entry)).unwrap();
        assert_eq!(entries, (0..entry_count).map(reported_entry).collect::<Vec<_>>());
    }

    #[test]
    fn failure_is_reported_to_all_waiters() {
        let temp_dir = tempfile::tempdir().unwrap();
        let journal = BatchJournal::open(&system(), temp_dir.path(), |_, _| ()).unwrap();
        let oversized_entry =
            JournalEntry::ValuesRead { task: TaskId { job: JobId(0), index: 0 }, values: vec![vec![0; 2 << 20]] };
        assert!(journal.flush());
        assert_eq!(journal.append_and_flush([oversized_entry], None), u64::MAX);
        assert!(!journal.flush(), "flush must report the failure");
        let error = journal.sync().unwrap_err().to_string();
        assert!(error.contains("journal: an entry is too long"), "{error}");
        assert!(journal.commit_status().borrow().is_err());
    }
}
