//! Translates the lock files of Poetry and Pipenv, which uv does not read, into the syntax of `requirements.txt`.

use std::fs;
use std::path::Path;

use titan_config::Error;
use titan_config::text::printable;

use super::pyproject::{items, read_toml, text};

pub(super) const POETRY: &str = "poetry.lock";
pub(super) const PIPENV: &str = "Pipfile.lock";

/// What a lock file adds to the resolution.
#[derive(Debug, Default)]
pub(super) struct ForeignLock {
    pub(super) file: &'static str,
    pub(super) requirements: Vec<String>,
    pub(super) constraints: Vec<String>,
    /// What could not be translated.
    skipped: Vec<String>,
}

impl ForeignLock {
    pub(super) fn read(directory: &Path) -> Option<Self> {
        let file = [POETRY, PIPENV].into_iter().find(|file| directory.join(file).is_file())?;
        let (mut lock, path) = (Self { file, ..Self::default() }, directory.join(file));
        let read = if file == POETRY { lock.read_poetry(&path) } else { lock.read_pipenv(&path) };
        lock.skipped.extend(read.err().map(|error| format!("any package ({})", error.problem)));
        lock.skipped.dedup();
        Some(lock)
    }

    pub(super) fn export_hint(&self) -> &'static str {
        match self.file {
            POETRY => "export it with 'uv tool run --with poetry-plugin-export poetry export -o requirements.txt'",
            _ => "export it with 'pipenv requirements > requirements.txt'",
        }
    }

    pub(super) fn warning(&self) -> Option<String> {
        let (file, skipped) = (self.file, printable(&self.skipped.join(", ")));
        (!skipped.is_empty()).then(|| format!("cannot use {file} for {skipped}; {}", self.export_hint()))
    }

    /// The file also lists the packages of extras and of other platforms, so its versions are only constraints.
    fn read_poetry(&mut self, path: &Path) -> Result<(), Error> {
        let lock = read_toml(path)?;
        let packages = items(&lock, "package");
        for package in packages {
            let Some((name, version)) = text(package, "name").zip(text(package, "version")) else { continue };
            let is_unique = packages.iter().filter(|other| text(other, "name") == Some(name)).count() == 1;
            match (text(package, "source.type"), text(package, "markers").or_else(|| text(package, "markers.main"))) {
                (Some("directory" | "file" | "url"), _) => {}
                (None, _) if is_unique => self.constraints.push(format!("{name}=={version}")),
                (None, Some(markers)) => self.constraints.push(format!("{name}=={version} ; {markers}")),
                _ => self.skipped.push(name.to_owned()),
            }
        }
        Ok(())
    }

    fn read_pipenv(&mut self, path: &Path) -> Result<(), Error> {
        let lock: serde_json::Value = serde_json::from_slice(&fs::read(path)?).map_err(Error::asked)?;
        for (name, package) in lock["default"].as_object().into_iter().flatten() {
            let field = |key: &str| package[key].as_str();
            let requirement = match (field("git").zip(field("ref")), field("path").or(field("file")), field("version"))
            {
                (Some((url, commit)), ..) => {
                    let inner = field("subdirectory").map(|path| format!("#subdirectory={path}")).unwrap_or_default();
                    format!("{name} @ git+{}@{commit}{inner}", url.trim_start_matches("git+"))
                }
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
        Ok(())
    }
}
