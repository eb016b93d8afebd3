//! Tests of the isolation from other local users that `docs/reference/security.md` guarantees.
//!
//! An agent creates its Unix socket in a per-user *socket directory*, which has three candidate paths in shared
//! locations such as `/tmp`. Each test that runs titan as another user has its own UID, so that concurrent tests do not
//! share these paths.

use std::fs;
use std::io::Read;
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use rustix::process::Signal;
use titan_tests::test_env::other_user::OtherUserEnv;
use titan_tests::test_env::process::send_signal;
use titan_tests::test_env::{TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::wait_until;

/// A cluster of two hosts: the local machine, and a shell to which the agent is uploaded.
const CLUSTER_FILE: &str = "[scheduler]\nmin_workers = 2\n[[host]]\nlocal = true\nslots = 1\nenv = { FILE_TOKEN = \"hunter2-file\" }\n\
     [[host]]\nname = \"shell\"\ncommand = [\"sh\"]\nslots = 1\nenv = { FILE_TOKEN = \"hunter2-file\" }\n";
/// Values that must not appear in logs, process listings, or files that other users can read.
const SECRETS: [&str; 4] = ["hunter2-copied", "hunter2-typed", "hunter2-file", "hunter2-setup"];
const NO_SECRETS: [&str; 0] = [];
/// A task that blocks until the file `go` exists, and removes it.
const BLOCKING_TASK: &str = "until rm go 2>/dev/null; do sleep 0.05; done; echo {}";
/// The owner of the files that tests plant on behalf of another user.
const OTHER_UID: u32 = 54_400;

fn find_secrets(bytes: &[u8]) -> Vec<&'static str> {
    let text = String::from_utf8_lossy(bytes);
    // Search for each secret both as text and as a `Debug`-formatted byte list.
    let as_byte_list = |secret: &str| secret.bytes().map(|byte| byte.to_string()).collect::<Vec<_>>().join(", ");
    SECRETS.into_iter().filter(|secret| text.contains(secret) || text.contains(&as_byte_list(secret))).collect()
}

/// Returns the command lines of all processes except `excluded_pid`.
///
/// Also omits identical command lines, because a forked child shares its parent's command line until it calls `exec`.
fn other_command_lines(excluded_pid: u32) -> Vec<Vec<u8>> {
    let read_cmdline = |pid: u32| fs::read(format!("/proc/{pid}/cmdline")).ok();
    let excluded_cmdline = read_cmdline(excluded_pid);
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids =
        entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok()).filter(|pid| *pid != excluded_pid);
    pids.filter_map(read_cmdline).filter(|cmdline| Some(cmdline) != excluded_cmdline.as_ref()).collect()
}

fn file_mode(path: &Path) -> u32 {
    fs::symlink_metadata(path).unwrap().permissions().mode() & 0o7777
}

/// Returns `dir` itself and all paths below it.
fn walk_dir(dir: &Path) -> Vec<PathBuf> {
    let mut paths = vec![dir.to_owned()];
    let mut next_index = 0;
    while let Some(path) = paths.get(next_index) {
        let entries: Vec<_> = fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
        paths.extend(entries);
        next_index += 1;
    }
    paths
}

