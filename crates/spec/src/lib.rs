//! The specification of a batch: the commands or kernels to run, their parameter values and files, and their hosts.
//!
//! # Layout
//! - [`batch`]: the stored form of a batch and its jobs, and the builder that validates a job.
//! - [`batch_file`]: parsing and validation of TOML batch files.
//! - [`hosts`]: host selection, and checks of resource requests against the selected hosts.
//! - [`order`]: the dependency order of tasks. [`listed_inputs`]: the order of the paths in `{inputs}`.
//! - [`paths`]: declared inputs and outputs. [`project_dir`]: gives each of their paths one spelling.
//! - [`output_check`]: checks that an output can be written.
//! - [`glob`]: glob expansion and exclude patterns.
//! - [`file_option`]: kernel options whose value is a file name.
//! - [`option_parsers`]: parsers for option values such as `--halt`.

#![forbid(unsafe_code)]
#![expect(missing_docs, reason = "internal crate: self-explanatory items are undocumented")]
#![expect(
    rustdoc::private_intra_doc_links,
    reason = "module overviews link to private modules so that rustdoc checks the names"
)]

pub mod batch;
pub mod batch_file;
pub mod file_option;
pub mod glob;
pub mod hosts;
pub mod listed_inputs;
pub mod option_parsers;
pub mod order;
pub mod output_check;
pub mod paths;
pub mod project_dir;
