//! Translates the lock files of Poetry and Pipenv, which uv does not read, into the syntax of `requirements.txt`.

use std::fs;
use std::path::Path;

use pep440_rs::{Version, VersionSpecifiers};
use titan_config::Error;
use titan_config::text::printable;

use super::pyproject::{items, normalized_name, read_toml, text};

pub(super) const POETRY: &str = "poetry.lock";
pub(super) const PIPENV: &str = "Pipfile.lock";

/// What a lock file adds to the resolution.
#[derive(Debug, Default)]
pub(super) struct ForeignLock {
    pub(super) file: &'static str,
    pub(super) requirements: Vec<String>,
    pub(super) constraints: Vec<String>,
    /// Locked git commits. They replace the branches that the project names.
    pub(super) overrides: Vec<String>,
    /// What could not be translated.
    skipped: Vec<String>,
    /// The packages that the `Pipfile` asks for and the lock file lacks, or has in another version.
    outdated: Vec<String>,
}

impl ForeignLock {
    pub(super) fn read(directory: &Path) -> Option<Self> {
        let file = [POETRY, PIPENV].into_iter().find(|file| directory.join(file).is_file())?;
        let mut lock = Self { file, ..Self::default() };
        let path = directory.join(file);
        let read = if file == POETRY { lock.read_poetry(&path) } else { lock.read_pipenv(&path) };
        lock.skipped.extend(read.err().map(|error| format!("any package ({})", error.problem)));
        lock.skipped.dedup();
        Some(lock)
    }

    pub(super) fn hint(&self) -> String {
        format!("to use {}, {}", self.file, self.export_hint())
    }

    /// Returns the hint for requirements that cannot be resolved.
    pub(super) fn update_hint(&self) -> String {
        let tool = if self.file == POETRY { "poetry" } else { "pipenv" };
        format!("if {} is outdated, run '{tool} lock'; otherwise {}", self.file, self.export_hint())
    }

    fn export_hint(&self) -> &'static str {
        match self.file {
            POETRY => "export it with 'uv tool run --with poetry-plugin-export poetry export -o requirements.txt'",
            _ => "export it with 'pipenv requirements > requirements.txt'",
        }
    }

    pub(super) fn warning(&self) -> Option<String> {
        let file = self.file;
        let skipped = printable(&self.skipped.join(", "));
        if !self.outdated.is_empty() {
            let names = printable(&self.outdated.join(", "));
            return Some(format!("using {file}, which does not match the Pipfile for {names}; run 'pipenv lock'"));
        }
        (!skipped.is_empty()).then(|| format!("cannot use {file} for {skipped}; {}", self.export_hint()))
    }

    /// The file also lists the packages of extras and of other platforms, so its versions are only constraints.
    fn read_poetry(&mut self, path: &Path) -> Result<(), Error> {
        let lock = read_toml(path)?;
        let packages = items(&lock, "package");
        for package in packages {
            let Some((name, version)) = text(package, "name").zip(text(package, "version")) else { continue };
            let is_unique = packages.iter().filter(|other| text(other, "name") == Some(name)).count() == 1;
            let commit = locked_commit(name, package);
            match (text(package, "source.type"), text(package, "markers").or_else(|| text(package, "markers.main"))) {
                (Some("directory" | "file" | "url"), _) => {}
                (None, _) if is_unique => self.constraints.push(format!("{name}=={version}")),
                (None, Some(markers)) => self.constraints.push(format!("{name}=={version} ; {markers}")),
                (Some("git"), _) if is_unique && commit.is_some() => self.overrides.extend(commit),
                _ => self.skipped.push(name.to_owned()),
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
                    self.skipped.push(name.clone());
                    continue;
                }
            };
            let markers = field("markers").map(|markers| format!(" ; {markers}")).unwrap_or_default();
            self.requirements.push(requirement + &markers);
        }
        let pipfile = read_toml(&path.with_extension(""));
        self.outdated = pipfile.map(|pipfile| outdated_packages(&pipfile, &lock)).unwrap_or_default();
        Ok(())
    }
}

fn git_requirement(name: &str, url: &str, commit: &str, subdirectory: Option<&str>) -> String {
    let inner = subdirectory.map(|path| format!("#subdirectory={path}")).unwrap_or_default();
    format!("{name} @ git+{}@{commit}{inner}", url.trim_start_matches("git+"))
}

/// Returns the requirement for a git package in `poetry.lock`. uv does not accept the short form `user@host:path`.
fn locked_commit(name: &str, package: &toml::Value) -> Option<String> {
    // Poetry writes this host name into the URL of a local repository.
    let url = text(package, "source.url").filter(|url| url.contains("://"))?.replace("file://None/", "file:///");
    Some(git_requirement(name, &url, text(package, "source.resolved_reference")?, text(package, "source.subdirectory")))
}

fn outdated_packages(pipfile: &toml::Value, lock: &serde_json::Value) -> Vec<String> {
    let is_outdated = |(name, wanted): &(&String, &toml::Value)| {
        let mut packages = lock["default"].as_object().into_iter().flatten();
        let Some((_, locked)) = packages.find(|(other, _)| normalized_name(other) == normalized_name(name)) else {
            // Pipenv leaves out the packages of other platforms, whose markers are keys of the table.
            return wanted.as_table().is_none_or(|it| it.keys().all(|key| ["version", "extras"].contains(&&**key)));
        };
        let allowed =
            wanted.as_str().or_else(|| text(wanted, "version")).and_then(|it| it.parse::<VersionSpecifiers>().ok());
        let version = locked["version"].as_str().and_then(|it| it.trim_start_matches('=').parse::<Version>().ok());
        allowed.zip(version).is_some_and(|(allowed, version)| !allowed.contains(&version))
    };
    let wanted = pipfile.get("packages").and_then(toml::Value::as_table).into_iter().flatten();
    wanted.filter(is_outdated).map(|(name, _)| name.clone()).collect()
}
