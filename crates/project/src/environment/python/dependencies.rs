//! Finds a project's dependency files, and the Python version that they require.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use pep440_rs::{Version, VersionSpecifiers};
use titan_config::Error;
use titan_config::text::printable;
use titan_fs::error_with_path;
use titan_proto::files::BlobId;
use titan_proto::hash::BlobHasher;
use titan_proto::helper::Python;
use titan_spec::batch::Job;
use toml::Value;

use super::credentials::PrivateIndexes;
use super::file_hashes::{SETUP_PY, guess_requirements_paths, hash_files, hash_files_and_requirements};
use super::foreign_lock::{ForeignLock, PIPFILE_LOCK, POETRY_LOCK};
use super::local_venv::LocalVenv;
use super::pylock::{self, PYLOCK_TOML};
use super::pyproject::{self, PYPROJECT_TOML, get, get_array, get_str, read_toml};
use crate::environment::conda::is_conda_environment_file;
use crate::environment::resolve_file;

pub(super) const UV_LOCK: &str = "uv.lock";
pub(super) const REQUIREMENTS_TXT: &str = "requirements.txt";
const UV_TOML: &str = "uv.toml";
const PYTHON_VERSION_FILE: &str = ".python-version";
/// The Python 3 version that is suggested for a host without one, unless the project wants another.
const SUGGESTED_PYTHON_MINOR: u32 = 12;
const CONDA_HINT: &str = "pass it to --conda, or to 'conda' in a batch file";

/// The dependency files and settings from which a project's environment is built.
#[derive(Debug)]
pub struct PythonDependencies {
    /// The cache key of the environment: a hash of the dependency files, and of the files that they refer to.
    pub key: BlobId,
    /// The key according to the algorithm of Titan 0.4.0, for resuming its batches. New batches must not use the
    /// environments that it has cached, which ignore `pylock.toml` and may have misplaced data files.
    previous_key: BlobId,
    /// The key according to the algorithm of Titan 0.3.0. It is needed only to resume batches that were started by that
    /// release.
    ///
    /// New batches do not use it, because it covers fewer files, so environments with different package versions can
    /// share it.
    legacy_key: BlobId,
    /// The canonical path of the directory that tasks get a copy of.
    pub(super) project_root: PathBuf,
    /// The directory of the dependency files: `project_root`, or its nearest ancestor with a `pyproject.toml`.
    pub(super) dependency_dir: PathBuf,
    /// The content of `pyproject.toml`.
    pub(super) pyproject: Value,
    /// The names of the dependency files that uv reads directly: `uv.lock`, `pylock.toml`, any of `pyproject.toml` and
    /// `requirements.txt`, or the file that the job names.
    pub(super) uv_input_files: Vec<String>,
    /// The content of `pylock.toml`. `None` if there is none, or if `uv.lock` takes precedence.
    pub(super) pylock: Option<Value>,
    pub(super) private_indexes: PrivateIndexes,
    /// The lock file of Poetry or Pipenv. `None` if there is none, or if another lock file takes precedence.
    pub(super) foreign_lock: Option<ForeignLock>,
    /// Whether the project itself is installed, and not only its dependencies.
    pub(super) is_installable_package: bool,
    /// Whether any package may be installed from a directory on this machine. If not, a host's cached environment needs
    /// no additions, and uv need not run.
    pub(super) may_have_local_packages: bool,
    /// Whether the job has a conda environment too.
    has_conda: bool,
    /// Whether the requirements file describes an existing installation, whose versions apply even if they conflict.
    pub(super) may_override_requirements: bool,
    requires_python: Option<VersionSpecifiers>,
    /// The name of the file that `requires_python` comes from.
    requires_python_source: &'static str,
    /// The major and minor number of the preferred Python version, such as `[3, 12]`. Empty if there is no preference.
    pinned_version: Vec<u32>,
    /// Where `pinned_version` comes from: `.python-version`, or a virtual environment such as `.venv`.
    pinned_version_source: &'static str,
    /// The name of the project's own virtual environment, such as `.venv`, and the version of each package in it.
    /// `None` if there is no such environment, or if a lock file takes precedence.
    pub(super) local_venv_name_and_packages: Option<(&'static str, BTreeMap<String, String>)>,
}

impl PythonDependencies {
    /// Reads the dependency files of a job that has a Python environment.
    pub fn for_job(project_root: &Path, job: &Job) -> Result<Self, Error> {
        let project_root =
            fs::canonicalize(project_root).map_err(|error| Error::usage(error_with_path(project_root, &error)))?;
        let mut dependencies = match job.environment.venv.requirements_file() {
            Some(name) => Self::read_requirements_file(&project_root, name)?,
            None => Self::read_project(&project_root)?,
        };
        dependencies.has_conda = !job.environment.conda.is_empty();
        dependencies.may_override_requirements = job.is_embedded && job.environment.venv.requirements_file().is_some();
        if let Some(version) = job.environment.python_version {
            dependencies.require_version(version)?;
        }
        Ok(dependencies)
    }

