//! Tests for each exit code that can occur on a single machine, and for the accompanying message.

use titan_tests::test_env::images::{EscapeCountGrid, MISSING_PIXEL, read_png};
use titan_tests::test_env::{ProcessOutput, TestEnv, TestProcess};
use titan_tests::testbed::wait_until;

/// Arguments for a quick render with 16 tasks, one per tile.
const SMALL_RENDER: &str = "run mandelbrot --size 64x64 --tiles 4x4";

#[test]
fn success_exits_0() {
    let env = TestEnv::new();
    env.run_titan(SMALL_RENDER).assert_exit_code(0);
    env.run_titan("--version").assert_exit_code(0);
    env.run_titan("--help").assert_exit_code(0);
    env.run_titan("").assert_exit_code(0);
    env.run_titan("hosts --local").assert_exit_code(0);
    env.wait_for_cleanup();
}

#[test]
fn failed_tile_exits_1_and_is_marked_in_image() {
    let env = TestEnv::new();
    let args = format!("{SMALL_RENDER} --palette titan -o out.png --counts out.npy --tiles-dir tiles");
    // Render without faults first, to get the reference image and its iteration counts.
    env.run_titan(&args).assert_exit_code(0);
    let complete_image = read_png(&env.path("out.png"));
    let complete_counts = EscapeCountGrid::read_npy(&env.path("out.npy"));
    std::fs::remove_dir_all(env.path("tiles")).unwrap();

    let output = env.run_titan_with_faults("panic:3", &format!("{args} --retries 0")).assert_exit_code(1);
    output.assert_stderr_contains("titan: task 4 on localhost: ");
    output.assert_stderr_contains("told to panic at task 3 (attempt 1 of 1)");
    output.assert_stderr_contains("1 task FAILED on localhost: ");
    let partial_image = read_png(&env.path("out.png"));
    let partial_counts = EscapeCountGrid::read_npy(&env.path("out.npy"));
    let mut changed_pixel_count = 0;
    let mut marker_colors = std::collections::BTreeSet::new();
    for (x, y, pixel) in partial_image.enumerate_pixels() {
        // Task 3 renders the top right tile.
        if (48..64).contains(&x) && y < 16 {
            assert_eq!(partial_counts.get(x, y), MISSING_PIXEL);
            marker_colors.insert(pixel.0);
            changed_pixel_count += usize::from(pixel != complete_image.get_pixel(x, y));
        } else {
            assert_eq!(
                (pixel, partial_counts.get(x, y)),
                (complete_image.get_pixel(x, y), complete_counts.get(x, y)),
                "{x},{y}"
            );
        }
    }
    assert!(
        changed_pixel_count >= 200 && marker_colors.len() >= 2,
        "the missing tile should be marked: {changed_pixel_count} {marker_colors:?}"
    );
    assert_eq!(std::fs::read_dir(env.path("tiles")).unwrap().count(), 15);
    assert!(!env.path("tiles/tile-0-3.png").exists());
    env.wait_for_cleanup();
}

#[test]
fn failed_tile_is_retried_twice_by_default() {
    let env = TestEnv::new();
    let output = env.run_titan_with_faults("panic:5", &format!("{SMALL_RENDER} -v")).assert_exit_code(1);
    output.assert_stderr_count(3, "task 6 started on");
    output.assert_stderr_contains("(attempt 3 of 3)");
    env.run_titan_with_faults("panic:5", &format!("{SMALL_RENDER} -v --retries 1"))
        .assert_exit_code(1)
        .assert_stderr_count(2, "task 6 started on");
}

