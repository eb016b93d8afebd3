//! Finds a project's dependency files, and the Python version that they ask for.

use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use pep440_rs::{Version, VersionSpecifiers};
use sha2::{Digest, Sha256};
use titan_collections::SortedMap;
use titan_config::Error;
use titan_config::paths::named;
use titan_proto::files::BlobId;
use titan_proto::helper::Python;
use toml::Value;

use super::foreign_lock::{ForeignLock, PIPENV, POETRY};
use super::local_venv::LocalVenv;
use super::pyproject::{self, PROJECT, get, items, read_toml, text};

pub(super) const LOCK: &str = "uv.lock";
const REQUIREMENTS: &str = "requirements.txt";
const SETUP: &str = "setup.py";
const SETTINGS: &str = "uv.toml";
const PINNED_VERSION: &str = ".python-version";
/// Maximum number of files that the key covers.
const MAX_FILES: usize = 1_000;

/// What a project's environment is built from.
#[derive(Debug)]
pub struct Dependencies {
    /// The hash of the dependency files, and of the files that they refer to.
    pub key: BlobId,
    /// The key in a batch of release 0.3.0. New batches do not share its environments, which may have other versions.
    legacy_key: BlobId,
    /// The canonical path of the directory that tasks get a copy of.
    pub(super) root: PathBuf,
    /// The directory of the dependency files: `root`, or the nearest project above it.
    pub(super) directory: PathBuf,
    /// The content of `pyproject.toml`.
    pub(super) project: Value,
    /// The files that uv reads by itself.
    pub(super) files: Vec<&'static str>,
    pub(super) foreign_lock: Option<ForeignLock>,
    pub(super) is_package: bool,
    /// If false, a cached environment is complete, and uv need not run.
    pub(super) may_have_local_packages: bool,
    requires_python: Option<VersionSpecifiers>,
    /// The leading numbers of the preferred Python version, and the file or environment that has them.
    pinned: Vec<u32>,
    pinned_by: &'static str,
    /// The name of the project's own environment and its package versions, if no lock file overrules them.
    pub(super) installed: Option<(&'static str, SortedMap<String, String>)>,
}

impl Dependencies {
    pub fn read(root: &Path) -> Result<Self, Error> {
        let root = fs::canonicalize(root).map_err(|error| Error::usage(named(root, &error)))?;
        let nearest = root.ancestors().find(|above| above.join(PROJECT).is_file());
        for directory in [root.as_path()].into_iter().chain(nearest) {
            let found = Self::read_directory(&root, directory)?;
            if !found.files.is_empty() || found.is_package || directory.join(PIPENV).is_file() {
                return Ok(found);
            }
        }
        let hint = match ForeignLock::read(&root) {
            Some(lock) => lock.hint(),
            None => format!("list the dependencies in {REQUIREMENTS}, for example with 'pip freeze'"),
        };
        Err(Error::usage(format!(
            "cannot build a Python environment: found no {LOCK}, {REQUIREMENTS} or {PROJECT} with a [project] table, \
             and no {SETUP}, in {}; {hint}",
            root.display()
        )))
    }

