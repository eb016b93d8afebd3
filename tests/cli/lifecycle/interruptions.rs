//! Tests for runs that are interrupted by a signal, a crash or a closed terminal, and for concurrent runs. None of them
//! may leave processes or temporary files behind.
//!
//! After a signal, the exit code is 128 plus the signal number: 130 for SIGINT, 137 for SIGKILL and 143 for SIGTERM.

use std::time::Duration;

use rustix::process::Signal;
use titan_tests::program::titan_path;
use titan_tests::test_env::images::read_png;
use titan_tests::test_env::process::send_signal;
use titan_tests::test_env::terminal::PseudoTerminal;
use titan_tests::test_env::{TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::wait_until;

/// Arguments that render 16 tiles, one per task, and log the start and completion of each task.
const SMALL_RENDER: &str = "run mandelbrot -v --size 64x64 --tiles 4x4";
/// Fault specification that blocks every task from index 0 onward, until it is cancelled.
const BLOCK_ALL_TILES: &str = "block:0..";

/// Runs [`SMALL_RENDER`] without faults and returns the PNG data.
fn render_reference_png() -> Vec<u8> {
    let env = TestEnv::new();
    env.run_titan(&format!("{SMALL_RENDER} -o out.png")).assert_exit_code(0);
    env.read("out.png")
}

/// Options that shorten the lease, which is how long titan and an agent wait for each other after losing contact. The
/// default is ten minutes.
const SHORT_LEASE_OPTIONS: &str = "--heartbeat 100ms --unhealthy-after 2s --lease 5s";

#[test]
fn signal_stops_titan_and_preserves_existing_image() {
    let env = TestEnv::new();
    env.write("out.png", "old");
    for signal in [Signal::INT, Signal::TERM, Signal::HUP] {
        let args = format!("{SMALL_RENDER} --local 2 -o out.png --counts out.npy --tiles-dir tiles");
        let mut process = env.spawn_titan_with_faults(BLOCK_ALL_TILES, &args);
        assert!(!env.leftovers().is_empty(), "a running batch should have files and processes to clean up");
        process.send_signal(signal);
        process.wait().assert_exit_code(128 + signal.as_raw()).assert_interrupted("0 of 16");
        assert_eq!(env.read("out.png"), b"old");
        env.wait_for_cleanup();
        assert_eq!(env.work_files(), ["out.png"], "after {signal:?}");
    }
}

#[test]
fn summary_counts_tasks_completed_before_signal() {
    let env = TestEnv::new();
    // The first three tasks complete, and all later ones block.
    let mut process = env.spawn_titan_with_faults("block:3..", &format!("{SMALL_RENDER} --json -o out.png -j 2"));
    process.wait_for_stderr_count(3, " on localhost: done");
    process.send_signal(Signal::INT);
    let output = process.wait().assert_exit_code(130);
    output.assert_interrupted("3 of 16");
    let summary = output.single_json_object();
    assert_eq!(summary["state"], "CANCELLED");
    assert_eq!(summary["exit_code"], 130);
    assert_eq!(summary["tasks"], serde_json::json!({"completed": 3, "failed": 0, "cancelled": 13}));
    assert_eq!(summary["outputs"], serde_json::json!([]));
    assert!(!env.path("out.png").exists());
}

#[test]
fn second_signal_exits_without_waiting_for_agents() {
    let env = TestEnv::new();
    // The agents are suspended below, so they cannot confirm that their tasks have exited. After a single signal, titan
    // would wait for the full hour of `--kill-after`.
    let mut process =
        TestProcess::spawn(&mut env.titan_command("map -v --local 2 -j1 --kill-after 1h sleep ::: 1000 1000"));
    for text in ["started on local-1", "started on local-2"] {
        process.wait_for_stderr(text);
    }
    let agent_pids = env.agent_pids();
    assert_eq!(agent_pids.len(), 2);
    for pid in &agent_pids {
        send_signal(*pid, Signal::STOP);
    }
    process.send_signal(Signal::INT);
    process.wait_for_stderr("stopping; press Ctrl-C again to stop immediately");
    process.send_signal(Signal::TERM);
    let output = process.wait();
    assert!([130, 143].contains(&output.exit_code), "{output:?}");
    assert!(output.last_stderr_line().starts_with("interrupted: "), "{}", output.stderr);
    // Let the agents continue, so that they can notice that titan has exited, and clean up.
    for pid in &agent_pids {
        send_signal(*pid, Signal::CONT);
    }
    env.wait_for_cleanup();
}

#[test]
fn single_signal_stops_titan_despite_unresponsive_agent() {
    let env = TestEnv::new();
    let mut process = env.spawn_titan_with_faults(BLOCK_ALL_TILES, &format!("{SMALL_RENDER} {SHORT_LEASE_OPTIONS}"));
    let agent_pid = env.agent_pids()[0];
    send_signal(agent_pid, Signal::STOP);
    process.send_signal(Signal::INT);
    process.wait().assert_exit_code(130);
    env.wait_for_cleanup();
}

#[test]
fn agents_exit_after_sigkill_and_next_run_removes_leftovers() {
    let env = TestEnv::new();
    // With `--lease 0`, an agent exits as soon as its connection closes. Two agents with two slots each start four
    // tasks.
    let mut process =
        env.spawn_titan_with_faults(BLOCK_ALL_TILES, &format!("{SMALL_RENDER} --local 2 -o out.png --lease 0 -j 2"));
    process.wait_for_stderr_count(4, " started on ");
    process.send_signal(Signal::KILL);
    assert_eq!(process.wait().exit_code, 137);
    wait_until(WAIT_TIMEOUT, "the agents have exited", || env.processes().is_empty());
    // The killed titan could not remove its temporary output file.
    let is_temporary = |name: &String| name.contains(".titan-");
    assert_eq!(env.leftovers().files.iter().filter(|name| is_temporary(name)).count(), 1, "{:?}", env.leftovers());
    // The next run cleans up even from another working directory, because it shares the home directory.
    let other_dir = env.path("elsewhere");
    std::fs::create_dir(&other_dir).unwrap();
    TestProcess::spawn(env.titan_command(&format!("{SMALL_RENDER} -o next.png")).current_dir(&other_dir))
        .wait()
        .assert_exit_code(0);
    env.wait_for_cleanup();
    assert_eq!(env.work_files(), ["elsewhere"]);
}

#[test]
fn killed_agent_is_restarted_and_image_is_unchanged() {
    let env = TestEnv::new();
    let mut process =
        env.spawn_titan_with_faults(&env.blocking_fault("0.."), &format!("{SMALL_RENDER} -o out.png --local 2 -j 2"));
    // Wait until both slots of both agents are busy, then kill the agents.
    process.wait_for_stderr_count(4, " started on ");
    for pid in env.agent_pids() {
        send_signal(pid, Signal::KILL);
    }
    process.wait_for_stderr_count(2, "restarting the agent");
    env.unblock_tasks();
    process.wait().assert_exit_code(0).assert_stderr_count(2, "restarting the agent");
    assert!(env.read("out.png") == render_reference_png());
    env.wait_for_cleanup();
}

#[test]
fn tasks_of_unresponsive_agent_are_reassigned() {
    let env = TestEnv::new();
    let args =
        format!("{SMALL_RENDER} -o out.png --cluster cluster.toml --hosts : --local 2 -j 1 {SHORT_LEASE_OPTIONS}");
    env.write("cluster.toml", "[scheduler]\ntick = \"50ms\"\n[[host]]\nlocal = true\n");
    let mut process = env.spawn_titan_with_faults(&env.blocking_fault("0.."), &args);
    // There are three agents with one slot each. Suspend one of them while it is running a task.
    process.wait_for_stderr_count(3, " started on ");
    let agent_pid = env.agent_pids()[0];
    send_signal(agent_pid, Signal::STOP);
    process.wait_for_stderr("no heartbeat for");
    env.unblock_tasks();
    process.wait().assert_exit_code(0);
    assert!(env.read("out.png") == render_reference_png());
    env.wait_for_cleanup();
}

#[test]
fn hung_last_task_gets_speculative_attempt_on_idle_host() {
    let env = TestEnv::new();
    let host_table = |name: &str| format!("[[host]]\nlocal = true\nname = \"{name}\"\nslots = 1\n");
    env.write("c.toml", format!("[scheduler]\ntick = \"50ms\"\n{}{}", host_table("one"), host_table("two")));
    // The first attempt of the last task moves the trigger file away and hangs. The second attempt finds no trigger
    // file, so it finishes. Each attempt would write its number to the output file, which shows whose result was used.
    let hang_trigger_file = env.write("free", "");
    let script = format!(
        "test {{}} = 4 && mv {} . 2>&- && sleep 1000; echo $TITAN_ATTEMPT > {{}}.txt",
        hang_trigger_file.display()
    );
    let mut command = env.titan_command("map -v --cluster c.toml --retries 0 --rerun anytime -o {}.txt -s");
    command.arg(&script).args([":::", "1", "2", "3", "4"]);
    TestProcess::spawn(&mut command)
        .wait()
        .assert_exit_code(0)
        .assert_stderr_contains("starting a speculative attempt on");
    assert_eq!(env.read("4.txt"), b"2\n");
    env.wait_for_cleanup();
}

#[test]
fn lease_expiry_kills_tasks_even_if_agent_is_suspended() {
    let env = TestEnv::new();
    env.write("cluster.toml", "[scheduler]\ntick = \"50ms\"\n[[host]]\nlocal = true\n");
    // In the first case, the agent itself kills the task as soon as its connection closes. In the second, the agent is
    // suspended, so its parent process (the watcher) must do so when the lease expires.
    for (lease, agent_signal) in [("0", None), ("4s", Some(Signal::STOP))] {
        let timing_options = format!("--heartbeat 100ms --unhealthy-after 2s --lease {lease}");
        let mut command = env.titan_command(&format!("map -v --cluster cluster.toml {timing_options}"));
        command.args(["-s", "setsid sleep 1000 & sleep 1000", ":::", "1"]);
        let mut process = TestProcess::spawn(&mut command);
        process.wait_for_stderr("task 1 started");
        // Titan, the agent and the agent's two helpers are four processes, so a fifth belongs to the task.
        wait_until(WAIT_TIMEOUT, "the task runs", || env.processes().len() >= 5);
        if let Some(signal) = agent_signal {
            for pid in env.agent_pids() {
                send_signal(pid, signal);
            }
        }
        process.send_signal(Signal::KILL);
        drop(process.wait());
        // The lease expires within four seconds, and cleanup may take ten more.
        wait_until(Duration::from_secs(14), "all processes have exited", || env.processes().is_empty());
    }
}

#[test]
fn concurrent_runs_do_not_interfere() {
    let env = TestEnv::new();
    let first =
        env.spawn_titan_with_faults(&env.blocking_fault("0.."), &format!("{SMALL_RENDER} -o one.png --local 2"));
    let second = env.spawn_titan_with_faults(&env.blocking_fault("0.."), &format!("{SMALL_RENDER} -o two.png"));
    // A third run cleans up stale leftovers, which must not affect the two running batches.
    env.run_titan("run mandelbrot --size 8x8 -o three.png").assert_exit_code(0);
    env.unblock_tasks();
    first.wait().assert_exit_code(0);
    second.wait().assert_exit_code(0);
    assert!(env.read("one.png") == render_reference_png());
    assert!(env.read("two.png") == render_reference_png());
    env.wait_for_cleanup();
}

#[test]
fn concurrent_runs_with_same_output_write_valid_image() {
    let env = TestEnv::new();
    let processes =
        [1, 2].map(|_| env.spawn_titan_with_faults(&env.blocking_fault("0.."), &format!("{SMALL_RENDER} -o out.png")));
    env.unblock_tasks();
    for process in processes {
        process.wait().assert_exit_code(0);
    }
    assert_eq!(read_png(&env.path("out.png")).dimensions(), (64, 64));
    env.wait_for_cleanup();
}

#[test]
fn closing_terminal_stops_titan() {
    let env = TestEnv::new();
    let terminal = PseudoTerminal::open();
    // `setsid --ctty` makes the pseudoterminal titan's controlling terminal, so that closing it sends SIGHUP.
    let mut command = env.command("setsid");
    command
        .args(["--ctty", "--wait"])
        .arg(titan_path())
        .args(SMALL_RENDER.split(' '))
        .env(titan_faults::VARIABLE, BLOCK_ALL_TILES);
    let mut child = terminal.attach(&mut command).spawn().expect("failed to run setsid from util-linux");
    wait_until(WAIT_TIMEOUT, "a task starts", || terminal.raw_output().contains(" started on "));
    assert!(env.processes().len() >= 2, "titan and its agent should be running");
    terminal.close();
    env.wait_for_cleanup();
    assert!(child.wait().is_ok());
    assert!(!env.path("mandelbrot.png").exists());
}

#[test]
fn agent_exits_if_manager_never_connects() {
    let env = TestEnv::new();
    // `cat` returns once the pipe is closed, so the connection on stdin is already at EOF when `titan agent` starts.
    // That command leaves an agent running in the background, which must time out and exit.
    env.run_sh("true | (cat; exec $titan agent somebody)").assert_exit_code(0);
    env.wait_for_agents(1);
    env.wait_for_cleanup();
}
