//! User-facing error types.

use std::borrow::Cow;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::{fmt, io};

/// An error message with an optional hint on how to fix the problem.
///
/// If an operation of the system has caused the error, [`source`](std::error::Error::source) leads to its
/// [`io::Error`]. Comparisons ignore the source.
#[derive(Debug)]
#[non_exhaustive]
pub struct Error {
    /// The category of the error.
    pub kind: ErrorKind,
    /// The error message, without a final period.
    pub problem: String,
    /// A hint on how to fix the problem, unless the message makes that obvious.
    pub remedy: Option<String>,
    /// The error from which this one was converted.
    original: AssertUnwindSafe<Option<Arc<dyn std::error::Error + Send + Sync>>>,
}

/// The category of an [`Error`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The user's request is invalid or cannot be satisfied.
    Usage,
    /// The local machine failed to store data or to start a process or thread.
    Local,
    /// No usable host is available.
    Hosts,
}

impl Error {
    /// Creates an error of the given kind.
    pub fn new(kind: ErrorKind, message: impl fmt::Display) -> Self {
        Self { kind, problem: message.to_string(), remedy: None, original: AssertUnwindSafe(None) }
    }

    /// Creates an error of kind [`ErrorKind::Usage`].
    pub fn usage(message: impl fmt::Display) -> Self {
        Self::new(ErrorKind::Usage, message)
    }

    /// Creates an error of kind [`ErrorKind::Local`].
    pub fn local(message: impl fmt::Display) -> Self {
        Self::new(ErrorKind::Local, message)
    }

    /// Creates an error of kind [`ErrorKind::Hosts`].
    pub fn hosts(message: impl fmt::Display) -> Self {
        Self::new(ErrorKind::Hosts, message)
    }

    /// Adds a hint on how to fix the problem.
    pub fn with_hint(self, hint: impl fmt::Display) -> Self {
        Self { remedy: Some(hint.to_string()), ..self }
    }

    /// Replaces the hint, or removes it.
    #[doc(hidden)]
    pub fn with_optional_hint(self, hint: Option<String>) -> Self {
        Self { remedy: hint, ..self }
    }

    /// Replaces the message with one that is computed from it.
    #[doc(hidden)]
    pub fn map_message(self, map: impl FnOnce(String) -> String) -> Self {
        Self { problem: map(self.problem), ..self }
    }

    fn convert(kind: ErrorKind, error: impl std::error::Error + Send + Sync + 'static) -> Self {
        let problem = error.to_string();
        Self { kind, problem, remedy: None, original: AssertUnwindSafe(Some(Arc::new(error))) }
    }
}

impl Clone for Error {
    fn clone(&self) -> Self {
        let original = AssertUnwindSafe(self.original.0.clone());
        Self { kind: self.kind, problem: self.problem.clone(), remedy: self.remedy.clone(), original }
    }
}

impl PartialEq for Error {
    fn eq(&self, other: &Self) -> bool {
        (self.kind, &self.problem, &self.remedy) == (other.kind, &other.problem, &other.remedy)
    }
}

impl Eq for Error {}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.remedy {
            Some(hint) => write!(f, "{} ({hint})", self.problem),
            None => f.write_str(&self.problem),
        }
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        let original = self.original.as_deref()?;
        // Any other type is private to Titan, and would only repeat the message.
        if original.is::<io::Error>() { Some(original) } else { original.source() }
    }
}

/// A typed, user-facing error that converts to [`Error`].
pub trait Diagnostic: std::error::Error + Send + Sync + 'static {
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
        let hint = error.hint();
        Self::convert(error.kind(), error).with_optional_hint(hint)
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        let is_usage = error.kind() == io::ErrorKind::InvalidInput;
        Self::convert(if is_usage { ErrorKind::Usage } else { ErrorKind::Local }, error)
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

#[cfg(test)]
mod tests {
    use std::error::Error as _;

    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("cannot save")]
    struct SaveError(#[source] io::Error);

    impl Diagnostic for SaveError {}

    #[test]
    fn source_is_the_system_error_also_after_a_change_of_the_message() {
        let disk_full = || io::Error::from(io::ErrorKind::StorageFull);
        for error in [Error::from(disk_full()), Error::from(SaveError(disk_full()))] {
            let error = error.map_message(|message| format!("batch a: {message}")).with_hint("free space");
            let source = error.source().and_then(|source| source.downcast_ref::<io::Error>());
            assert_eq!(source.map(io::Error::kind), Some(io::ErrorKind::StorageFull));
        }
        assert!(Error::usage("no values").source().is_none());
    }
}
