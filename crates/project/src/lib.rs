//! Moves a project's files between the local machine and tasks.
//!
//! # Layout
//!
//! - [`files`]: lists a task's inputs, and tracks the file versions that each task wrote.
//! - [`snapshot`]: records the shared inputs when a batch starts.
//! - [`python`]: installs the project's Python environment on the hosts.
//! - [`commit`]: moves outputs into the project.
//! - [`fetch`]: downloads the files that hosts have retained.
//! - [`reuse`]: finds the results of earlier batches that are still valid.
//!
//! # The file model
//!
//! - A file has two paths: its *local path* on this machine, and its *task path*, which is relative to the task's
//!   working directory.
//! - A *snapshot* pins the shared inputs by hash when a batch starts. It is uploaded if the batch is detached.
//! - A task's result is a *change set*: the files that the task wrote, and a *removal* for each input that it changed
//!   or deleted. A removal identifies the version that the task received, so any process can detect conflicts from the
//!   result alone. Released managers that predate removals never see one, because they reject agents of other builds.
//! - A single `Committer` applies all change sets, and journals the file *versions* that each task wrote. A task's
//!   *view* is the snapshot plus the newest versions written by its predecessors.
//! - A large version is read from the project, and moves to the *version store* only when it is replaced, so that a
//!   pipeline does not need twice the disk space. Cache directories such as `target/` go only to the store, because the
//!   local ones may be for another platform. The store deduplicates by content, so each version's mode and modification
//!   time are in the journal.
//! - A file is replaced by an atomic exchange, which is rolled back if the old file has been edited.
//! - Changes that are not downloaded move to the host's cache. `titan fetch` and `--venv` contact a host outside any
//!   session, through a request-reply mode of the agent.
//! - Hosts cache a Python environment by the hash of its dependency files. Each batch adds a *project layer*: editable
//!   installs that are built locally and redirected to the task directory. Editing the project therefore reinstalls no
//!   dependency and affects no running batch. For `--reuse`, a task's identity includes the hashes of both the
//!   dependency files and the layer.

#![forbid(unsafe_code)]
#![expect(missing_docs, reason = "internal crate; self-explanatory items are not documented")]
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
