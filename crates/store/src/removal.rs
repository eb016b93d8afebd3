//! The rule for removing a finished batch, which `titan clean` and retention share.
//!
//! A batch is *protected* while it holds the only copy of something, or is needed to reach such a copy. A protected
//! batch is removed only by force. Files that can be made again protect it only for as long as hosts keep them.
//!
//! Ages are based on file modification times and the local clock. A wrong clock only affects how long a batch is kept.

use std::path::Path;
use std::time::{Duration, SystemTime};
use std::{fs, io};

use serde::Serialize;
use titan_config::cluster::StateOptions;

use super::detached::DetachRecord;
use super::dir::{REPLACED_DIR, UNPRINTED_MARKER};
use super::end_marker::{BatchLifecycle, END_MARKER_FILE, EndMarker};
use super::journal::JOURNAL_FILE;
use super::lock::lock_if_abandoned;
use super::{saved_output, unfetched};

pub(crate) const DAY: Duration = Duration::from_hours(24);
/// The minimum time for which expiring files protect a batch. Hosts retain them for as long.
const EXPIRING_FILES_RETENTION: Duration = DAY.saturating_mul(14);
/// How long failed and cancelled batches are kept.
const UNSUCCESSFUL_RETENTION: Duration = DAY.saturating_mul(30);

/// Why a batch is not removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum KeepReason {
    /// A process has the batch open.
    Running,
    /// The batch can be resumed.
    Interrupted,
    /// The batch and its results are on its hosts.
    Detached,
    /// `titan attach` has not printed all of the saved output.
    UnreadOutput,
    /// The batch was cancelled before it had printed all results.
    UnprintedOutput,
    UnfetchedFiles,
    /// The batch has the previous versions of local files that its tasks replaced.
    Backups,
    /// The batch lists the hosts from which its copy could not be removed yet.
    RemoteCopy,
}

/// Decides which batches are removed.
#[derive(Debug, Clone, Copy)]
pub enum RemovalRule {
    /// Finished batches, unless they are protected. The options determine when expiring files stop protecting them.
    Unprotected(StateOptions),
    /// All finished batches.
    Forced,
}

/// A finished batch that may be removed. It is locked, so it cannot be resumed in the meantime.
#[derive(Debug)]
pub struct RemovableBatch<'a> {
    pub state: BatchLifecycle,
    batch_dir: &'a Path,
    _lock: Option<fs::File>,
}

impl RemovableBatch<'_> {
    pub fn remove(self) -> io::Result<()> {
        fs_err::remove_dir_all(self.batch_dir)
    }
}

impl RemovalRule {
    /// Returns the permission to remove a batch, or else the reasons to keep it.
    pub fn check(self, batch_dir: &Path) -> Result<RemovableBatch<'_>, Vec<KeepReason>> {
        if DetachRecord::exists(batch_dir).unwrap_or(true) {
            return Err(vec![KeepReason::Detached]);
        }
        let Ok(lock) = lock_if_abandoned(batch_dir) else { return Err(vec![KeepReason::Running]) };
        let state = EndMarker::read(batch_dir).ok_or_else(|| vec![KeepReason::Interrupted])?.state;
        let has_expired =
            |options| age_since(last_modified(batch_dir)) >= retention(state, options).max(EXPIRING_FILES_RETENTION);
        let reasons = match self {
            Self::Unprotected(options) => protections(batch_dir, has_expired(options)),
            Self::Forced => Vec::new(),
        };
        if reasons.is_empty() { Ok(RemovableBatch { state, batch_dir, _lock: lock }) } else { Err(reasons) }
    }
}

/// Returns the reasons to keep a batch that is not running. `has_expired` is true if its expiring files are gone.
pub(crate) fn protections(batch_dir: &Path, has_expired: bool) -> Vec<KeepReason> {
    let has_permanent_files =
        || unfetched::list(batch_dir).is_none_or(|list| list.iter().any(|files| !files.can_expire));
    let checks = [
        (KeepReason::UnreadOutput, saved_output::has_unread_output(batch_dir)),
        (KeepReason::UnprintedOutput, batch_dir.join(UNPRINTED_MARKER).exists()),
        (KeepReason::UnfetchedFiles, if has_expired { has_permanent_files() } else { unfetched::may_exist(batch_dir) }),
        (KeepReason::Backups, total_file_bytes(&batch_dir.join(REPLACED_DIR)).is_some()),
        (KeepReason::RemoteCopy, DetachRecord::last_leftover(batch_dir).is_some()),
    ];
    checks.into_iter().filter_map(|(reason, applies)| applies.then_some(reason)).collect()
}

/// Returns the size of what only the user removes from a batch that is not running: its unread output, its backups,
/// and the results that `titan fetch` has yet to download.
pub fn waiting_bytes(batch_dir: &Path) -> u64 {
    let unfetched_files = unfetched::list(batch_dir).into_iter().flatten().filter(|files| !files.can_expire);
    let backup_bytes = total_file_bytes(&batch_dir.join(REPLACED_DIR)).unwrap_or(0);
    // The sizes come from hosts, so they may be absurd.
    let sizes = unfetched_files.map(|files| files.size_bytes);
    sizes.fold(saved_output::unread_bytes(batch_dir) + backup_bytes, u64::saturating_add)
}

/// Returns the total size of everything but directories below `dir`, or `None` if there is nothing else.
fn total_file_bytes(dir: &Path) -> Option<u64> {
    let size_of = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => total_file_bytes(&entry.path()),
        metadata => Some(metadata.map_or(0, |metadata| metadata.len())),
    };
    fs::read_dir(dir).into_iter().flatten().flatten().filter_map(size_of).reduce(u64::saturating_add)
}

/// Returns how long a batch that has finished in `state` is kept if it is not protected.
pub(crate) fn retention(state: BatchLifecycle, options: StateOptions) -> Duration {
    if state == BatchLifecycle::Completed { options.keep } else { UNSUCCESSFUL_RETENTION }
}

/// Returns when a batch's journal or end marker was last modified. The batch's age counts from then.
pub(crate) fn last_modified(batch_dir: &Path) -> Option<SystemTime> {
    let modified_at = |file: &str| fs::metadata(batch_dir.join(file)).and_then(|metadata| metadata.modified()).ok();
    modified_at(END_MARKER_FILE).max(modified_at(JOURNAL_FILE))
}

/// Returns the time since `last_modified`, or zero if that is unknown or in the future.
pub(crate) fn age_since(last_modified: Option<SystemTime>) -> Duration {
    #[expect(clippy::disallowed_methods, reason = "retention periods are measured in wall-clock time")]
    let now = SystemTime::now();
    last_modified.and_then(|last_modified| now.duration_since(last_modified).ok()).unwrap_or_default()
}
