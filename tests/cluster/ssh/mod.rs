//! End-to-end tests that run titan against real sshd servers.
//!
//! The tests use a [`Testbed`]: a private network of simulated SSH hosts, plus a client machine on which titan runs.
//! Default hosts are named alpha, beta, gamma and so on. A [`TestCluster`] wraps a testbed with helpers that run titan
//! and check for leftover processes and files.

mod advertise;
mod batch;
mod cleanup;
mod conda;
mod connection_modes;
mod detach;
mod executor;
mod explore;
mod failover;
mod faults;
mod files;
mod home_dirs;
mod hosts;
mod input_splitting;
mod live_control;
mod login_node;
mod logins;
mod loopback;
mod many_hosts;
mod map;
mod pipelines;
mod project;
mod prompts;
mod quorum;
mod render;
mod rootfs;
mod services;
mod ssh_configs;
mod task_environment;
mod testbed;
mod tile_failures;

use titan_tests::test_cluster::{ClusterFileBuilder, TestCluster};
use titan_tests::test_env::{ProcessOutput, WAIT_TIMEOUT};
use titan_tests::testbed::{HostSpec, Testbed, should_skip, wait_until};

/// An empty list of faults to inject into a host's agent.
const NO_FAULTS: &str = "";
/// Titan's exit code for an invalid argument or a refused request.
const EXIT_USAGE_ERROR: i32 = 2;
/// Titan's exit code if no host can run tasks.
const EXIT_NO_USABLE_HOSTS: i32 = 3;

/// Starts a testbed with `host_count` default hosts.
///
/// Returns `None` if this machine cannot run a testbed. In that case, the test is reported as skipped.
fn start_testbed(host_count: usize) -> Option<Testbed> {
    (!should_skip()).then(|| Testbed::new(host_count))
}

/// Starts a testbed with the given hosts. Returns `None` if the test is skipped.
fn start_testbed_with(hosts: impl IntoIterator<Item = HostSpec>) -> Option<Testbed> {
    (!should_skip()).then(|| Testbed::with_hosts(hosts))
}

/// Starts a cluster with `host_count` default hosts. Returns `None` if the test is skipped.
fn start_cluster(host_count: usize) -> Option<TestCluster> {
    start_testbed(host_count).map(TestCluster::with_testbed)
}

/// Starts a cluster with the given hosts. Returns `None` if the test is skipped.
fn start_cluster_with(hosts: impl IntoIterator<Item = HostSpec>) -> Option<TestCluster> {
    start_testbed_with(hosts).map(TestCluster::with_testbed)
}

/// Runs titan on the client and waits for it to exit.
fn run_titan(cluster: &TestCluster, args: &[&str]) -> ProcessOutput {
    cluster.run_titan(args).into()
}

/// Runs `titan map` on `hosts` and waits for it to exit.
fn run_map(cluster: &TestCluster, hosts: &[&str], args: &[&str]) -> ProcessOutput {
    let cluster_path = cluster.write_cluster_file(&ClusterFileBuilder::with_hosts(hosts, NO_FAULTS));
    run_titan(cluster, &[&["map", "--cluster", cluster_path.to_str().unwrap()], args].concat())
}

/// Waits until the most recent batch has exactly `running_count` running tasks.
#[track_caller]
fn wait_for_running_tasks(cluster: &TestCluster, running_count: u64) {
    wait_for_completed_and_running(cluster, 0, running_count);
}

/// Waits until the most recent batch has at least `completed_count` completed tasks and exactly `running_count` running
/// tasks.
#[track_caller]
fn wait_for_completed_and_running(cluster: &TestCluster, completed_count: u64, running_count: u64) {
    wait_until(WAIT_TIMEOUT, &format!("{completed_count} tasks are completed and {running_count} running"), || {
        let status = run_titan(cluster, &["status", "--json"]).json_lines();
        status.first().is_some_and(|batch| {
            batch["tasks"]["completed"].as_u64() >= Some(completed_count) && batch["tasks"]["running"] == running_count
        })
    });
}