#[test]
fn task_fails_after_crashing_agent_five_times() {
    let env = TestEnv::new();
    let output =
        env.run_titan_with_faults("abort:3", &format!("{SMALL_RENDER} --json --retries 0")).assert_exit_code(1);
    let summary = output.single_json_object();
    assert_eq!(summary["tasks"]["completed"], 15, "{summary}");
    assert_eq!(summary["tasks"]["failed"], 1, "{summary}");
    assert_eq!(summary["failures"][0]["tasks"], serde_json::json!([3]), "{summary}");
    output.assert_stderr_count(5, "restarting the agent");
    // Time spent on failed attempts must not count toward the encoding phase, in which titan writes the image after the
    // last task.
    let phases = &summary["phases"];
    let encoding_secs = phases["encoding"].as_f64().unwrap();
    assert!(encoding_secs < summary["seconds"].as_f64().unwrap() / 2.0, "{phases}");
    env.wait_for_cleanup();
}

#[test]
fn too_few_usable_workers_exits_3() {
    let env = TestEnv::new();
    env.write("none.toml", "[[host]]\ncommand = [\"false\"]\n");
    env.run_titan(&format!("{SMALL_RENDER} --cluster none.toml"))
        .assert_exit_code(3)
        .assert_stderr_contains("error: no usable workers");
    assert!(!env.path("mandelbrot.png").exists());
    let two_host_cluster = "[scheduler]\nmin_workers = 2\n[[host]]\nlocal = true\n[[host]]\ncommand = [\"false\"]\n";
    env.write("two.toml", two_host_cluster);
    env.run_titan(&format!("{SMALL_RENDER} --cluster two.toml"))
        .assert_exit_code(3)
        .assert_stderr_contains("min_workers = 2");
    assert!(!env.path("mandelbrot.png").exists());
    env.wait_for_cleanup();
}

#[test]
fn unusable_state_dir_exits_4() {
    let env = TestEnv::new();
    let missing_dir = "/proc/nowhere";
    TestProcess::spawn(env.titan_command(SMALL_RENDER).env("HOME", missing_dir))
        .wait()
        .assert_exit_code(4)
        .assert_stderr_contains(missing_dir)
        .assert_stderr_contains("XDG_STATE_HOME");
    TestProcess::spawn(env.titan_command(SMALL_RENDER).env("XDG_STATE_HOME", missing_dir))
        .wait()
        .assert_exit_code(4)
        .assert_stderr_contains(missing_dir);
    assert!(env.work_files().is_empty());
}

/// Runs a shell script with a 1 MiB file system mounted at `small`. Returns `None` if the test is skipped.
fn run_with_small_disk(env: &TestEnv, script: &str) -> Option<ProcessOutput> {
    env.run_sh_with_small_disk("small", 1 << 20, script)
}

#[test]
fn insufficient_disk_space_at_startup_exits_4() {
    let env = TestEnv::new();
    // First the state directory is on the small disk, and then the output file.
    let script = "XDG_STATE_HOME=$PWD/small $titan run mandelbrot --size 2000x2000 -v";
    let Some(output) = run_with_small_disk(&env, script) else { return };
    let output = output.assert_exit_code(4);
    output.assert_stderr_contains("free").assert_stderr_contains("XDG_STATE_HOME");
    assert!(!output.stderr.contains("titan: hosts"), "the batch should not have started: {}", output.stderr);
    let script = "$titan run mandelbrot --size 2000x2000 -v -o small/out.png; code=$?; ls -A small; exit $code";
    let output = run_with_small_disk(&env, script).unwrap().assert_exit_code(4);
    output
        .assert_stderr_contains("not enough disk space in ")
        .assert_stderr_contains("small: ")
        .assert_stderr_excludes("titan: hosts");
    assert_eq!(output.stdout_text(), "", "the output directory should be empty");
    env.wait_for_cleanup();
}

