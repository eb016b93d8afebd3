//! Tests on machines that are short of file descriptors, processes, cores or disk space, and of an agent whose thread
//! panics.
//!
//! As with GNU parallel, tasks wait until other tasks release resources. Files that do not fit on one disk are stored
//! on another.

use std::fs;
use std::process::Command;
use std::thread;

use titan_tests::program::agent_path;
use titan_tests::test_env::other_user::OtherUserEnv;
use titan_tests::test_env::{ProcessOutput, TestEnv, TestProcess};

/// Runs `script` with `shell -c`, and waits for it to exit.
fn run_script(shell: &mut Command, script: &str) -> ProcessOutput {
    TestProcess::spawn(shell.args(["-c", script])).wait()
}

/// Asserts that all tasks completed, and that titan printed exactly one warning about reduced concurrency, which
/// contains `reason`.
#[track_caller]
fn assert_completed_with_throttling(output: ProcessOutput, task_count: usize, reason: &str) {
    let output = output.assert_exit_code(0);
    assert_eq!(output.stdout_text().lines().count(), task_count, "{}", output.stderr);
    let warnings: Vec<&str> = output.stderr.lines().filter(|line| line.contains(": can run only ")).collect();
    assert!(warnings.len() == 1 && warnings[0].contains(reason), "{}", output.stderr);
}

#[test]
fn open_file_limit_reduces_concurrency() {
    let env = TestEnv::new();
    let script = "ulimit -n 70; exec $titan map -j 30 -s 'sleep 0.05; echo {}; echo {} >&2' ::: $(seq 50)";
    let output = run_script(&mut env.command("/bin/sh"), script);
    assert_completed_with_throttling(output, 50, "of 30 tasks at a time: the open file limit is 70 (raise ulimit -n)");
    env.wait_for_cleanup();
}

#[test]
fn renders_tile_row_wider_than_open_file_limit() {
    let env = TestEnv::new();
    let script = "ulimit -n 64; exec $titan run mandelbrot -j 9 --size 1024x64 --tiles 128x1 --iterations 50 -o a.png";
    let output = run_script(&mut env.command("/bin/sh"), script).assert_exit_code(0);
    assert!(!output.stderr.contains("can run only"), "kernel tasks need no file descriptors: {}", output.stderr);
    env.wait_for_cleanup();
}

#[test]
fn process_limit_reduces_concurrency() {
    let uid = 61_437;
    let Some(user) = OtherUserEnv::create(uid) else { return };
    let script = "exec prlimit --nproc=40 $titan map -j 50 -s 'sleep 0.05; echo {} | cat' ::: $(seq 50)";
    let output = run_script(&mut user.command("/bin/sh"), script);
    assert_completed_with_throttling(
        output,
        50,
        "of 50 tasks at a time: the user has almost reached the process limit (raise ulimit -u)",
    );
    user.env.wait_for_cleanup();
}

#[test]
fn concurrent_batches_are_not_pinned_to_same_core() {
    let env = TestEnv::new();
    // Each task prints the CPUs that it may use, then waits until the other task has started, so that they overlap.
    let map_script = |own_marker: &str, other_marker: &str| {
        format!(
            "$titan map --cpus 1 -n0 -s 'grep Cpus_allowed_list: /proc/self/status | cut -f 2; touch {own_marker}; \
             until [ -e {other_marker} ]; do sleep 0.02; done' ::: x"
        )
    };
    let scripts = [map_script("a", "b"), map_script("b", "a")];
    let cpu_lists: Vec<String> = thread::scope(|scope| {
        let threads = scripts.each_ref().map(|script| {
            scope.spawn(|| run_script(&mut env.command("/bin/sh"), script).assert_exit_code(0).stdout_text())
        });
        threads.into_iter().map(|handle| handle.join().unwrap()).collect()
    });
    // A task is not pinned if other tasks occupy all cores, so identical lists of several CPUs are acceptable.
    let is_single_cpu = |cpu_list: &String| cpu_list.trim().parse::<u32>().is_ok();
    assert!(cpu_lists[0] != cpu_lists[1] || !cpu_lists.iter().all(is_single_cpu), "{cpu_lists:?}");
    env.wait_for_cleanup();
}

#[test]
fn agent_is_replaced_after_thread_panic() {
    let env = TestEnv::new();
    let args = "run mandelbrot -o a.png --size 64x64 --iterations 50 --tiles 4x4 -j 2 --json";
    // The fault `beside:5` makes another thread of the agent panic while task 5 runs. Only that task may fail.
    let output = env.run_titan_with_faults("beside:5", args).assert_exit_code(1);
    let summary = output.single_json_object();
    assert_eq!((&summary["tasks"]["completed"], &summary["tasks"]["failed"]), (&15.into(), &1.into()), "{summary}");
    output.assert_stderr_contains("told to panic beside task 5");
    env.wait_for_cleanup();
}

#[test]
fn inputs_use_fallback_location_when_cache_disk_is_full() {
    let env = TestEnv::new();
    env.write("c.toml", "[[host]]\nname = \"box\"\ncommand = [\"sh\"]\n");
    let inputs = ["one", "two", "three"].map(|name| env.write(name, name.repeat(1 << 20)));
    // The cache has space for only the agent and the first input.
    let cache_bytes = fs::metadata(agent_path()).unwrap().len() + (5 << 20);
    let script = "$titan map -k -j 1 --cluster c.toml -i {} -s 'wc -c < {}' ::: one two three";
    let Some(output) = env.run_sh_with_small_disk("$HOME/.cache", cache_bytes, script) else { return };
    let output = output.assert_exit_code(0);
    let expected_lines = inputs.map(|path| format!("{}\n", fs::metadata(path).unwrap().len()));
    assert_eq!(output.stdout_text(), expected_lines.concat(), "{}", output.stderr);
    env.wait_for_cleanup();
}

#[test]
fn many_hosts_join_under_low_soft_limit_and_tasks_keep_that_limit() {
    let env = TestEnv::new();
    let shell_host = |index| format!("[[host]]\nname = 'h{index}'\ncommand = ['sh']\nslots = 1\n");
    env.write_cluster((0..20).map(shell_host).collect::<String>() + "[[host]]\nlocal = true\nslots = 1\n");
    // The tasks fail, because a successful `titan map` prints no summary.
    let output =
        env.run_sh("ulimit -Sn 60; $titan map --cluster c.toml --each-host -s 'ulimit -Sn; false'").assert_exit_code(1);
    assert_eq!(output.stdout_text().lines().filter(|line| line.ends_with("60")).count(), 21, "{}", output.stderr);
    output
        .assert_stderr_excludes("Too many open files")
        .assert_stderr_contains("  and 2 more hosts (2 with problems)  0 tasks\n");
    assert!(env.run_titan("status").stdout_text().contains("  and 2 more hosts  0 done\n"));
    assert_eq!(env.run_titan("status --json").single_json_object()["workers"].as_array().unwrap().len(), 21);
    env.wait_for_cleanup();
}
