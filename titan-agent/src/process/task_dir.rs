//! Manages an attempt's task directory: fills it with inputs, and preserves the files that the task wrote before the
//! directory is removed or reused.

use std::fs;
use std::io::PipeReader;
use std::path::{Path, PathBuf};
use std::sync::PoisonError;

use titan_collections::SortedSet;
use titan_proto::files::{FileEntryKind, OutputPattern, parent_dirs};
use titan_proto::message::{AttemptOutcome, RetainedFiles, ToManager};

use super::attempt::CommandAttempt;
use super::checkpoint;
use super::stop::is_stopped;
use crate::executor::AttemptEvent;
use crate::files::changes::FileChange;
use crate::files::materialize::MaterializeError;
use crate::files::pool::{WorkspacePermit, WorkspaceRequest, total_bytes};
use crate::files::retained::move_files;
use crate::files::start_marker::changes_since;
use crate::files::workspace::{TaskWorkspace, WorkspaceChanges};
use crate::files::{StagedInputs, project_cache};
use crate::{cache, scratch};

/// A task directory that is in use by an attempt. The owner must call [`TaskDirectory::release`] when it is done.
pub(super) struct TaskDirectory {
    pub(super) workspace: TaskWorkspace,
    /// The agent's scratch directory on the same file system as the task directory.
    scratch_dir: PathBuf,
    permit: Option<WorkspacePermit>,
    changes: Option<WorkspaceChanges>,
    /// Paths of the outputs that were sent to the manager.
    pub(super) sent_paths: SortedSet<Vec<u8>>,
}

