//! Finds a project's dependency files, and the Python version that they ask for.

use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use titan_collections::SortedMap;

use pep440_rs::{Version, VersionSpecifiers};
use sha2::{Digest, Sha256};
use titan_config::Error;
use titan_config::paths::named;
use titan_proto::files::BlobId;
use titan_proto::helper::Python;
use toml::Table;

pub(super) const LOCK: &str = "uv.lock";
pub(super) const PROJECT: &str = "pyproject.toml";
const REQUIREMENTS: &str = "requirements.txt";
const PINNED_VERSION: &str = ".python-version";
/// Maximum number of files that the key covers.
const MAX_FILES: usize = 1_000;

/// What a project's environment is built from.
#[derive(Debug)]
pub struct Dependencies {
    /// The hash of the dependency files, and of the files that they refer to.
    pub key: BlobId,
    pub(super) root: PathBuf,
    /// The files that uv resolves. There is at least one.
    pub(super) files: Vec<&'static str>,
    pub(super) requires_python: Option<VersionSpecifiers>,
    /// The leading numbers of the preferred Python version.
    pinned: Vec<u32>,
}

impl Dependencies {
    pub fn read(root: &Path) -> Result<Self, Error> {
        let project = read_project(root)?;
        let has = |name: &str| root.join(name).is_file();
        let files = match has(LOCK) && has(PROJECT) {
            true => vec![LOCK],
            false => [(PROJECT, project.contains_key("project")), (REQUIREMENTS, has(REQUIREMENTS))]
                .into_iter()
                .filter_map(|(name, is_used)| is_used.then_some(name))
                .collect(),
        };
        if files.is_empty() {
            let problem = format!(
                "cannot build a Python environment: found no {LOCK}, {REQUIREMENTS} or {PROJECT} with a [project] table"
            );
            let remedy =
                format!("export the dependencies to {REQUIREMENTS}, for example with 'pip freeze' or 'poetry export'");
            return Err(Error::asked(format!("{problem} in {}", root.display())).with_remedy(remedy));
        }
        let requires_python = project.get("project").and_then(|project| project.get("requires-python")?.as_str());
        let invalid = |error| {
            Error::asked(format!("{PROJECT}: invalid requires-python: {error}").lines().next().unwrap_or_default())
        };
        let pinned = fs::read_to_string(root.join(PINNED_VERSION)).unwrap_or_default();
        let numbers = pinned.split(|c: char| !c.is_ascii_digit()).filter_map(|number| number.parse().ok());
        let sources = project.get("tool").and_then(|tool| tool.get("uv")?.get("sources")?.as_table());
        let sources = sources.into_iter().flatten().filter_map(|(_, source)| source.get("path")?.as_str());
        let starts = files.iter().copied().chain([PROJECT, PINNED_VERSION, "uv.toml"]).chain(sources);
        Ok(Self {
            key: hash_files(root, starts.map(PathBuf::from).collect())?,
            root: root.to_owned(),
            files,
            requires_python: requires_python.map(str::parse).transpose().map_err(invalid)?,
            pinned: numbers.take(2).collect(),
        })
    }

    /// Returns the file to name in messages.
    pub fn main_file(&self) -> &'static str {
        self.files[self.files.len() - 1]
    }

    /// Chooses among a host's interpreters, which are in order of preference.
    pub(super) fn choose(&self, pythons: &[Python]) -> Result<Python, Error> {
        let is_allowed = |python: &&Python| {
            self.requires_python
                .as_ref()
                .is_none_or(|allowed| allowed.contains(&Version::new(python.version.map(u64::from))))
        };
        let chosen = pythons.iter().filter(is_allowed).min_by_key(|python| !python.version.starts_with(&self.pinned));
        chosen.cloned().ok_or_else(|| {
            let mut found: Vec<String> = pythons.iter().map(super::version).collect();
            found.sort();
            found.dedup();
            let problem = match &self.requires_python {
                Some(allowed) if !found.is_empty() => {
                    format!("{PROJECT} requires Python {allowed}, but the host has {}", found.join(", "))
                }
                _ => "the host has no python3".to_owned(),
            };
            Error::asked(problem).with_remedy(
                "install it there, for example with 'uv python install', or load it with the host's 'setup' key",
            )
        })
    }
}

