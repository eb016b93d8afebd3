//! The layout of a daemon's directory. It is located in the user's state directory, so it survives a reboot.
//!
//! The directory is created during the *handover*, in which a client moves a batch to its hosts.
//!
//! | Name | Content |
//! |---|---|
//! | `membership` | the daemon's [`Membership`] |
//! | `started` | an empty marker file, created once the handover is committed |
//! | `base/` | the batch as of the handover: specification, journal, partial results and input files |
//! | `incoming/` | an upload that has not been linked into `base/` yet |
//! | `blobs/` | the blobs of that upload, if the host's cache is unusable |
//! | `raft.*` | the replicated log, which records everything since the handover |
//! | `work/` | the leader's scratch files, which can be restored from `base/` and the replicated log |
//! | `daemon.log*` | the diagnostic log |
//! | `conclusion` | the end that a client has given to the log of an [old batch](super::old_batch) |
//!
//! A directory is named like its daemon's processes: `daemonKEY.PROTOCOL`. Up to protocol 11, the name has no
//! protocol. Those of batch format 2 are `deputyKEY`, in a parent directory of their own, with other file names.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use std::{fs, io};

use titan_fs::{create_private_dir_all, create_private_file, parent_dir, sync};
use titan_proto::{PROTOCOL_VERSION, codec};

use crate::connection::DAEMON_NAME_PREFIX;
use crate::membership::Membership;
use crate::protocol::NO_BATCH_MESSAGE;

const FORMAT_2_PREFIX: &str = "deputy";
const KEY_DIGITS: usize = 24;

/// Returns the name of this protocol's daemon with the same key as `name`, which may be of any protocol.
pub fn current_name(name: &str) -> String {
    format!("{DAEMON_NAME_PREFIX}{}.{PROTOCOL_VERSION}", key_and_protocol(name).map_or(name, |(key, _)| key))
}

/// Splits a daemon's name into the part that is derived from the batch's secret and the protocol, if it has one.
fn key_and_protocol(name: &str) -> Option<(&str, Option<u16>)> {
    let rest = name.strip_prefix(DAEMON_NAME_PREFIX).or_else(|| name.strip_prefix(FORMAT_2_PREFIX))?;
    match rest.split_at_checked(KEY_DIGITS)? {
        (key, "") => Some((key, None)),
        (key, suffix) => Some((key, Some(suffix.strip_prefix('.')?.parse().ok()?))),
    }
}

#[derive(Debug, Clone)]
pub(super) struct DaemonDir(PathBuf);

impl DaemonDir {
    pub(super) fn new(path: &Path) -> Self {
        Self(path.to_owned())
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }

    pub(super) fn name(&self) -> &str {
        self.0.file_name().and_then(|name| name.to_str()).unwrap_or_default()
    }

    /// Returns true if a daemon of an earlier protocol has created the directory.
    pub(super) fn is_old(&self) -> bool {
        key_and_protocol(self.name()).is_some_and(|(_, protocol)| protocol < Some(PROTOCOL_VERSION))
    }

    pub(super) fn is_format_2(&self) -> bool {
        self.name().starts_with(FORMAT_2_PREFIX)
    }

    fn entry(&self, name: &str, name_in_format_2: &str) -> PathBuf {
        self.0.join(if self.is_format_2() { name_in_format_2 } else { name })
    }

    fn membership_file(&self) -> PathBuf {
        self.entry("membership", "appointment")
    }

    fn started_file(&self) -> PathBuf {
        self.entry("started", "begun")
    }

    /// Returns the directory that holds the batch's uploaded files, on top of which the replicated log is applied.
    pub(super) fn base_dir(&self) -> PathBuf {
        self.entry("base", "given")
    }

    /// Returns the directory that holds an upload until all replicas have received it.
    pub(super) fn incoming_dir(&self) -> PathBuf {
        self.0.join("incoming")
    }

    pub(super) fn fallback_cache_dir(&self) -> PathBuf {
        self.0.join("blobs")
    }

    pub(super) fn work_dir(&self) -> PathBuf {
        self.entry("work", "acting")
    }

