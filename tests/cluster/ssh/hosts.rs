//! Tests for `titan hosts`, which probes each host by logging in to it, for `titan init`, and for the syntax of the
//! host option `-S`.

use super::{EXIT_NO_USABLE_HOSTS, EXIT_USAGE_ERROR, NO_FAULTS, run_titan, start_cluster, start_cluster_with};
use std::fs;
use std::process::Stdio;
use std::time::Instant;
use titan_tests::test_cluster::{
    CLEANUP_TIMEOUT, ClusterFileBuilder, SIGKILL_CLEANUP_TIMEOUT, TestCluster, reference_image,
};
use titan_tests::test_env::{TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::{HostSpec, Signal, wait_until};

/// Starts a cluster in which beta refuses key authentication and gamma is powered off. Only alpha is usable, although
/// its shell prints messages at login.
fn start_partly_unusable_cluster() -> Option<TestCluster> {
    start_cluster_with([
        HostSpec::new("alpha").noisy_rc_files(),
        HostSpec::new("beta").password_only(),
        HostSpec::new("gamma").powered_off(),
    ])
}

#[test]
fn hosts_prints_table_without_uploading_agent() {
    let Some(cluster) = start_cluster(2) else { return };
    let run_hosts = || run_titan(&cluster, &["hosts", "-S", "alpha,beta"]).assert_exit_code(0);
    let output = run_hosts();
    let table = output.stdout_text();
    let lines: Vec<&str> = table.lines().take_while(|line| !line.is_empty()).collect();
    assert_eq!(lines.len(), 3, "{table}");
    assert!(lines[0].starts_with("HOST ") && lines[0].ends_with(" AGENT"), "{table}");
    for (line, host) in lines[1..].iter().zip(["alpha", "beta"]) {
        assert!(line.starts_with(host) && line.ends_with("not cached"), "{table}");
    }
    assert!(output.stderr.starts_with("titan: hosts: "), "{}", output.stderr);
    cluster.assert_hosts_untouched();
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);

    // A render on alpha uploads the agent, so the table then shows it as cached on alpha only.
    cluster.spawn_render_with_args(&["-S", "alpha"]).finish().assert_render_succeeded();
    let table = run_hosts().stdout_text();
    assert!(table.lines().nth(1).is_some_and(|line| line.ends_with("  cached")), "{table}");
    assert!(table.lines().nth(2).is_some_and(|line| line.ends_with("not cached")), "{table}");
}

