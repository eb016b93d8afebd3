//! The Rust API. Like the command line, it is a front end for the `titan_lifecycle` crate, which starts, resumes and
//! detaches batches.
//!
//! # Layout
//! - This module provides [`init`], which lets the program act as the agent: the process that runs tasks on a host.
//! - `command`, `kernel` and `batch_file` are the batch builders.
//! - `value` and `task_result` define the input and the result of a task.
//! - `tasks` delivers the results of a command, `parts` those of a kernel, and `run` those of any stored batch.
//! - `hosts` tracks the state of the hosts of a running batch.
//! - `batch` operates on a stored batch, and `error` defines the errors of those operations.
//! - `runner` runs a batch on a thread. `warnings` collects the warnings that the command line would print.

mod batch;
mod batch_file;
mod command;
mod error;
mod hosts;
mod kernel;
mod parts;
mod run;
mod runner;
mod task_result;
mod tasks;
mod value;
mod warnings;

use std::path::PathBuf;
use std::process::{self, ExitCode};
use std::sync::atomic::{AtomicBool, Ordering};

pub use batch::{Batch, BatchState, BatchStatus};
pub use batch_file::BatchFile;
pub use command::Command;
pub use error::BatchError;
pub use hosts::HostState;
pub use kernel::Kernel;
pub use parts::{Part, Parts};
pub use run::{FinishedTask, Run, TaskStatus};
pub use task_result::TaskResult;
pub use tasks::Tasks;
pub use value::Value;

use titan_config::Error;
use titan_config::cluster::Cluster;
use titan_lifecycle::agent;

/// Whether the program has called [`init`].
static IS_INITIALIZED: AtomicBool = AtomicBool::new(false);

/// Lets this program act as a Titan agent. Call this function first in `main`.
///
/// Titan runs a copy of the program as the agent on every host, including the local machine. In those copies, this
/// function runs tasks and never returns.
pub fn init() {
    if let Some(exit_code) = agent::agent_args().and_then(|args| agent::run(&args)) {
        process::exit(i32::from(exit_code != ExitCode::SUCCESS));
    }
    IS_INITIALIZED.store(true, Ordering::Relaxed);
}

/// Checks that the cluster has hosts, and that an agent can run on each of them.
///
/// A host without an `agent` setting runs a copy of this program as its agent, which requires [`init`].
fn check_cluster(cluster: &Cluster) -> Result<(), Error> {
    if cluster.hosts.is_empty() {
        return Err(Error::hosts("the cluster has no hosts").with_hint("for the local machine, use Cluster::local()"));
    }
    if IS_INITIALIZED.load(Ordering::Relaxed) || cluster.hosts.iter().all(|host| host.agent.is_some()) {
        return Ok(());
    }
    Err(Error::usage("this program cannot run as an agent").with_hint("call titan::init() at the start of main"))
}

/// Returns the file name of this program, which is the default name of its batches.
fn program_name() -> String {
    let path = std::env::args_os().next().map(PathBuf::from).unwrap_or_default();
    path.file_name().map_or_else(|| "program".to_owned(), |name| name.to_string_lossy().into_owned())
}