    /// Replaces the project's own requirement and preference.
    fn require_version(&mut self, [major, minor]: [u32; 2]) -> Result<(), Error> {
        self.requires_python_source = "the batch";
        self.requires_python = parse_requires_python(Some(&format!("=={major}.{minor}.*")), "--python")?;
        self.pinned_version = vec![major, minor];
        Ok(())
    }

    /// Takes the packages from the named file alone. The project still decides the version of Python.
    fn read_requirements_file(project_root: &Path, name: &str) -> Result<Self, Error> {
        let path = resolve_file(project_root, name);
        if is_conda_environment_file(name) {
            return Err(Error::usage(format!("{} is not a requirements file", printable(name))).with_hint(CONDA_HINT));
        }
        if !path.is_file() {
            return Err(Error::usage(format!("the requirements file '{}' does not exist", printable(name))));
        }
        let path = path.trim_prefix(project_root);
        // The file may install the project, as `-e .` does.
        let paths = [PYPROJECT_TOML, SETUP_PY, "setup.cfg", UV_TOML].map(PathBuf::from);
        let files = hash_files_and_requirements(project_root, paths.into(), Some(path))?;
        let key = BlobId::of_parts([&files.hash.0[..], path.as_os_str().as_bytes()]);
        Ok(Self {
            key,
            previous_key: key,
            legacy_key: key,
            pyproject: Value::Table(toml::Table::new()),
            uv_input_files: vec![path.to_string_lossy().into_owned()],
            private_indexes: PrivateIndexes::find(&files.requirements, |name| std::env::var(name).ok()),
            foreign_lock: None,
            is_installable_package: false,
            may_have_local_packages: files.may_refer_to_package_dirs,
            local_venv_name_and_packages: None,
            ..Self::read_from_dir(project_root, project_root)?
        })
    }

    fn read_project(project_root: &Path) -> Result<Self, Error> {
        let nearest_pyproject_dir = project_root.ancestors().find(|ancestor| ancestor.join(PYPROJECT_TOML).is_file());
        for dependency_dir in [project_root].into_iter().chain(nearest_pyproject_dir) {
            let dependencies = Self::read_from_dir(project_root, dependency_dir)?.with_pylock()?;
            if !dependencies.uv_input_files.is_empty()
                || dependencies.is_installable_package
                || dependency_dir.join(PIPFILE_LOCK).is_file()
            {
                return Ok(dependencies);
            }
        }
        let hint = match (ForeignLock::read(project_root), find_conda_environment_file(project_root)) {
            (Some(lock), _) => lock.missing_dependency_file_hint(),
            (None, Some(name)) => format!("{name} is a conda environment: {CONDA_HINT}"),
            (None, None) => pylock::named_lock_warning(project_root).unwrap_or_else(|| {
                format!("list the dependencies in {REQUIREMENTS_TXT}, for example with 'pip freeze'")
            }),
        };
        Err(Error::usage(format!(
            "cannot build a Python environment: found no {UV_LOCK}, {REQUIREMENTS_TXT} or {PYPROJECT_TOML} with a [project] table, \
             and no {PYLOCK_TOML} or {SETUP_PY}, in {}; {hint}",
            project_root.display()
        )))
    }

