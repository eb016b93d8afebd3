//! Runs uv on this machine, to resolve and download the packages for a host's platform.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::{fs, io};

use titan_collections::SortedMap;
use titan_config::Error;
use titan_config::text::printable;
use titan_proto::helper::Python;
use tokio::process::Command;
use tokio::sync::Mutex;
use toml::{Table, Value};

use super::dependencies::{Dependencies, LOCK, PROJECT, read_project};
use super::sources;
use crate::state::{make_folders, write_file};

/// The glibc versions for which uv has a platform name.
const MANYLINUX_MINORS: [u32; 12] = [40, 39, 38, 37, 36, 35, 34, 33, 32, 31, 28, 17];
/// Maximum number of lines of uv's error message that are reported.
const MAX_ERROR_LINES: usize = 6;
const ONLY_WHEELS: [&str; 2] = ["--only-binary", ":all:"];

/// The Python version and uv's name of the platform.
type Platform = (String, String);

/// Does each step once per platform. Its files are removed on drop.
pub(super) struct Uv<'a> {
    dependencies: &'a Dependencies,
    directory: PathBuf,
    locks: Mutex<SortedMap<Platform, Arc<Lock>>>,
    downloads: Mutex<SortedMap<Platform, PathBuf>>,
}

/// The resolved dependencies.
pub(super) struct Lock {
    /// A `pylock.toml` without the packages whose source is in the project.
    pub(super) text: String,
    /// Whether it names files that only this machine has.
    pub(super) has_local_wheels: bool,
    /// A directory with the files for the packages whose source is in the project.
    pub(super) project_files: PathBuf,
}

impl<'a> Uv<'a> {
    pub(super) fn new(dependencies: &'a Dependencies, batch_directory: &Path) -> Self {
        let directory = batch_directory.join("venv");
        let _ = fs::remove_dir_all(&directory);
        Self { dependencies, directory, locks: Mutex::default(), downloads: Mutex::default() }
    }

    pub(super) async fn lock(&self, python: &Python) -> Result<Arc<Lock>, Error> {
        let (platform, mut locks) = (platform(python), self.locks.lock().await);
        if let Some(lock) = locks.get(&platform) {
            return Ok(Arc::clone(lock));
        }
        let resolved = self.resolve(&platform).await?;
        let lock = Arc::new(self.split(&resolved, self.directory_of(&platform).join("project"))?);
        locks.insert(platform, Arc::clone(&lock));
        Ok(lock)
    }

    /// Unpacks all wheels for a platform, and returns their directory.
    pub(super) async fn download(&self, python: &Python) -> Result<PathBuf, Error> {
        let (lock, platform) = (self.lock(python).await?, platform(python));
        let mut downloads = self.downloads.lock().await;
        if let Some(target) = downloads.get(&platform) {
            return Ok(target.clone());
        }
        let [file, target] = ["pylock.toml", "packages"].map(|name| self.directory_of(&platform).join(name));
        make_folders(&target)?;
        write_file(&file, lock.text.as_bytes())?;
        let (file, path) = (file.to_string_lossy(), target.to_string_lossy());
        let install = ["pip", "install", "--link-mode", "hardlink", "-r", &file, "--target", &path];
        self.run(&[&install[..], &options(&platform), &ONLY_WHEELS].concat()).await.map_err(|error| Error {
            problem: format!("cannot get the wheels for Python {} on {}: {}", platform.0, platform.1, error.problem),
            ..error
        })?;
        let _ = fs::remove_file(target.join(".lock"));
        downloads.insert(platform, target.clone());
        Ok(target)
    }

    fn directory_of(&self, (version, platform): &Platform) -> PathBuf {
        self.directory.join(format!("{version}-{platform}"))
    }

    async fn resolve(&self, platform: &Platform) -> Result<String, Error> {
        let (files, format) = (&self.dependencies.files[..], ["--format", "pylock.toml", "--no-header"]);
        if files == [LOCK] {
            // The version in .python-version need not exist on this machine.
            let python =
                self.dependencies.requires_python.as_ref().map_or_else(|| "any".to_owned(), ToString::to_string);
            return self.run(&[&["export", "--locked", "--python", &python], &format[..]].concat()).await;
        }
        let compile = [&["pip", "compile"], files, &format, &options(platform)].concat();
        // Older versions with wheels are preferred to newer ones that the host would have to build.
        match self.run(&[&compile[..], &ONLY_WHEELS].concat()).await {
            Err(_) => self.run(&compile).await,
            resolved => resolved,
        }
    }

