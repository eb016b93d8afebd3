//! Exit codes, and the error type that all commands return.

use std::fmt;
use std::io::{self, Write as _};

use signal_hook::low_level::emulate_default_handler;
use titan_config::text::printable_lines;
use titan_config::toml_file::ConfigError;
use titan_config::{Diagnostic, Error, ErrorKind};
use titan_engine::exit_code;
pub(crate) use titan_engine::exit_code::{
    BROKEN_PIPE, BUG, CANNOT_WRITE, NO_WORKERS, SIGNAL_BASE, SUCCESS, TASKS_FAILED, USAGE, for_shutdown,
};
use titan_lifecycle::LifecycleError;
use titan_spec::hosts::HostError;
use titan_store::shutdown::signal_received;

/// The table of exit codes in the `--help` of commands that run a batch.
pub(crate) const EXIT_CODES_HELP: &str = "\
Exit codes:
  0              All tasks completed
  1              Some tasks failed
  2              Usage error
  3              No usable worker
  4              Local write error
  129, 130, 143  Stopped by a signal
  141            Broken pipe (stdout was closed)";

/// Terminates the process with the signal that `code` encodes as [`SIGNAL_BASE`] plus the signal number. Does nothing
/// if no signal was received.
///
/// A calling shell script then sees that Titan was killed by the signal, and stops too, as it does for other programs.
pub(crate) fn reraise_signal(code: u8) {
    // PID 1 of a container has no default signal actions, so the signal would not terminate it.
    if !signal_received() || code <= SIGNAL_BASE || rustix::process::getpid().is_init() {
        return;
    }
    let _ = io::stdout().flush();
    // This fails only for unknown signals.
    let _ = emulate_default_handler(i32::from(code - SIGNAL_BASE));
}

/// The error of a command. `main` prints it and exits with its code.
#[derive(Debug)]
pub(crate) struct CliError {
    pub(crate) code: u8,
    output: ErrorOutput,
}

/// What is printed on stderr for a [`CliError`].
#[derive(Debug)]
enum ErrorOutput {
    /// Nothing is printed, because the error was already reported or the output pipe is closed.
    Silent,
    Message {
        message: String,
        hint: Option<String>,
    },
    /// Text with its own `error:` prefix, such as an excerpt of a file.
    Formatted(String),
}

impl CliError {
    pub(crate) fn with_hint(code: u8, message: impl fmt::Display, hint: impl fmt::Display) -> Self {
        Self { code, output: ErrorOutput::Message { message: message.to_string(), hint: Some(hint.to_string()) } }
    }

    pub(crate) fn new(code: u8, message: impl fmt::Display) -> Self {
        Self { code, output: ErrorOutput::Message { message: message.to_string(), hint: None } }
    }

    pub(crate) fn silent(code: u8) -> Self {
        Self { code, output: ErrorOutput::Silent }
    }

    /// Returns the text to print on stderr, or `None` if the error is silent.
    pub(crate) fn render(&self) -> Option<String> {
        match &self.output {
            ErrorOutput::Silent => None,
            ErrorOutput::Message { message, hint: Some(hint) } => {
                Some(printable_lines(&format!("error: {message}\n  hint: {hint}")))
            }
            ErrorOutput::Message { message, hint: None } => Some(printable_lines(&format!("error: {message}"))),
            ErrorOutput::Formatted(text) => Some(text.clone()),
        }
    }
}

impl From<Error> for CliError {
    fn from(Error { kind, problem: message, remedy: hint, .. }: Error) -> Self {
        Self { code: exit_code::for_error(kind), output: ErrorOutput::Message { message, hint } }
    }
}

impl From<CliError> for Error {
    fn from(error: CliError) -> Self {
        let kind = if error.code == USAGE { ErrorKind::Usage } else { ErrorKind::Local };
        let (message, hint) = match error.output {
            ErrorOutput::Silent => (String::new(), None),
            ErrorOutput::Message { message, hint } => (message, hint),
            ErrorOutput::Formatted(text) => (text.trim_start_matches("error: ").to_owned(), None),
        };
        Self::new(kind, message).with_optional_hint(hint)
    }
}

impl From<LifecycleError> for CliError {
    fn from(error: LifecycleError) -> Self {
        let code = error.exit_code();
        let output = match error {
            _ if code == BROKEN_PIPE => ErrorOutput::Silent,
            LifecycleError::ConfigFile(_) => ErrorOutput::Formatted(error.to_string()),
            LifecycleError::Interrupted { .. } => ErrorOutput::Formatted(format!("titan: {error}")),
            _ => ErrorOutput::Message { message: error.to_string(), hint: error.hint() },
        };
        Self { code, output }
    }
}

impl From<HostError> for CliError {
    fn from(error: HostError) -> Self {
        LifecycleError::from(error).into()
    }
}

impl From<ConfigError> for CliError {
    fn from(error: ConfigError) -> Self {
        LifecycleError::from(error).into()
    }
}
