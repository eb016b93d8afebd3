//! Computes the permissions that outputs get in the project.

use titan_agent::files::archive::UMASK;
use titan_proto::files::DEFAULT_MODES;

use super::OutputDeclaration;

/// The mode bits that a host may set, which exclude setuid, setgid and the sticky bit. The local umask applies to them,
/// as it does to the files of a local program.
pub(super) const PERMISSION_BITS: u32 = 0o777;

/// The permissions of an input before and after a task.
#[derive(Debug, Clone, Copy)]
pub(super) struct ModeChange {
    pub(super) before: u32,
    pub(super) after: u32,
}

impl ModeChange {
    pub(super) fn unchanged(mode: u32) -> Self {
        Self { before: mode, after: mode }
    }

    /// Creates the change from `before` to the mode that the host sent. The umask applies only to the permissions that
    /// the task added.
    pub(super) fn from_sent_mode(before: u32, sent_mode: u32) -> Self {
        let is_default = is_host_default(before, sent_mode);
        Self { before, after: sent_mode & (!*UMASK | if is_default { 0 } else { before }) }
    }

    pub(super) fn is_unchanged(self) -> bool {
        self.before == self.after
    }

    /// Returns `true` if the mode changed on the host, but the local umask cancels the change.
    ///
    /// Ignoring the change is correct if the task recreated the file, but wrong if it ran `chmod`.
    pub(super) fn is_masked(self, sent_mode: u32) -> bool {
        self.is_unchanged() && is_host_default(self.before, sent_mode)
    }

    /// Applies the changed bits to the mode of a local file.
    pub(super) fn apply(self, mode: u32) -> u32 {
        let changed_bits = self.before ^ self.after;
        (mode & !changed_bits) | (self.after & changed_bits)
    }
}

fn is_host_default(before: u32, sent_mode: u32) -> bool {
    sent_mode != before && DEFAULT_MODES.contains(&sent_mode)
}

/// Returns the local permissions for a file that has `sent_mode` on its host.
///
/// As when a program overwrites an existing file, the result grants no read or write access that the replaced file
/// denied, and a declared output with the default mode stays executable. An undeclared file does not inherit the
/// execute bits, because the replaced file may belong to an independent task.
pub(super) fn output_mode(replaced_mode: Option<u32>, sent_mode: u32, declaration: OutputDeclaration) -> u32 {
    let Some(before) = replaced_mode else {
        return sent_mode & !*UMASK;
    };
    let executable_bits = (before & 0o444) >> 2;
    let inherited_bits =
        if sent_mode == 0o666 && declaration != OutputDeclaration::Undeclared { before & 0o111 } else { 0 };
    (sent_mode | inherited_bits) & (before | executable_bits | 0o700) & !*UMASK
}

/// The mode that a local directory gets.
#[derive(Debug, Clone, Copy)]
pub(super) struct DirectoryMode {
    pub(super) mode: u32,
    /// `false` if a local run of the same task could have produced a different mode.
    pub(super) is_certain: bool,
}

impl DirectoryMode {
    /// Computes a directory's new mode. `change` is `Some` if the task received the directory as input.
    ///
    /// The final mode does not reveal which `chmod` produced it. Unless the task started from `local_mode`, the
    /// directory therefore gets the intersection of both modes. The owner never loses permissions, because the next run
    /// must be able to write.
    pub(super) fn new(local_mode: u32, change: Option<ModeChange>, sent_mode: u32) -> Self {
        let matches_local = |mode: u32| mode & 0o077 == local_mode & 0o077;
        let (mode, is_certain) = match change {
            Some(change) if change.is_unchanged() => (local_mode, !change.is_masked(sent_mode)),
            Some(change) if matches_local(change.before) => (change.apply(local_mode), true),
            Some(change) => (local_mode & (change.after | !PERMISSION_BITS), matches_local(change.after)),
            None => (
                local_mode & (sent_mode | !PERMISSION_BITS),
                sent_mode == PERMISSION_BITS || matches_local(sent_mode & (local_mode | !*UMASK)),
            ),
        };
        Self { mode: mode | (local_mode & 0o700), is_certain }
    }
}

pub(super) fn is_executable(mode: u32) -> bool {
    mode & 0o100 != 0
}
