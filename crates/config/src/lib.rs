//! Parses and validates user input: the cluster file, value lists, command patterns and units.
//!
//! This crate is internal, except for [`cluster`], [`Error`] and [`ErrorKind`], which the `titan` crate re-exports.

#![forbid(unsafe_code)]
#![expect(missing_docs, reason = "internal crate; self-explanatory items are not documented")]

pub mod as_text;
pub mod cluster;
pub mod encoding;
mod error;
pub mod paths;
pub mod policy;
pub mod ranges;
pub mod suggest;
pub mod templates;
pub mod text;
pub mod toml_file;
pub mod units;
pub mod value_regex;
pub mod values;

// Exported from the crate root, because exporting them from `cluster` would add them to the released API.
pub use cluster::pod_settings::{PodError, parse_partial_pod, parse_pod};
pub use cluster::srun_options::{SrunError, SrunErrorKind, parse_srun_options};
pub use error::{Diagnostic, Error, ErrorKind, ValueError};