    fn read_directory(root: &Path, directory: &Path) -> Result<Self, Error> {
        let project = read_toml(&directory.join(PROJECT))?;
        let has = |name: &str| directory.join(name).is_file();
        let workspace = pyproject::workspace(directory).filter(|_| has(PROJECT)).unwrap_or_default();
        let own_files = match has(LOCK) && has(PROJECT) {
            true => vec![LOCK],
            false => [(PROJECT, project.get("project").is_some()), (REQUIREMENTS, has(REQUIREMENTS))]
                .into_iter()
                .filter_map(|(name, is_used)| is_used.then_some(name))
                .collect(),
        };
        let sources = get(&project, "tool.uv.sources").and_then(Value::as_table);
        let paths = sources.into_iter().flatten().filter_map(|(_, source)| text(source, "path"));
        let starts = own_files.iter().copied().chain([PROJECT, PINNED_VERSION, SETTINGS]).chain(paths);
        let own = hash_files(directory, starts.map(PathBuf::from).collect())?;

        let lock_path = directory.join(&workspace.root).join(LOCK);
        let is_locked = has(PROJECT) && lock_path.is_file();
        let is_package = pyproject::is_package(directory, &project);
        let mut starts = workspace.members;
        starts.extend([PROJECT, LOCK, PINNED_VERSION, SETTINGS].map(|name| workspace.root.join(name)));
        starts.extend([SETUP, "setup.cfg", POETRY, PIPENV].map(PathBuf::from));
        if is_locked {
            starts.extend(locked_directories(&read_toml(&lock_path)?).map(|path| workspace.root.join(path)));
        } else if is_package {
            starts.extend(named_requirements(directory));
        }
        let other = hash_files(directory, starts)?;

        let foreign_lock = if is_locked { None } else { ForeignLock::read(directory) };
        let invalid = |error| {
            Error::usage(format!("{PROJECT}: invalid requires-python: {error}").lines().next().unwrap_or_default())
        };
        let directories = [directory, &directory.join(&workspace.root)];
        let venv = directories.into_iter().find_map(LocalVenv::find);
        let (pinned, pinned_by) = (directories.iter())
            .find_map(|directory| Some((fs::read_to_string(directory.join(PINNED_VERSION)).ok()?, PINNED_VERSION)))
            .or_else(|| venv.as_ref().map(|venv| (venv.python_version.clone(), venv.name)))
            .unwrap_or_default();
        let installed = venv.filter(|_| !is_locked && foreign_lock.is_none()).map(|venv| (venv.name, venv.versions()));
        let mut key = Sha256::new().chain_update(own.hash.0).chain_update(other.hash.0);
        for (name, version) in installed.iter().flat_map(|(_, versions)| versions) {
            key.update(format!("{name}=={version}\n"));
        }
        let numbers = pinned.split(|c: char| !c.is_ascii_digit()).filter_map(|number| number.parse().ok());
        Ok(Self {
            key: BlobId(key.finalize().into()),
            legacy_key: own.hash,
            root: root.to_owned(),
            directory: directory.to_owned(),
            files: if is_locked { vec![LOCK] } else { own_files },
            may_have_local_packages: is_package
                || own.has_directories
                || other.has_directories
                || foreign_lock.is_some(),
            foreign_lock,
            is_package,
            requires_python: text(&project, "project.requires-python").map(str::parse).transpose().map_err(invalid)?,
            pinned: numbers.take(2).collect(),
            pinned_by,
            installed,
            project,
        })
    }

    /// Returns true if the dependency files have not changed since a batch stored this key.
    pub(crate) fn matches(&self, key: BlobId) -> bool {
        key == self.key || key == self.legacy_key
    }

    /// Returns the file to name in messages.
    pub fn main_file(&self) -> &'static str {
        match (self.files.last().copied(), &self.foreign_lock) {
            (None | Some(PROJECT), Some(lock)) => lock.file,
            (Some(file), _) => file,
            (None, None) if self.directory.join(SETUP).is_file() => SETUP,
            (None, None) => PROJECT,
        }
    }

    /// Like [`Self::main_file`], but names both files if uv reads two.
    pub(super) fn file_names(&self) -> String {
        if self.files.len() > 1 { self.files.join(" and ") } else { self.main_file().to_owned() }
    }

    /// Describes what a file of another tool states and the environment lacks, unless the file has been exported.
    pub(super) fn warning(&self) -> Option<String> {
        if self.files.is_empty() && self.foreign_lock.is_none() && self.directory.join("environment.yml").exists() {
            return Some(format!(
                "--venv does not read environment.yml; if tasks need its packages, list them in {REQUIREMENTS}"
            ));
        }
        self.foreign_lock.as_ref().filter(|_| !self.files.contains(&REQUIREMENTS))?.warning()
    }

    /// Returns which local interpreters uv may use. The version in `.python-version` need not exist on this machine.
    pub(super) fn python_request(&self) -> String {
        self.requires_python.as_ref().map_or_else(|| "any".to_owned(), ToString::to_string)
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
            titan_collections::sort(&mut found);
            found.dedup();
            let problem = match &self.requires_python {
                Some(allowed) if !found.is_empty() => {
                    format!("{PROJECT} requires Python {allowed}, but the host has {}", found.join(", "))
                }
                _ => "the host has no python3".to_owned(),
            };
            Error::usage(problem).with_hint(
                "install it there, for example with 'uv python install', or load it with the host's 'setup' key",
            )
        })
    }

    /// Says so if an interpreter is not the one that `uv run` would use.
    pub(super) fn version_warning(&self, python: &Python) -> Option<String> {
        let pinned = self.pinned.iter().map(u32::to_string).collect::<Vec<_>>().join(".");
        (!python.version.starts_with(&self.pinned))
            .then(|| format!("using Python {}, although {} has {pinned}", super::version(python), self.pinned_by))
    }
}

