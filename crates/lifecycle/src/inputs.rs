//! Takes the snapshot of a batch's inputs, and reports what it contains and what has changed since.

use titan_config::Error;
use titan_config::text::{counted, path_list, printable};
use titan_config::units::human_size;
use titan_manager::journal::Past;
use titan_project::files::listing;
use titan_project::files::listing::{Local, LocalKind};
use titan_project::files::project::SharedFiles;
use titan_project::snapshot;
use titan_project::snapshot::{InputChanges, Snapshot};
use titan_proto::files::parents;
use titan_spec::batch::{Batch, Job, Kind};
use titan_store::dir::BatchDir;
use titan_store::view;

use crate::error::LifecycleError;
use crate::frontend::Frontend;
use crate::handle::BatchHandle;

/// Which version of the shared inputs a resumed batch uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InputVersion {
    /// The files as they were when the batch started
    Old,
    /// The files as they are now
    New,
}

/// Takes the snapshot of a new batch. If that fails, the batch is discarded.
pub(crate) fn take_first(batch: &Batch, directory: &BatchDir, frontend: &dyn Frontend) -> Result<(), LifecycleError> {
    // A missing --base file fails the tasks instead, as in every release.
    let is_required =
        matches!(batch.kind, Kind::File(_)) || batch.jobs.iter().any(|job| job.sync.is_some() || job.has_venv);
    match Snapshot::is_needed(batch).then(|| take(batch, directory, frontend)) {
        Some(Err(error)) if is_required => {
            directory.discard();
            Err(error)
        }
        _ => Ok(()),
    }
}

fn take(batch: &Batch, directory: &BatchDir, frontend: &dyn Frontend) -> Result<(), LifecycleError> {
    let mut report =
        |job: &Job, shared: &SharedFiles| describe(job, shared).iter().for_each(|line| frontend.notice(batch, line));
    snapshot::take(batch, directory.path(), &mut report).map(drop).map_err(|error| Error::from(error).into())
}

fn describe(job: &Job, SharedFiles { files, left_out, git_problem }: &SharedFiles) -> Vec<String> {
    let mut lines = Vec::new();
    if job.sync.is_some() {
        let (count, bytes) = listing::total(files);
        let left_out =
            if left_out.is_empty() { String::new() } else { format!("; leaving out {}", path_list(left_out)) };
        lines.push(format!("syncing {} ({}){left_out}", counted(count as u64, "file"), human_size(bytes)));
    }
    if let Some(problem) = git_problem {
        lines.push(format!(
            "leaving out tracked files that match .gitignore, if there are any: {}",
            printable(&problem.to_string())
        ));
    }
    let checkpoint = job.checkpoint.as_ref().filter(|it| !it.path.has_holes()).and_then(|it| it.place(&[], 1).ok());
    let is_sent = |place: &Vec<u8>| {
        let is_inside = |local: &Local| parents(&local.place).chain([&local.place[..]]).any(|above| above == place);
        files.iter().any(|local| local.kind != LocalKind::Folder && is_inside(local))
    };
    if let Some(place) = checkpoint.filter(is_sent) {
        lines.push(format!(
            "every task starts from the local checkpoint {}; to start from the beginning, delete or exclude it",
            path_list([&place])
        ));
    }
    let links: Vec<&Vec<u8>> = files.iter().filter(|local| local.is_outer_link()).map(|local| &local.place).collect();
    if !links.is_empty() {
        lines.push(format!("sending symlinks without their targets, which are elsewhere: {}", path_list(links)));
    }
    lines
}

/// Reports the inputs that have changed since a batch started, and makes the batch use one version of them.
pub(crate) fn choose(
    batch: &Batch,
    directory: &BatchDir,
    past: &Past,
    version: InputVersion,
    frontend: &dyn Frontend,
) -> Result<(), LifecycleError> {
    let of_tasks = snapshot::modified_task_inputs(batch, past);
    if !of_tasks.is_empty() {
        let paths = path_list(&of_tasks);
        frontend.notice(
            batch,
            &format!(
                "changed since the batch started: {paths}; the remaining tasks get the new version of per-task inputs"
            ),
        );
    }
    let Some(snapshot) = Snapshot::read(directory.path()) else { return Ok(()) };
    let changes = match (snapshot.changes(batch, directory.path(), past), version) {
        (Ok(changes), _) => changes,
        (Err(problem), InputVersion::New) => return Err(Error::from(problem).into()),
        (Err(problem), InputVersion::Old) => {
            frontend.notice(batch, &format!("{problem}; using the inputs as they were when the batch started"));
            return Ok(());
        }
    };
    let InputChanges { modified, added, unavailable, .. } = &changes;
    if modified.is_empty() && added.is_empty() {
        return Ok(());
    }
    let changed = format!("changed since the batch started: {}", path_list(modified.iter().chain(added)));
    if version == InputVersion::New {
        frontend.notice(
            batch,
            &format!("{changed}; the remaining tasks get the new version (for the old one, use --inputs old)"),
        );
        changes.accept_edited_outputs(directory.path()).map_err(LifecycleError::NewInputs)?;
        return take(batch, directory, frontend);
    }
    frontend.notice(
        batch,
        &format!("{changed}; the remaining tasks get the old version (for the new one, use --inputs new)"),
    );
    if !unavailable.is_empty() {
        let paths = path_list(unavailable);
        frontend.notice(
            batch,
            &format!(
                "the old version of {paths} was too large to store; tasks fail on hosts that do not have it cached"
            ),
        );
    }
    Ok(())
}

impl BatchHandle {
    /// Returns the paths that differ from the batch's snapshot, or `None` if this machine cannot tell.
    pub fn changed_inputs(&self) -> Option<Vec<Vec<u8>>> {
        let stored = &self.stored;
        let snapshot = Snapshot::read(&stored.path)?;
        let batch = self.partial_specification().ok()?.batch;
        let past = view::past(&stored.path).ok()?;
        let changes = snapshot.changes(&batch, &stored.path, &past).ok()?;
        Some(changes.modified.into_iter().chain(changes.added).collect())
    }
}
