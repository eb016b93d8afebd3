//! Summarizes how the outputs in the project differ from those of a *local run*, in which the same tasks would run one
//! after another in the project directory.
//!
//! - `old_inputs`: selects the files from earlier runs to warn about.
//! - `stale`: finds files that match a declared output but predate the batch.

mod old_inputs;
mod stale;

use std::path::Path;

use titan_config::paths::resolve_path;
use titan_manager::journal::{OutputCaveat, OutputNoteKind};
use titan_proto::files::unescape_glob;
use titan_proto::id::TaskId;
use titan_spec::batch::Batch;

use crate::files::version_index::VersionIndex;
pub use old_inputs::OldFiles;
use stale::StaleSearch;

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

/// The ways in which the project differs from the result of a local run. All paths are local paths.
#[derive(Debug, Default)]
pub struct OutputReport {
    pub conflicts: Vec<OutputConflict>,
    /// Outputs that could not be written to the project, because something else was in the way. Each is the task, the
    /// path and the reason.
    pub blocked_outputs: Vec<(TaskId, Vec<u8>, String)>,
    /// Paths that several independent tasks wrote, of which only one task's version remains.
    pub overwritten_paths: Vec<Vec<u8>>,
    /// Files that tasks deleted in their task directories, but that still exist locally.
    pub deleted_paths: Vec<Vec<u8>>,
    /// Outputs that the user edited before later tasks received them.
    pub edited_paths: Vec<Vec<u8>>,
    /// Cache directories, such as `target`, in which independent tasks changed the same file. Later tasks received only
    /// one of the versions.
    pub contested_cache_dirs: Vec<Vec<u8>>,
    /// Paths in task directories for which several inputs had different files. The tasks got the last one.
    pub contested_inputs: Vec<Vec<u8>>,
    /// Declared outputs that their tasks received as inputs but did not write.
    pub unwritten_paths: Vec<Vec<u8>>,
    /// Declared outputs that lost their execute permission: they replaced an executable file, but the project or a
    /// later task got a non-executable one.
    pub non_executable_paths: Vec<Vec<u8>>,
    /// Paths whose modes may differ from those after a local run.
    pub uncertain_mode_paths: Vec<Vec<u8>>,
    /// Files that match a declared output but predate the batch.
    pub stale_paths: Vec<Vec<u8>>,
    pub old_files: OldFiles,
}

impl OutputReport {
    /// Builds the report from the notes and *caveats* (warnings about a path) in `version_index`.
    ///
    /// [`Self::stale_paths`] stays empty unless `batch_has_finished` is set, because the remaining tasks may still
    /// replace those files.
    pub fn new(version_index: &VersionIndex, batch: &Batch, batch_dir: &Path, batch_has_finished: bool) -> Self {
        let Batch { jobs, root, .. } = batch;
        let mut report = Self { old_files: OldFiles::find(version_index, batch, batch_dir), ..Self::default() };
        let mut stale_search = StaleSearch::new(root, version_index);
        for (&(task, ref path), note) in &version_index.renamed_or_blocked_notes {
            match note.clone() {
                OutputNoteKind::Renamed { saved_as, conflicting_path, other_task } => {
                    report.conflicts.push(OutputConflict {
                        task,
                        path: path.to_vec(),
                        saved_as: saved_as.to_vec(),
                        conflicting_path: conflicting_path.to_vec(),
                        other_task,
                    });
                }
                OutputNoteKind::Blocked { reason, .. } => report.blocked_outputs.push((task, path.to_vec(), reason)),
                OutputNoteKind::Caveat(_)
                | OutputNoteKind::Cached(_)
                | OutputNoteKind::Attributes(_)
                | OutputNoteKind::Absent => {}
            }
        }
        for ((caveat, path), task) in &version_index.caveats {
            let exists_locally = || resolve_path(root, path).symlink_metadata().is_ok();
            let accumulates = jobs.get(task.job.0 as usize).is_some_and(|job| job.accumulates);
            match caveat {
                OutputCaveat::MultipleWriters => report.overwritten_paths.push(path.to_vec()),
                OutputCaveat::Deleted if exists_locally() && !version_index.is_written_by_successor(*task, path) => {
                    report.deleted_paths.push(path.to_vec());
                }
                OutputCaveat::Edited => report.edited_paths.push(path.to_vec()),
                OutputCaveat::ContestedCache => report.contested_cache_dirs.push(path.to_vec()),
                OutputCaveat::ContestedInput => report.contested_inputs.push(path.to_vec()),
                OutputCaveat::NotExecutable => report.non_executable_paths.push(path.to_vec()),
                OutputCaveat::UncertainMode => report.uncertain_mode_paths.push(path.to_vec()),
                OutputCaveat::NotWritten => report.unwritten_paths.push(unescape_glob(path)),
                // For this caveat, `path` is an output pattern that may also match older files.
                OutputCaveat::MayMatchOldFiles if batch_has_finished && !accumulates => stale_search.scan(path),
                OutputCaveat::Deleted
                | OutputCaveat::MayMatchOldFiles
                | OutputCaveat::OldInput
                | OutputCaveat::PossiblyOldInput => {}
            }
        }
        report.stale_paths = stale_search
            .stale_paths
            .into_iter()
            .map(|path| path.to_vec())
            .filter(|path| report.deleted_paths.binary_search(path).is_err())
            .collect();
        report
    }
}
