//! Tests for two alternatives to titan's own SSH connections:
//!
//! - With `control = 'user'`, titan uses the control master (a shared SSH connection) that the user has opened, if any.
//! - With a custom connect command, titan runs that command instead of ssh to get a shell on the host.

use super::{NO_FAULTS, start_cluster, start_cluster_with};
use std::process::Stdio;
use std::time::Duration;
use titan_tests::test_cluster::{
    BLOCK_FOREVER, BLOCK_UNTIL_FINISH, CLEANUP_TIMEOUT, ClusterFileBuilder, reference_image,
};
use titan_tests::testbed::{HostSpec, Signal, wait_until};

#[test]
fn user_control_master_is_reused_and_left_open() {
    // The verbose log level makes sshd log each connection.
    let Some(cluster) = start_cluster_with([HostSpec::new("alpha").sshd_option("LogLevel VERBOSE")]) else { return };
    let client = cluster.testbed.client();
    let socket_path = client.work_dir().join("control");
    client.prepend_ssh_config(&format!("Host alpha\n    ControlPath {}\n", socket_path.display()));
    // Open a control master, as a user would.
    let mut master = cluster.testbed.command("ssh");
    master.args(["-M", "-N", "-oBatchMode=yes", "alpha"]).stdin(Stdio::null()).stderr(Stdio::null());
    let mut master = master.spawn().unwrap();
    wait_until(Duration::from_secs(20), "the control socket exists", || socket_path.exists());

    // Both renders must use the master's connection. The second one finds the agent cached, so it uploads nothing.
    let cluster_file = ClusterFileBuilder::with_hosts(&["alpha"], NO_FAULTS).ssh_setting("control = 'user'");
    cluster.render(&cluster_file).assert_render_succeeded();
    let second_run = cluster.render(&cluster_file);
    second_run.assert_render_succeeded();
    assert_eq!(second_run.host_summary("alpha")["sent_bytes"], 0);
    let log = cluster.testbed.host("alpha").sshd_log();
    assert_eq!(log.matches("Connection from ").count(), 1, "{log}");
    assert!(master.try_wait().unwrap().is_none(), "titan must not close the user's connection");
    // A plain ssh command still shares the master's connection instead of opening a new one.
    assert!(cluster.testbed.ssh_command("alpha", "true").status().unwrap().success());
    assert_eq!(
        cluster.testbed.host("alpha").sshd_log().matches("Connection from ").count(),
        1,
        "the control master should still be usable"
    );
    assert!(master.kill().is_ok() && master.wait().is_ok());
    std::fs::remove_file(socket_path).unwrap();
    let partial_outputs = cluster.partial_outputs();
    assert!(partial_outputs.is_empty(), "{partial_outputs:?}");
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

#[test]
fn user_control_mode_connects_directly_without_open_master() {
    // A direct login succeeds on alpha. It fails on beta, because titan does not prompt for a password in this mode.
    let Some(cluster) = start_cluster_with([HostSpec::new("alpha"), HostSpec::new("beta").password_only()]) else {
        return;
    };
    let output = cluster.render_with_hosts_down(
        &ClusterFileBuilder::with_hosts(&["alpha", "beta"], BLOCK_UNTIL_FINISH).ssh_setting("control = 'user'"),
        &["beta"],
    );
    output.assert_render_succeeded();
    assert_eq!(output.host_summary("alpha")["completed"], reference_image::TILE_COUNT);
    let error = output.host_error("beta");
    assert!(error.starts_with("authentication failed"), "{error}");
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

#[test]
fn sigint_in_user_control_mode_leaves_no_leftovers() {
    let Some(cluster) = start_cluster(2) else { return };
    let hosts = ["alpha", "beta"];
    let mut process =
        cluster.spawn_render(&ClusterFileBuilder::with_hosts(&hosts, BLOCK_FOREVER).ssh_setting("control = 'user'"));
    process.wait_until_midway(&hosts);
    process.send_signal(Signal::INT);
    process.finish().assert_exit_code(130);
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

#[test]
fn sigkill_in_user_control_mode_leaves_no_processes() {
    let Some(cluster) = start_cluster(2) else { return };
    let hosts = ["alpha", "beta"];
    let mut process = cluster.spawn_render(
        &ClusterFileBuilder::with_hosts(&hosts, BLOCK_FOREVER).ssh_setting("control = 'user'").short_lease(),
    );
    process.wait_until_midway(&hosts);
    process.send_signal(Signal::KILL);
    process.finish();
    cluster.assert_no_leftovers_except_client_files(Duration::from_secs(30));
}

#[test]
fn connect_command_can_be_any_program_that_starts_shell() {
    let Some(cluster) = start_cluster(1) else { return };
    // One command starts a shell on alpha through ssh, and the other starts a shell on the client itself.
    let ssh_args = ["ssh", "-oBatchMode=yes", "alpha", "sh"];
    let cluster_file = ClusterFileBuilder::new().command_host("by-command", &ssh_args, NO_FAULTS).command_host(
        "here",
        &["sh"],
        NO_FAULTS,
    );
    let cluster_file = cluster_file.scheduler_setting("min_workers = 2");
    let first_run = cluster.render(&cluster_file);
    first_run.assert_render_succeeded();
    let second_run = cluster.render(&cluster_file);
    second_run.assert_render_succeeded();
    for host in ["by-command", "here"] {
        assert!(first_run.host_summary(host)["completed"].as_u64() > Some(0), "{}", first_run.summary);
    }
    // The second run finds the agent cached, so it uploads nothing.
    for host in ["by-command", "here"] {
        assert_eq!(second_run.host_summary(host)["sent_bytes"], 0, "{}", second_run.summary);
    }
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

#[test]
fn host_with_broken_connect_command_is_skipped() {
    let Some(cluster) = start_cluster(1) else { return };
    // The first command does not exist. The second prints a line and exits instead of starting a shell.
    let cluster_file = ClusterFileBuilder::with_hosts(&["alpha"], BLOCK_UNTIL_FINISH)
        .command_host("missing", &["no-such-program"], NO_FAULTS)
        .command_host("talker", &["echo", "hello"], NO_FAULTS);
    let output = cluster.render_with_hosts_down(&cluster_file, &["missing", "talker"]);
    output.assert_render_succeeded();
    assert!(output.host_error("missing").contains("cannot run no-such-program"), "{}", output.summary);
    assert!(output.host_error("talker").contains("hello"), "{}", output.summary);
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}
