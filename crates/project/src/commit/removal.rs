//! Removes the files from the project that a local run would not leave there. Each of them moves to the backup.

use std::collections::BTreeSet;
use std::fs::{self, Metadata};
use std::io;

use titan_config::paths::resolve_path;
use titan_fs::error_with_path;
use titan_manager::journal::{CommittedContent, InputVersion, OutputNoteKind};
use titan_platform::fs::has_writer;
use titan_proto::files::LocalPath;
use titan_proto::id::TaskId;

use super::backup::ReplacedFile;
use super::{CommitOutcome, Committer, ProjectContext};
use crate::files::TaskFiles;
use crate::files::contents::is_version;
use crate::files::listing::{FileStamp, mtime_ns};

impl Committer {
    /// Removes what the task's job has left in an output directory in an earlier run, and has not written again.
    pub fn remove_old_contents(&self, task: TaskId, files: &TaskFiles, outcome: &CommitOutcome) -> io::Result<()> {
        let ProjectContext { root, old_outputs: Some(old_outputs), accumulates: false, .. } = &self.project else {
            return Ok(());
        };
        let mut removals = Vec::new();
        for output in files.declared_outputs().iter().filter(|output| !output.pattern.is_glob) {
            for old in old_outputs.below(&output.declared_path()) {
                // A job that the batch lacks has probably been renamed to this one.
                let is_own = old.writer.is_none_or(|job| job == task.job) && old.updater.is_none();
                let metadata = resolve_path(root, &old.path).symlink_metadata();
                let is_unchanged = metadata.is_ok_and(|metadata| old.has_mtime(mtime_ns(&metadata)));
                if is_own && is_unchanged && !files.updates(&old.path) {
                    removals.push((old.path.clone(), None));
                }
            }
        }
        if !removals.is_empty() {
            let current_paths: BTreeSet<&LocalPath> = outcome.files.iter().map(|file| &file.path).collect();
            let versions = self.versions.lock();
            removals.retain(|(path, _)| !current_paths.contains(path) && versions.writers(path).next().is_none());
        }
        self.move_to_backup(&removals)
    }

    /// Applies the deletions of a task now, if a successor runs in the project.
    pub(super) fn apply_immediate_deletions(&self, task: TaskId, outcome: &CommitOutcome) -> io::Result<()> {
        if !self.project.jobs_with_immediate_deletions.contains(&task.job) {
            return Ok(());
        }
        let mut deletions = Vec::new();
        for (path, note) in &outcome.notes {
            if let OutputNoteKind::DeletedInput(received) = note {
                deletions.push((path.clone(), task, *received));
            }
        }
        self.delete(deletions)
    }

    /// Applies the other deletions of the completed tasks.
    pub fn apply_deletions(&self) -> io::Result<()> {
        let mut deletions = Vec::new();
        for ((path, task), received) in &self.versions.lock().deletions {
            if !self.project.jobs_with_immediate_deletions.contains(&task.job) {
                deletions.push((path.clone(), *task, *received));
            }
        }
        self.delete(deletions)
    }

    /// Removes the versions that tasks have deleted, unless the user or another task has written them since.
    fn delete(&self, mut deletions: Vec<(LocalPath, TaskId, InputVersion)>) -> io::Result<()> {
        deletions.sort_by(|a, b| a.0.cmp(&b.0));
        let mut removals = Vec::new();
        let versions = self.versions.lock();
        for (path, task, received) in &deletions {
            let resolved_path = resolve_path(&self.project.root, path);
            let Ok(metadata) = resolved_path.symlink_metadata() else { continue };
            // The user may have restored the file after an earlier run of this batch, unless a task did.
            let was_removed = !metadata.is_dir()
                && self.backups.backup_path(path, &resolved_path)?.symlink_metadata().is_ok()
                && !versions.has_version_of_another_task(*task, path);
            if !was_removed
                && !versions.is_written_after_deletion(*task, path)
                && self.is_received_version(path, &metadata, *received)
            {
                removals.push((path.clone(), received.content));
            }
        }
        drop(versions);
        removals.dedup_by(|a, b| a.0 == b.0);
        self.move_to_backup(&removals)
    }

    fn is_received_version(&self, path: &LocalPath, metadata: &Metadata, received: InputVersion) -> bool {
        let resolved_path = resolve_path(&self.project.root, path);
        if metadata.is_file() && has_writer(&resolved_path) {
            return false;
        }
        // A task gets a symlink with another spelling of its target, or as the file that it points to.
        let started_ns = self.project.batch_started_ms.unwrap_or(0).cast_signed().saturating_mul(1_000_000);
        if metadata.is_symlink() && FileStamp::from_metadata(metadata).ctime_ns < started_ns {
            return true;
        }
        is_version(&resolved_path, metadata, received)
    }

    /// Each removal is a path, and its content if that is known. The paths must be sorted. A directory is removed only
    /// if it becomes empty.
    fn move_to_backup(&self, removals: &[(LocalPath, Option<CommittedContent>)]) -> io::Result<()> {
        if removals.is_empty() {
            return Ok(());
        }
        let is_dir = |path: &LocalPath| {
            resolve_path(&self.project.root, path).symlink_metadata().is_ok_and(|entry| entry.is_dir())
        };
        let (dirs, files): (Vec<_>, Vec<_>) = removals.iter().partition(|(path, _)| is_dir(path));
        for (path, version) in &files {
            let resolved_path = resolve_path(&self.project.root, path);
            // An unfinished task may still need a predecessor's version.
            let version =
                version.filter(|content| matches!(content, CommittedContent::File(_)) && !resolved_path.is_symlink());
            let file = ReplacedFile { local_path: path.clone(), resolved_path, version, may_hold_user_data: true };
            self.backups
                .save_before_replacement(&self.project, &file)
                .map_err(|error| error_with_path(path.as_path(), &error))?;
        }
        self.backups.sync_to_disk()?;
        for (path, _) in files {
            fs::remove_file(resolve_path(&self.project.root, path))
                .map_err(|error| error_with_path(path.as_path(), &error))?;
        }
        for (dir, _) in dirs.into_iter().rev() {
            // This fails for a directory with files that no task has received.
            let _ = fs::remove_dir(resolve_path(&self.project.root, dir));
        }
        Ok(())
    }
}
