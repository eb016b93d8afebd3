//! Commits a task's changes to the project, whether they come from a command, a kernel or an earlier batch.
//!
//! Each file is first *staged*: written to a temporary path next to its destination. Once all files are synced to disk,
//! they are renamed into place. After a crash, the next process repeats the commit from the stored result.
//!
//! A task's *successors* are the tasks that depend on it. They may receive its files as inputs.
//!
//! - `unpack`: turns a command's result into a [`ChangeSet`].
//! - `conflicts`: decides what happens to a file whose destination already exists.
//! - `modes`: computes the permissions of outputs.
//! - `backup`: saves the files that are replaced.
//! - `replace`: renames a file into place, unless the destination is edited concurrently.

mod backup;
mod conflicts;
mod modes;
mod replace;
#[cfg(test)]
mod tests;
mod unpack;

use std::fs::{self, Metadata, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use titan_collections::{SortedMap, SortedSet};
use titan_config::paths::{error_with_path, parent_dir, resolve_path, sibling_temp_path};
use titan_manager::journal::entry::MAX_ENTRY_FILES;
use titan_manager::journal::{
    CommittedContent, CommittedFile, JobDisplayInfo, JournalEntry, OutputCaveat, OutputNote, OutputNoteKind,
};
use titan_proto::id::{JobId, TaskId};
use titan_spec::paths::{path_from_bytes, path_to_bytes};
use titan_store::dir::BatchDir;
use titan_store::disk::{sync_files, sync_parent_dirs};
use titan_store::journal::BatchJournal;
use titan_store::retained_files::file_label;
use titan_store::temp_files::TempFileRegistry;
use titan_store::versions;

use crate::files::contents::content_at;
use crate::files::{CommittedVersions, TaskFiles, listing};
use crate::reuse::{ReusedFile, ReusedResult};
use backup::{OutputBackups, ReplacedFile};
use conflicts::{CommitDecision, ConflictResolver, PlannedDecision, TaskInputVersion};
use modes::ModeChange;
use replace::{FileObservation, replace_if_unchanged};

/// Soft limit on the total length of the paths in one journal entry. The entry's last path may exceed it.
const MAX_ENTRY_PATH_BYTES: usize = 256 << 10;

/// Commits the changes of all tasks of a batch, one task at a time.
#[derive(Debug)]
pub struct Committer {
    pub project: ProjectContext,
    pub versions: CommittedVersions,
    batch_id: String,
    backups: OutputBackups,
    temp_files: TempFileRegistry,
    journal: BatchJournal,
    next_temp_id: AtomicU64,
}

/// The project that a batch commits its outputs to, and the properties of the batch that affect commits.
#[derive(Debug, Default)]
pub struct ProjectContext {
    /// The directory that local paths are relative to.
    pub root: PathBuf,
    /// When the batch started. `None` if the manager runs on a host of a detached batch, where there are no user edits
    /// to detect.
    pub started_ms: Option<u64>,
    pub job_display_info: Vec<JobDisplayInfo>,
    pub jobs_with_successors: SortedSet<JobId>,
    /// Whether successors may receive the outputs of `jobs_with_successors` as shared inputs. Those outputs are then
    /// copied to the batch directory, so that local edits do not affect them.
    pub outputs_become_shared_inputs: bool,
    /// Whether the outputs are being downloaded from a detached batch. Successors have then already received their
    /// files on the hosts.
    pub is_download: bool,
}

impl ProjectContext {
    /// Returns `true` if the manager runs on a host of a detached batch. `root` is then a partial copy of the project,
    /// which only successors read.
    fn is_on_host(&self) -> bool {
        self.started_ms.is_none()
    }

    fn has_jobs_with_successors(&self) -> bool {
        !self.jobs_with_successors.is_empty()
    }
}

/// The file changes made by one task.
#[derive(Debug, Default)]
pub struct ChangeSet {
    pub files: Vec<StagedFile>,
    /// Entries that are journaled but need no rename: empty directories, deletions and reused files.
    journal_only_entries: Vec<CommittedFile>,
    /// For each input that the task changed or deleted, the version that it received.
    input_versions: SortedMap<PathBuf, TaskInputVersion>,
    /// Additional facts to journal, such as caveats and file attributes, each with its local path.
    pub notes: Vec<(Vec<u8>, OutputNoteKind)>,
}

/// A file or symlink that has been written to a temporary path and is waiting to be renamed into place.
#[derive(Debug)]
pub struct StagedFile {
    pub temp_path: PathBuf,
    /// The local path, as it appears in messages and in the journal.
    pub path: PathBuf,
    /// The resolved path to rename the file to: `path` itself, or the target of a symlink at `path`.
    pub destination: PathBuf,
    /// The length of the prefix of `path` that precedes the file's path in the task directory.
    pub prefix_len: u32,
    pub content: CommittedContent,
    pub declaration: OutputDeclaration,
}

/// How the user declared an output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OutputDeclaration {
    /// The file's exact path was declared.
    ByName,
    /// The file matches a declared pattern, or is inside a declared directory.
    ByPattern,
    /// The file was detected by `--sync`.
    Undeclared,
}

