//! Sends the output files of a task to the manager. They follow the task's stdout and stderr in the same
//! stream.
//!
//! The files are packed as archive entries. A *removal* entry describes the original version of an input that the task
//! modified or deleted.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

use titan_blobs::archive;
use titan_blobs::database::{database_of_log, is_database};
use titan_fs::{as_path, cache};
use titan_proto::capture::{CONTENT_RECORD_BYTES, CaptureChannel};
use titan_proto::command::CommandTask;
use titan_proto::files::{
    CACHE_REQUEST_PATH, ContentSource, FileEntry, FileEntryKind, OutputPattern, is_in_git_dir, outside, parent_dirs,
};

use super::attempt::CommandAttempt;
use super::output_content::{ContentSender, OpenOutput};
use super::task_dir::TaskDirectory;
use super::tree::TaskProcessTree;
use crate::attempt_events::AttemptEvent;
use crate::files::build_caches::{self, BuildCacheChanges};
use crate::files::changes::{ChangeRole, FileChange, is_disposable};
use crate::files::collect::{self, OutputError, OutputPaths};
use crate::files::retained;
use crate::files::workspace::{OpenPaths, TaskWorkspace};
use crate::results::OutputFileExtent;

/// If the agent has to store a result, it copies smaller files instead of referring to them.
const MIN_REFERENCED_BYTES: u64 = 4 << 10;

/// The reason that a task's outputs were not sent.
pub(super) enum SendOutputsError {
    /// An output is missing or unreadable.
    Failed(OutputError),
    /// The attempt was stopped.
    Stopped,
}