    fn read_from_dir(project_root: &Path, dependency_dir: &Path) -> Result<Self, Error> {
        let pyproject = read_toml(&dependency_dir.join(PYPROJECT_TOML))?;
        let has_file = |name: &str| dependency_dir.join(name).is_file();
        let workspace = if has_file(PYPROJECT_TOML) { pyproject::find_workspace(dependency_dir) } else { None };
        let workspace = workspace.unwrap_or_default();
        // A `uv.lock` in a parent workspace overrides these files; see `has_uv_lock` below.
        let input_files_in_dir = if has_file(UV_LOCK) && has_file(PYPROJECT_TOML) {
            vec![UV_LOCK]
        } else {
            [(PYPROJECT_TOML, pyproject.get("project").is_some()), (REQUIREMENTS_TXT, has_file(REQUIREMENTS_TXT))]
                .into_iter()
                .filter_map(|(name, is_used)| is_used.then_some(name))
                .collect()
        };
        let uv_sources = get(&pyproject, "tool.uv.sources").and_then(Value::as_table);
        let uv_source_paths = uv_sources.into_iter().flatten().filter_map(|(_, source)| get_str(source, "path"));
        // Hash the files in two groups. The hash of the first group is the legacy key, so that group must not change.
        // The current key covers both groups.
        let legacy_key_paths = input_files_in_dir
            .iter()
            .copied()
            .chain([PYPROJECT_TOML, PYTHON_VERSION_FILE, UV_TOML])
            .chain(uv_source_paths);
        let legacy_key_files = hash_files(dependency_dir, legacy_key_paths.map(PathBuf::from).collect())?;

        let uv_lock_path = dependency_dir.join(&workspace.root).join(UV_LOCK);
        let has_uv_lock = has_file(PYPROJECT_TOML) && uv_lock_path.is_file();
        let is_installable_package = pyproject::is_installable_package(dependency_dir, &pyproject);
        let mut additional_paths = workspace.members;
        additional_paths
            .extend([PYPROJECT_TOML, UV_LOCK, PYTHON_VERSION_FILE, UV_TOML].map(|name| workspace.root.join(name)));
        additional_paths.extend([SETUP_PY, "setup.cfg", POETRY_LOCK, PIPFILE_LOCK].map(PathBuf::from));
        if has_uv_lock {
            additional_paths
                .extend(local_package_dirs(&read_toml(&uv_lock_path)?).map(|path| workspace.root.join(path)));
        } else if is_installable_package {
            additional_paths.extend(guess_requirements_paths(dependency_dir));
        }
        let additional_files = hash_files(dependency_dir, additional_paths)?;

        let foreign_lock = if has_uv_lock { None } else { ForeignLock::read(dependency_dir) };
        let dependency_and_workspace_dirs = [dependency_dir, &dependency_dir.join(&workspace.root)];
        let venv = dependency_and_workspace_dirs.into_iter().find_map(LocalVenv::find);
        let (pinned_version_text, pinned_version_source) = (dependency_and_workspace_dirs.iter())
            .find_map(|directory| {
                Some((fs::read_to_string(directory.join(PYTHON_VERSION_FILE)).ok()?, PYTHON_VERSION_FILE))
            })
            .or_else(|| venv.as_ref().map(|venv| (venv.python_version.clone(), venv.name)))
            .unwrap_or_default();
        let has_lock = has_uv_lock || foreign_lock.is_some();
        let local_venv_name_and_packages =
            if has_lock { None } else { venv.map(|venv| (venv.name, venv.package_versions())) };
        let mut key_hasher = BlobHasher::default();
        key_hasher.update(legacy_key_files.hash);
        key_hasher.update(additional_files.hash);
        for (name, version) in local_venv_name_and_packages.iter().flat_map(|(_, versions)| versions) {
            key_hasher.update(format!("{name}=={version}\n"));
        }
        let pinned_version_numbers =
            pinned_version_text.split(|c: char| !c.is_ascii_digit()).filter_map(|number| number.parse().ok());
        let previous_key = key_hasher.finish();
        let input_files = if has_uv_lock { vec![UV_LOCK] } else { input_files_in_dir };
        let may_have_local_packages = is_installable_package
            || legacy_key_files.may_refer_to_package_dirs
            || additional_files.may_refer_to_package_dirs
            || foreign_lock.is_some();
        Ok(Self {
            key: BlobId::of(previous_key),
            previous_key,
            pylock: None,
            private_indexes: PrivateIndexes::find(&legacy_key_files.requirements, |name| std::env::var(name).ok()),
            legacy_key: legacy_key_files.hash,
            project_root: project_root.to_owned(),
            dependency_dir: dependency_dir.to_owned(),
            uv_input_files: input_files.into_iter().map(str::to_owned).collect(),
            has_conda: false,
            may_override_requirements: false,
            may_have_local_packages,
            foreign_lock,
            is_installable_package,
            requires_python: parse_requires_python(get_str(&pyproject, "project.requires-python"), PYPROJECT_TOML)?,
            requires_python_source: PYPROJECT_TOML,
            pinned_version: pinned_version_numbers.take(2).collect(),
            pinned_version_source,
            local_venv_name_and_packages,
            pyproject,
        })
    }

