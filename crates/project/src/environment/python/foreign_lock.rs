//! Translates the lock files of Poetry and Pipenv, which uv does not read, into the syntax of `requirements.txt`.

use std::path::Path;

use fs_err as fs;
use pep440_rs::{Version, VersionSpecifiers};
use titan_config::Error;
use titan_config::text::printable;

use super::pyproject::{get_array, get_str, normalized_name, read_toml};

pub(super) const POETRY_LOCK: &str = "poetry.lock";
pub(super) const PIPFILE_LOCK: &str = "Pipfile.lock";

/// The requirements and constraints from a Poetry or Pipenv lock file.
#[derive(Debug, Default)]
pub(super) struct ForeignLock {
    pub(super) file_name: &'static str,
    /// The packages to install.
    pub(super) requirements: Vec<String>,
    /// Version pins that apply only to packages that are required elsewhere.
    pub(super) constraints: Vec<String>,
    /// Requirements that pin git packages to their locked commits, overriding any branch that the project specifies.
    pub(super) overrides: Vec<String>,
    /// The locked packages that could not be expressed as a requirement or constraint.
    untranslated_packages: Vec<String>,
    /// The packages that the `Pipfile` requires, but that the lock file omits or pins to an incompatible version.
    outdated_packages: Vec<String>,
}

impl ForeignLock {
    pub(super) fn read(directory: &Path) -> Option<Self> {
        let file_name =
            [POETRY_LOCK, PIPFILE_LOCK].into_iter().find(|file_name| directory.join(file_name).is_file())?;
        let mut lock = Self { file_name, ..Self::default() };
        let path = directory.join(file_name);
        let result = if file_name == POETRY_LOCK { lock.read_poetry(&path) } else { lock.read_pipenv(&path) };
        // If the file is unreadable, the warning reads "cannot use FILE for any package (REASON)".
        lock.untranslated_packages.extend(result.err().map(|error| format!("any package ({})", error.problem)));
        lock.untranslated_packages.dedup();
        Some(lock)
    }

    /// Returns the hint for a project that has this lock file, but no dependency file that uv can read.
    pub(super) fn missing_dependency_file_hint(&self) -> String {
        format!("to use {}, {}", self.file_name, self.export_instruction())
    }

    /// Returns the hint for requirements that cannot be resolved.
    pub(super) fn resolution_failure_hint(&self) -> String {
        let tool = if self.file_name == POETRY_LOCK { "poetry" } else { "pipenv" };
        format!("if {} is outdated, run '{tool} lock'; otherwise {}", self.file_name, self.export_instruction())
    }