#[test]
fn hosts_reports_same_status_in_json_and_table() {
    let Some(cluster) = start_partly_unusable_cluster() else { return };
    let cluster_path = cluster.write_cluster_file(
        &ClusterFileBuilder::with_hosts(&["alpha", "beta", "gamma"], NO_FAULTS).ssh_setting("connect_timeout = '5s'"),
    );
    let cluster_path = cluster_path.to_str().unwrap();
    // `titan hosts` exits with code 1 if only some of the hosts are usable.
    let output = run_titan(&cluster, &["hosts", "--json", "--cluster", cluster_path]).assert_exit_code(1);
    assert_eq!(output.stderr, "");
    let report = output.single_json_object();
    // The `titan` key holds the version of the JSON format.
    assert_eq!((&report["titan"], &report["type"]), (&1.into(), &"hosts".into()));
    let hosts = report["hosts"].as_array().unwrap();
    assert_eq!(hosts.iter().map(|host| &host["host"]).collect::<Vec<_>>(), ["alpha", "beta", "gamma"]);
    assert_eq!(hosts[0]["usable"], true, "{report}");
    assert!(hosts[0]["cores"].as_u64() > Some(0) && hosts[0]["memory"].as_u64() > Some(1 << 20), "{report}");
    assert!(hosts[0]["login_seconds"].as_f64() > Some(0.0) && hosts[0]["round_trip_seconds"].as_f64() > Some(0.0));
    assert_eq!(hosts[0]["agent_cached"], false);
    assert_eq!(hosts[1]["usable"], false);
    assert!(hosts[1]["hint"].as_str().unwrap().starts_with("install your key with ssh-copy-id beta"), "{report}");
    assert!(hosts[2]["reason"].as_str().unwrap().starts_with("connection timed out: "), "{report}");

    let table = run_titan(&cluster, &["hosts", "--cluster", cluster_path]).stdout_text();
    assert!(table.lines().nth(1).is_some_and(|line| line.starts_with("alpha ")), "{table}");
    assert!(table.contains("beta: authentication failed") && table.contains("gamma: connection timed out"), "{table}");
    // Neither beta nor the unknown host `nobody` is usable.
    run_titan(&cluster, &["hosts", "-S", "beta,nobody"]).assert_exit_code(EXIT_NO_USABLE_HOSTS);
    cluster.assert_hosts_untouched();
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

#[test]
fn init_writes_cluster_file_used_by_later_commands() {
    let Some(cluster) = start_cluster(2) else { return };
    let table = run_titan(&cluster, &["init", "alpha", "beta"]).assert_exit_code(0).stdout_text();
    let row_count = table.lines().take_while(|line| !line.is_empty()).count();
    assert_eq!(row_count, 3, "`titan init` should probe both hosts: {table}");
    let cluster_path = cluster.testbed.client().work_dir().join("cluster.toml");
    let original_contents = fs::read_to_string(&cluster_path).unwrap();
    cluster.assert_hosts_untouched();

    run_titan(&cluster, &["hosts"]).assert_exit_code(0).assert_stderr_contains("cluster.toml");
    // `titan init` never overwrites an existing file.
    run_titan(&cluster, &["init", "alpha"]).assert_exit_code(EXIT_USAGE_ERROR);
    assert_eq!(fs::read_to_string(&cluster_path).unwrap(), original_contents);

    // Without host options, a render uses the hosts in the new cluster file.
    let no_args: [&str; 0] = [];
    let output = cluster.spawn_render_with_args(&no_args).finish();
    output.assert_render_succeeded();
    assert_eq!(output.summary["hosts"].as_array().unwrap().len(), 2, "{}", output.summary);
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

#[test]
fn host_argument_accepts_user_port_and_slots() {
    let Some(cluster) = start_cluster(2) else { return };
    let output = cluster.spawn_render_with_args(&["-S", "alpha,beta"]).finish();
    output.assert_render_succeeded();
    assert_eq!(output.summary["hosts"].as_array().unwrap().len(), 2, "{}", output.summary);
    // The testbed's login account is `worker`, and 10.213.1.2 is beta's address.
    cluster.spawn_render_with_args(&["-S", "worker@alpha:22", "-S", "10.213.1.2"]).finish().assert_render_succeeded();

    // `1/alpha` selects only alpha from the cluster file, and limits it to one slot.
    let cluster_path = cluster.write_cluster_file(&ClusterFileBuilder::with_hosts(&["alpha", "beta"], NO_FAULTS));
    let cluster_path = cluster_path.to_str().unwrap();
    let output = cluster.spawn_render_with_args(&["-S", "1/alpha", "--cluster", cluster_path]).finish();
    output.assert_render_succeeded();
    assert_eq!(output.host_summary("alpha")["completed"], reference_image::TILE_COUNT);
    let dry_run = run_titan(&cluster, &["run", "mandelbrot", "--dry-run", "-S", "1/alpha", "--cluster", cluster_path]);
    dry_run.assert_exit_code(0).assert_stderr_contains("alpha: 1 slot");

    // The error for a misspelled host suggests the closest name.
    run_titan(&cluster, &["hosts", "-S", "alfa", "--cluster", cluster_path])
        .assert_exit_code(EXIT_USAGE_ERROR)
        .assert_stderr_contains("alfa")
        .assert_stderr_contains("alpha");
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

/// Spawns `titan hosts` to probe the powered-off host gamma, and waits until ssh is trying to connect.
fn spawn_hanging_probe(cluster: &TestCluster) -> TestProcess {
    let process = TestProcess::spawn(cluster.titan_command(["hosts", "-S", "gamma"]).stdin(Stdio::null()));
    let is_logging_in =
        || cluster.testbed.client().processes().iter().any(|process| process.command_line().ends_with("-- gamma"));
    wait_until(WAIT_TIMEOUT, "ssh is connecting to the powered-off host", is_logging_in);
    process
}

#[test]
fn interrupted_probe_leaves_no_leftovers() {
    let Some(cluster) = start_partly_unusable_cluster() else { return };
    let process = spawn_hanging_probe(&cluster);
    cluster.testbed.client().signal_matching("hosts -S gamma", Signal::INT);
    let signal_time = Instant::now();
    process.wait().assert_exit_code(130);
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT.saturating_sub(signal_time.elapsed()));
}

#[test]
fn next_run_removes_leftovers_of_killed_probe() {
    let Some(cluster) = start_partly_unusable_cluster() else { return };
    let process = spawn_hanging_probe(&cluster);
    // Dropping the process kills it with SIGKILL.
    drop(process);
    cluster.assert_no_leftovers_except_client_files(SIGKILL_CLEANUP_TIMEOUT);
    cluster.spawn_render_with_args(&["-S", "alpha"]).finish().assert_render_succeeded();
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}
