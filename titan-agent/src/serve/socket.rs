//! The Unix socket on which a detached agent accepts connections, along with the agent's log and liveness lock.
//!
//! The *liveness lock* is a file lock that the agent and its *watcher* (the parent process that cleans up after it)
//! hold until both have exited.
//!
//! The files are in a private directory that is local to the machine and survives logout. Their name is derived from
//! the batch and the host. Any process of the same user that knows the name may connect.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use titan_fs::{cache, private_dir};

/// The warning that is printed if no socket directory can be created.
pub(super) const NO_SOCKET_DIR_WARNING: &str = "cannot create a private directory in /tmp, /var/tmp or /dev/shm (check whether \
     another user owns the titan-meet-UID directory); the agent will exit when its connection closes";
/// Age at which a log without an agent is considered stale. A newer log may belong to an agent that is still starting.
const STALE_LOG_AGE: Duration = Duration::from_secs(60);
/// Extensions of the socket, the symlink that names its owner's build, the log and the liveness lock.
const FILE_EXTENSIONS: [&str; 4] = ["sock", "build", "log", "alive"];
const MAX_NAME_CHARS: usize = 32;

/// The location of an agent's socket, log and liveness lock.
#[derive(Debug, Clone)]
pub struct AgentSocket {
    dir: PathBuf,
    name: String,
}

impl AgentSocket {
    /// Locates the socket called `name`, and creates its directory if necessary.
    ///
    /// Returns `None` if the name is invalid or no private directory is available.
    pub fn locate(name: &str) -> Option<Self> {
        if name.is_empty() || name.len() > MAX_NAME_CHARS || !name.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
            return None;
        }
        let dirs: Vec<PathBuf> = private_dir::machine_dirs().collect();
        let socket_in = |dir: &PathBuf| Self { dir: dir.clone(), name: name.to_owned() };
        // Prefer the directory that already contains this agent's liveness lock. It may not be the first candidate, if
        // another user owned that one when the agent started.
        let mut candidates = dirs.iter().filter(|dir| private_dir::is_private(dir)).map(socket_in);
        let existing_socket = candidates.find(|socket| socket.path("alive").symlink_metadata().is_ok());
        existing_socket.or_else(|| dirs.iter().find(|dir| private_dir::ensure(dir).is_ok()).map(socket_in))
    }

    /// Returns the rendezvous name.
    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Tries to acquire the liveness lock.
    ///
    /// Returns `None` if an agent of this name or its watcher may still be running. The watcher kills the agent's
    /// remaining tasks before it releases the lock, so acquiring the lock also shows that those tasks have stopped.
    pub fn try_lock_liveness(&self) -> io::Result<Option<File>> {
        let file = private_dir::open_or_create_file(&self.dir, &self.path("alive"), OpenOptions::new().write(true))?;
        match file.try_lock() {
            Ok(()) => {}
            Err(fs::TryLockError::WouldBlock) => return Ok(None),
            Err(fs::TryLockError::Error(error)) => return Err(error),
        }
        // The previous holder may have unlinked the file between our `open` and `try_lock`.
        let is_same_inode =
            || Some(rustix::fs::fstat(&file).ok()?.st_ino == rustix::fs::stat(self.path("alive")).ok()?.st_ino);
        if is_same_inode() == Some(true) { Ok(Some(file)) } else { Ok(None) }
    }

    /// Binds the socket. The caller must ensure that no other agent of this name is running.
    pub fn listen(&self) -> io::Result<UnixListener> {
        let socket_path = self.path("sock");
        private_dir::ensure(&self.dir)?;
        // A killed agent leaves its socket file behind.
        let _ = fs::remove_file(&socket_path);
        // A symlink needs no space on a full disk, as long as its target is short.
        let _ = fs::remove_file(self.path("build"));
        symlink(build_label(), self.path("build"))?;
        let listener = UnixListener::bind(&socket_path)?;
        fs::set_permissions(&socket_path, fs::Permissions::from_mode(0o600))?;
        Ok(listener)
    }

    /// Returns true if the process that has last bound the socket is of this protocol and build.
    pub(super) fn is_of_this_build(&self) -> bool {
        fs::read_link(self.path("build")).is_ok_and(|label| label == Path::new(&build_label()))
    }

    /// Returns true if the socket's file exists.
    pub(super) fn is_listening(&self) -> bool {
        self.path("sock").symlink_metadata().is_ok()
    }

    /// Removes the socket's file, so that no more bridges connect.
    pub(super) fn stop_listening(&self) {
        // The file may already be gone.
        let _ = fs::remove_file(self.path("sock"));
    }

    /// Connects to the agent, and verifies that it runs as the current user.
    pub fn connect(&self) -> io::Result<UnixStream> {
        let stream = UnixStream::connect(self.path("sock"))?;
        if is_same_user(&stream) {
            Ok(stream)
        } else {
            Err(io::Error::other("the agent socket belongs to another user"))
        }
    }

    /// Opens the agent's log for appending, and creates it if necessary. The log captures stderr, which has no other
    /// reader while the agent is detached.
    pub fn open_log_for_append(&self) -> io::Result<File> {
        private_dir::open_or_create_file(&self.dir, &self.path("log"), OpenOptions::new().append(true))
    }

    /// Opens the agent's log for reading. The handle remains valid after the log is removed, so open it early.
    pub fn open_log(&self) -> io::Result<File> {
        File::open(self.path("log"))
    }

    /// Removes this agent's files, and those of stale agents in the same directory.
    pub fn remove(&self) {
        self.remove_files();
        self.remove_stale(STALE_LOG_AGE);
        // This succeeds only if the directory is empty.
        let _ = fs::remove_dir(&self.dir);
    }

    fn remove_files(&self) {
        for extension in FILE_EXTENSIONS {
            let _ = fs::remove_file(self.path(extension));
        }
    }

    /// Removes the files of agents that were killed together with their watchers, or that failed to start.
    ///
    /// An agent counts as stale if its log is at least `min_age` old and its liveness lock is free.
    fn remove_stale(&self, min_age: Duration) {
        let is_old_enough =
            |path: &PathBuf| path.symlink_metadata().is_ok_and(|metadata| cache::age(&metadata) >= min_age);
        let is_log = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "log");
        for log in cache::dir_entries(&self.dir).filter(is_log).filter(is_old_enough) {
            let name = log.file_stem().unwrap_or_default().to_string_lossy().into_owned();
            let socket = Self { dir: self.dir.clone(), name };
            // Hold the lock during the removal, so that no new agent starts under this name in the meantime.
            let liveness_lock = File::options().write(true).open(socket.path("alive")).ok();
            if liveness_lock.as_ref().is_none_or(|liveness_lock| liveness_lock.try_lock().is_ok()) {
                socket.remove_files();
            }
        }
    }

    fn path(&self, extension: &str) -> PathBuf {
        self.dir.join(format!("{}.{extension}", self.name))
    }
}

