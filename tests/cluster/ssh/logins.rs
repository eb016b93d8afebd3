//! Tests for logging in to hosts: every login shell with its rc files, jump hosts, and the error and hint for each kind
//! of login failure.

use super::{EXIT_NO_USABLE_HOSTS, NO_FAULTS, start_cluster, start_cluster_with, start_testbed, start_testbed_with};
use titan_tests::program::write_executable;
use titan_tests::test_cluster::{
    BLOCK_UNTIL_FINISH, CLEANUP_TIMEOUT, ClusterFileBuilder, TestCluster, reference_image,
};
use titan_tests::test_env::TestProcess;
use titan_tests::testbed::{HostSpec, LoginShell};

/// Starts a cluster with one working host, and several hosts whose logins each fail for a different reason.
fn start_cluster_with_failing_logins() -> Option<TestCluster> {
    let testbed = start_testbed_with([
        HostSpec::new("good"),
        HostSpec::new("nologin").shell(LoginShell::NoLogin),
        HostSpec::new("password").password_only(),
        HostSpec::new("unknown"),
        HostSpec::new("changed"),
        HostSpec::new("silent").without_sshd(),
        // Connections to `hole` time out, because its packets are dropped.
        HostSpec::new("hole").powered_off(),
        // The shell on `swallow` exits in its rc file, before it runs titan's command.
        HostSpec::new("swallow").home_file(".bashrc", "exec true\n"),
    ])?;
    // Make the client forget the key of `unknown`, and give `changed` a key that differs from the recorded one.
    let known_hosts_path = testbed.client().ssh_dir().join("known_hosts");
    let contents = std::fs::read_to_string(&known_hosts_path).unwrap();
    let filtered_contents: String =
        contents.lines().filter(|line| !line.starts_with("unknown")).map(|line| format!("{line}\n")).collect();
    std::fs::write(&known_hosts_path, filtered_contents).unwrap();
    testbed.host("changed").change_host_key();
    Some(TestCluster::with_testbed(testbed))
}

/// The expected login failures, as `(host, start of the reason, part of the hint)`. The testbed has no host named
/// `nobody`.
const LOGIN_FAILURES: [(&str, &str, &str); 8] = [
    ("nologin", "the account has no login shell", "chsh"),
    ("password", "authentication failed", "ssh-copy-id password"),
    ("unknown", "unknown host key", "ssh unknown true"),
    ("changed", "the host key has changed", ", then run: ssh changed true"),
    ("silent", "connection refused", "ssh silent true"),
    ("hole", "connection timed out", "ssh hole true"),
    ("nobody", "unknown hostname", "check the hostname"),
    ("swallow", "the shell exited without output", "'exec' in a shell startup file"),
];

