//! Keeps a persistent worker's directory at its path, and passes it from one attempt to the next.

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use titan_fs::as_path;
use titan_proto::message::RetainedFiles;

use super::populate::{add_inputs, required_dirs};
use super::{DirectoryUser, TaskDirectory, UnsentFiles};
use crate::attempt_events::AttemptReporter;
use crate::files::pool::total_bytes;
use crate::files::retained::Retention;
use crate::files::start_marker::WorkerRecord;
use crate::files::workspace::OpenPaths;
use crate::process::attempt::CommandAttempt;
use crate::process::tree::TaskProcessTree;
use crate::scratch::{outside_files, start_marker_path};

/// A task that follows the previous one sooner than this relies on the scan at the end of that task.
const MIN_IDLE_TIME_FOR_SCAN: Duration = Duration::from_millis(1);

impl TaskDirectory {
    /// Makes the files that a worker has written so far its own. It must be waiting for its first task.
    pub(in crate::process) fn adopt_start_files(&mut self, worker: &TaskProcessTree) {
        self.workspace.adopt_start_files(&self.find_open_paths(worker));
        self.start_parent_entries = outside_files(self.path());
    }

    /// Scans the directory of a worker that has reported its task's status.
    pub(in crate::process) fn scan_with_open_files(&mut self, worker: &TaskProcessTree) {
        let has_new_parent_entries =
            outside_files(self.path()).iter().any(|entry| !self.start_parent_entries.contains(entry));
        if self.changes.is_none() {
            self.workspace.check_for_activity(|dir| worker.processes.can_map_files_in(dir));
        }
        let (workspace, changes, _) = self.scan_changes();
        self.open_paths = if has_new_parent_entries || workspace.depends_on_open_files(changes) {
            self.find_open_paths(worker)
        } else {
            OpenPaths::default()
        };
    }

    fn find_open_paths(&self, worker: &TaskProcessTree) -> OpenPaths {
        let files = worker.processes.open_files().unwrap_or_else(|error| {
            self.warn(format!("files that a persistent worker holds open may be removed: {error}"));
            Vec::new()
        });
        OpenPaths::new(&self.workspace, &files)
    }

    /// Returns true if an entry of `..` stays while the worker runs, because it is from its start or open.
    pub(super) fn stays_in_parent_dir(&self, entry: &Path) -> bool {
        let existed_at_start = self.start_parent_entries.iter().any(|start_entry| start_entry == entry);
        let is_open = |name: &std::ffi::OsStr| self.open_paths.contains(&[b"../", name.as_bytes()].concat());
        existed_at_start || entry.file_name().is_some_and(is_open)
    }

    /// Like [`Self::release`], but leaves the directory to its worker. Returns false if that cannot run another task.
    pub(in crate::process) fn finish_task(&mut self, unsent: UnsentFiles) -> io::Result<bool> {
        self.clean_up(unsent, Self::report_retained_files)
    }

    /// Moves out what an idle worker has written since its last status, so that it does not count as the next task's.
    /// Returns false if the worker cannot run another task.
    pub(in crate::process) fn remove_late_files(&mut self, worker: &TaskProcessTree) -> bool {
        if self.cleaned_at.elapsed() < MIN_IDLE_TIME_FOR_SCAN {
            return true;
        }
        self.scan_with_open_files(worker);
        let result = self.clean_up(UnsentFiles::OfIdleWorker, |task_dir, files| {
            let (path, location) = (files.largest_path, task_dir.describe_location());
            task_dir.warn(format!("a persistent worker wrote {path} between two tasks; {location}"));
        });
        result.inspect_err(|error| report_lost_files(&self.reporter, error)).unwrap_or(false)
    }

