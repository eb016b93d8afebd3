//! Reads `pyproject.toml` and other TOML files, and finds a project's workspace.

use std::path::{Path, PathBuf};
use std::{fs, io};

use fast_glob::glob_match;
use titan_config::Error;
use titan_fs::error_with_path;
use toml::{Table, Value};

pub(super) const PYPROJECT_TOML: &str = "pyproject.toml";

/// Reads a TOML file. A missing file is an empty table.
pub(super) fn read_toml(path: &Path) -> Result<Value, Error> {
    match fs::read_to_string(path) {
        Ok(text) => text
            .parse()
            .map(Value::Table)
            .map_err(|error: toml::de::Error| Error::usage(format!("{}: {}", path.display(), error.message()))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Value::Table(Table::new())),
        Err(error) => Err(Error::usage(error_with_path(path, &error))),
    }
}

/// Looks up a nested value by a key such as `tool.uv.sources`.
pub(super) fn get<'v>(value: &'v Value, dotted_key: &str) -> Option<&'v Value> {
    dotted_key.split('.').try_fold(value, |value, key| value.get(key))
}

pub(super) fn get_str<'v>(value: &'v Value, dotted_key: &str) -> Option<&'v str> {
    get(value, dotted_key)?.as_str()
}

pub(super) fn get_array<'v>(value: &'v Value, dotted_key: &str) -> &'v [Value] {
    get(value, dotted_key).and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

/// Normalizes a package name to the form that lock files use: `Typing_Extensions` becomes `typing-extensions`.
pub(super) fn normalized_name(name: &str) -> String {
    name.to_lowercase().replace(['_', '.'], "-")
}

/// Returns `true` if the project itself is installed, and not only its dependencies.
pub(super) fn is_installable_package(directory: &Path, pyproject: &Value) -> bool {
    let explicit_setting =
        ["tool.uv.package", "tool.poetry.package-mode"].iter().find_map(|key| get(pyproject, key)?.as_bool());
    // A `setup.py` that uses neither setuptools nor distutils may be an unrelated script, such as one that downloads
    // data.
    let setup_script = fs::read(directory.join("setup.py")).unwrap_or_default();
    let has_packaging_script =
        ["setuptools", "distutils"].iter().any(|name| String::from_utf8_lossy(&setup_script).contains(name));
    explicit_setting.unwrap_or(pyproject.get("build-system").is_some() || has_packaging_script)
}

/// Returns the dependency groups that `uv run` installs.
pub(super) fn default_groups(pyproject: &Value) -> Vec<&str> {
    let groups = pyproject.get("dependency-groups").and_then(Value::as_table).into_iter().flat_map(Table::keys);
    let groups = groups.map(String::as_str).chain(get(pyproject, "tool.uv.dev-dependencies").map(|_| "dev"));
    match get(pyproject, "tool.uv.default-groups") {
        Some(Value::Array(names)) => names.iter().filter_map(Value::as_str).collect(),
        // The only other valid value is "all".
        Some(_) => groups.collect(),
        None => groups.filter(|name| *name == "dev").collect(),
    }
}

/// A uv workspace, with paths relative to the project.
///
/// For a project in the workspace's `packages/app`, `root` is `../../`, and `members` includes `../../packages/app`.
#[derive(Default)]
pub(super) struct UvWorkspace {
    pub(super) root: PathBuf,
    pub(super) members: Vec<PathBuf>,
}

/// Finds the workspace that has the project in `directory` as its root or as a member.
pub(super) fn find_workspace(directory: &Path) -> Option<UvWorkspace> {
    directory.ancestors().enumerate().find_map(|(depth, ancestor)| {
        let pyproject = read_toml(&ancestor.join(PYPROJECT_TOML)).ok()?;
        let workspace = get(&pyproject, "tool.uv.workspace")?;
        let patterns = |key| {
            get_array(workspace, key)
                .iter()
                .filter_map(|pattern| Some(pattern.as_str()?.trim_start_matches("./").trim_end_matches('/')))
        };
        let project_path = directory.strip_prefix(ancestor).ok()?.to_str()?;
        let matches_any = |key| patterns(key).any(|pattern| glob_match(pattern, project_path));
        let is_in_workspace = depth == 0 || (matches_any("members") && !matches_any("exclude"));
        if !is_in_workspace {
            return None;
        }

        let root = PathBuf::from("../".repeat(depth));
        let members =
            patterns("members").flat_map(|pattern| expand_dir_glob(ancestor, pattern)).map(|member| root.join(member));
        Some(UvWorkspace { members: members.collect(), root })
    })
}

/// Returns the directories under `root` that match `pattern`, as relative paths. For example, `packages/*` yields
/// `packages/app` and `packages/lib`.
fn expand_dir_glob(root: &Path, pattern: &str) -> Vec<PathBuf> {
    pattern.split('/').fold(vec![PathBuf::new()], |parents, component| {
        let children = parents.iter().flat_map(|parent| {
            let names = fs::read_dir(root.join(parent)).into_iter().flatten().flatten().map(|entry| entry.file_name());
            names.filter(|name| glob_match(component, &*name.to_string_lossy())).map(|name| parent.join(name))
        });
        children.filter(|child| root.join(child).is_dir()).collect()
    })
}
