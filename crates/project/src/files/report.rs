//! Summarizes how the project differs from the result of running the same tasks locally and sequentially.

use std::path::Path;

use titan_config::paths::resolve_path;
use titan_manager::journal::{OutputCaveat, OutputNoteKind};
use titan_proto::files::unescape_glob;
use titan_proto::id::TaskId;
use titan_spec::paths::path_from_bytes;

use super::stale::StaleSearch;
use super::version_index::VersionIndex;

/// An output that was saved under another name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutputConflict {
    pub task: TaskId,
    pub path: Vec<u8>,
    pub saved_as: Vec<u8>,
    /// The path that was already in use: `path` itself, or that of a related file such as a database's journal.
    pub conflicting_path: Vec<u8>,
    /// The task that wrote the conflicting path first, or `None` if the file is the user's.
    pub other_task: Option<TaskId>,
}

/// The ways in which the project differs from the result of a local run. All paths are local paths.
#[derive(Debug, Default)]
pub struct OutputReport {
    pub conflicts: Vec<OutputConflict>,
    /// Outputs that could not be written to the project, each with a description of the obstruction.
    pub blocked: Vec<(TaskId, Vec<u8>, String)>,
    /// Paths that several independent tasks wrote, of which only one task's version remains.
    pub overwritten_paths: Vec<Vec<u8>>,
    /// Files that tasks deleted in their task directories, but that still exist locally.
    pub deleted: Vec<Vec<u8>>,
    /// Outputs that the user edited before later tasks received them.
    pub edited: Vec<Vec<u8>>,
    /// Cache directories in which later tasks received one of several conflicting versions of a file.
    pub contested_caches: Vec<Vec<u8>>,
    /// Declared outputs that their tasks received as inputs but did not write.
    pub not_written: Vec<Vec<u8>>,
    /// Declared outputs that replaced executable files, but are not executable themselves, either in the project or in
    /// the copy that later tasks received.
    pub not_executable: Vec<Vec<u8>>,
    /// Paths whose modes may differ from those after a local run.
    pub uncertain_modes: Vec<Vec<u8>>,
    /// Files that match a declared output but predate the batch.
    pub stale: Vec<Vec<u8>>,
}

impl OutputReport {
    /// Builds the report. [`Self::stale`] stays empty unless `batch_has_finished` is set, because the remaining tasks
    /// may still replace those files.
    pub fn new(versions: &VersionIndex, root: &Path, batch_has_finished: bool) -> Self {
        let mut report = Self::default();
        let mut stale_search = StaleSearch::new(root, versions);
        for (&(task, ref path), note) in &versions.renamed_or_blocked_notes {
            match note.clone() {
                OutputNoteKind::Renamed { saved_as, conflicting_path, other_task } => {
                    report.conflicts.push(OutputConflict {
                        task,
                        path: path.to_vec(),
                        saved_as,
                        conflicting_path,
                        other_task,
                    });
                }
                OutputNoteKind::Blocked { reason, .. } => report.blocked.push((task, path.to_vec(), reason)),
                OutputNoteKind::Caveat(_) | OutputNoteKind::Cached(_) | OutputNoteKind::Attributes(_) => {}
            }
        }
        for ((caveat, path), task) in &versions.caveats {
            let exists_locally = || resolve_path(root, path_from_bytes(path)).symlink_metadata().is_ok();
            match caveat {
                OutputCaveat::MultipleWriters => report.overwritten_paths.push(path.to_vec()),
                OutputCaveat::Deleted if exists_locally() && !versions.is_written_by_successor(*task, path) => {
                    report.deleted.push(path.to_vec());
                }
                OutputCaveat::Edited => report.edited.push(path.to_vec()),
                OutputCaveat::ContestedCache => report.contested_caches.push(path.to_vec()),
                OutputCaveat::NotExecutable => report.not_executable.push(path.to_vec()),
                OutputCaveat::UncertainMode => report.uncertain_modes.push(path.to_vec()),
                OutputCaveat::NotWritten => report.not_written.push(unescape_glob(path)),
                // For this caveat, `path` is an output pattern that may also match older files.
                OutputCaveat::MayMatchOldFiles if batch_has_finished => stale_search.scan(path),
                OutputCaveat::Deleted | OutputCaveat::MayMatchOldFiles => {}
            }
        }
        report.stale =
            stale_search.stale_paths.into_iter().filter(|path| report.deleted.binary_search(path).is_err()).collect();
        report
    }
}