    fn describe_location(&self) -> &'static str {
        if self.host.is_ephemeral { "it is deleted with the pod" } else { "the host keeps it for 'titan fetch'" }
    }

    /// Returns a file that stays with the worker after [`Self::finish_task`], and would be deleted with the pod.
    pub(in crate::process) fn file_to_send_after_exit(&self) -> Option<PathBuf> {
        if self.completed_retention != Retention::UntilSent {
            return None;
        }
        let parent_entry = || Some(Path::new("..").join(outside_files(self.path()).first()?.file_name()?));
        self.unsent_worker_file.clone().or_else(parent_entry)
    }

    fn clean_up(&mut self, unsent: UnsentFiles, on_retained: impl FnOnce(&Self, RetainedFiles)) -> io::Result<bool> {
        let host = Arc::clone(&self.host);
        let _shutdown_guard = host.shutdown_lock.read().unwrap_or_else(PoisonError::into_inner);
        let (changes, result) = self.save_files(DirectoryUser::Running, unsent, on_retained);
        let is_reverted = self.workspace.finish_task(&changes);
        self.permit = None;
        self.cleaned_at = Instant::now();
        // Once such an input is restored, the worker would write to a deleted file.
        let open_input = changes.invalidated_inputs.iter().find(|input| self.open_paths.is_writable(&input.path));
        if let Some(input) = open_input {
            self.warn(format!(
                "a persistent worker is restarted, because a task has changed input {} and left it open",
                as_path(&input.path).display()
            ));
        }
        result.map(|()| is_reverted && open_input.is_none())
    }

    /// Like [`Self::release`], for a worker that has exited after its last attempt's outcome was reported.
    pub(in crate::process) fn release_idle(self) {
        let unsent = if self.has_incomplete_inputs { UnsentFiles::Discard } else { UnsentFiles::OfIdleWorker };
        let reporter = self.reporter.clone();
        let result = self.release_with(unsent, |task_dir, files| {
            let (path, location) = (files.largest_path, task_dir.describe_location());
            task_dir.warn(format!("a persistent worker has left {path} at its exit; {location}"));
        });
        if let Err(error) = result {
            report_lost_files(&reporter, &error);
        }
    }

    /// Fills an idle worker's directory with the inputs of its next attempt. Returns false if that is not possible.
    pub(in crate::process) fn prepare_next_task(&mut self, attempt: &CommandAttempt) -> bool {
        let inputs = &attempt.inputs;
        let has_same_shared_inputs =
            self.shared_inputs.as_ref().map(Arc::as_ptr) == inputs.shared_inputs.as_ref().map(Arc::as_ptr);
        let would_inherit_checkpoint =
            attempt.command.checkpoint.as_ref().is_some_and(|config| self.workspace.is_worker_file(&config.path));
        if !has_same_shared_inputs || would_inherit_checkpoint {
            return false;
        }
        let previous_inputs = std::mem::replace(&mut self.task_inputs, Arc::clone(&inputs.task_inputs));
        if !self.workspace.prepare_next_task(
            &previous_inputs,
            &inputs.task_inputs,
            &required_dirs(attempt),
            &self.open_paths,
        ) {
            return false;
        }
        self.open_paths = OpenPaths::default();
        self.host.scratch.evictor.keep_headroom(total_bytes(&inputs.task_inputs));
        let marker_path = start_marker_path(&self.scratch_dir, self.path());
        let record = WorkerRecord { attempt_key: attempt.key(), unsent_paths: self.workspace.unsent_worker_paths() };
        // A new directory is the way to recover from an error, or to report it.
        if add_inputs(attempt, &mut self.workspace, &marker_path).is_err() || record.write(&marker_path).is_err() {
            self.has_incomplete_inputs = true;
            return false;
        }
        self.read_only = Arc::clone(&inputs.read_only);
        self.attempt_key = attempt.key();
        self.reporter = attempt.reporter.clone();
        self.permit = self.is_pooled.then(|| self.host.workspace_pool.acquire_without_waiting());
        true
    }
}

fn report_lost_files(reporter: &AttemptReporter, error: &io::Error) {
    reporter.report_lost_results(format!(
        "cannot keep the files that a persistent worker wrote after its task: {error}; write them before the status"
    ));
}
