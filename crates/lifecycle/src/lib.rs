//! Starts, resumes, detaches, attaches to, controls and inspects batches. The command line and the Rust API are its
//! front ends.
//!
//! ```text
//! NewBatch::create ── open ──┐                         ┌─ execute ─► FinishedRun
//! BatchHandle::resume ───────┼─► OpenBatch ─► BatchRun ┤
//! BatchHandle::attach ───────┘      prepare            └─ detach ──► DetachRecord
//! ```
//!
//! A front end supplies a [`Frontend`] for messages and signals, and a [`Presenter`] for each run. All decisions about
//! a batch are made in this crate.
//!
//! # Layout
//! - [`start`], [`resume`] and [`attach`] open a batch: they lock its directory and load its state.
//! - [`batch_file`] builds a batch from a batch file.
//! - [`run`] runs an open batch and records its outcome. [`monitor`] publishes its status.
//! - [`logs`] writes `--results` and `--joblog`. [`output_files`] names the files that capture background output.
//! - [`handle`] finds and inspects a stored batch. [`control`], [`cancel`], [`detach`] and [`discard`] modify it.
//! - [`reader`] reads a batch's tasks and output, wherever it runs.
//! - [`inputs`] snapshots the inputs. [`related_batches`] finds other batches of the same file, and
//!   [`records`] remembers their results. [`overlap`] keeps two batches from doing the same work at once.
//! - [`kernel`] validates a kernel run, [`output_paths`] the paths that options name, and [`scripts`] shell scripts.
//!   [`streamed_values`] checks the values that arrive during a run.
//! - [`environment`] compares the variables of a resume with those of the start. [`limits`] changes its task limits,
//!   and [`retry`] suggests new ones.
//! - [`initial_allocations`] checks that Slurm accepts the first allocation requests of a detached batch.
//! - [`agent`] has the entry points for the copies of the program that Titan starts.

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
mod discard;
mod environment;
mod error;
mod frontend;
mod handle;
mod initial_allocations;
mod inputs;
pub mod kernel;
mod known_hosts;
mod limits;
pub mod logs;
mod monitor;
pub mod output_files;
pub mod output_paths;
mod overlap;
mod reader;
pub mod records;
mod recover;
mod related_batches;
mod resume;
pub mod retry;
mod run;
pub mod scripts;
mod start;
mod streamed_values;

pub use cancel::{CancelOutcome, describe_unreachable_hosts};
pub use error::{LifecycleError, LifecycleStep};
pub use frontend::{Frontend, MessageLevel, Presenter};
pub use handle::{BatchHandle, LocalBatchState};
pub use inputs::InputVersion;
pub use limits::TaskLimits;
pub use monitor::BatchMonitor;
pub use reader::BatchReader;
pub use recover::RecoveryGoal;
pub use resume::{ResumeOptions, ResumeOutcome, can_resume_by_default};
pub use run::{BatchRun, FinishedRun, OpenBatch, RunFuture, RunMode};
pub use start::{NewBatch, StartOptions, check, plan};
pub use titan_control::selection::FileLists;
