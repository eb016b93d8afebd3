//! Snapshots a batch's inputs, and reports the snapshot's contents and any later changes.

use std::collections::BTreeSet;
use std::path::Path;

use titan_config::Error;
use titan_config::text::{format_path_list, pluralize, printable};
use titan_config::units::human_size;
use titan_manager::journal::RecoveredState;
use titan_project::files::project::SharedFiles;
use titan_project::files::{InputError, credentials, listing};
use titan_project::snapshot;
use titan_project::snapshot::{InputChanges, InputSnapshot};
use titan_spec::batch::{Batch, Job};
use titan_store::dir::BatchDir;
use titan_store::versions::VersionStore;
use titan_store::view;

use crate::error::LifecycleError;
use crate::frontend::Frontend;
use crate::handle::BatchHandle;

/// Which version of the shared inputs a resumed batch uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InputVersion {
    /// The files as they were when the batch started.
    Old,
    /// The files as they are now.
    New,
}

/// Snapshots the inputs of a new batch. Discards the batch if that fails.
pub(crate) fn take_initial_snapshot(
    batch: &Batch,
    directory: &BatchDir,
    frontend: &dyn Frontend,
) -> Result<Option<InputSnapshot>, LifecycleError> {
    let snapshot = InputSnapshot::is_needed(batch).then(|| take_snapshot(batch, directory, frontend));
    snapshot.transpose().inspect_err(|_| directory.discard())
}

fn take_snapshot(
    batch: &Batch,
    directory: &BatchDir,
    frontend: &dyn Frontend,
) -> Result<InputSnapshot, LifecycleError> {
    let mut report_shared_files = |job: &Job, shared_files: &SharedFiles| {
        for line in &describe_shared_files(job, shared_files) {
            frontend.notice(batch, line);
        }
    };
    snapshot::take(batch, directory.path(), &mut report_shared_files).map_err(|error| Error::from(error).into())
}

/// Gives the notices of [`take_initial_snapshot`]. A missing input is only a warning: it may exist when the batch runs.
pub(crate) fn describe_without_snapshot(batch: &Batch, frontend: &dyn Frontend) -> Result<(), Error> {
    let mut described_sets = Vec::new();
    for job in batch.jobs.iter().filter(|job| job.has_shared_inputs()) {
        if described_sets.contains(&(&job.sync, &job.shared_inputs)) {
            continue;
        }
        described_sets.push((&job.sync, &job.shared_inputs));
        let lines = match list_sendable_inputs(batch, job) {
            Ok(files) => describe_shared_files(job, &files),
            Err(error @ (InputError::Credentials(_) | InputError::HomeDirectory(_))) => return Err(error.into()),
            Err(error) => vec![format!("warning: {error}")],
        };
        for line in lines {
            frontend.notice(batch, &line);
        }
    }
    Ok(())
}

fn list_sendable_inputs(batch: &Batch, job: &Job) -> Result<SharedFiles, InputError> {
    let shared_files = snapshot::list_shared_inputs(batch, job, None)?;
    credentials::check(batch, &shared_files).map(|()| shared_files)
}

/// Fails if a batch that has had no remote host so far would send credentials to one. Its snapshot was not checked.
pub(crate) fn check_first_remote_host(batch: &Batch, batch_dir: &Path, version: InputVersion) -> Result<(), Error> {
    let to_error = |error: InputError| {
        let error = Error::from(error);
        let hint = format!("start a new batch on those hosts, and {}", error.remedy.as_deref().unwrap_or_default());
        error.with_hint(hint)
    };
    if batch.jobs.iter().all(|job| job.sync.is_none()) {
        return Ok(());
    }
    let mut named_paths = BTreeSet::new();
    for job in batch.jobs.iter().filter(|job| job.has_shared_inputs()) {
        match list_sendable_inputs(batch, job) {
            Ok(SharedFiles { files, unnamed_paths, .. }) => {
                named_paths.extend(
                    files
                        .into_iter()
                        .map(|file| Vec::from(file.task_path))
                        .filter(|path| !unnamed_paths.contains(&path[..])),
                );
            }
            Err(error @ (InputError::Credentials(_) | InputError::HomeDirectory(_))) => return Err(to_error(error)),
            // The tasks can still get the snapshot's version of a file that is missing now.
            Err(_) => {}
        }
    }
    if version == InputVersion::Old
        && let Some(snapshot) = InputSnapshot::read(batch_dir)
    {
        snapshot.check_credentials(batch, batch_dir, &named_paths).map_err(to_error)?;
    }
    Ok(())
}

