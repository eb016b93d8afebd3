//! The lock files of a batch. The process that holds a lock writes its PID and host name into the file.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use titan_fs::error_with_path;

/// The file that is locked by the process that has the batch open.
const LOCK_FILE: &str = "lock";
/// The file that `titan detach` locks while it hands the batch over to its hosts.
const HANDOVER_LOCK_FILE: &str = "handover";

/// How long to wait for a lock whose holder cannot be identified.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

pub fn open_lock_file(path: &Path) -> io::Result<File> {
    let result = OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(0o600).open(path);
    result.map_err(|error| error_with_path(path, &error))
}

/// The process that holds a lock. The PID is 0 if the process could not be identified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockHolder {
    pub pid: u32,
    pub host: String,
}

impl std::fmt::Display for LockHolder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.pid {
            0 => f.write_str("another titan process"),
            pid => write!(f, "titan process {pid} on {}", self.host),
        }
    }
}

/// An exclusive file lock. The file identifies this process until the lock is dropped.
#[derive(Debug)]
pub(super) struct ExclusiveLock(File);

impl ExclusiveLock {
    /// Acquires the lock, or returns its current holder.
    ///
    /// Calls `wait` and tries again while another process probes the lock by briefly taking a shared lock, or while a
    /// new holder has not written its identity yet.
    fn acquire(path: &Path, mut wait: impl FnMut()) -> io::Result<Result<Self, LockHolder>> {
        let mut file = open_lock_file(path)?;
        let deadline = Instant::now() + ACQUIRE_TIMEOUT;
        loop {
            match file.try_lock() {
                Ok(()) => break,
                // Probe the lock instead of trusting the file's contents, which a killed process leaves behind.
                Err(fs::TryLockError::WouldBlock) => match current_holder(path) {
                    Some(holder) if holder.pid > 0 => return Ok(Err(holder)),
                    _ if Instant::now() >= deadline => return Ok(Err(LockHolder { pid: 0, host: String::new() })),
                    _ => wait(),
                },
                Err(fs::TryLockError::Error(error)) => return Err(error_with_path(path, &error)),
            }
        }
        file.set_len(0)?;
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        file.write_all(format!("{} {host}", std::process::id()).as_bytes())?;
        Ok(Ok(Self(file)))
    }
}

impl Drop for ExclusiveLock {
    fn drop(&mut self) {
        let _ = self.0.set_len(0);
        // Closing is not enough: a child process shares the descriptor between fork and exec.
        let _ = self.0.unlock();
    }
}

/// Acquires the lock of a batch directory, or returns its current holder.
pub(super) fn lock_batch(batch_dir: &Path) -> io::Result<Result<ExclusiveLock, LockHolder>> {
    ExclusiveLock::acquire(&batch_dir.join(LOCK_FILE), || thread::sleep(RETRY_INTERVAL))
}

/// The lock that is held during a handover. It prevents other processes from resuming or detaching the batch. A manager
/// that has paused for the handover stays paused while this lock is held.
#[derive(Debug)]
pub struct HandoverLock {
    path: PathBuf,
    _lock: ExclusiveLock,
}

impl HandoverLock {
    /// Starts a handover, or returns the process that is already performing one.
    pub fn acquire(batch_dir: &Path) -> io::Result<Result<Self, LockHolder>> {
        let path = batch_dir.join(HANDOVER_LOCK_FILE);
        Ok(ExclusiveLock::acquire(&path, || thread::sleep(RETRY_INTERVAL))?.map(|lock| Self { path, _lock: lock }))
    }
}

