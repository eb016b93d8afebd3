//! The Python and conda packages that a job's tasks run with.

use serde::{Deserialize, Serialize};

/// The packages that hosts install for a job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PackageEnvironment {
    #[serde(flatten)]
    pub venv: VenvSource,
    /// The major and minor version that the interpreter of the virtual environment must have.
    pub python_version: Option<[u32; 2]>,
    /// The conda packages that tasks need, and files that list such packages.
    pub conda: Vec<String>,
}

impl PackageEnvironment {
    /// Returns `true` if tasks run in a Python virtual environment.
    pub fn has_venv(&self) -> bool {
        self.venv != VenvSource::None
    }
}

/// Where the packages of a job's Python virtual environment are listed.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "StoredVenv", into = "StoredVenv")]
pub enum VenvSource {
    /// The job has no such environment.
    #[default]
    None,
    /// The project's dependency files.
    Project,
    RequirementsFile(String),
}

impl VenvSource {
    pub fn requirements_file(&self) -> Option<&str> {
        if let Self::RequirementsFile(path) = self { Some(path) } else { None }
    }
}

#[derive(Serialize, Deserialize)]
struct StoredVenv {
    #[serde(default)]
    has_venv: bool,
    venv_file: Option<String>,
}

impl From<StoredVenv> for VenvSource {
    fn from(StoredVenv { has_venv, venv_file }: StoredVenv) -> Self {
        if has_venv { venv_file.map_or(Self::Project, Self::RequirementsFile) } else { Self::None }
    }
}

impl From<VenvSource> for StoredVenv {
    fn from(venv: VenvSource) -> Self {
        Self { has_venv: venv != VenvSource::None, venv_file: venv.requirements_file().map(str::to_owned) }
    }
}
