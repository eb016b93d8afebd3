//! Lists how the project differs from the result of a *local run*, in which the same tasks would run one after another
//! in the project directory.
//!
//! A difference is either a [`ResultError`], which fails the batch, or a [`FileWarning`], which leaves the contents of
//! all results right.

mod axes;

use std::collections::BTreeMap;

use titan_config::paths::resolve_path;
use titan_manager::journal::{OutputCaveat, OutputNoteKind};
use titan_proto::id::{JobId, TaskId};
use titan_spec::batch::Batch;

use crate::files::version_index::VersionIndex;

/// An output that was saved under another name, such as `out/log.k3f9-2.txt` for `out/log.txt`, because it conflicted
/// with an existing file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutputConflict {
    /// The task that wrote the output.
    pub task: TaskId,
    /// The path that the output would have had without the conflict.
    pub path: Vec<u8>,
    pub saved_as: Vec<u8>,
    /// The path that was already in use. This is either `path`, or that of a file that belongs with it, such as `a.db`
    /// for the output `a.db-wal`.
    pub conflicting_path: Vec<u8>,
    /// The task that wrote the conflicting path first, or `None` if the file is the user's.
    pub other_task: Option<TaskId>,
}

/// A way in which the results are wrong or incomplete, although their tasks have completed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ResultError {
    /// Independent tasks have written different versions of these files, or have each appended to their own copy.
    SeveralWriters(Vec<Vec<u8>>),
    /// These paths have a local edit instead of the task's output.
    EditedLocally(Vec<Vec<u8>>),
    /// These outputs were not written, because something else is in their way.
    Blocked(Vec<Vec<u8>>),
    /// An axis was read from this path or glob before a job that it waits for wrote there.
    EarlyAxis { reader: JobId, writer: JobId, path: Vec<u8> },
    /// These jobs have used a result that a later attempt has replaced, or have run without it.
    OutdatedJobs(Vec<JobId>),
    /// A host has lost a part of what its tasks produced.
    LostOnHost { host: String, reason: String },
}

/// A difference from a local run that affects the contents of no result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FileWarning {
    /// A task has deleted the path, but it has an edit or contents that the task did not get.
    NotDeleted,
    /// Independent tasks have given the path different modes or symlink targets, of which one remains.
    LastWriterWins,
    NotExecutable,
    UncertainMode,
    /// The release that started the batch has run a task that would now fail because of the path.
    FromOlderRelease,
}

/// The ways in which the project differs from the result of a local run. All paths are local paths.
#[derive(Debug, Default)]
pub struct OutputReport {
    pub errors: Vec<ResultError>,
    pub warnings: BTreeMap<FileWarning, Vec<Vec<u8>>>,
    pub conflicts: Vec<OutputConflict>,
    /// The paths whose last change by a task was a deletion.
    pub deleted_paths: Vec<Vec<u8>>,
    /// Outputs that could not be written to the project. Each is the task, the path and the reason.
    pub blocked_outputs: Vec<(TaskId, Vec<u8>, String)>,
}

impl OutputReport {
    /// Builds the report from the notes in `versions`. Until the batch has finished, its deletions are not applied.
    pub fn new(versions: &VersionIndex, batch: &Batch, batch_has_finished: bool) -> Self {
        let mut report = Self::default();
        let (mut contested, mut edited, mut blocked) = (Vec::new(), Vec::new(), Vec::new());
        for (&(task, ref path), note) in &versions.renamed_or_blocked_notes {
            match note {
                &OutputNoteKind::Renamed { ref saved_as, ref conflicting_path, other_task } => {
                    let job = &batch.jobs[task.job.0 as usize];
                    // A conflict on a declared output fails its task, and a checkpoint is the state of one task.
                    if other_task.is_none() {
                        edited.push(conflicting_path.to_vec());
                    } else if job.outputs.is_empty() && !job.has_common_checkpoint_at(conflicting_path) {
                        contested.push(conflicting_path.to_vec());
                    }
                    let [path, saved_as, conflicting_path] =
                        [path, saved_as, conflicting_path].map(|path| path.to_vec());
                    report.conflicts.push(OutputConflict { task, path, saved_as, conflicting_path, other_task });
                }
                OutputNoteKind::Blocked { reason, .. } => {
                    blocked.push(path.to_vec());
                    report.blocked_outputs.push((task, path.to_vec(), reason.clone()));
                }
                _ => {}
            }
        }
        let jobs_with_immediate_deletions = batch.jobs_with_immediate_deletions();
        for ((caveat, path), task) in &versions.caveats {
            let warning = match caveat {
                OutputCaveat::LostAppend => {
                    contested.push(path.to_vec());
                    continue;
                }
                OutputCaveat::Deleted if batch_has_finished && !versions.is_written_after_deletion(*task, path) => {
                    report.deleted_paths.push(path.to_vec());
                    let is_gone = resolve_path(&batch.root, path).symlink_metadata().is_err();
                    // A successor that runs in the project may have created the file again.
                    if is_gone || jobs_with_immediate_deletions.contains(&task.job) {
                        continue;
                    }
                    FileWarning::NotDeleted
                }
                OutputCaveat::MultipleWriters => FileWarning::LastWriterWins,
                OutputCaveat::NotExecutable => FileWarning::NotExecutable,
                OutputCaveat::UncertainMode => FileWarning::UncertainMode,
                OutputCaveat::NotWritten
                | OutputCaveat::Edited
                | OutputCaveat::ContestedCache
                | OutputCaveat::ContestedInput
                | OutputCaveat::OldInput => FileWarning::FromOlderRelease,
                OutputCaveat::Deleted | OutputCaveat::MayMatchOldFiles | OutputCaveat::PossiblyOldInput => continue,
            };
            report.warnings.entry(warning).or_default().push(path.to_vec());
        }
        report.add_error(ResultError::SeveralWriters, contested);
        report.add_error(ResultError::EditedLocally, edited);
        report.add_error(ResultError::Blocked, blocked);
        report.errors.extend(axes::find_early_axes(versions, batch));
        report
    }

    fn add_error(&mut self, to_error: fn(Vec<Vec<u8>>) -> ResultError, mut paths: Vec<Vec<u8>>) {
        paths.sort_unstable();
        paths.dedup();
        if !paths.is_empty() {
            self.errors.push(to_error(paths));
        }
    }
}
