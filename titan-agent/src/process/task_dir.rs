//! Manages an attempt's task directory: fills it with inputs, and preserves the files that the task wrote before the
//! directory is removed or reused.
//!
//! A *workspace* ([`TaskWorkspace`]) is a task directory together with the state of its inputs. Workspaces are pooled,
//! so that the inputs that a job's tasks share need not be copied for every task. The *host cache* is a directory that
//! outlives the batch.
//!
//! [`populate`] adds the inputs. A persistent worker keeps its directory for many attempts. [`reuse`] has the steps between them.

mod populate;
mod reuse;

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, PipeReader};
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use titan_fs::{as_path, cache};
use titan_proto::command::ProjectId;
use titan_proto::files::{FileEntry, OutputPattern, outside, parent_dirs};
use titan_proto::message::{AttemptOutcome, RetainedFiles, ToManager};

use super::attempt::CommandAttempt;
use super::host_context::HostContext;
use super::stop::is_stop_requested;
use crate::attempt_events::{AttemptEvent, AttemptReporter};
use crate::files::changes::{ChangeRole, FileChange};
use crate::files::collect::OutputError;
use crate::files::materialize::MaterializeError;
use crate::files::pool::{WorkspacePermit, WorkspaceRequest, total_bytes};
use crate::files::read_only::ReadOnlyInputs;
use crate::files::retained::{AttemptKey, Retention, move_files, summarize};
use crate::files::start_marker::changes_since;
use crate::files::workspace::{OpenPaths, TaskWorkspace, WorkspaceChanges};
use crate::scratch::{self, ScratchNeeds};
pub(super) use populate::link_read_only_inputs;
use populate::{create_workspace, has_input_files, take_cached_workspace};

/// The manager learns of the copies of a task's inputs if they take this long, and could have been shared.
const MIN_REPORTED_COPY_TIME: Duration = Duration::from_millis(50);

/// A task directory that is in use by an attempt. The owner must call [`TaskDirectory::release`] when it is done.
pub(super) struct TaskDirectory {
    pub(super) workspace: TaskWorkspace,
    /// The agent's scratch directory on the same file system as the task directory.
    scratch_dir: PathBuf,
    host: Arc<HostContext>,
    /// The attempt that uses the directory, or that has used it last.
    attempt_key: AttemptKey,
    reporter: AttemptReporter,
    project: Option<ProjectId>,
    shared_inputs: Option<Arc<Vec<FileEntry>>>,
    task_inputs: Arc<Vec<FileEntry>>,
    /// Keeps the targets of the symlinks among `task_inputs` in place.
    read_only: Arc<ReadOnlyInputs>,
    is_pooled: bool,
    /// The pool's permission to use a workspace. An idle worker has none, so that no attempt waits for it.
    permit: Option<WorkspacePermit>,
    /// The cached result of scanning the directory for the task's changes.
    changes: Option<WorkspaceChanges>,
    /// What a persistent worker had open at the end of its task.
    open_paths: OpenPaths,
    /// What a persistent worker wrote to `..` at its start.
    start_parent_entries: Vec<PathBuf>,
    /// When the directory last had no files of a task.
    cleaned_at: Instant,
    /// Whether adding an attempt's inputs to an idle worker's directory has failed.
    has_incomplete_inputs: bool,
    /// Paths of the outputs that were sent to the manager.
    pub(super) sent_paths: BTreeSet<Vec<u8>>,
    /// Those of `sent_paths` that the manager's spool has a link to, so that the agent need not keep them.
    pub(super) linked_paths: BTreeSet<Vec<u8>>,
    /// Whether the attempt has failed before it sent any output, so that the manager can store its `failure_outputs`.
    pub(super) has_sent_only_failure_outputs: bool,
    /// How long to retain what a completed attempt has not sent.
    completed_retention: Retention,
    /// A file that a persistent worker has written and held beyond the end of a task, without sending it.
    unsent_worker_file: Option<PathBuf>,
}

/// What to do with the files that an attempt wrote but did not send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum UnsentFiles {
    Discard,
    OfFailedAttempt,
    OfCompletedAttempt,
    /// A persistent worker has written them after its attempt's outcome was reported.
    OfIdleWorker,
}

/// The state of the process that a task directory was prepared for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DirectoryUser {
    Exited,
    /// It is a persistent worker that waits for its next task.
    Running,
}

