//! Resolves a project's dependencies with uv. The versions are those that uv would choose for a local run, even if some
//! of them have no wheel for the hosts.

use std::io;
use std::path::{Path, PathBuf};

use fs_err as fs;
use titan_config::Error;
use titan_fs::write_private_file;
use toml::{Table, Value};

use super::BuildContext;
use super::dependencies::UV_LOCK;
use super::foreign_lock::ForeignLock;
use super::pylock::selected_package_dirs;
use super::pyproject::{default_groups, get, get_str, normalized_name};
use super::uv::UvCommand;

/// The requirement lines for the project's own package, as an editable and as a regular install.
const EDITABLE_REQUIREMENT: &str = "-e .";
const NON_EDITABLE_REQUIREMENT: &str = ".";

/// The resolved dependencies.
pub(super) struct Resolution {
    /// The content of a `pylock.toml` that lists all packages except those in `local_package_dirs`.
    pub(super) pylock: String,
    /// Whether `pylock` refers to files that exist only on this machine, such as a wheel on disk.
    pub(super) refers_to_local_files: bool,
    /// The canonical paths of the packages that are directories on this machine.
    pub(super) local_package_dirs: Vec<PathBuf>,
    /// The name and version of each package in `pylock`.
    package_versions: Vec<(String, String)>,
}

/// Resolves the dependencies, and warns about versions that differ from those in the project's own environment.
pub(super) async fn resolve(context: &BuildContext<'_>) -> Result<Resolution, Error> {
    let resolution = resolve_with_fallbacks(context).await?;
    if let Some((venv_name, venv_package_versions)) = &context.dependencies.local_venv_name_and_packages {
        let mismatches = resolution.package_versions.iter().filter_map(|(name, version)| {
            venv_package_versions
                .get(name)
                .filter(|venv_version| *venv_version != version)
                .map(|venv_version| format!("{name} {version} instead of {venv_version}"))
        });
        let mismatches: Vec<String> = mismatches.collect();
        if !mismatches.is_empty() {
            (context.warn)(&format!("tasks get other versions than those in {venv_name}: {}", mismatches.join(", ")));
        }
    }
    Ok(resolution)
}

async fn resolve_with_fallbacks(context: &BuildContext<'_>) -> Result<Resolution, Error> {
    let dependencies = context.dependencies;
    if let Some(Value::Table(pylock)) = &dependencies.pylock {
        return resolution_from_pylock(context, pylock.clone()).await;
    }
    let command = resolve_all_command(context, EDITABLE_REQUIREMENT)?;
    if dependencies.uv_input_files == [UV_LOCK] {
        return parse_resolution(context, &command.run().await?).await;
    }
    // A build backend may read the requirements from other files, and uv's cache misses changes to those. Try
    // `--refresh` first, which fails when offline.
    if dependencies.is_installable_package
        && get(&dependencies.pyproject, "project.dependencies").is_none()
        && let Ok(stdout) = command.clone().arg("--refresh").run_with_backend_fallback().await
    {
        return parse_resolution(context, &stdout).await;
    }
    let error = match command.clone().run_with_backend_fallback().await {
        Ok(stdout) => return parse_resolution(context, &stdout).await,
        Err(error) => error,
    };
    // pip installs versions that conflict, whereas uv refuses them.
    if dependencies.may_override_requirements
        && let Ok(stdout) = command.arg("--overrides").arg(dependencies.main_file_name()).run().await
    {
        (context.warn)(&format!("the versions in {} conflict; using them anyway", dependencies.main_file_name()));
        return parse_resolution(context, &stdout).await;
    }
    // Build backends need not implement the `build_editable` hook.
    if error.problem.contains("build_editable")
        && let Ok(stdout) = resolve_all_command(context, NON_EDITABLE_REQUIREMENT)?.run_with_backend_fallback().await
    {
        return parse_resolution(context, &stdout).await;
    }
    // Fall back to only the requirements in `pyproject.toml` and `requirements.txt`, if there are any, so that a stale
    // Poetry or Pipenv lock file or a broken `setup.py` is not fatal. Do not fall back after a network error, because
    // hosts would cache the incomplete environment.
    let foreign_lock_hint = dependencies.foreign_lock.as_ref().map(ForeignLock::resolution_failure_hint);
    if !dependencies.uv_input_files.is_empty()
        && !error.problem.contains("Failed to fetch")
        && let Ok(stdout) = resolve_input_files_command(context)?.run_with_backend_fallback().await
    {
        let file_names = dependencies.uv_input_files.join(" and ");
        let hint = foreign_lock_hint.map(|hint| format!("; {hint}")).unwrap_or_default();
        (context.warn)(&format!("using only the requirements in {file_names}, because {}{hint}", error.problem));
        return parse_resolution(context, &stdout).await;
    }
    let combined_files_hint =
        (dependencies.uv_input_files.len() > 1 && error.problem.contains("No solution")).then(|| {
            format!(
                "Titan combines {}; to use only the first, as 'uv run' does, run 'uv lock'",
                dependencies.format_file_names()
            )
        });
    let hint = error.remedy.clone().or(foreign_lock_hint).or(combined_files_hint);
    Err(error.with_optional_hint(hint))
}

