//! Library of the agent, the program on a host that runs tasks. It is the executable `titan-agent`, and a hidden subcommand of `titan`.
//!
//! # Layout
//! - [`admission`]: decides which manager the agent listens to.
//! - [`core`]: decides what to start, stop and say; no thread, clock or stream.
//! - [`mod@serve`]: carries out the core's decisions over any pair of byte streams.
//! - `compute`: runs kernels.
//! - `crew`: threads for tasks, one for each slot.
//! - `own_file`: the agent's executable, and those of other builds beside it.
//! - `own_folder`: folders that are this user's alone.
//! - [`cache`]: the directory in which a host keeps things between batches.
//! - [`files`]: inputs and outputs of commands.
//! - [`gpu`]: detects and assigns GPUs. `venv`: Python environments.
//! - `process`: commands: their processes, their output, and their limits.
//! - [`addresses`]: where other hosts may reach this one.
//! - `suspension`: the time for which the agent was stopped.
//! - `panics`: handles panics of the agent's threads.
//! - `room`: number of tasks for which a machine has room at once; [`descriptors`]: limit of open files.
//! - [`faults`]: makes chosen tasks misbehave, for tests.

#![forbid(unsafe_code)]

pub mod addresses;
pub mod admission;
pub mod cache;
mod compute;
pub mod core;
mod crew;
pub mod descriptors;
pub mod faults;
pub mod files;
pub mod gpu;
pub mod own_file;
pub mod own_folder;
mod panics;
mod process;
mod room;
pub mod serve;
mod suspension;
mod venv;

pub use compute::PRECOMPUTED_VARIABLE;

/// The hash of the version and of the sources of the agent and the crates below it, in hexadecimal. Titan uploads a separate agent in
/// place of itself only if the file contains this text.
pub const SOURCE_HASH: &str = env!("AGENT_SOURCE_HASH");

/// Returns the name of this build: its version and the hash of its kernels.
pub fn build() -> String {
    format!("{}+{}", env!("CARGO_PKG_VERSION"), &kernels_hash()[..8])
}

/// Returns the hash of the kernels' sources in hexadecimal. Agents with another one are refused.
pub fn kernels_hash() -> &'static str {
    env!("KERNELS_SOURCE_HASH")
}

pub use serve::main;
