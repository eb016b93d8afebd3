//! Shared helpers for decoding the parameters of built-in kernels.

use crate::{ComputeError, OptionError};

/// An error from decoding a built-in kernel's parameters.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ParamsError {
    #[error("the {kernel} kernel does not recognize the parameter format (possibly from another version of Titan)")]
    UnknownFormat { kernel: &'static str },
    #[error("expected {expected} bytes, got {actual}")]
    WrongLength { expected: usize, actual: usize },
    #[error("expected at least {minimum} bytes, got {actual}")]
    TooShort { minimum: usize, actual: usize },
    #[error("unexpected end of data")]
    Truncated,
    #[error("invalid {field}")]
    InvalidField { field: &'static str },
    #[error("unknown {field} {value}")]
    UnknownFieldValue { field: &'static str, value: u8 },
    /// The number of samples per pixel along each axis is not supported.
    #[error("invalid sample grid size {0}")]
    InvalidSampleGrid(u32),
    #[error("the data does not describe a view for 'titan explore'")]
    NotAnExploreView,
    #[error("the center must have the form RE,IM")]
    MalformedCenter,
    #[error("the center or width is not a number")]
    NotANumber,
    /// A zoom video goes deeper than the smallest supported width in the complex plane.
    #[error("the last frame is narrower than 1e-5000")]
    FrameTooNarrow,
    #[error(transparent)]
    OutOfRange(#[from] OptionError),
}

impl From<ParamsError> for ComputeError {
    fn from(error: ParamsError) -> Self {
        Self::BadParams { reason: error.to_string() }
    }
}

/// Copies the `LENGTH` bytes at `offset` into an array.
pub(crate) fn read_field<const LENGTH: usize>(bytes: &[u8], offset: usize) -> [u8; LENGTH] {
    std::array::from_fn(|i| bytes[offset + i])
}
