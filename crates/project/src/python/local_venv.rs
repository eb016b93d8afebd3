//! Reads the virtual environment in the project, which is what a local run uses.

use std::fs;
use std::path::{Path, PathBuf};

use titan_collections::SortedMap;

use super::pyproject::normalized_name;
use super::wheels::children;

const DIRECTORIES: [&str; 2] = [".venv", "venv"];

#[derive(Debug)]
pub struct LocalVenv {
    /// The name of its directory.
    pub name: &'static str,
    pub(super) python_version: String,
    site_packages: PathBuf,
}

impl LocalVenv {
    pub fn find(project: &Path) -> Option<Self> {
        DIRECTORIES.into_iter().find_map(|name| {
            let configuration = fs::read_to_string(project.join(name).join("pyvenv.cfg")).ok()?;
            let mut settings = configuration.lines().filter_map(|line| line.split_once('='));
            let (_, version) = settings.find(|(key, _)| ["version", "version_info"].contains(&key.trim()))?;
            let libraries = children(&project.join(name).join("lib"));
            let site_packages = libraries.iter().map(|it| it.join("site-packages")).find(|it| it.is_dir())?;
            Some(Self { name, python_version: version.trim().to_owned(), site_packages })
        })
    }

    pub fn has_module(&self, name: &str) -> bool {
        [name.to_owned(), format!("{name}.py")].iter().any(|file| self.site_packages.join(file).exists())
    }

    /// Returns the version of each package that was installed from an index.
    pub(super) fn versions(&self) -> SortedMap<String, String> {
        let version = |path: PathBuf| {
            let (name, version) = path.file_name()?.to_str()?.strip_suffix(".dist-info")?.rsplit_once('-')?;
            // A directory such as `~umpy-2.0.dist-info` is left from an interrupted upgrade.
            let is_valid = name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
                && version.parse::<pep440_rs::Version>().is_ok();
            (is_valid && !path.join("direct_url.json").exists()).then(|| (normalized_name(name), version.to_owned()))
        };
        children(&self.site_packages).into_iter().filter_map(version).collect()
    }
}
