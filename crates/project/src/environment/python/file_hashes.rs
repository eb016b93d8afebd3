//! Hashes dependency files, together with the local files that they refer to.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use titan_config::Error;
use titan_config::encoding::normalize_text;
use titan_fs::error_with_path;
use titan_proto::files::BlobId;

use super::pyproject::PYPROJECT_TOML;

pub(super) const SETUP_PY: &str = "setup.py";
/// Maximum number of files that one call of [`hash_files`] covers.
const MAX_HASHED_FILES: usize = 1_000;

/// Guesses the paths of the requirements files that a build backend may read. The paths need not exist.
///
/// Each `*.txt` or `*.in` name in the package's build configuration yields two guesses. For example, `base.txt` yields
/// `base.txt` and `requirements/base.txt`.
pub(super) fn guess_requirements_paths(directory: &Path) -> Vec<PathBuf> {
    let read = |name| String::from_utf8_lossy(&fs::read(directory.join(name)).unwrap_or_default()).into_owned();
    let configuration = [PYPROJECT_TOML, SETUP_PY, "setup.cfg"].map(read).join("\n");
    let tokens = configuration.split(|c: char| c.is_whitespace() || "'\":,".contains(c)).map(Path::new);
    let names = tokens.filter(|path| has_requirements_extension(path));
    names.flat_map(|name| [name.to_owned(), Path::new("requirements").join(name)]).collect()
}

fn has_requirements_extension(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "txt" || extension == "in")
}

pub(super) struct HashedFiles {
    pub(super) hash: BlobId,
    /// Whether the files may refer to a package in a local directory.
    pub(super) may_refer_to_package_dirs: bool,
    /// The concatenated text of the requirements files.
    pub(super) requirements: String,
}

/// Hashes the files at `paths`, which are relative to `directory`.
///
/// Also hashes the local files that they refer to: included requirements files, wheels, and the metadata of local
/// packages. Missing files are skipped.
pub(super) fn hash_files(directory: &Path, paths: Vec<PathBuf>) -> Result<HashedFiles, Error> {
    hash_files_and_requirements(directory, paths, None)
}

/// Like [`hash_files`], with one more file that is a requirements file whatever its extension.
pub(super) fn hash_files_and_requirements(
    directory: &Path,
    mut pending_paths: Vec<PathBuf>,
    requirements_path: Option<&Path>,
) -> Result<HashedFiles, Error> {
    pending_paths.extend(requirements_path.map(Path::to_owned));
    let mut hashes = BTreeMap::new();
    let mut may_refer_to_package_dirs = false;
    let mut requirements = String::new();
    while hashes.len() < MAX_HASHED_FILES
        && let Some(path) = pending_paths.pop()
    {
        let Ok(canonical_path) = fs::canonicalize(directory.join(&path)) else { continue };
        if canonical_path.is_dir() {
            may_refer_to_package_dirs = true;
            pending_paths.extend([PYPROJECT_TOML, SETUP_PY, "setup.cfg"].map(|name| path.join(name)));
        } else if canonical_path.is_file() && !hashes.contains_key(&canonical_path) {
            let content = fs::read(&canonical_path).map_err(|error| Error::usage(error_with_path(&path, &error)))?;
            // These markers appear in requirements such as `lib @ ../lib` or `lib @ file:///src/lib`.
            may_refer_to_package_dirs |= ["file:", "@ .", "@ /"]
                .iter()
                .any(|marker| memchr::memmem::find(&content, marker.as_bytes()).is_some());
            if has_requirements_extension(&path) || requirements_path == Some(&path) {
                let text = String::from_utf8_lossy_owned(normalize_text(content.clone()));
                requirements.extend([&text, "\n"]);
                // A path is relative to the file that contains it: `-r base.txt` in `reqs/dev.txt` is `reqs/base.txt`.
                pending_paths.extend(
                    text.lines()
                        .filter_map(guess_path_in_requirements_line)
                        .map(|name| path.with_file_name("").join(name)),
                );
            }
            hashes.insert(canonical_path, BlobId::of_parts([path.as_os_str().as_bytes(), &content]));
        }
    }
    let mut hashes: Vec<_> = hashes.into_values().collect();
    hashes.sort();
    let hash = BlobId::of_parts(hashes);
    Ok(HashedFiles { hash, may_refer_to_package_dirs, requirements })
}

/// Returns the path that a line of a requirements file may refer to. The path need not exist.
///
/// For example, `-r base.txt` yields `base.txt`, and `./lib[test]` yields `./lib`.
fn guess_path_in_requirements_line(line: &str) -> Option<&str> {
    let line = line.split('#').next()?.trim();
    let option_value = ["--requirement", "--constraint", "--editable", "-r", "-c", "-e"]
        .iter()
        .find_map(|flag| line.strip_prefix(flag));
    let path = option_value
        .map(|rest| rest.trim_start_matches([' ', '=']))
        .or_else(|| line.contains(['/', '.']).then_some(line))?;
    path.split(['[', ';']).next().map(str::trim).filter(|path| !path.is_empty())
}
