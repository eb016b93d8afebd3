//! The Rust API as a front end of the batch lifecycle.
//!
//! # Layout
//! - this file: makes the program its own agent.
//! - `command`, `kernel`, `batch_file`: the builders of batches. `value`, `task_result`: the input and the result of a task.
//! - `tasks`, `parts`, `run`: the results of a running batch. `hosts`: the state of its hosts.
//! - `batch`: a stored batch. `error`: the errors of the operations on it.
//! - `running`: the thread that runs a batch. `warnings`: the messages that the command line would print.

mod batch;
mod batch_file;
mod command;
mod error;
mod hosts;
mod kernel;
mod parts;
mod run;
mod running;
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

static IS_READY: AtomicBool = AtomicBool::new(false);

/// Lets this program act as a Titan agent. Call this function first in `main`.
///
/// Titan runs a copy of the program as the agent on every host, including the local machine. In those copies, this
/// function runs tasks and never returns.
pub fn init() {
    if let Some(code) = agent::arguments().and_then(|arguments| agent::run(&arguments)) {
        process::exit(i32::from(code != ExitCode::SUCCESS));
    }
    IS_READY.store(true, Ordering::Relaxed);
}

/// Refuses a cluster without hosts, and one on which copies of this program would not become agents.
fn check_ready(cluster: &Cluster) -> Result<(), Error> {
    if cluster.hosts.is_empty() {
        return Err(Error::hosts("the cluster has no hosts").with_hint("for the local machine, use Cluster::local()"));
    }
    if IS_READY.load(Ordering::Relaxed) || cluster.hosts.iter().all(|host| host.agent.is_some()) {
        return Ok(());
    }
    Err(Error::usage("this program cannot run as an agent").with_hint("call titan::init() at the start of main"))
}

/// Returns the name of this program, which its batches bear.
fn program_name() -> String {
    let path = std::env::args_os().next().map(PathBuf::from).unwrap_or_default();
    path.file_name().map_or_else(|| "program".to_owned(), |name| name.to_string_lossy().into_owned())
}
