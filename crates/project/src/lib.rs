//! Moves a project's files between the local machine and tasks.
//!
//! # Layout
//! - [`files`]: lists a task's inputs, and tracks the version that each task wrote.
//! - [`snapshot`]: fixes the shared inputs when a batch starts; [`python`]: builds its Python environment.
//! - [`commit`]: moves outputs into the project; [`fetch`]: downloads the files that hosts have kept.
//! - [`reuse`]: finds the results of earlier batches that are still valid.
//!
//! # The file model
//! - A *snapshot* fixes the shared inputs by hash when a batch starts, and travels with a handover.
//! - A task's result is a *change set*: the files that it wrote, and a *removal* for each input that it changed or deleted. A removal
//!   names the version that the task saw, so any process can decide about conflicts from the result alone. Released managers, which do
//!   not know removals, refuse agents of other builds.
//! - One `Committer` places all change sets and logs each task's *versions*. A task's *view* is the snapshot plus the newest versions of
//!   its predecessors.
//! - A large version is read from the project, and moves to the *version store* only when it is replaced, so that a pipeline does not
//!   need twice the disk space. Caches such as `target/` go only to the store, because the local ones may be for another platform. The
//!   store has one copy per content, so the journal has each version's mode and time.
//! - A file is replaced by an atomic exchange, which is undone if the old file has been edited.
//! - Changes that are not downloaded move to the host cache. `titan fetch` and `--venv` reach a host outside any session, through a
//!   request-reply mode of the agent.
//! - Hosts cache a Python environment by its dependency files. Each batch adds a *project layer*: editable installs that are built
//!   locally and redirected to the task directory. An edit therefore reinstalls no dependency, and affects no running batch. For
//!   `--reuse`, a task's identity includes the hashes of both.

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
