//! Moves a project's files between the local machine and tasks.
//!
//! # Layout
//!
//! - [`files`]: lists and hashes local files, and tracks the file versions that each task wrote.
//! - [`reads`]: resolves what a task reads to files, each with its source.
//! - [`staging`]: turns those files into the listings of an attempt, and into its signature.
//! - [`snapshot`]: records the shared inputs when a batch starts.
//! - [`environment`]: installs the jobs' Python and conda environments on the hosts.
//! - [`commit`]: moves outputs into the project.
//! - [`fetch`]: downloads the files that hosts have retained.
//! - [`report`]: lists the outputs that may differ from those of running the tasks locally.
//! - [`reuse`]: finds the results of earlier batches that are still valid.
//!
//! # The file model
//!
//! - A file has two paths: its *local path* on this machine, and its *task path*, which is relative to the task's
//!   working directory (the *task directory*). They are equal unless the user declares the file with a `/./` marker:
//!   `/data/./x/y` has the local path `/data/x/y` and the task path `x/y`.
//! - *Shared inputs* are the files that all tasks of a job receive. A *snapshot* pins them by hash when a batch starts.
//!   The snapshot is uploaded if the batch is detached.
//! - A task's result is a *change set*: the files that the task wrote, and a *removal* entry for each input that it
//!   changed or deleted. A removal describes the input as the task received it, so conflicts with local edits can be
//!   detected from the result alone.
//! - A single `Committer` applies all change sets, and journals the file *versions* that each task wrote. A task gets
//!   the snapshot, overlaid with the newest versions written by its *predecessors*, the tasks that it depends on.
//! - The *version store* in the batch directory holds versions that tasks may still need. A large file moves there only
//!   when it is replaced, so that a pipeline does not need twice the disk space. Until then, it is read from the
//!   project. The store keeps one file per distinct content, so each version's mode and modification time are recorded
//!   in the journal instead.
//! - Cache directories such as `target/` are written only to the version store. A host may have built them for another
//!   platform, so they must not replace the project's own.
//! - A file is replaced by an atomic exchange, which is rolled back if the old file has been edited.
//! - Changes that are not downloaded are retained in the host's cache, for `titan fetch`.
//! - `titan fetch` and the installation of environments contact a host without a manager, by running the agent in a
//!   request-reply mode.
//! - Hosts cache a Python environment by the hash of its dependency files. Each batch adds a *project layer*: editable
//!   installs of the project's own packages, which are built locally and redirected to the task directory. Editing the
//!   project therefore reinstalls no dependency and affects no running batch. The signature by which `--reuse` recognizes
//!   a task covers both the dependency files and the layer.

#![forbid(unsafe_code)]
#![expect(missing_docs, reason = "internal crate; self-explanatory items are not documented")]
#![expect(
    rustdoc::private_intra_doc_links,
    reason = "module overviews link to private files, which keeps the links checked"
)]

mod checksummed;
pub mod commit;
pub mod environment;
pub mod fetch;
pub mod files;
pub mod reads;
pub mod report;
pub mod reuse;
pub mod snapshot;
pub mod staging;
