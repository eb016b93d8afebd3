//! Handles *emptied* directories: those that have contents locally, of which `--sync` sends no file.
//!
//! An empty directory matches neither a local run nor a fresh checkout. It is still sent, and reported, because a
//! command may write into a directory such as `out` without creating it. The exception is a directory that only an
//! installer creates, and whose existence means that something is installed.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use titan_proto::files::parent_dirs;

use super::listing::{InputFile, InputFileKind};

/// Python takes a directory with one of these extensions for an installed package, even if it is empty.
const PACKAGE_METADATA_EXTENSIONS: [&str; 3] = ["egg-info", "dist-info", "egg"];
/// The subdirectory that marks a conda environment.
const CONDA_MARKER: &str = "conda-meta";

/// Removes the emptied directories of installers from `files`. Returns the outermost of the other emptied directories,
/// each with a trailing slash.
pub(super) fn remove_or_list(files: &mut BTreeMap<Vec<u8>, InputFile>, unsent_paths: &[Vec<u8>]) -> Vec<Vec<u8>> {
    // An unsent directory has a trailing slash, so it is among its own parents.
    let candidates: BTreeSet<&[u8]> = unsent_paths.iter().flat_map(|path| parent_dirs(path)).collect();
    let mut emptied_dirs = BTreeSet::new();
    for task_path in candidates {
        let Some(InputFile { local_path, .. }) = files.get(task_path) else { continue };
        let prefix = [task_path, b"/"].concat();
        let contents = || files.range(prefix.clone()..).take_while(|(path, _)| path.starts_with(&prefix));
        if contents().any(|(_, file)| file.kind != InputFileKind::Directory) {
            continue;
        }
        if is_created_by_installer(local_path) {
            let subdirectories: Vec<Vec<u8>> = contents().map(|(path, _)| path.clone()).collect();
            for path in subdirectories.iter().map(Vec::as_slice).chain([task_path]) {
                files.remove(path);
            }
        } else if !parent_dirs(task_path).any(|parent| emptied_dirs.contains(parent))
            && !local_path.read_dir().is_ok_and(|mut entries| entries.next().is_none())
        {
            emptied_dirs.insert(task_path);
        }
    }
    emptied_dirs.into_iter().map(|task_path| [task_path, b"/"].concat()).collect()
}

fn is_created_by_installer(directory: &Path) -> bool {
    directory.extension().is_some_and(|extension| PACKAGE_METADATA_EXTENSIONS.iter().any(|known| extension == *known))
        || directory.join(CONDA_MARKER).is_dir()
}
