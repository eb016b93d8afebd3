//! A daemon's files. They are in the user's state directory, so they survive a reboot.
//!
//! | Name | Content |
//! |---|---|
//! | `membership`, `started` | see [`Membership`]; the mark of a committed handover |
//! | `base/` | the batch as it was handed over: specification, journal, partial results and input files |
//! | `raft.*` | the replicated log: everything that has happened since |
//! | `work/` | the leader's scratch files, which it can restore from the two above |
//! | `daemon.log*` | diagnostics |

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use std::{fs, io};

use titan_collections::SortedSet;
use titan_config::paths::folder_of;
use titan_proto::codec;
use titan_store::{disk, make_file, make_folders};

use crate::membership::Membership;
use crate::protocol::NO_BATCH;

const MEMBERSHIP: &str = "membership";
const STARTED: &str = "started";

#[derive(Debug, Clone)]
pub(super) struct Directory(PathBuf);

impl Directory {
    pub(super) fn new(path: &Path) -> Self {
        Self(path.to_owned())
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }

    pub(super) fn base(&self) -> PathBuf {
        self.0.join("base")
    }

    /// Returns where an upload is kept until all replicas have it.
    pub(super) fn incoming(&self) -> PathBuf {
        self.0.join("incoming")
    }

    pub(super) fn work(&self) -> PathBuf {
        self.0.join("work")
    }

