//! Parses and validates what users write: the cluster file, value lists, command patterns and units.
//!
//! This crate is internal, except for [`cluster`] and the error types, which the crate `titan` re-exports.

#![forbid(unsafe_code)]
#![expect(missing_docs, reason = "an internal crate: names that explain themselves have no comment")]

pub mod as_text;
pub mod cluster;
mod error;
pub mod paths;
pub mod pattern;
pub mod ranges;
pub mod saved;
pub mod suggest;
pub mod text;
pub mod toml_file;
pub mod units;
pub mod values;

pub use error::{Diagnostic, Error, ErrorKind};