/// Returns the notices about a job's shared inputs: their size, exclusions, and files that may surprise the user.
fn describe_shared_files(
    job: &Job,
    SharedFiles { files, unsent_paths, emptied_dirs, git_error, .. }: &SharedFiles,
) -> Vec<String> {
    let mut lines = Vec::new();
    if job.sync.is_some() {
        let (file_count, total_bytes) = listing::count_files_and_bytes(files);
        let exclusions = if unsent_paths.is_empty() {
            String::new()
        } else {
            format!("; leaving out {}", format_path_list(unsent_paths))
        };
        lines.push(format!(
            "syncing {} ({}){exclusions}",
            pluralize(file_count as u64, "file"),
            human_size(total_bytes)
        ));
    }
    if !emptied_dirs.is_empty() {
        lines.push(format!(
            "apart from declared inputs, these directories arrive empty (exclude them to omit them): {}",
            format_path_list(emptied_dirs)
        ));
    }
    if let Some(error) = git_error {
        lines.push(format!(
            "leaving out tracked files that match .gitignore, if there are any: {}",
            printable(&error.to_string())
        ));
    }
    let external_symlinks: Vec<Vec<u8>> =
        files.iter().filter(|file| file.is_external_symlink()).map(|file| file.task_path.to_vec()).collect();
    if !external_symlinks.is_empty() {
        lines.push(format!(
            "apart from declared inputs, sending symlinks without their targets, which are elsewhere: {}",
            format_path_list(&external_symlinks)
        ));
    }
    lines
}

/// Reports the inputs that have changed since the batch started, and makes the batch use the given `version` of its
/// shared inputs. Per-task inputs always have their new version.
pub(crate) fn select_version(
    batch: &Batch,
    directory: &BatchDir,
    recovered: &RecoveredState,
    version: InputVersion,
    frontend: &dyn Frontend,
) -> Result<(), LifecycleError> {
    let modified_task_inputs = snapshot::modified_task_inputs(batch, recovered);
    if !modified_task_inputs.is_empty() {
        let paths = format_path_list(&modified_task_inputs);
        frontend.notice(
            batch,
            &format!(
                "changed since the batch started: {paths}; the remaining tasks get the new version of per-task inputs"
            ),
        );
    }
    let Some(snapshot) = InputSnapshot::read(directory.path()) else { return Ok(()) };
    let changes = match (snapshot.find_changes(batch, directory.path(), recovered), version) {
        (Ok(changes), _) => changes,
        (Err(error), InputVersion::New) => return Err(Error::from(error).into()),
        (Err(error), InputVersion::Old) => {
            frontend.notice(batch, &format!("{error}; using the inputs as they were when the batch started"));
            return Ok(());
        }
    };
    let InputChanges { modified_paths, added_paths, unrecoverable_paths, .. } = &changes;
    if modified_paths.is_empty() && added_paths.is_empty() {
        return Ok(());
    }
    let summary =
        format!("changed since the batch started: {}", format_path_list(modified_paths.iter().chain(added_paths)));
    if version == InputVersion::New {
        frontend.notice(
            batch,
            &format!("{summary}; the remaining tasks get the new version (for the old one, use --inputs old)"),
        );
        return take_snapshot(batch, directory, frontend).map(drop);
    }
    frontend.notice(
        batch,
        &format!("{summary}; the remaining tasks get the old version (for the new one, use --inputs new)"),
    );
    if !unrecoverable_paths.is_empty() {
        let paths = format_path_list(unrecoverable_paths);
        frontend.notice(
            batch,
            &format!(
                "the old version of {paths} was too large to store; tasks fail on hosts that do not have it cached"
            ),
        );
    }
    Ok(())
}

/// Reports the outputs of completed tasks that have been edited. Successors get the edits only if the user has asked for
/// the new version, because an edit may be an accident.
pub(crate) fn handle_edited_outputs(
    batch: &Batch,
    directory: &BatchDir,
    recovered: &RecoveredState,
    requested_version: Option<InputVersion>,
    frontend: &dyn Frontend,
) -> Result<(), LifecycleError> {
    let edits = snapshot::edited_outputs(batch, directory.path(), recovered);
    if edits.is_empty() {
        return Ok(());
    }
    let paths = format_path_list(&edits.iter().map(|(_, path)| path.to_vec()).collect::<BTreeSet<_>>());
    let effect = if requested_version == Some(InputVersion::New) {
        let version_store = VersionStore::new(directory.path());
        for (task, path) in &edits {
            version_store.mark_outdated(*task, path).map_err(LifecycleError::CannotUseNewInputs)?;
        }
        "get your edits"
    } else {
        "do not get your edits (to use them, add --inputs new)"
    };
    frontend.notice(batch, &format!("edited since tasks wrote them: {paths}; the remaining tasks {effect}"));
    Ok(())
}

impl BatchHandle {
    /// Returns the paths that differ from the batch's snapshot, or `None` if they cannot be determined locally.
    pub fn changed_inputs(&self) -> Option<Vec<Vec<u8>>> {
        let stored = &self.stored;
        let snapshot = InputSnapshot::read(&stored.path)?;
        let batch = self.partial_specification().ok()?.batch;
        let recovered = view::recover_state(&stored.path).ok()?;
        let changes = snapshot.find_changes(&batch, &stored.path, &recovered).ok()?;
        Some(changes.modified_paths.into_iter().chain(changes.added_paths).collect())
    }
}
