//! Runs uv on this machine.

use std::ffi::{OsStr, OsString};
use std::io::{Seek, Write};
use std::path::Path;
use std::process::{Output, Stdio};
use std::{env, io};

use titan_config::Error;
use titan_config::text::printable;
use titan_platform::fs::anonymous_file;
use titan_proto::terminal::visible_text;
use tokio::process::Command;

use super::credentials::{PrivateIndexes, redact};
use super::target::PythonTarget;

/// Maximum number of lines of uv's error message that are reported.
const MAX_ERROR_LINES: usize = 6;
/// The messages that uv prints when it cannot obtain a build backend.
const BACKEND_UNAVAILABLE_ERRORS: [&str; 2] =
    ["Failed to resolve requirements from", "Failed to install requirements from"];

/// A builder for a uv invocation.
#[derive(Clone)]
pub(super) struct UvCommand<'a> {
    /// The working directory, where uv finds the project's settings.
    working_dir: &'a Path,
    args: Vec<OsString>,
    local_python: Option<OsString>,
    target_python: Option<&'a PythonTarget>,
    private_indexes: Option<&'a PrivateIndexes>,
    stdin: Option<&'a str>,
}

impl<'a> UvCommand<'a> {
    pub(super) fn new(working_dir: &'a Path, args: &[&str]) -> Self {
        Self {
            working_dir,
            args: args.iter().map(OsString::from).collect(),
            local_python: None,
            target_python: None,
            private_indexes: None,
            stdin: None,
        }
    }

    pub(super) fn arg(mut self, arg: impl AsRef<OsStr>) -> Self {
        self.args.push(arg.as_ref().to_owned());
        self
    }

    /// Selects the local interpreter, by its path or by a version requirement.
    pub(super) fn local_python(self, request: impl Into<OsString>) -> Self {
        Self { local_python: Some(request.into()), ..self }
    }

    /// Selects the Python version and platform to resolve or install packages for.
    pub(super) fn target_python(self, target: &'a PythonTarget) -> Self {
        Self { target_python: Some(target), ..self }
    }

    pub(super) fn private_indexes(self, indexes: &'a PrivateIndexes) -> Self {
        Self { private_indexes: Some(indexes), ..self }
    }

    pub(super) fn stdin(self, text: &'a str) -> Self {
        Self { stdin: Some(text), ..self }
    }

    /// Runs a command that may build packages.
    ///
    /// If uv cannot download a build backend, one of the local interpreters may have it installed. The command is then
    /// retried without build isolation, with each `python3` on the `PATH`.
    pub(super) async fn run_with_backend_fallback(self) -> Result<String, Error> {
        let result = self.run().await;
        if result
            .as_ref()
            .is_err_and(|error| BACKEND_UNAVAILABLE_ERRORS.iter().any(|text| error.problem.contains(text)))
        {
            let search_path = env::var_os("PATH").unwrap_or_default();
            let pythons: Vec<_> = env::split_paths(&search_path).map(|directory| directory.join("python3")).collect();
            for python in pythons.into_iter().filter(|python| python.is_file()) {
                if let Ok(output) = self.clone().local_python(python).arg("--no-build-isolation").run().await {
                    return Ok(output);
                }
            }
        }
        result
    }

    fn open_stdin(&self) -> io::Result<Stdio> {
        let Some(text) = self.stdin else { return Ok(Stdio::null()) };
        let mut file = anonymous_file()?;
        file.write_all(text.as_bytes())?;
        file.rewind()?;
        Ok(file.into())
    }

    /// Runs the command and returns its stdout.
    pub(super) async fn run(&self) -> Result<String, Error> {
        Ok(String::from_utf8_lossy(&self.output().await?.stdout).into_owned())
    }

    /// Runs the command, and returns its output if it succeeds.
    pub(super) async fn output(&self) -> Result<Output, Error> {
        let mut uv = Command::new("uv");
        uv.args(&self.args).args(["--color", "never", "--no-progress"]).current_dir(self.working_dir);
        if let Some(python) = &self.local_python {
            uv.arg("--python").arg(python);
        }
        if let Some(PythonTarget { version, platform, macos_version }) = self.target_python {
            uv.args(["--python-version", version, "--python-platform", platform]);
            uv.envs(macos_version.iter().map(|version| ("MACOSX_DEPLOYMENT_TARGET", version)));
        }
        uv.envs(self.private_indexes.into_iter().flat_map(PrivateIndexes::variables));
        let output = uv.env("UV_NO_WRAP", "1").stdin(self.open_stdin()?).kill_on_drop(true).output().await;
        let output = output.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => Error::usage("uv is not installed on this machine")
                .with_hint("install it, for example with 'pipx install uv'"),
            _ => Error::local(format!("cannot run uv: {error}")),
        })?;
        if !output.status.success() {
            return Err(Error::usage(format!("uv failed: {}", condense_stderr(&visible_text(&output.stderr)))));
        }
        Ok(output)
    }
}

/// Condenses uv's stderr into a single line. Drops progress messages, and all but the last line of a build's output.
fn condense_stderr(stderr: &str) -> String {
    let stderr = redact(stderr);
    let lines: Vec<&str> = stderr.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    let error_start = lines.iter().position(|line| line.starts_with("error:") || line.starts_with('×')).unwrap_or(0);
    let mut parts = lines[error_start..].splitn(2, |line| ["[stdout]", "[stderr]"].contains(line));
    let message_lines = parts.next().unwrap_or_default();
    let build_output = parts.next().unwrap_or_default();
    let last_build_line = build_output.iter().take_while(|line| !line.starts_with("hint:")).last();
    let strip_decoration = |line: &&str| {
        line.trim_start_matches("error:").trim_start_matches(['×', '╰', '├', '│', '─', '▶', ' ']).to_owned()
    };
    printable(
        &message_lines
            .iter()
            .take(MAX_ERROR_LINES)
            .chain(last_build_line)
            .map(strip_decoration)
            .collect::<Vec<_>>()
            .join(" "),
    )
}
