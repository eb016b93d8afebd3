//! Computes the permissions that outputs get in the project.
//!
//! The *sent mode* is the mode that a host reports for an output. If the output has the host's default permissions, the
//! host sends one of the [`DEFAULT_MODES`] (`0o666` or `0o777`), and the local umask determines the result.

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
    pub(super) fn from_sent_mode(before: u32, sent_mode: u32, umask: u32) -> Self {
        let changed_to_default = has_changed_to_default(before, sent_mode);
        Self { before, after: sent_mode & (!umask | if changed_to_default { 0 } else { before }) }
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
pub(super) fn output_mode(
    replaced_mode: Option<u32>,
    sent_mode: u32,
    declaration: OutputDeclaration,
    umask: u32,
) -> u32 {
    let Some(replaced_mode) = replaced_mode else {
        return sent_mode & !umask;
    };
    // Each class of users (owner, group, others) that could read the replaced file may execute the new one.
    let allowed_execute_bits = (replaced_mode & 0o444) >> 2;
    let inherited_execute_bits =
        if sent_mode == 0o666 && declaration != OutputDeclaration::Undeclared { replaced_mode & 0o111 } else { 0 };
    (sent_mode | inherited_execute_bits) & (replaced_mode | allowed_execute_bits | 0o700) & !umask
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
    pub(super) fn new(local_mode: u32, change: Option<ModeChange>, sent_mode: u32, umask: u32) -> Self {
        let group_and_other_match_local = |mode: u32| mode & 0o077 == local_mode & 0o077;
        let (mode, is_certain) = match change {
            Some(change) if change.is_unchanged() => (local_mode, !change.is_hidden_by_umask(sent_mode)),
            Some(change) if group_and_other_match_local(change.before) => (change.apply_to(local_mode), true),
            Some(change) => (local_mode & (change.after | !PERMISSION_BITS), group_and_other_match_local(change.after)),
            None => (
                local_mode & (sent_mode | !PERMISSION_BITS),
                sent_mode == PERMISSION_BITS || group_and_other_match_local(sent_mode & (local_mode | !umask)),
            ),
        };
        Self { mode: mode | (local_mode & 0o700), is_certain }
    }
}

pub(super) fn is_executable(mode: u32) -> bool {
    mode & 0o100 != 0
}

#[cfg(test)]
mod tests {
    use super::*;

    const UMASK: u32 = 0o022;
    const DEFAULT_FILE_MODE: u32 = 0o666;
    const DEFAULT_DIR_MODE: u32 = 0o777;

    #[test]
    fn new_file_gets_local_umask() {
        let mode = |sent_mode, umask| output_mode(None, sent_mode, OutputDeclaration::ByName, umask);
        assert_eq!([0o022, 0o002, 0o077].map(|umask| mode(DEFAULT_FILE_MODE, umask)), [0o644, 0o664, 0o600]);
        assert_eq!([0o600, 0o750, 0o775].map(|sent_mode| mode(sent_mode, UMASK)), [0o600, 0o750, 0o755]);
    }

    #[test]
    fn only_declared_output_with_default_mode_stays_executable() {
        let mode = |sent_mode, declaration| output_mode(Some(0o755), sent_mode, declaration, UMASK);
        assert_eq!(mode(DEFAULT_FILE_MODE, OutputDeclaration::ByName), 0o755);
        assert_eq!(mode(DEFAULT_FILE_MODE, OutputDeclaration::Undeclared), 0o644);
        assert_eq!(mode(0o600, OutputDeclaration::ByName), 0o600);
    }

    #[test]
    fn replacement_grants_no_access_that_replaced_file_denied() {
        for (replaced_mode, sent_mode) in (0..=0o777).flat_map(|mode| [0o600, 0o666, 0o777].map(|sent| (mode, sent))) {
            let mode = output_mode(Some(replaced_mode), sent_mode, OutputDeclaration::ByName, 0);
            assert_eq!(mode & 0o066 & !replaced_mode, 0, "{sent_mode:o} over {replaced_mode:o} gives {mode:o}");
        }
    }

    #[test]
    fn task_and_user_can_change_different_bits() {
        let made_executable = ModeChange::from_sent_mode(0o644, 0o744, UMASK);
        assert_eq!([0o644, 0o600].map(|local_mode| made_executable.apply_to(local_mode)), [0o744, 0o700]);
    }

    #[test]
    fn umask_restricts_only_added_permissions_unless_file_was_recreated() {
        let after = |sent_mode| ModeChange::from_sent_mode(0o664, sent_mode, UMASK).after;
        assert_eq!([0o764, 0o667, DEFAULT_FILE_MODE].map(after), [0o764, 0o665, 0o644]);
        assert!(ModeChange::from_sent_mode(0o644, DEFAULT_FILE_MODE, UMASK).is_hidden_by_umask(DEFAULT_FILE_MODE));
        assert!(!ModeChange::from_sent_mode(0o644, 0o644, UMASK).is_hidden_by_umask(0o644));
    }

    /// The oracle is the effect of the same `chmod` on the local directory.
    #[test]
    fn removing_permissions_from_input_directory_matches_local_run() {
        for local_mode in (0o700..=0o777).chain([0o2770]) {
            for removed_bits in 0..=0o077 {
                let before = local_mode & PERMISSION_BITS;
                let sent_mode = before & !removed_bits;
                let change = ModeChange::from_sent_mode(before, sent_mode, UMASK);
                let DirectoryMode { mode, is_certain } = DirectoryMode::new(local_mode, Some(change), sent_mode, UMASK);
                assert_eq!((mode, is_certain), (local_mode & !removed_bits, true), "{local_mode:o} - {removed_bits:o}");
            }
        }
    }

    #[test]
    fn directory_mode_is_uncertain_if_task_started_from_another_mode() {
        let result = |change, sent_mode| {
            let DirectoryMode { mode, is_certain } = DirectoryMode::new(0o775, change, sent_mode, UMASK);
            (mode, is_certain)
        };
        assert_eq!(result(None, DEFAULT_DIR_MODE), (0o775, true));
        assert_eq!(result(None, 0o750), (0o750, false));
        assert_eq!(result(Some(ModeChange { before: 0o755, after: 0o750 }), 0o750), (0o750, false));
    }

    #[test]
    fn owner_keeps_access_to_directory() {
        let change = ModeChange::from_sent_mode(0o755, 0o555, UMASK);
        assert_eq!(DirectoryMode::new(0o755, Some(change), 0o555, UMASK).mode, 0o755);
    }
}
