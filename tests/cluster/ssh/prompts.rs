//! Tests for logins that need user interaction (passwords, passphrases and unknown host keys), and for how titan
//! handles a refused login.

use std::fs;
use std::process::{Child, Stdio};

use super::{EXIT_NO_USABLE_HOSTS, NO_FAULTS, run_titan, start_cluster_with, start_testbed_with};
use titan_tests::program;
use titan_tests::python_package::activation_script;
use titan_tests::slurm_cluster::SlurmLoginNode;
use titan_tests::test_cluster::{
    BLOCK_UNTIL_FINISH, CLEANUP_TIMEOUT, ClusterFileBuilder, TestCluster, reference_image,
};
use titan_tests::test_env::WAIT_TIMEOUT;
use titan_tests::test_env::terminal::PseudoTerminal;
use titan_tests::testbed::{HostSpec, WORKER_PASSWORD, wait_until};

/// A program that runs in the foreground of a pseudoterminal on the client.
struct TerminalSession {
    terminal: PseudoTerminal,
    child: Child,
    /// Offset in the terminal's output at which the search for the next prompt starts.
    unread_offset: usize,
}

impl TerminalSession {
    fn spawn(cluster: &TestCluster, program: &std::path::Path, args: &[&str]) -> Self {
        let terminal = PseudoTerminal::open();
        let mut command = cluster.testbed.command("setsid");
        command.arg("--ctty").arg(program).args(args).current_dir(cluster.testbed.client().work_dir());
        Self { child: terminal.attach(&mut command).spawn().unwrap(), terminal, unread_offset: 0 }
    }

    fn spawn_titan(cluster: &TestCluster, args: &[&str]) -> Self {
        Self::spawn(cluster, program::titan_path(), args)
    }

    /// Waits for a new occurrence of `prompt`, then types `reply`.
    #[track_caller]
    fn answer_prompt(&mut self, prompt: &str, reply: &str) {
        wait_until(WAIT_TIMEOUT, prompt, || self.terminal.raw_output()[self.unread_offset..].contains(prompt));
        self.unread_offset = self.terminal.raw_output().len();
        self.terminal.send_input(reply.as_bytes());
    }

    fn enter_password(&mut self) {
        self.answer_prompt("password: ", &format!("{WORKER_PASSWORD}\n"));
    }

    /// Asserts that the program exits with `exit_code`, prints `expected_text`, leaves echo enabled and never shows the
    /// password. Returns the terminal's complete output.
    #[track_caller]
    fn assert_exit(mut self, exit_code: i32, expected_text: &str) -> String {
        wait_until(WAIT_TIMEOUT, "the program exits", || self.child.try_wait().unwrap().is_some());
        assert_eq!(program::exit_code(self.child.wait().unwrap()), exit_code, "{}", self.terminal.screen_text());
        wait_until(WAIT_TIMEOUT, expected_text, || self.terminal.raw_output().contains(expected_text));
        assert!(self.terminal.is_echo_enabled());
        assert!(!self.terminal.raw_output().contains(WORKER_PASSWORD));
        self.terminal.raw_output()
    }
}

/// Returns a host that requires a password, and that logs each connection for [`connection_count`].
fn password_host(name: &str) -> HostSpec {
    HostSpec::new(name).password_only().sshd_option("LogLevel VERBOSE")
}

/// Returns the number of connections in the host's sshd log. The host needs `LogLevel VERBOSE`.
fn connection_count(cluster: &TestCluster, host: &str) -> usize {
    cluster.testbed.host(host).sshd_log().matches("Connection from ").count()
}

