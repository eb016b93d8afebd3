//! Tests for unusual SSH client configurations, and for connection problems such as DNS failures or a host that is
//! still booting. Titan must either work around each problem or report its cause.

use std::fs;
use std::process::Stdio;
use std::time::Duration;

use super::{EXIT_NO_USABLE_HOSTS, NO_FAULTS, run_titan, start_cluster, start_cluster_with, start_testbed_with};
use titan_tests::test_cluster::{BLOCK_UNTIL_FINISH, CLEANUP_TIMEOUT, ClusterFileBuilder, TestCluster};
use titan_tests::test_env::ProcessOutput;
use titan_tests::testbed::{HostSpec, NameResolution, Testbed, wait_until};

/// ssh config settings that would break titan's login or hide ssh's error messages, unless titan handles them.
const CONFLICTING_SETTINGS: [&str; 12] = [
    "ForkAfterAuthentication yes",
    "SessionType none",
    "StdinNull yes",
    "RemoteCommand exec true",
    "RequestTTY force",
    "LocalForward 2222 localhost:22",
    "PermitLocalCommand yes\n    LocalCommand touch ~/local-command-ran",
    "LogLevel QUIET",
    "VisualHostKey yes",
    "ControlMaster auto\n    ControlPath ~/.ssh/auto-%n",
    "UseKeychain yes",
    "SessionType none\n    StdinNull yes\n    ForkAfterAuthentication yes\n    RequestTTY yes\n    LogLevel FATAL",
];

/// Adds one alias of alpha to the ssh config for each of [`CONFLICTING_SETTINGS`], and returns the aliases.
fn add_conflicting_aliases(testbed: &Testbed) -> Vec<String> {
    let address = testbed.host("alpha").address();
    let add_alias = |(index, setting): (usize, &&str)| {
        let name = format!("with{index}");
        testbed.client().prepend_ssh_config(&format!(
            "Host {name}\n    HostName {address}\n    HostKeyAlias alpha\n    {setting}\n"
        ));
        name
    };
    let aliases = CONFLICTING_SETTINGS.iter().enumerate().map(add_alias).collect();
    // `UseKeychain` exists only on macOS, so users who share their config with a Mac also have this line.
    testbed.client().prepend_ssh_config("IgnoreUnknown UseKeychain");
    aliases
}

/// Asserts that a task runs on each alias, with `ssh_setting` in the cluster file's `[ssh]` table. Also asserts that
/// ssh did not run the `LocalCommand` of [`CONFLICTING_SETTINGS`].
fn assert_all_aliases_work(cluster: &TestCluster, aliases: &[String], ssh_setting: &str) {
    let mut cluster_file = ClusterFileBuilder::new().ssh_setting(ssh_setting);
    for alias in aliases {
        cluster_file = cluster_file.host(alias, NO_FAULTS);
    }
    let cluster_path = cluster.write_cluster_file(&cluster_file);
    let args = ["map", "--each-host", "--cluster", cluster_path.to_str().unwrap(), "echo", "works"];
    let output = run_titan(cluster, &args).assert_exit_code(0);
    for alias in aliases {
        assert!(output.stdout_text().contains(&format!("{alias}\tworks\n")), "{alias}: {output:?}");
    }
    assert!(!cluster.testbed.client().home().join("local-command-ran").exists());
}

#[test]
fn conflicting_ssh_config_settings_do_not_break_logins() {
    // The banner adds unrelated text to ssh's stderr. `MaxStartups` lets all aliases log in concurrently.
    let spec = HostSpec::new("alpha").sshd_option("Banner /etc/passwd").sshd_option("MaxStartups 100");
    let Some(testbed) = start_testbed_with([spec]) else { return };
    let aliases = add_conflicting_aliases(&testbed);
    let cluster = TestCluster::with_testbed(testbed);
    // With `own`, titan opens its own control masters (shared ssh connections). With `user`, it uses the user's.
    assert_all_aliases_work(&cluster, &aliases, "control = 'own'");
    // Open a control master, as a user would. `with9` is the alias that sets `ControlMaster auto`.
    let mut master = cluster.testbed.command("ssh");
    master.args(["-M", "-N", "-oBatchMode=yes", "with9"]).stdin(Stdio::null()).stderr(Stdio::null());
    let mut master = master.spawn().unwrap();
    let socket_path = cluster.testbed.client().ssh_dir().join("auto-with9");
    wait_until(Duration::from_secs(20), "the control socket exists", || socket_path.exists());
    assert_all_aliases_work(&cluster, &aliases, "control = 'user'");
    assert_all_aliases_work(&cluster, &aliases, "control = 'own'");
    assert!(master.try_wait().unwrap().is_none(), "titan must not close the user's connection");
    master.kill().unwrap();
    master.wait().unwrap();
    fs::remove_file(socket_path).unwrap();
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

/// Wrapper script that imitates an ssh client older than OpenSSH 8.7 by rejecting newer options.
const OLD_SSH_SCRIPT: &str = r#"#!/bin/sh
for word; do
    case "$word" in SessionType=*|StdinNull=*|ForkAfterAuthentication=*|RemoteCommand=*)
        echo "command-line: line 0: Bad configuration option: ${word%=*}" >&2; exit 255;;
    esac
