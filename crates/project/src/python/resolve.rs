//! Resolves a project's dependencies to the versions that uv chooses, whether or not they have wheels.

use std::path::{Path, PathBuf};
use std::{fs, io};

use titan_config::Error;
use titan_store::write_file;
use toml::{Table, Value};

use super::Context;
use super::dependencies::LOCK;
use super::foreign_lock::ForeignLock;
use super::pyproject::{default_groups, get, normalized_name, text};
use super::uv::Uv;

/// The requirements that name the project's own package.
const EDITABLE: &str = "-e .";
const NON_EDITABLE: &str = ".";

/// The resolved dependencies.
pub(super) struct Lock {
    /// A `pylock.toml` without the local packages.
    pub(super) text: String,
    /// Whether it names files that only this machine has.
    pub(super) has_local_files: bool,
    /// The canonical paths of the packages that are directories on this machine.
    pub(super) local_packages: Vec<PathBuf>,
    /// The name and version of each other package.
    versions: Vec<(String, String)>,
}

/// Also warns of versions that differ from those in the project's own environment.
pub(super) async fn resolve(context: &Context<'_>) -> Result<Lock, Error> {
    let lock = resolve_with_fallbacks(context).await?;
    if let Some((venv, installed)) = &context.dependencies.installed {
        let different = lock.versions.iter().filter_map(|(name, version)| {
            installed
                .get(name)
                .filter(|local| *local != version)
                .map(|local| format!("{name} {version} instead of {local}"))
        });
        let different: Vec<String> = different.collect();
        if !different.is_empty() {
            (context.warn)(&format!("tasks get other versions than those in {venv}: {}", different.join(", ")));
        }
    }
    Ok(lock)
}

async fn resolve_with_fallbacks(context: &Context<'_>) -> Result<Lock, Error> {
    let dependencies = context.dependencies;
    let command = complete_command(context, EDITABLE)?;
    if dependencies.files == [LOCK] {
        return parse(context, &command.run().await?);
    }
    // uv's cache misses changes to the files from which a backend reads the requirements. A refresh is refused offline.
    if dependencies.is_package
        && get(&dependencies.project, "project.dependencies").is_none()
        && let Ok(resolved) = command.clone().arg("--refresh").run_with_backends().await
    {
        return parse(context, &resolved);
    }
    let error = match command.run_with_backends().await {
        Ok(resolved) => return parse(context, &resolved),
        Err(error) => error,
    };
    // This hook is optional for a build backend.
    if error.problem.contains("build_editable")
        && let Ok(resolved) = complete_command(context, NON_EDITABLE)?.run_with_backends().await
    {
        return parse(context, &resolved);
    }
    // A stale lock file or a broken setup.py does not stop a project that also lists its requirements. A network error does,
    // because hosts would cache the incomplete environment.
    let hint = dependencies.foreign_lock.as_ref().map(ForeignLock::update_hint);
    if !dependencies.files.is_empty()
        && !error.problem.contains("Failed to fetch")
        && let Ok(resolved) = compile_command(context)?.run_with_backends().await
    {
        let files = dependencies.files.join(" and ");
        let hint = hint.map(|hint| format!("; {hint}")).unwrap_or_default();
        (context.warn)(&format!("using only the requirements in {files}, because {}{hint}", error.problem));
        return parse(context, &resolved);
    }
    let combined = (dependencies.files.len() > 1 && error.problem.contains("No solution")).then(|| {
        format!("--venv combines {}; to use only the first, as 'uv run' does, run 'uv lock'", dependencies.file_names())
    });
    Err(Error { remedy: error.remedy.or(hint).or(combined), ..error })
}

/// Finds the local packages without the network, if uv's cache allows that.
pub(super) async fn cached_local_packages(context: &Context<'_>) -> Option<Vec<PathBuf>> {
    let resolved = complete_command(context, EDITABLE).ok()?.arg("--offline").run().await.ok()?;
    Some(parse(context, &resolved).ok()?.local_packages)
}

fn compile_command<'a>(context: &'a Context<'_>) -> Result<Uv<'a>, Error> {
    let mut compile = context.uv(&["pip", "compile", "--format", "pylock.toml", "--no-header"]).target(&context.target);
    if let Some((_, versions)) = &context.dependencies.installed {
        // uv keeps the versions in an existing output file wherever the requirements allow that.
        let packages =
            versions.iter().map(|(name, version)| format!("{{ name = '{name}', version = '{version}' }},\n"));
        let lock = format!("lock-version = '1.0'\ncreated-by = 'titan'\npackages = [{}]", packages.collect::<String>());
        let output = lock_directory(context)?.join("pylock.installed.toml");
        write_file(&output, lock.as_bytes())?;
        compile = compile.arg("--output-file").arg(output);
    }
    Ok(context.dependencies.files.iter().fold(compile, Uv::arg))
}

