//! Place where an agent is met that runs apart from its connections: a socket in a folder that is this user's alone. The folder is
//! on this machine itself and doesn't go at logout. The socket's name is made of the batch and the host: each process of this user
//! that knows it may connect.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::{cache, own_folder};

/// Folders in which the folder may be. They are the same for every process of this user, whatever its environment says, and short.
const PARENTS: [&str; 3] = ["/tmp", "/var/tmp", "/dev/shm"];
/// Message for the case that no folder can be made.
pub(super) const NOWHERE: &str = "cannot create a private directory in /tmp, /var/tmp or /dev/shm (check whether \
     another user owns the titan-meet-UID directory); the agent will exit when its connection closes";
/// Age at which a log without an agent is left over. A younger one may belong to an agent that is just being started.
const STALE_SPAN: Duration = Duration::from_secs(60);
/// File extensions of the parts of a place.
const PARTS: [&str; 3] = ["sock", "log", "alive"];
/// Longest name of a place, in characters.
const MAX_NAME_CHARS: usize = 32;

/// A place to meet.
#[derive(Debug, Clone)]
pub struct Meeting {
    folder: PathBuf,
    name: String,
}

impl Meeting {
    /// Returns the place of that name. None: the name isn't valid, or there is no folder for it.
    pub fn named(name: &str) -> Option<Self> {
        if name.is_empty() || name.len() > MAX_NAME_CHARS || !name.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
            return None;
        }
        let user = rustix::process::geteuid().as_raw();
        let parents = PARENTS.map(Path::new).into_iter().filter(|parent| own_folder::is_safe_in(parent));
        let folders: Vec<PathBuf> = parents.map(|parent| parent.join(format!("titan-meet-{user}"))).collect();
        let in_folder = |folder: &PathBuf| Self { folder: folder.clone(), name: name.to_owned() };
        // A place that exists comes first: it may have begun while somebody else had the name of the first folder.
        let mut met = folders.iter().filter(|folder| own_folder::is_ours(folder)).map(in_folder);
        let found = met.find(|meeting| meeting.path("alive").symlink_metadata().is_ok());
        found.or_else(|| folders.iter().find(|folder| own_folder::make(folder).is_ok()).map(in_folder))
    }

    /// Takes the lock that an agent's watcher and the agent itself hold until both have ended. None: the agent of that name, or
    /// something that it ran, may still be there.
    pub fn take_alive(&self) -> io::Result<Option<File>> {
        let file = own_folder::create_file(&self.folder, &self.path("alive"), OpenOptions::new().write(true))?;
        match file.try_lock() {
            Ok(()) => {}
            Err(fs::TryLockError::WouldBlock) => return Ok(None),
            Err(fs::TryLockError::Error(error)) => return Err(error),
        }
        // The last holder of the lock may have removed the file before it could be locked here.
        let is_same =
            || Some(rustix::fs::fstat(&file).ok()?.st_ino == rustix::fs::stat(self.path("alive")).ok()?.st_ino);
        if is_same() == Some(true) { Ok(Some(file)) } else { Ok(None) }
    }

    /// Opens the agent's end of the socket.
    pub fn listen(&self) -> io::Result<UnixListener> {
        let socket = self.path("sock");
        // An agent that was killed leaves its socket. The caller has made sure that this agent is gone.
        let _ = fs::remove_file(&socket);
        let listener = UnixListener::bind(&socket)?;
        fs::set_permissions(&socket, fs::Permissions::from_mode(0o600))?;
        Ok(listener)
    }

    /// Connects to the agent, if it is this user who listens.
    pub fn connect(&self) -> io::Result<UnixStream> {
        let stream = UnixStream::connect(self.path("sock"))?;
        if is_own(&stream) { Ok(stream) } else { Err(io::Error::other("the agent socket belongs to another user")) }
    }

    /// Opens the log for what the agent says when nobody may be there to hear it.
    pub fn make_log(&self) -> io::Result<File> {
        own_folder::create_file(&self.folder, &self.path("log"), OpenOptions::new().append(true))
    }

    /// Opens the log to read what the agent has said and will say. The log has to be opened before it is removed.
    pub fn open_log(&self) -> io::Result<File> {
        File::open(self.path("log"))
    }

    /// Removes the place: nobody is met here any more.
    pub fn remove(&self) {
        self.remove_parts();
        self.sweep(STALE_SPAN);
        // The folder goes only when it is empty.
        let _ = fs::remove_dir(&self.folder);
    }

    fn remove_parts(&self) {
        PARTS.iter().for_each(|part| drop(fs::remove_file(self.path(part))));
    }

    /// Removes the places of agents that were killed with their watchers, or that never came to be. Their logs are at least as old as
    /// `stale`, and nobody holds their locks.
    fn sweep(&self, stale: Duration) {
        let is_stale = |path: &PathBuf| path.symlink_metadata().is_ok_and(|metadata| cache::age(&metadata) >= stale);
        let is_log = |path: &PathBuf| path.extension().is_some_and(|part| part == "log");
        for log in cache::children(&self.folder).filter(is_log).filter(is_stale) {
            let name = log.file_stem().unwrap_or_default().to_string_lossy().into_owned();
            let place = Self { folder: self.folder.clone(), name };
            // The lock is held until everything is gone, so that nobody begins there meanwhile.
            let alive = File::options().write(true).open(place.path("alive")).ok();
            if alive.as_ref().is_none_or(|alive| alive.try_lock().is_ok()) {
                place.remove_parts();
            }
        }
    }

    fn path(&self, part: &str) -> PathBuf {
        self.folder.join(format!("{}.{part}", self.name))
    }
}

