//! The fault matrix, whose rows are faults and whose columns are workloads (shell commands or built-in kernels). Each
//! test injects one fault into a batch that is running over real SSH.
//!
//! A row is a function that is named after its fault. [`titan_tests::fault_case`] runs the rows and checks Titan's
//! guarantees afterward.

mod agents;
mod disks;
mod hosts;
mod network;
mod tasks;
mod titan;

// Titan's exit codes, from `docs/reference/exit-codes.md`.
const EXIT_TASKS_FAILED: i32 = 1;
const EXIT_USAGE: i32 = 2;
const EXIT_NO_WORKERS: i32 = 3;
const EXIT_CANNOT_WRITE: i32 = 4;
const EXIT_SIGHUP: i32 = 129;
const EXIT_SIGINT: i32 = 130;
const EXIT_SIGTERM: i32 = 143;
