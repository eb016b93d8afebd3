//! Computes the permissions that outputs get in the project.
//!
//! The *sent mode* is the mode that a host reports for an output. If the output has the host's default permissions, the
//! host sends one of the [`DEFAULT_MODES`] (`0o666` or `0o777`), and the local umask determines the result.

use titan_fs::UMASK;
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

    /// Creates the change for an input that had the mode `before`, and that the host sent back with `sent_mode`.
    ///
    /// The local umask normally restricts only the permissions that the task added. If the mode has changed to a
    /// default mode, the umask restricts all permissions. For example, with the umask `0o022`, an input with `0o664`
    /// gets `0o764` if it is sent with `0o764`, but `0o644` if it is sent with `0o666`.
    pub(super) fn from_sent_mode(before: u32, sent_mode: u32) -> Self {
        let changed_to_default = has_changed_to_default(before, sent_mode);
        Self { before, after: sent_mode & (!*UMASK | if changed_to_default { 0 } else { before }) }
    }

    pub(super) fn is_unchanged(self) -> bool {
        self.before == self.after
    }

    /// Returns `true` if the host sent a changed mode, but the local umask has turned it back into the original one.
    ///
    /// For example, an input with `0o644` is sent with the default mode `0o666`, which the umask `0o022` reduces to
    /// `0o644`. Ignoring the change is correct if the task recreated the file, but wrong if it ran `chmod`.
    pub(super) fn is_hidden_by_umask(self, sent_mode: u32) -> bool {
        self.is_unchanged() && has_changed_to_default(self.before, sent_mode)
    }

    /// Applies the changed bits to `mode`. For example, the change from `0o644` to `0o744` turns `0o600` into `0o700`.
    pub(super) fn apply_to(self, mode: u32) -> u32 {
        let changed_bits = self.before ^ self.after;
        (mode & !changed_bits) | (self.after & changed_bits)
    }
}

/// Returns `true` if `sent_mode` is a default mode and differs from `before`.
fn has_changed_to_default(before: u32, sent_mode: u32) -> bool {
    sent_mode != before && DEFAULT_MODES.contains(&sent_mode)
}

/// Returns the local permissions for a file that has `sent_mode` on its host. `replaced_mode` is the mode of the local
/// file that it replaces, if any.
///
/// Two rules imitate a program that overwrites an existing file:
///
/// - The group and others get no read or write access that the replaced file denied.
/// - A declared output that is sent with the default mode `0o666` inherits the execute bits of the replaced file. An
///   undeclared file does not, because the replaced file may be the output of an unrelated task.
pub(super) fn output_mode(replaced_mode: Option<u32>, sent_mode: u32, declaration: OutputDeclaration) -> u32 {
    let Some(replaced_mode) = replaced_mode else {
        return sent_mode & !*UMASK;
    };
    // Each class of users (owner, group, others) that could read the replaced file may execute the new one.
    let allowed_execute_bits = (replaced_mode & 0o444) >> 2;
    let inherited_execute_bits =
        if sent_mode == 0o666 && declaration != OutputDeclaration::Undeclared { replaced_mode & 0o111 } else { 0 };
    (sent_mode | inherited_execute_bits) & (replaced_mode | allowed_execute_bits | 0o700) & !*UMASK
}

/// The mode that a local directory gets.
#[derive(Debug, Clone, Copy)]
pub(super) struct DirectoryMode {
    pub(super) mode: u32,
    /// Whether running the task locally would certainly have produced the same mode.
    pub(super) is_certain: bool,
}

impl DirectoryMode {
    /// Computes the new mode of a directory that currently has `local_mode`. `change` is `Some` if the task received
    /// the directory as input.
    ///
    /// If the task's copy started with the same group and other permissions as `local_mode`, `change` is applied.
    /// Otherwise, the sent mode does not reveal what the task's `chmod` would have done to the local directory, so the
    /// directory gets only the permissions that both modes grant. The owner never loses permissions, because the next
    /// run must be able to write.
    pub(super) fn new(local_mode: u32, change: Option<ModeChange>, sent_mode: u32) -> Self {
        let group_and_other_match_local = |mode: u32| mode & 0o077 == local_mode & 0o077;
        let (mode, is_certain) = match change {
            Some(change) if change.is_unchanged() => (local_mode, !change.is_hidden_by_umask(sent_mode)),
            Some(change) if group_and_other_match_local(change.before) => (change.apply_to(local_mode), true),
            Some(change) => (local_mode & (change.after | !PERMISSION_BITS), group_and_other_match_local(change.after)),
            None => (
                local_mode & (sent_mode | !PERMISSION_BITS),
                sent_mode == PERMISSION_BITS || group_and_other_match_local(sent_mode & (local_mode | !*UMASK)),
            ),
        };
        Self { mode: mode | (local_mode & 0o700), is_certain }
    }
}

pub(super) fn is_executable(mode: u32) -> bool {
    mode & 0o100 != 0
}
