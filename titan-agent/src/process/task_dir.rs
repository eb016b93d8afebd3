//! Manages an attempt's task directory: fills it with inputs, and preserves the files that the task wrote before the
//! directory is removed or reused.
//!
//! A *workspace* ([`TaskWorkspace`]) is a task directory together with the state of its inputs. Workspaces are pooled,
//! so that the inputs that a job's tasks share need not be copied for every task. The *host cache* is a directory that
//! outlives the batch.

use std::collections::BTreeSet;
use std::fs;
use std::io::PipeReader;
use std::path::{Path, PathBuf};
use std::sync::PoisonError;

use titan_fs::cache;
use titan_proto::files::{FileEntryKind, OutputPattern, parent_dirs};
use titan_proto::message::{AttemptOutcome, RetainedFiles, ToManager};

use super::attempt::CommandAttempt;
use super::checkpoint;
use super::stop::is_stop_requested;
use crate::attempt_events::AttemptEvent;
use crate::files::changes::FileChange;
use crate::files::materialize::MaterializeError;
use crate::files::pool::{WorkspacePermit, WorkspaceRequest, total_bytes};
use crate::files::retained::move_files;
use crate::files::start_marker::changes_since;
use crate::files::workspace::{TaskWorkspace, WorkspaceChanges};
use crate::files::{StagedInputs, project_cache};
use crate::scratch;

/// A task directory that is in use by an attempt. The owner must call [`TaskDirectory::release`] when it is done.
pub(super) struct TaskDirectory {
    pub(super) workspace: TaskWorkspace,
    /// The agent's scratch directory on the same file system as the task directory.
    scratch_dir: PathBuf,
    /// The pool's permission to use a workspace, or `None` if the workspace is not pooled.
    permit: Option<WorkspacePermit>,
    /// The cached result of scanning the directory for the task's changes.
    changes: Option<WorkspaceChanges>,
    /// Paths of the outputs that were sent to the manager.
    pub(super) sent_paths: BTreeSet<Vec<u8>>,
}

impl TaskDirectory {
    /// Prepares a directory with the attempt's inputs. If the disk is full, evicts caches, and then waits for other
    /// attempts to finish.
    pub(super) fn prepare(attempt: &CommandAttempt, stop_pipe: &PipeReader) -> Result<Self, AttemptOutcome> {
        let host = &attempt.host;
        let inputs = &attempt.inputs;
        let job = &attempt.job.spec;
        let shared_input_bytes = inputs.shared_inputs.as_ref().map_or(0, |shared_inputs| total_bytes(shared_inputs));
        let task_input_bytes = total_bytes(&inputs.task_inputs);
        let input_bytes = shared_input_bytes + task_input_bytes;
        let scratch_dir = host.scratch.ensure_dir_for_task(
            inputs.shared_inputs.is_some(),
            input_bytes,
            host.retained_store.batch_key,
        );
        // Errors that concern the directory as a whole have an empty relative path.
        let scratch_dir = scratch_dir.map_err(|error| MaterializeError::io_at(b"")(error).into_outcome(&host.name))?;
        let mut request = WorkspaceRequest {
            shared_inputs: inputs.shared_inputs.as_ref(),
            shared_input_bytes,
            task_input_bytes,
            project: job.project,
            parent_dir: scratch_dir,
            was_disk_full: false,
        };
        // A service holds its directory until the batch finishes. Keep it out of the pool, so that no task waits for
        // that directory.
        let is_pooled = job.service.is_none() && has_input_files(inputs);
        let evictor = &host.scratch.evictor;
        let should_keep_waiting = |lacks_space: bool| {
            if lacks_space && !evictor.keep_headroom(input_bytes) {
                attempt.warn(format!(
                    "{} is nearly full: tasks wait for others to finish",
                    scratch_dir.parent().unwrap_or(scratch_dir).display()
                ));
            }
            !is_stop_requested(stop_pipe)
        };
        loop {
            let cached_workspace = (is_pooled && !host.workspace_pool.has_idle(&request))
                .then(|| take_cached_workspace(attempt, scratch_dir))
                .flatten();
            let (mut permit, idle_workspace) = match (is_pooled, cached_workspace) {
                (true, Some(cached_workspace)) => {
                    (Some(host.workspace_pool.acquire_without_waiting()), Some(cached_workspace))
                }
                (true, None) => host
                    .workspace_pool
                    .acquire(&request, should_keep_waiting)
                    .map(|(permit, idle_workspace)| (Some(permit), idle_workspace))
                    .ok_or(AttemptOutcome::Cancelled)?,
                (false, _) => (None, None),
            };
            let copy_bytes = if idle_workspace.is_some() { request.task_input_bytes } else { input_bytes };
            evictor.keep_headroom(copy_bytes);
            let mut mark = evictor.mark();
            match create_workspace(attempt, scratch_dir, idle_workspace) {
                Ok(workspace) => {
                    permit.iter_mut().for_each(WorkspacePermit::finish_copying);
                    return Ok(Self {
                        workspace,
                        scratch_dir: scratch_dir.to_owned(),
                        permit,
                        changes: None,
                        sent_paths: BTreeSet::new(),
                    });
                }
                Err(error) => {
                    if error.is_disk_full() && evictor.evict_for_write(scratch_dir, input_bytes, &mut mark) {
                        continue;
                    }
                    if !error.is_disk_full() || !permit.as_ref().is_some_and(WorkspacePermit::has_other_workspaces) {
                        return Err(error.into_outcome(&host.name));
                    }
                    request.was_disk_full = true;
                }
            }
        }
    }

