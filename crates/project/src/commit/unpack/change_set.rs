//! Describes the unpacked entries and the changed inputs of a task as a [`ChangeSet`].

use std::collections::BTreeSet;
use std::io;

use titan_fs::parent_dir;
use titan_manager::journal::{CommittedContent, CommittedFile, InputVersion, OutputNoteKind};
use titan_proto::files::{LocalPath, TaskPath};
use titan_spec::paths::path_to_bytes;

use super::{EntryDestination, ResultUnpacker, UnpackedEntry};
use crate::commit::{ChangeSet, StagedFile, TaskInputVersion};

impl ResultUnpacker<'_> {
    pub(super) fn build_change_set(&self) -> io::Result<ChangeSet> {
        let task_has_successors = self.committer.project.jobs_with_successors.contains(&self.task.job);
        let appended_paths = self.task_files.appended_paths.iter().map(TaskPath::local_path).collect();
        let mut changes = ChangeSet { notes: self.notes.clone(), appended_paths, ..ChangeSet::default() };
        for dir in &self.created_directories {
            let dir = LocalPath::in_project(&self.committer.project.root, dir);
            changes.notes.push((dir, OutputNoteKind::CreatedDirectory));
        }
        let nonempty_dirs: BTreeSet<&[u8]> =
            self.unpacked_entries.iter().map(|entry| path_to_bytes(parent_dir(entry.local_path.as_path()))).collect();
        let journaled_entries = self.unpacked_entries.iter().filter(|entry| {
            !entry.content.is_directory()
                || self.needs_journal_entry(entry, nonempty_dirs.contains(&entry.local_path[..]))
        });
        for &UnpackedEntry {
            ref temp_path,
            ref local_path,
            ref destination,
            prefix_len,
            content,
            declaration,
            attributes,
            ..
        } in journaled_entries.clone()
        {
            if self.committer.project.has_jobs_with_successors()
                && !content.is_symlink()
                && content != CommittedContent::Deleted
            {
                changes.notes.push((local_path.clone(), OutputNoteKind::Attributes(attributes)));
            }
            match (temp_path.clone(), destination.clone()) {
                (Some(temp_path), EntryDestination::Local(destination)) => {
                    changes.staged_files.push(StagedFile {
                        temp_path,
                        local_path: local_path.clone(),
                        destination,
                        prefix_len,
                        content,
                        declaration,
                    });
                }
                (None, EntryDestination::Local(_)) => {
                    changes.journal_only_entries.push(CommittedFile { path: local_path.clone(), prefix_len, content });
                }
                // Blocked entries and cache entries never reach the project. They are stored only for successors.
                (temp_path, destination) => {
                    if task_has_successors && let Some(temp_path) = temp_path.as_ref() {
                        self.committer.backups.link_into_version_store(content, temp_path)?;
                    }
                    if let Some(temp_path) = &temp_path {
                        self.committer.discard_temp_file(temp_path);
                    }
                    let note = match destination {
                        EntryDestination::Blocked(reason) => OutputNoteKind::Blocked { prefix_len, content, reason },
                        _ => OutputNoteKind::Cached(content),
                    };
                    changes.notes.push((local_path.clone(), note));
                }
            }
        }
        let changed_input_directories = self.unpacked_entries.iter().filter(|entry| {
            entry.content == CommittedContent::Directory && self.mode_change(&entry.local_path).is_some()
        });
        self.add_changed_inputs(
            &journaled_entries.chain(changed_input_directories).map(|entry| &entry.local_path[..]).collect(),
            &mut changes,
        );
        changes.journal_only_entries.extend(self.omitted_outputs());
        Ok(changes)
    }

    /// Returns an entry for each optional output. Even a directory or a glob that the task has written may lack files.
    fn omitted_outputs(&self) -> Vec<CommittedFile> {
        let mut files = Vec::new();
        for output in self.task_files.declared_outputs() {
            if output.is_optional && !self.task_files.updates_in_place(output) {
                let path = output.local_glob();
                files.push(CommittedFile { path, prefix_len: output.prefix_len(), content: CommittedContent::Omitted });
            }
        }
        files
    }

    /// Adds the versions of the changed inputs to `changes`. An input that is not in `output_paths` counts as deleted.
    fn add_changed_inputs(&self, output_paths: &BTreeSet<&[u8]>, changes: &mut ChangeSet) {
        for (local_path, &(prefix_len, input_version)) in &self.changed_inputs {
            changes.input_versions.insert(local_path.clone(), input_version);
            if !output_paths.contains(&local_path[..]) {
                let TaskInputVersion { content, size_and_mtime, .. } = input_version;
                changes.add_deletion(local_path, InputVersion { content, size_and_mtime });
                let deletion =
                    CommittedFile { path: local_path.clone(), prefix_len, content: CommittedContent::Deleted };
                changes.journal_only_entries.push(deletion);
            }
        }
    }
}
