//! Commits a task's changes to the project, whether they come from a command, a kernel or an earlier batch.
//!
//! Each file is first *staged*: written to a temporary path next to its destination. Once all files are synced to disk,
//! they are renamed into place. After a crash, the next process repeats the commit from the stored result.
//!
//! A task's *successors* are the tasks that depend on it. They may receive its files as inputs, from the project or
//! from the *version store*, which holds saved file versions in the batch directory.
//!
//! A *caveat* tells the user that a path may differ from what running the task locally would have produced.
//!
//! - `group`: commits the results of several commands with shared syncs.
//! - `unpack`: turns a command's result into a [`ChangeSet`].
//! - `conflicts`: decides what happens to a file whose destination already exists.
//! - `modes`: computes the permissions of outputs.
//! - `publish`: makes a commit known to later tasks, and describes it for the journal.
//! - `removal`: moves the files that tasks have deleted, and the old contents of output directories, to the backup.
//! - `temporary`: removes temporary outputs.
//! - `backup`: saves the files that are replaced.
//! - `replace`: renames a file into place, unless the destination is edited concurrently.

mod backup;
mod conflicts;
mod group;
mod modes;
mod publish;
mod removal;
mod replace;
mod temporary;
#[cfg(test)]
mod tests;
mod unpack;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Metadata, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use titan_config::paths::resolve_path;
use titan_fs::sync::{sync_files, sync_parent_dirs};
use titan_fs::temp_files::{TempFileRegistry, sibling_temp_path};
use titan_fs::{error_with_path, parent_dir};
use titan_manager::journal::{
    CommittedContent, CommittedFile, InputVersion, JobDisplayInfo, OutputCaveat, OutputNoteKind,
};
use titan_proto::files::{BlobId, LocalPath};
use titan_proto::id::{JobId, TaskId};
use titan_spec::batch::OldOutputs;
use titan_store::dir::{BatchDir, UNDELIVERED_DIR};
use titan_store::journal::BatchJournal;
use titan_store::retained_files::file_label;
use titan_store::spool::Spool;
use titan_store::versions::{self, VersionStore};

use crate::files::contents::{InputHasher, content_at};
use crate::files::{SharedVersionIndex, TaskFiles, listing};
use crate::reuse::{OutputState, ReusedFile, ReusedResult};
use backup::{OutputBackups, ReplacedFile};
use conflicts::{CommitDecision, ConflictResolver, PlannedDecision, TaskInputVersion};
use modes::ModeChange;
use replace::{FileObservation, replace_if_unchanged};
use unpack::{ContentTransfer, ResultUnpacker};

/// Commits the changes of all tasks of a batch. Only one thread may commit at a time.
#[derive(Debug)]
pub struct Committer {
    pub project: ProjectContext,
    /// The index of the file versions that tasks have committed so far.
    pub versions: SharedVersionIndex,
    /// Learns the hashes of large outputs, so that successors are staged without reading them.
    pub hasher: InputHasher,
    spool: Spool,
    is_project_on_other_device: bool,
    has_undelivered_results: AtomicBool,
    batch_id: String,
    backups: OutputBackups,
    temp_files: TempFileRegistry,
    journal: BatchJournal,
    next_temp_id: AtomicU64,
}

/// The project that a batch commits its outputs to, and the properties of the batch that affect commits.
#[derive(Debug, Default)]
pub struct ProjectContext {
    /// The project directory. Relative output paths are resolved against it.
    pub root: PathBuf,
    /// When the batch started. `None` if the manager runs on a host of a detached batch, where there are no user edits
    /// to detect.
    pub batch_started_ms: Option<u64>,
    /// When the batch's damaged journal was repaired. A file that has changed before then may be an output whose commit
    /// the journal has lost, so it cannot be taken for a local edit.
    pub journal_repaired_ns: Option<i64>,
    pub job_display_info: Vec<JobDisplayInfo>,
    pub jobs_with_successors: BTreeSet<JobId>,
    /// Whether task outputs may replace files among the *shared inputs* of a later job, which all of that job's tasks
    /// receive. The outputs are then copied to the version store, so that local edits do not reach those tasks.
    pub outputs_become_shared_inputs: bool,
    /// Whether the outputs are being downloaded from a detached batch. Successors have then already received their
    /// files on the hosts.
    pub is_detached_download: bool,
    /// The hashes of the outputs that the user had edited before the batch started, by local path.
    pub edited_outputs: BTreeMap<LocalPath, BlobId>,
    /// `None` if the batch has no record that distinguishes the outputs of earlier runs from the user's files.
    pub old_outputs: Option<OldOutputs>,
    /// Whether old outputs stay in a directory that their job writes again.
    pub accumulates: bool,
    pub jobs_with_immediate_deletions: BTreeSet<JobId>,
}

