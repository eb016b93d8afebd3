//! The agent's executable in the cache of a host, and those of other builds that lie beside it.

use std::ffi::OsStr;
use std::fs::{self, File, TryLockError};
use std::path::{Path, PathBuf};
use std::time::Duration;

use titan_platform::{bundle, directories, executable};

use crate::{cache, own_folder};

/// Prefixes of an agent's file, which its hash follows, and of one that is still being copied.
const AGENT: &str = "agent-";
const ARRIVING: &str = ".agent-";
const HASH_DIGITS: usize = 64;
/// Number of agents that are kept: the newest ones, and this one in any case.
const KEPT: usize = 5;
/// Age at which a half-copied file counts as abandoned.
const ARRIVAL_SPAN: Duration = Duration::from_hours(1);

/// Removes agents of builds that are long gone and remains of copying, if this process was started from a host's cache.
pub(crate) fn prune_cache() {
    let Ok(own) = executable::path() else { return };
    if let (Some(folder), Some(name)) = (own.parent(), own.file_name())
        && is_agent(name)
        && own_folder::is_ours(folder)
        // After a reboot, a host daemon of Titan 0.2.0 can only be restarted from its cached executable.
        && legacy_daemon_roots().flat_map(fs::read_dir).flatten().next().is_none()
    {
        prune(folder, name);
    }
}

/// Returns the agents in all of this user's caches. The directories are those that the start script tries.
pub fn cached_agents() -> Vec<PathBuf> {
    let entries = cache::existing().flat_map(fs::read_dir).flatten().flatten();
    entries.filter(|entry| is_agent(&entry.file_name())).map(|entry| entry.path()).collect()
}

/// Returns the directories in which host daemons of Titan 0.2.0 have their directories, as far as they exist.
pub fn legacy_daemon_roots() -> impl Iterator<Item = PathBuf> {
    let fallback = format!("/var/tmp/titan-deputies-{}", rustix::process::geteuid().as_raw());
    let preferred = directories::state().map(|home| home.join("titan/deputies"));
    let fallback = Some(PathBuf::from(fallback)).filter(|root| own_folder::is_ours(root));
    preferred.filter(|root| root.is_dir()).into_iter().chain(fallback)
}

fn prune(folder: &Path, own: &OsStr) {
    let mut agents = Vec::new();
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let (name, Ok(data)) = (entry.file_name(), entry.metadata()) else { continue };
        if is_agent(&name) && name != own {
            agents.push((cache::age(&data), entry.path()));
        } else if name.as_encoded_bytes().starts_with(ARRIVING.as_bytes()) && cache::age(&data) > ARRIVAL_SPAN {
            let _ = fs::remove_file(entry.path());
        }
    }
    titan_collections::sort(&mut agents);
    for (_, path) in agents.iter().skip(KEPT - 1) {
        let libraries = path.with_extension(bundle::EXTENSION);
        // A process that runs with these libraries holds a shared lock, and needs the files to start itself again.
        let is_locked = |file: File| matches!(file.try_lock(), Err(TryLockError::WouldBlock));
        if !(libraries.exists() && File::open(path).is_ok_and(is_locked)) {
            let _ = fs::remove_dir_all(libraries);
            let _ = fs::remove_file(path);
        }
    }
}

fn is_agent(name: &OsStr) -> bool {
    let hash = name.to_str().and_then(|name| name.strip_prefix(AGENT));
    hash.is_some_and(|hash| hash.len() == HASH_DIGITS && hash.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_agents_stay_and_what_never_arrived_goes() {
        let folder = tempfile::tempdir().unwrap();
        let now = cache::wall_clock();
        let put = |name: &str, age: Duration| {
            let file = File::create(folder.path().join(name)).unwrap();
            file.set_modified(now - age).unwrap();
        };
        let agent = |number: u64| format!("agent-{number:064x}");
        let minute = Duration::from_mins(1);
        // This agent is the oldest one.
        put(&agent(0), minute * 90);
        (1..9).for_each(|number| put(&agent(number), minute * number as u32));
        put(".agent-host-1", minute * 59);
        put(".agent-host-2", minute * 61);
        put("agent-of-somebody", minute * 1000);
        prune(folder.path(), OsStr::new(&agent(0)));
        let mut left: Vec<String> = fs::read_dir(folder.path())
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        left.sort();
        let mut kept: Vec<String> = (0..5).map(agent).collect();
        kept.extend([".agent-host-1".to_owned(), "agent-of-somebody".to_owned()]);
        kept.sort();
        assert_eq!(left, kept);
    }
}
