//! Reads a project's `pylock.toml`, the standard lock file of PEP 751.

use std::fs;
use std::path::{Path, PathBuf};

use pep440_rs::{Version, VersionSpecifiers};
use titan_config::Error;
use titan_config::text::printable;
use titan_fs::write_private_file;
use titan_proto::terminal::visible_text;
use toml::{Table, Value, toml};

use super::BuildContext;
use super::dependencies::REQUIREMENTS_TXT;
use super::pyproject::{get_array, get_str, normalized_name};
use super::wheels::sorted_children;

pub(super) const PYLOCK_TOML: &str = "pylock.toml";

/// Returns the path of a package that is a directory on this machine, relative to the lock file.
pub(super) fn package_dir(package: &Value) -> Option<PathBuf> {
    let subdirectory = get_str(package, "directory.subdirectory");
    Some([get_str(package, "directory.path")?].into_iter().chain(subdirectory).collect())
}

/// Returns the paths of those packages that are directories, and whose markers hold for the target.
pub(super) async fn selected_package_dirs(context: &BuildContext<'_>, lock: &Table) -> Result<Vec<PathBuf>, Error> {
    let packages = lock.get("packages").and_then(Value::as_array).into_iter().flatten();
    let mut selected_dirs = Vec::new();
    let mut conditional_dirs = Vec::new();
    // uv evaluates the markers, in a trial installation of one placeholder for each package.
    let mut placeholders = Vec::new();
    for package in packages {
        match (package_dir(package), get_str(package, "marker")) {
            (None, _) => {}
            (Some(dir), None) => selected_dirs.push(dir),
            (Some(dir), Some(marker)) => {
                let name = format!("placeholder{}", placeholders.len());
                let url = format!("file:///{name}-0-py3-none-any.whl");
                conditional_dirs.push((format!("+ {name}=="), dir));
                placeholders.push(Value::Table(toml! {
                    name = name
                    version = "0"
                    marker = marker
                    wheels = [{ url = url, hashes = { sha256 = ("0".repeat(64)) } }]
                }));
            }
        }
    }
    if placeholders.is_empty() {
        return Ok(selected_dirs);
    }
    let mut trial_lock = lock.clone();
    trial_lock.insert("packages".to_owned(), placeholders.into());
    let [lock_path, target_dir] = ["pylock.markers.toml", "markers"].map(|name| context.scratch_dir.join(name));
    write_private_file(&lock_path, trial_lock.to_string().as_bytes())?;
    let command = context.uv(&["pip", "install", "--dry-run", "--target"]).arg(target_dir).arg("-r").arg(lock_path);
    let report = visible_text(&command.target_python(&context.target).output().await?.stderr);
    let installed = conditional_dirs.into_iter().filter(|(line, _)| report.contains(line));
    selected_dirs.extend(installed.map(|(_, dir)| dir));
    Ok(selected_dirs)
}

/// Returns a warning if `lock` does not satisfy the requirements of the project in `directory`. Unlike `uv.lock`, the
/// file does not record its inputs, so uv cannot check it.
pub(super) fn outdated_warning(lock: &Value, directory: &Path, pyproject: &Value) -> Option<String> {
    let requirements_text = fs::read_to_string(directory.join(REQUIREMENTS_TXT)).unwrap_or_default();
    let declared = get_array(pyproject, "project.dependencies").iter().filter_map(Value::as_str);
    let unsatisfied: Vec<&str> = declared
        .chain(requirements_text.lines().filter_map(|line| line.split(['#', '\\']).next()))
        .map(str::trim)
        .filter(|requirement| satisfies(lock, requirement) == Some(false))
        .collect();
    if unsatisfied.is_empty() {
        return None;
    }
    Some(format!("using {PYLOCK_TOML}, which does not satisfy {}; regenerate it", printable(&unsatisfied.join(", "))))
}

/// Checks a requirement such as `lib[extra]>=2`. Returns `None` for options, paths, URLs and requirements with markers.
fn satisfies(lock: &Value, requirement: &str) -> Option<bool> {
    let rest = requirement.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || "-_.".contains(c));
    let name = normalized_name(requirement.strip_suffix(rest)?);
    let is_archive = ["-whl", "-tar-gz", "-zip"].iter().any(|extension| name.ends_with(extension));
    if is_archive || !name.starts_with(char::is_alphanumeric) {
        return None;
    }
    let specifiers = if rest.starts_with('[') { rest.split_once(']')?.1 } else { rest };
    let allowed_versions: VersionSpecifiers = specifiers.trim_matches([' ', '(', ')']).parse().ok()?;
    Some(get_array(lock, "packages").iter().any(|package| {
        let version = get_str(package, "version").and_then(|version| version.parse::<Version>().ok());
        get_str(package, "name") == Some(&name) && version.is_none_or(|version| allowed_versions.contains(&version))
    }))
}

/// Returns a warning if `directory` has a lock file for a particular purpose, such as `pylock.dev.toml`.
pub(super) fn named_lock_warning(directory: &Path) -> Option<String> {
    sorted_children(directory).iter().find_map(|path| {
        let purpose = path.file_name()?.to_str()?.strip_circumfix("pylock.", ".toml")?;
        Some(format!("Titan does not read pylock.{}.toml; to use it, link it to {PYLOCK_TOML}", printable(purpose)))
    })
}
