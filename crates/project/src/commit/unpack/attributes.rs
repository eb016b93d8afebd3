//! Decides the mode that each unpacked entry gets, and whether a local run could have given it another one.

use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;

use titan_fs::UMASK;
use titan_manager::journal::{CommittedContent, FileAttributes, OutputCaveat, OutputNoteKind};
use titan_proto::files::{ContentSource, DEFAULT_MODES, FileEntry, FileEntryKind, LocalPath, UNCHANGED_DIR_FLAG};

use super::{EntryDestination, ResultUnpacker, UnpackedEntry};
use crate::commit::modes::{DirectoryMode, ModeChange, PERMISSION_BITS, is_executable, output_mode};
use crate::commit::{OutputDeclaration, ProjectContext};

impl ResultUnpacker<'_> {
    /// Returns `true` if the task set the mode of a path, and a local run could have produced a different mode.
    pub(super) fn has_uncertain_mode(
        &self,
        UnpackedEntry { local_path, destination, content, attributes, sent_mode, .. }: &UnpackedEntry,
        sent_entry: &FileEntry,
    ) -> bool {
        let EntryDestination::Local(resolved_path) = destination else { return false };
        if *content == CommittedContent::UnchangedDirectory {
            return false;
        }
        let mode_change = self.mode_change(local_path);
        // A mode is explicit if the task chose it: it is neither a default mode nor the mode of the input.
        let is_explicit_mode = !DEFAULT_MODES.contains(&sent_entry.mode)
            && mode_change.is_none_or(|mode_change| mode_change.before != *sent_mode);
        let differs_from_explicit_mode = |mode: u32| is_explicit_mode && mode & PERMISSION_BITS != *sent_mode;
        if *content == CommittedContent::Directory {
            let Ok(metadata) = resolved_path.metadata() else { return false };
            let is_new = self.created_directories.contains(resolved_path);
            let mode_change = if is_new { None } else { mode_change };
            let directory_mode = DirectoryMode::new(metadata.mode(), mode_change, *sent_mode, *UMASK);
            return differs_from_explicit_mode(directory_mode.mode) || !(is_new || directory_mode.is_certain);
        }
        // An unchanged modification time means that the task ran `chmod`, rather than recreating the file.
        let input_mtime_ns = self
            .changed_inputs
            .get(local_path)
            .and_then(|(_, input_version)| input_version.size_and_mtime)
            .map(|(_, mtime_ns)| mtime_ns);
        let is_hidden_by_umask = input_mtime_ns == Some(attributes.mtime_ns)
            && mode_change.is_some_and(|mode_change| mode_change.is_hidden_by_umask(*sent_mode));
        !content.is_symlink() && (is_hidden_by_umask || differs_from_explicit_mode(attributes.mode))
    }

    pub(super) fn add_mode_caveat(&mut self, local_path: &LocalPath) {
        if !self.committer.project.is_on_host() {
            self.notes.push((local_path.clone(), OutputNoteKind::Caveat(OutputCaveat::UncertainMode)));
        }
    }

    /// Returns the attributes that an entry would have after a local run.
    ///
    /// Also records the task's mode change in `changed_inputs`, and adds a caveat if a declared output replaces an
    /// executable file but is not executable itself.
    pub(super) fn compute_attributes(
        &mut self,
        sent_entry: &FileEntry,
        local_path: &LocalPath,
        destination: &EntryDestination,
        declaration: OutputDeclaration,
    ) -> FileAttributes {
        let sent_mode = sent_entry.mode & PERMISSION_BITS;
        let mode = match (&sent_entry.kind, self.changed_inputs.get_mut(local_path), destination) {
            (FileEntryKind::File { content: ContentSource::InlineUnchanged, .. }, ..) => sent_mode,
            (FileEntryKind::Directory, ..) if sent_entry.mode & UNCHANGED_DIR_FLAG != 0 => sent_mode,
            (kind, Some((_, input_version)), _) => {
                // The old mode is irrelevant if the task replaced a file with a directory, or the reverse.
                let was_directory = input_version.content == Some(CommittedContent::Directory);
                if was_directory != (*kind == FileEntryKind::Directory) {
                    input_version.mode_change = None;
                }
                input_version.mode_change = input_version
                    .mode_change
                    .map(|mode_change| ModeChange::from_sent_mode(mode_change.before, sent_mode, *UMASK));
                input_version.mode_change.map_or(sent_mode & !*UMASK, |mode_change| mode_change.after)
            }
            (FileEntryKind::File { .. }, None, EntryDestination::Local(resolved_path)) => {
                let replaced_mode =
                    fs::metadata(resolved_path).ok().filter(Metadata::is_file).map(|metadata| metadata.mode());
                let mode = output_mode(replaced_mode, sent_mode, declaration, *UMASK);
                // If the outputs come from a detached batch, successors have already received the file with
                // `sent_mode`, because the manager on the hosts could not see the mode of the replaced file.
                let ProjectContext { is_detached_download, jobs_with_successors, .. } = &self.committer.project;
                let successor_mode = if *is_detached_download && jobs_with_successors.contains(&self.task.job) {
                    sent_mode
                } else {
                    mode
                };
                if declaration != OutputDeclaration::Undeclared
                    && replaced_mode.is_some_and(is_executable)
                    && !is_executable(successor_mode)
                {
                    self.notes.push((local_path.clone(), OutputNoteKind::Caveat(OutputCaveat::NotExecutable)));
                }
                mode
            }
            _ => sent_mode & !*UMASK,
        };
        FileAttributes { mode, mtime_ns: sent_entry.mtime_ns }
    }

    pub(super) fn mode_change(&self, local_path: &LocalPath) -> Option<ModeChange> {
        self.changed_inputs.get(local_path)?.1.mode_change
    }
}