/// The outcome of a commit, as the journal records it.
#[derive(Debug, Default)]
pub struct CommitOutcome {
    pub files: Vec<CommittedFile>,
    pub notes: Vec<(Vec<u8>, OutputNoteKind)>,
}

impl CommitOutcome {
    /// Returns `true` if every output was committed at its own path: none was saved under another name, or blocked by
    /// an existing file.
    pub fn is_complete(&self) -> bool {
        !self
            .notes
            .iter()
            .any(|(_, note)| matches!(note, OutputNoteKind::Renamed { .. } | OutputNoteKind::Blocked { .. }))
    }
}

impl Committer {
    pub fn new(project: ProjectContext, versions: CommittedVersions, batch_dir: &BatchDir) -> Self {
        Self {
            project,
            versions,
            batch_id: batch_dir.id().to_string(),
            backups: OutputBackups::new(batch_dir.path()),
            temp_files: batch_dir.temp_files(),
            journal: batch_dir.journal().clone(),
            next_temp_id: AtomicU64::new(0),
        }
    }

    /// Commits the files in a command's result, which must already have been validated by an `OutputCheck`.
    pub fn commit_result(
        &self,
        task: TaskId,
        result: &mut impl Read,
        task_files: &TaskFiles,
    ) -> io::Result<CommitOutcome> {
        let mut unpacker = unpack::ResultUnpacker::new(self, task, task_files);
        let outcome = unpacker.unpack(result).and_then(|changes| self.commit(task, changes));
        outcome
            .and_then(|outcome| unpacker.finish_directories().map(|()| outcome))
            .inspect_err(|_| unpacker.roll_back())
    }

    /// Commits the result of an earlier batch, restoring any files that later tasks of that batch replaced.
    pub fn commit_reused(
        &self,
        task: TaskId,
        reused_result: &ReusedResult,
        task_files: &TaskFiles,
    ) -> io::Result<CommitOutcome> {
        // Output directories may also hold older files, so each gets a caveat. The earlier task did not record that
        // caveat for a directory that it created itself.
        let declared_outputs = task_files.outputs.iter().filter(|_| task_files.has_declared_outputs());
        let existing_output_dirs =
            declared_outputs.filter(|output| resolve_path(&self.project.root, output.declared_path()).is_dir());
        let directory_caveats =
            existing_output_dirs.map(|output| (output.local_pattern(), OutputCaveat::MayMatchOldFiles));
        let caveats = reused_result.caveats.iter().cloned().chain(directory_caveats);
        let notes = caveats.map(|(path, caveat)| (path, OutputNoteKind::Caveat(caveat))).collect();
        let mut changes = ChangeSet { notes, ..ChangeSet::default() };
        for &ReusedFile { ref file, attributes, ref restore_from } in &reused_result.files {
            let path = path_from_bytes(&file.path).to_owned();
            let prefix_len = file.prefix_len;
            let content = file.content;
            let destination = resolve_path(&self.project.root, &path);
            let journaled_attributes = attributes.filter(|_| self.project.has_jobs_with_successors());
            changes.notes.extend(
                journaled_attributes.map(|attributes| (file.path.clone(), OutputNoteKind::Attributes(attributes))),
            );
            let (Some(restore_from), Some(attributes)) = (restore_from, attributes) else {
                self.store_for_successors(task, content, &destination)?;
                changes.journal_only_entries.push(file.clone());
                continue;
            };
            let current_content = content_at(&destination)?;
            let temp_path = self.temp_path_for(&destination);
            self.temp_files.create(&temp_path, || versions::restore(restore_from, &temp_path, attributes))?;
            // Save the current version, because the later task that wrote it is likely to be reused next.
            self.backups.store_version(current_content, &destination)?;
            changes.input_versions.insert(
                path.clone(),
                TaskInputVersion { content: Some(current_content), size_and_mtime: None, mode_change: None },
            );
            changes.files.push(StagedFile {
                temp_path,
                path,
                destination,
                prefix_len,
                content,
                declaration: OutputDeclaration::ByName,
            });
        }
        self.commit(task, changes)
    }