#[test]
fn disk_filling_up_during_run_exits_4() {
    let env = TestEnv::new();
    // The render runs in the background with its tasks blocked until the disk is full. The script then prints titan's
    // log, followed by any images and temporary files that remain on the disk.
    let fill_disk_script =
        "until grep -q 'started on' log; do sleep 0.02; done; head -c 2m /dev/zero >small/fill 2>/dev/null";
    let wait_and_list_script =
        "wait $!; code=$?; cat log; find small -name '.*' -o -name '*.png' | grep -v lock; exit $code";
    let render_command =
        "TITAN_TEST_FAULTS=block:0..:$PWD/go $titan run mandelbrot --size 400x400 --tiles 1x4 -v --palette titan";
    for (state_dir, output_path) in [("$HOME/state", "small/out.png"), ("$PWD/small", "out.png")] {
        let script = format!(
            "rm -f log go; XDG_STATE_HOME={state_dir} {render_command} -o {output_path} 2>log &\n{fill_disk_script}; touch go; {wait_and_list_script}"
        );
        let Some(output) = run_with_small_disk(&env, &script) else { return };
        let output = output.assert_exit_code(4);
        let stdout = output.stdout_text();
        assert!(stdout.contains("error: cannot write") && stdout.contains("No space left"), "{stdout}");
        assert!(!stdout.contains(".png\n") && !stdout.contains(".tmp\n"), "left behind: {stdout}");
        assert!(!env.path("out.png").exists());
    }
    env.wait_for_cleanup();
}

#[test]
fn unwritable_output_exits_4() {
    let env = TestEnv::new();
    std::fs::create_dir(env.path("there")).unwrap();
    let args = format!("{SMALL_RENDER} -v -o there/out.png");
    let process = env.spawn_titan_with_faults(&env.blocking_fault("0.."), &args);
    // Delete the output's directory while the tasks are blocked.
    std::fs::remove_dir_all(env.path("there")).unwrap();
    env.unblock_tasks();
    let output = process.wait().assert_exit_code(4);
    output.assert_stderr_contains("there/out.png");
    assert!(!output.stderr.contains("space"), "the hint should not mention disk space: {}", output.stderr);
    // Every write to `/dev/full` fails, so stdout is unwritable.
    let open_dev_full = || std::fs::OpenOptions::new().write(true).open("/dev/full").unwrap();
    for args in [format!("{SMALL_RENDER} -o -"), format!("{SMALL_RENDER} --json"), "hosts --local".into(), "man".into()]
    {
        let output =
            TestProcess::spawn_with_stdout(&mut env.titan_command(&args), open_dev_full()).wait().assert_exit_code(4);
        assert!(output.stderr.contains("error: "), "{args}: {}", output.stderr);
    }
    env.wait_for_cleanup();
}

#[test]
fn broken_stdout_pipe_exits_141_silently() {
    let env = TestEnv::new();
    for args in ["run mandelbrot -q -o - --size 2048x2048", "man", "completions bash", "hosts --local --json"] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let output = TestProcess::spawn_with_stdout(&mut env.titan_command(args), writer).wait().assert_exit_code(141);
        assert_eq!(output.stderr, "", "{args}");
    }
    // The pipe can also break after titan has started writing to it.
    let script = "$titan run mandelbrot -q -o - --size 2048x2048 | head -c 10; echo ${PIPESTATUS[0]}";
    let mut command = env.command("bash");
    let output = TestProcess::spawn(command.args(["-c", script])).wait();
    assert!(output.stdout.starts_with(b"\x89PNG\r\n\x1a\n") && output.stdout_text().ends_with("141\n"), "{output:?}");
    assert_eq!(output.stderr, "");
    env.wait_for_cleanup();
}

#[test]
fn broken_stderr_pipe_does_not_stop_titan() {
    let env = TestEnv::new();
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut child = env.titan_command(SMALL_RENDER).stderr(writer).stdout(std::process::Stdio::null()).spawn().unwrap();
    wait_until(titan_tests::test_env::WAIT_TIMEOUT, "titan has exited", || matches!(child.try_wait(), Ok(Some(_))));
    assert_eq!(child.wait().unwrap().code(), Some(0));
    assert_eq!(read_png(&env.path("mandelbrot.png")).dimensions(), (64, 64));
}
