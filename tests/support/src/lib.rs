//! The harness for the end-to-end tests and benchmarks in the `tests` directory.
//!
//! Environments in which titan runs:
//!
//! - [`test_env`]: an isolated environment on the local machine.
//! - [`testbed`]: simulated SSH hosts, each in its own Linux namespaces.
//! - [`test_cluster`]: runs titan on a testbed.
//! - [`fault_case`]: injects a fault into a batch that runs on a test cluster.
//! - [`slurm_cluster`], [`kubernetes_cluster`], [`podman`]: real schedulers and container engines.
//! - [`sandbox`]: the namespaces that isolate Kubernetes and podman.
//!
//! Utilities:
//!
//! - [`program`]: builds and locates the executables under test.
//! - [`budget`]: limits how many heavy tests run at once.
//! - [`browser`], [`explore_page`]: drive Chromium and the web page of `titan explore`.
//! - [`live_server`]: sends requests to `titan report --serve`.
//! - [`project_fixtures`]: input files for tests that upload a whole project to the hosts.
//! - [`local_comparison`]: compares remote results with a local run.
//! - [`transcript`]: runs the commands of the manual, and checks their output.
//! - [`benchmark`]: input files for the benchmarks, and the statistics that compare two builds.
//!
//! The `bin` directory contains two helper programs: `older` simulates an older Linux kernel, and `wire` delays or
//! corrupts traffic.

pub mod benchmark;
pub mod browser;
pub mod budget;
pub mod conda_channel;
pub mod explore_page;
mod failure_report;
pub mod fault_case;
pub mod kubernetes_cluster;
pub mod live_server;
pub mod local_comparison;
pub mod podman;
pub mod program;
pub mod project_fixtures;
pub mod python_package;
pub mod sandbox;
pub mod slurm_cluster;
pub mod test_cluster;
pub mod test_env;
pub mod testbed;
pub mod transcript;