#[test]
fn password_only_host_renders_reference_image() {
    let Some(cluster) = start_cluster_with([password_host("alpha")]) else { return };
    let mut session = TerminalSession::spawn_titan(
        &cluster,
        &[&reference_image::RENDER_ARGS[..], &["-S", "alpha", "-o", "a.png"]].concat(),
    );
    session.answer_prompt("password: ", "mistyped\n");
    session.enter_password();
    assert!(session.assert_exit(0, "64 tasks").contains("titan: logging in to alpha"));
    assert!(fs::read(cluster.testbed.client().work_dir().join("a.png")).unwrap() == reference_image::expected_png());
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

#[test]
fn detached_batch_prompts_once_per_host_sequentially() {
    let Some(cluster) = start_cluster_with([password_host("n1"), password_host("n2")]) else { return };
    // `--slf` reads the host names from this file, which has a comment, a range and CRLF line endings.
    cluster.write("hosts", "# the lab\r\nn[1-2]\r\n");
    let mut session =
        TerminalSession::spawn_titan(&cluster, &["map", "--slf", "hosts", "--detach", "echo", "task", ":::", "one"]);
    session.enter_password();
    session.enter_password();
    assert_eq!(session.assert_exit(0, "titan attach").matches("password: ").count(), 2);
    // Each host sees two connections: a refused login without a prompt, then the login with the password.
    assert_eq!([connection_count(&cluster, "n1"), connection_count(&cluster, "n2")], [2, 2]);
}

#[test]
fn login_node_prompts_once_for_all_jobs() {
    let Some(cluster) =
        (!SlurmLoginNode::should_skip()).then(|| start_cluster_with([password_host("alpha")])).flatten()
    else {
        return;
    };
    let slurm = SlurmLoginNode::start(cluster.testbed.host("alpha"), 2);
    cluster.write("cluster.toml", "[[host]]\nssh = 'alpha'\nslurm = '-c 1 -N 3'");
    for (option, expected_text) in [("--each-host", "task"), ("--detach", "titan attach")] {
        // `--each-host` takes no values.
        let values = if option == "--detach" { &[":::", "one"][..] } else { &[] };
        let mut session = TerminalSession::spawn_titan(&cluster, &[&["map", option, "echo", "task"], values].concat());
        session.enter_password();
        assert_eq!(session.assert_exit(0, expected_text).matches("password: ").count(), 1);
        slurm.wait_for_no_jobs();
    }
}

#[test]
fn attach_prompts_for_manager_host_password() {
    let Some(cluster) = start_cluster_with([password_host("alpha")]) else { return };
    let detach_args = ["map", "-S", "alpha", "--detach", "echo", "task", ":::", "one"];
    for (args, expected_text) in [(&detach_args[..], "titan attach"), (&["attach"], "task one")] {
        let mut session = TerminalSession::spawn_titan(&cluster, args);
        session.enter_password();
        assert_eq!(session.assert_exit(0, expected_text).matches("password: ").count(), 1);
    }
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

#[test]
fn unanswered_prompt_does_not_delay_other_hosts() {
    let Some(cluster) = start_cluster_with([password_host("alpha"), HostSpec::new("beta")]) else { return };
    let cluster_path = cluster.write_cluster_file(
        &ClusterFileBuilder::with_hosts(&["alpha", "beta"], NO_FAULTS).ssh_setting("start_timeout = '1h'"),
    );
    let script = format!("{}; echo done-{{}}", titan_tests::test_cluster::BLOCKING_SCRIPT);
    let mut session = TerminalSession::spawn_titan(
        &cluster,
        &["map", "--cluster", cluster_path.to_str().unwrap(), "-k", "-s", &script, ":::", "1", "2", "3"],
    );
    // The reply has no newline, so alpha's prompt stays open while beta runs all three tasks.
    session.answer_prompt("password: ", "partly typed");
    cluster.unblock_tasks(&["beta"]);
    session.assert_exit(0, "done-3");
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

#[test]
fn unanswered_prompt_times_out_for_all_waiting_hosts() {
    let Some(cluster) = start_cluster_with([password_host("alpha"), password_host("beta")]) else { return };
    let cluster_path = cluster.write_cluster_file(
        &ClusterFileBuilder::with_hosts(&["alpha", "beta"], NO_FAULTS).ssh_setting("start_timeout = '5s'"),
    );
    let session = TerminalSession::spawn_titan(&cluster, &["hosts", "--cluster", cluster_path.to_str().unwrap()]);
    assert_eq!(
        session.assert_exit(EXIT_NO_USABLE_HOSTS, "was not answered within 5 s").matches("password: ").count(),
        1
    );
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

#[test]
fn ctrl_c_at_jump_host_prompt_leaves_no_leftovers() {
    let Some(cluster) = start_cluster_with([password_host("jump"), HostSpec::new("beta")]) else { return };
    cluster.testbed.client().prepend_ssh_config("Host beta\n    ProxyJump jump\n");
    let args = ["map", "-S", "beta", "echo", "task", ":::", "one"];
    let mut session = TerminalSession::spawn_titan(&cluster, &args);
    // `\x03` is Ctrl-C.
    session.answer_prompt("password: ", "\x03");
    session.assert_exit(130, "stopping");
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
    // The same command succeeds if the prompt is answered.
    let mut session = TerminalSession::spawn_titan(&cluster, &args);
    session.enter_password();
    session.assert_exit(0, "task one");
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

#[test]
fn prompts_are_disabled_by_no_prompt_or_values_from_terminal() {
    let Some(cluster) = start_cluster_with([password_host("alpha")]) else { return };
    // The second command reads its values from the terminal (`:::: -`). `\x04` is Ctrl-D, which ends that input.
    for args in
        [&["map", "--no-prompt", "-S", "alpha", "echo", ":::", "1"][..], &["map", "-S", "alpha", "echo", "::::", "-"]]
    {
        let mut session = TerminalSession::spawn_titan(&cluster, args);
        session.terminal.send_input(b"value\n\x04");
        assert!(!session.assert_exit(EXIT_NO_USABLE_HOSTS, "authentication failed").contains("password: "));
    }
}

#[test]
fn terminal_prompts_for_unknown_host_key_and_passphrase() {
    let Some(testbed) = start_testbed_with([HostSpec::new("alpha")]) else { return };
    let client = testbed.client();
    let key_path = testbed.client().ssh_dir().join("id_ed25519");
    // Protect the client's key with a passphrase.
    assert!(
        testbed
            .command("ssh-keygen")
            .args(["-p", "-N", "passphrase1", "-f"])
            .arg(&key_path)
            .output()
            .unwrap()
            .status
            .success()
    );
    let expected_hint = format!("ssh-add '{}'", key_path.display());
    client.prepend_ssh_config("Host alpha\n    StrictHostKeyChecking ask\n");
    let cluster = TestCluster::with_testbed(testbed);
    // Without a terminal, the login fails. The hint must suggest unlocking the key, not installing it on the host.
    let stdout = run_titan(&cluster, &["hosts", "-S", "alpha"]).assert_exit_code(EXIT_NO_USABLE_HOSTS).stdout_text();
    assert!(stdout.contains(&expected_hint) && !stdout.contains("ssh-copy-id"), "{stdout}");

    // Forget alpha's host key. At a terminal, ssh now asks to confirm the host key, and then for the passphrase.
    fs::write(cluster.testbed.client().ssh_dir().join("known_hosts"), "").unwrap();
    let mut session = TerminalSession::spawn_titan(&cluster, &["map", "-S", "alpha", "echo", "task", ":::", "one"]);
    session.answer_prompt("continue connecting", "yes\n");
    session.answer_prompt("Enter passphrase", "passphrase1\n");
    session.assert_exit(0, "task one");
}

#[test]
fn open_control_master_is_used_after_one_refused_login() {
    let Some(cluster) = start_cluster_with([password_host("alpha")]) else { return };
    let socket_path = cluster.testbed.client().work_dir().join("control");
    cluster
        .testbed
        .client()
        .prepend_ssh_config(&format!("Host alpha\n    ControlMaster yes\n    ControlPath {}\n", socket_path.display()));
    // Open a control master (a shared ssh connection), as a user would.
    let mut master = TerminalSession::spawn(&cluster, "ssh".as_ref(), &["-N", "alpha"]);
    master.enter_password();
    wait_until(WAIT_TIMEOUT, "the control socket exists", || socket_path.exists());
    for _ in 0..3 {
        cluster.render(&ClusterFileBuilder::with_hosts(&["alpha"], NO_FAULTS)).assert_render_succeeded();
    }
    // One connection is the master's. The other is titan's refused login, which the later renders do not repeat.
    assert_eq!(connection_count(&cluster, "alpha"), 2);
    assert!(master.child.try_wait().unwrap().is_none());
    // Close the master, so that it does not count as a leftover.
    cluster
        .testbed
        .command("ssh")
        .args(["-O", "exit", "-o", "ControlMaster=no", "alpha"])
        .stderr(Stdio::null())
        .status()
        .unwrap();
    master.child.wait().unwrap();
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

#[test]
fn refused_login_is_not_retried_during_reconnect() {
    let Some(cluster) =
        start_cluster_with([HostSpec::new("alpha").sshd_option("LogLevel VERBOSE"), HostSpec::new("beta")])
    else {
        return;
    };
    let mut process = cluster
        .spawn_render(&ClusterFileBuilder::with_hosts(&["alpha", "beta"], BLOCK_UNTIL_FINISH).short_health_timeout());
    process.wait_until_midway(&["alpha", "beta"]);
    // Revoke the client's key and drop the connection, so that alpha refuses titan's next login.
    fs::write(cluster.testbed.host("alpha").etc_ssh_dir().join("authorized_keys"), "").unwrap();
    cluster.testbed.host("alpha").kill_ssh_sessions();
    // Titan has time for several reconnection attempts before alpha becomes unhealthy.
    process.wait_for_events("alpha is unhealthy", |events| events.host_was_in_state("alpha", "unhealthy"));
    process.finish().assert_render_succeeded();
    // alpha saw the original login and a single refused one.
    assert_eq!(connection_count(&cluster, "alpha"), 2);
}

#[test]
fn executor_prompts_for_password_and_stops_on_ctrl_c() {
    let Some(activate) = activation_script() else { return };
    let Some(cluster) = start_cluster_with([password_host("alpha")]) else { return };
    let program = r#"
import subprocess
from titan_batch import Executor

with Executor("alpha", venv=False) as executor:
    executor.submit(subprocess.run, "echo call is $((1 + 1)); sleep 600", shell=True).result()
"#;
    cluster.write("main.py", program);
    let script = format!("{activate}; exec env --default-signal /usr/bin/python3 main.py");
    let mut session = TerminalSession::spawn(&cluster, "sh".as_ref(), &["-c", &script]);
    session.enter_password();
    session.answer_prompt("call is 2", "\x03");
    session.assert_exit(130, "KeyboardInterrupt");
    cluster.assert_no_leftovers_except_client_files(CLEANUP_TIMEOUT);
}
