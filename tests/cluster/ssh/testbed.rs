//! Tests for the testbed itself, a simulated network of SSH hosts and a client machine named `laptop`. They use plain
//! ssh instead of titan, and check that hosts match their specs, that injected faults take effect, and that teardown is
//! complete.

use super::{start_testbed, start_testbed_with};
use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};
use titan_tests::test_env::WAIT_TIMEOUT;
use titan_tests::testbed::loopback::LOOPBACK_HOST;
use titan_tests::testbed::{
    self, HostSpec, LoginShell, LoopbackSshd, Testbed, TestbedSnapshot, WORKER_PASSWORD, wait_until,
};

fn trimmed_text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).trim().to_owned()
}

fn run_ssh(testbed: &Testbed, host: &str, remote_command: &str) -> Output {
    testbed.ssh_command(host, remote_command).output().expect("failed to run ssh")
}

/// Runs a command over ssh, asserts that it succeeds, and returns its trimmed stdout.
#[track_caller]
fn run_ssh_checked(testbed: &Testbed, host: &str, remote_command: &str) -> String {
    let output = run_ssh(testbed, host, remote_command);
    assert!(output.status.success(), "{host}: {remote_command}: {}", trimmed_text(&output.stderr));
    trimmed_text(&output.stdout)
}

#[test]
fn hosts_are_reachable_by_name() {
    let Some(testbed) = start_testbed(3) else { return };
    for host in ["alpha", "beta", "gamma"] {
        // ssh logs in as the user `worker`. `exec` and `exec_as_worker` bypass ssh, and run as root and as `worker`.
        assert_eq!(
            run_ssh_checked(&testbed, host, "hostname; whoami; pwd; echo $HOME"),
            format!("{host}\nworker\n/home/worker\n/home/worker")
        );
        assert_eq!(trimmed_text(&testbed.exec(host, "hostname; id -un").stdout), format!("{host}\nroot"));
        assert_eq!(trimmed_text(&testbed.host(host).exec_as_worker("id -un; pwd").stdout), "worker\n/home/worker");
    }
    assert_eq!(
        run_ssh_checked(&testbed, "alpha", "ls -A ~ /tmp /var/tmp | wc -w"),
        "3",
        "`ls` should print only the three directory names"
    );
}

#[test]
fn every_login_shell_works_with_noisy_rc_files() {
    let shells = LoginShell::installed();
    let host_spec =
        |shell: &LoginShell| HostSpec::new(format!("{shell:?}").to_lowercase()).shell(shell.clone()).noisy_rc_files();
    let Some(testbed) = start_testbed_with(shells.iter().map(host_spec)) else { return };
    for (host, shell) in testbed.hosts().iter().zip(&shells) {
        let output = run_ssh(&testbed, host.name(), "echo $0; exec /bin/sh -c 'echo marker $HOME'");
        let stdout = trimmed_text(&output.stdout);
        let stderr = trimmed_text(&output.stderr);
        assert!(stdout.ends_with("marker /home/worker"), "{shell:?}: {stdout} {stderr}");
        // dash reads no rc file.
        let expects_rc_output = *shell != LoginShell::Dash;
        assert_eq!(stdout.starts_with("Welcome"), expects_rc_output, "{shell:?}: {stdout}");
        assert_eq!(stderr.contains("You have mail."), expects_rc_output, "{shell:?}: {stderr}");
        let passwd_entry = trimmed_text(&host.exec("getent passwd worker").stdout);
        assert!(passwd_entry.ends_with(shell.find_path().unwrap().to_str().unwrap()), "{passwd_entry}");
    }
}

#[test]
fn hosts_refuse_logins_as_configured() {
    let Some(testbed) = start_testbed_with([
        HostSpec::new("nologin").shell(LoginShell::NoLogin),
        HostSpec::new("password").password_only(),
        HostSpec::new("silent").without_sshd(),
        HostSpec::new("off").powered_off(),
        HostSpec::new("odd").sshd_option("Banner /etc/hosts").home_file(".bashrc", "exec true\n"),
    ]) else {
        return;
    };
    assert_eq!(run_ssh(&testbed, "nologin", "true").status.code(), Some(1));

    // Key authentication fails, but a login with the password succeeds.
    assert!(
        trimmed_text(&run_ssh(&testbed, "password", "true").stderr).contains("Permission denied (publickey,password)")
    );
    let askpass_path = testbed.client().work_dir().join("askpass");
    titan_tests::program::write_executable(&askpass_path, format!("#!/bin/sh\necho {WORKER_PASSWORD}\n").as_bytes());
    let mut password_login = testbed.command("ssh");
    password_login.env("SSH_ASKPASS", &askpass_path).env("SSH_ASKPASS_REQUIRE", "force").args(["password", "hostname"]);
    assert_eq!(trimmed_text(&password_login.output().unwrap().stdout), "password");

    assert!(trimmed_text(&run_ssh(&testbed, "silent", "true").stderr).contains("Connection refused"));
    testbed.host("silent").start_sshd();
    assert_eq!(run_ssh_checked(&testbed, "silent", "hostname"), "silent");

    assert!(connection_times_out(&testbed, "off"));
    testbed.host("off").power_on();
    assert_eq!(run_ssh_checked(&testbed, "off", "hostname"), "off");

    // The host `odd` accepts the login and shows its `/etc/hosts` as a banner, but its rc file replaces the shell.
    let output = run_ssh(&testbed, "odd", "echo never");
    assert!(
        output.status.success() && output.stdout.is_empty(),
        "`exec` in an rc file should prevent the command from running"
    );
    assert!(
        trimmed_text(&output.stderr).contains("10.213.0.1 laptop"),
        "missing banner: {}",
        trimmed_text(&output.stderr)
    );
}