impl TaskDirectory {
    /// Prepares a directory with the attempt's inputs. If the disk is full, waits for other attempts to finish.
    pub(super) fn prepare(attempt: &CommandAttempt, stop_pipe: &PipeReader) -> Result<Self, AttemptOutcome> {
        let host = &attempt.host;
        let inputs = &attempt.inputs;
        let job = &attempt.job.spec;
        let scratch_dir = host.scratch.root_for_task(inputs.shared_inputs.is_some(), host.retained_store.batch_key);
        let scratch_dir = scratch_dir.map_err(|error| MaterializeError::io_at(b"")(error).into_outcome(&host.name))?;
        let mut request = WorkspaceRequest {
            shared_inputs: inputs.shared_inputs.as_ref(),
            shared_bytes: inputs.shared_inputs.as_ref().map_or(0, |shared_inputs| total_bytes(shared_inputs)),
            task_bytes: total_bytes(&inputs.task_inputs),
            project: job.project,
            parent_dir: scratch_dir,
            was_disk_full: false,
        };
        // A service holds its directory until the batch finishes. Keep it out of the pool, so that no task waits for
        // that directory.
        let is_pooled = job.service.is_none() && has_input_files(inputs);
        let should_keep_waiting = |lacks_space: bool| {
            if lacks_space {
                attempt.warn(format!(
                    "{} is nearly full: tasks wait for others to finish",
                    scratch_dir.parent().unwrap_or(scratch_dir).display()
                ));
            }
            !is_stopped(stop_pipe)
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
            match create_workspace(attempt, scratch_dir, idle_workspace) {
                Ok(workspace) => {
                    permit.iter_mut().for_each(WorkspacePermit::finish_copying);
                    return Ok(Self {
                        workspace,
                        scratch_dir: scratch_dir.to_owned(),
                        permit,
                        changes: None,
                        sent_paths: SortedSet::new(),
                    });
                }
                Err(error)
                    if error.is_disk_full() && permit.as_ref().is_some_and(WorkspacePermit::has_other_workspaces) =>
                {
                    request.was_disk_full = true;
                }
                Err(error) => return Err(error.into_outcome(&host.name)),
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

    /// Removes the directory or returns it to the pool. If `retain_unsent` is set, any unsent files are first moved to
    /// the host cache.
    pub(super) fn release(mut self, attempt: &CommandAttempt, retain_unsent: bool) {
        let host = &attempt.host;
        let root = self.workspace.path.clone();
        let private_parent = root.parent().unwrap_or(&root);
        if !self.workspace.has_inputs() && fs::remove_dir(&root).is_ok() && host.scratch.recycle_parent(private_parent)
        {
            return;
        }
        let _shutdown_guard = host.shutdown_lock.read().unwrap_or_else(PoisonError::into_inner);
        let mut changes = self.changes.take().unwrap_or_else(|| self.workspace.scan());
        let (sent_changes, unsent_changes): (Vec<FileChange>, Vec<FileChange>) =
            std::mem::take(&mut changes.written).into_iter().partition(|change| self.sent_paths.contains(&change.path));
        if sent_changes.iter().any(|change| !change.is_dir) {
            // Preserve the sent outputs: they may be the only copies until the manager acknowledges the outcome.
            let files = sent_changes.iter().filter(|change| !change.is_dir).map(|change| &change.path[..]);
            let _ = move_files(&root, &host.scratch.register_sent_dir(&self.scratch_dir, attempt.key()), files);
        }
        if retain_unsent && let Some(retained_files) = self.retain_files(attempt, unsent_changes) {
            attempt.reporter.report(AttemptEvent::Notice(ToManager::FilesRetained(retained_files)), true);
        }
        // Rename the directory, so that crash cleanup does not mistake its contents for an unfinished task's files.
        let is_renamed = self.workspace.rename(self.scratch_dir.join(format!("idle-{}", attempt.id))).is_ok();
        if !host.scratch.recycle_parent(private_parent) {
            cache::force_remove(private_parent);
        }
        let _ = fs::remove_file(scratch::start_marker(&self.scratch_dir, &root));
        match self.permit.take() {
            Some(permit) if is_renamed && attempt.inputs.shared_inputs.is_some() && self.workspace.reset(&changes) => {
                permit.release(attempt.job.spec.project, self.workspace);
            }
            _ => cache::force_remove(self.path()),
        }
    }

    /// Moves `unsent_changes` to the host cache, along with any files that the task wrote to `..`.
    fn retain_files(&self, attempt: &CommandAttempt, unsent_changes: Vec<FileChange>) -> Option<RetainedFiles> {
        let key = attempt.key();
        let retain = |root: &Path, changes| {
            attempt.host.retained_store.retain(key, root, changes, |message| attempt.warn(message)).unwrap_or_else(
                |error| {
                    attempt.warn(format!("cannot keep files that were not downloaded, so they are deleted: {error}"));
                    None
                },
            )
        };
        let task_dir_files = retain(self.path(), unsent_changes);
        let parent_dir_files =
            scratch::collect_outside_files(&self.scratch_dir, self.path(), key).and_then(|directory| {
                let retained_files = retain(
                    &directory,
                    changes_since(&scratch::start_marker(&self.scratch_dir, &directory), &directory),
                );
                cache::force_remove(&directory);
                retained_files
            });
        if parent_dir_files.is_some() {
            attempt.warn(
                "files in ../ are neither downloaded nor passed on; 'titan fetch' puts them in outside/".to_owned(),
            );
        }
        let merge = |left: RetainedFiles, right: RetainedFiles| RetainedFiles {
            files: left.files + right.files,
            bytes: left.bytes + right.bytes,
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

/// Takes a copy of the job's project from the host cache, if an earlier batch left one there.
fn take_cached_workspace(attempt: &CommandAttempt, scratch_dir: &Path) -> Option<TaskWorkspace> {
    project_cache::take(attempt.job.spec.project?, &scratch_dir.join(format!("cached-{}", attempt.id)))
}

/// Creates and populates the task directory, inside a parent directory that no other task shares.
fn create_workspace(
    attempt: &CommandAttempt,
    scratch_dir: &Path,
    idle_workspace: Option<TaskWorkspace>,
) -> Result<TaskWorkspace, MaterializeError> {
    let path = attempt.host.scratch.task_directory(scratch_dir, attempt.key()).map_err(MaterializeError::io_at(b""))?;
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
    let directories: Vec<Vec<u8>> =
        attempt.command.outputs.iter().map(OutputPattern::base_dir).chain(checkpoint_dir).collect();
    if !has_input_files(inputs) {
        let mut workspace = TaskWorkspace::create(path).map_err(to_dir_error)?;
        return workspace.add_task_inputs(&inputs.task_inputs, &directories, &[]).map(|()| workspace);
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
        workspace.add_task_inputs(&inputs.task_inputs, &directories, &inputs.store_dirs)?;
        attempt.command.checkpoint.iter().try_for_each(|config| checkpoint::restore(&workspace.path, config))?;
        workspace
            .start_tracking(&scratch::start_marker(scratch_dir, &path))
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
