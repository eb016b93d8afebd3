//! The destinations of the output of tasks. The engine decides what is printed when.
//!
//! # Layout
//! - [`reporter`]: takes each task that has ended.
//! - [`record`]: the JSON object of a task.
//! - [`results`], [`joblog`]: `--results` and `--joblog`.
//! - [`streams`]: titan's own stdout and stderr; [`replay`]: what `titan attach` writes to them.
//! - [`kernel_stream`]: an image or video on stdout.

pub(crate) mod joblog;
mod kernel_stream;
pub(crate) mod record;
pub(crate) mod replay;
pub(crate) mod reporter;
pub(crate) mod results;
mod streams;
