//! Tests for `--detach` and `titan attach`, which let a batch outlive the terminal that started it.
//!
//! A *viewer* is a `titan attach` process.

use std::fs;
use std::io::Write as _;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use titan_tests::budget::BudgetPermit;
use titan_tests::test_env::batches::{
    blocking_map_script, exec_command, latest_batch_dir, latest_batch_id, spawn_titan, task_start_counts,
};
use titan_tests::test_env::contract::JsonContract;
use titan_tests::test_env::terminal::PseudoTerminal;
use titan_tests::test_env::{TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::wait::wait_until;

#[test]
fn attach_replays_output_and_exit_code_repeatedly() {
    let env = TestEnv::new();
    let script = "$titan map --detach -k -s 'echo out {}; echo err {} >&2; until test -e go; do sleep 0.02; done; exit {}' ::: 0 3";
    let detach_output = env.run_sh(script).assert_exit_code(0);
    let batch_id = detach_output.stdout_text().trim().to_owned();
    detach_output
        .assert_stderr_contains(&format!("titan attach {batch_id}"))
        .assert_stderr_contains(&format!("titan status {batch_id}"))
        .assert_stderr_contains(&format!("titan cancel {batch_id}"));
    assert!(env.run_sh(&format!("$titan status {batch_id}")).assert_exit_code(0).stdout_text().contains("RUNNING"));
    // A viewer that is attached when the batch finishes gets the complete output, and so does any later viewer.
    let viewer = TestProcess::spawn(&mut exec_command(&env, &format!("$titan attach {batch_id}")));
    env.write("go", "");
    let first_attach = viewer.wait().assert_exit_code(1);
    let second_attach = env.run_sh("$titan attach").assert_exit_code(1);
    for output in [first_attach, second_attach] {
        assert_eq!(output.stdout_text(), "out 0\nout 3\n");
        output.assert_stderr_contains("err 0").assert_stderr_contains("err 3").assert_stderr_contains("exit 3");
    }
    let quiet_attach = env.run_sh(&format!("$titan attach -q {batch_id}")).assert_exit_code(1);
    assert_eq!([quiet_attach.stdout_text(), quiet_attach.stderr], ["out 0\nout 3\n", ""]);
    env.wait_for_cleanup();
}

#[test]
fn startup_errors_are_reported_before_detaching() {
    let env = TestEnv::new();
    env.run_sh("$titan map --detach --nonsense true ::: 1").assert_exit_code(2).assert_stderr_contains("--nonsense");
    env.run_sh("$titan map --detach --joblog /no/such/folder/log true ::: 1")
        .assert_exit_code(4)
        .assert_stderr_contains("/no/such/folder");
    assert!(
        env.run_sh("$titan map --detach --dry-run echo ::: 1").assert_exit_code(0).stdout_text().contains("echo 1")
    );
    env.write("c.toml", "[[host]]\nname = \"gone\"\ncommand = [\"false\"]\n");
    let output = env.run_sh("$titan map --detach --cluster c.toml true ::: 1").assert_exit_code(3);
    output.assert_stderr_contains("no usable workers");
    assert_eq!(output.stdout_text(), "");
    env.run_sh("$titan attach nosuch").assert_exit_code(2).assert_stderr_contains("batch 'nosuch' not found");
    env.wait_for_cleanup();
}

#[test]
fn local_batch_rejects_detach_and_keeps_running() {
    let env = TestEnv::new();
    let process = spawn_titan(&env, &blocking_map_script(&env, "", /* unblocked_count */ 1, "::: 1 2"));
    wait_until(WAIT_TIMEOUT, "a task has started", || !task_start_counts(&env).is_empty());
    env.run_titan("detach").assert_exit_code(2).assert_stderr_contains("all of its hosts depend on the local machine");
    env.write("go", "");
    process.wait().assert_exit_code(0);
}

#[test]
fn detached_batch_writes_images_and_output_files() {
    let env = TestEnv::new();
    env.run_sh("$titan run mandelbrot --detach --size 64x64 -o a.png").assert_exit_code(0);
    env.run_sh("$titan run mandelbrot --size 64x64 -o b.png").assert_exit_code(0);
    wait_until(WAIT_TIMEOUT, "the image is written", || env.path("a.png").exists());
    assert_eq!(env.read("a.png"), env.read("b.png"));
    env.run_sh("seq 30 | $titan map --detach -o {}.txt -s 'echo {} > {}.txt'").assert_exit_code(0);
    env.run_sh("$titan attach").assert_exit_code(0);
    assert_eq!(env.read("30.txt"), b"30\n");
    env.wait_for_cleanup();
}

#[test]
fn detached_batch_outlives_terminal_and_can_be_cancelled() {
    let env = TestEnv::new();
    let terminal = PseudoTerminal::open();
    let script = "$titan map --detach -s 'until test -e go; do sleep 0.02; done; echo {}' ::: 1 2";
    let status = terminal.attach(&mut exec_command(&env, script)).status().expect("failed to run the shell");
    assert!(status.success(), "{}", terminal.screen_text());
    wait_until(WAIT_TIMEOUT, "titan prints the cancel command", || terminal.screen_text().contains("titan cancel"));
    terminal.close();
    env.write("go", "");
    assert_eq!(env.run_sh("$titan attach -q | sort").assert_exit_code(0).stdout_text(), "1\n2\n");

    // Cancel a second detached batch while it runs.
    let batch_id = env.run_sh("$titan map --detach sleep ::: 1000").assert_exit_code(0).stdout_text().trim().to_owned();
    env.run_sh(&format!("$titan cancel {batch_id}")).assert_exit_code(0).assert_stderr_contains("CANCELLED");
    env.run_sh(&format!("$titan attach {batch_id}")).assert_exit_code(1).assert_stderr_contains("cancelled");
    env.wait_for_cleanup();
    // The file `printed` stores the stdout of the background process.
    assert!(fs::metadata(latest_batch_dir(&env).join("printed")).is_ok());
}

#[test]
fn foreground_batch_is_attachable_only_after_detached_resume() {
    let env = TestEnv::new();
    env.run_sh("$titan map -k -s 'test -e go && echo {}' ::: 1 2").assert_exit_code(1);
    env.run_sh("$titan attach").assert_exit_code(2).assert_stderr_contains("no detached batch found");
    let batch_id = latest_batch_id(&env);
    env.run_sh(&format!("$titan attach {batch_id}")).assert_exit_code(2).assert_stderr_contains("titan status -f");
    env.write("go", "");
    // `--managers` has no effect, because the batch runs only on the local machine.
    env.run_sh(&format!("$titan resume --retry-failed --detach --managers 3 {batch_id}"))
        .assert_exit_code(0)
        .assert_stderr_contains("ignoring --managers");
    assert_eq!(env.run_sh("$titan attach").assert_exit_code(0).stdout_text(), "1\n2\n");
    env.wait_for_cleanup();
}

#[test]
fn detach_waits_for_eof_on_input_pipe() {
    let env = TestEnv::new();
    let values_script = format!("seq 2; {}; seq 3 4", env.blocking_script());
    let mut process =
        TestProcess::spawn(&mut env.sh_command(&format!("{{ {values_script}; }} | $titan map --detach -k echo")));
    process.wait_for_stderr("will move to the background once");
    env.unblock_tasks();
    process.wait().assert_exit_code(0);
    assert_eq!(env.run_sh("$titan attach").assert_exit_code(0).stdout_text(), "1\n2\n3\n4\n");
    // While the pipe is still open, a signal interrupts the batch as it would without `--detach`.
    env.run_sh("mkfifo pipe").assert_exit_code(0);
    let mut process = TestProcess::spawn(&mut exec_command(&env, "$titan map --detach -k sleep < pipe"));
    let mut pipe = fs::File::options().write(true).open(env.path("pipe")).unwrap();
    pipe.write_all(b"1000\n").unwrap();
    wait_until(WAIT_TIMEOUT, "a task runs", || env.run_sh("$titan status").stdout_text().contains("1 running"));
    process.send_signal(Signal::INT);
    process.wait().assert_exit_code(130).assert_stderr_contains("resume with: titan resume --detach");
    assert!(env.run_sh("$titan status").assert_exit_code(0).stdout_text().contains("INTERRUPTED"));
}

#[test]
fn background_batch_leaves_time_for_a_forwarded_signal_after_its_pipe_ends() {
    const SIGNAL_GRACE_PERIOD: Duration = Duration::from_millis(250);
    let env = TestEnv::new();
    let (reader, mut writer) = std::io::pipe().unwrap();
    let process = TestProcess::spawn(exec_command(&env, "$titan map --detach true").stdin(reader));
    writer.write_all(b"1\n").unwrap();
    wait_until(WAIT_TIMEOUT, "the task is done", || env.run_titan("export").stdout_text().contains("COMPLETED"));
    let closed_at = Instant::now();
    drop(writer);
    process.wait().assert_exit_code(0);
    assert!(closed_at.elapsed() >= SIGNAL_GRACE_PERIOD, "the batch finished before Ctrl-C could have reached it");
    env.wait_for_cleanup();
}

#[test]
fn attach_fails_if_earlier_foreground_output_is_missing() {
    let env = TestEnv::new();
    // Task 1 completes in the foreground, so `attach` can later replay only the output of task 2.
    env.run_sh("$titan map -k -s 'echo {}; test -e go || test {} = 1' ::: 1 2").assert_exit_code(1);
    let batch_id = latest_batch_id(&env);
    env.write("go", "");
    env.run_sh(&format!("$titan resume --retry-failed --detach {batch_id}")).assert_exit_code(0);
    let output = env.run_sh("$titan attach -q").assert_exit_code(1);
    assert_eq!(output.stdout_text(), "2\n");
    output.assert_stderr_contains("ran without --detach, so the output of that part is not shown");
}

/// A cluster file with three hosts that are shells on the local machine and share the test's home directory.
const THREE_HOST_CLUSTER: &str = "[scheduler]\nheartbeat = \"500ms\"\n[[host]]\nname = \"a\"\ncommand = [\"sh\"]\nslots = 1\n[[host]]\nname = \"b\"\ncommand = [\"sh\"]\nslots = 1\n[[host]]\nname = \"c\"\ncommand = [\"sh\"]\nslots = 1\n";

#[test]
fn startup_messages_appear_once_and_attach_does_not_repeat_them() {
    let _permit = BudgetPermit::acquire(3);
    for managers in ["local", "a"] {
        let env = TestEnv::new();
        env.write_cluster(THREE_HOST_CLUSTER);
        env.write("b.toml", "[[job]]\nname = 'greet'\nshell = 'echo hello'\n");
        let start = env.run_titan(&format!("batch --detach --managers {managers} --cluster c.toml b.toml"));
        let messages = start.assert_exit_code(0).stderr;
        assert_eq!(messages.matches("titan: hosts: c.toml").count(), 1, "{messages}");
        assert_eq!(env.run_titan("attach -q").assert_exit_code(0).stderr, "");
        let replay = env.run_titan("attach").assert_exit_code(0).stderr;
        assert!(replay.contains("1 task") && !replay.contains("titan: hosts:"), "{replay}");
        env.wait_for_cleanup();
    }
}

#[test]
fn results_are_readable_before_download() {
    let _permit = BudgetPermit::acquire(3);
    let env = TestEnv::new();
    env.write_cluster(THREE_HOST_CLUSTER);
    // Task 1 completes, and the others wait for the file `go`. They do not run in the working directory, so `go` is
    // replaced with its absolute path.
    let script = "seq 4 | $titan map --detach --cluster c.toml -s 'echo out {}; test {} = 1 || until test -e go; do sleep 0.1; done'";
    let detach_output =
        env.run_sh(&script.replace("go;", &format!("{};", env.path("go").display()))).assert_exit_code(0);
    detach_output.assert_stderr_contains("is detached, managed by a, b and c");
    let batch_id = detach_output.stdout_text().trim().to_owned();
    wait_until(WAIT_TIMEOUT, "the first task is done", || {
        env.run_titan(&format!("export {batch_id}")).stdout_text().contains("map,0,1,COMPLETED")
    });
    assert_eq!(env.run_titan(&format!("logs {batch_id} 1")).assert_exit_code(0).stdout_text(), "out 1\n");
    assert!(env.run_titan(&format!("logs {batch_id}")).assert_exit_code(0).stdout_text().contains("task 1  COMPLETED"));
    let status = &env.run_titan(&format!("status --json {batch_id}")).assert_exit_code(0).json_lines()[0];
    assert_eq!((&status["state"], &status["managers"]), (&"RUNNING".into(), &serde_json::json!(["a", "b", "c"])));
    // The next viewer continues where the interrupted one stopped. Once the batch is downloaded, a viewer gets the
    // complete output.
    let mut viewer = TestProcess::spawn(&mut exec_command(&env, &format!("$titan attach {batch_id}")));
    wait_until(WAIT_TIMEOUT, "the viewer prints the first task's output", || viewer.stdout() == b"out 1\n");
    viewer.send_signal(Signal::INT);
    assert_eq!(viewer.wait().assert_exit_code(130).stdout_text(), "out 1\n");
    let log_follower = TestProcess::spawn(&mut exec_command(&env, &format!("$titan logs -f {batch_id}")));
    env.write("go", "");
    // The first `attach` continues after the interrupted viewer's output. The second prints everything.
    for earlier_stdout in ["out 1\n", ""] {
        let stdout =
            earlier_stdout.to_owned() + &env.run_titan(&format!("attach {batch_id}")).assert_exit_code(0).stdout_text();
        let mut lines: Vec<&str> = stdout.lines().collect();
        lines.sort_unstable();
        assert_eq!(lines, ["out 1", "out 2", "out 3", "out 4"]);
    }
    let event_log = log_follower.wait().assert_exit_code(0).stdout_text();
    assert!(event_log.contains("batch FINISHED: 4 completed"), "{event_log}");
    assert_eq!(event_log.matches("  COMPLETED in ").count(), 4, "{event_log}");
    env.wait_for_cleanup();
}

/// Detaches a pipeline in which `a` fails and `b` depends on it. The batch then runs until the file `go` exists.
fn detach_failing_pipeline(env: &TestEnv) {
    env.write_cluster(THREE_HOST_CLUSTER);
    let jobs = format!(
        "[[job]]\nname = 'a'\nshell = 'echo out; exit 7'\noutputs = ['a']\n\
         [[job]]\nname = 'b'\nshell = 'true'\ninputs = [{{ job = 'a' }}]\n\
         [[job]]\nname = 'c'\nshell = 'until test -e {}; do sleep 0.1; done'\n",
        env.path("go").display()
    );
    env.write("jobs.toml", &jobs);
    env.run_titan("batch jobs.toml --detach --cluster c.toml").assert_exit_code(0);
}

fn wait_until_failed(env: &TestEnv) {
    wait_until(WAIT_TIMEOUT, "the batch has failed", || {
        env.run_titan("status --json").single_json_object()["state"] == "FAILED"
    });
}

#[test]
fn download_keeps_the_time_at_which_a_dependent_task_was_cancelled() {
    let _permit = BudgetPermit::acquire(3);
    for is_download_interrupted in [false, true] {
        let env = TestEnv::new();
        detach_failing_pipeline(&env);
        let end_times = || {
            let tasks = env.run_titan("tasks --json").json_lines();
            [0, 1].map(|index| tasks[index]["ended"].as_str().map(str::to_owned))
        };
        wait_until(WAIT_TIMEOUT, "b is cancelled", || end_times()[1].is_some());
        let [failed_at, cancelled_at] = end_times();
        if is_download_interrupted {
            let mut viewer = TestProcess::spawn(&mut exec_command(&env, "$titan attach"));
            wait_until(WAIT_TIMEOUT, "the failure is downloaded", || !viewer.stdout().is_empty());
            viewer.send_signal(Signal::INT);
            viewer.wait().assert_exit_code(130);
        }
        env.write("go", "");
        wait_until_failed(&env);
        env.run_titan("attach").assert_exit_code(1);
        let [a_ended, b_ended] = end_times();
        assert_eq!(a_ended, failed_at);
        assert!(failed_at <= b_ended && b_ended <= cancelled_at, "{b_ended:?} is not {cancelled_at:?}");
        env.wait_for_cleanup();
    }
}

#[test]
fn resume_and_retry_explain_that_a_detached_batch_must_be_downloaded() {
    let _permit = BudgetPermit::acquire(3);
    let env = TestEnv::new();
    detach_failing_pipeline(&env);
    env.run_titan("resume").assert_exit_code(0).assert_stderr_contains("is detached");
    env.write("go", "");
    wait_until_failed(&env);
    env.run_titan("resume --retry-failed").assert_exit_code(0).assert_stderr_contains("titan attach");
    let refusal = env.run_titan(&format!("retry {} a", latest_batch_id(&env))).assert_exit_code(2);
    refusal.assert_stderr_contains("titan resume --retry-failed");
    env.run_hint(&refusal.hint("titan attach")).assert_exit_code(1);
    env.wait_for_cleanup();
}

#[test]
fn attach_names_the_newer_batch_that_it_skips() {
    let env = TestEnv::new();
    env.run_titan("map --detach echo ::: old").assert_exit_code(0);
    let old_id = latest_batch_id(&env);
    env.run_titan("attach").assert_exit_code(0).assert_stderr_excludes("older batch");
    let mut titan = spawn_titan(&env, &format!("$titan map -s 'touch {}; sleep 600' ::: 1", env.path("up").display()));
    wait_until(WAIT_TIMEOUT, "the task has started", || env.path("up").exists());
    titan.send_signal(Signal::TERM);
    titan.wait();
    let notice = format!("older batch {old_id}, because batch {} is not detached", latest_batch_id(&env));
    for command in ["attach", "attach -q"] {
        env.run_titan(command).assert_exit_code(0).assert_stderr_contains(&notice);
    }
    env.run_titan(&format!("attach {old_id}")).assert_exit_code(0).assert_stderr_excludes("older batch");
    env.wait_for_cleanup();
}

#[test]
fn cancelled_batch_results_stay_on_hosts_until_attach() {
    let _permit = BudgetPermit::acquire(3);
    let env = TestEnv::new();
    env.write_cluster(THREE_HOST_CLUSTER);
    let script = "$titan map --detach --cluster c.toml -s 'echo out {}; test {} = 1 || sleep 600' ::: 1 2 3 4 5";
    let batch_id = env.run_sh(script).assert_exit_code(0).stdout_text().trim().to_owned();
    let status = || env.run_titan(&format!("status --json {batch_id}")).json_lines()[0].clone();
    wait_until(WAIT_TIMEOUT, "the first task is done", || status()["tasks"]["completed"] == 1);
    env.run_titan(&format!("cancel {batch_id}"))
        .assert_exit_code(0)
        .assert_stderr_contains("CANCELLED, 1 of 5 tasks COMPLETED")
        .assert_stderr_contains("titan attach");
    assert_eq!(status()["state"], "CANCELLED");
    assert_eq!(env.run_titan(&format!("attach {batch_id}")).assert_exit_code(1).stdout_text(), "out 1\n");
    assert_eq!(status()["state"], "CANCELLED");
    env.wait_for_cleanup();
}

#[test]
fn managers_local_selects_local_machine_unless_host_is_named_local() {
    let _permit = BudgetPermit::acquire(3);
    // `here` is the former spelling of `local`. The status lists no managers if the local machine manages the batch.
    let cases = [("a", "local", vec![]), ("local", "local", vec!["local"])];
    for (first_host, managers_option, expected_managers) in cases {
        let env = TestEnv::new();
        env.write_cluster(THREE_HOST_CLUSTER.replace("name = \"a\"", &format!("name = \"{first_host}\"")));
        let task_script = format!("{}; echo out {{}}", env.blocking_script());
        let script =
            format!("$titan map --detach --managers {managers_option} --cluster c.toml -s '{task_script}' ::: 1");
        let batch_id = env.run_sh(&script).assert_exit_code(0).stdout_text().trim().to_owned();
        let status = || env.run_titan(&format!("status --json {batch_id}")).assert_exit_code(0).single_json_object();
        wait_until(WAIT_TIMEOUT, "the task runs", || status()["tasks"]["running"] == 1);
        assert_eq!(
            status()["managers"],
            serde_json::json!(expected_managers),
            "{script}, with a host named {first_host}"
        );
        env.unblock_tasks();
        assert_eq!(env.run_titan(&format!("attach {batch_id}")).assert_exit_code(0).stdout_text(), "out 1\n");
        env.wait_for_cleanup();
    }
}

#[test]
fn invalid_managers_option_leaves_no_batch() {
    let _permit = BudgetPermit::acquire(3);
    let env = TestEnv::new();
    env.write_cluster(THREE_HOST_CLUSTER);
    // The first value exceeds the number of hosts, and the second names an unknown host.
    for managers in ["5", "a,b,nobody"] {
        env.run_titan(&format!("map --detach --managers {managers} --cluster c.toml echo ::: 1")).assert_exit_code(2);
    }
    assert_eq!(
        env.run_titan("batches --json").assert_exit_code(0).single_json_object()["batches"],
        serde_json::json!([])
    );
    env.wait_for_cleanup();
}

#[test]
fn missing_inputs_and_two_managers_cause_warnings() {
    let _permit = BudgetPermit::acquire(3);
    let env = TestEnv::new();
    env.write_cluster(THREE_HOST_CLUSTER);
    env.write("present", "text");
    let output =
        env.run_titan("map --detach --managers 2 --cluster c.toml -i {} cat {} ::: present absent").assert_exit_code(0);
    output.assert_stderr_contains("tasks will fail because of 1 missing input, starting with");
    output.assert_stderr_contains("failover needs three");
    assert_eq!(env.run_titan("attach").assert_exit_code(1).stdout_text(), "text");
    env.wait_for_cleanup();
}

#[test]
fn hosts_detach_reports_managers_and_peer_reachability() {
    let _permit = BudgetPermit::acquire(3);
    let env = TestEnv::new();
    env.write_cluster(THREE_HOST_CLUSTER);
    let stdout = env.run_titan("hosts --detach --cluster c.toml").assert_exit_code(0).stdout_text();
    assert!(stdout.ends_with("\na detached batch would be managed by a, b, c\n"), "{stdout}");
    let report = &env.run_titan("hosts --detach --json --cluster c.toml").assert_exit_code(0).json_lines()[0];
    JsonContract::load().assert_conforms(report);
    assert_eq!(report["detached"]["hosts"][1], serde_json::json!({"host": "b", "unreachable": []}));
    env.wait_for_cleanup();
}
