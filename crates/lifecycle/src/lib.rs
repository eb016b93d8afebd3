//! Starts, resumes, detaches, attaches to, controls and inspects batches. The command line and the Rust API are its front ends.
//!
//! ```text
//! NewBatch::create ── open ──┐                    ┌─ execute ─► Finished
//! BatchHandle::resume ───────┼─► OpenBatch ─► Run ┤
//! BatchHandle::attach ───────┘      prepare       └─ detach ──► Detached
//! ```
//!
//! A front end supplies a [`Frontend`] for messages and signals, and a [`Presenter`] for each run. It decides nothing about a batch.
//!
//! # Layout
//! - [`start`], [`resume`], [`attach`]: open a batch. [`batch_file`]: builds one from a file.
//! - [`run`]: runs an open batch and records its outcome. [`monitor`]: publishes its status. [`logs`]: `--results` and `--joblog`.
//! - [`handle`]: finds and inspects a stored batch. [`control`], [`cancel`], [`detach`]: change it.
//! - [`inputs`]: the snapshot of the inputs. [`earlier`]: other batches of the same file. [`kernel`]: checks before a kernel runs.
//! - [`agent`]: the roles in which Titan starts copies of the program.

#![forbid(unsafe_code)]
#![expect(missing_docs, reason = "an internal crate: names that explain themselves have no comment")]
#![expect(
    rustdoc::private_intra_doc_links,
    reason = "module overviews link to private files, which keeps the links checked"
)]

pub mod agent;
mod attach;
pub mod batch_file;
mod cancel;
mod control;
mod detach;
mod earlier;
mod error;
mod first_requests;
mod frontend;
mod handle;
mod inputs;
pub mod kernel;
pub mod logs;
mod monitor;
pub mod output_files;
mod resume;
mod run;
mod start;

pub use cancel::Cancellation;
pub use error::{LifecycleError, Step};
pub use frontend::{Frontend, Level, Presenter};
pub use handle::{BatchHandle, CurrentState};
pub use inputs::InputVersion;
pub use monitor::Monitor;
pub use resume::{ResumeOptions, Resumption, default_to_resume};
pub use run::{Finished, OpenBatch, Run, RunMode};
pub use start::{NewBatch, StartOptions};
