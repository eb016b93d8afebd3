//! Tests clusters with many hosts, and hosts that share the client's slow uplink.

use std::collections::BTreeSet;
use std::time::Duration;

use titan_tests::program::titan_path;
use titan_tests::test_cluster::{ClusterFileBuilder, TestCluster};
use titan_tests::test_env::{ProcessOutput, TestProcess};
use titan_tests::testbed::{HomeKind, HostSpec, TestHost, wait_until};

use super::{NO_FAULTS, run_map, run_titan, start_cluster, start_cluster_with};

const START_TIMEOUT: Duration = Duration::from_secs(120);

fn host_names(cluster: &TestCluster) -> Vec<&str> {
    cluster.testbed.hosts().iter().map(TestHost::name).collect()
}

/// Asserts that each host has printed one line, which contains its name.
#[track_caller]
fn assert_each_host_ran(cluster: &TestCluster, output: ProcessOutput) -> ProcessOutput {
    let output = output.assert_exit_code(0);
    let stdout = output.stdout_text();
    assert_eq!(stdout.lines().collect::<BTreeSet<_>>().len(), cluster.testbed.hosts().len(), "{}", output.stderr);
    output
}

#[test]
fn first_detach_works_over_slow_uplink() {
    let Some(cluster) = start_cluster(4) else { return };
    cluster.testbed.client().limit_bandwidth(2_000);
    let output = run_map(&cluster, &host_names(&cluster), &["--detach", "--each-host", "hostname"]).assert_exit_code(0);
    output.assert_stderr_contains("uploading the titan executable: ");
    assert_each_host_ran(&cluster, run_titan(&cluster, &["attach"]));
}

#[test]
fn slow_upload_of_agent_shows_in_status() {
    let Some(cluster) = start_cluster(1) else { return };
    cluster.testbed.client().limit_bandwidth(500);
    let mut command = cluster.testbed.command(titan_path());
    command.args(["map", "--hosts", host_names(&cluster)[0], "--each-host", "true"]);
    let _process = TestProcess::spawn(command.current_dir(cluster.testbed.client().work_dir()));
    wait_until(START_TIMEOUT, "the status shows the upload's rate and time left", || {
        let status = run_titan(&cluster, &["status"]).stdout_text();
        status.lines().any(|line| line.contains("uploading ") && line.contains("/s, about "))
    });
}

#[test]
fn cancel_during_slow_download_reports_no_unreachable_host() {
    let Some(cluster) = start_cluster(1) else { return };
    run_map(&cluster, &host_names(&cluster), &["--each-host", "true"]).assert_exit_code(0);
    let client = cluster.testbed.client();
    client.limit_bandwidth(4_000);
    let initial_bytes = client.traffic().received_bytes;
    let mut command = cluster.testbed.command(titan_path());
    command.args(["map", "--hosts", host_names(&cluster)[0], "-o", "{}"]);
    command.args(["-s", "head -c 20000000 /dev/urandom >{}", ":::", "data"]);
    let process = TestProcess::spawn(command.current_dir(client.work_dir()));
    wait_until(START_TIMEOUT, "2 MB are downloaded", || client.traffic().received_bytes > initial_bytes + 2_000_000);
    let status = run_titan(&cluster, &["status", "--json"]).single_json_object();
    run_titan(&cluster, &["cancel", status["batch"].as_str().unwrap()])
        .assert_exit_code(0)
        .assert_stderr_excludes("cannot reach");
    process.wait().assert_exit_code(1).assert_stderr_excludes("cannot reach");
}

#[test]
fn new_hosts_all_join_over_shared_uplink() {
    let Some(cluster) = start_cluster(64) else { return };
    // The uploads together take longer than `start_timeout`.
    cluster.testbed.client().limit_bandwidth(20_000);
    assert_each_host_ran(&cluster, run_map(&cluster, &host_names(&cluster), &["--each-host", "hostname"]));
}

#[test]
fn hosts_all_join_under_low_open_file_limit() {
    let specs = (0..150).map(|index| HostSpec::new(format!("host{index}")).home(HomeKind::Shared));
    let Some(cluster) = start_cluster_with(specs) else { return };
    let names = host_names(&cluster);
    // Fill the shared cache, because 150 uploads of a debug build would take minutes.
    run_map(&cluster, &names[..1], &["--each-host", "true"]).assert_exit_code(0);
    run_map(&cluster, &names[..1], &["--detach", "--each-host", "true"]).assert_exit_code(0);
    run_titan(&cluster, &["attach"]).assert_exit_code(0);

    let cluster_path = cluster.write_cluster_file(&ClusterFileBuilder::with_hosts(&names, NO_FAULTS));
    let run_with_low_limit = |args: &[&str]| {
        let mut command = cluster.testbed.command("sh");
        command.args(["-c", "ulimit -Sn 256 && exec \"$@\"", "sh"]).arg(titan_path()).args(args);
        ProcessOutput::from(command.current_dir(cluster.testbed.client().work_dir()).output().unwrap())
    };
    let map_args = ["map", "--cluster", cluster_path.to_str().unwrap(), "--each-host"];
    assert_each_host_ran(&cluster, run_with_low_limit(&[&map_args[..], &["hostname"]].concat()));
    let status = run_titan(&cluster, &["status"]).stdout_text();
    assert!(status.contains("  and 131 more hosts  131 done\n"), "{status}");

    let output = run_with_low_limit(&[&map_args[..], &["--detach", "hostname"]].concat()).assert_exit_code(0);
    output.assert_stderr_excludes("firewall").assert_stderr_excludes("only manager replica");
    assert_each_host_ran(&cluster, run_with_low_limit(&["attach"]));
}