#[test]
fn every_login_shell_works_with_noisy_rc_files() {
    let installed_shells = LoginShell::installed();
    let shells = || installed_shells.iter().cloned();
    let host_name = |shell: &LoginShell| format!("{shell:?}").to_lowercase();
    let host_spec = |shell: LoginShell| HostSpec::new(host_name(&shell)).shell(shell).noisy_rc_files();
    let Some(cluster) = start_cluster_with(shells().map(host_spec)) else { return };
    let names: Vec<String> = shells().map(|shell| host_name(&shell)).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let output = cluster.render_on_each_host(&names);
    output.assert_render_succeeded();
    for name in names {
        assert!(output.host_summary(name)["completed"].as_u64() > Some(0), "{}", output.summary);
    }
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

#[test]
fn failed_logins_are_reported_with_reason_and_hint() {
    let Some(cluster) = start_cluster_with_failing_logins() else { return };
    let failing_hosts = LOGIN_FAILURES.map(|(host, ..)| host);
    // The failing hosts are skipped as long as one host works.
    let cluster_file = ClusterFileBuilder::with_hosts(&failing_hosts, NO_FAULTS).host("good", BLOCK_UNTIL_FINISH);
    let output = cluster.render_with_hosts_down(&cluster_file, &failing_hosts);
    output.assert_render_succeeded();
    assert_eq!(output.host_summary("good")["completed"], reference_image::TILE_COUNT);
    for (host, reason, hint) in LOGIN_FAILURES {
        let error = output.host_error(host);
        assert!(error.starts_with(reason) && error.contains(hint), "{host}: {error}");
        assert_eq!(output.host_summary(host)["state"], "down", "{host}: {}", output.summary);
    }

    // Without a working host, the batch fails.
    let output = cluster.render(&ClusterFileBuilder::with_hosts(&failing_hosts, NO_FAULTS));
    output.assert_exit_code(EXIT_NO_USABLE_HOSTS);
    assert_eq!(output.image, None);
    let messages = output.events.messages();
    let (_, host_errors) = messages.split_once("error: no usable workers:\n").unwrap_or_else(|| panic!("{messages}"));
    for (host, reason, hint) in LOGIN_FAILURES {
        let lines: Vec<&str> = host_errors.lines().filter(|line| line.starts_with(&format!("  {host}: "))).collect();
        assert_eq!(lines.len(), 1, "{host}:\n{host_errors}");
        assert!(lines[0].contains(reason) && lines[0].contains(hint), "{host}:\n{host_errors}");
    }
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

#[test]
fn login_dropped_by_max_startups_is_retried() {
    // sshd drops new connections while two are still unauthenticated. Six aliases of that host log in concurrently.
    let Some(testbed) = start_testbed_with([HostSpec::new("alpha").sshd_option("MaxStartups 2:100:2")]) else { return };
    let aliases = ["a1", "a2", "a3", "a4", "a5", "a6"];
    let address = testbed.host("alpha").address();
    testbed.client().prepend_ssh_config(&format!("Host a?\n    HostName {address}\n    HostKeyAlias alpha\n"));
    let cluster = TestCluster::with_testbed(testbed);
    let mut process = cluster.spawn_render(&ClusterFileBuilder::with_hosts(&aliases, BLOCK_UNTIL_FINISH));
    process.wait_for_events("every alias has started a task", |events| {
        aliases.iter().all(|alias| !events.tasks_started_on(alias).is_empty())
    });
    process.finish().assert_render_succeeded();
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

#[test]
fn host_behind_jump_host_works() {
    let Some(testbed) = start_testbed(2) else { return };
    testbed.client().prepend_ssh_config("Host beta\n    ProxyJump alpha\n");
    let cluster = TestCluster::with_testbed(testbed);
    let output = cluster.render(&ClusterFileBuilder::with_hosts(&["beta"], NO_FAULTS));
    output.assert_render_succeeded();
    assert_eq!(output.host_summary("beta")["completed"], reference_image::TILE_COUNT);
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

#[test]
fn login_failure_through_jump_host_reports_root_cause() {
    let specs = [
        HostSpec::new("alpha"),
        HostSpec::new("beta").without_sshd(),
        HostSpec::new("gamma").password_only(),
        HostSpec::new("delta"),
    ];
    let Some(testbed) = start_testbed_with(specs) else { return };
    // The jump host alpha works, but its target beta refuses connections. The jump host gamma refuses the login, so
    // its target delta is never contacted.
    testbed.client().prepend_ssh_config("Host beta\n    ProxyJump alpha\nHost delta\n    ProxyJump gamma\n");
    let cluster = TestCluster::with_testbed(testbed);
    let output = cluster.render_with_hosts_down(
        &ClusterFileBuilder::with_hosts(&["alpha", "beta", "delta"], BLOCK_UNTIL_FINISH),
        &["beta", "delta"],
    );
    output.assert_render_succeeded();
    assert!(output.host_error("beta").starts_with("connection refused"), "{}", output.host_error("beta"));
    let delta_error = output.host_error("delta");
    assert!(delta_error.starts_with("jump host gamma: authentication failed"), "{delta_error}");
    assert!(delta_error.contains("ssh-copy-id gamma"), "{delta_error}");
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

/// Runs `titan map` on alpha, with an `ssh` that runs the shell code `preamble` and then the real program, `$ssh`.
fn spawn_map_with_ssh_wrapper(cluster: &TestCluster, control: &str, preamble: &str) -> TestProcess {
    let bin_dir = cluster.unique_work_path("bin");
    std::fs::create_dir(&bin_dir).unwrap();
    let ssh = titan_prerequisites::find_program("ssh").unwrap();
    let script = format!("#!/bin/sh\nssh={}\n{preamble}\nexec $ssh \"$@\"\n", ssh.display());
    write_executable(&bin_dir.join("ssh"), script.as_bytes());
    let cluster_file =
        ClusterFileBuilder::with_hosts(&["alpha"], NO_FAULTS).ssh_setting(&format!("control = '{control}'"));
    let mut command = cluster.titan_command(["map", "--each-host", "--cluster"]);
    command.arg(cluster.write_cluster_file(&cluster_file)).arg("hostname");
    TestProcess::spawn(command.env("PATH", format!("{}:{}", bin_dir.display(), std::env::var("PATH").unwrap())))
}

#[test]
fn banner_is_shown_while_it_holds_login() {
    let Some(cluster) = start_cluster(1) else { return };
    for control in ["own", "user"] {
        let preamble = format!(
            "case $1 in -G|-O) ;; *) echo 'Approve at LINK' >&2; until [ -e {control} ]; do sleep 0.1; done;; esac"
        );
        let mut titan = spawn_map_with_ssh_wrapper(&cluster, control, &preamble);
        titan.wait_for_stderr("titan: the login to alpha is still waiting; the host says:\n  Approve at LINK\n");
        cluster.write(control, "");
        titan.wait().assert_exit_code(0);
    }
}

#[test]
fn login_is_repeated_if_master_exits_before_first_use() {
    let Some(cluster) = start_cluster(1) else { return };
    // A master's arguments start with `-M -f -N -T -S SOCKET`. Stop the first master as soon as it has logged in.
    let preamble = r#"if [ "$1" = -M ] && mkdir stopped; then
        $ssh "$@"; $ssh -O exit -S "$6" alpha; while [ -e "$6" ]; do sleep 0.1; done; exit 0
    fi"#;
    let output = spawn_map_with_ssh_wrapper(&cluster, "own", preamble).wait().assert_exit_code(0);
    assert!(output.stdout_text().contains("alpha") && cluster.testbed.client().work_dir().join("stopped").exists());
}

#[test]
fn host_reconnects_after_control_directory_was_removed() {
    let Some(cluster) = start_cluster(1) else { return };
    let mut process = cluster.spawn_render(&ClusterFileBuilder::with_hosts(&["alpha"], BLOCK_UNTIL_FINISH));
    process.wait_until_midway(&["alpha"]);
    let entries = std::fs::read_dir(cluster.testbed.client().runtime_dir()).unwrap();
    let control_dirs: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    assert_eq!(control_dirs.len(), 1, "{control_dirs:?}");
    std::fs::remove_dir_all(&control_dirs[0]).unwrap();
    cluster.testbed.host("alpha").kill_ssh_sessions();
    process.finish().assert_render_succeeded();
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}