/// Reads the `pyproject.toml` in a directory. Without one, the table is empty.
pub(super) fn read_project(directory: &Path) -> Result<Table, Error> {
    let path = directory.join(PROJECT);
    match fs::read_to_string(&path) {
        Ok(text) => text
            .parse()
            .map_err(|error: toml::de::Error| Error::asked(format!("{}: {}", path.display(), error.message()))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Table::new()),
        Err(error) => Err(Error::asked(named(&path, &error))),
    }
}

/// Hashes these paths and the local files that they refer to: included requirements, wheels, and the metadata of local packages.
fn hash_files(root: &Path, mut pending: Vec<PathBuf>) -> Result<BlobId, Error> {
    let mut hashes = SortedMap::new();
    while let Some(path) = pending.pop().filter(|_| hashes.len() < MAX_FILES) {
        let Ok(real) = fs::canonicalize(root.join(&path)) else { continue };
        if real.is_dir() {
            pending.extend([PROJECT, "setup.py", "setup.cfg"].map(|name| path.join(name)));
        } else if real.is_file() && !hashes.contains_key(&real) {
            let content = fs::read(&real).map_err(|error| Error::asked(named(&path, &error)))?;
            if path.extension().is_some_and(|extension| extension == "txt" || extension == "in") {
                // Without the zeros, the ASCII characters of UTF-16 are readable.
                let text = String::from_utf8_lossy(&content).replace(['\0', '\u{fffd}', '\u{feff}'], "");
                pending.extend(text.lines().filter_map(referenced_path).map(|name| path.with_file_name("").join(name)));
            }
            hashes
                .insert(real, Sha256::new().chain_update(path.as_os_str().as_bytes()).chain_update(content).finalize());
        }
    }
    let mut hashes: Vec<_> = hashes.into_values().collect();
    hashes.sort();
    Ok(BlobId(hashes.iter().fold(Sha256::new(), Digest::chain_update).finalize().into()))
}

/// Returns the path that a line of a requirements file may refer to.
fn referenced_path(line: &str) -> Option<&str> {
    let line = line.split('#').next()?.trim();
    let option = ["--requirement", "--constraint", "--editable", "-r", "-c", "-e"]
        .iter()
        .find_map(|option| line.strip_prefix(option));
    let path =
        option.map(|rest| rest.trim_start_matches([' ', '='])).or_else(|| line.contains(['/', '.']).then_some(line))?;
    path.split(['[', ';']).next().map(str::trim).filter(|path| !path.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn project(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for (name, text) in files {
            fs::create_dir_all(root.path().join(name).parent().unwrap()).unwrap();
            fs::write(root.path().join(name), text).unwrap();
        }
        root
    }

    #[test]
    fn the_key_covers_included_files_and_not_the_location() {
        let key = |included: &str| {
            let files = [
                (REQUIREMENTS, "-r more/base.txt # x\n"),
                ("more/base.txt", "-c../pins.txt\n-r base.txt"),
                ("pins.txt", included),
            ];
            Dependencies::read(project(&files).path()).unwrap().key
        };
        assert_eq!(key("six==1"), key("six==1"));
        assert_ne!(key("six==1"), key("six==2"));
    }

    #[test]
    fn a_pyproject_with_only_tool_settings_is_not_resolved() {
        let root = project(&[(PROJECT, "[tool.ruff]\n"), (REQUIREMENTS, "six")]);
        assert_eq!(Dependencies::read(root.path()).unwrap().files, [REQUIREMENTS]);
        let error = Dependencies::read(project(&[(PROJECT, "[tool.ruff]\n")]).path()).unwrap_err();
        assert!(error.problem.contains("found no uv.lock"), "{error}");
    }

    #[test]
    fn the_interpreter_meets_the_requirement_and_the_pinned_version_is_preferred() {
        let python = |minor| Python {
            executable: String::new(),
            version: [3, minor, 1],
            machine: String::new(),
            glibc_minor: None,
        };
        let root = project(&[(PROJECT, "[project]\nrequires-python = '>=3.10,!=3.13.*'"), (PINNED_VERSION, "3.11\n")]);
        let dependencies = Dependencies::read(root.path()).unwrap();
        let choose = |minors: &[u32]| {
            dependencies.choose(&minors.iter().copied().map(python).collect::<Vec<_>>()).map(|it| it.version[1])
        };
        assert_eq!(choose(&[9, 13, 12, 11]), Ok(11));
        assert_eq!(choose(&[9, 13, 12, 10]), Ok(12));
        assert!(choose(&[9]).unwrap_err().problem.ends_with("but the host has 3.9.1"));
        assert_eq!(choose(&[]).unwrap_err().problem, "the host has no python3");
    }
}