    /// Makes `pylock.toml`, if it exists, replace all other dependency files except `uv.lock`.
    fn with_pylock(mut self) -> Result<Self, Error> {
        let path = self.dependency_dir.join(PYLOCK_TOML);
        if self.uv_input_files == [UV_LOCK] || !path.is_file() {
            return Ok(self);
        }
        let lock = read_toml(&path)?;
        let package_dirs = get_array(&lock, "packages").iter().filter_map(pylock::package_dir);
        let files = hash_files(&self.dependency_dir, package_dirs.chain([PYLOCK_TOML.into()]).collect())?;
        if let Some(versions) = parse_requires_python(get_str(&lock, "requires-python"), PYLOCK_TOML)? {
            let project_versions = self.requires_python.iter().flat_map(|versions| versions.iter());
            self.requires_python = Some(project_versions.chain(versions.iter()).cloned().collect());
            self.requires_python_source = PYLOCK_TOML;
        }
        Ok(Self {
            key: BlobId::of_parts([self.key, files.hash]),
            uv_input_files: vec![PYLOCK_TOML.to_owned()],
            pylock: Some(lock),
            foreign_lock: None,
            local_venv_name_and_packages: None,
            may_have_local_packages: self.may_have_local_packages || files.may_refer_to_package_dirs,
            ..self
        })
    }

    /// Returns `true` if `key`, which a batch has stored, still describes the dependency files.
    pub(crate) fn matches_key(&self, key: BlobId) -> bool {
        self.matches_layered_key(key) || key == self.legacy_key
    }

    /// Like [`Self::matches_key`], but only for the releases whose environments have project layers.
    pub(super) fn matches_layered_key(&self, key: BlobId) -> bool {
        key == self.key || key == self.previous_key
    }

    /// Returns the name of the dependency file that messages refer to.
    pub fn main_file_name(&self) -> &str {
        match (self.uv_input_files.last().map(String::as_str), &self.foreign_lock) {
            (None | Some(PYPROJECT_TOML), Some(lock)) => lock.file_name,
            (Some(file), _) => file,
            (None, None) if self.dependency_dir.join(SETUP_PY).is_file() => SETUP_PY,
            (None, None) => PYPROJECT_TOML,
        }
    }

    /// Like [`Self::main_file_name`], but names both files if uv reads two.
    pub(super) fn format_file_names(&self) -> String {
        if self.uv_input_files.len() > 1 { self.uv_input_files.join(" and ") } else { self.main_file_name().to_owned() }
    }

    /// Returns a warning about a dependency file that is outdated, or that Titan cannot fully use. For conda, Poetry
    /// and Pipenv, there is none if a `requirements.txt` exists, because the user may have exported their files to it.
    pub fn unsupported_file_warning(&self) -> Option<String> {
        if let Some(lock) = &self.pylock {
            return pylock::outdated_warning(lock, &self.dependency_dir, &self.pyproject);
        }
        if self.uv_input_files.is_empty()
            && self.foreign_lock.is_none()
            && !self.has_conda
            && let Some(name) = find_conda_environment_file(&self.dependency_dir)
        {
            return Some(format!(
                "the Python environment does not include {name}; if tasks need its packages, {CONDA_HINT}"
            ));
        }
        if self.foreign_lock.is_none() && self.uv_input_files != [UV_LOCK] {
            return pylock::named_lock_warning(&self.dependency_dir);
        }
        if self.uv_input_files.iter().any(|name| name == REQUIREMENTS_TXT) {
            return None;
        }
        self.foreign_lock.as_ref()?.warning()
    }

