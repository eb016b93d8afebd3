//! Describes how a batch's output files differ from what running its commands locally would have produced, and where to
//! find the files that were not downloaded.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use titan_blobs::archive;
use titan_config::Error;
use titan_config::text::{format_path_list, pluralize, printable};
use titan_config::units::human_size;
use titan_project::files::SharedVersionIndex;
use titan_project::files::listing::mtime_ns;
use titan_project::report::{FileWarning, OutputConflict, OutputReport, ResultError};
use titan_spec::batch::{Batch, BatchKind};
use titan_spec::order::TaskOrder;
use titan_spec::paths::path_from_bytes;
use titan_store::dir::{BatchDir, REPLACED_DIR, UNDELIVERED_DIR};
use titan_store::history::BatchHistory;
use titan_store::naming::TaskNaming;
use titan_store::retained_files::{RetainedFileIndex, RetainedFileTotals};
use titan_store::{known_hosts, view};

use super::outdated::outdated_jobs;
use super::result_errors;

/// Maximum number of files in the list of conflicts, and in the list of outputs that could not be written.
const MAX_LISTED_FILES: usize = 5;

/// The data for the messages about a batch's files. The messages have no `titan:` prefix.
#[derive(Debug, Default)]
pub struct FileSummary {
    /// Files that remain on hosts, from where `titan fetch` can download them.
    retained: RetainedFileTotals,
    /// Files that were not downloaded, and are deleted with their Kubernetes pods.
    lost_with_pods: RetainedFileTotals,
    /// Number of tasks whose complete result is saved in the batch directory, because some outputs could not be written
    /// to their paths.
    undelivered_task_count: u64,
    /// Number of tasks that resumed from a checkpoint, after an attempt on a host that retains files.
    checkpoint_resumed_task_count: u64,
    /// Number of tasks that resumed from a checkpoint, after an attempt in a pod.
    resumed_after_pod_task_count: u64,
    repetition_warning: Option<String>,
    report: OutputReport,
    /// The backup directory that holds the previous versions of replaced files, and the paths of those files.
    replaced_files: (PathBuf, Vec<Vec<u8>>),
    /// The replaced files that were outputs which the user had edited. They are in the backup directory too.
    replaced_edits: Vec<Vec<u8>>,
    /// The files that tasks deleted, and the journals of the databases that they replaced. They were moved there.
    removed_files: Vec<Vec<u8>>,
    /// The files of earlier runs that were moved there from output directories.
    removed_old_outputs: Vec<Vec<u8>>,
    /// The message of each of the report's errors.
    errors: Vec<String>,
}

/// Maximum number of tasks that a warning names.
const MAX_NAMED_TASKS: usize = 5;

/// Warns about the tasks that may have side effects, and that ran again because an attempt was lost.
fn repetition_warning(batch: &Batch, history: &BatchHistory) -> Option<String> {
    let tasks = Some(history.repeated_tasks()).filter(|tasks| !tasks.is_empty())?;
    let naming = TaskNaming::new(&history.jobs, Some(batch));
    let ids: Vec<String> = tasks.iter().take(MAX_NAMED_TASKS).map(|task| naming.id(*task).to_string()).collect();
    let ellipsis = if tasks.len() > ids.len() { ", ..." } else { "" };
    Some(format!(
        "{} ran again after an attempt was lost, so side effects may have happened twice: {}{ellipsis}",
        pluralize(tasks.len() as u64, "task"),
        ids.join(", ")
    ))
}

impl FileSummary {
    /// Summarizes the batch that this process has run or downloaded. `needs_history` is true if hosts have retained
    /// files, or if tasks were repeated.
    pub async fn after_run(directory: &BatchDir, batch: &Batch, needs_history: bool, report: OutputReport) -> Self {
        let mut history = BatchHistory::default();
        if needs_history || batch.has_checkpoints() || batch.continues_after_failures() {
            // Errors can be ignored here, because an unusable journal is already reported as the batch's failure.
            let _ = directory.journal().commit().await;
            history = BatchHistory::read(directory.path()).unwrap_or_default();
        }
        Self::new(directory.path(), batch, &history, report)
    }