    pub(super) fn path(&self) -> &Path {
        &self.workspace.path
    }

    /// Returns the workspace and the task's changes to it, scanning the directory on the first call. The task must have
    /// exited.
    pub(super) fn scan_changes(&mut self) -> (&TaskWorkspace, &WorkspaceChanges) {
        let changes = self.changes.get_or_insert_with(|| self.workspace.scan());
        (&self.workspace, changes)
    }

    /// Removes the directory or returns it to the pool. If `should_retain_unsent` is set, the files that the task wrote
    /// but that were not sent to the manager are first moved to the host cache.
    pub(super) fn release(mut self, attempt: &CommandAttempt, should_retain_unsent: bool) {
        let host = &attempt.host;
        let task_dir_path = self.workspace.path.clone();
        // The parent directory belongs to this task alone, and is reused for another task if it is left empty.
        let private_parent = task_dir_path.parent().unwrap_or(&task_dir_path);
        if !self.workspace.has_inputs()
            && fs::remove_dir(&task_dir_path).is_ok()
            && host.scratch.recycle_parent(private_parent)
        {
            return;
        }
        let _shutdown_guard = host.shutdown_lock.read().unwrap_or_else(PoisonError::into_inner);
        let mut changes = self.changes.take().unwrap_or_else(|| self.workspace.scan());
        let (sent_changes, unsent_changes): (Vec<FileChange>, Vec<FileChange>) =
            std::mem::take(&mut changes.writes).into_iter().partition(|change| self.sent_paths.contains(&change.path));
        if sent_changes.iter().any(|change| !change.is_dir) {
            // Preserve the sent outputs: they may be the only copies until the manager acknowledges the outcome.
            let files = sent_changes.iter().filter(|change| !change.is_dir).map(|change| &change.path[..]);
            let sent_dir = host.scratch.register_sent_dir(&self.scratch_dir, attempt.key());
            let _ = move_files(&task_dir_path, &sent_dir, files, &host.scratch.evictor);
        }
        if should_retain_unsent && let Some(retained_files) = self.retain_files(attempt, unsent_changes) {
            attempt.reporter.report(AttemptEvent::Notice(ToManager::FilesRetained(retained_files)), true);
        }
        // Rename the directory, so that the cleanup after an agent crash does not mistake its contents for an
        // unfinished task's files.
        let is_renamed = self.workspace.rename(self.scratch_dir.join(format!("idle-{}", attempt.id))).is_ok();
        if !host.scratch.recycle_parent(private_parent) {
            cache::force_remove(private_parent);
        }
        // The start marker is a file with which crash cleanup distinguishes the task's changes from its inputs.
        let _ = fs::remove_file(scratch::start_marker_path(&self.scratch_dir, &task_dir_path));
        match self.permit.take() {
            Some(permit) if is_renamed && attempt.inputs.shared_inputs.is_some() && self.workspace.reset(&changes) => {
                permit.release_workspace(attempt.job.spec.project, self.workspace);
            }
            _ => cache::force_remove(self.path()),
        }
    }

