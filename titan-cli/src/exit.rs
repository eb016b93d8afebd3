//! Exit codes, the one form that errors have, and how titan ends by a signal.

use std::fmt;
use std::io::{self, Write as _};

use signal_hook::low_level::emulate_default_handler;
use titan_config::toml_file::ConfigError;
use titan_config::{Diagnostic, Error, ErrorKind};
use titan_engine::exit_code;
pub(crate) use titan_engine::exit_code::{
    BROKEN_PIPE, BUG, CANNOT_WRITE, NO_WORKERS, SIGNAL, SUCCESS, TASKS_FAILED, USAGE, of_ending,
};
use titan_lifecycle::LifecycleError;
use titan_spec::hosts::HostError;
use titan_store::ending::signal_came;

/// The table of exit codes in the `--help` of commands that run a batch.
pub(crate) const CODES_HELP: &str = "\
Exit codes:
  0              All tasks completed
  1              Some tasks failed
  2              Usage error
  3              No usable worker
  4              Local write error
  129, 130, 143  Stopped by a signal
  141            Broken pipe (stdout was closed)";

/// Ends titan by the signal that this exit code stands for, if that has come: a script around titan ends too then, as it does around
/// any other program. Otherwise nothing happens.
pub(crate) fn end_by_signal(code: u8) {
    // The first process of a container has no default actions: it would go on.
    if !signal_came() || code <= SIGNAL || rustix::process::getpid().is_init() {
        return;
    }
    let _ = io::stdout().flush();
    // It fails only for signals that nobody knows.
    let _ = emulate_default_handler(i32::from(code - SIGNAL));
}

/// The error of a command. `main` prints it and exits with its code.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) code: u8,
    report: Report,
}

#[derive(Debug)]
enum Report {
    /// Everything has been said, or stderr has no reader.
    Silent,
    Message {
        message: String,
        hint: Option<String>,
    },
    /// Text with its own `error:` prefix, such as an excerpt of a file.
    Formatted(String),
}

impl Failure {
    pub(crate) fn hinted(code: u8, message: impl fmt::Display, hint: impl fmt::Display) -> Self {
        Self { code, report: Report::Message { message: message.to_string(), hint: Some(hint.to_string()) } }
    }

    pub(crate) fn plain(code: u8, message: impl fmt::Display) -> Self {
        Self { code, report: Report::Message { message: message.to_string(), hint: None } }
    }

    pub(crate) fn silent(code: u8) -> Self {
        Self { code, report: Report::Silent }
    }

    /// Returns what to print.
    pub(crate) fn text(&self) -> Option<String> {
        match &self.report {
            Report::Silent => None,
            Report::Message { message, hint: Some(hint) } => Some(format!("error: {message}\n  hint: {hint}")),
            Report::Message { message, hint: None } => Some(format!("error: {message}")),
            Report::Formatted(text) => Some(text.clone()),
        }
    }
}

impl From<Error> for Failure {
    fn from(Error { kind, problem, remedy }: Error) -> Self {
        Self { code: exit_code::of_error(kind), report: Report::Message { message: problem, hint: remedy } }
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        let kind = if failure.code == USAGE { ErrorKind::Usage } else { ErrorKind::Local };
        let (problem, remedy) = match failure.report {
            Report::Silent => (String::new(), None),
            Report::Message { message, hint } => (message, hint),
            Report::Formatted(text) => (text.trim_start_matches("error: ").to_owned(), None),
        };
        Self { kind, problem, remedy }
    }
}

impl From<LifecycleError> for Failure {
    fn from(error: LifecycleError) -> Self {
        let code = error.exit_code();
        let report = match error {
            _ if code == BROKEN_PIPE => Report::Silent,
            LifecycleError::File(_) => Report::Formatted(error.to_string()),
            LifecycleError::Interrupted { .. } => Report::Formatted(format!("titan: {error}")),
            _ => Report::Message { message: error.to_string(), hint: error.hint() },
        };
        Self { code, report }
    }
}

impl From<HostError> for Failure {
    fn from(error: HostError) -> Self {
        LifecycleError::from(error).into()
    }
}

impl From<ConfigError> for Failure {
    fn from(error: ConfigError) -> Self {
        LifecycleError::from(error).into()
    }
}
