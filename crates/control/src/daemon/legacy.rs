//! Connects a client to a host daemon of Titan 0.2.0, and restarts that daemon with its own executable if it is down.
//!
//! Only that release can read the daemon's directory. Removing the directory needs no daemon.

use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;
use std::{fs, io, thread};

use titan_agent::own_file::{cached_agents, legacy_daemon_roots};
use titan_launch::local::AGENT_WORD;
use titan_proto::codec;

use super::RETENTION;
use super::directory::Root;
use super::process::{RETRY_DELAY, START_TIMEOUT, is_running, meeting, relay};
use crate::legacy_names::{BY_BATCH_PREFIX, REMOVAL_PREFIX};
use crate::protocol::NO_BATCH;

const MEMBERSHIP_FILE: &str = "appointment";
/// The content of that file: the batch ID, this daemon's number, all daemons, the replicas, a certificate and a key.
type Membership = (String, u16, Vec<(String, Vec<SocketAddr>, Vec<u8>)>, Vec<u16>, Vec<u8>, Vec<u8>);

/// Serves `titan agent NAME` for a name that starts with [`NAME_PREFIX`](crate::legacy_names::NAME_PREFIX).
pub(super) fn run(name: &str) -> io::Result<()> {
    let (name, is_removal) = name.strip_prefix(REMOVAL_PREFIX).map_or((name, false), |name| (name, true));
    let name = name.strip_prefix(BY_BATCH_PREFIX).map_or_else(|| Ok(name.to_owned()), find_batch)?;
    sweep(&name);
    let meeting = meeting(&name)?;
    let deadline = Instant::now() + START_TIMEOUT;
    // While its lock is held, the daemon is starting, being restarted after a crash, or exiting.
    let lock = loop {
        if let Ok(stream) = meeting.connect() {
            return relay(stream);
        }
        if let Some(lock) = meeting.take_alive()? {
            break lock;
        }
        if Instant::now() > deadline {
            return Err(io::Error::other("the host daemon did not start"));
        }
        thread::sleep(RETRY_DELAY);
    };
    let root = legacy_daemon_roots().find(|root| root.join(&name).is_dir());
    if is_removal && let Some(root) = &root {
        fs::remove_dir_all(root.join(&name))?;
        Root::at(root).remove_if_empty();
    }
    meeting.remove();
    drop(lock);
    match root.filter(|_| !is_removal) {
        Some(root) => Err(Command::new(find_executable(&root.join(&name))?).args([AGENT_WORD, &name]).exec()),
        None => Err(io::Error::other(NO_BATCH)),
    }
}

/// Removes the directories of abandoned daemons, other than the one named `spared`.
pub(super) fn sweep(spared: &str) {
    for root in legacy_daemon_roots() {
        Root::at(&root).sweep(RETENTION, |name| name == spared || is_running(name));
        let _ = fs::remove_dir(root);
    }
}

/// Returns the name of the daemon whose batch ID starts with `prefix`.
fn find_batch(prefix: &str) -> io::Result<String> {
    let directories = legacy_daemon_roots().flat_map(fs::read_dir).flatten().flatten();
    let batch_of = |directory: fs::DirEntry| {
        let (batch, ..): Membership =
            codec::decode_long(&fs::read(directory.path().join(MEMBERSHIP_FILE)).ok()?).ok()?;
        Some((batch, directory.file_name().into_string().ok()?))
    };
    let matching: Vec<_> = directories.filter_map(batch_of).filter(|(batch, _)| batch.starts_with(prefix)).collect();
    if matching.iter().any(|(batch, _)| *batch != matching[0].0) {
        return Err(io::Error::other("ambiguous batch ID"));
    }
    // Hosts that share a home directory each have a directory in it, but only one of these daemons runs on this host.
    let name = matching.into_iter().map(|(_, name)| name).max_by_key(|name| is_running(name));
    name.ok_or_else(|| io::Error::other(format!("{NO_BATCH} {prefix}")))
}

/// Returns a cached executable of Titan 0.2.0. Among several builds, the last one uploaded before the handover comes first.
fn find_executable(directory: &Path) -> io::Result<PathBuf> {
    let modified = |path: &Path| fs::metadata(path).map_or(0, |metadata| metadata.mtime());
    let mut agents = cached_agents();
    let handed_over_at = modified(&directory.join(MEMBERSHIP_FILE));
    titan_collections::sort_by_key(&mut agents, |agent| {
        (modified(agent) > handed_over_at, modified(agent).abs_diff(handed_over_at))
    });
    agents.into_iter().find(|agent| is_legacy_executable(agent)).ok_or_else(|| {
        io::Error::other(
            "cannot restart the host daemon: Titan 0.2.0 is no longer in the host's agent cache; run 'titan attach' \
             once with that release, which uploads it again",
        )
    })
}

fn is_legacy_executable(path: &Path) -> bool {
    // A standalone agent calls itself `titan-agent`, and contains no daemon.
    let version = Command::new(path).arg("--version").output().map(|output| output.stdout).unwrap_or_default();
    version.starts_with(b"titan ") && String::from_utf8_lossy(&version).contains("(protocol 7,")
}
