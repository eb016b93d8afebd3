//! Decides what happens to an output whose path is taken: by another task of the batch, or by a local edit. Both versions survive.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::{fs, io};

use titan_config::paths::{at, folder_of};
use titan_manager::journal::{JobName, PlacedContent};
use titan_proto::files::{Entry, EntryKind};
use titan_proto::id::TaskId;

use crate::files::contents::hash_of;
use crate::files::listing::Stamp;
use crate::files::{Committed, Conflict};
use crate::snapshot::Snapshot;
use crate::state::dir::REPLACED;
use crate::state::leftovers::file_label;
use crate::state::{disk, make_folders};

/// Maximum length of a file name.
const MAX_NAME_BYTES: usize = 255;

/// What is known about the files that are already in place.
#[derive(Debug, Default)]
pub(crate) struct Conflicts {
    pub(crate) committed: Committed,
    pub(crate) batch: String,
    pub(crate) job_names: Arc<[JobName]>,
    /// When the batch started. `None` on a host, where nobody edits files.
    pub(crate) began_ms: Option<u64>,
    /// The batch directory, and its snapshot once that was needed.
    pub(crate) directory: PathBuf,
    pub(crate) snapshot: OnceLock<Snapshot>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Resolution {
    Write,
    /// The file that is there serves for this task too.
    Skip,
    /// Both versions are kept.
    Rename(Conflict),
}

impl Conflicts {
    /// Decides about a file or symlink of a task. Local edits are protected only if the task `is_synced`.
    pub(super) fn resolve(
        &self,
        root: &Path,
        (task, is_synced): (TaskId, bool),
        target: &Path,
        entry: &Entry,
        content: PlacedContent,
    ) -> Resolution {
        let (place, owner) = (at(root, target), self.committed.owner_of_file(root, target));
        let other = owner.filter(|(owner, _)| *owner != task);
        let Some(metadata) = (is_synced || other.is_some()).then(|| fs::symlink_metadata(&place).ok()).flatten() else {
            return Resolution::Write;
        };
        let rename = |other| self.rename(task, target, other);
        match (other, content) {
            (Some(_), PlacedContent::UnchangedInput(_)) => return Resolution::Skip,
            // A symlink such as `latest` holds no work.
            (Some((_, PlacedContent::Link)), PlacedContent::Link) if metadata.is_symlink() => return Resolution::Write,
            (Some((_, existing)), _) if existing == content => return Resolution::Skip,
            (Some((_, PlacedContent::UnchangedInput(_))) | None, _) => {}
            (Some((other, _)), _) => return rename(Some(other)),
        }
        let began_ns = self.began_ms.filter(|_| is_synced).map(|ms| ms.cast_signed().saturating_mul(1_000_000));
        if began_ns.is_none_or(|began_ns| Stamp::of(&metadata).changed_ns < began_ns) {
            return Resolution::Write;
        }
        // An interrupted commit, or an earlier attempt of the same task, may have written it.
        let is_ours = match &entry.kind {
            EntryKind::Link { target } => {
                fs::read_link(&place).is_ok_and(|existing| existing.as_os_str().as_bytes() == target)
            }
            _ => {
                metadata.is_file()
                    && hash_of(&place)
                        .map(PlacedContent::File)
                        .is_ok_and(|it| it == content || owner == Some((task, it)))
            }
        };
        if is_ours { Resolution::Write } else { rename(None) }
    }

    pub(super) fn rename(&self, task: TaskId, target: &Path, other: Option<TaskId>) -> Resolution {
        Resolution::Rename(Conflict { task, path: target.to_owned(), saved_as: self.other_name(target, task), other })
    }

    /// Saves a local file that a synced task is about to replace without having seen it. The task may have meant to append to it.
    pub(super) fn back_up(&self, root: &Path, task: TaskId, target: &Path, content: PlacedContent) -> io::Result<()> {
        let (place, backup) = (at(root, target), self.directory.join(REPLACED).join(target));
        let is_older = self.began_ms.is_some() && self.committed.owner(target).is_none();
        if !is_older || !fs::symlink_metadata(&place).is_ok_and(|metadata| metadata.is_file()) || backup.exists() {
            return Ok(());
        }
        let snapshot = self.snapshot.get_or_init(|| Snapshot::read(&self.directory).unwrap_or_default());
        if snapshot.has_files_at(task.job, target.as_os_str().as_bytes())
            || hash_of(&place).is_ok_and(|hash| PlacedContent::File(hash) == content)
        {
            return Ok(());
        }
        make_folders(folder_of(&backup))?;
        let copy = || {
            fs::copy(&place, &backup).and_then(|_| disk::sync(&backup)).inspect_err(|_| drop(fs::remove_file(&backup)))
        };
        fs::hard_link(&place, &backup).or_else(|_| copy())
    }

    /// Inserts the batch and the task before the extension, so that programs and ignore rules still recognize the file.
    fn other_name(&self, target: &Path, task: TaskId) -> PathBuf {
        let name = target.file_name().unwrap_or_default().as_bytes();
        let stem = Path::new(OsStr::from_bytes(name)).file_stem().unwrap_or_default().as_bytes();
        let suffix = [b".", file_label(&self.batch, &self.job_names, task).as_bytes(), &name[stem.len()..]].concat();
        let stem = &stem[..stem.len().min(MAX_NAME_BYTES.saturating_sub(suffix.len()))];
        target.with_file_name(OsStr::from_bytes(&[stem, &suffix].concat()))
    }
}
