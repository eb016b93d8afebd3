//! Reads the project's own virtual environment, which its commands would use if they ran without Titan.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use super::pyproject::normalized_name;
use super::wheels::sorted_children;

const VENV_DIR_NAMES: [&str; 2] = [".venv", "venv"];

#[derive(Debug)]
pub struct LocalVenv {
    /// The name of the environment's directory: `.venv` or `venv`.
    pub name: &'static str,
    pub(super) python_version: String,
    site_packages: PathBuf,
}

impl LocalVenv {
    pub fn find(project_dir: &Path) -> Option<Self> {
        VENV_DIR_NAMES.into_iter().find_map(|name| {
            let configuration = fs::read_to_string(project_dir.join(name).join("pyvenv.cfg")).ok()?;
            let mut settings = configuration.lines().filter_map(|line| line.split_once('='));
            let (_, version) = settings.find(|(key, _)| ["version", "version_info"].contains(&key.trim()))?;
            let lib_dirs = sorted_children(&project_dir.join(name).join("lib"));
            let site_packages = lib_dirs.iter().map(|path| path.join("site-packages")).find(|path| path.is_dir())?;
            Some(Self { name, python_version: version.trim().to_owned(), site_packages })
        })
    }

    pub fn has_module(&self, name: &str) -> bool {
        [name.to_owned(), format!("{name}.py")].iter().any(|file| self.site_packages.join(file).exists())
    }

    /// Returns the version of each package that was installed from a package index.
    ///
    /// Skips packages that were installed from a path or URL, which are recognized by their `direct_url.json`.
    pub(super) fn package_versions(&self) -> BTreeMap<String, String> {
        let parse_dist_info = |path: PathBuf| {
            let (name, version) = path.file_name()?.to_str()?.strip_suffix(".dist-info")?.rsplit_once('-')?;
            // Skip directories such as `~umpy-2.0.dist-info`, which an interrupted upgrade leaves behind.
            let is_valid = name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
                && version.parse::<pep440_rs::Version>().is_ok();
            (is_valid && !path.join("direct_url.json").exists()).then(|| (normalized_name(name), version.to_owned()))
        };
        sorted_children(&self.site_packages).into_iter().filter_map(parse_dist_info).collect()
    }
}