/// Finds the packages that are directories on this machine, without using the network. Returns `None` if uv cannot
/// resolve the dependencies from its cache.
pub(super) async fn find_local_package_dirs_offline(context: &BuildContext<'_>) -> Option<Vec<PathBuf>> {
    let stdout = resolve_all_command(context, EDITABLE_REQUIREMENT).ok()?.arg("--offline").run().await.ok()?;
    Some(parse_resolution(context, &stdout).await.ok()?.local_package_dirs)
}

/// Returns the command that resolves only the *input files*, which uv reads directly: `pyproject.toml` and
/// `requirements.txt`.
fn resolve_input_files_command<'a>(context: &'a BuildContext<'_>) -> Result<UvCommand<'a>, Error> {
    let mut command =
        context.uv(&["pip", "compile", "--format", "pylock.toml", "--no-header"]).target_python(&context.target);
    if let Some((_, versions)) = &context.dependencies.local_venv_name_and_packages {
        // Seed the output file with the locally installed versions, which uv keeps wherever the requirements allow.
        let packages =
            versions.iter().map(|(name, version)| format!("{{ name = '{name}', version = '{version}' }},\n"));
        let pylock =
            format!("lock-version = '1.0'\ncreated-by = 'titan'\npackages = [{}]", packages.collect::<String>());
        let output_file = relative_path_base_dir(context)?.join("pylock.installed.toml");
        write_private_file(&output_file, pylock.as_bytes())?;
        command = command.arg("--output-file").arg(output_file);
    }
    Ok(context.dependencies.uv_input_files.iter().fold(command, UvCommand::arg))
}

/// Returns the command that resolves everything: the input files, the project's own package, its default dependency
/// groups and its lock file.
///
/// `project_requirement` is the requirement line for the project's own package.
fn resolve_all_command<'a>(context: &'a BuildContext<'_>, project_requirement: &str) -> Result<UvCommand<'a>, Error> {
    let dependencies = context.dependencies;
    if dependencies.uv_input_files == [UV_LOCK] {
        let export = context.uv(&["export", "--locked", "--format", "pylock.toml", "--no-header"]);
        return Ok(export.local_python(dependencies.python_request()));
    }
    let foreign_lock = dependencies.foreign_lock.as_ref();
    let mut requirement_lines = foreign_lock.map(|foreign_lock| foreign_lock.requirements.clone()).unwrap_or_default();
    requirement_lines.extend(dependencies.is_installable_package.then(|| project_requirement.to_owned()));
    requirement_lines.push("-c constraints.in".to_owned());
    let [requirements_path, constraints_path] =
        ["requirements.in", "constraints.in"].map(|name| context.scratch_dir.join(name));
    write_private_file(&requirements_path, requirement_lines.join("\n").as_bytes())?;
    write_private_file(
        &constraints_path,
        foreign_lock.map(|foreign_lock| foreign_lock.constraints.join("\n")).unwrap_or_default().as_bytes(),
    )?;
    let mut command = resolve_input_files_command(context)?.arg(requirements_path);
    if let Some(foreign_lock) = foreign_lock.filter(|foreign_lock| !foreign_lock.overrides.is_empty()) {
        let overrides_path = context.scratch_dir.join("overrides.in");
        write_private_file(&overrides_path, foreign_lock.overrides.join("\n").as_bytes())?;
        command = command.arg("--overrides").arg(overrides_path);
    }
    Ok(default_groups(&dependencies.pyproject)
        .iter()
        .fold(command, |command, group| command.arg(format!("--group={group}"))))
}