impl ProjectContext {
    /// Returns `true` if the manager runs on a host of a detached batch. `root` is then a partial copy of the project,
    /// which only successors read.
    fn is_on_host(&self) -> bool {
        self.batch_started_ms.is_none()
    }

    /// Returns `true` if it is known that no earlier run has created the local file at `path`.
    fn is_users_file(&self, path: &LocalPath) -> bool {
        self.old_outputs.as_ref().is_some_and(|old_outputs| old_outputs.get(path).is_none())
    }

    fn has_jobs_with_successors(&self) -> bool {
        !self.jobs_with_successors.is_empty()
    }
}

/// The file changes made by one task.
#[derive(Debug, Default)]
pub struct ChangeSet {
    pub staged_files: Vec<StagedFile>,
    /// Changes that are journaled but have no staged file: directories, deletions, and reused files that are intact.
    journal_only_entries: Vec<CommittedFile>,
    /// For each input that the task changed or deleted, the version that it received.
    input_versions: BTreeMap<LocalPath, TaskInputVersion>,
    /// The local paths that the task's script appends to.
    appended_paths: BTreeSet<LocalPath>,
    /// Additional facts to journal, such as caveats and file attributes, each with the local path that it is about.
    pub notes: Vec<(LocalPath, OutputNoteKind)>,
}

/// A file or symlink that has been written to a temporary path and is waiting to be renamed into place.
#[derive(Debug)]
pub struct StagedFile {
    pub temp_path: PathBuf,
    /// The file's path on this machine, as it appears in messages and in the journal. It is either absolute or relative
    /// to the project directory.
    pub local_path: LocalPath,
    /// The path to rename the file to: `local_path` resolved against the project directory, or the target of a symlink
    /// at that path.
    pub destination: PathBuf,
    /// The number of leading bytes to strip from `local_path` to get the path that the task used.
    ///
    /// For example, if the task wrote `x/y` and `local_path` is `/data/x/y`, this is 6, the length of `/data/`.
    pub prefix_len: u32,
    pub content: CommittedContent,
    pub declaration: OutputDeclaration,
}

/// How the user declared an output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OutputDeclaration {
    /// The file's exact path was declared, as in `-o out/a.txt`.
    ByName,
    /// The file matches a declared pattern or is inside a declared directory, as with `-o 'out/*'` or `-o out`.
    ByPattern,
    /// The file was not declared. It is downloaded because `--sync` detected the change.
    Undeclared,
}

/// The outcome of a commit, as the journal records it.
#[derive(Debug, Default)]
pub struct CommitOutcome {
    pub files: Vec<CommittedFile>,
    pub notes: Vec<(LocalPath, OutputNoteKind)>,
}

impl ChangeSet {
    fn add_deletion(&mut self, path: &LocalPath, version: InputVersion) {
        self.notes.push((path.clone(), OutputNoteKind::DeletedInput(version)));
        self.notes.push((path.clone(), OutputNoteKind::Caveat(OutputCaveat::Deleted)));
    }
}

impl CommitOutcome {
    /// Returns `true` if every output was committed at its own path: none was saved under another name, or blocked by
    /// an existing file.
    pub fn is_fully_delivered(&self) -> bool {
        !self
            .notes
            .iter()
            .any(|(_, note)| matches!(note, OutputNoteKind::Renamed { .. } | OutputNoteKind::Blocked { .. }))
    }
}