/// Returns the paths of the local packages in a `uv.lock`.
fn locked_directories(lock: &Value) -> impl Iterator<Item = &str> {
    items(lock, "package").iter().filter_map(|it| text(it, "source.editable").or_else(|| text(it, "source.directory")))
}

/// Returns the requirements files that a build backend may read.
fn named_requirements(directory: &Path) -> Vec<PathBuf> {
    let read = |name| String::from_utf8_lossy(&fs::read(directory.join(name)).unwrap_or_default()).into_owned();
    let configuration = [PROJECT, SETUP, "setup.cfg"].map(read).join("\n");
    let words = configuration.split(|c: char| c.is_whitespace() || "'\":,".contains(c)).map(Path::new);
    let names = words.filter(|path| is_requirements_file(path));
    names.flat_map(|name| [name.to_owned(), Path::new("requirements").join(name)]).collect()
}

fn is_requirements_file(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "txt" || extension == "in")
}

struct HashedFiles {
    hash: BlobId,
    /// Whether they may refer to a package in a local directory.
    has_directories: bool,
}

/// Hashes these paths and the local files that they refer to: included requirements, wheels, and the metadata of local packages.
fn hash_files(root: &Path, mut pending: Vec<PathBuf>) -> Result<HashedFiles, Error> {
    let mut hashes = SortedMap::new();
    let mut has_directories = false;
    while let Some(path) = pending.pop().filter(|_| hashes.len() < MAX_FILES) {
        let Ok(real) = fs::canonicalize(root.join(&path)) else { continue };
        if real.is_dir() {
            has_directories = true;
            pending.extend([PROJECT, SETUP, "setup.cfg"].map(|name| path.join(name)));
        } else if real.is_file() && !hashes.contains_key(&real) {
            let content = fs::read(&real).map_err(|error| Error::usage(named(&path, &error)))?;
            has_directories |=
                ["file:", "@ .", "@ /"].iter().any(|url| memchr::memmem::find(&content, url.as_bytes()).is_some());
            if is_requirements_file(&path) {
                // Without the zeros, the ASCII characters of UTF-16 are readable.
                let text = String::from_utf8_lossy(&content).replace(['\0', '\u{fffd}', '\u{feff}'], "");
                pending.extend(text.lines().filter_map(referenced_path).map(|name| path.with_file_name("").join(name)));
            }
            hashes
                .insert(real, Sha256::new().chain_update(path.as_os_str().as_bytes()).chain_update(content).finalize());
        }
    }
    let mut hashes: Vec<_> = hashes.into_values().collect();
    titan_collections::sort(&mut hashes);
    let hash = BlobId(hashes.iter().fold(Sha256::new(), Digest::chain_update).finalize().into());
    Ok(HashedFiles { hash, has_directories })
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
    fn the_key_of_release_0_3_0_still_matches_but_is_not_used_for_new_batches() {
        let old = BlobId(Sha256::digest(Sha256::digest("requirements.txtsix")).into());
        let dependencies = Dependencies::read(project(&[(REQUIREMENTS, "six"), (SETUP, "")]).path()).unwrap();
        assert!(dependencies.matches(old));
        assert_ne!(dependencies.key, old);
    }

    #[test]
    fn a_pyproject_with_only_tool_settings_is_not_resolved() {
        let root = project(&[(PROJECT, "[tool.ruff]\n"), (REQUIREMENTS, "six")]);
        assert_eq!(Dependencies::read(root.path()).unwrap().files, [REQUIREMENTS]);
        let error = Dependencies::read(project(&[(PROJECT, "[tool.ruff]\n")]).path()).unwrap_err();
        assert!(error.problem.contains("found no uv.lock"), "{error}");
    }

    #[test]
    fn a_conda_file_is_reported_unless_another_file_lists_the_dependencies() {
        let warning = |other| {
            Dependencies::read(project(&[("environment.yml", ""), (other, "setuptools")]).path()).unwrap().warning()
        };
        assert!(warning(SETUP).unwrap().contains("does not read environment.yml"));
        assert_eq!(warning(REQUIREMENTS), None);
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
        assert_eq!(dependencies.version_warning(&python(11)), None);
        let warning = dependencies.version_warning(&python(12)).unwrap();
        assert_eq!(warning, "using Python 3.12.1, although .python-version has 3.11");
        assert!(choose(&[9]).unwrap_err().problem.ends_with("but the host has 3.9.1"));
        assert_eq!(choose(&[]).unwrap_err().problem, "the host has no python3");
    }
}
