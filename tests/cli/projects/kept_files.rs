//! Tests that task output is never lost: hosts keep the files that are not downloaded, and both versions of a file
//! survive when two tasks write the same path.
//!
//! `titan fetch BATCH [TASK]` downloads the kept files into one directory per task, named `BATCH_ID-TASK`. The tests
//! refer to a batch by its name, `map`. A file is *undeclared* if no `-o` option names it.

use std::fs;

use serde_json::json;
use titan_tests::test_env::batches::latest_batch_id;
use titan_tests::test_env::shell_hosts::write_shell_cluster;
use titan_tests::test_env::{TestEnv, TestProcess, WAIT_TIMEOUT, batches};
use titan_tests::testbed::{Signal, wait_until};

fn env_with_one_host() -> TestEnv {
    let env = TestEnv::new();
    write_shell_cluster(&env, &["alpha"], /* slots */ 2);
    env
}

#[test]
fn undeclared_files_are_reported_and_fetched_per_task() {
    let env = env_with_one_host();
    let output = env
        .run_sh("$titan map --cluster c.toml --json -s 'mkdir results; echo {} > results/model' ::: a b")
        .assert_exit_code(0);
    let batch_id = latest_batch_id(&env);
    output
        .assert_stderr_contains("kept 2 files (4 B) of 2 tasks on alpha, such as results/model")
        .assert_stderr_contains(&format!("titan fetch {batch_id}"));
    assert_eq!(
        output.json_lines().last().unwrap()["kept_files"],
        json!({"tasks": 2, "files": 2, "bytes": 4, "hosts": ["alpha"]})
    );

    // Fetch only task 2. The JSON report identifies it by its zero-based index.
    let fetch_report = env.run_titan("fetch map 2 --json").assert_exit_code(0).single_json_object();
    assert_eq!(
        fetch_report["tasks"],
        json!([{"id": "2", "job": 0, "task": 1, "directory": format!("{batch_id}-2"), "files": 1, "bytes": 2}])
    );
    // Fetching all tasks must not overwrite a local edit in the directory that was already fetched.
    env.write(&format!("{batch_id}-2/results/model"), "edited");
    env.run_titan("fetch map")
        .assert_exit_code(0)
        .assert_stderr_contains(&format!("skipping {batch_id}-2: it already exists"));
    assert_eq!([1, 2].map(|task| env.read_text(&format!("{batch_id}-{task}/results/model"))), ["a\n", "edited"]);
    env.wait_for_cleanup();
}

#[test]
fn failed_task_keeps_files_and_stdout() {
    // The task fails because of its exit code, a timeout, a missing output or a signal.
    for (options, final_command) in
        [("-o out", "exit 3"), ("-o out --timeout 2", "sleep 600"), ("-o mistyped", "true"), ("-o out", "kill -9 $$")]
    {
        let env = env_with_one_host();
        let script = format!("mkdir -p out; echo {{}} > out/model; echo printed; {final_command}");
        env.run_sh(&format!("$titan map --cluster c.toml {options} -s '{script}' ::: a"))
            .assert_exit_code(1)
            .assert_stderr_contains("titan fetch");
        env.run_titan("fetch map").assert_exit_code(0);
        assert_eq!(
            env.read_text(&format!("{}-1/out/model", latest_batch_id(&env))),
            "a\n",
            "{options} {final_command}"
        );
        assert_eq!(env.run_titan("logs map 1").assert_exit_code(0).stdout_text(), "printed\n");
    }
}

#[test]
fn interrupted_task_keeps_files_and_stdout() {
    let kept_files_message = "kept 1 file (2 B) of 1 task on alpha: model";
    for options in ["", "--sync", "--sync --detach"] {
        let env = env_with_one_host();
        let map_command =
            format!("$titan map --cluster c.toml {options} -s 'echo {{}} > model; echo printed; sleep 600' ::: a");
        let mut process = TestProcess::spawn(&mut batches::exec_command(&env, &map_command));
        wait_until(WAIT_TIMEOUT, "the task has printed", || env.run_titan("logs map 1").stdout_text() == "printed\n");
        if options.contains("--detach") {
            process.wait().assert_exit_code(0);
            env.run_titan("cancel map").assert_exit_code(0).assert_stderr_contains(kept_files_message);
            env.run_titan("attach map").assert_exit_code(1).assert_stderr_contains(kept_files_message);
        } else {
            process.send_signal(Signal::INT);
            process.wait().assert_stderr_contains(kept_files_message);
        }
        env.run_titan("fetch map").assert_exit_code(0);
        assert_eq!(env.read_text(&format!("{}-1/model", latest_batch_id(&env))), "a\n", "{options}");
        assert_eq!(env.run_titan("logs map 1").assert_exit_code(0).stdout_text(), "printed\n", "{options}");
    }
}

#[test]
fn second_fetch_downloads_only_new_attempts() {
    let env = env_with_one_host();
    env.run_sh("$titan map --cluster c.toml -s 'echo {} > model; exit 1' ::: a").assert_exit_code(1);
    let fetch_command = env.run_titan("clean --dry-run --cluster c.toml").assert_exit_code(0).hint("titan fetch");
    env.run_hint(&fetch_command).assert_exit_code(0);
    // The retry creates a second attempt. The task's directory already exists, so the new attempt's files go into a
    // subdirectory.
    env.run_titan("resume --retry-failed").assert_exit_code(1);
    let batch_id = latest_batch_id(&env);
    assert_eq!(
        env.run_titan("fetch map").assert_exit_code(0).stdout_text(),
        format!("{batch_id}-1/attempt-2-1  1 file, 2 B\n")
    );
    assert_eq!(env.run_titan("fetch map").assert_exit_code(0).stdout_text(), "");
}

