//! The latest checkpoint of each unfinished task, as an archive in the batch directory. A newer one replaces it atomically.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use titan_collections::SortedMap;
use titan_platform::sync::lock;
use titan_proto::id::{AttemptId, TaskId};

use super::spool::SPOOL;
use super::steady::Steady;
use super::{disk, make_file, make_folders};

/// Subdirectory of the batch directory. Its files are named by task.
pub const DIRECTORY: &str = "checkpoints";

/// Returns where the checkpoint of a task is, if it has one.
pub fn path(batch: &Path, task: TaskId) -> PathBuf {
    batch.join(DIRECTORY).join(task.to_string())
}

/// The checkpoints of a batch. Clones share them.
#[derive(Debug, Clone)]
pub struct Checkpoints {
    batch: PathBuf,
    /// The newest attempt that has saved each task's checkpoint. An older one may still run on a host that was unreachable.
    writers: Arc<Mutex<SortedMap<TaskId, AttemptId>>>,
}

/// A checkpoint that is arriving. It is deleted on drop.
#[derive(Debug)]
pub struct Incoming {
    attempt: AttemptId,
    path: PathBuf,
    file: io::Result<Steady>,
    bytes: u64,
    crc: crc32fast::Hasher,
}

impl Checkpoints {
    pub fn new(batch: &Path) -> Self {
        Self { batch: batch.to_owned(), writers: Arc::default() }
    }

    pub fn find(&self, task: TaskId) -> Option<PathBuf> {
        Some(path(&self.batch, task)).filter(|path| path.exists())
    }

    pub fn receive(&self, attempt: AttemptId) -> Incoming {
        let spool = self.batch.join(SPOOL);
        let path = spool.join(format!("{attempt}.checkpoint"));
        let file = make_file(&path).map(|file| Steady::new(file, spool, 0));
        Incoming { attempt, path, file, bytes: 0, crc: crc32fast::Hasher::new() }
    }

    /// Makes a checkpoint the task's. Returns false if it is incomplete or outdated.
    pub fn commit(&self, mut incoming: Incoming, task: TaskId, bytes: u64, crc: u32) -> io::Result<bool> {
        if incoming.bytes != bytes || incoming.crc.clone().finalize() != crc {
            return Ok(false);
        }
        std::mem::replace(&mut incoming.file, Err(io::ErrorKind::NotFound.into()))?.flush()?;
        disk::sync(&incoming.path)?;
        make_folders(&self.batch.join(DIRECTORY))?;
        let mut writers = lock(&self.writers);
        if writers.get(&task).is_some_and(|writer| *writer > incoming.attempt) {
            return Ok(false);
        }
        writers.insert(task, incoming.attempt);
        fs::rename(&incoming.path, path(&self.batch, task)).map(|()| true)
    }

    /// Deletes the checkpoint of a task that has completed.
    pub fn remove(&self, task: TaskId) {
        lock(&self.writers).remove(&task);
        let _ = fs::remove_file(path(&self.batch, task));
    }
}

impl Incoming {
    /// An error is reported when the checkpoint is committed.
    pub fn append(&mut self, data: &[u8]) {
        self.bytes += data.len() as u64;
        self.crc.update(data);
        if let Ok(Err(error)) = self.file.as_mut().map(|file| file.write_all(data)) {
            self.file = Err(error);
            let _ = fs::remove_file(&self.path);
        }
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use titan_proto::id::{Epoch, JobId};

    use super::*;

    #[test]
    fn only_a_complete_checkpoint_of_the_newest_attempt_replaces_the_stored_one() {
        let batch = tempfile::tempdir().unwrap();
        make_folders(&batch.path().join(SPOOL)).unwrap();
        let checkpoints = Checkpoints::new(batch.path());
        let task = TaskId { job: JobId(0), index: 0 };
        let save = |number, arrived: &str, sent: &str| {
            let attempt = AttemptId { epoch: Epoch(1), number };
            let mut incoming = checkpoints.receive(attempt);
            incoming.append(arrived.as_bytes());
            checkpoints.commit(incoming, task, sent.len() as u64, crc32fast::hash(sent.as_bytes())).unwrap();
            fs::read_to_string(checkpoints.find(task).unwrap()).unwrap()
        };
        assert_eq!(save(2, "first", "first"), "first");
        assert_eq!(save(2, "ond", "second"), "first");
        assert_eq!(save(1, "stale", "stale"), "first");
        assert_eq!(save(3, "third", "third"), "third");
        assert_eq!(fs::read_dir(batch.path().join(SPOOL)).unwrap().count(), 0);
    }
}