/// Returns `true` if a connection to `host` times out, rather than being accepted or refused.
fn connection_times_out(testbed: &Testbed, host: &str) -> bool {
    let output = testbed.command("ssh").args(["-oBatchMode=yes", "-oConnectTimeout=1", host, "true"]).output().unwrap();
    output.status.code() == Some(255) && trimmed_text(&output.stderr).contains("timed out")
}

#[test]
fn partition_drops_packets_until_healed() {
    let Some(testbed) = start_testbed(2) else { return };
    let mut session = testbed.ssh_command("alpha", "cat").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut stdin = session.stdin.take().unwrap();
    let mut stdout = session.stdout.take().unwrap();
    let mut assert_echoes = |message: &[u8]| {
        stdin.write_all(message).unwrap();
        let mut reply = vec![0; message.len()];
        stdout.read_exact(&mut reply).unwrap();
        assert_eq!(reply, message);
    };
    assert_echoes(b"before");
    testbed.host("alpha").partition();
    assert!(connection_times_out(&testbed, "alpha"));
    assert_eq!(run_ssh_checked(&testbed, "beta", "hostname"), "beta", "other hosts should remain reachable");
    assert!(session.try_wait().unwrap().is_none(), "an open session should not notice the partition");
    testbed.host("alpha").heal_partition();
    assert_echoes(b"after");
    assert_eq!(run_ssh_checked(&testbed, "alpha", "hostname"), "alpha");
    drop(stdin);
    assert!(session.wait().unwrap().success());
}

#[test]
fn power_loss_hangs_sessions_and_preserves_only_home() {
    let Some(testbed) = start_testbed(1) else { return };
    let host = testbed.host("alpha");
    run_ssh_checked(&testbed, "alpha", "touch kept /tmp/lost");
    let mut session = testbed.ssh_command("alpha", "echo up; sleep 1000").stdout(Stdio::piped()).spawn().unwrap();
    // Wait for the three bytes of "up\n".
    session.stdout.as_mut().unwrap().read_exact(&mut [0; 3]).unwrap();
    host.power_off();
    assert!(host.processes().is_empty() && host.files().is_empty());
    assert!(connection_times_out(&testbed, "alpha"));
    assert!(session.try_wait().unwrap().is_none(), "an open session should not notice the power loss");
    host.power_on();
    assert_eq!(run_ssh_checked(&testbed, "alpha", "ls ~ /tmp"), "/home/worker:\nkept\n\n/tmp:");
    session.kill().unwrap();
    session.wait().unwrap();
}

#[test]
fn network_can_simulate_low_bandwidth_and_high_latency() {
    const BANDWIDTH_KBIT_PER_SECOND: u32 = 8000;
    let Some(testbed) = start_testbed(1) else { return };
    let host = testbed.host("alpha");
    host.limit_bandwidth(BANDWIDTH_KBIT_PER_SECOND).unwrap();
    let start = Instant::now();
    run_ssh_checked(&testbed, "alpha", "head -c 1000000 /dev/zero");
    assert!(
        start.elapsed() > Duration::from_millis(800),
        "1 MB at 1 MB/s should take about a second: {:?}",
        start.elapsed()
    );

    // `wire` is a test proxy. Here it delays all data by 200 ms.
    testbed
        .client()
        .prepend_ssh_config(&format!("Host *\n    ProxyCommand {} delay 200 %h:%p\n", env!("CARGO_BIN_EXE_wire")));
    let start = Instant::now();
    run_ssh_checked(&testbed, "alpha", "true");
    assert!(start.elapsed() > Duration::from_secs(2), "a login should take several round trips: {:?}", start.elapsed());
}

