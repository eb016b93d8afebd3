//! The local write-ahead log. A thread syncs it, and commits together everything that was appended during the last sync.
//! Positions are offsets in the file.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};
use std::{io, thread};

use titan_agent::faults::checkpoint;
use titan_config::paths::named;
use titan_manager::journal::{self, Entry, JournalError};
use titan_platform::sync::lock;
use titan_wal::{GroupCommit, Storage};
use tokio::sync::{mpsc, watch};

use super::{Committed, FILE, Log, copy_of};
use crate::disk::{sync, sync_files, sync_folders_of};
use crate::system::System;

/// Marks a journal that has failed, so that any of its last entries may be missing.
pub(crate) const UNSURE: &str = "journal.unsure";
/// Number of buffered entries that are encoded as one frame without waiting for a flush.
const MAX_BUFFERED: usize = 256;

#[derive(Debug)]
pub(super) struct Wal {
    path: PathBuf,
    storage: Arc<dyn Storage>,
    writer: Mutex<Writer>,
    /// Held for a whole sync: a second one must not commit entries whose files the first is still syncing.
    syncing: Mutex<()>,
    wake: mpsc::Sender<()>,
    publisher: watch::Sender<Committed>,
    committed: watch::Receiver<Committed>,
}

#[derive(Debug)]
struct Writer {
    journal: journal::Journal,
    buffered: Vec<Entry>,
    /// True if something was appended that would be lost if this process were killed.
    is_unflushed: bool,
    /// Files that must be synced before the appended entries.
    files: Vec<PathBuf>,
    failure: Option<Arc<io::Error>>,
}

impl Wal {
    pub(super) fn open(
        system: &Arc<dyn System>,
        directory: &Path,
        take: impl FnMut(Entry, bool),
    ) -> Result<Arc<Self>, JournalError> {
        let path = directory.join(FILE);
        let storage = system.open_log(&path)?;
        let journal = journal::Journal::open(Arc::clone(&storage), take)?;
        sync(directory)?;
        let (wake, woken) = mpsc::channel(1);
        let (publisher, committed) = watch::channel(Ok(journal.written()));
        let writer = Writer { journal, buffered: Vec::new(), is_unflushed: false, files: Vec::new(), failure: None };
        let writer = Mutex::new(writer);
        let syncing = Mutex::new(());
        let wal = Arc::new(Self { path, storage, writer, syncing, wake, publisher, committed });
        system.spawn_thread("journal", Box::pin(keep_synced(Arc::clone(system), Arc::downgrade(&wal), woken)))?;
        Ok(wal)
    }

    /// Encodes the buffered entries. Returns false if the journal has failed.
    fn encode(&self, writer: &mut Writer) -> bool {
        let encoded = writer.journal.append(&writer.buffered);
        writer.buffered.clear();
        self.check(writer, encoded.map(drop))
    }

    /// Writes everything to the file, and returns its end.
    fn write(&self, writer: &mut Writer) -> Option<u64> {
        if std::mem::take(&mut writer.is_unflushed) && self.encode(writer) {
            let flushed = writer.journal.flush();
            self.check(writer, flushed);
        }
        writer.failure.is_none().then(|| writer.journal.written())
    }

    fn check(&self, writer: &mut Writer, outcome: Result<(), JournalError>) -> bool {
        if let Err(error) = outcome {
            self.fail(writer, &io::Error::other(error));
        }
        writer.failure.is_none()
    }

    fn fail(&self, writer: &mut Writer, error: &io::Error) {
        writer.journal.fail();
        // Best effort: the disk may refuse this too.
        let _ = File::create(self.path.with_file_name(UNSURE));
        let failure = writer.failure.get_or_insert_with(|| Arc::new(named(&self.path, error)));
        let _ = self.publisher.send_replace(Err(Arc::clone(failure)));
    }
}

impl Log for Wal {
    fn append(&self, entries: &mut dyn Iterator<Item = Entry>, result: Option<PathBuf>) -> u64 {
        let mut writer = lock(&self.writer);
        writer.files.extend(result);
        writer.buffered.extend(entries);
        writer.is_unflushed = true;
        if writer.buffered.len() >= MAX_BUFFERED && !self.encode(&mut writer) {
            return u64::MAX;
        }
        // Buffered entries are written together, so any position beyond the current end covers them all.
        writer.journal.written() + u64::from(!writer.buffered.is_empty())
    }

    fn flush(&self) -> Option<u64> {
        let mut writer = lock(&self.writer);
        let needs_sync = writer.is_unflushed;
        let end = self.write(&mut writer);
        // The sync thread takes this lock first.
        drop(writer);
        if needs_sync {
            let _ = self.wake.try_send(());
        }
        end
    }