fn build_label() -> String {
    format!("{}-{}", titan_proto::PROTOCOL_VERSION, crate::version::build_id())
}

/// Returns true if the peer of `stream` runs as the current user.
pub fn is_same_user(stream: &UnixStream) -> bool {
    let uid = rustix::process::geteuid();
    titan_platform::network::peer_uid(stream).is_ok_and(|peer_uid| peer_uid == uid.as_raw())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn temp_socket() -> AgentSocket {
        let dir = std::env::temp_dir()
            .join(format!("titan-meet-test-{:?}", std::thread::current().id()).replace(['(', ')'], ""));
        AgentSocket { dir, name: "x".to_owned() }
    }

    #[test]
    fn socket_is_exclusive_private_and_fully_removed() {
        let socket = temp_socket();
        let liveness_lock = socket.try_lock_liveness().unwrap().expect("the lock is free");
        assert!(socket.try_lock_liveness().unwrap().is_none());
        assert!(socket.connect().is_err());
        let listener = socket.listen().unwrap();
        let client = socket.connect().unwrap();
        let (server, _) = listener.accept().unwrap();
        assert!(is_same_user(&client) && is_same_user(&server));
        let mode = fs::metadata(socket.path("sock")).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        socket.open_log_for_append().unwrap();
        drop(liveness_lock);
        socket.remove();
        assert!(socket.try_lock_liveness().unwrap().is_some());
        socket.remove();
        assert!(!socket.dir.exists());
    }

    #[test]
    fn stale_files_are_removed_unless_agent_is_running() {
        let dir = tempfile::tempdir().unwrap();
        let socket_named = |name: &str| AgentSocket { dir: dir.path().join("met"), name: name.to_owned() };
        let running = socket_named("living");
        let killed = socket_named("killed");
        let starting = socket_named("unborn");
        let exiting = socket_named("last");
        let liveness_lock = running.try_lock_liveness().unwrap().unwrap();
        drop(killed.try_lock_liveness().unwrap().unwrap());
        drop(killed.listen().unwrap());
        for socket in [&running, &killed, &starting, &exiting] {
            socket.open_log_for_append().unwrap();
        }
        exiting.remove();
        assert!(starting.path("log").exists(), "a recent log may belong to a starting agent");
        exiting.remove_stale(Duration::ZERO);
        let file_count = || fs::read_dir(&exiting.dir).into_iter().flatten().count();
        assert_eq!(file_count(), 2);
        assert!(running.path("log").exists() && running.path("alive").exists());
        drop(liveness_lock);
        running.remove();
        assert_eq!(file_count(), 0);
    }

    #[test]
    fn startup_tolerates_concurrent_directory_removal() {
        let parent = tempfile::tempdir().unwrap();
        let socket_named = |name: &str| AgentSocket { dir: parent.path().join("met"), name: name.to_owned() };
        let starting = socket_named("starting");
        let exiting = socket_named("exiting");
        std::thread::scope(|scope| {
            let starter = scope.spawn(|| {
                for _ in 0..200 {
                    starting.open_log_for_append().unwrap();
                    starting.remove();
                    assert!(starting.try_lock_liveness().unwrap().is_some());
                    starting.remove();
                }
            });
            while !starter.is_finished() {
                exiting.remove();
            }
        });
    }

    #[test]
    fn invalid_names_are_rejected() {
        assert!(
            AgentSocket::locate("").is_none()
                && AgentSocket::locate("../x").is_none()
                && AgentSocket::locate(&"x".repeat(MAX_NAME_CHARS + 1)).is_none()
        );
    }
}