#[test]
fn files_and_logs_of_failed_attempts_are_available_on_request() {
    let env = env_with_one_host();
    // Only the first attempt can create the directory `once`. That attempt fails and leaves the file `trace` behind.
    // The second attempt succeeds and leaves no files.
    let script = format!(
        "echo {{}} > trace; mkdir {} && echo first && exit 1; rm trace; echo second",
        env.path("once").display()
    );
    env.run_sh(&format!("$titan map --cluster c.toml --retries 1 -s '{script}' ::: a"))
        .assert_exit_code(0)
        .assert_stderr_excludes("titan fetch");
    // The task has completed, so the files of its failed attempt are fetched only if the task is named.
    env.run_titan("fetch map").assert_exit_code(0).assert_stderr_contains("nothing to download");
    env.run_titan("fetch map 1").assert_exit_code(0);
    assert_eq!(env.read_text(&format!("{}-1/trace", latest_batch_id(&env))), "a\n");
    assert_eq!(env.run_titan("logs map 1").assert_exit_code(0).stdout_text(), "second\n");
    assert_eq!(env.run_titan("logs map 1 --all-attempts").assert_exit_code(0).stdout_text(), "first\nsecond\n");
}

#[test]
fn detached_batch_keeps_undeclared_files() {
    let env = env_with_one_host();
    env.run_sh("$titan map --cluster c.toml --detach -s 'echo {} > model; exit 1' ::: a").assert_exit_code(0);
    env.run_titan("attach").assert_exit_code(1).assert_stderr_contains("titan fetch");
    env.run_titan("fetch map").assert_exit_code(0);
    assert_eq!(env.read_text(&format!("{}-1/model", latest_batch_id(&env))), "a\n");
}

#[test]
fn fetch_reports_missing_files_and_unknown_tasks() {
    let env = env_with_one_host();
    env.run_sh("$titan map --cluster c.toml -s 'echo {} > model' ::: a").assert_exit_code(0);
    // Delete the kept files on the host, as if they had expired.
    fs::remove_dir_all(env.home().join(".cache/titan/kept")).unwrap();
    env.run_titan("fetch map")
        .assert_exit_code(1)
        .assert_stderr_contains("alpha: some kept files have expired or were deleted");
    env.run_titan("fetch map 7").assert_exit_code(2).assert_stderr_contains("task '7' not found");
}

#[test]
fn absolute_symlinks_do_not_prevent_output_download() {
    let env = env_with_one_host();
    // `latest` points into the task's directory, so it becomes a relative symlink. `log` points outside, so titan
    // reports it instead of creating it.
    let script = "mkdir -p run; echo {} > run/model; ln -s $PWD/run/model run/latest; ln -s /elsewhere/log run/log";
    env.run_sh(&format!("$titan map --cluster c.toml -o run -s '{script}' ::: a"))
        .assert_exit_code(0)
        .assert_stderr_contains("run/log")
        .assert_stderr_contains("/elsewhere/log");
    assert_eq!(fs::read_link(env.path("run/latest")).unwrap().to_str(), Some("model"));
    assert_eq!(env.read_text("run/latest"), "a\n");
    assert!(!env.path("run/log").is_symlink());
}

#[test]
fn predictable_output_collision_is_rejected_before_tasks_run() {
    let env = env_with_one_host();
    let output =
        env.run_sh("$titan map --cluster c.toml -o model.bin -s 'echo {} > model.bin' ::: 1 2 3").assert_exit_code(2);
    output.assert_stderr_contains("tasks 1 and 2 would both write the output model.bin");
    env.run_sh("$titan map -o '{/.}.csv' touch '{/.}.csv' ::: a/x.txt b/y.txt c/x.txt")
        .assert_exit_code(2)
        .assert_stderr_contains("tasks 1 and 3");
    assert!(!env.batches_dir().exists(), "no batch should have been created");
}

#[test]
fn output_collision_at_runtime_keeps_both_versions() {
    let env = env_with_one_host();
    // Both tasks write `out/log.txt`. Titan cannot predict that, because only the directory is declared as an output.
    let output = env
        .run_sh("$titan map --cluster c.toml -j1 -o out -s 'mkdir -p out; echo {} | tee out/log.txt > out/{}' ::: a b")
        .assert_exit_code(1);
    let renamed_path = format!("out/log.{}-2.txt", latest_batch_id(&env));
    output.assert_stderr_contains(&format!(
        "out/log.txt was written by task 1; the version of task 2 is saved as {renamed_path}"
    ));
    assert_eq!(
        ["out/log.txt", &renamed_path, "out/a", "out/b"].map(|name| env.read_text(name)),
        ["a\n", "b\n", "a\n", "b\n"]
    );
}

#[test]
fn returning_unchanged_input_does_not_cause_output_collision() {
    let env = env_with_one_host();
    env.write("out/old", "old");
    // Every task receives `out/old` as an input inside its output directory, but only task `b` changes the file.
    env.run_sh("$titan map --cluster c.toml -j1 --base out -o out -s 'echo {} > out/{}; test {} != b || echo new > out/old' ::: a b c").assert_exit_code(0);
    assert_eq!(env.run_sh("cat out/*").stdout_text(), "a\nb\nc\nnew\n");
}
