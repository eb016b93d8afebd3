//! Runs a batch and prints nothing. This crate is internal and may change in any release.

#![forbid(unsafe_code)]
#![expect(missing_docs, reason = "an internal crate: names that explain themselves have no comment")]
#![expect(
    rustdoc::private_intra_doc_links,
    reason = "module overviews link to private files, which keeps the links checked"
)]

pub mod driver;
pub mod exit_code;
pub mod image_format;
pub mod json;
pub mod on_finish;
pub mod outcome;
pub mod run;
pub mod runtime;
pub mod sinks;
pub mod summary;
pub mod tally;
pub mod tasks;