/// Returns true if the other end of a connection is this user's.
pub fn is_own(stream: &UnixStream) -> bool {
    let user = rustix::process::geteuid();
    titan_platform::network::peer_uid(stream).is_ok_and(|peer| peer == user.as_raw())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn meeting() -> Meeting {
        let folder = std::env::temp_dir()
            .join(format!("titan-meet-test-{:?}", std::thread::current().id()).replace(['(', ')'], ""));
        Meeting { folder, name: "x".to_owned() }
    }

    #[test]
    fn one_agent_at_a_time_is_met_and_nothing_is_left_of_it() {
        let meeting = meeting();
        let alive = meeting.take_alive().unwrap().expect("nobody is there");
        assert!(meeting.take_alive().unwrap().is_none());
        assert!(meeting.connect().is_err());
        let listener = meeting.listen().unwrap();
        let here = meeting.connect().unwrap();
        let (there, _) = listener.accept().unwrap();
        assert!(is_own(&here) && is_own(&there));
        let mode = fs::metadata(meeting.path("sock")).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        meeting.make_log().unwrap();
        drop(alive);
        meeting.remove();
        assert!(meeting.take_alive().unwrap().is_some());
        meeting.remove();
        assert!(!meeting.folder.exists());
    }

    #[test]
    fn what_killed_agents_left_goes_with_the_next_and_living_ones_keep_theirs() {
        let folder = tempfile::tempdir().unwrap();
        let place = |name: &str| Meeting { folder: folder.path().join("met"), name: name.to_owned() };
        let living = place("living");
        let killed = place("killed");
        let unborn = place("unborn");
        let last = place("last");
        let alive = living.take_alive().unwrap().unwrap();
        drop(killed.take_alive().unwrap().unwrap());
        drop(killed.listen().unwrap());
        for meeting in [&living, &killed, &unborn, &last] {
            meeting.make_log().unwrap();
        }
        last.remove();
        assert!(unborn.path("log").exists(), "it may be about to begin");
        last.sweep(Duration::ZERO);
        let left = || fs::read_dir(&last.folder).into_iter().flatten().count();
        assert_eq!(left(), 2);
        assert!(living.path("log").exists() && living.path("alive").exists());
        drop(alive);
        living.remove();
        assert_eq!(left(), 0);
    }

    #[test]
    fn an_agent_starts_while_agents_of_other_batches_exit() {
        let parent = tempfile::tempdir().unwrap();
        let meeting = |name: &str| Meeting { folder: parent.path().join("met"), name: name.to_owned() };
        let starting = meeting("starting");
        let exiting = meeting("exiting");
        std::thread::scope(|scope| {
            let starts = scope.spawn(|| {
                for _ in 0..200 {
                    starting.make_log().unwrap();
                    starting.remove();
                    assert!(starting.take_alive().unwrap().is_some());
                    starting.remove();
                }
            });
            while !starts.is_finished() {
                exiting.remove();
            }
        });
    }

    #[test]
    fn a_name_is_letters_and_digits() {
        assert!(
            Meeting::named("").is_none()
                && Meeting::named("../x").is_none()
                && Meeting::named(&"x".repeat(33)).is_none()
        );
    }
}