    /// Summarizes the tasks that the batch's journal records as finished.
    ///
    /// `has_batch_stopped` is false if the batch is still running, and has therefore not applied its deletions.
    pub fn read(directory: &Path, batch: &Batch, has_batch_stopped: bool) -> Result<Self, Error> {
        let recovered = view::recover_state(directory)?;
        let order = TaskOrder::new(
            batch.jobs.iter().zip(recovered.job_display_info.iter().map(|job| job.group_size)),
            &recovered.rows,
        );
        let mut report =
            OutputReport::new(&SharedVersionIndex::restore(order, &recovered).lock(), batch, has_batch_stopped);
        report.errors.extend(recovered.warnings.lost_results.map(|(host, reason)| ResultError::LostOnHost {
            host: recovered.host_names[host.0 as usize].clone(),
            reason,
        }));
        Ok(Self::new(directory, batch, &BatchHistory::read(directory)?, report))
    }

    fn new(directory: &Path, batch: &Batch, history: &BatchHistory, mut report: OutputReport) -> Self {
        if batch.continues_after_failures() {
            let jobs = Vec::from_iter(outdated_jobs(history, batch));
            if !jobs.is_empty() {
                report.errors.push(ResultError::OutdatedJobs(jobs));
            }
        }
        let retained_index = RetainedFileIndex::new(history).with_checkpointed_jobs(&batch.jobs);
        let pod_hosts = known_hosts::pod_names(directory, batch);
        let retained = retained_index.totals(|host| !pod_hosts.contains(host));
        let lost_with_pods = retained_index.totals(|host| pod_hosts.contains(host));
        let undelivered_task_count =
            std::fs::read_dir(directory.join(UNDELIVERED_DIR)).map_or(0, Iterator::count) as u64;
        let backup_dir = directory.join(REPLACED_DIR);
        let mut backup_paths = BTreeSet::new();
        let _ = archive::list_recursive(&backup_dir, b"", &mut backup_paths);
        let stat = |root: &Path, path: &[u8]| root.join(path_from_bytes(path)).symlink_metadata();
        // The original path is relative to the project, or to `/` for a file outside the project.
        let exists_locally = |path: &Vec<u8>| [&batch.root, Path::new("/")].iter().any(|root| stat(root, path).is_ok());
        let deleted_paths: BTreeSet<&[u8]> = report.deleted_paths.iter().map(|path| path.trim_prefix(b"/")).collect();
        let (mut replaced_paths, mut removed_files, mut removed_old_outputs) = (Vec::new(), Vec::new(), Vec::new());
        for path in backup_paths {
            let Some(backup) = stat(&backup_dir, &path).ok().filter(|metadata| !metadata.is_dir()) else { continue };
            let old_output =
                batch.old_outputs().get(&path).or_else(|| batch.old_outputs().get(&[b"/", &path[..]].concat()));
            let is_old_output = old_output.is_some_and(|old| old.has_mtime(mtime_ns(&backup)));
            match (deleted_paths.contains(&path[..]), exists_locally(&path), is_old_output) {
                (true, _, _) | (false, false, false) => removed_files.push(path),
                (false, false, true) => removed_old_outputs.push(path),
                (false, true, false) => replaced_paths.push(path),
                // That a run replaces the outputs of an earlier one is not worth a message.
                (false, true, true) => {}
            }
        }
        let edited_paths: BTreeSet<&[u8]> =
            batch.edited_outputs().iter().map(|edit| edit.path.trim_prefix(b"/")).collect();
        let (replaced_edits, replaced_paths) =
            replaced_paths.into_iter().partition(|path| edited_paths.contains(&path[..]));
        Self {
            retained,
            lost_with_pods,
            undelivered_task_count,
            checkpoint_resumed_task_count: retained_index
                .checkpoint_resumed_task_count(|host| !pod_hosts.contains(host)),
            resumed_after_pod_task_count: retained_index.checkpoint_resumed_task_count(|host| pod_hosts.contains(host)),
            errors: report.errors.iter().map(|error| result_errors::describe(error, batch, directory)).collect(),
            report,
            replaced_files: (backup_dir, replaced_paths),
            replaced_edits,
            removed_files,
            removed_old_outputs,
            repetition_warning: repetition_warning(batch, history),
        }
    }