/// Collects the task's output files and writes them to the attempt's output stream. Polls `is_stop_requested` while
/// blocked by backpressure.
pub(super) fn send(
    attempt: &mut CommandAttempt,
    task_dir: &mut TaskDirectory,
    is_stop_requested: &dyn Fn() -> bool,
) -> Result<(), SendOutputsError> {
    let outputs = &attempt.command.outputs;
    let runs_in_project_copy = attempt.job.spec.project.is_some();
    if outputs.is_empty() {
        return Ok(());
    }
    attempt.sink.hold();
    let (workspace, changes, open_paths) = task_dir.scan_changes();
    let sends_all_changes = runs_in_project_copy && *outputs == [OutputPattern::everything()];
    let OutputPaths { paths: output_paths, skipped: skip_warnings } = if sends_all_changes {
        let output_changes = changes
            .writes
            .iter()
            .filter(|change| change.role == ChangeRole::Output && !outside::is_mirrored(&change.path));
        OutputPaths::partition(&workspace.path, output_changes.map(|change| change.path.clone()).collect())
    } else {
        collect::find_outputs(&workspace.path, outputs, &attempt.command.optional_outputs, |path| {
            workspace.is_worker_file(path)
        })
        .map_err(SendOutputsError::Failed)?
    };
    let find_write =
        |path: &[u8]| changes.find_write(path).or_else(|| changes.find_write(&workspace.resolve_parent(path)));
    if !sends_all_changes {
        let CommandTask { optional_outputs, updated_outputs, .. } = &attempt.command;
        let may_stay = |index| optional_outputs.contains(&index) || updated_outputs.contains(&index);
        let is_file = |path: &[u8]| !workspace.path.join(as_path(path)).is_dir();
        let is_written = |path: &[u8]| find_write(path).is_some() || workspace.is_from_inherited_cache(path);
        collect::require_written(outputs, &output_paths, may_stay, is_file, is_written)
            .map_err(SendOutputsError::Failed)?;
    }
    // A database that a worker holds open is complete together with its log.
    let is_database_file =
        |path: &[u8]| is_database(&workspace.path.join(as_path(database_of_log(path).unwrap_or(path))));
    let is_incomplete = |path: &&Vec<u8>| open_paths.is_writable(path) && !is_database_file(path.trim_suffix(b"-shm"));
    if let Some(path) = output_paths.iter().find(is_incomplete) {
        return Err(SendOutputsError::Failed(OutputError::OpenInWorker { path: as_path(path).to_owned() }));
    }
    for warning in skip_warnings {
        attempt.warn(warning.to_string());
    }
    // The manager adds a reserved input path to request build caches, such as `target/`, for use by dependent tasks.
    let mut sendable_caches = if attempt.inputs.task_inputs.iter().any(|input| input.path == CACHE_REQUEST_PATH) {
        build_caches::select_sendable(&workspace.path, changes, &attempt.host.sent_build_cache_bytes, |message| {
            attempt.warn(message);
        })
    } else {
        BTreeMap::new()
    };
    sendable_caches.retain(|cache_root, _| !outside::is_mirrored(cache_root));

    let mut restricted_parents = find_restricted_parents(attempt, workspace, output_paths.iter());
    let on_progress = || {
        attempt.reporter.report(AttemptEvent::Progress, true);
        !is_stop_requested()
    };
    let mut contents = ContentSender::new(&attempt.host, attempt.id, attempt.job.spec.caches_outputs, &on_progress);
    let mut sent_paths = BTreeSet::new();
    // The file that is being packed, until its content starts.
    let next_file: Cell<Option<&FileChange>> = Cell::new(None);
    let mut write_record = |channel, bytes: &[u8]| {
        if channel == CaptureChannel::Content
            && let Some(change) = next_file.take()
        {
            let extent = OutputFileExtent {
                offset: attempt.sink.length_and_crc().0,
                path: change.path.clone(),
                size_bytes: change.size_bytes,
                record_bytes: CONTENT_RECORD_BYTES as u32,
            };
            attempt.reporter.report(AttemptEvent::OutputFile(extent), true);
        }
        attempt.sink.write_record_blocking(channel, bytes, is_stop_requested)
    };
    let is_output = |relative_path: &[u8]| {
        if sends_all_changes {
            changes.cache_roots.root_of(relative_path).is_none() && !outside::is_mirrored(relative_path)
        } else {
            !is_in_git_dir(relative_path) && outputs.iter().any(|output| output.covers(relative_path))
        }
    };
    let withheld_output =
        workspace.withheld_paths(changes).find(|relative_path| is_output(relative_path)).map(<[u8]>::to_vec);
    // Disposable files are caches that are cheap to rebuild, such as `__pycache__`.
    let declares_disposable_output = outputs.iter().any(|output| is_disposable(&output.text));
    let mut pack_outputs = || -> io::Result<()> {
        let is_restricted_parent =
            |input: &FileEntry| input.kind == FileEntryKind::Directory && restricted_parents.contains(&input.path[..]);
        for input in
            changes.invalidated_inputs.iter().filter(|input| is_output(&input.path) || is_restricted_parent(input))
        {
            archive::pack_annotation(&input.clone().into_removal(), &mut write_record)?;
        }
        for relative_path in &output_paths {
            let change = find_write(relative_path);
            // A build cache that a dependency wrote is not in the user's project, so its files count as new.
            let is_from_cache = change.is_none() && workspace.is_from_inherited_cache(relative_path);
            let is_new_or_modified = change.is_some() || is_from_cache;
            // From a copy of the project, send only new or modified files. Skip disposable files, unless a declared
            // output names a disposable path.
            let is_wanted_change =
                change.is_some_and(|change| declares_disposable_output || change.role != ChangeRole::Disposable);
            if !runs_in_project_copy || is_from_cache || is_wanted_change {
                let content = if is_new_or_modified { ContentSource::Inline } else { ContentSource::InlineUnchanged };
                // An unchanged symlink is encoded as a removal followed by the same symlink.
                if !is_new_or_modified && let Some(link) = workspace.symlink_input(relative_path) {
                    archive::pack_annotation(&link.clone().into_removal(), &mut write_record)?;
                }
                // Send each restricted parent once, before the first output in it.
                for parent in parent_dirs(relative_path) {
                    if !restricted_parents.remove(parent) {
                        continue;
                    }
                    archive::pack_entry(
                        &workspace.path,
                        parent,
                        ContentSource::Inline,
                        workspace.find_input(parent),
                        &mut write_record,
                    )?;
                }
                // An implied directory is one that the agent created only to hold an input or an output.
                let original_input = if is_new_or_modified || !workspace.is_implied_dir(relative_path) {
                    workspace.find_input(relative_path)
                } else {
                    None
                };
                // A file that a persistent worker has open stays in place, so a stored result cannot refer to it.
                let leaving_file = change.filter(|change| !open_paths.contains(&change.path));
                next_file.set(leaving_file.filter(|change| change.size_bytes >= MIN_REFERENCED_BYTES));
                let (task_dir, rel_path) = (&workspace.path, change.map_or(relative_path, |change| &change.path));
                let file = archive::pack_metadata(task_dir, relative_path, content, original_input, &mut write_record)?;
                if let Some((file, size_bytes)) = file {
                    let is_leaving = leaving_file.is_some();
                    contents
                        .send(&mut OpenOutput { task_dir, rel_path, file, size_bytes, is_leaving }, &mut write_record)
                        .map_err(|error| archive::error_with_path(relative_path, &error))?;
                }
                next_file.set(None);
                sent_paths.insert(rel_path.clone());
            }
        }
        sendable_caches.iter().try_for_each(|(cache_root, cache_changes)| {
            cache_changes.pack(&workspace.path, cache_root, &mut write_record)
        })
    };
    pack_outputs().map_err(|error| {
        if error.kind() == io::ErrorKind::Interrupted {
            SendOutputsError::Stopped
        } else {
            SendOutputsError::Failed(error.into())
        }
    })?;
    if attempt.job.spec.caches_outputs {
        let cache_paths = sendable_caches.values().flat_map(BuildCacheChanges::written_paths);
        for relative_path in cache_paths.take_while(|_| !is_stop_requested()) {
            // If this fails, the manager uploads the file like any other input.
            let _ = attempt.host.output_cache.insert_copy(&workspace.path.join(as_path(relative_path)));
        }
    }
    (task_dir.sent_paths, task_dir.linked_paths) = (sent_paths, contents.linked_paths);
    if let Some(path) = withheld_output {
        attempt.warn(format!(
            "{} is neither downloaded nor passed on, because a persistent worker wrote or opened it at its start; \
             to make it an output, do that in each task",
            as_path(&path).display()
        ));
    }
    Ok(())
}

