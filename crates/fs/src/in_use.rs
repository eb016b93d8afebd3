//! Marks the host cache as in use, while an agent runs or an environment is being installed.
//!
//! Another machine with the same home directory sees neither this one's processes nor, on many network file systems,
//! its locks. The marker is therefore a file that is renewed periodically. `clean.sh` in `titan-launch` reads it, and
//! so does an agent that evicts files from the cache.

use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, UNIX_EPOCH};

use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};

use crate::{cache, private_dir};

const RENEWAL_INTERVAL: Duration = Duration::from_secs(60);

/// Age at which a marker no longer counts, because its machine has crashed. `clean.sh` has the same limit.
const MAX_AGE: Duration = Duration::from_mins(10);

const FILE_PREFIX: &str = ".in-use-";
/// Precedes the process's start time at the end of the file name, in Unix seconds. Titan 0.5.0 and earlier omit both.
const START_PREFIX: &str = ".since-";

/// The processes that use the cache.
#[derive(Debug, Default)]
pub struct CacheUsers {
    /// The number of processes.
    pub count: usize,
    /// Whether any is of Titan 0.5.0 or earlier, whose agents do not pin blobs.
    pub has_user_without_pins: bool,
    /// The time since the oldest process started. An unknown start counts as 1970.
    pub longest_run_time: Duration,
}

impl CacheUsers {
    /// Reads the markers.
    pub fn read() -> Self {
        let mut users = Self::default();
        for path in markers(&cache::preferred_dir()).filter(|path| !is_expired(path)) {
            users.count += 1;
            let start = path.to_str().and_then(|path| path.rsplit_once(START_PREFIX)?.1.parse().ok());
            users.has_user_without_pins |= start.is_none();
            let run_time = unix_time().saturating_sub(Duration::from_secs(start.unwrap_or(0)));
            users.longest_run_time = users.longest_run_time.max(run_time);
        }
        users
    }
}

fn unix_time() -> Duration {
    cache::wall_clock().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Keeps a marker file in the cache of the home directory until it is dropped. Other machines cannot see the fallback
/// caches.
#[derive(Debug)]
pub struct InUseMarker(Option<(Sender<()>, JoinHandle<()>)>);

impl InUseMarker {
    /// Starts marking the cache for the process with this PID. Does not create the cache.
    pub fn create(pid: u32) -> Self {
        let cache_dir = cache::preferred_dir();
        let unique_id = RandomState::new().hash_one(pid);
        let path = cache_dir.join(format!("{FILE_PREFIX}{unique_id:016x}{START_PREFIX}{}", unix_time().as_secs()));
        let (stop_tx, stop_rx) = mpsc::channel();
        let renew_until_stopped = move || {
            let content = format!("{pid} {}\n", machine_identity());
            // Errors are ignored, because a cache that cannot be written cannot be cleaned either.
            loop {
                if private_dir::is_private(&cache_dir) {
                    remove_expired_markers(&cache_dir);
                    let _ = fs::write(&path, &content);
                }
                if stop_rx.recv_timeout(RENEWAL_INTERVAL) != Err(RecvTimeoutError::Timeout) {
                    break;
                }
            }
            let _ = fs::remove_file(path);
        };
        // Without a thread to spare, the cache is unprotected.
        let thread = thread::Builder::new().name("marker".to_owned()).spawn(renew_until_stopped);
        Self(thread.ok().map(|thread| (stop_tx, thread)))
    }

    /// Creates the cache if necessary, and starts marking it for this process.
    pub fn for_installation() -> Self {
        // An error recurs, and is reported, when the installation needs the directory.
        let _ = cache::create_subdirectory(cache::ENVIRONMENTS_DIR);
        Self::create(std::process::id())
    }
}

impl Drop for InUseMarker {
    fn drop(&mut self) {
        if let Some((stop_tx, thread)) = self.0.take() {
            drop(stop_tx);
            let _ = thread.join();
        }
    }
}

fn markers(cache_dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    cache::dir_entries(cache_dir)
        .filter(|path| path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(FILE_PREFIX.as_bytes())))
}

fn is_expired(marker: &Path) -> bool {
    marker.metadata().is_ok_and(|metadata| cache::age(&metadata) > MAX_AGE) || is_of_exited_local_process(marker)
}

fn is_of_exited_local_process(marker: &Path) -> bool {
    let content = fs::read_to_string(marker).unwrap_or_default();
    let pid = content.strip_suffix(&format!(" {}\n", machine_identity())).and_then(|pid| pid.parse::<u32>().ok());
    let pid = pid.and_then(|pid| Pid::from_raw(pid.try_into().ok()?));
    pid.is_some_and(|pid| test_kill_process(pid) == Err(Errno::SRCH))
}

fn remove_expired_markers(cache_dir: &Path) {
    for path in markers(cache_dir).filter(|path| is_expired(path)) {
        // Another agent may have removed it first.
        let _ = fs::remove_file(path);
    }
}

/// Returns a text that is equal for two processes if they see each other's PIDs. It is blank where `/proc` is missing.
fn machine_identity() -> String {
    let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let pid_namespace = fs::read_link("/proc/self/ns/pid").unwrap_or_default();
    format!("{} {}", boot_id.trim(), pid_namespace.display())
}
