//! Finds the modules that build backends write into a source tree: extension modules and version modules.

use std::fs;
use std::path::{Path, PathBuf};

use titan_proto::files::CACHE_MARKERS;

/// Number of directories without an `__init__.py` that may lead to a package, as in `src/namespace/package`.
const MAX_PLAIN_DIRECTORIES: u32 = 2;
const NATIVE_SOURCES: [&str; 13] = ["c", "cc", "cpp", "cxx", "h", "hpp", "cu", "cuh", "f", "f90", "pyx", "pxd", "rs"];

pub(super) fn modules(source: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut pending = vec![(source.to_owned(), MAX_PLAIN_DIRECTORIES)];
    while let Some((directory, plain_directories)) = pending.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let Ok(kind) = entry.file_type() else { continue };
            let path = entry.path();
            let name = entry.file_name().to_string_lossy().into_owned();
            let is_generated = match name.split_once('.') {
                Some((module, "py")) => module.trim_end_matches('_').rsplit('_').next() == Some("version"),
                Some((_, suffix)) => suffix == "abi3.so" || (suffix.starts_with("cpython-") && suffix.ends_with("so")),
                None => false,
            };
            if kind.is_file() && is_generated {
                found.push(path);
            } else if kind.is_dir()
                && !name.contains('.')
                && !CACHE_MARKERS.iter().any(|marker| path.join(marker).exists())
                && let Some(remaining) = plain_directories.checked_sub(u32::from(!path.join("__init__.py").exists()))
            {
                pending.push((path, remaining));
            }
        }
    }
    found
}

/// Returns true if the tree has extension modules, and all of them are newer than its native source files.
pub(super) fn has_current_extensions(source: &Path) -> bool {
    let modified = |path: &Path, extensions: &[&str]| {
        extensions.contains(&path.extension()?.to_str()?).then(|| fs::metadata(path).ok()?.modified().ok())?
    };
    modules(source).iter().filter_map(|module| modified(module, &["so"])).min().is_some_and(|built| {
        let files = ignore::Walk::new(source).flatten();
        files.filter_map(|file| modified(file.path(), &NATIVE_SOURCES)).all(|edited| edited < built)
    })
}