impl Committer {
    pub fn new(project: ProjectContext, versions: SharedVersionIndex, batch_dir: &BatchDir) -> Self {
        let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
        Self {
            is_project_on_other_device: device(&project.root) != device(batch_dir.path()),
            has_undelivered_results: batch_dir.path().join(UNDELIVERED_DIR).exists().into(),
            project,
            versions,
            hasher: InputHasher::new(VersionStore::new(batch_dir.path()), /* needs_hash_for_reuse */ false),
            spool: batch_dir.spool(),
            batch_id: batch_dir.id().to_string(),
            backups: OutputBackups::new(batch_dir.path()),
            temp_files: batch_dir.temp_files(),
            journal: batch_dir.journal().clone(),
            next_temp_id: AtomicU64::new(0),
        }
    }

    /// Commits the files in a command's result, which must already have been validated by an `OutputCheck`.
    pub fn commit_command_result(
        &self,
        task: TaskId,
        result: &mut impl Read,
        task_files: &TaskFiles,
    ) -> io::Result<CommitOutcome> {
        let mut unpacker = ResultUnpacker::new(self, task, task_files, ContentTransfer::Copy);
        let outcome = unpacker.unpack(result).and_then(|changes| {
            self.sync_staged_files([&changes])?;
            let (outcome, new_paths) = self.install_result(task, task_files, &unpacker, changes)?;
            self.sync_new_paths(&new_paths).map(|()| outcome)
        });
        outcome.inspect_err(|_| unpacker.roll_back())
    }

    /// Applies a command's changes, whose files are synced. Also returns the paths for [`Self::sync_new_paths`].
    fn install_result(
        &self,
        task: TaskId,
        task_files: &TaskFiles,
        unpacker: &ResultUnpacker<'_>,
        mut changes: ChangeSet,
    ) -> io::Result<(CommitOutcome, Vec<PathBuf>)> {
        let outcome = self.rename_into_place(task, &mut changes)?;
        self.remove_old_contents(task, task_files, &outcome)?;
        self.apply_immediate_deletions(task, &outcome)?;
        unpacker.finish_directories()?;
        let destinations = changes.staged_files.into_iter().map(|file| file.destination);
        Ok((outcome, destinations.chain(unpacker.created_directories.iter().cloned()).collect()))
    }

    /// Commits a task's result from an earlier batch. Restores any of its files that another task has overwritten.
    pub fn commit_reused_result(
        &self,
        task: TaskId,
        reused_result: &ReusedResult,
        task_files: &TaskFiles,
    ) -> io::Result<CommitOutcome> {
        let mut changes = ChangeSet::default();
        for path in &reused_result.deleted_paths {
            // The task would get the same files as last time, and so would delete this version.
            let content = content_at(&resolve_path(&self.project.root, path)).ok();
            changes.add_deletion(path, InputVersion { content, size_and_mtime: None });
        }
        for &ReusedFile { ref file, attributes, ref state } in &reused_result.files {
            let local_path = file.path.clone();
            let prefix_len = file.prefix_len;
            let content = file.content;
            let destination = resolve_path(&self.project.root, &local_path);
            let journaled_attributes = if self.project.has_jobs_with_successors() { attributes } else { None };
            changes.notes.extend(
                journaled_attributes.map(|attributes| (file.path.clone(), OutputNoteKind::Attributes(attributes))),
            );
            let (OutputState::RestorableFrom(restore_from), Some(attributes)) = (state, attributes) else {
                if *state == OutputState::Absent {
                    changes.notes.push((file.path.clone(), OutputNoteKind::Absent));
                } else {
                    self.store_version_for_successors(task, content, &destination)?;
                }
                changes.journal_only_entries.push(file.clone());
                continue;
            };
            let current_content = content_at(&destination)?;
            let temp_path = self.temp_path_for(&destination);
            self.temp_files.create(&temp_path, || versions::restore(restore_from, &temp_path, attributes))?;
            // Save the file that is about to be overwritten. Another task wrote it, and will need it if that task's
            // result is reused too, which is likely.
            self.backups.link_into_version_store(current_content, &destination)?;
            changes.input_versions.insert(
                local_path.clone(),
                TaskInputVersion { content: Some(current_content), size_and_mtime: None, mode_change: None },
            );
            changes.staged_files.push(StagedFile {
                temp_path,
                local_path,
                destination,
                prefix_len,
                content,
                declaration: OutputDeclaration::ByName,
            });
        }
        let outcome = self.commit_changes(task, changes)?;
        self.remove_old_contents(task, task_files, &outcome)?;
        self.apply_immediate_deletions(task, &outcome)?;
        Ok(outcome)
    }

