//! Tests of `titan resume` after SIGKILL, Ctrl-C and task failures.
//!
//! Titan stores task results in the batch's *spool* until it has printed or saved them. A large result has its own
//! spool file, and small results share a *pack file*.
//!
//! Agents keep running after titan is killed, so a resumed titan can *adopt* their running attempts. With `--lease 0`,
//! agents stop their tasks instead.

use std::fs;
use std::path::PathBuf;

use rustix::process::Signal;
use titan_tests::test_env::batches::{
    blocking_map_script, count_tasks_in_state, exec_command, kill_titan, latest_batch_dir, latest_batch_id,
    read_stdout, spawn_titan, task_start_counts, task_states, wait_for_printed_tasks,
};
use titan_tests::test_env::{TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::wait::wait_until;

#[test]
fn resume_after_kill_skips_completed_tasks() {
    let env = TestEnv::new();
    // Tasks 1 to 4 complete. The others block until the file `go` exists, two at a time.
    let titan = spawn_titan(&env, &blocking_map_script(&env, "-k", 4, "::: 1 2 3 4 5 6 7 8"));
    wait_for_printed_tasks(&env, 4);
    wait_until(WAIT_TIMEOUT, "two more tasks have started", || task_start_counts(&env).len() == 6);
    kill_titan(titan);
    let states_at_kill = task_states(&env);
    env.write("go", "");
    // With its ID, a batch can be resumed from any directory.
    let resume = format!("$titan resume {}", latest_batch_id(&env));
    let other_dir = env.path("elsewhere");
    fs::create_dir(&other_dir).unwrap();
    let stdout_file = fs::File::options().append(true).open(env.path("stdout")).unwrap();
    TestProcess::spawn_with_stdout(exec_command(&env, &resume).current_dir(other_dir), stdout_file)
        .wait()
        .assert_exit_code(0);
    let expected: String = (1..=8).map(|number| format!("out {number}\n")).collect();
    assert_eq!(read_stdout(&env), expected);
    for number in 1..=8 {
        assert_eq!(env.read(&format!("{number}.txt")), format!("{number}\n").as_bytes());
    }
    let start_counts = task_start_counts(&env);
    for (task, state) in states_at_kill {
        assert!(state != "COMPLETED" || start_counts[&task] == 1, "task {task} started {} times", start_counts[&task]);
    }
    assert_eq!(count_tasks_in_state(&env, "COMPLETED"), 8);
    env.wait_for_cleanup();
}

#[test]
fn each_task_runs_once_despite_repeated_kills() {
    let env = TestEnv::new();
    let values: Vec<String> = (1..=40).map(|number| number.to_string()).collect();
    let run_log_path = env.path("ran");
    // Task N waits for the file allow/N, which lets the test spread the kills over the batch.
    let wait_script = format!("until test -e {}/{{}}; do sleep 0.01; done", env.path("allow").display());
    let script = format!("echo {{}} >>{}; {wait_script}; echo out {{}}; echo {{}} > {{}}.txt", run_log_path.display());
    let map_script = format!("$titan map -v -k -j2 -o '{{}}.txt' -s '{script}' ::: {}", values.join(" "));
    let unblock_up_to = |count: usize| {
        for task in 1..=count {
            env.write(&format!("allow/{task}"), "");
        }
    };
    let mut titan = spawn_titan(&env, &map_script);
    for round in 1..=10 {
        // Vary the moment of the kill: while titan connects, adopts running attempts, or receives results.
        unblock_up_to(3 * round);
        match round % 3 {
            0 => titan.wait_for_stderr("titan: "),
            1 => titan.wait_for_stderr(": connected in "),
            _ => titan.wait_for_stderr(": done in "),
        }
        kill_titan(titan);
        titan = spawn_titan(&env, "$titan resume -v");
    }
    unblock_up_to(values.len());
    titan.wait().assert_exit_code(0);
    for number in &values {
        assert_eq!(env.read(&format!("{number}.txt")), format!("{number}\n").as_bytes());
    }
    let mut executed_tasks: Vec<usize> = env.read_text("ran").lines().map(|number| number.parse().unwrap()).collect();
    executed_tasks.sort_unstable();
    assert!(executed_tasks.iter().copied().eq(1..=40), "each task must run once: {executed_tasks:?}");
    // A line may be duplicated only if titan was killed while printing it.
    let mut lines: Vec<String> = read_stdout(&env).lines().map(str::to_owned).collect();
    let duplicate_count = lines.len() - values.len();
    assert!(duplicate_count <= 10, "{duplicate_count} lines were printed again");
    lines.dedup();
    assert_eq!(lines, values.iter().map(|number| format!("out {number}")).collect::<Vec<_>>());
    assert_eq!(count_tasks_in_state(&env, "COMPLETED"), 40);
    env.wait_for_cleanup();
}

#[test]
fn resume_reruns_only_task_with_lost_spool_file() {
    let env = TestEnv::new();
    // An agent resends unacknowledged output, so the test must wait until titan has acknowledged the output of tasks 1
    // and 2 before it deletes a spool file. Task 3 forces the acknowledgment: it fails once the test creates the file
    // `stored`, and the message that starts its retry acknowledges everything that titan has received so far.
    let force_ack_script =
        "until test -e stored; do sleep 0.02; done; mkdir failed 2>&- && exit 1; touch acknowledged; exit";
    let blocking_script = "echo {} >>ran; echo {}; while ! test -e go; do sleep 0.02; done; echo {}";
    let script = format!("if test {{}} = 3; then {force_ack_script}; fi; {blocking_script}");
    let titan = spawn_titan(&env, &format!("$titan map -k -j3 --retries 1 -s '{script}' ::: 1 2 3"));
    let spool_files = || {
        let files = fs::read_dir(latest_batch_dir(&env).join("spool")).into_iter().flatten().flatten();
        files.map(|entry| entry.path()).filter(|path| fs::metadata(path).is_ok_and(|metadata| metadata.len() > 0))
    };
    wait_until(WAIT_TIMEOUT, "tasks 1 and 2 have spooled output", || {
        env.path("ran").exists() && spool_files().count() == 2
    });
    let lost_file = spool_files().next().unwrap();
    env.write("stored", "");
    wait_until(WAIT_TIMEOUT, "the output is acknowledged", || env.path("acknowledged").exists());
    kill_titan(titan);
    fs::remove_file(lost_file).unwrap();
    // Of tasks 1 and 2, only the one that lost its file restarts. That is the third start in the file `ran`.
    let titan = spawn_titan(&env, "$titan resume");
    wait_until(WAIT_TIMEOUT, "one task has restarted", || env.read_text("ran").lines().count() == 3);
    env.write("go", "");
    titan.wait().assert_exit_code(0);
    assert_eq!(read_stdout(&env), "1\n1\n2\n2\n");
    assert_eq!(env.read_text("ran").lines().count(), 3);
    env.wait_for_cleanup();
}

#[test]
fn silent_retry_discards_output_of_earlier_attempt() {
    let env = TestEnv::new();
    // The first attempt prints to both streams and fails. The retry succeeds without printing anything.
    let script = "test -e mended || { echo broken; echo {} >&2; exit 1; }";
    spawn_titan(&env, &format!("$titan map --json -s '{script}' ::: 1")).wait().assert_exit_code(1);
    env.write("mended", "");
    let output = env.run_titan("resume --retry-failed --json").assert_exit_code(0);
    assert_eq!(
        (output.json_lines()[0]["stdout"].as_str(), output.json_lines()[0]["stderr"].as_str()),
        (Some(""), Some(""))
    );
    // The output of the failed attempt is also discarded if the retry is interrupted, and succeeds silently after a
    // resume.
    let script = "echo {} >>tries; test -e go && exit; test $(wc -l <tries) = 1 || sleep 100; echo broken; exit 1";
    let mut titan = spawn_titan(&env, &format!("$titan map --retries 1 --lease 0 -s '{script}' ::: 1"));
    wait_until(WAIT_TIMEOUT, "the retry has started", || {
        env.path("tries").exists() && env.read_text("tries").lines().count() == 2
    });
    titan.send_signal(Signal::INT);
    titan.wait().assert_exit_code(130);
    env.write("go", "");
    assert_eq!(env.run_titan("resume").assert_exit_code(0).stdout_text(), "");
    env.wait_for_cleanup();
}

#[test]
fn resume_reruns_interrupted_tasks_but_not_failed_tasks() {
    let env = TestEnv::new();
    // Task 1 completes. Task 2 fails until the file `fixed` exists. Tasks 3 and 4 block until the file `go` exists.
    let script =
        "test -e fixed || test {} != 2 || exit 3; test {} -lt 3 || while ! test -e go; do sleep 0.02; done; echo {}";
    let mut titan = spawn_titan(&env, &format!("$titan map -v -j4 --lease 0 -s '{script}' ::: 1 2 3 4"));
    titan.wait_for_stderr("task 1 on localhost: done");
    titan.wait_for_stderr("task 2 on localhost: exit 3");
    titan.wait_for_stderr("task 4 started");
    titan.send_signal(Signal::INT);
    titan.wait().assert_exit_code(130).assert_interrupted("1 of 4");
    assert_eq!(task_states(&env).into_values().collect::<Vec<_>>(), ["COMPLETED", "FAILED", "CANCELLED", "CANCELLED"]);
    env.write("go", "");
    env.write("fixed", "");
    // Task 2 would now succeed, but it does not rerun without `--retry-failed`.
    spawn_titan(&env, "$titan resume")
        .wait()
        .assert_exit_code(1)
        .assert_stderr_contains("1 task FAILED on localhost: exit 3");
    assert_eq!(count_tasks_in_state(&env, "COMPLETED"), 3);
    // Resuming a finished batch only reports its final state.
    let output = spawn_titan(&env, "$titan resume").wait().assert_exit_code(1);
    assert!(
        output.stderr.contains(
            "has finished: FAILED, 3 of 4 tasks COMPLETED, 1 FAILED (retry with: titan resume --retry-failed "
        )
    );
    spawn_titan(&env, &format!("$titan resume --retry-failed {}", latest_batch_id(&env))).wait().assert_exit_code(0);
    assert_eq!(count_tasks_in_state(&env, "COMPLETED"), 4);
    let mut lines: Vec<_> = read_stdout(&env).lines().map(str::to_owned).collect();
    lines.sort();
    assert_eq!(lines, ["1", "2", "3", "4"]);
    spawn_titan(&env, "$titan resume").wait().assert_exit_code(0);
    env.wait_for_cleanup();
}

#[test]
fn resumed_render_produces_identical_image() {
    const RENDER_ARGS: &str = "run mandelbrot --size 64x64 --tiles 4x4 --iterations 200 --lease 0";
    let env = TestEnv::new();
    env.run_titan(&format!("{RENDER_ARGS} -o whole.png")).assert_exit_code(0);
    // Tiles 0 to 6 complete, and the injected fault blocks all later ones.
    let titan = env.spawn_titan_with_faults("block:7..", &format!("{RENDER_ARGS} -v -o out.png -j 2"));
    wait_until(WAIT_TIMEOUT, "seven tiles have completed", || count_tasks_in_state(&env, "COMPLETED") == 7);
    kill_titan(titan);
    let completed_count = count_tasks_in_state(&env, "COMPLETED");
    assert_eq!(completed_count, 7);
    let output = env.run_titan("resume -v").assert_exit_code(0);
    output.assert_stderr_count(16 - completed_count, " started on ");
    output.assert_stderr_contains(&format!("{completed_count} of 16 done"));
    assert!(env.read("out.png") == env.read("whole.png"));
    env.wait_for_cleanup();
}

#[test]
fn resume_adopts_running_tiles() {
    const RENDER_ARGS: &str = "run mandelbrot --size 64x64 --tiles 4x4 --iterations 200";
    let env = TestEnv::new();
    env.run_titan(&format!("{RENDER_ARGS} -o whole.png")).assert_exit_code(0);
    // Tiles 1 to 7 complete, and the injected fault blocks tiles 8 and 9 in the two slots.
    let mut titan =
        env.spawn_titan_with_faults(&env.blocking_fault("7.."), &format!("{RENDER_ARGS} -v -o out.png -j 2"));
    titan.wait_for_stderr("task 8 started");
    titan.wait_for_stderr("task 9 started");
    wait_until(WAIT_TIMEOUT, "tiles 1 to 7 have completed", || count_tasks_in_state(&env, "COMPLETED") == 7);
    kill_titan(titan);
    let mut resumed_titan = TestProcess::spawn(&mut env.titan_command("resume -v"));
    resumed_titan.wait_for_stderr_count(2, "is still running on");
    env.unblock_tasks();
    let output = resumed_titan.wait().assert_exit_code(0);
    for task in [8, 9] {
        output.assert_stderr_contains(&format!("task {task} is still running on localhost"));
        output.assert_stderr_excludes(&format!("task {task} started"));
    }
    // Only tiles 10 to 16 start after the resume.
    output.assert_stderr_count(7, " started on ");
    assert!(env.read("out.png") == env.read("whole.png"));
    env.wait_for_cleanup();
}

#[test]
fn resume_recomputes_tile_with_truncated_spool_file() {
    // At this size, each tile has its own spool file.
    let env = TestEnv::new();
    let batch_dir = kill_partial_render(&env, "512x512");
    // Simulate a power failure, which can leave a file empty if it was renamed but never synced.
    let tile_path = batch_dir.join("spool/0.0");
    assert!(fs::metadata(&tile_path).unwrap().len() > 0);
    fs::write(&tile_path, "").unwrap();
    let output = env.run_titan("resume -v").assert_exit_code(0);
    output.assert_stderr_contains("task 1 started on localhost");
    output.assert_stderr_excludes("task 2 started on localhost");
    assert!(env.read("out.png") == env.read("whole.png"));
    env.wait_for_cleanup();
}

#[test]
fn resume_recomputes_tiles_lost_from_truncated_pack_file() {
    // At this size, the tiles share a pack file.
    let env = TestEnv::new();
    let pack_path = kill_partial_render(&env, "64x64").join("kept/pack-1");
    let pack_bytes = fs::read(&pack_path).unwrap();
    fs::write(&pack_path, &pack_bytes[..pack_bytes.len() / 2]).unwrap();
    let output = env.run_titan("resume -v").assert_exit_code(0);
    let computed_count = output.stderr.matches(" started on localhost").count();
    // The 9 unfinished tiles are computed, as well as some but not all of the 7 completed ones.
    assert!((16 - 7 + 1..16).contains(&computed_count), "{}", output.stderr);
    assert!(env.read("out.png") == env.read("whole.png"));
    env.wait_for_cleanup();
}

/// Starts a render and kills titan after 7 of the 16 tiles have completed. Returns the batch directory.
///
/// Also writes the expected image to `whole.png`.
fn kill_partial_render(env: &TestEnv, size: &str) -> PathBuf {
    let render_args = format!("run mandelbrot --size {size} --tiles 4x4 --iterations 200 --lease 0");
    env.run_titan(&format!("{render_args} -o whole.png")).assert_exit_code(0);
    let mut titan =
        env.spawn_titan_with_faults(&env.blocking_fault("7.."), &format!("{render_args} -v -o out.png -j 2"));
    titan.wait_for_stderr("task 8 started");
    titan.wait_for_stderr("task 9 started");
    wait_until(WAIT_TIMEOUT, "tiles 1 to 7 have completed", || count_tasks_in_state(env, "COMPLETED") >= 7);
    kill_titan(titan);
    latest_batch_dir(env)
}

#[test]
fn running_commands_survive_kill_without_losing_output() {
    let env = TestEnv::new();
    // Each task prints a line, waits for its file `afterN`, and prints many more. Task 1 prints both before the kill
    // and after the resume. Task 2 finishes while titan is not running. Task 3 is still queued at the time of the kill.
    let script = "echo {} >> begun; echo {} first; until test -e after{}; do sleep 0.02; done; seq {}00000 {}20000; echo {} last";
    let mut titan = spawn_titan(&env, &format!("$titan map -v -k -j2 -s '{script}' ::: 1 2 3"));
    titan.wait_for_stderr("task 1 started");
    titan.wait_for_stderr("task 2 started");
    wait_until(WAIT_TIMEOUT, "tasks 1 and 2 have started", || task_start_counts(&env).len() == 2);
    kill_titan(titan);
    env.write("after2", "");
    env.write("after3", "");
    let mut titan = spawn_titan(&env, "$titan resume -v");
    titan.wait_for_stderr("task 1 is still running on localhost");
    titan.wait_for_stderr("task 2 on localhost: done");
    env.write("after1", "");
    let output = titan.wait().assert_exit_code(0);
    // Task 3 was queued on the agent, which may have started it before the resumed titan connected.
    assert!(output.stderr.matches(" started on ").count() <= 1, "{}", output.stderr);
    assert_eq!(task_start_counts(&env).into_values().collect::<Vec<_>>(), [1, 1, 1]);
    let expected_stdout = |task: usize| {
        let numbers = (task * 100_000..=task * 100_000 + 20_000).map(|number| format!("{number}\n"));
        format!("{task} first\n{}{task} last\n", numbers.collect::<String>())
    };
    assert!(read_stdout(&env) == (1..=3).map(expected_stdout).collect::<String>());
    env.wait_for_cleanup();
}

#[test]
fn resume_ignores_changes_to_batch_file() {
    let env = TestEnv::new();
    let work_dir = env.path("").display().to_string();
    let batch_file = format!(
        r#"
[[job]]
name = "one"
array = {{ f = {{ glob = "in/*" }} }}
shell = "echo {{f/}} >> {work_dir}/begun; test {{f/}} = a || while ! test -e {work_dir}/go; do sleep 0.02; done; cat {{f}} > {{f/}}.one"
inputs = ["{{f}}"]
outputs = ["{{f/}}.one"]
[[job]]
name = "frame"
kernel = "mandelbrot"
array = {{ n = {{ range = [1, 2] }} }}
params = {{ width = "{{n}}", size = "32x16", iterations = 50, tiles = "2x1" }}
outputs = ["frames/{{n}}.png"]
[[job]]
name = "all"
shell = "cat *.one > all; ls frames | wc -l >> all"
inputs = [{{ job = "one" }}, {{ job = "frame" }}]
outputs = ["all"]
"#
    );
    env.write("b.toml", &batch_file);
    for name in ["a", "b", "c"] {
        env.write(&format!("in/{name}"), format!("{name}\n"));
    }
    let titan = spawn_titan(&env, "$titan batch -j3 b.toml");
    wait_until(WAIT_TIMEOUT, "three tasks have started", || task_start_counts(&env).len() == 3);
    // Each of the two frames has two tiles, and each tile is a task.
    wait_until(WAIT_TIMEOUT, "task a and both frames have completed", || count_tasks_in_state(&env, "COMPLETED") == 5);
    kill_titan(titan);
    // Replace all jobs, and add a file that matches the glob. The resumed batch must ignore both changes.
    env.write("b.toml", "[[job]]\nname = \"other\"\nshell = \"echo other\"\n");
    env.write("in/d", "d\n");
    env.write("go", "");
    spawn_titan(&env, "$titan resume b").wait().assert_exit_code(0);
    assert_eq!(env.read_text("all").replace(' ', ""), "a\nb\nc\n2\n");
    assert_eq!(task_start_counts(&env)["a"], 1);
    assert_eq!(count_tasks_in_state(&env, "COMPLETED"), 8);
    env.wait_for_cleanup();
}

#[test]
fn resume_rereads_cluster_file() {
    let env = TestEnv::new();
    let cluster_file = |mark: &str| format!("[[host]]\nlocal = true\nslots = 1\nenv = {{ MARK = \"{mark}\" }}\n");
    let start_and_interrupt = || {
        env.write("lab.toml", cluster_file("old"));
        let script = "test {} = 1 || while ! test -e go; do sleep 0.02; done; echo {} $MARK";
        let mut titan = spawn_titan(&env, &format!("$titan map -v --cluster lab.toml --lease 0 -s '{script}' ::: 1 2"));
        titan.wait_for_stderr("task 2 started");
        titan.wait_for_stderr("task 1 on localhost: done");
        titan.send_signal(Signal::INT);
        titan.wait().assert_exit_code(130);
    };
    // An invalid cluster file is reported, and a valid edit takes effect.
    start_and_interrupt();
    env.write("lab.toml", "[[host]]\nlocl = true\n");
    env.run_titan("resume").assert_exit_code(2).assert_stderr_contains("lab.toml:2:1").assert_stderr_contains("locl");
    env.write("lab.toml", cluster_file("new"));
    env.write("go", "");
    assert_eq!(env.run_titan("resume").assert_exit_code(0).stdout_text(), "2 new\n");

    // If the cluster file is deleted, the batch resumes with its original settings.
    fs::remove_file(env.path("go")).unwrap();
    start_and_interrupt();
    fs::remove_file(env.path("lab.toml")).unwrap();
    env.write("go", "");
    let output = env.run_titan("resume").assert_exit_code(0);
    assert_eq!(output.assert_stderr_contains("lab.toml no longer exists: resuming the batch").stdout_text(), "2 old\n");
    env.wait_for_cleanup();
}