    /// Renames the staged files into place. An error before the first rename leaves all old files intact.
    pub fn commit(&self, task: TaskId, changes: ChangeSet) -> io::Result<CommitOutcome> {
        let ChangeSet { files, journal_only_entries, input_versions, notes } = changes;
        let mut outcome = CommitOutcome { files: journal_only_entries, notes };
        let mut install_all = || {
            sync_files(files.iter().filter(|file| !file.content.is_symlink()).map(|file| &file.temp_path))?;
            let label = file_label(&self.batch_id, &self.project.job_display_info, task);
            let mut resolver = ConflictResolver::new(self, task, label, &files, &input_versions);
            for (file, planned_decision) in files.iter().zip(resolver.plan()) {
                let add_path_to_error = |error| error_with_path(&file.path, &error);
                self.store_for_successors(task, file.content, &file.temp_path).map_err(add_path_to_error)?;
                let confirmed_decision = resolver.confirm(file, planned_decision);
                self.install(&mut resolver, file, confirmed_decision, &mut outcome).map_err(add_path_to_error)?;
            }
            self.backups.sync()?;
            sync_parent_dirs(files.iter().map(|file| &file.destination))
        };
        install_all().inspect_err(|_| files.iter().for_each(|file| self.discard_temp_file(&file.temp_path)))?;
        Ok(outcome)
    }

    /// Carries out the decision for one staged file, and adds the result to `outcome`.
    fn install(
        &self,
        resolver: &mut ConflictResolver<'_>,
        file: &StagedFile,
        (decision, observation): PlannedDecision,
        outcome: &mut CommitOutcome,
    ) -> io::Result<()> {
        let mut path = path_to_bytes(&file.path).to_vec();
        match decision {
            CommitDecision::Skip => {
                if self.project.jobs_with_successors.contains(&resolver.task.job) {
                    self.backups.store_version(file.content, &file.temp_path)?;
                }
                fs::remove_file(&file.temp_path)?;
            }
            CommitDecision::Write { replaced_file, has_multiple_writers, stale_db_journals } => {
                let files_to_back_up = || stale_db_journals.iter().chain(&replaced_file);
                files_to_back_up()
                    .try_for_each(|old_file| self.backups.save_before_replacement(&self.project, old_file))?;
                self.preserve_local_mode(resolver, file)?;
                if !self.replace_and_remove_db_journals(file, observation, &stale_db_journals)? {
                    files_to_back_up().for_each(|old_file| self.backups.remove_hard_links(&old_file.resolved_path));
                    let decision = resolver.decide_after_edit(file);
                    return self.install(resolver, file, (decision, observation), outcome);
                }
                resolver.record_written(file);
                for db_journal in stale_db_journals {
                    let path = path_to_bytes(&db_journal.path).to_vec();
                    outcome.files.push(CommittedFile {
                        path,
                        prefix_len: file.prefix_len,
                        content: CommittedContent::Deleted,
                    });
                }
                outcome.notes.extend(
                    has_multiple_writers.then(|| (path.clone(), OutputNoteKind::Caveat(OutputCaveat::MultipleWriters))),
                );
            }
            CommitDecision::Rename { saved_as, conflicting_path, other_task } => {
                let new_path = resolve_path(&self.project.root, &saved_as);
                // Fall back to copying, because the target of a symlink may be on another file system.
                fs::rename(&file.temp_path, &new_path).or_else(|_| {
                    versions::copy_synced(&file.temp_path, &new_path).and_then(|()| fs::remove_file(&file.temp_path))
                })?;
                let [saved_as, conflicting_path] =
                    [saved_as, conflicting_path].map(|path| path_to_bytes(&path).to_vec());
                let original_path = std::mem::replace(&mut path, saved_as.clone());
                outcome.notes.push((original_path, OutputNoteKind::Renamed { saved_as, conflicting_path, other_task }));
            }
        }
        self.temp_files.unregister(&file.temp_path);
        outcome.files.push(CommittedFile { path, prefix_len: file.prefix_len, content: file.content });
        Ok(())
    }