#[test]
fn variable_values_are_visible_only_to_tasks() {
    let env = TestEnv::new();
    env.write("c.toml", CLUSTER_FILE);
    let mut command = env.titan_command("map -vv --cluster c.toml -j1 --env COPIED --env TYPED=hunter2-typed --setup");
    // The setup script and the tasks each create a file `PHASE.PID`. They then block until the test has searched all
    // command lines and created the file `PHASE`.
    let pause_script =
        |phase: &str| format!("touch {0}.$$; until test -e {0}; do sleep 0.05; done", env.path(phase).display());
    command
        .arg(format!("SETUP_TOKEN=hunter2-setup; {}; export SETUP_TOKEN", pause_script("setup")))
        .env("COPIED", "hunter2-copied");
    let task_script = format!(r#"{}; echo "$COPIED $TYPED $FILE_TOKEN $SETUP_TOKEN" | wc -c"#, pause_script("task"));
    let titan = TestProcess::spawn(command.args(["sh", "-c", &task_script, ":::", "1", "2"]));
    for phase in ["setup", "task"] {
        wait_until(WAIT_TIMEOUT, &format!("both hosts are in the {phase} phase"), || {
            let both_paused = env.work_files().iter().filter(|name| name.starts_with(phase)).count() == 2;
            // Exclude titan's own command line, which contains the secrets that the user typed.
            for cmdline in other_command_lines(titan.pid()) {
                assert_eq!(find_secrets(&cmdline), NO_SECRETS, "{}", String::from_utf8_lossy(&cmdline));
            }
            both_paused
        });
        env.write(phase, "");
    }
    let output = titan.wait().assert_exit_code(0);
    // The byte count proves that the tasks received all four values: 52 characters, three spaces and a newline.
    assert_eq!(output.stdout_text(), "56\n56\n");
    // The log includes protocol messages, but none of the secrets.
    output.assert_stderr_contains("-> Started");
    assert_eq!(find_secrets(output.stderr.as_bytes()), NO_SECRETS, "{}", output.stderr);
    // The setup script may contain secrets too. Log lines can be truncated at any point, so also check that the log
    // omits the script entirely.
    output.assert_stderr_contains("setup: Some(…)");
    for args in ["status --json", "batches --json", "status", "batches", "logs", "export --json"] {
        let output = env.run_titan(args);
        let combined_output = [output.stdout, output.stderr.into_bytes()].concat();
        // The setup script may be shown, because it is part of the command line that the user typed.
        let leaked_secrets: Vec<_> =
            find_secrets(&combined_output).into_iter().filter(|secret| *secret != "hunter2-setup").collect();
        assert_eq!(leaked_secrets, NO_SECRETS, "{args}: {}", String::from_utf8_lossy(&combined_output));
    }
    env.wait_for_cleanup();
}

#[test]
fn stored_batch_is_inaccessible_to_other_users() {
    let env = TestEnv::new();
    let mut titan =
        TestProcess::spawn(env.titan_command("map -v --env A=mine sh -c").args([BLOCKING_TASK, ":::", "1"]));
    titan.wait_for_stderr(" started on ");
    let batches_dir = env.batches_dir();
    // Temporary files can vanish between the listing and the check.
    for (metadata, path) in walk_dir(&batches_dir).into_iter().filter_map(|path| Some((path.metadata().ok()?, path))) {
        assert_eq!(metadata.permissions().mode() & 0o077, 0, "while the batch is running: {}", path.display());
    }
    env.write("go", "");
    titan.wait().assert_exit_code(0);
    for path in walk_dir(&batches_dir) {
        assert_eq!(
            file_mode(&path) & 0o077,
            0,
            "after the batch has finished: {} has {:o}",
            path.display(),
            file_mode(&path)
        );
    }
}

#[test]
fn agent_socket_is_private_and_rejects_other_users() {
    let Some(user) = OtherUserEnv::create(54_401) else { return };
    let mut titan = TestProcess::spawn(user.titan_command("map -v sh -c").args([BLOCKING_TASK, ":::", "1"]));
    titan.wait_for_stderr(" started on ");
    let sockets = user.sockets();
    let [socket] = &sockets[..] else { panic!("expected exactly one socket: {sockets:?}") };
    let dir = socket.parent().unwrap();
    assert_eq!((file_mode(dir), file_mode(socket)), (0o700, 0o600));
    assert_eq!(dir, user.socket_dirs()[0]);
    // The test runs as root, which bypasses the file permissions. The agent must still reject the connection, because
    // it comes from a different user.
    let mut stream = UnixStream::connect(socket).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let mut received_bytes = Vec::new();
    let _ = stream.read_to_end(&mut received_bytes);
    assert_eq!(received_bytes, b"", "the agent must not send its handshake");
    user.env.write("go", "");
    let output = titan.wait().assert_exit_code(0);
    assert_eq!(output.stdout_text(), "1\n");
}

/// The kind of file that occupies the path of a socket directory.
#[derive(Clone, Copy)]
enum SquatKind {
    /// A world-writable directory that another user owns.
    ForeignDirectory,
    /// A symlink to a directory that has the same path with the extension `.theirs`.
    Symlink,
    RegularFile,
}

/// Occupies the path `dir` before the agent can create its socket directory there.
fn squat_path(kind: SquatKind, dir: &Path) {
    match kind {
        SquatKind::ForeignDirectory => {
            fs::create_dir(dir).unwrap();
            fs::set_permissions(dir, fs::Permissions::from_mode(0o777)).unwrap();
            chown(dir, Some(OTHER_UID), Some(OTHER_UID)).unwrap();
        }
        SquatKind::Symlink => {
            let link_target = dir.with_extension("theirs");
            fs::create_dir(&link_target).unwrap();
            symlink(&link_target, dir).unwrap();
        }
        SquatKind::RegularFile => fs::write(dir, "").unwrap(),
    }
}

#[test]
fn squatted_socket_directory_is_never_used() {
    for kind in [SquatKind::ForeignDirectory, SquatKind::Symlink, SquatKind::RegularFile] {
        let Some(user) = OtherUserEnv::create(54_402) else { return };
        let [first_dir, second_dir, third_dir] = user.socket_dirs();
        // If the first candidate is occupied, the agent uses the second, and creates nothing through the symlink.
        squat_path(kind, &first_dir);
        let mut titan = TestProcess::spawn(user.titan_command("map -v sh -c").args([BLOCKING_TASK, ":::", "1"]));
        titan.wait_for_stderr(" started on ");
        assert_eq!(user.sockets().iter().map(|path| path.parent().unwrap()).collect::<Vec<_>>(), [&second_dir]);
        assert_eq!(walk_dir(&first_dir.with_extension("theirs")).len(), 1);
        user.env.write("go", "");
        assert_eq!(titan.wait().assert_exit_code(0).stdout_text(), "1\n");
        wait_until(WAIT_TIMEOUT, "the agent has exited", || !second_dir.exists());
        // If all candidates are occupied, the task still runs, but the agent has no socket.
        squat_path(kind, &second_dir);
        squat_path(kind, &third_dir);
        let mut titan = TestProcess::spawn(user.titan_command("map -v sh -c").args([BLOCKING_TASK, ":::", "1"]));
        titan.wait_for_stderr(" started on ");
        assert_eq!(user.sockets(), Vec::<PathBuf>::new());
        user.env.write("go", "");
        assert_eq!(titan.wait().assert_exit_code(0).stdout_text(), "1\n");
        for dir in [&first_dir, &second_dir, &third_dir] {
            let _ = fs::remove_dir_all(dir.with_extension("theirs"));
        }
    }
}

#[test]
fn agent_reports_when_no_socket_directory_is_safe() {
    let Some(user) = OtherUserEnv::create(54_403) else { return };
    for dir in &user.socket_dirs() {
        squat_path(SquatKind::ForeignDirectory, dir);
    }
    let mut titan = TestProcess::spawn(user.titan_command("map -v sh -c").args(["sleep 60", ":::", "1"]));
    titan.wait_for_stderr(" started on ");
    // Kill the agent, so that titan shows the warning that the agent printed.
    let agent_pids = user.env.agent_pids();
    for pid in &agent_pids {
        send_signal(*pid, Signal::KILL);
    }
    titan.wait_for_stderr("check whether another user owns the titan-meet-UID directory");
}

/// Returns the PIDs of the bridge processes, each of which links one connection to an agent.
fn bridge_pids(env: &TestEnv) -> Vec<u32> {
    let is_bridge = |pid: &u32| {
        let cmdline = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let args: Vec<&[u8]> = cmdline.split(|byte| *byte == 0).collect();
        args.get(1) == Some(&&b"agent"[..]) && args.get(2).is_some_and(|arg| *arg != b"detached")
    };
    env.program_pids().into_iter().filter(is_bridge).collect()
}

#[test]
fn reconnect_reuses_agent_after_squatted_directory_is_removed() {
    let Some(user) = OtherUserEnv::create(54_404) else { return };
    let first_dir = &user.socket_dirs()[0];
    squat_path(SquatKind::ForeignDirectory, first_dir);
    let mut titan = TestProcess::spawn(user.titan_command("map -v sh -c").args([
        &format!("echo x >> runs; {BLOCKING_TASK}"),
        ":::",
        "1",
    ]));
    titan.wait_for_stderr(" started on ");
    wait_until(WAIT_TIMEOUT, "the task has started", || user.env.path("runs").exists());
    // The agent's socket is in the second candidate directory. Free the first, then break the connection. Titan must
    // find the existing agent instead of starting a new one, so that the task runs only once.
    fs::remove_dir(first_dir).unwrap();
    let old_bridges = bridge_pids(&user.env);
    assert_eq!(old_bridges.len(), 1);
    send_signal(old_bridges[0], Signal::KILL);
    wait_until(WAIT_TIMEOUT, "titan reconnects", || bridge_pids(&user.env).iter().any(|pid| *pid != old_bridges[0]));
    user.env.write("go", "");
    let output = titan.wait().assert_exit_code(0);
    assert_eq!(
        (output.stdout_text().as_str(), user.env.read("runs").as_slice()),
        ("1\n", &b"x\n"[..]),
        "{}",
        output.stderr
    );
}

#[test]
fn batch_planted_by_other_user_cannot_delete_files() {
    let victim_uid = 54_405;
    let Some(user) = OtherUserEnv::create(victim_uid) else { return };
    let shared_dir = user.env.path("shared");
    let victim_file = user.env.path("thesis");
    fs::create_dir(&shared_dir).unwrap();
    fs::set_permissions(&shared_dir, fs::Permissions::from_mode(0o1777)).unwrap();
    fs::write(&victim_file, "years of work").unwrap();
    chown(&victim_file, Some(victim_uid), Some(victim_uid)).unwrap();
    // Plant a batch that lists the victim's file as a temporary file. Cleaning up that batch would delete the file.
    let planted_batch = shared_dir.join("thesis");
    fs::create_dir(&planted_batch).unwrap();
    fs::write(planted_batch.join("lock"), "").unwrap();
    fs::write(planted_batch.join("temporaries"), [victim_file.as_os_str().as_encoded_bytes(), b"\0"].concat()).unwrap();
    for path in walk_dir(&planted_batch) {
        fs::set_permissions(&path, fs::Permissions::from_mode(0o777)).unwrap();
        chown(path, Some(OTHER_UID), Some(OTHER_UID)).unwrap();
    }
    let output =
        TestProcess::spawn(&mut user.titan_command("map --batch-dir shared echo ::: 1")).wait().assert_exit_code(0);
    assert_eq!(output.stdout_text(), "1\n");
    assert!(victim_file.exists() && planted_batch.exists());
    let output =
        TestProcess::spawn(&mut user.titan_command("cancel --batch-dir shared thesis")).wait().assert_exit_code(2);
    output.assert_stderr_contains("batch 'thesis' not found");
}

#[test]
fn inaccessible_workdir_is_reported() {
    let Some(user) = OtherUserEnv::create(54_406) else { return };
    let inaccessible_dir = user.env.path("shut");
    fs::create_dir(&inaccessible_dir).unwrap();
    fs::set_permissions(&inaccessible_dir, fs::Permissions::from_mode(0o600)).unwrap();
    let output =
        TestProcess::spawn(user.titan_command("map --workdir").arg(&inaccessible_dir).args(["echo", ":::", "1"]))
            .wait()
            .assert_exit_code(1);
    let message = format!("cannot change to directory {} on localhost: Permission denied", inaccessible_dir.display());
    output.assert_stderr_contains(&message);
}

#[test]
fn agent_removes_stale_files_from_socket_directory() {
    let uid = 54_407;
    let Some(user) = OtherUserEnv::create(uid) else { return };
    let [dir, ..] = user.socket_dirs();
    fs::create_dir(&dir).unwrap();
    fs::set_permissions(&dir, fs::Permissions::from_mode(0o700)).unwrap();
    chown(&dir, Some(uid), Some(uid)).unwrap();
    // Leave an old log file, as a killed agent would. The directory can be removed only after that file is deleted.
    let stale_log = fs::File::create(dir.join("killed.log")).unwrap();
    stale_log.set_modified(std::time::UNIX_EPOCH).unwrap();
    let output = TestProcess::spawn(&mut user.titan_command("map echo ::: 1")).wait().assert_exit_code(0);
    assert_eq!(output.stdout_text(), "1\n");
    wait_until(WAIT_TIMEOUT, "the socket directory is removed", || !dir.exists());
}
