//! The specification of a batch: what to run, with which values and files, and where.
//!
//! # Layout
//! - [`batch`]: the batch and its jobs, as they are stored, and the builder that validates a job; [`order`]: which tasks precede which.
//! - [`batch_file`]: reads a batch file; [`rules`]: parses short settings such as `--halt`.
//! - [`hosts`]: selects hosts, and compares them with what tasks request.
//! - [`paths`]: declared inputs and outputs; [`glob`]: path patterns; [`named_file`]: kernel options that name a file.

#![forbid(unsafe_code)]
#![expect(missing_docs, reason = "an internal crate: names that explain themselves have no comment")]
#![expect(
    rustdoc::private_intra_doc_links,
    reason = "module overviews link to private files, which keeps the links checked"
)]

pub mod batch;
pub mod batch_file;
pub mod glob;
pub mod hosts;
pub mod named_file;
pub mod order;
pub mod paths;
pub mod rules;
