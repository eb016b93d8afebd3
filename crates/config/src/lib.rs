//! Parses and validates what users write: the cluster file, value lists, command patterns and units.
//!
//! This crate is internal, except for [`cluster`], [`Error`] and [`ErrorKind`], which the crate `titan` re-exports.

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

// These are not exported from `cluster`, where they would become part of the released API.
pub use cluster::pod_settings::{PodError, parse_partial_pod, parse_pod};
pub use cluster::srun_options::{SrunError, SrunProblem, parse_srun_options};
pub use error::{Diagnostic, Error, ErrorKind, ValueError};
