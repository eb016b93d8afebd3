//! Creates a task directory with the inputs of an attempt.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use titan_fs::{as_path, cache};
use titan_proto::command::{CHECKPOINT_ARCHIVE_PATH, ReadOnlySelection};
use titan_proto::files::{
    FileEntry, FileEntryKind, LocalPattern, OutputPattern, PatternSet, is_safe_symlink, parent_dirs,
};
use titan_proto::message::AttemptOutcome;

use crate::files::materialize::MaterializeError;
use crate::files::pool::total_bytes;
use crate::files::read_only::CopyContext;
use crate::files::workspace::TaskWorkspace;
use crate::files::{StagedInputs, project_cache};
use crate::process::attempt::CommandAttempt;
use crate::process::checkpoint;
use crate::scratch::{self, ScratchNeeds};

/// Replaces the attempt's read-only inputs with symlinks. A declared output or a writable input remains a copy.
pub(in crate::process) fn link_read_only_inputs(attempt: &mut CommandAttempt) -> Result<(), AttemptOutcome> {
    let CommandAttempt { host, command, inputs, .. } = attempt;
    let ReadOnlySelection { patterns, writable } = &command.read_only_inputs;
    if patterns.is_empty() || !inputs.read_only.is_empty() {
        return Ok(());
    }
    let to_local_pattern = |pattern: &OutputPattern| LocalPattern::new(&pattern.text, pattern.is_glob);
    let read_only: PatternSet = patterns.iter().map(to_local_pattern).collect();
    let outputs = command.outputs.iter().filter(|output| **output != OutputPattern::everything());
    let writable = writable.iter().filter(|input| read_only.covers(&input.text));
    let exceptions: PatternSet = outputs.chain(writable).map(to_local_pattern).collect();
    let is_read_only = |entry: &FileEntry| {
        let is_file = matches!(entry.kind, FileEntryKind::File { .. }) && entry.path != CHECKPOINT_ARCHIVE_PATH;
        is_file && read_only.covers(&entry.path) && !exceptions.covers(&entry.path)
    };
    let input_bytes = total_bytes(&inputs.task_inputs);
    let needs = ScratchNeeds { keeps_copies: true, input_bytes, output_destination: None };
    let scratch_dir = host.scratch.ensure_dir_for_task(&needs, host.retained_store.batch_key);
    let scratch_dir = scratch_dir.map_err(|error| MaterializeError::io_at(b"")(error).into_outcome(&host.name))?;
    let context = CopyContext { store_dirs: &inputs.store_dirs, scratch_dir, spares: &host.workspace_pool.spares };
    let mut mark = host.scratch.evictor.mark();
    let (entries, targets) = loop {
        match host.shared_copies.link(&inputs.task_inputs, is_read_only, &context) {
            Ok(linked) => break linked,
            Err(error) => {
                host.shared_copies.release_recent(0);
                if !error.is_disk_full() || !host.scratch.evictor.evict_for_write(scratch_dir, input_bytes, &mut mark) {
                    return Err(error.into_outcome(&host.name));
                }
            }
        }
    };
    (inputs.task_inputs, inputs.read_only) = (Arc::new(entries), targets);
    Ok(())
}

/// Returns false if the inputs consist only of empty directories. In that case, every file in the task directory was
/// written by the task.
pub(super) fn has_input_files(inputs: &StagedInputs) -> bool {
    inputs.shared_inputs.is_some() || inputs.task_inputs.iter().any(|input| input.kind != FileEntryKind::Directory)
}

/// Takes a copy of the user's project from the host cache, if an earlier batch left one there.
pub(super) fn take_cached_workspace(attempt: &CommandAttempt, scratch_dir: &Path) -> Option<TaskWorkspace> {
    project_cache::take(attempt.job.spec.project?, &scratch_dir.join(format!("cached-{}", attempt.id)))
}

/// Creates and populates the task directory, inside a parent directory that no other task shares. Reuses
/// `idle_workspace` if there is one.
pub(super) fn create_workspace(
    attempt: &CommandAttempt,
    scratch_dir: &Path,
    idle_workspace: Option<TaskWorkspace>,
) -> Result<TaskWorkspace, MaterializeError> {
    let path =
        attempt.host.scratch.allocate_task_path(scratch_dir, attempt.key()).map_err(MaterializeError::io_at(b""))?;
    populate_workspace(attempt, scratch_dir, path.clone(), idle_workspace).inspect_err(|_| {
        if let Some(parent) = path.parent() {
            cache::force_remove(parent);
        }
    })
}