impl TaskDirectory {
    /// Prepares a directory with the attempt's inputs. If the disk is full, evicts caches, and then waits for other
    /// attempts to finish. `stop_idle_worker` frees the directory of an idle worker, and returns false if there is none.
    pub(super) fn prepare(
        attempt: &CommandAttempt,
        stop_pipe: &PipeReader,
        stop_idle_worker: impl Fn() -> bool,
    ) -> Result<Self, AttemptOutcome> {
        let host = &attempt.host;
        let inputs = &attempt.inputs;
        let job = &attempt.job.spec;
        let shared_input_bytes = inputs.shared_inputs.as_ref().map_or(0, |shared_inputs| total_bytes(shared_inputs));
        let task_input_bytes = total_bytes(&inputs.task_inputs);
        let input_bytes = shared_input_bytes + task_input_bytes;
        let needs = ScratchNeeds {
            keeps_copies: inputs.shared_inputs.is_some() || task_input_bytes >= scratch::MIN_LARGE_INPUT_BYTES,
            input_bytes,
            output_destination: if attempt.command.outputs.is_empty() { None } else { host.project_dir() },
        };
        let scratch_dir = host.scratch.ensure_dir_for_task(&needs, host.retained_store.batch_key);
        // Errors that concern the directory as a whole have an empty relative path.
        let scratch_dir = scratch_dir.map_err(|error| MaterializeError::io_at(b"")(error).into_outcome(&host.name))?;
        let spare_bytes = host.workspace_pool.spares.available_bytes(&inputs.task_inputs);
        let mut request = WorkspaceRequest {
            shared_inputs: inputs.shared_inputs.as_ref(),
            shared_input_bytes,
            task_input_bytes: task_input_bytes.saturating_sub(spare_bytes),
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
            let cached_workspace = if is_pooled && !host.workspace_pool.has_idle(&request) {
                take_cached_workspace(attempt, scratch_dir)
            } else {
                None
            };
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
            let copy_bytes = request.task_input_bytes + if idle_workspace.is_some() { 0 } else { shared_input_bytes };
            evictor.keep_headroom(copy_bytes);
            let mut mark = evictor.mark();
            match create_workspace(attempt, scratch_dir, idle_workspace) {
                Ok(workspace) => {
                    if let Some(permit) = &mut permit {
                        permit.finish_copying();
                    }
                    return Ok(Self {
                        workspace,
                        scratch_dir: scratch_dir.to_owned(),
                        host: Arc::clone(host),
                        attempt_key: attempt.key(),
                        reporter: attempt.reporter.clone(),
                        project: job.project,
                        shared_inputs: inputs.shared_inputs.clone(),
                        task_inputs: Arc::clone(&inputs.task_inputs),
                        read_only: Arc::clone(&inputs.read_only),
                        is_pooled,
                        permit,
                        changes: None,
                        open_paths: OpenPaths::default(),
                        start_parent_entries: Vec::new(),
                        cleaned_at: Instant::now(),
                        has_incomplete_inputs: false,
                        sent_paths: BTreeSet::new(),
                        linked_paths: BTreeSet::new(),
                        has_sent_only_failure_outputs: false,
                        completed_retention: completed_retention(attempt),
                        unsent_worker_file: None,
                    });
                }
                Err(error) => {
                    if error.is_disk_full() && evictor.evict_for_write(scratch_dir, input_bytes, &mut mark) {
                        continue;
                    }
                    if error.is_disk_full() {
                        let has_freed_directory = stop_idle_worker();
                        if has_freed_directory {
                            continue;
                        }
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

    /// Returns the workspace, the task's changes to it, and what a persistent worker has open in it. Scans the directory
    /// on the first call. The task must have finished.
    pub(super) fn scan_changes(&mut self) -> (&TaskWorkspace, &WorkspaceChanges, &OpenPaths) {
        let changes = self.changes.get_or_insert_with(|| self.workspace.scan());
        (&self.workspace, changes, &self.open_paths)
    }

    /// Replaces the symlinks to read-only inputs among the `outputs`, and fails if such an input has changed while the
    /// task ran. The task must have finished.
    pub(super) fn check_read_only_inputs(&mut self, outputs: &[OutputPattern]) -> Result<(), OutputError> {
        if self.read_only.is_empty() {
            return Ok(());
        }
        let changes = self.changes.get_or_insert_with(|| self.workspace.scan());
        let outputs = changes.writes.iter_mut().filter(|file| outputs.iter().any(|output| output.covers(&file.path)));
        self.read_only.resolve_copied_symlinks(&self.workspace.path, outputs)?;
        let Some((path, part)) = self.read_only.find_changed(&changes.invalidated_inputs) else { return Ok(()) };
        Err(OutputError::ChangedReadOnlyInput { path: as_path(&outside::to_local_path(path)).to_owned(), part })
    }

    /// Removes the directory or returns it to the pool, after moving the files to retain into the host cache. Fails if
    /// the only results of a completed attempt are lost.
    pub(super) fn release(self, unsent: UnsentFiles) -> io::Result<()> {
        self.release_with(unsent, Self::report_retained_files)
    }

    fn release_with(mut self, unsent: UnsentFiles, on_retained: impl FnOnce(&Self, RetainedFiles)) -> io::Result<()> {
        let host = Arc::clone(&self.host);
        let task_dir_path = self.workspace.path.clone();
        // The parent directory belongs to this task alone, and is reused for another task if it is left empty.
        let private_parent = task_dir_path.parent().unwrap_or(&task_dir_path);
        if !self.workspace.has_inputs()
            && fs::remove_dir(&task_dir_path).is_ok()
            && host.scratch.recycle_parent(private_parent)
        {
            return Ok(());
        }
        let _shutdown_guard = host.shutdown_lock.read().unwrap_or_else(PoisonError::into_inner);
        if self.become_sent_dir() && host.scratch.recycle_parent(private_parent) {
            return Ok(());
        }
        let (changes, result) = self.save_files(DirectoryUser::Exited, unsent, on_retained);
        self.workspace.spare_task_inputs(&changes, &self.scratch_dir);
        // Rename the directory, so that the cleanup after an agent crash does not mistake its contents for an
        // unfinished task's files.
        let is_renamed =
            self.workspace.rename(self.scratch_dir.join(format!("idle-{}", self.attempt_key.attempt))).is_ok();
        if !host.scratch.recycle_parent(private_parent) {
            cache::force_remove(private_parent);
        }
        // The start marker is a file with which crash cleanup distinguishes the task's changes from its inputs.
        let marker_path = scratch::start_marker_path(&self.scratch_dir, &task_dir_path);
        if marker_path.exists() {
            host.scratch.spare_dirs.remove_marker(&marker_path);
        }
        let is_reusable = self.is_pooled && is_renamed && self.shared_inputs.is_some();
        if is_reusable && self.workspace.reset(&changes) {
            let permit = self.permit.unwrap_or_else(|| host.workspace_pool.acquire_without_waiting());
            permit.release_workspace(self.project, self.workspace);
        } else if is_renamed {
            host.scratch.spare_dirs.remove_tree(self.path());
        } else {
            cache::force_remove(self.path());
        }
        result
    }

    /// Renames a directory that has only sent outputs, which is faster than moving those out. Returns whether it has.
    fn become_sent_dir(&mut self) -> bool {
        let Some(changes) = &self.changes else { return false };
        // An entry without a size may be a symlink, whose target would have to be adjusted.
        let is_sent_file = |change: &FileChange| change.size_bytes > 0 && self.sent_paths.contains(&change.path);
        if self.workspace.has_files_of_others()
            || self.sent_paths.is_empty()
            || !self.linked_paths.is_empty()
            || !changes.writes.iter().all(|change| change.is_dir || is_sent_file(change))
        {
            return false;
        }
        let sent_dir = self.host.scratch.register_sent_dir(&self.scratch_dir, self.attempt_key);
        let is_renamed = fs::rename(self.path(), sent_dir).is_ok();
        if is_renamed {
            self.changes = Some(WorkspaceChanges::default());
        }
        is_renamed
    }

    /// Moves the files that the attempt wrote out of the directory, and passes a summary of the retained ones to
    /// `on_retained`. Returns the changes that remain to be reverted, and whether all permanent files are retained.
    fn save_files(
        &mut self,
        user: DirectoryUser,
        unsent: UnsentFiles,
        on_retained: impl FnOnce(&Self, RetainedFiles),
    ) -> (WorkspaceChanges, io::Result<()>) {
        let mut changes = self.changes.take().unwrap_or_else(|| self.workspace.scan());
        let sent_paths = std::mem::take(&mut self.sent_paths);
        let open_paths = (user == DirectoryUser::Running).then_some(&self.open_paths);
        let mut worker_files =
            self.workspace.update_worker_files(self.attempt_key, &mut changes, open_paths, &sent_paths);
        let (sent_changes, unsent_changes): (Vec<FileChange>, Vec<FileChange>) =
            std::mem::take(&mut changes.writes).into_iter().partition(|change| sent_paths.contains(&change.path));
        self.report_avoidable_copies(&changes);
        // Preserve the sent outputs: they may be the only copies until the manager acknowledges the outcome.
        let linked_paths = std::mem::take(&mut self.linked_paths);
        let is_only_copy = |change: &&FileChange| !change.is_dir && !linked_paths.contains(&change.path);
        let files = sent_changes.iter().filter(is_only_copy).map(|change| &change.path[..]);
        if files.clone().next().is_some() {
            let sent_dir = self.host.scratch.register_sent_dir(&self.scratch_dir, self.attempt_key);
            // `move_files` creates any directory that is missing.
            let _ = self.host.scratch.spare_dirs.create_tree(&sent_dir, files.clone().flat_map(parent_dirs));
            let _ = move_files(self.path(), &sent_dir, files, &self.host.scratch.evictor);
        }
        let retention = match (unsent, self.completed_retention) {
            (UnsentFiles::Discard, _) => None,
            (UnsentFiles::OfFailedAttempt, _) | (UnsentFiles::OfIdleWorker, Retention::UntilSent) => {
                Some(Retention::Limited)
            }
            (UnsentFiles::OfCompletedAttempt | UnsentFiles::OfIdleWorker, retention) => Some(retention),
        };
        let mut result = Ok(());
        for (author, files) in worker_files.released {
            // An earlier attempt's result is complete, so the files have to be part of the current one.
            let author = if self.completed_retention == Retention::UntilSent { self.attempt_key } else { author };
            result = result.and(self.retain(author, self.path(), files, self.completed_retention).map(drop));
        }
        let mut summaries = Vec::new();
        if let Some(retention) = retention {
            let own_files = self.retain(self.attempt_key, self.path(), unsent_changes, retention);
            for summary in [self.retain_parent_dir_files(user, retention), own_files] {
                result = result.and(summary.map(|summary| summaries.extend(summary)));
            }
        }
        let is_output = |file: &FileChange| file.role == ChangeRole::Output;
        if let Some(file) = worker_files.authored.iter().find(|file| is_output(file)) {
            self.unsent_worker_file = Some(as_path(&file.path).to_owned());
        }
        if retention == Some(Retention::UntilSent) {
            worker_files.authored.retain(|file| !is_output(file));
        }
        // A manager accepts a report only until the attempt's outcome, so a worker's files are reported in advance.
        summaries.extend(summarize(self.attempt_key, &worker_files.authored));
        let merge = |left: RetainedFiles, right: RetainedFiles| RetainedFiles {
            file_count: left.file_count + right.file_count,
            total_bytes: left.total_bytes + right.total_bytes,
            ..left
        };
        if let Some(retained_files) = summaries.into_iter().reduce(merge) {
            on_retained(self, retained_files);
        }
        (changes, result)
    }

    fn report_avoidable_copies(&mut self, changes: &WorkspaceChanges) {
        if let Some((path, copy_time)) = self.workspace.take_avoidable_copies(changes)
            && copy_time >= MIN_REPORTED_COPY_TIME
        {
            let path = String::from_utf8_lossy(&outside::to_local_path(&path)).into_owned();
            let notice = ToManager::InputCopied { path, copy_time_ms: copy_time.as_millis() as u64 };
            self.reporter.report(AttemptEvent::Notice(notice), true);
        }
    }

    fn report_retained_files(&self, retained_files: RetainedFiles) {
        self.reporter.report(AttemptEvent::Notice(ToManager::FilesRetained(retained_files)), true);
    }

    /// Moves files from `source_dir` to the host cache. Returns a summary of them, or `None` if there are none.
    fn retain(
        &self,
        attempt_key: AttemptKey,
        source_dir: &Path,
        changes: Vec<FileChange>,
        retention: Retention,
    ) -> io::Result<Option<RetainedFiles>> {
        self.host.retained_store.retain(attempt_key, source_dir, changes, retention, |message| self.warn(message))
    }

    /// Like [`Self::retain`], for the files that the task wrote to `..`.
    fn retain_parent_dir_files(&self, user: DirectoryUser, retention: Retention) -> io::Result<Option<RetainedFiles>> {
        let mut entries = scratch::outside_files(self.path());
        if user == DirectoryUser::Running {
            entries.retain(|entry| !self.stays_in_parent_dir(entry));
        }
        let Some(outside_dir) = scratch::collect_outside_files(&self.scratch_dir, entries, self.attempt_key) else {
            return Ok(None);
        };
        let changes = changes_since(&scratch::start_marker_path(&self.scratch_dir, &outside_dir), &outside_dir);
        if summarize(self.attempt_key, &changes).is_some() {
            self.warn("files in ../ are neither downloaded nor passed on; Titan lists them under outside/".to_owned());
        }
        let retained_files = self.retain(self.attempt_key, &outside_dir, changes, retention);
        cache::force_remove(&outside_dir);
        retained_files
    }

    fn warn(&self, message: String) {
        self.host.warn(&self.reporter, message);
    }
}

/// By declaring outputs, the user has said that the task's other files are not its results.
fn completed_retention(attempt: &CommandAttempt) -> Retention {
    let outputs = &attempt.command.outputs;
    let syncs_all_changes = attempt.job.spec.project.is_some() && *outputs == [OutputPattern::everything()];
    if !outputs.is_empty() && !syncs_all_changes {
        Retention::Limited
    } else if attempt.host.is_ephemeral {
        Retention::UntilSent
    } else {
        Retention::Permanent
    }
}
