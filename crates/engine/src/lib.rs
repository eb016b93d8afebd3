//! Runs a batch and prints nothing. This crate is internal and may change in any release.

#![forbid(unsafe_code)]
#![expect(missing_docs, reason = "an internal crate: names that explain themselves have no comment")]
#![expect(
    rustdoc::private_intra_doc_links,
    reason = "module overviews link to private files, which keeps the links checked"
)]

pub mod batch;
pub mod driver;
pub mod ending;
pub mod fetch;
pub mod files;
pub mod image_format;
pub mod intake;
pub mod launch;
pub mod on_finish;
pub mod python;
pub mod request;
pub mod reuse;
pub mod run;
pub mod runtime;
pub mod sinks;
pub mod snapshot;
pub mod state;
pub mod system;
pub mod tally;
pub mod tasks;