    fn export_instruction(&self) -> &'static str {
        match self.file_name {
            POETRY_LOCK => "export it with 'uv tool run --with poetry-plugin-export poetry export -o requirements.txt'",
            _ => "export it with 'pipenv requirements > requirements.txt'",
        }
    }

    /// Returns a warning if the lock file is outdated, or if some of its packages could not be translated.
    pub(super) fn warning(&self) -> Option<String> {
        let file_name = self.file_name;
        let untranslated_names = printable(&self.untranslated_packages.join(", "));
        if !self.outdated_packages.is_empty() {
            let outdated_names = printable(&self.outdated_packages.join(", "));
            return Some(format!(
                "using {file_name}, which does not match the Pipfile for {outdated_names}; run 'pipenv lock'"
            ));
        }
        if untranslated_names.is_empty() {
            return None;
        }
        Some(format!("cannot use {file_name} for {untranslated_names}; {}", self.export_instruction()))
    }

    /// Reads `poetry.lock`. Its versions become constraints rather than requirements, because it also lists the
    /// packages of extras and of other platforms.
    fn read_poetry(&mut self, path: &Path) -> Result<(), Error> {
        let lock = read_toml(path)?;
        let packages = get_array(&lock, "package");
        for package in packages {
            let Some((name, version)) = get_str(package, "name").zip(get_str(package, "version")) else { continue };
            let is_listed_once = packages.iter().filter(|other| get_str(other, "name") == Some(name)).count() == 1;
            let pinned_git_requirement = poetry_git_requirement(name, package);
            match (
                get_str(package, "source.type"),
                get_str(package, "markers").or_else(|| get_str(package, "markers.main")),
            ) {
                (Some("directory" | "file" | "url"), _) => {}
                (None, _) if is_listed_once => self.constraints.push(format!("{name}=={version}")),
                (None, Some(markers)) => self.constraints.push(format!("{name}=={version} ; {markers}")),
                (Some("git"), _) if is_listed_once && pinned_git_requirement.is_some() => {
                    self.overrides.extend(pinned_git_requirement);
                }
                _ => self.untranslated_packages.push(name.to_owned()),
            }
        }
        Ok(())
    }

    fn read_pipenv(&mut self, path: &Path) -> Result<(), Error> {
        let lock: serde_json::Value = serde_json::from_slice(&fs::read(path)?).map_err(Error::usage)?;
        for (name, package) in lock["default"].as_object().into_iter().flatten() {
            let field = |key: &str| package[key].as_str();
            let requirement = match (field("git").zip(field("ref")), field("path").or(field("file")), field("version"))
            {
                (Some((url, commit)), ..) => git_requirement(name, url, commit, field("subdirectory")),
                (_, Some(location), _) => format!("{name} @ {location}"),
                (.., Some(version)) if field("index").is_none_or(|index| index == "pypi") => format!("{name}{version}"),
                _ => {
                    self.untranslated_packages.push(name.clone());
                    continue;
                }
            };
            let markers = field("markers").map(|markers| format!(" ; {markers}")).unwrap_or_default();
            self.requirements.push(requirement + &markers);
        }
        // `Pipfile.lock` without its extension is the `Pipfile`.
        let pipfile = read_toml(&path.with_extension(""));
        self.outdated_packages = pipfile.map(|pipfile| find_outdated_packages(&pipfile, &lock)).unwrap_or_default();
        Ok(())
    }
}

/// Formats a requirement such as `lib @ git+https://example.com/lib@4f2a9c1#subdirectory=python`.
fn git_requirement(name: &str, url: &str, commit: &str, subdirectory: Option<&str>) -> String {
    let fragment = subdirectory.map(|path| format!("#subdirectory={path}")).unwrap_or_default();
    format!("{name} @ git+{}@{commit}{fragment}", url.trim_start_matches("git+"))
}

/// Returns the requirement for a git package in `poetry.lock`. Returns `None` for the short URL form `user@host:path`,
/// which uv does not accept.
fn poetry_git_requirement(name: &str, package: &toml::Value) -> Option<String> {
    // Poetry writes the host name `None` into the URL of a local repository.
    let url = get_str(package, "source.url").filter(|url| url.contains("://"))?.replace("file://None/", "file:///");
    Some(git_requirement(
        name,
        &url,
        get_str(package, "source.resolved_reference")?,
        get_str(package, "source.subdirectory"),
    ))
}

fn find_outdated_packages(pipfile: &toml::Value, lock: &serde_json::Value) -> Vec<String> {
    let is_outdated = |(name, requirement): &(&String, &toml::Value)| {
        let mut packages = lock["default"].as_object().into_iter().flatten();
        let Some((_, locked_package)) =
            packages.find(|(locked_name, _)| normalized_name(locked_name) == normalized_name(name))
        else {
            // A package that is missing from the lock file is outdated, unless it has an environment marker, because
            // Pipenv omits packages for other platforms. A marker is an additional key in the requirement's table, such
            // as `sys_platform`.
            return requirement
                .as_table()
                .is_none_or(|table| table.keys().all(|key| ["version", "extras"].contains(&&**key)));
        };
        let allowed_versions = requirement
            .as_str()
            .or_else(|| get_str(requirement, "version"))
            .and_then(|version| version.parse::<VersionSpecifiers>().ok());
        let locked_version = locked_package["version"]
            .as_str()
            .and_then(|locked_version| locked_version.trim_start_matches('=').parse::<Version>().ok());
        allowed_versions
            .zip(locked_version)
            .is_some_and(|(allowed_versions, locked_version)| !allowed_versions.contains(&locked_version))
    };
    let requirements = pipfile.get("packages").and_then(toml::Value::as_table).into_iter().flatten();
    requirements.filter(is_outdated).map(|(name, _)| name.clone()).collect()
}
