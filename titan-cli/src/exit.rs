//! Exit codes, the one form that errors have, and how titan ends by a signal.

use std::fmt;
use std::io::{self, Write as _};

use signal_hook::low_level::emulate_default_handler;
use titan::Error;
use titan_config::toml_file::ConfigError;
pub(crate) use titan_engine::exit_code::{
    BROKEN_PIPE, BUG, CANNOT_WRITE, NO_WORKERS, SIGNAL, SUCCESS, TASKS_FAILED, USAGE,
};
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

/// Reason why a command can't do what was asked. `main` prints it once.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Failure {
    pub(crate) code: u8,
    /// The message, complete; None: nothing is printed.
    pub(crate) message: Option<String>,
}

impl Failure {
    /// A failure with a remedy.
    pub(crate) fn hinted(code: u8, message: impl fmt::Display, hint: impl fmt::Display) -> Self {
        Self { code, message: Some(format!("error: {message}\n  hint: {hint}")) }
    }

    /// A failure whose message says it all.
    pub(crate) fn plain(code: u8, message: impl fmt::Display) -> Self {
        Self { code, message: Some(format!("error: {message}")) }
    }

    /// A failure whose text is already complete.
    pub(crate) fn complete(code: u8, text: impl fmt::Display) -> Self {
        Self { code, message: Some(text.to_string()) }
    }

    /// A failure with nothing but a code: everything was said before, or there is nobody to say it to.
    pub(crate) fn silent(code: u8) -> Self {
        Self { code, message: None }
    }
}

impl From<Error> for Failure {
    fn from(Error { kind, problem, remedy }: Error) -> Self {
        let code = titan_engine::exit_code::of_error(kind);
        match remedy {
            Some(remedy) => Self::hinted(code, problem, remedy),
            None => Self::plain(code, problem),
        }
    }
}

impl From<HostError> for Failure {
    fn from(error: HostError) -> Self {
        match error {
            HostError::File(error) => error.into(),
            error => Error::from(error).into(),
        }
    }
}

impl From<ConfigError> for Failure {
    fn from(error: ConfigError) -> Self {
        Self::complete(USAGE, error)
    }
}