    /// Returns the value for uv's `--python` option, which selects a local interpreter.
    ///
    /// The value ignores `.python-version`, because that version may not be installed on this machine.
    pub(super) fn python_request(&self) -> String {
        self.requires_python.as_ref().map_or_else(|| "any".to_owned(), ToString::to_string)
    }

    /// Chooses among a host's interpreters, which are in order of preference. The result satisfies `requires-python`,
    /// and has the pinned version if possible.
    pub(super) fn choose_interpreter(&self, pythons: &[Python]) -> Result<Python, Error> {
        let is_allowed = |python: &&Python| {
            self.requires_python
                .as_ref()
                .is_none_or(|allowed_versions| allowed_versions.contains(&Version::new(python.version.map(u64::from))))
        };
        let best =
            pythons.iter().filter(is_allowed).min_by_key(|python| !python.version.starts_with(&self.pinned_version));
        best.cloned().ok_or_else(|| {
            let mut available_versions: Vec<String> = pythons.iter().map(super::format_version).collect();
            available_versions.sort();
            available_versions.dedup();
            let message = match &self.requires_python {
                Some(allowed_versions) if !available_versions.is_empty() => {
                    format!(
                        "{} requires Python {allowed_versions}, but Titan found only {}",
                        self.requires_python_source,
                        available_versions.join(", ")
                    )
                }
                _ => "the host has no python3".to_owned(),
            };
            let package = self.conda_python_package();
            Error::usage(message).with_hint(format!(
                "install it with --conda '{package}' (in a batch file, conda = [\"{package}\"]), or load it with the \
                 host's 'setup' key"
            ))
        })
    }

    /// Returns the conda package of a suitable interpreter.
    fn conda_python_package(&self) -> String {
        let pinned_minor = self.pinned_version.get(1).copied();
        let is_allowed = |minor: &u32| {
            // conda installs the latest patch release.
            let version = Version::new([3, u64::from(*minor), 99]);
            self.requires_python.as_ref().is_none_or(|allowed_versions| allowed_versions.contains(&version))
        };
        let mut minors =
            pinned_minor.into_iter().chain(SUGGESTED_PYTHON_MINOR..20).chain((0..SUGGESTED_PYTHON_MINOR).rev());
        match (minors.find(is_allowed), &self.requires_python) {
            (None, Some(allowed_versions)) => format!("python{allowed_versions}").replace(' ', ""),
            (minor, _) => format!("python=3.{}", minor.unwrap_or(SUGGESTED_PYTHON_MINOR)),
        }
    }

    /// Returns a warning if `python` is not the version that `uv run` would use.
    pub(super) fn version_warning(&self, python: &Python) -> Option<String> {
        let pinned_version = self.pinned_version.iter().map(u32::to_string).collect::<Vec<_>>().join(".");
        if python.version.starts_with(&self.pinned_version) {
            return None;
        }
        Some(format!(
            "using Python {}, although {} has {pinned_version}",
            super::format_version(python),
            self.pinned_version_source
        ))
    }
}

fn find_conda_environment_file(directory: &Path) -> Option<&'static str> {
    ["environment.yml", "environment.yaml"].into_iter().find(|name| directory.join(name).is_file())
}

fn parse_requires_python(text: Option<&str>, file_name: &str) -> Result<Option<VersionSpecifiers>, Error> {
    text.map(str::parse).transpose().map_err(|error| {
        Error::usage(format!("{file_name}: invalid requires-python: {error}").lines().next().unwrap_or_default())
    })
}

