//! Writes task output to its destinations. The engine decides what is printed and when.
//!
//! - [`reporter`] handles the result of each finished task.
//! - [`streams`] writes to stdout and stderr without blocking.
//! - [`replay`] copies the saved output of a background process, for `titan attach`.
//! - [`kernel_stream`] writes an image or video to stdout.

mod kernel_stream;
pub(crate) mod replay;
pub(crate) mod reporter;
mod streams;