#[test]
fn snapshot_detects_leftover_processes_and_files() {
    let Some(testbed) = start_testbed(2) else { return };
    let baseline = TestbedSnapshot::capture(&testbed);
    let ignore_nothing = |_: &Path| false;
    baseline.assert_restored(&testbed, Duration::ZERO, ignore_nothing);

    // Leave files and a process on both alpha and the client. beta stays untouched.
    run_ssh_checked(
        &testbed,
        "alpha",
        "mkdir -p .cache/x; touch /dev/shm/f; setsid sleep 4321 </dev/null >/dev/null 2>&1 &",
    );
    fs::write(testbed.client().runtime_dir().join("socket"), "").unwrap();
    let mut client_process = testbed.command("sleep").arg("5432").spawn().unwrap();
    let expected_fragments = [
        "alpha: process",
        "sleep 4321",
        "alpha: new file /home/worker/.cache/x",
        "alpha: new file /dev/shm/f",
        "laptop: process",
        "sleep 5432",
        "laptop: new file",
    ];
    wait_until(WAIT_TIMEOUT, "all leftovers are detected", || {
        let differences = baseline.differences(&TestbedSnapshot::capture(&testbed), ignore_nothing);
        expected_fragments.iter().all(|fragment| differences.contains(fragment)) && !differences.contains("beta")
    });

    // Remove all leftovers except `.cache/x`, which the final check ignores.
    testbed.host("alpha").kill_matching("sleep 4321");
    testbed.exec("alpha", "rm /dev/shm/f");
    fs::remove_file(testbed.client().runtime_dir().join("socket")).unwrap();
    client_process.kill().unwrap();
    client_process.wait().unwrap();
    baseline.assert_restored(&testbed, WAIT_TIMEOUT, |path| path.starts_with("/home/worker/.cache"));
}

#[test]
fn client_has_isolated_home_and_tracks_its_processes() {
    let Some(testbed) = start_testbed(1) else { return };
    let home = testbed.client().home();
    let run_sh = |script: &str, dir: &Path| {
        let output = testbed.command("sh").args(["-c", script]).current_dir(dir).output().unwrap();
        trimmed_text(&output.stdout)
    };
    assert_eq!(run_sh("echo $HOME; pwd; hostname; eval echo ~root", &home), {
        let home = home.display();
        format!("{home}\n{home}\nlaptop\n{home}")
    });
    // The child starts as a wrapper script that enters the client's namespaces. It must keep its PID through `exec`.
    let mut child = testbed.command("sleep").arg("1000").spawn().unwrap();
    wait_until(WAIT_TIMEOUT, "the wrapper has executed `sleep`", || {
        testbed
            .client()
            .processes()
            .iter()
            .any(|process| process.pid == child.id() && process.command_line() == "sleep 1000")
    });
    child.kill().unwrap();
    child.wait().unwrap();
    assert!(testbed.client().processes().is_empty());
    assert!(testbed.client().runtime_dir().as_os_str().len() < 40, "the path must be short enough for Unix sockets");
}

/// Returns the network devices and mounts of the machine that runs the tests.
fn devices_and_mounts() -> BTreeSet<String> {
    let devices = fs::read_dir("/sys/class/net").unwrap().flatten().map(|entry| entry.path());
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
    let devices = devices.map(|path| path.display().to_string());
    devices.chain(mounts.lines().map(str::to_owned)).collect()
}

/// Returns the `/proc` directory of each process whose environment refers to `dir`. For a testbed's directory, these
/// are its setup scripts and the processes on its client.
fn processes_using(dir: &Path) -> Vec<PathBuf> {
    let processes = fs::read_dir("/proc").unwrap().flatten().map(|entry| entry.path());
    let dir_patterns = ["/", "\0"].map(|terminator| format!("{}{terminator}", dir.display()));
    let references_dir = |path: &PathBuf| {
        let environment = fs::read(path.join("environ")).unwrap_or_default();
        dir_patterns.iter().any(|pattern| String::from_utf8_lossy(&environment).contains(pattern))
    };
    processes.filter(references_dir).collect()
}

#[test]
fn dropping_testbed_removes_all_its_resources() {
    let baseline = devices_and_mounts();
    let Some(testbed) = start_testbed(2) else { return };
    let dir = testbed.dir().to_owned();
    run_ssh_checked(&testbed, "alpha", "setsid sleep 1000 </dev/null >/dev/null 2>&1 &");
    let mut child = testbed.command("sleep").arg("1000").spawn().unwrap();
    wait_until(WAIT_TIMEOUT, "the child is running on the client", || {
        testbed.client().processes().iter().any(|process| process.pid == child.id())
    });
    assert!(dir.exists() && !processes_using(&dir).is_empty());
    drop(testbed);
    assert!(!child.wait().unwrap().success(), "client processes should be killed on drop");
    assert!(!dir.exists());
    assert!(processes_using(&dir).is_empty(), "{:?}", processes_using(&dir));
    assert_eq!(devices_and_mounts(), baseline);
}