    /// Sets a staged file's mode to that of the file it replaces, plus the task's changes, as an in-place edit would.
    fn preserve_local_mode(&self, resolver: &ConflictResolver<'_>, file: &StagedFile) -> io::Result<()> {
        let ((CommittedContent::File(blob), mode_change @ Some(_))
        | (CommittedContent::UnchangedInput(blob), mode_change)) = (file.content, resolver.mode_change(file))
        else {
            return Ok(());
        };
        let Some(local_metadata) = file.destination.symlink_metadata().ok().filter(Metadata::is_file) else {
            return Ok(());
        };
        let local_mode = listing::file_attributes(&local_metadata).mode;
        let mode_change = mode_change.unwrap_or(ModeChange::unchanged(local_mode));
        let mode = mode_change.apply(local_mode);
        // Successors must receive the mode that the task set. If the project's file gets another mode, they need a
        // separate copy.
        if mode != mode_change.after && self.project.jobs_with_successors.contains(&resolver.task.job) {
            self.backups.store_version_copy(blob, &file.temp_path)?;
        }
        // Some file systems do not support modes.
        let _ = fs::set_permissions(&file.temp_path, Permissions::from_mode(mode));
        Ok(())
    }

    /// Removes the stale database journals (such as `a.db-wal`), and then renames `file` to its destination.
    ///
    /// If the destination was edited concurrently, puts the database journals back and returns `false`.
    fn replace_and_remove_db_journals(
        &self,
        file: &StagedFile,
        observation: FileObservation,
        db_journals: &[ReplacedFile],
    ) -> io::Result<bool> {
        let Some((db_journal, remaining_db_journals)) = db_journals.split_first() else {
            return replace_if_unchanged(&file.temp_path, &file.destination, observation);
        };
        let moved_journal_path = self.temp_path_for(&db_journal.resolved_path);
        self.temp_files.create(&moved_journal_path, || fs::rename(&db_journal.resolved_path, &moved_journal_path))?;
        let result = self.replace_and_remove_db_journals(file, observation, remaining_db_journals);
        if !matches!(result, Ok(true)) {
            fs::rename(&moved_journal_path, &db_journal.resolved_path)?;
        }
        self.discard_temp_file(&moved_journal_path);
        result
    }

    /// Adds the file or symlink at `path` to the version store, if successors of `task` should read it from there.
    fn store_for_successors(&self, task: TaskId, content: CommittedContent, path: &Path) -> io::Result<()> {
        match content {
            _ if !self.project.jobs_with_successors.contains(&task.job) => {}
            _ if content.is_symlink() => self.backups.store_version(content, path)?,
            CommittedContent::File(blob) | CommittedContent::UnchangedInput(blob)
                if self.project.outputs_become_shared_inputs =>
            {
                self.backups.store_copy_within_budget(blob, path);
            }
            _ => {}
        }
        Ok(())
    }

    /// Makes a commit visible to later tasks and to the batch's final report. Returns the journal entries needed to
    /// recover the commit.
    pub fn publish(&self, task: TaskId, outcome: &CommitOutcome) -> Vec<JournalEntry> {
        let mut versions = self.versions.lock();
        let notes = outcome.notes.iter().cloned().map(|(path, kind)| OutputNote { task, path, kind });
        let mut entries: Vec<JournalEntry> =
            notes.filter(|note| versions.add_note(note)).map(JournalEntry::Output).collect();
        versions.add_files(task, &outcome.files);
        let mut chunk = Vec::new();
        let mut chunk_bytes = 0;
        for file in &outcome.files {
            chunk_bytes += file.path.len();
            chunk.push(file.clone());
            if chunk_bytes > MAX_ENTRY_PATH_BYTES || chunk.len() >= MAX_ENTRY_FILES {
                entries.push(JournalEntry::FilesCommitted { task, files: std::mem::take(&mut chunk) });
                chunk_bytes = 0;
            }
        }
        entries.push(JournalEntry::FilesCommitted { task, files: chunk });
        entries
    }

    /// Publishes a commit and writes it to the journal.
    pub fn publish_and_journal(&self, task: TaskId, outcome: &CommitOutcome) {
        self.journal.append_and_flush(self.publish(task, outcome), None);
    }

    fn temp_path_for(&self, destination: &Path) -> PathBuf {
        sibling_temp_path(
            destination,
            &self.batch_id,
            &format!("-{}", self.next_temp_id.fetch_add(1, Ordering::Relaxed)),
        )
    }

    fn discard_temp_file(&self, temp_path: &Path) {
        let _ = fs::remove_file(temp_path);
        self.temp_files.unregister(temp_path);
    }
}

/// Returns the file that a program would write by opening `path`. Symlinks are followed, even dangling ones.
pub fn follow_symlink(path: &Path) -> PathBuf {
    let Ok(target) = fs::read_link(path).map(|target| parent_dir(path).join(target)) else { return path.to_owned() };
    match fs::canonicalize(path) {
        Ok(file) if file.is_file() => file,
        Err(_) if target.symlink_metadata().is_err() && parent_dir(&target).is_dir() => target,
        _ => path.to_owned(),
    }
}