    fn sync(&self) -> io::Result<()> {
        let _syncing = lock(&self.syncing);
        let mut writer = lock(&self.writer);
        let is_uncommitted = |end: &u64| self.committed.borrow().as_ref().is_ok_and(|committed| committed < end);
        if let Some(end) = self.write(&mut writer).filter(is_uncommitted) {
            let files = std::mem::take(&mut writer.files);
            drop(writer);
            let synced = sync_files(&files).and_then(|()| sync_folders_of(&files)).and_then(|()| self.storage.sync());
            writer = lock(&self.writer);
            match synced {
                Ok(()) if writer.failure.is_none() => {
                    writer.journal.note_synced(end);
                    let _ = self.publisher.send_replace(Ok(end));
                }
                Ok(()) => {}
                Err(error) => self.fail(&mut writer, &error),
            }
        }
        writer.failure.as_deref().map_or(Ok(()), |failure| Err(copy_of(failure)))
    }

    fn committed(&self) -> &watch::Receiver<Committed> {
        &self.committed
    }
}

/// Fails the journal if the sync thread panics, so that nobody waits for a commit that never comes.
struct FailOnPanic(Weak<Wal>);

impl Drop for FailOnPanic {
    fn drop(&mut self) {
        if thread::panicking()
            && let Some(wal) = self.0.upgrade()
        {
            wal.fail(&mut lock(&wal.writer), &io::Error::other("the journal writer thread panicked"));
        }
    }
}

/// Syncs after each flush, until the journal is dropped.
async fn keep_synced(system: Arc<dyn System>, wal: Weak<Wal>, mut woken: mpsc::Receiver<()>) {
    let wal = FailOnPanic(wal);
    let mut group_commit = GroupCommit::new(system.uptime());
    while woken.recv().await.is_some() {
        checkpoint();
        if let Some(delay) = group_commit.delay(system.uptime()) {
            system.sleep(delay).await;
        }
        let _ = woken.try_recv();
        let Some(wal) = wal.0.upgrade() else { return };
        // An error is published through `committed`.
        let _ = wal.sync();
    }
}

#[cfg(test)]
mod tests {
    use titan_proto::id::{JobId, TaskId};

    use super::*;
    use crate::journal::Journal;
    use crate::system::Os;

    fn system() -> Arc<dyn System> {
        Arc::new(Os)
    }

    fn told(index: u32) -> Entry {
        Entry::Told { task: TaskId { job: JobId(0), index } }
    }

    #[test]
    fn what_was_noted_becomes_durable_and_is_there_afterwards() {
        let folder = tempfile::tempdir().unwrap();
        let result = folder.path().join("result");
        std::fs::write(&result, "x").unwrap();
        let journal = Journal::open(&system(), folder.path(), |_, _| panic!("it is new")).unwrap();
        // A file that is there no more is nothing to wait for.
        let files = [result, folder.path().join("gone")];
        let note = |index| journal.write([told(index)], Some(files[index as usize % 2].clone()));
        let numbers: Vec<u64> = (0..100).map(note).collect();
        assert!(numbers.is_sorted_by(|a, b| a < b), "{numbers:?}");
        journal.sync().unwrap();
        let last = numbers[99];
        assert_eq!((journal.committed_now(), *journal.committed().borrow().as_ref().unwrap()), (last, last));
        drop(journal);
        let mut entries = Vec::new();
        Journal::open(&system(), folder.path(), |entry, _| entries.push(entry)).unwrap();
        assert_eq!(entries, (0..100).map(told).collect::<Vec<_>>());
    }

    #[test]
    fn what_is_noted_soon_is_durable_together_and_takes_one_frame() {
        let folder = tempfile::tempdir().unwrap();
        let journal = Journal::open(&system(), folder.path(), |_, _| panic!("it is new")).unwrap();
        let begin = journal.committed_now();
        for index in 0..10 {
            journal.write([told(index)], None);
        }
        journal.sync().unwrap();
        let before = journal.committed_now();
        // The last ten, and then more than is gathered.
        let all = 20 + 2 * MAX_BUFFERED as u32;
        for (range, most_bytes) in [(10..20, (before - begin) / 2), (20..all, u64::MAX)] {
            let before = journal.committed_now();
            let noted: Vec<u64> = range.map(|index| journal.append([told(index)], None)).collect();
            assert!(noted.iter().all(|at| *at > before), "not on the disk: {noted:?}, {before}");
            journal.sync().unwrap();
            let durable = journal.committed_now();
            assert!(noted.iter().all(|at| *at <= durable), "on the disk: {noted:?}, {durable}");
            assert!(durable - before <= most_bytes, "{} bytes, at most {most_bytes}", durable - before);
        }
        drop(journal);
        let mut entries = Vec::new();
        Journal::open(&system(), folder.path(), |entry, _| entries.push(entry)).unwrap();
        assert_eq!(entries, (0..all).map(told).collect::<Vec<_>>());
    }

    #[test]
    fn a_failure_is_told_to_all_who_wait() {
        let folder = tempfile::tempdir().unwrap();
        let journal = Journal::open(&system(), folder.path(), |_, _| ()).unwrap();
        let long = Entry::Taken { task: TaskId { job: JobId(0), index: 0 }, values: vec![vec![0; 2 << 20]] };
        assert!(journal.flush());
        assert_eq!(journal.write([long], None), u64::MAX);
        assert!(!journal.flush(), "nothing may be sent that rests on it");
        let error = journal.sync().unwrap_err().to_string();
        assert!(error.contains("journal: an entry is too long"), "{error}");
        assert!(journal.committed().borrow().is_err());
    }
}
