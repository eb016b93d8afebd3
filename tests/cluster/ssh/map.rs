//! Tests that `titan map` on several hosts prints the same output as a local run, and leaves no files on the hosts.

use super::{NO_FAULTS, run_map, run_titan, start_cluster};
use titan_tests::test_cluster::{CLEANUP_TIMEOUT, ClusterFileBuilder};
use titan_tests::test_env::{TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::wait_until;

const HOSTS: [&str; 3] = ["alpha", "beta", "gamma"];

#[test]
fn stdout_from_three_hosts_matches_local_run() {
    let Some(cluster) = start_cluster(3) else { return };
    // With `min_workers`, no task starts until all hosts have connected, so every host receives tasks.
    let cluster_path = cluster
        .write_cluster_file(&ClusterFileBuilder::with_hosts(&HOSTS, NO_FAULTS).scheduler_setting("min_workers = 3"));
    let remote_map_args = ["map", "--cluster", cluster_path.to_str().unwrap()];
    let args = ["-k", "--tag", "-s", "echo {}; echo {} | wc -c", ":::", "1", "20", "a b", "300", "4"];
    let local_output = run_titan(&cluster, &[&["map", "--local"], &args[..]].concat()).assert_exit_code(0);
    assert_eq!(
        run_titan(&cluster, &[&remote_map_args, &args[..]].concat()).assert_exit_code(0).stdout_text(),
        local_output.stdout_text()
    );
    // A second batch has enough tasks to fill every slot, and each task prints the name of its host.
    cluster.write("values", &"x\n".repeat(24));
    let args = ["-a", "values", "-s", "echo {} $TITAN_HOST"];
    let stdout = run_titan(&cluster, &[&remote_map_args, &args[..]].concat()).assert_exit_code(0).stdout_text();
    assert!(HOSTS.iter().all(|host| stdout.contains(host)), "{stdout}");
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

#[test]
fn scratch_directories_start_empty_and_are_removed() {
    let Some(cluster) = start_cluster(1) else { return };
    // Each task counts the files in its working directory, then leaves a read-only directory that is hard to remove.
    // `-n0` runs one task per value without appending the value to the command.
    let args = ["-n0", "-s", "ls -A | wc -l; mkdir -p a/b; touch a/b/c; chmod 500 a/b; ls", ":::", "1", "2"];
    assert_eq!(run_map(&cluster, &["alpha"], &args).assert_exit_code(0).stdout_text(), "0\na\n0\na\n");
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

#[test]
fn program_missing_on_one_host_runs_on_others() {
    let Some(cluster) = start_cluster(2) else { return };
    // Install the program on beta only.
    let install_script =
        "mkdir -p /tmp/only && printf '#!/bin/sh\\necho here\\n' > /tmp/only/x && chmod 755 /tmp/only/x";
    cluster.testbed.exec("beta", install_script);
    let output = run_map(&cluster, &["alpha", "beta"], &["-n0", "/tmp/only/x", ":::", "1", "2", "3", "4"]);
    assert_eq!(output.assert_exit_code(0).stdout_text(), "here\n".repeat(4));
    // A program that is missing on every host makes the task fail, and the error names each host.
    let output = run_map(&cluster, &["alpha", "beta"], &["no-such-program", ":::", "1"]).assert_exit_code(1);
    output
        .assert_stderr_contains("no-such-program: command not found on alpha (PATH=")
        .assert_stderr_contains("no-such-program: command not found on beta (PATH=");
}

#[test]
fn where_option_selects_hosts_by_label() {
    let Some(cluster) = start_cluster(2) else { return };
    let args = ["--where", "name=beta,os=linux", "-n0", "-s", "echo $TITAN_HOST", ":::", "1", "2", "3"];
    assert_eq!(run_map(&cluster, &["alpha", "beta"], &args).assert_exit_code(0).stdout_text(), "beta\n".repeat(3));
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

#[test]
fn each_host_option_runs_everywhere_and_reports_down_host() {
    let Some(cluster) = start_cluster(3) else { return };
    let args = ["--each-host", "-s", "hostname"];
    let stdout = run_map(&cluster, &HOSTS, &args).assert_exit_code(0).stdout_text();
    let mut lines: Vec<&str> = stdout.lines().collect();
    lines.sort_unstable();
    assert_eq!(lines, ["alpha\talpha", "beta\tbeta", "gamma\tgamma"]);
    // With beta down, the batch fails, but the command still runs on the other two hosts.
    cluster.testbed.host("beta").stop_sshd();
    let output = run_map(&cluster, &HOSTS, &args).assert_exit_code(1);
    let stdout = output.assert_stderr_contains("beta").stdout_text();
    assert!(stdout.contains("alpha\talpha") && stdout.contains("gamma\tgamma"), "{stdout}");
}

#[test]
fn tasks_of_a_persistent_worker_move_to_another_host_after_a_power_loss() {
    let Some(cluster) = start_cluster(2) else { return };
    let cluster_path = cluster.write_cluster_file(
        &ClusterFileBuilder::with_hosts(&HOSTS[..2], NO_FAULTS).short_lease().scheduler_setting("min_workers = 2"),
    );
    let script = "while read -r v; do
        test $TITAN_HOST = beta || sleep 600; echo $v $TITAN_WORKER; echo 0 >&0; done";
    let values: Vec<String> = (1..=20).map(|value| value.to_string()).collect();
    let mut command = cluster.titan_command(["map", "--persistent", "-k", "-j1", "-s", script, "--cluster"]);
    let titan = TestProcess::spawn(command.arg(cluster_path).arg(":::").args(&values));
    let alpha = cluster.testbed.host("alpha");
    wait_until(WAIT_TIMEOUT, "a task runs on alpha", || {
        alpha.processes().iter().any(|process| process.command_line() == "sleep 600")
    });
    alpha.power_off();
    let expected: Vec<String> = values.iter().map(|value| format!("{value} 1\n")).collect();
    assert_eq!(titan.wait().assert_exit_code(0).stdout_text(), expected.concat());
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}
