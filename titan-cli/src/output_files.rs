//! The files that hold the output of a batch that runs without a terminal.

/// File in a batch's directory that holds the stdout of the background process.
pub(crate) const PRINTED: &str = "printed";
/// File in a batch's directory that holds the stderr of the background process.
pub(crate) const SAID: &str = "said";
/// Marker file that exists if part of the output went to a terminal instead of [`PRINTED`].
pub(crate) const ELSEWHERE: &str = "printed-elsewhere";