    /// Returns the reasons why the results are wrong although their tasks have completed.
    pub fn errors(&self) -> &[String] {
        &self.errors
    }

    /// Returns warnings about files that may not be what the user expects, followed by
    /// [`Self::retained_file_messages`].
    pub fn warnings(&self, fetch_command: &str) -> Vec<String> {
        let hint =
            "files are deleted with their pod; declare them as outputs or a checkpoint, or write them to a volume";
        let pod_warning =
            describe_totals(&self.lost_with_pods).map(|files| format!("did not download {files}\n  hint: {hint}"));
        self.repetition_warning
            .iter()
            .cloned()
            .chain(self.local_warnings())
            .chain(pod_warning)
            .chain(describe_resumed_tasks(self.resumed_after_pod_task_count, "was deleted with their pods"))
            .chain(self.retained_file_messages(fetch_command))
            .collect()
    }

    /// Describes the files that `fetch_command` would download.
    pub fn retained_file_messages(&self, fetch_command: &str) -> Vec<String> {
        let mut messages = Vec::from_iter(describe_totals(&self.retained).map(|files| format!("kept {files}")));
        if self.undelivered_task_count > 0 {
            let tasks = pluralize(self.undelivered_task_count, "task");
            messages.push(format!("kept the complete outputs of {tasks} in the batch directory"));
        }
        messages.extend(describe_resumed_tasks(self.checkpoint_resumed_task_count, "was not downloaded"));
        if let Some(last_message) = messages.last_mut() {
            *last_message = format!("{last_message}\n  download with: {fetch_command}");
        }
        messages
    }

    fn local_warnings(&self) -> Vec<String> {
        let (backup_dir, replaced_paths) = &self.replaced_files;
        let backup_note = format!("\n  the previous versions are in {}", printable(&backup_dir.to_string_lossy()));
        let backups = [
            ("tasks replaced local files that were not sent to them", replaced_paths),
            ("tasks replaced outputs that you had edited", &self.replaced_edits),
            ("removed the files that tasks have deleted or made obsolete", &self.removed_files),
            ("removed the files of an earlier run (accumulate = true keeps them)", &self.removed_old_outputs),
        ];
        let backups = backups.into_iter().map(|(message, paths)| (message, paths, &backup_note[..]));
        let differences = self.report.warnings.iter().map(|(warning, paths)| {
            let (message, note) = describe_warning(*warning);
            (message, paths, note)
        });
        let warnings = backups.chain(differences).filter(|(_, paths, _)| !paths.is_empty());
        warnings.map(|(message, paths, note)| format!("{message}: {}{note}", format_path_list(paths))).collect()
    }

