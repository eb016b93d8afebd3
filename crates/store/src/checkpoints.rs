//! Stores the latest checkpoint of each unfinished task as an archive in the batch directory. A newer checkpoint
//! replaces the stored one atomically.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use titan_fs::{create_private_dir_all, create_private_file, sync};
use titan_platform::sync::lock;
use titan_proto::id::{AttemptId, TaskId};

use super::incremental_sync::IncrementalSyncFile;
use super::spool::SPOOL_DIR;

/// Subdirectory of the batch directory that holds one checkpoint file per task.
pub const CHECKPOINTS_DIR: &str = "checkpoints";

/// Returns the path of a task's checkpoint. The file may not exist.
pub fn checkpoint_path(batch_dir: &Path, task: TaskId) -> PathBuf {
    batch_dir.join(CHECKPOINTS_DIR).join(task.to_string())
}

/// The checkpoints of a batch. Clones share the same state.
#[derive(Debug, Clone)]
pub struct Checkpoints {
    batch_dir: PathBuf,
    /// The newest attempt that has saved a checkpoint, for each task. An older attempt may still be running on a host
    /// that was unreachable, and must not overwrite that checkpoint.
    latest_attempts: Arc<Mutex<BTreeMap<TaskId, AttemptId>>>,
}

/// A checkpoint that is being received. Its temporary file is deleted on drop.
#[derive(Debug)]
pub struct IncomingCheckpoint {
    attempt: AttemptId,
    /// The path of the temporary file.
    path: PathBuf,
    /// The open temporary file, or the error from creating or writing it.
    file: io::Result<IncrementalSyncFile>,
    received_bytes: u64,
    crc: crc32fast::Hasher,
}

impl Checkpoints {
    pub fn new(batch_dir: &Path) -> Self {
        Self { batch_dir: batch_dir.to_owned(), latest_attempts: Arc::default() }
    }

    /// Returns the path of a task's checkpoint, if the task has one.
    pub fn find(&self, task: TaskId) -> Option<PathBuf> {
        Some(checkpoint_path(&self.batch_dir, task)).filter(|path| path.exists())
    }

    /// Starts receiving a checkpoint from `attempt` into a temporary file.
    pub fn receive(&self, attempt: AttemptId) -> IncomingCheckpoint {
        let spool_dir = self.batch_dir.join(SPOOL_DIR);
        let path = spool_dir.join(format!("{attempt}.checkpoint"));
        let file = create_private_file(&path).map(|file| IncrementalSyncFile::new(file, spool_dir, 0));
        IncomingCheckpoint { attempt, path, file, received_bytes: 0, crc: crc32fast::Hasher::new() }
    }

    /// Installs `incoming` as the task's checkpoint. Returns `false` if its length or CRC is not as expected, or if a
    /// newer attempt has already saved a checkpoint.
    pub fn commit(
        &self,
        mut incoming: IncomingCheckpoint,
        task: TaskId,
        expected_bytes: u64,
        expected_crc: u32,
    ) -> io::Result<bool> {
        if incoming.received_bytes != expected_bytes || incoming.crc.clone().finalize() != expected_crc {
            return Ok(false);
        }
        // Return any deferred write error, and close the file.
        std::mem::replace(&mut incoming.file, Err(io::ErrorKind::NotFound.into()))?.flush()?;
        sync::sync(&incoming.path)?;
        create_private_dir_all(&self.batch_dir.join(CHECKPOINTS_DIR))?;
        let mut latest_attempts = lock(&self.latest_attempts);
        if latest_attempts.get(&task).is_some_and(|latest_attempt| *latest_attempt > incoming.attempt) {
            return Ok(false);
        }
        latest_attempts.insert(task, incoming.attempt);
        fs::rename(&incoming.path, checkpoint_path(&self.batch_dir, task)).map(|()| true)
    }

    /// Deletes the checkpoint of a task that has completed.
    pub fn remove(&self, task: TaskId) {
        lock(&self.latest_attempts).remove(&task);
        let _ = fs::remove_file(checkpoint_path(&self.batch_dir, task));
    }
}

impl IncomingCheckpoint {
    /// Appends data to the checkpoint. A write error is deferred until [`Checkpoints::commit`].
    pub fn append(&mut self, data: &[u8]) {
        self.received_bytes += data.len() as u64;
        self.crc.update(data);
        if let Ok(Err(error)) = self.file.as_mut().map(|file| file.write_all(data)) {
            self.file = Err(error);
            let _ = fs::remove_file(&self.path);
        }
    }
}

impl Drop for IncomingCheckpoint {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use titan_proto::id::{Epoch, JobId};

    use super::*;

    #[test]
    fn incomplete_or_stale_checkpoint_is_rejected() {
        let batch_dir = tempfile::tempdir().unwrap();
        create_private_dir_all(&batch_dir.path().join(SPOOL_DIR)).unwrap();
        let checkpoints = Checkpoints::new(batch_dir.path());
        let task = TaskId { job: JobId(0), index: 0 };
        let save = |attempt_number, received: &str, sent: &str| {
            let attempt = AttemptId { epoch: Epoch(1), number: attempt_number };
            let mut incoming = checkpoints.receive(attempt);
            incoming.append(received.as_bytes());
            checkpoints.commit(incoming, task, sent.len() as u64, crc32fast::hash(sent.as_bytes())).unwrap();
            fs::read_to_string(checkpoints.find(task).unwrap()).unwrap()
        };
        assert_eq!(save(2, "first", "first"), "first");
        assert_eq!(save(2, "ond", "second"), "first");
        assert_eq!(save(1, "stale", "stale"), "first");
        assert_eq!(save(3, "third", "third"), "third");
        assert_eq!(fs::read_dir(batch_dir.path().join(SPOOL_DIR)).unwrap().count(), 0);
    }
}
