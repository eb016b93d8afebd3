//! Runs micromamba on this machine, with the user's settings for mirrors, proxies and certificates.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};

use serde::Deserialize;
use titan_config::Error;
use titan_config::text::printable_lines;
use titan_fs::{create_private_dir_all, write_private_file};
use titan_proto::terminal::visible_text;
use tokio::process::Command;

use super::request::{CUDA_VARIABLE, CondaRequest, EXPLICIT_MARKER};
use super::target::CondaTarget;

/// Number of lines that are reported from each end of a long error message.
const ERROR_CONTEXT_LINES: usize = 6;

/// What micromamba reports about a package. For an `@EXPLICIT` file, that is only what the URL shows.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct PackageRecord {
    #[serde(rename = "fn")]
    pub(super) file_name: String,
    pub(super) url: String,
    /// The platform, or `noarch`.
    pub(super) subdir: String,
    pub(super) sha256: String,
    pub(super) size: u64,
    pub(super) depends: Vec<String>,
    pub(super) constrains: Vec<String>,
}

#[derive(Deserialize)]
struct Plan {
    actions: Actions,
}

#[derive(Deserialize)]
struct Actions {
    /// All packages, in the order of installation.
    #[serde(rename = "LINK")]
    packages: Vec<PackageRecord>,
}

/// One use of micromamba, with a directory for its files that is removed on drop.
pub(super) struct Micromamba<'a> {
    project_root: &'a Path,
    scratch_dir: PathBuf,
    target: &'a CondaTarget,
}

impl<'a> Micromamba<'a> {
    pub(super) fn new(project_root: &'a Path, scratch_dir: &Path, target: &'a CondaTarget) -> io::Result<Self> {
        let scratch_dir = std::path::absolute(scratch_dir)?;
        titan_fs::cache::force_remove(&scratch_dir);
        // `micromamba create` would add the environment to the user's list, so `install` gets an empty one.
        create_private_dir_all(&scratch_dir.join("environment/conda-meta"))?;
        write_private_file(&scratch_dir.join("environment/conda-meta/history"), b"")?;
        Ok(Self { project_root, scratch_dir, target })
    }

    pub(super) async fn solve(&self, request: &CondaRequest) -> Result<Vec<PackageRecord>, Error> {
        let output = run(self.install_command(request)?.args(["--dry-run", "--json"])).await?;
        if !output.status.success() {
            // The JSON has no usable explanation.
            check(&run(self.install_command(request)?.arg("--dry-run")).await?)?;
        }
        let plan: Plan = serde_json::from_slice(&output.stdout)
            .map_err(|error| Error::local(format!("cannot parse the output of micromamba: {error}")))?;
        Ok(plan.actions.packages)
    }

    /// Downloads packages without their dependencies. Returns a directory that has, at some depth, the archive of each
    /// package next to a directory with its content.
    pub(super) async fn download(&self, request: &CondaRequest) -> Result<PathBuf, Error> {
        let packages_dir = self.scratch_dir.join("packages");
        let mut command = self.install_command(request)?;
        check(&run(command.args(["--download-only", "--no-deps"]).env("CONDA_PKGS_DIRS", &packages_dir)).await?)?;
        Ok(packages_dir)
    }

    fn install_command(&self, request: &CondaRequest) -> io::Result<Command> {
        // micromamba's installer sets this variable, and may not put the program on the `PATH`.
        let installed_path = std::env::var_os("MAMBA_EXE").filter(|path| Path::new(path).ends_with("micromamba"));
        let mut command = Command::new(installed_path.unwrap_or(OsString::from("micromamba")));
        command.args(["install", "--yes", "--no-pin", "--override-channels", "--platform", &self.target.platform]);
        command.arg("--prefix").arg(self.scratch_dir.join("environment"));
        command.args(request.channels.iter().map(|channel| format!("--channel={channel}"))).args(&request.specs);
        if !request.explicit_urls.is_empty() {
            let list_path = self.scratch_dir.join("packages.txt");
            write_private_file(
                &list_path,
                format!("{EXPLICIT_MARKER}\n{}\n", request.explicit_urls.join("\n")).as_bytes(),
            )?;
            command.arg("--file").arg(list_path);
        }
        command.envs(self.target.overrides()).env(CUDA_VARIABLE, &request.cuda_version).current_dir(self.project_root);
        Ok(command)
    }
}

impl Drop for Micromamba<'_> {
    fn drop(&mut self) {
        titan_fs::cache::force_remove(&self.scratch_dir);
    }
}

async fn run(command: &mut Command) -> Result<Output, Error> {
    command.stdin(Stdio::null()).kill_on_drop(true).output().await.map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => Error::usage("micromamba is not installed on this machine")
            .with_hint("install it as described at https://mamba.readthedocs.io; the hosts do not need it"),
        _ => Error::local(format!("cannot run micromamba: {error}")),
    })
}

/// Turns a failure into an error that has micromamba's message, without its log levels and repetitions.
fn check(output: &Output) -> Result<(), Error> {
    if output.status.success() {
        return Ok(());
    }
    let stderr = visible_text(&output.stderr);
    let mut lines: Vec<&str> = Vec::new();
    for line in stderr.lines().map(|line| line.split_once(" libmamba ").map_or(line, |(_level, message)| message)) {
        let is_noise = ["Security Warning", "Retrying in"].iter().any(|start| line.starts_with(start));
        if !line.trim().is_empty() && !is_noise && !lines.contains(&line) {
            lines.push(line);
        }
    }
    if lines.len() > 2 * ERROR_CONTEXT_LINES {
        lines.splice(ERROR_CONTEXT_LINES..lines.len() - ERROR_CONTEXT_LINES, ["    …"]);
    }
    Err(Error::usage(format!("micromamba failed: {}", printable_lines(&lines.join("\n")))))
}
