//! Tests of how titan interacts with its process environment: FIFOs, inherited signal dispositions, sessions and
//! environment variables.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};
use std::time::Instant;

use rustix::process::Signal;
use titan_tests::program::titan_path;
use titan_tests::test_env::other_user::OtherUserEnv;
use titan_tests::test_env::{TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::wait_until;

/// Arguments that render 16 tiles as tasks 0 to 15, and log the start and completion of each task.
const RENDER_ARGS: &str = "run mandelbrot -v --size 64x64 --tiles 4x4";
/// Fault specification that blocks every task from index 0 onward, until it is cancelled.
const BLOCK_ALL_TASKS: &str = "block:0..";
/// An arbitrary user ID other than root, which would bypass permission checks.
const UNPRIVILEGED_UID: u32 = 54_411;

fn create_fifo(env: &TestEnv, name: &str) {
    let status = Command::new("mkfifo").arg(env.path(name)).status().expect("failed to run mkfifo");
    assert!(status.success());
}

#[test]
fn image_is_written_to_fifo_without_replacing_it() {
    let env = TestEnv::new();
    create_fifo(&env, "pipe");
    let reader = Command::new("cat").arg(env.path("pipe")).stdout(Stdio::piped()).spawn().expect("failed to spawn cat");
    env.run_titan(&format!("{RENDER_ARGS} -o pipe")).assert_exit_code(0);
    let image = reader.wait_with_output().unwrap().stdout;
    env.run_titan(&format!("{RENDER_ARGS} -o file.png")).assert_exit_code(0);
    assert_eq!(image, env.read("file.png"));
    assert!(!fs::metadata(env.path("pipe")).unwrap().is_file());
}

#[test]
fn write_to_fifo_without_reader_is_interruptible() {
    let env = TestEnv::new();
    create_fifo(&env, "pipe");
    let mut titan = TestProcess::spawn(&mut env.titan_command(&format!("{RENDER_ARGS} -o pipe")));
    // After the last tile, titan is left waiting for a reader of the FIFO.
    titan.wait_for_stderr("task 15 on localhost: done");
    titan.send_signal(Signal::INT);
    titan.wait().assert_exit_code(130);
    env.wait_for_cleanup();
}

#[test]
fn ignored_sighup_stays_ignored() {
    let env = TestEnv::new();
    let mut command = env.command("sh");
    // Start titan with SIGHUP ignored, as `nohup` does.
    command.args(["-c", r#"trap '' HUP; exec "$0" "$@""#]).arg(titan_path()).args(RENDER_ARGS.split(' '));
    command.env(titan_faults::VARIABLE, env.blocking_fault("0.."));
    let mut titan = TestProcess::spawn(&mut command);
    titan.wait_for_stderr("task 1 started");
    titan.send_signal(Signal::HUP);
    env.unblock_tasks();
    titan.wait().assert_exit_code(0);
}

#[test]
fn local_agent_and_its_helpers_run_in_own_sessions() {
    let env = TestEnv::new();
    let mut titan = env.spawn_titan_with_faults(BLOCK_ALL_TASKS, RENDER_ARGS);
    let spawned_pids: Vec<u32> = env.program_pids().into_iter().filter(|pid| *pid != titan.pid()).collect();
    assert!(!spawned_pids.is_empty());
    for spawned_pid in spawned_pids {
        let stat = fs::read_to_string(format!("/proc/{spawned_pid}/stat")).unwrap();
        // The fields after the parenthesized name are the state, parent PID, process group and session ID. A process
        // that started its own session has its PID as the session ID.
        let fields: Vec<&str> = stat.rsplit(')').next().unwrap().split_whitespace().collect();
        assert_eq!(fields[3], spawned_pid.to_string(), "{stat}");
    }
    titan.send_signal(Signal::INT);
    titan.wait().assert_exit_code(130);
}

#[test]
fn host_variables_do_not_interfere_with_bootstrap_script() {
    let env = TestEnv::new();
    // The bootstrap script is the shell script that installs and starts the agent on a host. Single-letter names are
    // the most likely to collide with its own variables, and it also reads `XDG_CACHE_HOME`.
    let env_table =
        r#"{ d = "5", f = "6", h = "7", m = "8", n = "9", t = "10", u = "11", x = "it's", XDG_CACHE_HOME = "/none" }"#;
    env.write("c.toml", format!("[[host]]\nname = \"shell\"\ncommand = [\"sh\"]\nenv = {env_table}\n"));
    let first_output = env.run_titan(&format!("{RENDER_ARGS} --cluster c.toml --json")).assert_exit_code(0);
    assert!(
        first_output.single_json_object()["hosts"][0]["sent_bytes"].as_u64() > Some(0),
        "the agent should be uploaded"
    );
    let second_output = env.run_titan(&format!("{RENDER_ARGS} --cluster c.toml --json")).assert_exit_code(0);
    assert_eq!(second_output.single_json_object()["hosts"][0]["sent_bytes"], 0, "the agent should already be cached");
}

#[test]
fn rejects_fifo_as_agent_executable() {
    let env = TestEnv::new();
    create_fifo(&env, "pipe");
    env.write("c.toml", "[[host]]\nname = \"shell\"\ncommand = [\"sh\"]\nagent = \"pipe\"\n");
    env.run_titan(&format!("{RENDER_ARGS} --cluster c.toml"))
        .assert_exit_code(3)
        .assert_stderr_contains("not a regular file");
}

#[test]
fn error_for_inaccessible_workdir_names_directory_instead_of_executable() {
    let Some(user) = OtherUserEnv::create(UNPRIVILEGED_UID) else { return };
    let inaccessible_dir = user.env.path("shut");
    fs::create_dir(&inaccessible_dir).unwrap();
    // A directory without execute permission cannot be entered.
    fs::set_permissions(&inaccessible_dir, fs::Permissions::from_mode(0o600)).unwrap();
    user.env.write(
        "c.toml",
        format!("[[host]]\nname = \"here\"\nlocal = true\nworkdir = '{}'\n", inaccessible_dir.display()),
    );
    let output =
        TestProcess::spawn(&mut user.titan_command("map --cluster c.toml echo ::: 1")).wait().assert_exit_code(3);
    let message = format!("here: cannot enter workdir {}: Permission denied", inaccessible_dir.display());
    // Titan starts the local agent through `/proc/self/exe`, which the error must not blame.
    output.assert_stderr_contains(&message).assert_stderr_excludes("/proc/self");
}

#[test]
fn interrupted_render_leaves_no_temporary_tile_files() {
    let env = TestEnv::new();
    // The signal races with the writing of tile files, so repeat the test.
    for _ in 0..5 {
        let args = "run mandelbrot -v --size 512x512 --tiles 32x32 --tiles-dir tiles";
        // Block the last of the 1024 tiles, so that the render cannot finish before the signal.
        let mut titan = env.spawn_titan_with_faults("block:1023", args);
        titan.wait_for_stderr("task 100 ");
        titan.send_signal(Signal::INT);
        titan.wait().assert_exit_code(130);
        env.wait_for_cleanup();
        let is_temporary = |name: &String| name.ends_with(".tmp");
        wait_until(WAIT_TIMEOUT, "no temporary file is left", || !env.work_files().iter().any(is_temporary));
        let _ = fs::remove_dir_all(env.path("tiles"));
    }
}

#[test]
fn task_that_is_being_started_is_not_counted_as_an_agent() {
    let env = TestEnv::new();
    let mut titan = TestProcess::spawn(&mut env.titan_command(&format!("map -j1 true :::{}", " x".repeat(300))));
    // A child has the agent's environment only from its fork to its exec, so check without a pause.
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !titan.has_exited() && Instant::now() < deadline {
        let agent_pids = env.agent_pids();
        assert!(agent_pids.len() <= 1, "{agent_pids:?}");
    }
    titan.wait().assert_exit_code(0);
}

#[test]
fn host_that_lacks_the_locale_of_another_is_not_used() {
    if !titan_prerequisites::require_programs(&["locale"]) {
        return;
    }
    let env = TestEnv::new();
    env.run_sh("mkdir locales; cp -r /usr/lib/locale/C.utf8 locales/xx_XX.UTF-8").assert_exit_code(0);
    env.write_cluster("[[host]]\nname = 'a'\ncommand = ['env', '-u', 'LOCPATH', 'sh']\n[[host]]\nlocal = true");
    let map =
        |args: &str| env.run_sh(&format!("LOCPATH=$PWD/locales LANG=xx_XX.UTF-8 $titan map --cluster c.toml {args}"));
    let script = "-s 'sleep 0.2; echo $TITAN_HOST $LANG'";
    let output = map(&format!("-n0 -j1 {script} ::: 1 2 3")).assert_exit_code(0);
    assert_eq!(output.stdout_text(), "localhost xx_XX.UTF-8\n".repeat(3));
    map("--each-host true").assert_exit_code(1).assert_stderr_contains("--env LC_ALL=C.UTF-8");
    map("--each-host --env LC_ALL=C.UTF-8 true").assert_exit_code(0);
    let output = map(&format!("--hosts a -n0 {script} ::: 1")).assert_exit_code(0);
    assert_eq!(output.stdout_text(), "a C.UTF-8\n");
}