    /// Moves `unsent_changes` to the host cache, along with any files that the task wrote to `..`. Returns a summary of
    /// the moved files, or `None` if there are none.
    fn retain_files(&self, attempt: &CommandAttempt, unsent_changes: Vec<FileChange>) -> Option<RetainedFiles> {
        let attempt_key = attempt.key();
        let retain = |source_dir: &Path, changes| {
            attempt
                .host
                .retained_store
                .retain(attempt_key, source_dir, changes, |message| attempt.warn(message))
                .unwrap_or_else(|error| {
                    attempt.warn(format!("cannot keep files that were not downloaded, so they are deleted: {error}"));
                    None
                })
        };
        let task_dir_files = retain(self.path(), unsent_changes);
        let parent_dir_files =
            scratch::collect_outside_files(&self.scratch_dir, self.path(), attempt_key).and_then(|outside_dir| {
                let retained_files = retain(
                    &outside_dir,
                    changes_since(&scratch::start_marker_path(&self.scratch_dir, &outside_dir), &outside_dir),
                );
                cache::force_remove(&outside_dir);
                retained_files
            });
        if parent_dir_files.is_some() {
            attempt.warn(
                "files in ../ are neither downloaded nor passed on; a host keeps them in outside/, a pod does not"
                    .to_owned(),
            );
        }
        let merge = |left: RetainedFiles, right: RetainedFiles| RetainedFiles {
            file_count: left.file_count + right.file_count,
            total_bytes: left.total_bytes + right.total_bytes,
            ..left
        };
        parent_dir_files.into_iter().chain(task_dir_files).reduce(merge)
    }
}

/// Returns false if the inputs consist only of empty directories. In that case, every file in the task directory was
/// written by the task.
fn has_input_files(inputs: &StagedInputs) -> bool {
    inputs.shared_inputs.is_some() || inputs.task_inputs.iter().any(|input| input.kind != FileEntryKind::Directory)
}

/// Takes a copy of the user's project from the host cache, if an earlier batch left one there.
fn take_cached_workspace(attempt: &CommandAttempt, scratch_dir: &Path) -> Option<TaskWorkspace> {
    project_cache::take(attempt.job.spec.project?, &scratch_dir.join(format!("cached-{}", attempt.id)))
}

/// Creates and populates the task directory, inside a parent directory that no other task shares. Reuses
/// `idle_workspace` if there is one.
fn create_workspace(
    attempt: &CommandAttempt,
    scratch_dir: &Path,
    idle_workspace: Option<TaskWorkspace>,
) -> Result<TaskWorkspace, MaterializeError> {
    let path =
        attempt.host.scratch.allocate_task_path(scratch_dir, attempt.key()).map_err(MaterializeError::io_at(b""))?;
    populate_workspace(attempt, scratch_dir, path.clone(), idle_workspace)
        .inspect_err(|_| path.parent().into_iter().for_each(cache::force_remove))
}

fn populate_workspace(
    attempt: &CommandAttempt,
    scratch_dir: &Path,
    path: PathBuf,
    idle_workspace: Option<TaskWorkspace>,
) -> Result<TaskWorkspace, MaterializeError> {
    let inputs = &attempt.inputs;
    let to_dir_error = MaterializeError::io_at(b"");
    let checkpoint_dir = attempt
        .command
        .checkpoint
        .iter()
        .filter_map(|config| parent_dirs(&config.path).next_back().map(<[u8]>::to_vec));
    let required_dirs: Vec<Vec<u8>> =
        attempt.command.outputs.iter().map(OutputPattern::base_dir).chain(checkpoint_dir).collect();
    if !has_input_files(inputs) {
        let mut workspace = TaskWorkspace::create(path).map_err(to_dir_error)?;
        return workspace.add_task_inputs(&inputs.task_inputs, &required_dirs, &[]).map(|()| workspace);
    }
    let mut workspace = match idle_workspace {
        Some(idle_workspace) => idle_workspace,
        None => TaskWorkspace::create(scratch_dir.join(format!("new-{}", attempt.id))).map_err(&to_dir_error)?,
    };
    let mut populate = || {
        inputs
            .shared_inputs
            .iter()
            .try_for_each(|shared_inputs| workspace.sync_shared_inputs(shared_inputs, &inputs.store_dirs))?;
        workspace.add_task_inputs(&inputs.task_inputs, &required_dirs, &inputs.store_dirs)?;
        attempt.command.checkpoint.iter().try_for_each(|config| checkpoint::restore(&workspace.path, config))?;
        workspace
            .start_tracking(&scratch::start_marker_path(scratch_dir, &path))
            .and_then(|()| workspace.rename(path.clone()))
            .map_err(&to_dir_error)
    };
    match populate() {
        Ok(()) => Ok(workspace),
        Err(error) => {
            cache::force_remove(&workspace.path);
            Err(error)
        }
    }
}