    /// Describes the outputs that were saved under another name, or could not be written.
    pub fn conflict_messages(&self, kind: &BatchKind, naming: &TaskNaming) -> Vec<String> {
        let display = |path: &[u8]| printable(&String::from_utf8_lossy(path));
        let conflict_messages = self.report.conflicts.iter().map(
            |OutputConflict { task, path, saved_as, conflicting_path, other_task }| {
                let cause = other_task.map_or_else(
                    || "was edited locally".to_owned(),
                    |other| format!("was written by task {}", naming.id(other)),
                );
                let subject = if path == conflicting_path {
                    display(path)
                } else {
                    format!("{} belongs with {}, which", display(path), display(conflicting_path))
                };
                let version = if *kind == BatchKind::Kernel {
                    "new version".to_owned()
                } else {
                    format!("version of task {}", naming.id(*task))
                };
                format!("{subject} {cause}; the {version} is saved as {}", display(saved_as))
            },
        );
        let unwritten_messages = self.report.blocked_outputs.iter().map(|(task, path, reason)| {
            format!("did not write {} of task {}: {}", display(path), naming.id(*task), printable(reason))
        });
        [truncate_list(conflict_messages, "saved under another name"), truncate_list(unwritten_messages, "not written")]
            .concat()
    }

    pub(crate) fn retained_json(&self) -> Value {
        let RetainedFileTotals { task_count, file_count, total_bytes, host_names, .. } = &self.retained;
        json!({ "tasks": task_count, "files": file_count, "bytes": total_bytes, "hosts": host_names })
    }

    pub(crate) fn conflicts_json(&self) -> Value {
        let to_json = |OutputConflict { task, path, saved_as, .. }: &OutputConflict| json!({ "job": task.job.0, "task": task.index, "path": String::from_utf8_lossy(path), "saved_as": String::from_utf8_lossy(saved_as) });
        self.report.conflicts.iter().map(to_json).collect()
    }
}

/// Returns the text before the paths of a warning, and the text after them.
fn describe_warning(warning: FileWarning) -> (&'static str, &'static str) {
    match warning {
        FileWarning::NotDeleted => ("files that tasks deleted still exist locally", ""),
        FileWarning::LastWriterWins => {
            ("several tasks wrote the same files", "\n  each has the mode or symlink target that one task gave it")
        }
        FileWarning::NotExecutable => (
            "tasks wrote these outputs without the execute permission of the local files",
            "\n  hint: run 'chmod +x' in the task, or declare the files as inputs too",
        ),
        FileWarning::UncertainMode => {
            ("the permissions of these paths may differ from a local run", "\n  hint: check them with 'ls -ld'")
        }
        FileWarning::FromOlderRelease => (
            "an older version of Titan has found that tasks may have used or left the wrong version of these files",
            "\n  hint: start a new batch",
        ),
    }
}

/// Describes the tasks that resumed from a checkpoint, and what happened to their other files.
fn describe_resumed_tasks(task_count: u64, outcome: &str) -> Option<String> {
    let tasks = pluralize(task_count, "task");
    (task_count > 0)
        .then(|| format!("{tasks} continued from a checkpoint; whatever else the earlier attempts wrote {outcome}"))
}

/// Truncates a list with one line per file, and appends a line that counts the omitted files.
fn truncate_list(lines: impl ExactSizeIterator<Item = String>, overflow_text: &str) -> Vec<String> {
    let omitted_count = lines.len().saturating_sub(MAX_LISTED_FILES) as u64;
    lines
        .take(MAX_LISTED_FILES)
        .chain((omitted_count > 0).then(|| format!("{} {overflow_text}", pluralize(omitted_count, "more file"))))
        .collect()
}

/// Describes the number, size and location of retained files. Returns `None` if there are none.
fn describe_totals(
    RetainedFileTotals { task_count, file_count, total_bytes, host_names, example_path }: &RetainedFileTotals,
) -> Option<String> {
    let hosts = match host_names.len() {
        0 => return None,
        1..=3 => printable(&Vec::from_iter(host_names.iter().cloned()).join(", ")),
        count => pluralize(count as u64, "host"),
    };
    let example_prefix = if *file_count == 1 { ":" } else { ", such as" };
    let example = printable(example_path);
    let files = pluralize(*file_count, "file");
    let size = human_size(*total_bytes);
    let tasks = pluralize(*task_count, "task");
    Some(format!("{files} ({size}) of {tasks} on {hosts}{example_prefix} {example}"))
}
