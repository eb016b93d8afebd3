//! A distributed job scheduler that runs commands and kernels on any hosts you can reach over `ssh`.
//!
//! Run a [`Command`] once per input value, or run a built-in computation (a [`Kernel`]), on a [`Cluster`]. The tasks
//! that are started together form a *batch*. Hosts need only `ssh`: Titan uploads a copy of your program to each host,
//! where it acts as the *agent*, the process that runs the tasks.
//!
//! The guarantees are the same as on the command line: a host failure delays the batch but loses no results, output
//! files are never partial, and no processes or temporary files are left behind. `titan status`, `titan logs` and
//! `titan resume` also work on batches that a program started.
//!
//! ```standalone_crate
//! use titan::{Cluster, Command};
//!
//! fn main() -> Result<(), titan::Error> {
//!     titan::init();
//! #   let directory = std::env::temp_dir().join(format!("titan-doc-{}", std::process::id()));
//!     let cluster = Cluster::local(); // or Cluster::from_hosts(["render1", "render2"])?, or Cluster::read("cluster.toml")?
//!     let squares = Command::new("expr").args(["{}", "*", "{}"]).retries(2);
//! #   let squares = squares.batch_dir(&directory);
//!     for task in squares.map(&cluster, 1..=5)? {
//!         let task = task?;
//!         println!("{} → {} on {:?}, exit code {:?}", task.value(), task.text(), task.host, task.exit);
//! #       assert_eq!(task.text().parse::<i32>().unwrap(), task.value().parse::<i32>().unwrap().pow(2));
//!     }
//! #   std::fs::remove_dir_all(directory)?;
//!     Ok(())
//! }
//! ```
//!
//! Results arrive as tasks finish, so a program can use them to choose its next values: call [`Command::start`], then
//! [`Tasks::add`]. Dropping [`Tasks`] cancels all unfinished tasks.
//!
//! A [`BatchFile`] runs jobs that depend on each other. A [`Batch`] can be resumed after an interruption, or *detached*
//! so that it keeps running on its hosts after the program exits. See `examples/` for a threshold search, an optimizer
//! and a pipeline.

#![forbid(unsafe_code)]

mod program;

/// Runs the examples in the Rust guide as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../docs/guides/rust.md")]
struct RustGuideDoctests;

pub use program::{
    Batch, BatchError, BatchFile, BatchState, BatchStatus, Command, FinishedTask, HostState, Kernel, Part, Parts, Run,
    TaskResult, TaskStatus, Tasks, Value, init,
};
#[doc(inline)]
pub use titan_config::cluster::{self, Cluster};
#[doc(inline)]
pub use titan_config::{Error, ErrorKind};