    /// Renames the staged files into place. An error before the first rename leaves all old files intact.
    pub fn commit_changes(&self, task: TaskId, mut changes: ChangeSet) -> io::Result<CommitOutcome> {
        let outcome = self.sync_staged_files([&changes]).and_then(|()| self.rename_into_place(task, &mut changes));
        let outcome = outcome.inspect_err(|_| {
            for file in &changes.staged_files {
                self.discard_temp_file(&file.temp_path);
            }
        })?;
        self.sync_new_paths(changes.staged_files.iter().map(|file| &file.destination)).map(|()| outcome)
    }

    /// A leader syncs no output, because its successor commits the results again from the replicated log.
    fn sync_staged_files<'c>(&self, change_sets: impl IntoIterator<Item = &'c ChangeSet>) -> io::Result<()> {
        if self.project.is_on_host() {
            return Ok(());
        }
        let files = change_sets.into_iter().flat_map(|changes| &changes.staged_files);
        sync_files(files.filter(|file| !file.content.is_symlink()).map(|file| &file.temp_path))
    }

    /// Syncs the backups, and the directory entries of these paths.
    fn sync_new_paths<'p>(&self, paths: impl IntoIterator<Item = &'p PathBuf>) -> io::Result<()> {
        self.backups.sync_to_disk()?;
        if self.project.is_on_host() { Ok(()) } else { sync_parent_dirs(paths) }
    }

    fn rename_into_place(&self, task: TaskId, changes: &mut ChangeSet) -> io::Result<CommitOutcome> {
        let (files, notes) = (std::mem::take(&mut changes.journal_only_entries), std::mem::take(&mut changes.notes));
        let mut outcome = CommitOutcome { files, notes };
        let label = file_label(&self.batch_id, &self.project.job_display_info, task);
        let mut resolver = ConflictResolver::new(self, task, label, changes);
        for (file, planned_decision) in changes.staged_files.iter().zip(resolver.plan_all_files()) {
            let add_path_to_error = |error| error_with_path(file.local_path.as_path(), &error);
            self.store_version_for_successors(task, file.content, &file.temp_path).map_err(add_path_to_error)?;
            let rechecked_decision = resolver.recheck(file, planned_decision);
            self.apply_decision(&mut resolver, file, rechecked_decision, &mut outcome).map_err(add_path_to_error)?;
        }
        Ok(outcome)
    }

    /// Carries out the decision for one staged file, and adds the result to `outcome`.
    fn apply_decision(
        &self,
        resolver: &mut ConflictResolver<'_>,
        file: &StagedFile,
        (decision, observation): PlannedDecision,
        outcome: &mut CommitOutcome,
    ) -> io::Result<()> {
        let mut committed_path = file.local_path.clone();
        match decision {
            CommitDecision::Discard => {
                if self.project.jobs_with_successors.contains(&resolver.task.job) {
                    self.backups.link_into_version_store(file.content, &file.temp_path)?;
                }
                fs::remove_file(&file.temp_path)?;
            }
            CommitDecision::MoveToDestination { replaced_file, caveat, stale_db_journals } => {
                let files_to_back_up = || stale_db_journals.iter().chain(&replaced_file);
                for old_file in files_to_back_up() {
                    self.backups.save_before_replacement(&self.project, old_file)?;
                }
                self.inherit_mode_of_replaced_file(resolver, file)?;
                if !self.replace_and_remove_db_journals(file, observation, &stale_db_journals)? {
                    for old_file in files_to_back_up() {
                        self.backups.remove_backups_linked_to(&old_file.resolved_path);
                    }
                    let decision = resolver.decide_after_concurrent_edit(file);
                    return self.apply_decision(resolver, file, (decision, observation), outcome);
                }
                resolver.record_moved(file);
                for db_journal in stale_db_journals {
                    outcome.files.push(CommittedFile {
                        path: db_journal.local_path,
                        prefix_len: file.prefix_len,
                        content: CommittedContent::Deleted,
                    });
                }
                if let Some(caveat) = caveat {
                    outcome.notes.push((committed_path.clone(), OutputNoteKind::Caveat(caveat)));
                }
            }
            CommitDecision::SaveUnderOtherName { saved_as, conflicting_path, other_task } => {
                let resolved_saved_as = resolve_path(&self.project.root, &saved_as);
                // Fall back to copying. If the output path is a symlink, the file was staged next to the symlink's
                // target, which may be on another file system.
                fs::rename(&file.temp_path, &resolved_saved_as).or_else(|_| {
                    versions::copy_synced(&file.temp_path, &resolved_saved_as)
                        .and_then(|()| fs::remove_file(&file.temp_path))
                })?;
                let original_path = std::mem::replace(&mut committed_path, saved_as.clone());
                outcome.notes.push((original_path, OutputNoteKind::Renamed { saved_as, conflicting_path, other_task }));
            }
        }
        self.temp_files.unregister(&file.temp_path);
        outcome.files.push(CommittedFile { path: committed_path, prefix_len: file.prefix_len, content: file.content });
        Ok(())
    }

    /// Gives a staged file the mode of the file that it replaces, plus the task's `chmod`, as an in-place edit would.
    ///
    /// Does nothing unless the task received the file as input.
    fn inherit_mode_of_replaced_file(&self, resolver: &ConflictResolver<'_>, file: &StagedFile) -> io::Result<()> {
        let ((CommittedContent::File(blob), mode_change @ Some(_))
        | (CommittedContent::UnchangedInput(blob), mode_change)) = (file.content, resolver.mode_change(file))
        else {
            return Ok(());
        };
        let Some(replaced_metadata) = file.destination.symlink_metadata().ok().filter(Metadata::is_file) else {
            return Ok(());
        };
        let replaced_mode = listing::file_attributes(&replaced_metadata).mode;
        let mode_change = mode_change.unwrap_or(ModeChange::unchanged(replaced_mode));
        let mode = mode_change.apply_to(replaced_mode);
        // Successors must receive the mode that the task set. If the project's file gets another mode, they need a
        // separate copy.
        if mode != mode_change.after && self.project.jobs_with_successors.contains(&resolver.task.job) {
            self.backups.copy_into_version_store(blob, &file.temp_path)?;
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
        let db_journal_temp_path = self.temp_path_for(&db_journal.resolved_path);
        self.temp_files
            .create(&db_journal_temp_path, || fs::rename(&db_journal.resolved_path, &db_journal_temp_path))?;
        let result = self.replace_and_remove_db_journals(file, observation, remaining_db_journals);
        if !matches!(result, Ok(true)) {
            fs::rename(&db_journal_temp_path, &db_journal.resolved_path)?;
        }
        self.discard_temp_file(&db_journal_temp_path);
        result
    }

    /// Adds the file or symlink at `path` to the version store, if the successors of `task` read it from there rather
    /// than from the project.
    fn store_version_for_successors(&self, task: TaskId, content: CommittedContent, path: &Path) -> io::Result<()> {
        match content {
            _ if !self.project.jobs_with_successors.contains(&task.job) => {}
            _ if content.is_symlink() => self.backups.link_into_version_store(content, path)?,
            CommittedContent::File(blob) | CommittedContent::UnchangedInput(blob)
                if self.project.outputs_become_shared_inputs =>
            {
                self.backups.copy_into_version_store_within_budget(blob, path);
            }
            _ => {}
        }
        Ok(())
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
///
/// For example, if `out/log` is a symlink to `run.log`, the result refers to `out/run.log`.
pub fn follow_symlink(path: &Path) -> PathBuf {
    let Ok(target) = fs::read_link(path).map(|target| parent_dir(path).join(target)) else { return path.to_owned() };
    match fs::canonicalize(path) {
        Ok(file) if file.is_file() => file,
        Err(_) if target.symlink_metadata().is_err() && parent_dir(&target).is_dir() => target,
        _ => path.to_owned(),
    }
}
