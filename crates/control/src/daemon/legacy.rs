//! Connects a client to a host daemon of Titan 0.2.0. If the daemon is down, it is restarted with the 0.2.0 executable.
//!
//! The old executable is required because only that release can read the daemon's directory. Removing the directory
//! does not require a running daemon.

use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;
use std::{fs, io, thread};

use titan_agent::executable_cache::{cached_agents, legacy_daemon_roots};
use titan_launch::local::AGENT_SUBCOMMAND;
use titan_proto::codec;

use super::directory::DaemonRootDir;
use super::process::{RETRY_DELAY, START_TIMEOUT, is_running, locate_socket, relay_stdio};
use crate::legacy_names::{BATCH_ALIAS_PREFIX, REMOVAL_PREFIX};
use crate::protocol::NO_BATCH_MESSAGE;

const MEMBERSHIP_FILE: &str = "appointment";
/// The content of [`MEMBERSHIP_FILE`]: the batch ID, this daemon's node ID, all daemons, the replicas, a certificate
/// and a private key.
type LegacyMembership = (String, u16, Vec<(String, Vec<SocketAddr>, Vec<u8>)>, Vec<u16>, Vec<u8>, Vec<u8>);

/// Implements `titan agent NAME` for a name that starts with
/// [`DAEMON_NAME_PREFIX`](crate::legacy_names::DAEMON_NAME_PREFIX).
pub(super) fn run(name: &str) -> io::Result<()> {
    let (name, is_removal) = name.strip_prefix(REMOVAL_PREFIX).map_or((name, false), |name| (name, true));
    let name = name.strip_prefix(BATCH_ALIAS_PREFIX).map_or_else(|| Ok(name.to_owned()), find_daemon_by_batch_id)?;
    let socket = locate_socket(&name)?;
    let deadline = Instant::now() + START_TIMEOUT;
    // A daemon holds the liveness lock for as long as it exists. If the socket refuses connections while that lock is
    // held, the daemon is starting, restarting after a crash, or exiting. Wait until it accepts a connection or
    // releases the lock.
    let liveness_lock = loop {
        if let Ok(stream) = socket.connect() {
            return relay_stdio(stream);
        }
        if let Some(liveness_lock) = socket.try_lock_liveness()? {
            break liveness_lock;
        }
        if Instant::now() > deadline {
            return Err(io::Error::other("the host daemon did not start"));
        }
        thread::sleep(RETRY_DELAY);
    };
    let root = legacy_daemon_roots().find(|root| root.join(&name).is_dir());
    if is_removal && let Some(root) = &root {
        fs_err::remove_dir_all(root.join(&name))?;
        DaemonRootDir::new(root).remove_if_empty();
    }
    socket.remove();
    drop(liveness_lock);
    match root {
        Some(root) if !is_removal => {
            Err(Command::new(find_executable(&root.join(&name))?).args([AGENT_SUBCOMMAND, &name]).exec())
        }
        _ => Err(io::Error::other(NO_BATCH_MESSAGE)),
    }
}

/// Returns the name of the daemon whose batch ID starts with `id_prefix`.
fn find_daemon_by_batch_id(id_prefix: &str) -> io::Result<String> {
    let directories = legacy_daemon_roots().flat_map(fs::read_dir).flatten().flatten();
    let read_batch_id_and_name = |directory: fs::DirEntry| {
        let (batch_id, ..): LegacyMembership =
            codec::decode_large(&fs::read(directory.path().join(MEMBERSHIP_FILE)).ok()?).ok()?;
        Some((batch_id, directory.file_name().into_string().ok()?))
    };
    let matches: Vec<_> = directories
        .filter_map(read_batch_id_and_name)
        .filter(|(batch_id, _)| batch_id.starts_with(id_prefix))
        .collect();
    if matches.iter().any(|(batch_id, _)| *batch_id != matches[0].0) {
        return Err(io::Error::other("ambiguous batch ID"));
    }
    // If hosts share a home directory, it contains one daemon directory per host. Prefer the daemon that is running on
    // this host.
    let name = matches.into_iter().map(|(_, name)| name).max_by_key(|name| is_running(name));
    name.ok_or_else(|| io::Error::other(format!("{NO_BATCH_MESSAGE} {id_prefix}")))
}

/// Finds a cached executable of Titan 0.2.0. If there are several builds, prefers the last one that was uploaded before
/// the batch was detached.
fn find_executable(daemon_dir: &Path) -> io::Result<PathBuf> {
    let mtime = |path: &Path| fs::metadata(path).map_or(0, |metadata| metadata.mtime());
    let mut executables = cached_agents();
    let detached_at = mtime(&daemon_dir.join(MEMBERSHIP_FILE));
    executables
        .sort_by_cached_key(|executable| (mtime(executable) > detached_at, mtime(executable).abs_diff(detached_at)));
    executables.into_iter().find(|executable| is_legacy_executable(executable)).ok_or_else(|| {
        io::Error::other(
            "cannot restart the host daemon: Titan 0.2.0 is no longer in the host's agent cache; run 'titan attach' \
             once with that release, which uploads it again",
        )
    })
}

fn is_legacy_executable(path: &Path) -> bool {
    // A standalone agent reports its name as `titan-agent`, and does not contain the daemon.
    let version = Command::new(path).arg("--version").output().map(|output| output.stdout).unwrap_or_default();
    // Titan 0.2.0 is identified by its protocol version, 7.
    version.starts_with(b"titan ") && String::from_utf8_lossy(&version).contains("(protocol 7,")
}
