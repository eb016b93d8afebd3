//! Finds the modules that Python build backends write into a source tree: compiled extension modules, and version
//! modules such as `_version.py`.

use std::fs;
use std::path::{Path, PathBuf};

use titan_proto::files::CACHE_MARKER_FILES;

/// Maximum number of directories without an `__init__.py` on the path to a package. For example,
/// `src/namespace/package` has two: `src` and `namespace`.
const MAX_NON_PACKAGE_DEPTH: u32 = 2;
const NATIVE_SOURCE_SUFFIXES: [&str; 13] =
    ["c", "cc", "cpp", "cxx", "h", "hpp", "cu", "cuh", "f", "f90", "pyx", "pxd", "rs"];

/// Returns the files under `source_dir` that are named like generated modules, such as `_version.py`, `fast.abi3.so` or
/// `fast.cpython-312-x86_64-linux-gnu.so`.
pub(super) fn find_generated_modules(source_dir: &Path) -> Vec<PathBuf> {
    let mut modules = Vec::new();
    let mut pending_dirs = vec![(source_dir.to_owned(), MAX_NON_PACKAGE_DEPTH)];
    while let Some((directory, depth_budget)) = pending_dirs.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let Ok(kind) = entry.file_type() else { continue };
            let path = entry.path();
            let name = entry.file_name().to_string_lossy().into_owned();
            let is_generated = match name.split_once('.') {
                Some((module, "py")) => module.trim_end_matches('_').rsplit('_').next() == Some("version"),
                Some((_, suffix)) => suffix == "abi3.so" || (suffix.starts_with("cpython-") && suffix.ends_with("so")),
                None => false,
            };
            let is_cache_dir = || CACHE_MARKER_FILES.iter().any(|marker| path.join(marker).exists());
            if kind.is_file() && is_generated {
                modules.push(path);
            } else if kind.is_dir() && !name.contains('.') && !is_cache_dir() {
                // Only directories that are not Python packages count toward the depth.
                let is_package = path.join("__init__.py").exists();
                if let Some(remaining_budget) = depth_budget.checked_sub(u32::from(!is_package)) {
                    pending_dirs.push((path, remaining_budget));
                }
            }
        }
    }
    modules
}

/// Returns `true` if `source_dir` has extension modules, and all of them are newer than its native source files.
pub(super) fn has_up_to_date_extension_modules(source_dir: &Path) -> bool {
    let mtime_if_suffix_matches = |path: &Path, suffixes: &[&str]| {
        if !suffixes.contains(&path.extension()?.to_str()?) {
            return None;
        }
        fs::metadata(path).ok()?.modified().ok()
    };
    find_generated_modules(source_dir)
        .iter()
        .filter_map(|module| mtime_if_suffix_matches(module, &["so"]))
        .min()
        .is_some_and(|oldest_build_time| {
            let files = ignore::Walk::new(source_dir).flatten();
            files
                .filter_map(|file| mtime_if_suffix_matches(file.path(), &NATIVE_SOURCE_SUFFIXES))
                .all(|edit_time| edit_time < oldest_build_time)
        })
}
