//! Stores and serializes file contents. Both the agent and the machine that submits a batch use this crate.
//!
//! # Layout
//! - [`store`]: a directory of blobs, which are file contents that are named after their hash.
//! - [`partial`]: the files of blobs that are still being written.
//! - [`pins`]: protects the blobs that a process needs from eviction. [`unused`] lists the others.
//! - [`download`]: requests the blobs that a store lacks. [`delta`] finds their parts in earlier versions.
//! - [`archive`]: serializes directory trees as a stream of records.
//! - [`database`]: recognizes databases and their journals.
//! - [`parallel`]: spreads the work for many files over threads.

#![forbid(unsafe_code)]
#![expect(missing_docs, reason = "internal crate: self-explanatory items are not documented")]

pub mod archive;
pub mod database;
pub mod delta;
pub mod download;
pub mod parallel;
pub mod partial;
pub mod pins;
pub mod store;
pub mod unused;