    pub(super) fn membership(&self) -> io::Result<Option<Membership>> {
        match fs::read(self.0.join(MEMBERSHIP)) {
            Ok(bytes) => codec::decode_long(&bytes).map(Some).map_err(io::Error::other),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub(super) fn stage(&self, membership: &Membership) -> io::Result<()> {
        make_folders(&self.0)?;
        disk::replace(&self.0.join(MEMBERSHIP), &codec::encode_long(membership).map_err(io::Error::other)?)?;
        disk::sync(&self.0)?;
        disk::sync(folder_of(&self.0))
    }

    pub(super) fn is_staged(&self) -> bool {
        self.0.join(MEMBERSHIP).exists()
    }

    pub(super) fn mark_started(&self) -> io::Result<()> {
        // Truncating updates the modification time.
        make_file(&self.0.join(STARTED)).map(drop)
    }

    pub(super) fn is_started(&self) -> bool {
        self.0.join(STARTED).exists()
    }

    pub(super) fn remove(&self) {
        // First, so that an interrupted removal does not leave a replica that has forgotten its votes.
        let _ = fs::remove_file(self.0.join(MEMBERSHIP));
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// `available` has the IDs of all batches on this host.
#[derive(Debug, thiserror::Error)]
pub(super) enum LookupError {
    #[error("ambiguous batch ID{}", list(available))]
    Ambiguous { available: Vec<String> },
    #[error("{NO_BATCH} {prefix}{}", list(available))]
    NotFound { prefix: String, available: Vec<String> },
}

fn list(available: &[String]) -> String {
    if available.is_empty() { String::new() } else { format!("; available batches: {}", available.join(", ")) }
}

/// The directory that holds the directories of all of this user's daemons.
pub(super) struct Root(PathBuf);

impl Root {
    pub(super) fn find() -> io::Result<Self> {
        if let Some(root) = titan_platform::directories::state()
            .map(|state| state.join("titan/daemons"))
            .filter(|root| make_folders(root).is_ok())
        {
            return Ok(Self(root));
        }
        // Anyone can create this name, and the directory holds private keys.
        let shared = PathBuf::from(format!("/var/tmp/titan-daemons-{}", rustix::process::geteuid().as_raw()));
        titan_agent::own_folder::make(&shared).map(|()| Self(shared))
    }

    pub(super) fn at(path: &Path) -> Self {
        Self(path.to_owned())
    }

    pub(super) fn directory(&self, name: &str) -> Directory {
        Directory(self.0.join(name))
    }

    fn names(&self) -> impl Iterator<Item = String> {
        fs::read_dir(&self.0).into_iter().flatten().flatten().filter_map(|entry| entry.file_name().into_string().ok())
    }

    /// Removes the directories in which nothing has changed for `retention`: their hosts were down when the batch ended.
    pub(super) fn sweep(&self, retention: Duration, is_running: impl Fn(&str) -> bool) {
        #[expect(clippy::disallowed_methods, reason = "a file's age has no other clock")]
        let now = SystemTime::now();
        for name in self.names() {
            let files = fs::read_dir(self.0.join(&name)).into_iter().flatten().flatten();
            let modified = files.filter_map(|file| file.metadata().ok()?.modified().ok()).max();
            if modified.is_some_and(|at| now.duration_since(at).is_ok_and(|age| age > retention)) && !is_running(&name)
            {
                self.directory(&name).remove();
            }
        }
    }

    /// Returns the name of the daemon whose batch ID starts with `prefix`.
    pub(super) fn find_batch(&self, prefix: &str, is_running: impl Fn(&str) -> bool) -> Result<String, LookupError> {
        let started = self.names().filter(|name| self.directory(name).is_started());
        let all: Vec<(String, String)> =
            started.filter_map(|name| Some((self.directory(&name).membership().ok()??.batch, name))).collect();
        let available = Vec::from_iter(all.iter().map(|(id, _)| id.clone()).collect::<SortedSet<_>>());
        if available.iter().filter(|id| id.starts_with(prefix)).count() > 1 {
            return Err(LookupError::Ambiguous { available });
        }
        // Hosts that share a home directory each have a directory in it, but only one of these daemons runs on this host.
        let matching = all.iter().filter(|(id, _)| id.starts_with(prefix)).max_by_key(|(_, name)| is_running(name));
        matching
            .map(|(_, name)| name.clone())
            .ok_or_else(|| LookupError::NotFound { prefix: prefix.to_owned(), available })
    }

    /// Removes `.local/state/titan/daemons` as far as it is empty: it may have been created for a daemon.
    pub(super) fn remove_if_empty(&self) {
        let home = dirs::home_dir().unwrap_or_default();
        let _ = self
            .0
            .ancestors()
            .take(if self.0.starts_with("/var/tmp") { 1 } else { 4 })
            .take_while(|ancestor| *ancestor != home)
            .try_for_each(fs::remove_dir);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemon::tls::tests::memberships;

    /// Returns a root with a started daemon for each pair of a name and a batch ID.
    fn root_with(daemons: &[(&str, &str)]) -> (tempfile::TempDir, Root) {
        let temporary = tempfile::tempdir().unwrap();
        let root = Root(temporary.path().to_owned());
        for (name, batch) in daemons {
            let [membership] = memberships(batch);
            root.directory(name).stage(&membership).unwrap();
            root.directory(name).mark_started().unwrap();
        }
        (temporary, root)
    }

    #[test]
    fn a_sweep_removes_only_old_directories_whose_daemon_is_not_running() {
        let (temporary, root) = root_with(&[("old", "a"), ("running", "b"), ("recent", "c")]);
        for path in ["old/membership", "old/started", "running/membership", "running/started", "recent/membership"] {
            let file = fs::File::open(temporary.path().join(path)).unwrap();
            file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        }
        root.sweep(Duration::from_secs(3_600), |name| name == "running");
        assert_eq!(root.names().collect::<SortedSet<_>>(), ["recent", "running"].map(String::from).into());
    }

    #[test]
    fn a_batch_is_found_by_a_unique_prefix() {
        let (_temporary, root) = root_with(&[("first", "k3f9"), ("second", "k7aa")]);
        let find = |prefix| root.find_batch(prefix, |_| false).map_err(|error| error.to_string());
        assert_eq!(find("k7").unwrap(), "second");
        assert_eq!(find("k").unwrap_err(), "ambiguous batch ID; available batches: k3f9, k7aa");
        assert_eq!(find("x").unwrap_err(), "this host has no batch x; available batches: k3f9, k7aa");
    }

    #[test]
    fn a_batch_whose_handover_was_not_committed_is_not_found() {
        let (_temporary, root) = root_with(&[]);
        let [membership] = memberships("k3f9");
        root.directory("staged").stage(&membership).unwrap();
        assert_eq!(root.find_batch("k3f9", |_| true).unwrap_err().to_string(), "this host has no batch k3f9");
    }

    #[test]
    fn in_a_shared_home_directory_the_daemon_of_this_host_is_found() {
        let (_temporary, root) = root_with(&[("first", "k3f9"), ("second", "k3f9")]);
        for running in ["first", "second"] {
            assert_eq!(root.find_batch("k3", |name| name == running).unwrap(), running);
        }
    }
}
