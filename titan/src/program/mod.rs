//! Runs tasks for a Rust program: a [`Command`] for many values, or a [`Kernel`]. The rest of the crate is below them.
//!
//! # Layout
//! - this file: makes the program its own agent.
//! - `command`: a command, with its files and what it needs.
//! - `tasks`: the tasks of a running command, and their results.
//! - `kernel`: a kernel's run, to a file; `parts`: parts of its runs, whose results come back.
//! - `hosts`: the hosts as they are at the moment.
//! - `running`: the thread that runs a batch for a program.
//! - `value`: what a task can be made of.

mod command;
mod hosts;
mod kernel;
mod parts;
mod running;
mod tasks;
mod value;

use std::path::PathBuf;
use std::process;
use std::sync::atomic::{AtomicBool, Ordering};

pub use command::Command;
pub use hosts::HostState;
pub use kernel::Kernel;
pub use parts::{Part, Parts};
pub use tasks::{TaskResult, Tasks};
pub use value::Value;

use titan_agent::serve::is_rendezvous_name;
use titan_config::Error;
use titan_config::cluster::Cluster;
use titan_launch::gateway;
use titan_launch::local::AGENT_WORD;

static IS_READY: AtomicBool = AtomicBool::new(false);

/// Lets this program act as a Titan agent. Call this function first in `main`.
///
/// Titan runs a copy of the program as the agent on every host, including the local machine. In those copies, this
/// function runs tasks and never returns.
pub fn init() {
    let mut words = std::env::args().skip(1);
    if words.next().is_some_and(|word| word == AGENT_WORD) && words.any(|word| is_rendezvous_name(&word)) {
        match std::env::args().nth(2).is_some_and(|name| name == gateway::NAME) {
            true => gateway::main(),
            false => titan_agent::main(),
        };
        process::exit(0);
    }
    IS_READY.store(true, Ordering::Relaxed);
}

/// Refuses to start copies of a program that wouldn't become agents.
fn check_ready(cluster: &Cluster) -> Result<(), Error> {
    if IS_READY.load(Ordering::Relaxed) || cluster.hosts.iter().all(|host| host.agent.is_some()) {
        return Ok(());
    }
    Err(Error::asked("this program cannot run as an agent").with_remedy("call titan::init() at the start of main"))
}

/// Returns the name of this program, which its batches bear.
fn program_name() -> String {
    let path = std::env::args_os().next().map(PathBuf::from).unwrap_or_default();
    path.file_name().map_or_else(|| "program".to_owned(), |name| name.to_string_lossy().into_owned())
}
