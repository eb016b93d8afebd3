//! Support code for the whole-program tests and benchmarks. The tests are in the other directories of `tests`.
//!
//! - [`program`]: builds and finds the executables under test. [`budget`]: limits how many heavy tests run at once.
//! - [`test_env`]: runs titan on this machine, in an isolated environment.
//! - [`testbed`]: hosts with sshd in network namespaces. [`scene`]: runs titan on them. [`fault_case`]: injects one fault into such a run.
//! - [`slurm_cluster`], [`kubernetes_cluster`], [`podman`]: real schedulers and containers. [`sandbox`]: isolates the last two.
//! - [`browser`], [`map_page`]: control Chromium and the page of `titan explore`.
//! - [`project_fixtures`]: inputs for tests of projects. [`same_bytes`]: compares with a local run.
//! - `failure_report`: what a failed test prints.
//! - `bin`: the helper programs `older` and `wire`.

pub mod browser;
pub mod budget;
mod failure_report;
pub mod fault_case;
pub mod kubernetes_cluster;
pub mod map_page;
pub mod podman;
pub mod program;
pub mod project_fixtures;
pub mod same_bytes;
pub mod sandbox;
pub mod scene;
pub mod slurm_cluster;
pub mod test_env;
pub mod testbed;
