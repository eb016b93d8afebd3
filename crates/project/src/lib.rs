//! Moves a project's files between the local machine and tasks.
//!
//! # Layout
//! - [`files`]: lists a task's inputs, and tracks the version that each task wrote.
//! - [`snapshot`]: fixes the shared inputs when a batch starts; [`python`]: builds its Python environment.
//! - [`commit`]: moves outputs into the project; [`fetch`]: downloads the files that hosts have kept.
//! - [`reuse`]: finds the results of earlier batches that are still valid.

#![forbid(unsafe_code)]
#![expect(missing_docs, reason = "an internal crate: names that explain themselves have no comment")]
#![expect(
    rustdoc::private_intra_doc_links,
    reason = "module overviews link to private files, which keeps the links checked"
)]

pub mod commit;
pub mod fetch;
pub mod files;
pub mod python;
pub mod reuse;
pub mod snapshot;