/// Returns the paths of the local packages in a `uv.lock`.
fn local_package_dirs(lock: &Value) -> impl Iterator<Item = &str> {
    get_array(lock, "package")
        .iter()
        .filter_map(|package| get_str(package, "source.editable").or_else(|| get_str(package, "source.directory")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn create_project(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for (name, text) in files {
            fs::create_dir_all(root.path().join(name).parent().unwrap()).unwrap();
            fs::write(root.path().join(name), text).unwrap();
        }
        root
    }

    #[test]
    fn key_covers_included_files_but_not_project_location() {
        let key_for = |pins: &str| {
            let files = [
                (REQUIREMENTS_TXT, "-r more/base.txt # x\n"),
                ("more/base.txt", "-c../pins.txt\n-r base.txt"),
                ("pins.txt", pins),
            ];
            PythonDependencies::read_project(create_project(&files).path()).unwrap().key
        };
        assert_eq!(key_for("six==1"), key_for("six==1"));
        assert_ne!(key_for("six==1"), key_for("six==2"));
    }

    #[test]
    fn legacy_key_matches_but_differs_from_current_key() {
        // The legacy key hashes each file's path followed by its content, and does not cover `setup.py`.
        let legacy_key = BlobId::of(BlobId::of("requirements.txtsix"));
        let dependencies =
            PythonDependencies::read_project(create_project(&[(REQUIREMENTS_TXT, "six"), (SETUP_PY, "")]).path())
                .unwrap();
        assert!(dependencies.matches_key(legacy_key));
        assert_ne!(dependencies.key, legacy_key);
        let previous_key = BlobId::of_parts([legacy_key, BlobId::of(BlobId::of(SETUP_PY))]);
        assert!(dependencies.matches_layered_key(previous_key));
        assert_ne!(dependencies.key, previous_key);
    }

    #[test]
    fn pyproject_without_project_table_is_not_passed_to_uv() {
        let root = create_project(&[(PYPROJECT_TOML, "[tool.ruff]\n"), (REQUIREMENTS_TXT, "six")]);
        assert_eq!(PythonDependencies::read_project(root.path()).unwrap().uv_input_files, [REQUIREMENTS_TXT]);
        let error =
            PythonDependencies::read_project(create_project(&[(PYPROJECT_TOML, "[tool.ruff]\n")]).path()).unwrap_err();
        assert!(error.problem.contains("found no uv.lock"), "{error}");
    }

    #[test]
    fn conda_environment_file_warns_unless_requirements_file_exists() {
        let warning = |other_file| {
            PythonDependencies::read_project(
                create_project(&[("environment.yml", ""), (other_file, "setuptools")]).path(),
            )
            .unwrap()
            .unsupported_file_warning()
        };
        assert!(warning(SETUP_PY).unwrap().contains("does not include environment.yml"));
        assert_eq!(warning(REQUIREMENTS_TXT), None);
    }

    #[test]
    fn interpreter_satisfies_requires_python_and_prefers_pinned_version() {
        let python = |minor| Python {
            executable: String::new(),
            version: [3, minor, 1],
            machine: String::new(),
            glibc_minor: None,
        };
        let root = create_project(&[
            (PYPROJECT_TOML, "[project]\nrequires-python = '>=3.10,!=3.13.*'"),
            (PYTHON_VERSION_FILE, "3.11\n"),
        ]);
        let dependencies = PythonDependencies::read_project(root.path()).unwrap();
        let choose = |minors: &[u32]| {
            dependencies
                .choose_interpreter(&minors.iter().copied().map(python).collect::<Vec<_>>())
                .map(|python| python.version[1])
        };
        assert_eq!(choose(&[9, 13, 12, 11]), Ok(11));
        assert_eq!(choose(&[9, 13, 12, 10]), Ok(12));
        assert_eq!(dependencies.version_warning(&python(11)), None);
        let warning = dependencies.version_warning(&python(12)).unwrap();
        assert_eq!(warning, "using Python 3.12.1, although .python-version has 3.11");
        assert!(choose(&[9]).unwrap_err().problem.ends_with("but Titan found only 3.9.1"));
        assert_eq!(choose(&[]).unwrap_err().problem, "the host has no python3");
    }
}
