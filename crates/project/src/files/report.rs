//! The ways in which the project differs from the result of running the same tasks locally, one after another.

use std::path::Path;

use titan_config::paths::at;
use titan_manager::journal::{NoteKind, Remark};
use titan_proto::files::without_escapes;
use titan_proto::id::TaskId;
use titan_spec::paths::path_of;

use super::committed::Versions;
use super::stale::StaleSearch;

/// An output that was saved under another name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Conflict {
    pub task: TaskId,
    pub path: Vec<u8>,
    pub saved_as: Vec<u8>,
    /// The path that was taken: `path`, or that of a file that it belongs with.
    pub taken: Vec<u8>,
    /// The task that wrote that path first; `None` if the file is the user's.
    pub other: Option<TaskId>,
}

#[derive(Debug, Default)]
pub struct OutputReport {
    pub conflicts: Vec<Conflict>,
    /// Outputs that are not in the project, each with what is in the way.
    pub unplaced: Vec<(TaskId, Vec<u8>, String)>,
    /// Paths that independent tasks have written, where one version stands for all.
    pub shared: Vec<Vec<u8>>,
    /// Local files that tasks have deleted in their directories.
    pub deleted: Vec<Vec<u8>>,
    /// Outputs that later tasks got with edits of the user.
    pub edited: Vec<Vec<u8>>,
    /// Caches in which later tasks got one of several versions of a file.
    pub contested_caches: Vec<Vec<u8>>,
    /// Declared outputs that were only sent to their tasks.
    pub not_written: Vec<Vec<u8>>,
    /// Declared outputs that have replaced executable files, and are not executable locally or for later tasks.
    pub not_executable: Vec<Vec<u8>>,
    /// Paths whose modes may differ from those after a local run.
    pub uncertain_modes: Vec<Vec<u8>>,
    /// Files from before the batch that its declared outputs cover.
    pub stale: Vec<Vec<u8>>,
}

impl OutputReport {
    /// Older files are looked for only if the batch `has_finished`, since its tasks may yet replace them.
    pub fn new(versions: &Versions, root: &Path, has_finished: bool) -> Self {
        let mut report = Self::default();
        let mut search = StaleSearch::new(root, versions);
        for (&(task, ref path), note) in &versions.misplaced {
            match note.clone() {
                NoteKind::Renamed { saved_as, taken, other } => {
                    report.conflicts.push(Conflict { task, path: path.to_vec(), saved_as, taken, other });
                }
                NoteKind::Unplaced { reason, .. } => report.unplaced.push((task, path.to_vec(), reason)),
                NoteKind::Remark(_) | NoteKind::Cached(_) | NoteKind::Attributes(_) => {}
            }
        }
        for ((remark, path), task) in &versions.remarks {
            let exists = || at(root, path_of(path)).symlink_metadata().is_ok();
            match remark {
                Remark::Shared => report.shared.push(path.to_vec()),
                Remark::Deleted if exists() && !versions.is_written_after(*task, path) => {
                    report.deleted.push(path.to_vec());
                }
                Remark::Edited => report.edited.push(path.to_vec()),
                Remark::ContestedCache => report.contested_caches.push(path.to_vec()),
                Remark::NotExecutable => report.not_executable.push(path.to_vec()),
                Remark::UncertainMode => report.uncertain_modes.push(path.to_vec()),
                Remark::NotWritten => report.not_written.push(without_escapes(path)),
                Remark::Collection if has_finished => search.add(path),
                Remark::Deleted | Remark::Collection => {}
            }
        }
        report.stale = search.found.into_iter().filter(|path| report.deleted.binary_search(path).is_err()).collect();
        report
    }
}
