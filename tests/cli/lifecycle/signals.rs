//! Tests of how termination signals affect titan, its tasks and the calling script.

use std::fs;
use std::path::Path;

use rustix::process::Signal;
use titan_tests::test_env::batches::{exec_command, latest_batch_dir, spawn_titan, task_start_counts};
use titan_tests::test_env::terminal::PseudoTerminal;
use titan_tests::test_env::{TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::wait::wait_until;

#[test]
fn second_ctrl_c_stops_immediately_and_cleans_up() {
    let env = TestEnv::new();
    // The tasks ignore SIGTERM, so a graceful stop would take an hour.
    let mut titan = spawn_titan(
        &env,
        "$titan map -j2 --kill-after 1h -s 'trap \"\" TERM; echo {} >> begun; sleep 100; sleep 100' ::: 1 2",
    );
    wait_until(WAIT_TIMEOUT, "both tasks have started", || task_start_counts(&env).len() == 2);
    titan.send_signal(Signal::INT);
    titan.wait_for_stderr("stopping; press Ctrl-C again to stop immediately");
    // A closed terminal may send SIGHUP twice, so SIGHUP never counts as a second Ctrl-C. Only the SIGINT does.
    titan.send_signal(Signal::HUP);
    titan.send_signal(Signal::INT);
    titan.wait().assert_exit_code(130);
    env.wait_for_cleanup();
}

/// A long-running invocation of each command that starts a batch.
const LONG_RUNNING_COMMANDS: [&str; 3] = [
    "$titan map -v sleep ::: 100",
    "$titan batch -v long.toml",
    "$titan run mandelbrot -v --size 8x8 --tiles 1x1 -o out.png",
];

/// Spawns a titan command, and waits until its task starts. The injected fault makes a render block on its first tile.
fn spawn_long_running(env: &TestEnv, script: &str) -> TestProcess {
    env.write("long.toml", "[[job]]\nname = \"long\"\nshell = \"sleep 100\"\n");
    let mut titan = TestProcess::spawn(exec_command(env, script).env(titan_faults::VARIABLE, "block:0"));
    titan.wait_for_stderr(" started on ");
    titan
}

#[test]
fn titan_reraises_signal_after_cleanup() {
    let env = TestEnv::new();
    for (command, signal) in LONG_RUNNING_COMMANDS.into_iter().zip([Signal::INT, Signal::TERM, Signal::HUP]) {
        // Send the signal to the command that starts the batch, and again to the command that resumes it.
        for command in [command, "$titan resume -v --retry-failed"] {
            let mut titan = spawn_long_running(&env, command);
            titan.send_signal(signal);
            let output = titan.wait();
            assert_eq!(output.signal, Some(signal.as_raw()), "{command}: {}", output.stderr);
            output.assert_exit_code(128 + signal.as_raw()).assert_interrupted("0 of 1");
        }
    }
    env.wait_for_cleanup();
}

#[test]
fn ctrl_c_stops_titan_agents_and_calling_script() {
    let env = TestEnv::new();
    let mut terminal = PseudoTerminal::open();
    env.write("steps.sh", "$titan map -v sleep ::: 100\necho the next step\n");
    let mut command = env.command("setsid");
    let mut bash = terminal
        .attach(command.args(["--ctty", "--wait", "bash", "steps.sh"]))
        .spawn()
        .expect("failed to spawn setsid");
    wait_until(WAIT_TIMEOUT, "the task starts", || terminal.raw_output().contains(" started on "));
    // Type Ctrl-C.
    terminal.send_input(b"\x03");
    wait_until(WAIT_TIMEOUT, "the script exits", || bash.try_wait().unwrap().is_some());
    assert_eq!(titan_tests::program::exit_code(bash.wait().unwrap()), 130);
    wait_until(WAIT_TIMEOUT, "the terminal shows the last line", || terminal.screen_text().contains("titan resume "));
    let screen = terminal.screen_text();
    assert!(screen.contains("interrupted: 0 of 1 done; resume with: titan resume "), "{screen}");
    assert!(!screen.contains("the next step"), "{screen}");
    // Agents are not in the foreground process group, so the terminal's SIGINT must not kill them.
    assert!(!screen.contains("lost"), "{screen}");
    env.wait_for_cleanup();
}

#[test]
fn sigint_stops_status_follow_and_stays_ignored_if_inherited() {
    let env = TestEnv::new();
    // The shell ignores SIGINT, and the titan that runs the batch inherits that disposition.
    let script = "trap '' INT; \"$titan\" map -v -s 'until test -e go; do sleep 0.02; done; echo done' -n0 ::: 1";
    let mut shell = TestProcess::spawn(env.command("sh").args(["-c", script]));
    shell.wait_for_stderr(" started on ");
    // SIGINT stops `titan status -f` without affecting the batch.
    let mut status_watcher = TestProcess::spawn(&mut exec_command(&env, "$titan status -f"));
    wait_until(WAIT_TIMEOUT, "the watcher has printed a status", || !status_watcher.stdout().is_empty());
    status_watcher.send_signal(Signal::INT);
    assert!(status_watcher.wait().assert_exit_code(0).stderr.contains("is still running"));
    // Send SIGINT to the titan that runs the batch, whose PID is in the lock file. The batch must still complete.
    let lock_contents = fs::read_to_string(latest_batch_dir(&env).join("lock")).unwrap();
    titan_tests::test_env::process::send_signal(lock_contents.split(' ').next().unwrap().parse().unwrap(), Signal::INT);
    env.write("go", "");
    assert_eq!(shell.wait().assert_exit_code(0).stdout_text(), "done\n");
    env.wait_for_cleanup();
}

#[test]
fn task_sigterm_handler_is_not_interrupted() {
    // The SIGTERM handler is either in the task's main process, or in a child that outlives the main process.
    let handler_in_child =
        "trap \"until test -e cleaning.$$; do sleep 0.01; done; exit\" TERM; sh task.sh {} >/dev/null 2>&1 & wait";
    for script in ["exec sh task.sh {}", handler_in_child] {
        let env = TestEnv::new();
        // The handler waits for a short `sleep`, and appends the exit code of `wait` to the file `cleaned`. The code is
        // 0 only if no further signal arrives in the meantime.
        env.write(
            "task.sh",
            "trap 'trap : TERM; sleep 0.5 & touch cleaning.$PPID; wait $!; echo $? >>cleaned; exit' TERM
             echo $1 >>begun; while :; do sleep 0.1; done",
        );
        let mut titan = spawn_titan(&env, &format!("$titan map -j8 --kill-after 1h -s '{script}' ::: $(seq 8)"));
        wait_until(WAIT_TIMEOUT, "all tasks run", || task_start_counts(&env).len() == 8);
        titan.send_signal(Signal::INT);
        titan.wait().assert_exit_code(130);
        assert_eq!(env.read_text("cleaned"), "0\n".repeat(8), "{script}");
        env.wait_for_cleanup();
    }
}

#[test]
fn child_of_an_interrupted_task_gets_the_whole_grace_period() {
    let env = TestEnv::new();
    // The first cleanup ends after the second for which an interrupted batch waits for results that are being sent.
    env.write("task.sh", "trap 'sleep $1; echo $1 >>cleaned; exit' TERM; echo $1 >>begun; while :; do sleep 0.1; done");
    let mut titan =
        spawn_titan(&env, "$titan map -j2 --kill-after 1h -s 'sh task.sh {} >/dev/null 2>&1 & wait' ::: 1.5 4");
    wait_until(WAIT_TIMEOUT, "both tasks run", || task_start_counts(&env).len() == 2);
    titan.send_signal(Signal::INT);
    titan.wait().assert_exit_code(130);
    assert_eq!(env.read_text("cleaned").lines().count(), 2);
}

#[test]
fn task_that_exited_before_signal_counts_as_completed() {
    let env = TestEnv::new();
    // Each task logs its PID, so the keys of `task_start_counts` are PIDs. The file `go1` releases two of the tasks.
    let script = "echo $$ >> begun; until test -e go{}; do sleep 0.02; done";
    let mut titan = spawn_titan(&env, &format!("$titan map -j3 -s '{script}' ::: 1 1 2"));
    wait_until(WAIT_TIMEOUT, "all tasks run", || task_start_counts(&env).len() == 3);
    // Suspend titan so that it has not yet received the results when the signal arrives.
    titan.send_signal(Signal::STOP);
    env.write("go1", "");
    let is_alive = |pid: &&String| Path::new("/proc").join(pid).exists();
    wait_until(WAIT_TIMEOUT, "two tasks have exited", || task_start_counts(&env).keys().filter(is_alive).count() == 1);
    titan.send_signal(Signal::TERM);
    titan.send_signal(Signal::CONT);
    titan.wait().assert_exit_code(143).assert_interrupted("2 of 3");
    env.wait_for_cleanup();
}
