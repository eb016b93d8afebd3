//! The permissions that outputs get in the project.

use titan_agent::files::archive::UMASK;
use titan_proto::files::DEFAULT_MODES;

use super::Declared;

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
        let is_default = is_host_default(before, sent);
        Self { before, after: sent & (!*UMASK | if is_default { 0 } else { before }) }
    }

    pub(super) fn is_none(self) -> bool {
        self.before == self.after
    }

    /// Returns true if a change on the host has no effect here, because the two umasks differ. That is right if the task
    /// has created the file anew, and wrong after a `chmod`.
    pub(super) fn is_masked(self, sent: u32) -> bool {
        self.is_none() && is_host_default(self.before, sent)
    }

    /// Changes the same bits in the mode of a local file.
    pub(super) fn apply(self, mode: u32) -> u32 {
        let changed = self.before ^ self.after;
        (mode & !changed) | (self.after & changed)
    }
}

fn is_host_default(before: u32, sent: u32) -> bool {
    sent != before && DEFAULT_MODES.contains(&sent)
}

/// Returns the permissions for a file that was made with `made_with` on its host. As when a program overwrites an
/// existing file, they grant no read or write access that the replaced file denied, and a declared output with the
/// default mode stays executable. An undeclared file may be that of an independent task.
pub(super) fn mode_for(replaced: Option<u32>, made_with: u32, declared: Declared) -> u32 {
    let Some(before) = replaced else {
        return made_with & !*UMASK;
    };
    let may_run = (before & 0o444) >> 2;
    let inherited = if made_with == 0o666 && declared != Declared::No { before & 0o111 } else { 0 };
    (made_with | inherited) & (before | may_run | 0o700) & !*UMASK
}

/// The mode that a local directory gets.
#[derive(Debug, Clone, Copy)]
pub(super) struct DirectoryMode {
    pub(super) mode: u32,
    /// False if the same task could have left another mode in a local run.
    pub(super) is_certain: bool,
}

impl DirectoryMode {
    /// `change` is known if the task was given the directory.
    ///
    /// A mode does not show which `chmod` has produced it. So unless the task has started from the `local` mode, the
    /// directory gets the permissions that both have. The owner loses none, or the next run could not write.
    pub(super) fn new(local: u32, change: Option<ModeChange>, sent: u32) -> Self {
        let is_local = |mode: u32| mode & 0o077 == local & 0o077;
        let (mode, is_certain) = match change {
            Some(change) if change.is_none() => (local, !change.is_masked(sent)),
            Some(change) if is_local(change.before) => (change.apply(local), true),
            Some(change) => (local & (change.after | !MODES), is_local(change.after)),
            None => (local & (sent | !MODES), sent == MODES || is_local(sent & (local | !*UMASK))),
        };
        Self { mode: mode | (local & 0o700), is_certain }
    }
}

pub(super) fn is_executable(mode: u32) -> bool {
    mode & 0o100 != 0
}
