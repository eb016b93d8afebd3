//! Describes the unpacked entries and the changed inputs of a task as a [`ChangeSet`].

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use titan_config::paths::resolve_path;
use titan_fs::parent_dir;
use titan_manager::journal::{CommittedContent, CommittedFile, OutputCaveat, OutputNoteKind};
use titan_proto::files::LocalPath;
use titan_spec::paths::{DeclaredOutput, path_to_bytes};

use super::{EntryDestination, ResultUnpacker, UnpackedEntry, WriteEvidence};
use crate::commit::{ChangeSet, StagedFile};

impl ResultUnpacker<'_> {
    pub(super) fn build_change_set(&self) -> io::Result<ChangeSet> {
        let task_has_successors = self.committer.project.jobs_with_successors.contains(&self.task.job);
        let mut changes =
            ChangeSet { notes: [self.declared_output_caveats(), self.notes.clone()].concat(), ..ChangeSet::default() };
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
        for (output, _) in &self.declared_outputs {
            if output.is_optional && !self.task_files.updates_in_place(output) {
                let path = output.local_glob();
                files.push(CommittedFile { path, prefix_len: output.prefix_len(), content: CommittedContent::Omitted });
            }
        }
        files
    }

    /// Adds the versions of the changed inputs to `changes`. An input that is not in `output_paths` counts as deleted.
    fn add_changed_inputs(&self, output_paths: &BTreeSet<&[u8]>, changes: &mut ChangeSet) {
        let task_has_successors = self.committer.project.jobs_with_successors.contains(&self.task.job);
        let dirs_with_changed_inputs: BTreeSet<&Path> =
            self.changed_inputs.keys().map(|local_path| parent_dir(local_path.as_path())).collect();
        for (local_path, &(prefix_len, input_version)) in &self.changed_inputs {
            changes.input_versions.insert(local_path.clone(), input_version);
            if !output_paths.contains(&local_path[..]) {
                let deletion =
                    CommittedFile { path: local_path.clone(), prefix_len, content: CommittedContent::Deleted };
                // Warn only about the innermost deleted paths: about `tmp/a.txt`, but not also about `tmp`.
                let is_leaf = !dirs_with_changed_inputs.contains(local_path.as_path());
                changes
                    .notes
                    .extend(is_leaf.then(|| (local_path.clone(), OutputNoteKind::Caveat(OutputCaveat::Deleted))));
                changes.journal_only_entries.extend(task_has_successors.then_some(deletion));
            }
        }
    }

    /// Returns a caveat for each declared output whose older files the user could mistake for results. That applies if
    /// the task did not write the output, or if the output is a directory that already existed.
    fn declared_output_caveats(&self) -> Vec<(LocalPath, OutputNoteKind)> {
        let to_note = |(output, evidence): &(&DeclaredOutput, WriteEvidence)| {
            let resolved_path = resolve_path(&self.committer.project.root, output.declared_path());
            let caveat = match evidence {
                WriteEvidence::Nothing if output.is_optional => OutputCaveat::MayMatchOldFiles,
                WriteEvidence::Nothing | WriteEvidence::UnchangedFile => OutputCaveat::NotWritten,
                _ if resolved_path.is_dir() && !self.created_directories.contains(&resolved_path) => {
                    OutputCaveat::MayMatchOldFiles
                }
                _ => return None,
            };
            Some((output.local_glob(), OutputNoteKind::Caveat(caveat)))
        };
        self.declared_outputs.iter().filter_map(to_note).collect()
    }
}
