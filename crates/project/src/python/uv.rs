//! Runs uv on this machine.

use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::process::Stdio;
use std::{env, io};

use titan_config::Error;
use titan_config::text::printable;
use tokio::process::Command;

use super::target::Target;

/// Maximum number of lines of uv's error message that are reported.
const MAX_ERROR_LINES: usize = 6;
/// How uv says that it cannot get a build backend.
const BACKEND_UNAVAILABLE: [&str; 2] = ["Failed to resolve requirements from", "Failed to install requirements from"];

/// A uv command.
#[derive(Clone)]
pub(super) struct Uv<'a> {
    /// The working directory, where uv finds the project's settings.
    directory: &'a Path,
    arguments: Vec<OsString>,
    python: Option<OsString>,
    target: Option<&'a Target>,
}

impl<'a> Uv<'a> {
    pub(super) fn new(directory: &'a Path, arguments: &[&str]) -> Self {
        Self { directory, arguments: arguments.iter().map(OsString::from).collect(), python: None, target: None }
    }

    pub(super) fn arg(mut self, argument: impl AsRef<OsStr>) -> Self {
        self.arguments.push(argument.as_ref().to_owned());
        self
    }

    /// Selects the local interpreter, by its path or by a version requirement.
    pub(super) fn python(self, request: impl Into<OsString>) -> Self {
        Self { python: Some(request.into()), ..self }
    }

    pub(super) fn target(self, target: &'a Target) -> Self {
        Self { target: Some(target), ..self }
    }

    /// Runs a command that may build packages. If uv cannot download a build backend, one that is installed locally is used.
    pub(super) async fn run_with_backends(self) -> Result<String, Error> {
        let result = self.run().await;
        if result.as_ref().is_err_and(|error| BACKEND_UNAVAILABLE.iter().any(|text| error.problem.contains(text))) {
            let path = env::var_os("PATH").unwrap_or_default();
            let pythons: Vec<_> = env::split_paths(&path).map(|directory| directory.join("python3")).collect();
            for python in pythons.into_iter().filter(|python| python.is_file()) {
                if let Ok(output) = self.clone().python(python).arg("--no-build-isolation").run().await {
                    return Ok(output);
                }
            }
        }
        result
    }

    /// Returns the command's stdout.
    pub(super) async fn run(&self) -> Result<String, Error> {
        let mut uv = Command::new("uv");
        uv.args(&self.arguments).args(["--color", "never", "--no-progress"]).current_dir(self.directory);
        if let Some(python) = &self.python {
            uv.arg("--python").arg(python);
        }
        if let Some(Target { version, platform, macos_version }) = self.target {
            uv.args(["--python-version", version, "--python-platform", platform]);
            uv.envs(macos_version.iter().map(|version| ("MACOSX_DEPLOYMENT_TARGET", version)));
        }
        let output = uv.env("UV_NO_WRAP", "1").stdin(Stdio::null()).kill_on_drop(true).output().await;
        let output = output.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => Error::usage("uv is not installed on this machine")
                .with_hint("install it, for example with 'pipx install uv'"),
            _ => Error::local(format!("cannot run uv: {error}")),
        })?;
        match output.status.success() {
            true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
            false => {
                Err(Error::usage(format!("uv failed: {}", error_message(&String::from_utf8_lossy(&output.stderr)))))
            }
        }
    }
}

/// Returns uv's error message in one line, without its progress messages. Of a build's output, only the last line is kept.
fn error_message(stderr: &str) -> String {
    let lines: Vec<&str> = stderr.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    let first = lines.iter().position(|line| line.starts_with("error:") || line.starts_with('×')).unwrap_or(0);
    let mut parts = lines[first..].splitn(2, |line| ["[stdout]", "[stderr]"].contains(line));
    let message = parts.next().unwrap_or_default();
    let build_output = parts.next().unwrap_or_default();
    let cause = build_output.iter().take_while(|line| !line.starts_with("hint:")).last();
    let text = |line: &&str| {
        line.trim_start_matches("error:").trim_start_matches(['×', '╰', '├', '│', '─', '▶', ' ']).to_owned()
    };
    printable(&message.iter().take(MAX_ERROR_LINES).chain(cause).map(text).collect::<Vec<_>>().join(" "))
}
