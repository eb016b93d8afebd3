//! The error type for operations on stored batches.

use std::{error, fmt};

use titan_config::{Diagnostic, Error, ErrorKind};
use titan_lifecycle::LifecycleError;

/// An error returned by a [`Batch`](crate::Batch), a [`BatchFile`](crate::BatchFile) or a [`Run`](crate::Run).
///
/// It can be converted into an [`Error`], but that conversion loses the [`source`](error::Error::source).
#[derive(Debug)]
pub struct BatchError(pub(super) LifecycleError);

impl BatchError {
    /// Returns the category of the error.
    pub fn kind(&self) -> ErrorKind {
        self.0.kind()
    }

    /// Returns a hint on how to fix the problem, or `None` if the message is self-explanatory.
    pub fn hint(&self) -> Option<String> {
        self.0.hint()
    }
}

impl fmt::Display for BatchError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl error::Error for BatchError {
    fn source(&self) -> Option<&(dyn error::Error + 'static)> {
        self.0.source()
    }
}

impl From<Error> for BatchError {
    fn from(error: Error) -> Self {
        Self(error.into())
    }
}

impl From<BatchError> for Error {
    fn from(error: BatchError) -> Self {
        error.0.into()
    }
}
