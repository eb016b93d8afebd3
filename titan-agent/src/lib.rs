//! Library of the agent, the program on a host that runs tasks. It is the executable `titan-agent`, and a hidden subcommand of `titan`.
//!
//! It uses threads and blocking I/O, because an async runtime would make the executable larger.
//!
//! # Layers
//! A module uses only those of earlier layers.
//!
//! 1. The process and its host:
//!    - `version`: identifies the build; `variables`: the environment variables of the agent's own processes.
//!    - [`addresses`]: where other hosts can reach this one; [`descriptors`]: the limit of open files; `poll`: waits for descriptors.
//!    - [`own_folder`]: private directories; `suspension`: the time for which the agent was stopped.
//!    - `panics`: catches or reports panics; [`faults`]: fault injection for tests.
//! 2. Decisions, without threads, clocks or streams:
//!    - [`admission`]: which manager the agent obeys.
//!    - [`core`]: which attempts start and stop, and what the manager is told.
//! 3. Resources: [`cache`]: the host cache; [`gpu`]: detects and assigns GPUs; `room`: how many tasks the host's limits allow.
//! 4. [`files`]: inputs and outputs of commands; [`own_file`]: agents in the cache; `crew`: one thread per slot.
//! 5. `scratch`: the agent's scratch directory; `venv`: Python environments; `executor`: the events of running attempts.
//! 6. The executors: `compute` runs kernels, and `process` runs commands.
//! 7. [`mod@serve`]: the program. It connects to a manager and carries out the decisions of the core.

#![forbid(unsafe_code)]

pub mod addresses;
pub mod admission;
pub mod cache;
mod compute;
pub mod core;
mod crew;
pub mod descriptors;
mod executor;
pub mod faults;
pub mod files;
pub mod gpu;
pub mod own_file;
pub mod own_folder;
mod panics;
mod poll;
mod process;
mod room;
mod scratch;
pub mod serve;
mod suspension;
mod variables;
mod venv;
mod version;

pub use compute::PRECOMPUTED_VARIABLE;
pub use serve::main;
pub use version::{SOURCE_HASH, build, kernels_hash};