fn populate_workspace(
    attempt: &CommandAttempt,
    scratch_dir: &Path,
    path: PathBuf,
    idle_workspace: Option<TaskWorkspace>,
) -> Result<TaskWorkspace, MaterializeError> {
    let inputs = &attempt.inputs;
    let to_dir_error = MaterializeError::io_at(b"");
    if !has_input_files(inputs) {
        let mut workspace = create_empty(attempt, path).map_err(to_dir_error)?;
        return workspace.add_task_inputs(&inputs.task_inputs, &required_dirs(attempt), &[]).map(|()| workspace);
    }
    let mut workspace = match idle_workspace {
        Some(idle_workspace) => idle_workspace,
        None => create_empty(attempt, scratch_dir.join(format!("new-{}", attempt.id))).map_err(&to_dir_error)?,
    };
    workspace.spares = Arc::clone(&attempt.host.workspace_pool.spares);
    let marker_path = scratch::start_marker_path(scratch_dir, &path);
    attempt.host.scratch.spare_dirs.prepare_marker(&marker_path);
    let result = add_inputs(attempt, &mut workspace, &marker_path);
    let result = result.and_then(|()| require_link_targets(attempt, &workspace.path));
    match result.and_then(|()| workspace.rename(path).map_err(to_dir_error)) {
        Ok(()) => Ok(workspace),
        Err(error) => {
            cache::force_remove(&workspace.path);
            Err(error)
        }
    }
}

/// Creates a workspace without files. It may already have the directories that the attempt's own files need.
fn create_empty(attempt: &CommandAttempt, path: PathBuf) -> io::Result<TaskWorkspace> {
    if attempt.inputs.shared_inputs.is_some() {
        return TaskWorkspace::create(path);
    }
    let required_dirs = required_dirs(attempt);
    let inputs = attempt.inputs.task_inputs.iter().filter(|input| !input.is_annotation());
    let input_dirs = inputs.clone().filter(|input| input.kind == FileEntryKind::Directory).map(|input| &input.path);
    let dirs = input_dirs.chain(&required_dirs).flat_map(|dir| parent_dirs(dir).chain([&dir[..]]));
    attempt
        .host
        .scratch
        .spare_dirs
        .create_tree(&path, dirs.chain(inputs.flat_map(|input| parent_dirs(&input.path))))?;
    Ok(TaskWorkspace::from_parts(path, Arc::default(), Vec::new()))
}

/// Fails if a shared symlink leads to a file outside the task directory that the user's machine has, and this host lacks.
fn require_link_targets(attempt: &CommandAttempt, task_dir: &Path) -> Result<(), MaterializeError> {
    for FileEntry { path, kind, .. } in attempt.inputs.shared_inputs.iter().flat_map(|inputs| inputs.iter()) {
        let FileEntryKind::Symlink { target } = kind else { continue };
        if is_safe_symlink(path, target) || attempt.command.dangling_links.binary_search(path).is_ok() {
            continue;
        }
        // One of the task's own inputs may have replaced the symlink.
        let link = task_dir.join(as_path(path));
        if link.read_link().is_ok_and(|current| current == as_path(target)) && !link.exists() {
            let is_synced = attempt.job.spec.project.is_some();
            return Err(MaterializeError::MissingTarget { path: path.clone(), target: target.clone(), is_synced });
        }
    }
    Ok(())
}

/// Returns the directories that must exist for the attempt's outputs and its checkpoint.
pub(super) fn required_dirs(attempt: &CommandAttempt) -> Vec<Vec<u8>> {
    let checkpoint_dir = attempt.command.checkpoint.as_ref().and_then(|config| parent_dirs(&config.path).next_back());
    attempt.command.outputs.iter().map(OutputPattern::base_dir).chain(checkpoint_dir.map(<[u8]>::to_vec)).collect()
}

/// Adds the attempt's inputs and its checkpoint to a workspace, and starts to track changes.
pub(super) fn add_inputs(
    attempt: &CommandAttempt,
    workspace: &mut TaskWorkspace,
    marker_path: &Path,
) -> Result<(), MaterializeError> {
    let inputs = &attempt.inputs;
    if let Some(shared_inputs) = &inputs.shared_inputs {
        workspace.sync_shared_inputs(shared_inputs, &inputs.task_inputs, &inputs.store_dirs)?;
    }
    workspace.add_task_inputs(&inputs.task_inputs, &required_dirs(attempt), &inputs.store_dirs)?;
    if let Some(config) = &attempt.command.checkpoint {
        checkpoint::restore(&workspace.path, config)?;
    }
    workspace.start_tracking(marker_path).map_err(MaterializeError::io_at(b""))
}