impl Drop for HandoverLock {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

/// Returns the process that has the batch directory open. To find out who runs the batch, use
/// [`super::owner::BatchOwner`].
pub fn batch_holder(batch_dir: &Path) -> Option<LockHolder> {
    current_holder(&batch_dir.join(LOCK_FILE))
}

/// Returns the process that is detaching a batch.
pub fn handover_holder(batch_dir: &Path) -> Option<LockHolder> {
    current_holder(&batch_dir.join(HANDOVER_LOCK_FILE))
}

/// Returns `true` if the process that has the batch directory open is detaching the batch, instead of running it.
pub fn is_held_for_handover(batch_dir: &Path) -> bool {
    handover_holder(batch_dir).is_some_and(|holder| batch_holder(batch_dir) == Some(holder))
}

/// Returns `true` if it is certain that no process holds the handover lock. Unlike [`handover_holder`], this does not
/// treat an I/O error as an unlocked file.
pub fn is_handover_released(batch_dir: &Path) -> bool {
    match File::open(batch_dir.join(HANDOVER_LOCK_FILE)) {
        Ok(lock) => lock.try_lock_shared().is_ok(),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

fn current_holder(path: &Path) -> Option<LockHolder> {
    let mut lock = File::open(path).ok()?;
    match lock.try_lock_shared() {
        Err(fs::TryLockError::WouldBlock) => Some(read_holder(&mut lock)),
        _ => None,
    }
}

/// Parses the `PID HOST` text of a lock file.
fn read_holder(lock: &mut File) -> LockHolder {
    let mut text = String::new();
    let _ = lock.take(1_000).read_to_string(&mut text);
    let (pid, host) = text.trim().split_once(' ').unwrap_or(("0", ""));
    LockHolder { pid: pid.parse().unwrap_or(0), host: titan_config::text::printable(host) }
}

/// Acquires the lock of a batch that no process has open. Returns `None` if there is no lock file, because the batch's
/// process died before creating it. Fails if the lock is held or its state cannot be determined.
pub(super) fn lock_if_abandoned(batch_dir: &Path) -> io::Result<Option<File>> {
    // On NFS a file can be locked exclusively only if it was opened for writing.
    match File::options().read(true).write(true).open(batch_dir.join(LOCK_FILE)) {
        Ok(lock) => lock.try_lock().map(|()| Some(lock)).map_err(|error| io::Error::other(error.to_string())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_lock_with_stale_identity_is_not_reported_as_holder() {
        let batch_dir = tempfile::tempdir().unwrap();
        let path = batch_dir.path().join(LOCK_FILE);
        fs::write(&path, "4242 killed").unwrap();
        let reader = File::open(&path).unwrap();
        reader.lock_shared().unwrap();
        let _lock = ExclusiveLock::acquire(&path, || reader.unlock().unwrap()).unwrap().unwrap();
        assert_eq!(batch_holder(batch_dir.path()).unwrap().pid, std::process::id());
    }

    #[test]
    fn acquire_waits_for_new_holder_to_write_its_identity() {
        let batch_dir = tempfile::tempdir().unwrap();
        let path = batch_dir.path().join(LOCK_FILE);
        let new_holder = open_lock_file(&path).unwrap();
        new_holder.lock().unwrap();
        let result = ExclusiveLock::acquire(&path, || fs::write(&path, "4242 laptop").unwrap()).unwrap();
        assert_eq!(result.unwrap_err(), LockHolder { pid: 4242, host: "laptop".to_owned() });
    }

    #[test]
    fn drop_unlocks_despite_inherited_descriptor() {
        let batch_dir = tempfile::tempdir().unwrap();
        let lock = lock_batch(batch_dir.path()).unwrap().unwrap();
        let _inherited_descriptor = lock.0.try_clone().unwrap();
        drop(lock);
        assert_eq!(batch_holder(batch_dir.path()), None);
    }

    #[test]
    fn handover_lock_is_exclusive() {
        let batch_dir = tempfile::tempdir().unwrap();
        let handover = HandoverLock::acquire(batch_dir.path()).unwrap().unwrap();
        assert_eq!(
            HandoverLock::acquire(batch_dir.path()).unwrap().err(),
            Some(handover_holder(batch_dir.path()).unwrap())
        );
        assert_eq!(batch_holder(batch_dir.path()), None);
        drop(handover);
        assert_eq!(handover_holder(batch_dir.path()), None);
    }
}
