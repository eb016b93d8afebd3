//! The destinations of the output of tasks. The engine decides what is printed when.
//!
//! # Layout
//! - [`reporter`]: takes each task that has ended.
//! - [`streams`]: titan's own stdout and stderr; [`replay`]: what `titan attach` writes to them.
//! - [`kernel_stream`]: an image or video on stdout.

mod kernel_stream;
pub(crate) mod replay;
pub(crate) mod reporter;
mod streams;
