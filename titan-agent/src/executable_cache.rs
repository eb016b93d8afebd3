//! Lists and prunes the agent executables in the host cache.

use std::ffi::OsStr;
use std::fs::{self, File, TryLockError};
use std::path::{Path, PathBuf};
use std::time::Duration;

use titan_fs::cache::{self, CacheEntry};
use titan_fs::private_dir;
use titan_platform::{bundle, executable};

/// File name prefix of a cached agent executable. The rest of the name is the executable's hash.
const AGENT_PREFIX: &str = "agent-";
/// File name prefix of an agent that is still being uploaded.
const PARTIAL_UPLOAD_PREFIX: &str = ".agent-";
const HASH_HEX_DIGITS: usize = 64;
/// Number of agents that survive pruning: the current executable and the newest others.
const MAX_CACHED_AGENTS: usize = 5;
/// Age at which a partial upload is considered abandoned.
const MAX_PARTIAL_UPLOAD_AGE: Duration = Duration::from_hours(1);

/// Removes old agents and abandoned uploads, if this process's executable is in a host cache.
pub(crate) fn prune_cache() {
    let Ok(current_exe) = executable::path() else { return };
    if let (Some(dir), Some(name)) = (current_exe.parent(), current_exe.file_name())
        && is_agent_name(name)
        && private_dir::is_private(dir)
    {
        prune(dir, name);
    }
}

/// Lists the agents in `dir` that were uploaded more than `min_age` ago and are not running on this machine.
pub(crate) fn list_unused(dir: &Path, min_age: Duration) -> Vec<CacheEntry> {
    let to_entry = |path: PathBuf| {
        let metadata = path.metadata().ok().filter(|metadata| cache::age(metadata) > min_age)?;
        // Linux refuses to open a running executable for writing. An agent with its own libraries holds a lock instead.
        let is_running = !File::options().write(true).open(&path).is_ok_and(|file| file.try_lock().is_ok());
        let is_current = executable::path().is_ok_and(|current_exe| current_exe == path);
        if is_running || is_current {
            return None;
        }
        Some(CacheEntry { path, size_bytes: metadata.len(), idle_time: cache::age(&metadata) })
    };
    cache::dir_entries(dir).filter(|path| path.file_name().is_some_and(is_agent_name)).filter_map(to_entry).collect()
}

/// Removes an agent and its libraries. What cannot be removed stays in the cache.
pub(crate) fn remove(path: &Path) {
    let _ = fs::remove_dir_all(path.with_extension(bundle::EXTENSION));
    let _ = fs::remove_file(path);
}

fn prune(dir: &Path, current_name: &OsStr) {
    let mut other_agents = Vec::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let (name, Ok(metadata)) = (entry.file_name(), entry.metadata()) else { continue };
        if is_agent_name(&name) && name != current_name {
            other_agents.push((cache::age(&metadata), entry.path()));
        } else if name.as_encoded_bytes().starts_with(PARTIAL_UPLOAD_PREFIX.as_bytes())
            && cache::age(&metadata) > MAX_PARTIAL_UPLOAD_AGE
        {
            let _ = fs::remove_file(entry.path());
        }
    }
    // Sort by age, so that the newest agents come first and survive.
    other_agents.sort();
    for (_, path) in other_agents.iter().skip(MAX_CACHED_AGENTS - 1) {
        let library_dir = path.with_extension(bundle::EXTENSION);
        // An agent may come with its own shared libraries, in `library_dir`. A process that uses them holds a shared
        // lock on the executable. Keep the files of a locked agent, because the process needs them to re-execute
        // itself.
        let is_locked = |file: File| matches!(file.try_lock(), Err(TryLockError::WouldBlock));
        if !(library_dir.exists() && File::open(path).is_ok_and(is_locked)) {
            remove(path);
        }
    }
}

fn is_agent_name(name: &OsStr) -> bool {
    let hash = name.to_str().and_then(|name| name.strip_prefix(AGENT_PREFIX));
    hash.is_some_and(|hash| hash.len() == HASH_HEX_DIGITS && hash.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prune_removes_old_agents_and_abandoned_uploads() {
        let dir = tempfile::tempdir().unwrap();
        let now = cache::wall_clock();
        let create_file = |name: &str, age: Duration| {
            let file = File::create(dir.path().join(name)).unwrap();
            file.set_modified(now - age).unwrap();
        };
        let agent_name = |number: u64| format!("agent-{number:064x}");
        let minute = Duration::from_mins(1);
        // The current agent is kept although it is the oldest.
        create_file(&agent_name(0), minute * 90);
        for number in 1..9 {
            create_file(&agent_name(number), minute * number as u32);
        }
        create_file(".agent-host-1", minute * 59);
        create_file(".agent-host-2", minute * 61);
        create_file("agent-of-somebody", minute * 1000);
        prune(dir.path(), OsStr::new(&agent_name(0)));
        let mut remaining: Vec<String> =
            fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        remaining.sort();
        let mut expected: Vec<String> = (0..5).map(agent_name).collect();
        expected.extend([".agent-host-1".to_owned(), "agent-of-somebody".to_owned()]);
        expected.sort();
        assert_eq!(remaining, expected);
    }
}