/// Sends those of a failed task's `failure_outputs` that exist. The task's outcome stays the same if that fails.
pub(super) fn send_after_failure(
    attempt: &mut CommandAttempt,
    task_dir: &mut TaskDirectory,
    is_stop_requested: &dyn Fn() -> bool,
) {
    let command = &mut attempt.command;
    let all_outputs = std::mem::replace(&mut command.outputs, command.failure_outputs.clone());
    command.optional_outputs = (0..command.outputs.len() as u32).collect();
    if let Err(SendOutputsError::Failed(error)) = send(attempt, task_dir, is_stop_requested) {
        attempt.warn(error.to_string());
    }
    attempt.command.outputs = all_outputs;
}

/// Fails if one of the processes that outlive a task has a declared output open for writing.
pub(super) fn check_leftovers(
    attempt: &CommandAttempt,
    task_dir: &TaskDirectory,
    leftovers: &TaskProcessTree,
) -> Result<(), OutputError> {
    let outputs = &attempt.command.outputs;
    if outputs.is_empty() || *outputs == [OutputPattern::everything()] {
        return Ok(());
    }
    let open_paths = OpenPaths::new(&task_dir.workspace, &leftovers.processes.open_files()?);
    match open_paths.writable().filter(|path| outputs.iter().any(|output| output.covers(path))).min() {
        Some(path) => Err(OutputError::OpenInLeftover { path: as_path(path).to_owned() }),
        None => Ok(()),
    }
}

/// Sends the files that were retained with [`Retention::UntilSent`], and deletes them. The manager stores them for
/// `titan fetch`, and not in the project.
///
/// [`Retention::UntilSent`]: crate::files::retained::Retention::UntilSent
pub(super) fn send_kept(attempt: &mut CommandAttempt, is_stop_requested: impl Fn() -> bool) -> io::Result<()> {
    let Some(dir) = retained::permanent_dir(attempt.host.retained_store.batch_key, attempt.key()) else {
        return Ok(());
    };
    let result = archive::pack_all(&dir, &mut |chunk| {
        attempt.sink.write_record_blocking(CaptureChannel::Kept, &chunk, &is_stop_requested)
    });
    cache::force_remove(&dir);
    result?;
    if !attempt.sink.flush_blocking(is_stop_requested) {
        return Err(io::ErrorKind::Interrupted.into());
    }
    if attempt.sink.has_lost_data() { Err(io::Error::other("a disk error occurred")) } else { Ok(()) }
}

/// Returns the *restricted parents*: the ancestor directories of `output_paths` that are not declared outputs and from
/// which the task removed permissions.
///
/// Warns if the task added permissions to an ancestor that is not a declared output, because only the removal of
/// permissions is applied to the user's directory.
fn find_restricted_parents<'p>(
    attempt: &CommandAttempt,
    workspace: &TaskWorkspace,
    output_paths: impl Iterator<Item = &'p Vec<u8>>,
) -> BTreeSet<&'p [u8]> {
    let mut directories = BTreeSet::new();
    directories.extend(output_paths.flat_map(|relative_path| parent_dirs(relative_path)));
    directories.retain(|directory| !attempt.command.outputs.iter().any(|output| output.covers(directory)));
    directories.retain(|directory| {
        let (removed_bits, added_bits) = workspace.changed_permissions(directory);
        if added_bits != 0 {
            attempt.warn(format!(
                "the permissions that a task added to directory {} are not applied, because it is not a declared output",
                as_path(directory).display()
            ));
        }
        removed_bits != 0
    });
    directories
}
