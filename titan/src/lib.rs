//! Runs commands and kernels on the machines that a person can `ssh` to, as one computer.
//!
//! A program gives a [`Command`] for many values, or a [`Kernel`], to a [`Cluster`]. Hosts need nothing but `ssh`: they run a copy of this
//! program. What holds for the command line holds here too: a host that dies costs time and no result, outputs are whole, nothing stays
//! behind, and `titan status`, `titan logs` and `titan resume` know the batches.
//!
//! ```standalone_crate
//! use titan::{Cluster, Command};
//!
//! fn main() -> Result<(), titan::Error> {
//!     titan::init();
//! #   let folder = std::env::temp_dir().join(format!("titan-doc-{}", std::process::id()));
//!     let cluster = Cluster::here(); // or Cluster::of_hosts(["render1", "render2"])?, or Cluster::read("cluster.toml")?
//!     let squares = Command::new("expr").args(["{}", "*", "{}"]).retries(2);
//! #   let squares = squares.batch_dir(&folder);
//!     for done in squares.map(&cluster, 1..=5)? {
//!         let done = done?;
//!         println!("{} → {} on {:?}, exit code {:?}", done.value(), done.text(), done.host, done.exit);
//! #       assert_eq!(done.text().parse::<i32>().unwrap(), done.value().parse::<i32>().unwrap().pow(2));
//!     }
//! #   std::fs::remove_dir_all(folder)?;
//!     Ok(())
//! }
//! ```
//!
//! Results come as they are there, so a program can choose its next values by them: [`Command::start`], then [`Tasks::add`]. Dropping the
//! [`Tasks`] ends what still runs. `examples/` has a search for a threshold and an optimiser.
//!
//! The modules that this page doesn't list are there for titan's command line, and change with it.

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
pub use program::{Command, Done, HostState, Kernel, Part, Parts, Tasks, Value, init};
