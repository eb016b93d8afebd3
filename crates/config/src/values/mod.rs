//! Makes the values of tasks from lists and tables.
//!
//! # Layout
//! - [`combine`]: makes the values of each task from the sources.
//! - [`lines`], `table`: read a file or a pipe, one value or one row after the other.
//! - [`columns`], `quoted`, [`header`]: split a row into cells, and name them.
//! - [`split`], [`records`]: divide a stream into chunks of whole records.
//! - `error`: why values cannot be read.

pub mod columns;
pub mod combine;
mod error;
pub mod header;
pub mod lines;
mod quoted;
pub mod records;
pub mod split;
mod table;

use std::sync::Arc;

pub use error::{RowError, ValuesError};

/// Receives warnings about a list, a line each.
pub type Warn = Arc<dyn Fn(&str) + Send + Sync>;

/// Receives warnings and drops them.
#[cfg(test)]
fn silent() -> Warn {
    Arc::new(|_: &str| ())
}
