//! A distributed job scheduler that runs commands and kernels on any hosts you can reach over `ssh`.
//!
//! Run a [`Command`] once per input value, or run a [`Kernel`], on a [`Cluster`]. Hosts need only `ssh`: Titan uploads
//! a copy of your program and runs it as the agent. The guarantees are the same as on the command line: a host failure
//! delays the batch but loses no results, output files are never partial, and no processes or temporary files are left
//! behind. `titan status`, `titan logs` and `titan resume` also work on batches that a program started.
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
//! [`Tasks::add`]. Dropping [`Tasks`] cancels all unfinished tasks. See `examples/` for a threshold search and an
//! optimizer.
//!
//! Modules that are not listed on this page are internal to the `titan` command and may change in any release.

#![forbid(unsafe_code)]
#![allow(rustdoc::private_intra_doc_links, reason = "lists of files name private ones too, and stay checked")]

mod as_text;
#[doc(hidden)]
pub mod batch;
pub mod cluster;
#[doc(hidden)]
pub mod deputy;
#[doc(hidden)]
pub mod driver;
#[doc(hidden)]
pub mod ending;
mod error;
#[doc(hidden)]
pub mod faults;
#[doc(hidden)]
pub mod files;
#[doc(hidden)]
pub mod launch;
#[doc(hidden)]
pub mod paths;
#[doc(hidden)]
pub mod pattern;
mod program;
#[doc(hidden)]
pub mod run;
#[doc(hidden)]
pub mod runtime;
#[doc(hidden)]
pub mod saved;
#[doc(hidden)]
pub mod sinks;
#[doc(hidden)]
pub mod state;
#[doc(hidden)]
pub mod suggest;
#[doc(hidden)]
pub mod tally;
#[doc(hidden)]
pub mod tasks;
#[doc(hidden)]
pub mod text;
#[doc(hidden)]
pub mod toml_file;
#[doc(hidden)]
pub mod units;
#[doc(hidden)]
pub mod values;

/// Runs the example of the page about programs.
#[cfg(doctest)]
#[doc = include_str!("../../docs/guides/rust.md")]
struct Page;

pub use cluster::Cluster;
pub use error::{Error, ErrorKind};
/// Alias of [`TaskResult`].
#[doc(hidden)]
pub use program::TaskResult as Done;
pub use program::{Command, HostState, Kernel, Part, Parts, TaskResult, Tasks, Value, init};