/// Returns the command that also covers the project's own package, its default groups and its lock file.
fn complete_command<'a>(context: &'a Context<'_>, own_package: &str) -> Result<Uv<'a>, Error> {
    let dependencies = context.dependencies;
    if dependencies.files == [LOCK] {
        let export = context.uv(&["export", "--locked", "--format", "pylock.toml", "--no-header"]);
        return Ok(export.python(dependencies.python_request()));
    }
    let lock = dependencies.foreign_lock.as_ref();
    let mut lines = lock.map(|lock| lock.requirements.clone()).unwrap_or_default();
    lines.extend(dependencies.is_package.then(|| own_package.to_owned()));
    lines.push("-c constraints.in".to_owned());
    let [requirements, constraints] = ["requirements.in", "constraints.in"].map(|name| context.scratch.join(name));
    write_file(&requirements, lines.join("\n").as_bytes())?;
    write_file(&constraints, lock.map(|lock| lock.constraints.join("\n")).unwrap_or_default().as_bytes())?;
    let mut compile = compile_command(context)?.arg(requirements);
    if let Some(lock) = lock.filter(|lock| !lock.overrides.is_empty()) {
        let overrides = context.scratch.join("overrides.in");
        write_file(&overrides, lock.overrides.join("\n").as_bytes())?;
        compile = compile.arg("--overrides").arg(overrides);
    }
    Ok(default_groups(&dependencies.project).iter().fold(compile, |uv, group| uv.arg(format!("--group={group}"))))
}

/// Returns the directory that the paths in uv's output are relative to: that of its output file, if it has one.
fn lock_directory(context: &Context<'_>) -> io::Result<PathBuf> {
    let dependencies = context.dependencies;
    fs::canonicalize(if dependencies.installed.is_some() { &context.scratch } else { &dependencies.directory })
}

fn parse(context: &Context<'_>, resolved: &str) -> Result<Lock, Error> {
    let dependencies = context.dependencies;
    let directory = &lock_directory(context)?;
    let mut lock: Table =
        resolved.parse().map_err(|error| Error::local(format!("cannot parse the output of uv: {error}")))?;
    let mut local_packages: Vec<_> =
        dependencies.is_package.then(|| dependencies.directory.clone()).into_iter().collect();
    let mut has_local_files = false;
    if let Some(packages) = lock.entry("packages").or_insert(Value::Array(Vec::new())).as_array_mut() {
        for path in packages.iter().filter_map(|package| text(package, "directory.path")) {
            local_packages.push(fs::canonicalize(directory.join(path))?);
        }
        // A dependency may require a published release of the project.
        let own_name = text(&dependencies.project, "project.name").filter(|_| dependencies.is_package);
        let own_name = own_name.map(normalized_name);
        packages.retain(|package| package.get("directory").is_none() && text(package, "name") != own_name.as_deref());
        packages.iter_mut().for_each(|package| has_local_files |= make_paths_absolute(package, directory));
    }
    titan_collections::sort(&mut local_packages);
    local_packages.dedup();
    let versions = lock["packages"].as_array().into_iter().flatten();
    let versions = versions.filter_map(|it| Some((text(it, "name")?.to_owned(), text(it, "version")?.to_owned())));
    Ok(Lock { text: lock.to_string(), has_local_files, local_packages, versions: versions.collect() })
}

/// Rewrites each `path` below a value. Returns true if the value refers to a local file.
fn make_paths_absolute(value: &mut Value, root: &Path) -> bool {
    let rewrite = |key: &str, value: &mut Value| match (key, value) {
        ("path", Value::String(path)) => {
            *path = root.join(&path).to_string_lossy().into_owned();
            true
        }
        ("url", Value::String(url)) => url.starts_with("file:"),
        (_, value) => make_paths_absolute(value, root),
    };
    match value {
        Value::Table(table) => table.iter_mut().fold(false, |found, (key, value)| rewrite(key, value) | found),
        Value::Array(values) => values.iter_mut().fold(false, |found, value| rewrite("", value) | found),
        _ => false,
    }
}
