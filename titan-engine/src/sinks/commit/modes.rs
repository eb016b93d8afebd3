//! The permissions that outputs get in the project.

use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use titan_agent::files::archive::UMASK;

/// Permissions that a host may give: not set-user-id and its like. This user's umask applies to them as it does to
/// those of a local program's files.
pub(super) const MODES: u32 = 0o777;

/// The permissions of an input before and after a task.
#[derive(Debug, Clone, Copy)]
pub(super) struct ModeChange {
    pub(super) before: u32,
    pub(super) after: u32,
}

impl ModeChange {
    pub(super) fn none(mode: u32) -> Self {
        Self { before: mode, after: mode }
    }

    /// The umask applies only to the permissions that the task has added.
    pub(super) fn between(before: u32, sent: u32) -> Self {
        // An agent sends these two in place of the defaults of its host.
        let is_default = sent != before && [0o666, 0o777].contains(&sent);
        Self { before, after: sent & (!*UMASK | if is_default { 0 } else { before }) }
    }

    pub(super) fn is_none(self) -> bool {
        self.before == self.after
    }

    /// Changes the same bits in the mode of a local file.
    pub(super) fn apply(self, mode: u32) -> u32 {
        let changed = self.before ^ self.after;
        (mode & !changed) | (self.after & changed)
    }
}

/// Returns the permissions for a file that was made with `made_with` on its host. They grant no read or write
/// access that the replaced file denied, as when a program overwrites an existing file.
pub(super) fn mode_for(place: &Path, made_with: u32) -> u32 {
    let before = fs::metadata(place).ok().filter(Metadata::is_file).map_or(MODES, |data| data.mode());
    let may_run = (before & 0o444) >> 2;
    made_with & MODES & (before | may_run | 0o700)
}
