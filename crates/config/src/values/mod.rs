//! Reads the input values of tasks from lists and tables, and splits input streams into chunks.
//!
//! # Layout
//! - [`combine`]: combines the input sources (files, pipes and argument lists) into the values of each task.
//! - [`lines`], `table`: read a file or pipe incrementally, one value or one table row at a time.
//! - [`columns`], `quoted`: split a row into cells.
//! - [`header`]: column names; `preamble`: the text above them.
//! - [`named_table`]: reads an entire table whose columns become the placeholders of a batch file.
//! - `shuffle`: a random order of the tasks.
//! - [`split`], [`records`]: split a byte stream into chunks of complete records.
//! - `error`: errors from reading values.

pub mod columns;
pub mod combine;
mod error;
pub mod header;
pub mod lines;
pub mod named_table;
mod preamble;
mod quoted;
pub mod records;
mod shuffle;
pub mod split;
mod table;

use std::sync::Arc;

pub use error::{RowError, ValuesError};

/// A callback that receives single-line warnings about the input.
pub type WarningHandler = Arc<dyn Fn(&str) + Send + Sync>;

/// Returns a handler that discards all warnings.
pub fn ignore_warnings() -> WarningHandler {
    Arc::new(|_: &str| ())
}