done
case "$1" in
-G) "$REAL_SSH" "$@" | grep -viE '^(sessiontype|stdinnull|forkafterauthentication|remotecommand) ';;
*) exec "$REAL_SSH" "$@";;
esac
"#;

#[test]
fn old_ssh_client_receives_no_unsupported_options() {
    let Some(cluster) = start_cluster(1) else { return };
    let search_path = std::env::var("PATH").unwrap();
    let real_ssh = std::env::split_paths(&search_path).map(|dir| dir.join("ssh")).find(|file| file.is_file()).unwrap();
    let bin_dir = cluster.testbed.client().work_dir().join("bin");
    fs::create_dir_all(&bin_dir).unwrap();
    titan_tests::program::write_executable(&bin_dir.join("ssh"), OLD_SSH_SCRIPT.as_bytes());
    let mut command = cluster.titan_command(["map", "-S", "alpha", "echo", ":::", "works"]);
    command.env("PATH", format!("{}:{search_path}", bin_dir.display())).env("REAL_SSH", real_ssh);
    assert_eq!(ProcessOutput::from(command.output().unwrap()).assert_exit_code(0).stdout_text(), "works\n");
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

#[test]
fn booting_host_is_reported_and_used_once_ready() {
    let Some(cluster) = start_cluster_with([HostSpec::new("alpha").sshd_option("UsePAM yes")]) else { return };
    // While `/run/nologin` exists, PAM refuses logins and shows the file's text, as it does during boot.
    let nologin_message =
        "System is booting up. Unprivileged users are not permitted to log in yet. See pam_nologin(8).";
    assert!(cluster.testbed.exec("alpha", &format!("echo '{nologin_message}' >/run/nologin")).status.success());
    let stdout = run_titan(&cluster, &["hosts", "-S", "alpha"]).stdout_text();
    assert!(stdout.contains("alpha: the host is still booting: "), "{stdout}");
    let mut process = cluster.spawn_render(&ClusterFileBuilder::with_hosts(&["alpha"], NO_FAULTS));
    process.wait_for_events("titan reports that alpha is booting", |events| {
        events.messages().contains("alpha: the host is still booting: System is booting up")
    });
    assert!(cluster.testbed.exec("alpha", "rm /run/nologin").status.success());
    process.finish().assert_render_succeeded();
    // PAM creates this file on login. Remove it so that it does not count as a leftover.
    cluster.testbed.exec("alpha", "rm -f /run/motd.dynamic");
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

#[test]
fn unreachable_jump_host_is_named_in_error() {
    let Some(testbed) = start_testbed_with([
        HostSpec::new("alpha"),
        HostSpec::new("beta"),
        HostSpec::new("gamma"),
        HostSpec::new("hop").powered_off(),
        HostSpec::new("shut").without_sshd(),
    ]) else {
        return;
    };
    // beta's jump host is powered off. gamma has two jump hosts, and the second one refuses connections.
    testbed
        .client()
        .prepend_ssh_config("Host beta\n    ProxyJump hop\nHost gamma\n    ProxyJump alpha,worker@shut:22\n");
    let cluster = TestCluster::with_testbed(testbed);
    let output = cluster.render_with_hosts_down(
        &ClusterFileBuilder::with_hosts(&["alpha", "beta", "gamma"], BLOCK_UNTIL_FINISH),
        &["beta", "gamma"],
    );
    output.assert_render_succeeded();
    let beta_error = output.host_error("beta");
    let gamma_error = output.host_error("gamma");
    assert!(
        beta_error.starts_with("jump host hop: connection timed out: ") && beta_error.contains("ssh hop true"),
        "{beta_error}"
    );
    assert!(gamma_error.starts_with("jump host worker@shut:22: connection refused: "), "{gamma_error}");
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

#[test]
fn hint_for_changed_host_key_works_verbatim() {
    // The hint must cope with an alias, a non-default port, and a second known-hosts file with spaces in its name.
    let Some(cluster) = start_cluster_with([HostSpec::new("alpha").sshd_option("Port 22\nPort 2222")]) else { return };
    let client = cluster.testbed.client();
    let default_known_hosts = client.ssh_dir().join("known_hosts");
    let address = cluster.testbed.host("alpha").address();
    let host_key = fs::read_to_string(&default_known_hosts).unwrap().split_once(' ').unwrap().1.to_owned();
    let extra_known_hosts = client.ssh_dir().join("known hosts of the lab");
    fs::write(&default_known_hosts, "").unwrap();
    fs::write(&extra_known_hosts, format!("[{address}]:2222 {host_key}")).unwrap();
    client.prepend_ssh_config(&format!(
        "Host lab\n    HostName {address}\n    Port 2222\n    UserKnownHostsFile {} \"{}\"\n",
        default_known_hosts.display(),
        extra_known_hosts.display()
    ));
    assert_eq!(run_titan(&cluster, &["map", "-S", "lab", "echo", ":::", "1"]).assert_exit_code(0).stdout_text(), "1\n");
    cluster.testbed.host("alpha").change_host_key();
    let stdout = run_titan(&cluster, &["hosts", "-S", "worker@lab"]).stdout_text();
    let (_, hint) =
        stdout.split_once("if the change is expected, remove the old key: ").unwrap_or_else(|| panic!("{stdout}"));
    let (suggested_command, _) =
        hint.split_once(", then run: ssh worker@lab true").unwrap_or_else(|| panic!("{stdout}"));
    ProcessOutput::from(cluster.testbed.command("sh").args(["-c", suggested_command]).output().unwrap())
        .assert_exit_code(0);
    // The suggested command removed the old key, so the key is now unknown instead of changed.
    let stdout = run_titan(&cluster, &["hosts", "-S", "worker@lab"]).stdout_text();
    assert!(stdout.contains("unknown host key"), "{stdout}");
}

#[test]
fn brief_dns_outage_does_not_mark_host_down() {
    let Some(cluster) = start_cluster(1) else { return };
    // The testbed's ssh config maps alpha to an IP address. Override that, so that ssh has to resolve the name.
    cluster.testbed.client().prepend_ssh_config("Host alpha\n    HostName alpha\n");
    for resolution in [NameResolution::HostNotFound, NameResolution::ServerUnreachable] {
        let mut process = cluster.spawn_render(&ClusterFileBuilder::with_hosts(&["alpha"], BLOCK_UNTIL_FINISH));
        process.wait_until_midway(&["alpha"]);
        // Break name resolution and drop the connection, so that titan's attempt to reconnect fails.
        cluster.testbed.client().set_name_resolution(resolution);
        cluster.testbed.host("alpha").kill_ssh_sessions();
        process.wait_for_events("the lookup of alpha fails", |events| {
            events.messages().contains("Could not resolve hostname alpha")
        });
        assert!(!process.events().host_was_in_state("alpha", "down"), "{}", process.events());
        cluster.testbed.client().set_name_resolution(NameResolution::Working);
        process.finish().assert_render_succeeded();
        cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
    }
}

#[test]
fn temporary_dns_failure_is_retried_but_unknown_hostname_is_fatal() {
    let Some(cluster) = start_cluster(1) else { return };
    // The testbed's ssh config maps alpha to an IP address. Override that, so that ssh has to resolve the name.
    cluster.testbed.client().prepend_ssh_config("Host alpha\n    HostName alpha\n");
    cluster.testbed.client().set_name_resolution(NameResolution::ServerUnreachable);
    let mut process = cluster.spawn_render(&ClusterFileBuilder::with_hosts(&["alpha"], NO_FAULTS));
    process.wait_for_events("titan reports the DNS failure", |events| {
        events.messages().contains("alpha: temporary DNS failure") && !events.host_was_in_state("alpha", "down")
    });
    cluster.testbed.client().set_name_resolution(NameResolution::Working);
    process.finish().assert_render_succeeded();
    // An unknown hostname fails at once, even though titan is allowed to wait an hour for hosts.
    cluster.testbed.client().set_name_resolution(NameResolution::HostNotFound);
    let output = cluster
        .render(&ClusterFileBuilder::with_hosts(&["alpha"], NO_FAULTS).scheduler_setting("wait_for_hosts = '1h'"));
    output.assert_exit_code(EXIT_NO_USABLE_HOSTS);
    assert!(output.host_error("alpha").starts_with("unknown hostname: "), "{}", output.host_error("alpha"));
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}
