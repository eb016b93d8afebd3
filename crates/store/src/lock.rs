//! The lock file of a batch. The process that runs the batch holds it and writes its identity into it.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use titan_config::paths::named;

/// Name of the lock file in a batch's directory.
const LOCK: &str = "lock";
/// Name of the file that `titan detach` locks while it takes a batch over.
const HANDOVER: &str = "handover";

/// Maximum wait for a lock that no named process holds, and the interval between attempts.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

pub(super) fn open_lock(path: &Path) -> io::Result<File> {
    let opened = OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(0o600).open(path);
    opened.map_err(|error| named(path, &error))
}

/// The titan that holds a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holder {
    pub pid: u32,
    pub host: String,
}

impl std::fmt::Display for Holder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.pid {
            0 => f.write_str("another titan process"),
            pid => write!(f, "titan process {pid} on {}", self.host),
        }
    }
}

/// An exclusive lock on a file, which names this process until the lock is dropped.
#[derive(Debug)]
pub(super) struct Lock(File);

impl Lock {
    /// Takes the lock, or returns who holds it. Calls `wait` while readers hold it, or a new holder has not written its name yet.
    fn acquire(path: &Path, mut wait: impl FnMut()) -> io::Result<Result<Self, Holder>> {
        let mut file = open_lock(path)?;
        let deadline = Instant::now() + ACQUIRE_TIMEOUT;
        loop {
            match file.try_lock() {
                Ok(()) => break,
                // The name in the file does not prove that there is a holder: a killed process leaves it behind.
                Err(fs::TryLockError::WouldBlock) => match holder_of(path) {
                    Some(holder) if holder.pid > 0 => return Ok(Err(holder)),
                    _ if Instant::now() >= deadline => return Ok(Err(Holder { pid: 0, host: String::new() })),
                    _ => wait(),
                },
                Err(fs::TryLockError::Error(error)) => return Err(named(path, &error)),
            }
        }
        file.set_len(0)?;
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        file.write_all(format!("{} {host}", std::process::id()).as_bytes())?;
        Ok(Ok(Self(file)))
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        let _ = self.0.set_len(0);
        // Closing is not enough: a child process shares the descriptor between fork and exec.
        let _ = self.0.unlock();
    }
}

/// Takes the lock of a batch, or returns who holds it.
pub(super) fn take_lock(batch: &Path) -> io::Result<Result<Lock, Holder>> {
    Lock::acquire(&batch.join(LOCK), || thread::sleep(RETRY_INTERVAL))
}

/// The lock of a handover. While it is held, nobody else can resume or detach the batch, and a paused manager stays paused.
#[derive(Debug)]
pub struct Handover {
    path: PathBuf,
    _lock: Lock,
}

impl Handover {
    /// Starts a handover, or returns the process that is already performing one.
    pub fn start(batch: &Path) -> io::Result<Result<Self, Holder>> {
        let path = batch.join(HANDOVER);
        Ok(Lock::acquire(&path, || thread::sleep(RETRY_INTERVAL))?.map(|lock| Self { path, _lock: lock }))
    }
}

impl Drop for Handover {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

/// Returns the process that has the batch directory open. To learn who runs the batch, use [`super::owner::Owner`].
pub fn holder(batch: &Path) -> Option<Holder> {
    holder_of(&batch.join(LOCK))
}

/// Returns the process that is detaching a batch.
pub fn handover(batch: &Path) -> Option<Holder> {
    holder_of(&batch.join(HANDOVER))
}

/// Returns true if no process holds the handover lock. An error, which [`handover`] ignores, proves nothing.
pub fn is_handover_released(batch: &Path) -> bool {
    match File::open(batch.join(HANDOVER)) {
        Ok(lock) => lock.try_lock_shared().is_ok(),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

fn holder_of(path: &Path) -> Option<Holder> {
    let mut lock = File::open(path).ok()?;
    match lock.try_lock_shared() {
        Err(fs::TryLockError::WouldBlock) => Some(read_holder(&mut lock)),
        _ => None,
    }
}

fn read_holder(lock: &mut File) -> Holder {
    let mut text = String::new();
    let _ = lock.take(1_000).read_to_string(&mut text);
    let (pid, host) = text.trim().split_once(' ').unwrap_or(("0", ""));
    Holder { pid: pid.parse().unwrap_or(0), host: titan_config::text::printable(host) }
}

/// Takes the lock of a batch whose titan is certainly gone. None: that titan died before it had made the lock. Fails if
/// the batch's titan lives, or that can't be told.
pub(super) fn take_over(batch: &Path) -> io::Result<Option<File>> {
    // On NFS a file can be locked exclusively only if it was opened for writing.
    match File::options().read(true).write(true).open(batch.join(LOCK)) {
        Ok(lock) => lock.try_lock().map(|()| Some(lock)).map_err(|error| io::Error::other(error.to_string())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_is_not_mistaken_for_a_killed_holder() {
        let batch = tempfile::tempdir().unwrap();
        let path = batch.path().join(LOCK);
        fs::write(&path, "4242 killed").unwrap();
        let reader = File::open(&path).unwrap();
        reader.lock_shared().unwrap();
        let _lock = Lock::acquire(&path, || reader.unlock().unwrap()).unwrap().unwrap();
        assert_eq!(holder(batch.path()).unwrap().pid, std::process::id());
    }

    #[test]
    fn a_holder_that_has_just_taken_the_lock_is_named() {
        let batch = tempfile::tempdir().unwrap();
        let path = batch.path().join(LOCK);
        let winner = open_lock(&path).unwrap();
        winner.lock().unwrap();
        let refused = Lock::acquire(&path, || fs::write(&path, "4242 laptop").unwrap()).unwrap();
        assert_eq!(refused.unwrap_err(), Holder { pid: 4242, host: "laptop".to_owned() });
    }

    #[test]
    fn an_inherited_descriptor_does_not_keep_a_dropped_lock() {
        let batch = tempfile::tempdir().unwrap();
        let lock = take_lock(batch.path()).unwrap().unwrap();
        let _inherited = lock.0.try_clone().unwrap();
        drop(lock);
        assert_eq!(holder(batch.path()), None);
    }

    #[test]
    fn a_batch_has_one_handover_at_a_time() {
        let batch = tempfile::tempdir().unwrap();
        let handover = Handover::start(batch.path()).unwrap().unwrap();
        assert_eq!(Handover::start(batch.path()).unwrap().err(), Some(super::handover(batch.path()).unwrap()));
        assert_eq!(holder(batch.path()), None);
        drop(handover);
        assert_eq!(super::handover(batch.path()), None);
    }
}
