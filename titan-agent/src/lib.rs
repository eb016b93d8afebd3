//! The agent: the program that runs tasks on a host.
//!
//! It ships both as the `titan-agent` executable and as a hidden subcommand of `titan`. It uses threads and blocking
//! I/O, because an async runtime would make the executable larger.
//!
//! # Layers
//! Each module depends only on modules in earlier layers.
//!
//! 1. Process and host utilities: `version` (build IDs), `env_vars` (internal environment variables), [`addresses`] (IP
//!    addresses), `poll`, `suspension` (time spent suspended), `units` and `panics`.
//! 2. Decision logic without I/O: [`admission`] decides which manager to accept, and [`core`] is the state machine that
//!    starts and stops attempts.
//! 3. Resources: [`gpu`] (GPU detection and assignment) and `capacity` (limits on concurrent tasks).
//! 4. [`files`] (inputs and outputs of commands), [`executable_cache`] (agent binaries) and `slot_pool` (one thread per
//!    slot).
//! 5. `scratch` (the scratch directory), `environment` (Python and conda environments) and [`results`] (data that the
//!    manager has not acknowledged).
//! 6. The executors: `kernel_executor` runs kernels, and `process` runs commands. `attempt_events` has their reports.
//! 7. [`mod@serve`]: the entry point and the event loop, which connects the state machine to a manager.

#![forbid(unsafe_code)]

pub mod addresses;
pub mod admission;
mod attempt_events;
mod capacity;
pub mod core;
mod env_vars;
mod environment;
pub mod executable_cache;
pub mod files;
pub mod gpu;
mod kernel_executor;
mod panics;
mod poll;
mod process;
pub mod results;
mod scratch;
pub mod serve;
mod slot_pool;
mod suspension;
mod units;
mod version;

pub use kernel_executor::PRECOMPUTED_VARIABLE;
pub use serve::main;
pub use version::{SOURCE_HASH, build_id, kernels_hash};