/// Environment variable that is set when [`testbed_is_removed_when_test_is_killed`] re-executes itself as a child
/// process.
const CHILD_MODE_ENV_VAR: &str = "RIG_SELF_VICTIM";

/// Runs in the child process. Starts a testbed and a loopback sshd, prints their directories, and blocks until killed.
fn hold_testbed_until_killed() {
    let testbed = Testbed::new(2);
    let loopback = LoopbackSshd::start();
    run_ssh_checked(&testbed, "alpha", "setsid sleep 1000 </dev/null >/dev/null 2>&1 &");
    let mut child = testbed.command("sleep").arg("1000").spawn().unwrap();
    println!("\ndir {}\ndir {}", testbed.dir().display(), loopback.dir().display());
    child.wait().unwrap();
}

#[test]
fn testbed_is_removed_when_test_is_killed() {
    if testbed::should_skip() {
        return;
    }
    if std::env::var_os(CHILD_MODE_ENV_VAR).is_some() {
        return hold_testbed_until_killed();
    }
    let mut child_test = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "ssh::testbed::testbed_is_removed_when_test_is_killed", "--nocapture"])
        .env(CHILD_MODE_ENV_VAR, "1")
        .env("TITAN_BIN", titan_tests::program::titan_path())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let lines = BufReader::new(child_test.stdout.take().unwrap()).lines();
    let dirs = lines.map_while(Result::ok).filter_map(|line| Some(PathBuf::from(line.strip_prefix("dir ")?)));
    let dirs: Vec<PathBuf> = dirs.take(2).collect();
    assert!(dirs.len() == 2 && dirs.iter().all(|dir| dir.exists() && !processes_using(dir).is_empty()));
    child_test.kill().unwrap();
    child_test.wait().unwrap();
    for dir in dirs {
        wait_until(WAIT_TIMEOUT, "the testbed is removed", || !dir.exists() && processes_using(&dir).is_empty());
    }
}

#[test]
fn loopback_sshd_works_without_namespaces() {
    if LoopbackSshd::should_skip() {
        return;
    }
    let sshd = LoopbackSshd::start();
    // A login works both through the `ssh` wrapper that `sshd.command` puts on `PATH`, and with the config file alone.
    let remote_command = "cd; pwd; echo $XDG_CACHE_HOME";
    let home = sshd.host_dirs().home();
    let expected = format!("{}\n{}", home.display(), sshd.host_dirs().cache_dir().display());
    let output = sshd.command("ssh").args([LOOPBACK_HOST, remote_command]).output().unwrap();
    assert_eq!(trimmed_text(&output.stdout), expected, "{}", trimmed_text(&output.stderr));
    let output = Command::new("ssh")
        .arg("-F")
        .arg(sshd.ssh_config_path())
        .args([LOOPBACK_HOST, remote_command])
        .output()
        .unwrap();
    assert_eq!(trimmed_text(&output.stdout), expected, "{}", trimmed_text(&output.stderr));

    // A snapshot detects an open session, a background process and a temporary file.
    let baseline = TestbedSnapshot::capture(&sshd);
    let mut session = sshd.command("ssh");
    session.args([LOOPBACK_HOST, "echo up; exec cat"]);
    let mut session = session.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    // Wait for the three bytes of "up\n".
    session.stdout.as_mut().unwrap().read_exact(&mut [0; 3]).unwrap();
    let port = sshd.port();
    let dir = sshd.dir().to_owned();
    let leak_script = "echo > $TMPDIR/f; setsid sleep 4321 </dev/null >/dev/null 2>&1 &";
    assert!(sshd.command("ssh").args([LOOPBACK_HOST, leak_script]).status().unwrap().success());
    wait_until(WAIT_TIMEOUT, "all leftovers are detected", || {
        let differences = baseline.differences(&TestbedSnapshot::capture(&sshd), |_| false);
        ["exec cat", "sleep 4321", "tmp/f"].iter().all(|fragment| differences.contains(fragment))
    });
    // Dropping the sshd kills all its processes, closes its port and removes its directory.
    drop(sshd);
    assert!(processes_using(&dir).is_empty(), "{:?}", processes_using(&dir));
    assert!(!session.wait().unwrap().success(), "sessions should be killed on drop");
    assert!(std::net::TcpStream::connect(("127.0.0.1", port)).is_err());
    assert!(!dir.exists());
}
