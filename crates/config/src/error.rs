//! User-facing error types.

use std::borrow::Cow;
use std::{fmt, io};

/// An error message with an optional hint on how to fix the problem.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Error {
    /// The category of the error.
    pub kind: ErrorKind,
    /// The error message, without a final period.
    pub problem: String,
    /// A hint on how to fix the problem, unless the message makes that obvious.
    pub remedy: Option<String>,
}

/// The category of an [`Error`]: [`Usage`](Self::Usage), [`Local`](Self::Local) or [`Hosts`](Self::Hosts).
///
/// `Usage` and `Local` are associated constants that alias the variants `Asked` and `Here`. They work in expressions
/// and in exhaustive `match` patterns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// The user's request is invalid or cannot be satisfied. Prefer the alias [`ErrorKind::Usage`].
    Asked,
    /// An operation failed on the local machine. Prefer the alias [`ErrorKind::Local`].
    Here,
    /// No usable host is available.
    Hosts,
}

// `Usage` and `Local` are constants instead of variants for backward compatibility. Adding variants would break
// exhaustive matches, and renaming the existing variants would break `use ErrorKind::Asked`.
#[expect(non_upper_case_globals, reason = "these constants are used like variants")]
impl ErrorKind {
    /// The user's request is invalid or cannot be satisfied.
    pub const Usage: Self = Self::Asked;
    /// The local machine failed to store data or to start a process or thread.
    pub const Local: Self = Self::Here;
}

impl Error {
    /// Creates an error of kind [`ErrorKind::Usage`].
    pub fn usage(message: impl fmt::Display) -> Self {
        Self { kind: ErrorKind::Usage, problem: message.to_string(), remedy: None }
    }

    /// Creates an error of kind [`ErrorKind::Local`].
    pub fn local(message: impl fmt::Display) -> Self {
        Self { kind: ErrorKind::Local, problem: message.to_string(), remedy: None }
    }

    /// Creates an error of kind [`ErrorKind::Hosts`].
    pub fn hosts(message: impl fmt::Display) -> Self {
        Self { kind: ErrorKind::Hosts, problem: message.to_string(), remedy: None }
    }

    /// Adds a hint on how to fix the problem.
    pub fn with_hint(self, hint: impl fmt::Display) -> Self {
        Self { remedy: Some(hint.to_string()), ..self }
    }
}

/// Aliases kept for backward compatibility.
impl Error {
    /// Alias of [`Error::usage`].
    pub fn asked(message: impl fmt::Display) -> Self {
        Self::usage(message)
    }

    /// Alias of [`Error::local`].
    pub fn here(message: impl fmt::Display) -> Self {
        Self::local(message)
    }

    /// Alias of [`Error::hosts`].
    pub fn of_hosts(message: impl fmt::Display) -> Self {
        Self::hosts(message)
    }

    /// Alias of [`Error::with_hint`].
    pub fn with_remedy(self, hint: impl fmt::Display) -> Self {
        self.with_hint(hint)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.remedy {
            Some(hint) => write!(f, "{} ({hint})", self.problem),
            None => f.write_str(&self.problem),
        }
    }
}

impl std::error::Error for Error {}

/// A typed, user-facing error that converts to [`Error`].
///
/// The conversion drops the error's source, because adding a field to [`Error`] would be a breaking change.
pub trait Diagnostic: std::error::Error {
    /// Returns the category, which determines the exit code.
    fn kind(&self) -> ErrorKind {
        ErrorKind::Usage
    }

    /// Returns a hint on how to fix the problem, or `None` if the message makes the fix obvious.
    fn hint(&self) -> Option<String> {
        None
    }
}

impl<E: Diagnostic> From<E> for Error {
    fn from(error: E) -> Self {
        Self { kind: error.kind(), problem: error.to_string(), remedy: error.hint() }
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::InvalidInput { Self::usage(error) } else { Self::local(error) }
    }
}

/// An error from parsing a single value.
///
/// It is displayed as `problem: hint`. In an error report for a TOML file, the hint is shown next to the value instead.
///
/// The problem type `P` is an error enum, or a static message if the parser's errors carry no data.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{problem}{}{hint}", if hint.is_empty() { "" } else { ": " })]
pub struct ValueError<P = &'static str> {
    /// The reason why the value is invalid.
    pub problem: P,
    /// A suggested fix. May be empty.
    pub hint: Cow<'static, str>,
}

impl<P> ValueError<P> {
    pub fn new(problem: P, hint: impl Into<Cow<'static, str>>) -> Self {
        Self { problem, hint: hint.into() }
    }
}

impl<P> From<P> for ValueError<P> {
    fn from(problem: P) -> Self {
        Self::new(problem, "")
    }
}
