//! Commits the stored results of several tasks together, so that they share their syncs.
//!
//! Each step of a commit is done for all tasks before the next one starts: staging, syncing the files, renaming them,
//! syncing the directories, and journaling. Only the renames must be sequential, because they decide conflicts.

use std::fs;
use std::io::{self, Seek};
use std::path::PathBuf;
use std::sync::atomic::Ordering;

use titan_blobs::parallel::map_parallel;
use titan_fs::create_private_dir_all;
use titan_fs::sync::sync_files;
use titan_manager::journal::JournalEntry;
use titan_proto::id::{AttemptId, TaskId};
use titan_store::dir::UNDELIVERED_DIR;
use titan_store::journal::clone_io_error;
use titan_store::spool::StoredResult;
use titan_store::versions::link_or_copy;

use super::unpack::{ContentTransfer, ResultUnpacker};
use super::{ChangeSet, CommitOutcome, Committer};
use crate::files::TaskFiles;
use crate::files::contents::WrittenFile;

/// A smaller group is staged by one thread, unless a result has this size, or content files may have to be copied.
const MIN_PARALLEL_TASKS: usize = 64;
const MIN_PARALLEL_RESULT_BYTES: u64 = 256 << 10;

/// A result whose files are at their temporary paths.
struct StagedResult<'a> {
    unpacker: ResultUnpacker<'a>,
    changes: ChangeSet,
}

/// A result whose files are in place, but whose commit is not durable.
#[derive(Default)]
struct InstalledResult {
    outcome: CommitOutcome,
    journal_entries: Vec<JournalEntry>,
    /// The paths whose directory entries are not synced.
    new_paths: Vec<PathBuf>,
    /// The attempt whose content files the result refers to, if any.
    content_owner: Option<AttemptId>,
    written_files: Vec<WrittenFile>,
}

impl Committer {
    /// Commits, publishes and journals the results in the spool, which an `OutputCheck` must have validated. No task may
    /// depend on another one. Returns an outcome for each task.
    pub fn commit_stored_results(&self, tasks: &[(TaskId, TaskFiles)]) -> Vec<io::Result<CommitOutcome>> {
        let mut outcomes = self.commit_group(tasks);
        for (outcome, task) in outcomes.iter_mut().zip(tasks) {
            // The staged files of the other tasks may have been in the way.
            if outcome.is_err() && tasks.len() > 1 {
                *outcome = self.commit_group(std::slice::from_ref(task)).remove(0);
            }
            if outcome.is_err() {
                // The error of the commit is the one to report.
                let _ = self.save_undelivered(task.0);
            }
        }
        outcomes
    }

    fn commit_group<'a>(&'a self, tasks: &'a [(TaskId, TaskFiles)]) -> Vec<io::Result<CommitOutcome>> {
        let stage = |&(task, ref files): &'a (TaskId, TaskFiles)| self.stage(task, files);
        let staged =
            if self.is_worth_threads(tasks) { map_parallel(tasks, stage) } else { tasks.iter().map(stage).collect() };
        let sync_result = self.sync_staged_files(staged.iter().flatten().map(|result| &result.changes));
        let mut installed = Vec::new();
        for ((task, files), result) in tasks.iter().zip(staged) {
            installed.push(result.and_then(|StagedResult { unpacker, changes }| {
                let result = sync_result.as_ref().map_err(clone_io_error);
                result
                    .and_then(|()| self.install(*task, files, &unpacker, changes))
                    .inspect_err(|_| unpacker.roll_back())
            }));
        }
        let result = self.make_durable(&mut installed.iter_mut().flatten().collect::<Vec<_>>());
        let to_outcome = |installed: io::Result<InstalledResult>| {
            let outcome = installed?.outcome;
            result.as_ref().map(|()| outcome).map_err(clone_io_error)
        };
        installed.into_iter().map(to_outcome).collect()
    }

    fn is_worth_threads(&self, tasks: &[(TaskId, TaskFiles)]) -> bool {
        let is_large =
            |(task, _): &(TaskId, TaskFiles)| self.spool.task_result_bytes(*task) >= MIN_PARALLEL_RESULT_BYTES;
        tasks.len() >= MIN_PARALLEL_TASKS
            || (tasks.len() > 1 && (self.is_project_on_other_device || tasks.iter().any(is_large)))
    }

    fn stage<'a>(&'a self, task: TaskId, files: &'a TaskFiles) -> io::Result<StagedResult<'a>> {
        let mut result = self.spool.open(task)?.unwrap_or(StoredResult::InMemory(io::Cursor::default()));
        let mut unpacker = ResultUnpacker::new(self, task, files, ContentTransfer::Link);
        let changes = unpacker.unpack(&mut result).inspect_err(|_| unpacker.roll_back())?;
        Ok(StagedResult { unpacker, changes })
    }

    fn install(
        &self,
        task: TaskId,
        files: &TaskFiles,
        unpacker: &ResultUnpacker<'_>,
        changes: ChangeSet,
    ) -> io::Result<InstalledResult> {
        let written_files = unpacker.written_files();
        let (outcome, new_paths) = self.install_result(task, files, unpacker, changes)?;
        if !outcome.is_fully_delivered() {
            self.save_undelivered(task)?;
        } else if self.has_undelivered_results.load(Ordering::Relaxed) {
            // Only an earlier commit of this task would have left the file.
            let _ = fs::remove_file(self.undelivered_dir().join(task.to_string()));
        }
        let journal_entries = self.publish(task, &outcome);
        Ok(InstalledResult {
            outcome,
            journal_entries,
            new_paths,
            content_owner: unpacker.content_owner,
            written_files,
        })
    }

    fn make_durable(&self, results: &mut [&mut InstalledResult]) -> io::Result<()> {
        self.sync_new_paths(results.iter().flat_map(|result| &result.new_paths))?;
        self.journal.append_and_flush(results.iter_mut().flat_map(|result| result.journal_entries.drain(..)), None);
        // Until the journal is synced, a resume may need the content files. They must be unlinked before a successor
        // starts, because that changes the metadata of the outputs.
        if results.iter().any(|result| result.content_owner.is_some()) {
            self.journal.sync()?;
        }
        for result in results {
            if let Some(attempt) = result.content_owner {
                self.spool.remove_content_files(attempt);
            }
            for file in &result.written_files {
                self.hasher.add_written_file(file);
            }
        }
        Ok(())
    }

    fn undelivered_dir(&self) -> PathBuf {
        self.backups.batch_dir.join(UNDELIVERED_DIR)
    }

    /// Saves a result with all its files for `titan fetch`. A large result is hard-linked if possible, which needs no
    /// disk space.
    pub fn save_undelivered(&self, task: TaskId) -> io::Result<()> {
        let dir = self.undelivered_dir();
        let path = dir.join(task.to_string());
        let Some(mut result) = self.spool.open(task)? else { return Ok(()) };
        self.has_undelivered_results.store(true, Ordering::Relaxed);
        create_private_dir_all(&dir)?;
        match (self.spool.measure_inline_form(&mut result)?.owner, &result) {
            (None, StoredResult::OnDisk(_)) => {
                let _ = fs::remove_file(&path);
                link_or_copy(&self.spool.path(task), &path)?;
            }
            (owner, _) => {
                result.rewind()?;
                self.spool.save_inline_form(owner, result, &path)?;
            }
        }
        sync_files([&path, &dir])
    }
}