/// Returns the directory that the paths in uv's output are relative to.
///
/// If [`resolve_input_files_command`] passes `--output-file`, this is the scratch directory, which contains that file.
/// Otherwise, it is uv's working directory.
fn relative_path_base_dir(context: &BuildContext<'_>) -> io::Result<PathBuf> {
    let dependencies = context.dependencies;
    fs::canonicalize(if dependencies.local_venv_name_and_packages.is_some() {
        &context.scratch_dir
    } else {
        &dependencies.dependency_dir
    })
}

async fn parse_resolution(context: &BuildContext<'_>, stdout: &str) -> Result<Resolution, Error> {
    let parse_error =
        |error: toml::de::Error| Error::local(format!("cannot parse the output of uv: {}", error.message()));
    resolution_from_pylock(context, stdout.parse().map_err(parse_error)?).await
}

async fn resolution_from_pylock(context: &BuildContext<'_>, mut pylock: Table) -> Result<Resolution, Error> {
    let dependencies = context.dependencies;
    let base_dir = &relative_path_base_dir(context)?;
    // uv checks this requirement against the local interpreter, even if it installs for a host with another version.
    if pylock.get("requires-python").and_then(Value::as_str).is_some_and(|versions| context.target.satisfies(versions))
    {
        pylock.remove("requires-python");
    }
    let mut local_package_dirs = Vec::new();
    if dependencies.is_installable_package {
        local_package_dirs.push(dependencies.dependency_dir.clone());
    }
    for path in selected_package_dirs(context, &pylock).await? {
        local_package_dirs.push(fs::canonicalize(base_dir.join(path))?);
    }
    let mut refers_to_local_files = false;
    if let Some(packages) = pylock.entry("packages").or_insert(Value::Array(Vec::new())).as_array_mut() {
        // Drop the local packages. Also drop a package with the project's own name, which appears if a dependency
        // requires a published release of the project.
        let project_name =
            if dependencies.is_installable_package { get_str(&dependencies.pyproject, "project.name") } else { None };
        let project_name = project_name.map(normalized_name);
        packages.retain(|package| {
            package.get("directory").is_none() && get_str(package, "name") != project_name.as_deref()
        });
        for package in packages.iter_mut() {
            refers_to_local_files |= make_paths_absolute(package, base_dir);
        }
    }
    local_package_dirs.sort();
    local_package_dirs.dedup();
    let packages = pylock["packages"].as_array().into_iter().flatten();
    let versions = packages
        .filter_map(|package| Some((get_str(package, "name")?.to_owned(), get_str(package, "version")?.to_owned())));
    Ok(Resolution {
        pylock: pylock.to_string(),
        refers_to_local_files,
        local_package_dirs,
        package_versions: versions.collect(),
    })
}

/// Makes each `path` entry within `value` absolute. Returns `true` if `value` refers to a local file.
///
/// For example, if `base_dir` is `/home/me/app`, `wheels/a.whl` becomes `/home/me/app/wheels/a.whl`.
fn make_paths_absolute(value: &mut Value, base_dir: &Path) -> bool {
    let rewrite_entry = |key: &str, value: &mut Value| match (key, value) {
        ("path", Value::String(path)) => {
            *path = base_dir.join(&path).to_string_lossy().into_owned();
            true
        }
        ("url", Value::String(url)) => url.starts_with("file:"),
        (_, value) => make_paths_absolute(value, base_dir),
    };
    match value {
        Value::Table(table) => table
            .iter_mut()
            .fold(false, |refers_to_local_files, (key, value)| rewrite_entry(key, value) | refers_to_local_files),
        Value::Array(values) => values
            .iter_mut()
            .fold(false, |refers_to_local_files, value| rewrite_entry("", value) | refers_to_local_files),
        _ => false,
    }
}