    pub(super) fn read_membership(&self) -> io::Result<Option<Membership>> {
        match fs::read(self.membership_file()) {
            Ok(bytes) if self.is_format_2() => Membership::from_format_2(&bytes).map(Some),
            Ok(bytes) => codec::decode_large(&bytes).map(Some).map_err(io::Error::other),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Durably stores the membership. This *stages* the daemon: it can now restart, and the handover can be committed.
    pub(super) fn stage(&self, membership: &Membership) -> io::Result<()> {
        create_private_dir_all(&self.0)?;
        titan_fs::replace_and_sync(
            &self.membership_file(),
            &codec::encode_large(membership).map_err(io::Error::other)?,
        )?;
        sync::sync(&self.0)?;
        sync::sync(parent_dir(&self.0))
    }

    pub(super) fn is_staged(&self) -> bool {
        self.membership_file().exists()
    }

    pub(super) fn mark_started(&self) -> io::Result<()> {
        // If the file exists, truncating it updates its modification time.
        create_private_file(&self.started_file()).map(drop)
    }

    pub(super) fn is_started(&self) -> bool {
        self.started_file().exists()
    }

    pub(super) fn remove(&self) {
        // Remove the membership first. Otherwise, an interrupted removal could leave a replica that restarts with its
        // membership but has forgotten how it voted in Raft elections.
        let _ = fs::remove_file(self.membership_file());
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// An error from looking up a batch by ID prefix. `available_ids` lists the IDs of all batches on this host.
#[derive(Debug, thiserror::Error)]
pub(super) enum BatchLookupError {
    #[error("ambiguous batch ID{}", format_available(available_ids))]
    Ambiguous { available_ids: Vec<String> },
    #[error("{NO_BATCH_MESSAGE} {id_prefix}{}", format_available(available_ids))]
    NotFound { id_prefix: String, available_ids: Vec<String> },
}

fn format_available(available_ids: &[String]) -> String {
    if available_ids.is_empty() { String::new() } else { format!("; available batches: {}", available_ids.join(", ")) }
}

/// The parent directory of all of the current user's daemon directories.
pub(super) struct DaemonRootDir(PathBuf);

impl DaemonRootDir {
    pub(super) fn find_or_create() -> io::Result<Self> {
        if let Some(root) = titan_platform::directories::state()
            .map(|state| state.join("titan/daemons"))
            .filter(|root| create_private_dir_all(root).is_ok())
        {
            return Ok(Self(root));
        }
        // Verify that the directory is private: any user can create this path, and it will hold private keys.
        let fallback = PathBuf::from(format!("/var/tmp/titan-daemons-{}", rustix::process::geteuid().as_raw()));
        titan_fs::private_dir::ensure(&fallback).map(|()| Self(fallback))
    }

    /// Returns the directory of the daemon called `name`, or that of an earlier protocol's daemon with the same key.
    pub(super) fn daemon_dir(&self, name: &str) -> DaemonDir {
        let is_predecessor = |dir: &DaemonDir| dir.is_old() && current_name(dir.name()) == name;
        self.daemon_dirs().find(is_predecessor).unwrap_or_else(|| DaemonDir(self.0.join(name)))
    }

    fn daemon_dirs(&self) -> impl Iterator<Item = DaemonDir> {
        let format_2_fallback =
            PathBuf::from(format!("/var/tmp/titan-deputies-{}", rustix::process::geteuid().as_raw()));
        let format_2_roots = [self.0.with_file_name("deputies"), format_2_fallback];
        let roots = format_2_roots.into_iter().filter(|root| titan_fs::private_dir::is_private(root));
        std::iter::once(self.0.clone()).chain(roots).flat_map(|root| titan_fs::cache::dir_entries(&root)).map(DaemonDir)
    }

    /// Removes the directories of stopped daemons that have not been modified for `retention_period`, if their batch
    /// never started. Such a directory is left by an abandoned handover, and holds no results.
    pub(super) fn remove_stale(&self, retention_period: Duration, is_running: impl Fn(&str) -> bool) {
        #[expect(clippy::disallowed_methods, reason = "file modification times use the wall clock")]
        let now = SystemTime::now();
        for dir in self.daemon_dirs().filter(|dir| !dir.is_started()) {
            let files = fs::read_dir(dir.path()).into_iter().flatten().flatten();
            let last_modified = files.filter_map(|file| file.metadata().ok()?.modified().ok()).max();
            if last_modified.is_some_and(|time| now.duration_since(time).is_ok_and(|age| age > retention_period))
                && !is_running(dir.name())
            {
                dir.remove();
            }
        }
    }

    /// Returns the name of the daemon whose batch ID starts with `id_prefix`.
    pub(super) fn find_daemon_by_batch_id(
        &self,
        id_prefix: &str,
        is_running: impl Fn(&str) -> bool,
    ) -> Result<String, BatchLookupError> {
        let ids_and_names: Vec<(String, String)> = self
            .daemon_dirs()
            .filter(DaemonDir::is_started)
            .filter_map(|dir| Some((dir.read_membership().ok()??.batch_id, dir.name().to_owned())))
            .collect();
        let available_ids = Vec::from_iter(ids_and_names.iter().map(|(id, _)| id.clone()).collect::<BTreeSet<_>>());
        if available_ids.iter().filter(|id| id.starts_with(id_prefix)).count() > 1 {
            return Err(BatchLookupError::Ambiguous { available_ids });
        }
        // If hosts share a home directory, it contains one daemon directory per host. Prefer the daemon that is running
        // on this host.
        let best_match =
            ids_and_names.iter().filter(|(id, _)| id.starts_with(id_prefix)).max_by_key(|(_, name)| is_running(name));
        best_match
            .map(|(_, name)| name.clone())
            .ok_or_else(|| BatchLookupError::NotFound { id_prefix: id_prefix.to_owned(), available_ids })
    }

    /// Removes this directory if it is empty, and then each of its ancestors in `.local/state/titan/daemons` that has
    /// become empty, because they may have been created only for a daemon. The fallback in `/var/tmp` has no such
    /// ancestors.
    pub(super) fn remove_if_empty(&self) {
        // This fails if there is no such directory, or if it has other batches.
        let _ = fs::remove_dir(self.0.with_file_name("deputies"));
        let home = dirs::home_dir().unwrap_or_default();
        let max_dir_count = if self.0.starts_with("/var/tmp") { 1 } else { 4 };
        for dir in self.0.ancestors().take(max_dir_count) {
            if dir == home || fs::remove_dir(dir).is_err() {
                break;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemon::tls::tests::create_memberships;

    /// Creates a root with one started daemon for each `(name, batch ID)` pair.
    fn root_with(daemons: &[(&str, &str)]) -> (tempfile::TempDir, DaemonRootDir) {
        let temp_dir = tempfile::tempdir().unwrap();
        let root = DaemonRootDir(temp_dir.path().to_owned());
        for (name, batch_id) in daemons {
            let [membership] = create_memberships(batch_id);
            root.daemon_dir(name).stage(&membership).unwrap();
            root.daemon_dir(name).mark_started().unwrap();
        }
        (temp_dir, root)
    }

    #[test]
    fn remove_stale_skips_recent_running_and_started_daemons() {
        let (temp_dir, root) = root_with(&[("old", "a"), ("running", "b"), ("recent", "c"), ("started", "d")]);
        for name in ["old", "running", "recent"] {
            fs::remove_file(temp_dir.path().join(name).join("started")).unwrap();
        }
        for path in ["old/membership", "running/membership", "started/membership", "started/started"] {
            let file = fs::File::open(temp_dir.path().join(path)).unwrap();
            file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        }
        root.remove_stale(Duration::from_secs(3_600), |name| name == "running");
        let expected = ["recent", "running", "started"].map(String::from).into();
        assert_eq!(root.daemon_dirs().map(|dir| dir.name().to_owned()).collect::<BTreeSet<_>>(), expected);
    }

    #[test]
    fn directory_of_an_earlier_protocol_is_found_by_its_key() {
        let name = |key: &str, suffix: &str| format!("daemon{}{suffix}", key.repeat(KEY_DIGITS));
        let (unnumbered, earlier, later) = (name("a", ""), name("b", ".11"), name("c", ".999"));
        let (_temp_dir, root) = root_with(&[(&unnumbered, "a"), (&earlier, "b"), (&later, "c")]);
        for old_name in [&unnumbered, &earlier] {
            let dir = root.daemon_dir(&current_name(old_name));
            assert!(dir.name() == old_name && dir.is_old());
        }
        let dir = root.daemon_dir(&current_name(&later));
        assert!(dir.name() == current_name(&later) && !dir.is_old());
    }

    #[test]
    fn batch_is_found_by_unique_prefix() {
        let (_temp_dir, root) = root_with(&[("first", "k3f9"), ("second", "k7aa")]);
        let find = |prefix| root.find_daemon_by_batch_id(prefix, |_| false).map_err(|error| error.to_string());
        assert_eq!(find("k7").unwrap(), "second");
        assert_eq!(find("k").unwrap_err(), "ambiguous batch ID; available batches: k3f9, k7aa");
        assert_eq!(find("x").unwrap_err(), "this host has no batch x; available batches: k3f9, k7aa");
    }

    #[test]
    fn uncommitted_handover_is_not_found() {
        let (_temp_dir, root) = root_with(&[]);
        let [membership] = create_memberships("k3f9");
        root.daemon_dir("staged").stage(&membership).unwrap();
        assert_eq!(
            root.find_daemon_by_batch_id("k3f9", |_| true).unwrap_err().to_string(),
            "this host has no batch k3f9"
        );
    }

    #[test]
    fn local_daemon_is_preferred_in_shared_home_directory() {
        let (_temp_dir, root) = root_with(&[("first", "k3f9"), ("second", "k3f9")]);
        for running_name in ["first", "second"] {
            assert_eq!(root.find_daemon_by_batch_id("k3", |name| name == running_name).unwrap(), running_name);
        }
    }
}