    /// Separates the packages whose source is in the project from the others.
    fn split(&self, resolved: &str, project_files: PathBuf) -> Result<Lock, Error> {
        let root = &self.dependencies.root;
        let mut lock: Table =
            resolved.parse().map_err(|error| Error::here(format!("cannot parse the output of uv: {error}")))?;
        let (mut directories, mut has_local_wheels) = (Vec::new(), false);
        if self.dependencies.files.contains(&PROJECT) && read_project(root)?.contains_key("build-system") {
            directories.push(".".to_owned());
        }
        if let Some(packages) = lock.entry("packages").or_insert(Value::Array(Vec::new())).as_array_mut() {
            let directory = |package: &Value| package.get("directory")?.get("path")?.as_str().map(str::to_owned);
            directories.extend(packages.iter().filter_map(directory));
            packages.retain(|package| directory(package).is_none());
            packages.iter_mut().for_each(|package| has_local_wheels |= make_paths_absolute(package, root));
        }
        sources::write(root, &directories, &project_files)?;
        Ok(Lock { text: lock.to_string(), has_local_wheels, project_files })
    }

    async fn run(&self, arguments: &[&str]) -> Result<String, Error> {
        let mut uv = Command::new("uv");
        uv.args(arguments).args(["--color", "never", "--no-progress"]).current_dir(&self.dependencies.root);
        let output =
            uv.env("UV_NO_WRAP", "1").stdin(Stdio::null()).kill_on_drop(true).output().await.map_err(|error| {
                match error.kind() {
                    io::ErrorKind::NotFound => Error::asked("uv is not installed on this machine")
                        .with_remedy("install it, for example with 'pipx install uv'"),
                    _ => Error::here(format!("cannot run uv: {error}")),
                }
            })?;
        match output.status.success() {
            true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
            false => {
                Err(Error::asked(format!("uv failed: {}", error_message(&String::from_utf8_lossy(&output.stderr)))))
            }
        }
    }
}

impl Drop for Uv<'_> {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.directory);
    }
}

fn platform(python: &Python) -> Platform {
    // The name comes from the host, and becomes part of a path.
    let machine: String = python.machine.chars().filter(|c| c.is_ascii_alphanumeric() || *c == '_').collect();
    let name = match python.glibc_minor {
        Some(minor) => format!(
            "{machine}-manylinux_2_{}",
            MANYLINUX_MINORS.into_iter().find(|known| *known <= minor).unwrap_or(minor)
        ),
        None if machine.ends_with("_darwin") => machine.replace("arm64", "aarch64").replace("_darwin", "-apple-darwin"),
        None => format!("{machine}-unknown-linux-musl"),
    };
    (super::version(python), name)
}

fn options((version, platform): &Platform) -> [&str; 4] {
    ["--python-version", version, "--python-platform", platform]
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

/// Returns uv's error message in one line, without its progress messages.
fn error_message(stderr: &str) -> String {
    let lines: Vec<&str> = stderr.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    let first = lines.iter().position(|line| line.starts_with("error:") || line.starts_with('×')).unwrap_or(0);
    let text = |line: &&str| {
        line.trim_start_matches("error:").trim_start_matches(['×', '╰', '├', '│', '─', '▶', ' ']).to_owned()
    };
    printable(&lines[first..].iter().take(MAX_ERROR_LINES).map(text).collect::<Vec<_>>().join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_platform_is_the_newest_that_the_host_supports() {
        let name = |machine: &str, glibc_minor| {
            platform(&Python {
                executable: String::new(),
                version: [3, 12, 0],
                machine: machine.to_owned(),
                glibc_minor,
            })
            .1
        };
        assert_eq!(name("x86_64", Some(36)), "x86_64-manylinux_2_36");
        assert_eq!(name("aarch64", Some(30)), "aarch64-manylinux_2_28");
        assert_eq!(name("x86_64", Some(99)), "x86_64-manylinux_2_40");
        assert_eq!(name("arm64_darwin", None), "aarch64-apple-darwin");
        assert_eq!(name("../x86_64", None), "x86_64-unknown-linux-musl");
    }
}
