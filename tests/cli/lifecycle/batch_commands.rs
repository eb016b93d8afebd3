//! Tests for the commands that operate on a stored batch, such as `status`, `logs`, `resume` and `cancel`. They cover
//! batches that are running, finished, cancelled, corrupt or without a usable host.
//!
//! Most tests use `blocking_map_script`, which runs two tasks at a time. All but its first `unblocked_count` tasks
//! block until the test creates the file `go`.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::Stdio;

use rustix::process::Signal;
use titan_tests::test_env::batches::{
    blocking_map_script, exec_command, kill_titan, latest_batch_dir, latest_batch_id, spawn_titan, task_start_counts,
    wait_for_printed_tasks,
};
use titan_tests::test_env::shell_hosts::wait_for_task_counts;
use titan_tests::test_env::{TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::wait::wait_until;

/// Without the status file that a running manager writes, `titan status` falls back to the journal.
#[test]
fn hosts_are_reported_as_starting_without_status_file() {
    let env = TestEnv::new();
    let mut process = spawn_titan(&env, &blocking_map_script(&env, "", /* unblocked_count */ 0, "::: 1"));
    let status_path = || latest_batch_dir(&env).join("live.json");
    wait_until(WAIT_TIMEOUT, "the status file is written", || {
        task_start_counts(&env).len() == 1 && status_path().exists()
    });
    // Freeze the manager, so that it does not rewrite the status file after the test deletes it.
    process.send_signal(Signal::STOP);
    // Retry, because a write that was already in progress may recreate the file.
    let mut status = serde_json::Value::Null;
    wait_until(WAIT_TIMEOUT, "the status is read from the journal", || {
        let _ = fs::remove_file(status_path());
        status = env.run_titan("status --json").assert_exit_code(0).single_json_object();
        !status_path().exists()
    });
    process.send_signal(Signal::CONT);
    env.write("go", "");
    assert_eq!(status["workers"][0]["state"], "starting", "{status}");
    process.wait().assert_exit_code(0);
}

#[test]
fn resume_of_running_batch_fails_and_reports_owner_pid() {
    let env = TestEnv::new();
    let mut process = spawn_titan(&env, &blocking_map_script(&env, "", /* unblocked_count */ 0, "::: 1 2"));
    wait_until(WAIT_TIMEOUT, "both tasks have started", || task_start_counts(&env).len() == 2);
    let output = env.run_sh(&format!("$titan resume {}", latest_batch_id(&env))).assert_exit_code(2);
    let expected_error =
        format!("batch {} is already being run by titan process {} on ", latest_batch_id(&env), process.pid());
    output.assert_stderr_contains(&expected_error);
    // Without a batch ID, titan finds nothing to resume and reports the batch that is still running.
    env.run_sh("$titan resume")
        .assert_exit_code(2)
        .assert_stderr_contains(&expected_error)
        .assert_stderr_contains("titan status -f");
    assert!(!process.has_exited());
    env.write("go", "");
    process.wait().assert_exit_code(0);
    env.wait_for_cleanup();
}

#[test]
fn cancel_is_permanent_with_or_without_running_manager() {
    let env = TestEnv::new();
    // Cancel a batch whose manager is running. Even `--retry-failed` must not restart it.
    let mut process = spawn_titan(&env, &blocking_map_script(&env, "-v", /* unblocked_count */ 1, "::: 1 2 3"));
    process.wait_for_stderr("task 1 on localhost: done");
    env.run_sh(&format!("$titan cancel {}", latest_batch_id(&env)))
        .assert_exit_code(0)
        .assert_stderr_contains("has finished: CANCELLED, 1 of 3 tasks COMPLETED");
    process.wait().assert_exit_code(1);
    env.run_sh(&format!("$titan resume --retry-failed {}", latest_batch_id(&env)))
        .assert_exit_code(1)
        .assert_stderr_contains("has finished: CANCELLED");
    env.wait_for_cleanup();

    // Cancel a batch whose manager was killed.
    let process = spawn_titan(&env, &blocking_map_script(&env, "", /* unblocked_count */ 1, "::: 1 2 3"));
    // The counts include up to three starts from the first batch.
    wait_until(WAIT_TIMEOUT, "the second batch's tasks have started", || {
        task_start_counts(&env).values().sum::<usize>() >= 5
    });
    kill_titan(process);
    let summary =
        env.run_sh(&format!("$titan cancel --json {}", latest_batch_id(&env))).assert_exit_code(0).single_json_object();
    assert_eq!(summary["state"], "CANCELLED");
    assert_eq!(summary["tasks"]["completed"].as_u64().unwrap() + summary["tasks"]["cancelled"].as_u64().unwrap(), 3);
    assert_eq!(env.run_sh("$titan resume").assert_exit_code(1).stdout_text(), "");
    // Cancelling also stops the tasks that were still running.
    env.wait_for_cleanup();
}

#[test]
fn query_commands_work_during_and_after_batch() {
    let env = TestEnv::new();
    let process = spawn_titan(&env, &blocking_map_script(&env, "", /* unblocked_count */ 1, "::: 1 2 3 4"));
    wait_for_task_counts(&env, /* completed */ 1, /* running */ 2);
    let batch_id = latest_batch_id(&env);

    // Query the running batch.
    let status = env.run_sh(&format!("$titan status --json {batch_id}")).assert_exit_code(0).single_json_object();
    assert_eq!((&status["state"], &status["tasks"]["completed"]), (&"RUNNING".into(), &1.into()), "{status}");
    let running_tasks = status["workers"][0]["running"].as_array().unwrap();
    assert_eq!(running_tasks.iter().map(|task| task["label"].as_str().unwrap()).collect::<Vec<_>>(), ["2", "3"]);
    // `--exit-code` exits with code 1 while the batch has no exit code of its own.
    assert_eq!(env.run_sh("$titan status --exit-code").assert_exit_code(1).stdout_text().lines().count(), 4);
    let status_text = env.run_sh(&format!("$titan status {batch_id}")).assert_exit_code(0).stdout_text();
    assert!(
        status_text.contains("1 of 4 done, 2 running") && status_text.contains("localhost  healthy"),
        "{status_text}"
    );
    assert_eq!(env.run_sh(&format!("$titan logs {batch_id} 1")).assert_exit_code(0).stdout_text(), "out 1\n");
    // `logs -f` on a blocked task prints the task's output once it finishes, and then exits.
    let mut log_follower =
        TestProcess::spawn(exec_command(&env, &format!("$titan logs -f {batch_id} 2")).stdout(Stdio::piped()));
    env.write("go", "");
    process.wait().assert_exit_code(0);
    wait_until(WAIT_TIMEOUT, "the log follower has exited", || log_follower.has_exited());
    assert_eq!(log_follower.wait().assert_exit_code(0).stdout_text(), "out 2\n");

    // Query the finished batch.
    let event_log = env.run_sh(&format!("$titan logs {batch_id}")).assert_exit_code(0).stdout_text();
    assert!(
        event_log.contains("batch STARTED on localhost") && event_log.contains("batch FINISHED: 4 completed"),
        "{event_log}"
    );
    assert_eq!(event_log.matches("COMPLETED in ").count(), 4, "{event_log}");
    assert!(
        env.run_sh(&format!("$titan logs {batch_id} 9"))
            .assert_exit_code(2)
            .stderr
            .contains("the job has 4 tasks, numbered from 1")
    );
    assert_eq!(env.run_titan("logs 2").assert_exit_code(0).stdout_text(), "out 2\n");
    env.run_titan("logs 12345").assert_exit_code(2).assert_stderr_contains("task '12345' not found");
    let csv = env.run_sh(&format!("$titan export {batch_id}")).assert_exit_code(0).stdout_text();
    assert_eq!(csv.lines().count(), 5, "{csv}");
    assert!(csv.lines().nth(2).unwrap().contains(",COMPLETED,1,1-2,localhost,0,"), "{csv}");
    let batches = env.run_sh("$titan batches --json").assert_exit_code(0).single_json_object();
    assert_eq!(batches["batches"][0]["state"], "COMPLETED");
    let listing = env.run_sh("$titan batches").assert_exit_code(0).stdout_text();
    assert!(listing.lines().nth(1).unwrap().contains("map   COMPLETED     4/4"), "{listing}");
    env.run_sh("$titan status --exit-code map").assert_exit_code(0);

    // `titan clean` deletes the batch, but not in a dry run.
    let clean_report = env.run_sh("$titan clean --json --dry-run").assert_exit_code(0).single_json_object();
    assert_eq!(clean_report["batches"][0]["batch"], batch_id.as_str());
    assert!(latest_batch_dir(&env).exists());
    env.run_sh("$titan clean").assert_exit_code(0);
    assert_eq!(env.run_sh("$titan batches").assert_exit_code(0).stderr, "titan: no batches found\n");
}

#[test]
fn batch_lookup_accepts_id_prefix_and_suggests_similar_names() {
    let env = TestEnv::new();
    env.run_sh("$titan map echo ::: 1").assert_exit_code(0);
    let batch_id = latest_batch_id(&env);
    env.run_sh(&format!("$titan status {}", &batch_id[..3])).assert_exit_code(0);
    env.run_sh("$titan status mapp")
        .assert_exit_code(2)
        .assert_stderr_contains("batch 'mapp' not found\n  hint: did you mean 'map'?");
    env.run_sh("$titan status ''").assert_exit_code(2);
}

#[test]
fn batch_dir_option_overrides_storage_location() {
    let env = TestEnv::new();
    let mut process =
        spawn_titan(&env, &blocking_map_script(&env, "-v --batch-dir mine", /* unblocked_count */ 1, "::: 1 2 3"));
    process.wait_for_stderr("task 1 on localhost: done");
    process.send_signal(Signal::INT);
    let output = process.wait().assert_exit_code(130);
    output.assert_stderr_contains(&format!("titan resume --batch-dir {} ", env.path("mine").display()));
    assert!(!env.batches_dir().exists());
    env.write("go", "");
    env.run_sh("$titan resume --batch-dir mine").assert_exit_code(0);
    assert_eq!(
        env.run_sh("$titan batches --json --batch-dir mine").assert_exit_code(0).single_json_object()["batches"][0]["state"],
        "COMPLETED"
    );
}

/// Kills titan in the middle of a batch. Returns the path and contents of the journal and of the specification, in that
/// order.
fn kill_batch_and_read_state_files(env: &TestEnv) -> Vec<(PathBuf, Vec<u8>)> {
    let process = spawn_titan(env, &blocking_map_script(env, "-k --lease 0", /* unblocked_count */ 3, "::: 1 2 3 4 5"));
    wait_for_printed_tasks(env, 3);
    kill_titan(process);
    wait_until(WAIT_TIMEOUT, "the agents have exited", || env.processes().is_empty());
    env.write("go", "");
    let batch_dir = latest_batch_dir(env);
    ["journal", "specification"]
        .into_iter()
        .map(|name| (batch_dir.join(name), fs::read(batch_dir.join(name)).unwrap()))
        .collect()
}

#[test]
fn truncated_or_corrupt_journal_resumes_correctly_or_is_rejected() {
    let env = TestEnv::new();
    let state_files = kill_batch_and_read_state_files(&env);
    let (journal_path, intact_journal) = &state_files[0];
    // The spool directory holds task results that titan has not delivered yet. A resume consumes them, so save a copy.
    let spool_dir = journal_path.with_file_name("spool");
    let spool_files: Vec<(PathBuf, Vec<u8>)> = fs::read_dir(&spool_dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .map(|path| (path.clone(), fs::read(path).unwrap()))
        .collect();
    let resume_error = format!("cannot resume batch {}: ", latest_batch_id(&env));
    // Restores the batch with `journal` as its journal, resumes it, and returns the exit code.
    let resume_with_journal = |journal: &[u8], case_label: &str| {
        for (path, contents) in state_files.iter().chain(&spool_files) {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, contents).unwrap();
        }
        fs::write(journal_path, journal).unwrap();
        // Without this record, a truncated journal looks like one whose tail was never synced.
        let _ = fs::remove_file(journal_path.with_file_name("journal.length"));
        // Undo the previous resume: remove the file that marks the batch as finished, and the tasks' outputs.
        let _ = fs::remove_file(journal_path.with_file_name("ended"));
        for number in 1..=5 {
            // The previous resume may have been rejected before it wrote the file.
            let _ = fs::remove_file(env.path(&format!("{number}.txt")));
        }
        let output = env.run_sh("$titan resume");
        // Titan must finish the batch, find nothing to resume, or report that it cannot resume the batch.
        match output.exit_code {
            0 => {}
            2 => assert!(output.stderr.contains("no batch to resume"), "{case_label}: {}", output.stderr),
            4 => assert!(output.stderr.contains(&resume_error), "{case_label}: {}", output.stderr),
            code => panic!("{case_label}: exit {code}: {}", output.stderr),
        }
        if output.exit_code == 0 {
            // Tasks 4 and 5 had not completed when titan was killed, so they must have run now.
            assert!(
                (4..=5).all(|number| env.path(&format!("{number}.txt")).exists()),
                "{case_label}: {}",
                output.stderr
            );
        }
        output.exit_code
    };
    let mut exit_code_counts = BTreeMap::new();
    for length in (0..intact_journal.len()).step_by(intact_journal.len() / 12) {
        *exit_code_counts
            .entry(resume_with_journal(&intact_journal[..length], &format!("truncated to {length}")))
            .or_insert(0) += 1;
    }
    for offset in (3..intact_journal.len()).step_by(intact_journal.len() / 12) {
        let mut corrupt_journal = intact_journal.clone();
        corrupt_journal[offset] ^= 1 << (offset % 8);
        *exit_code_counts
            .entry(resume_with_journal(&corrupt_journal, &format!("bit flipped at {offset}")))
            .or_insert(0) += 1;
    }
    // The cases must include both a successful and a rejected resume.
    assert!(exit_code_counts.contains_key(&0) && exit_code_counts.contains_key(&4), "{exit_code_counts:?}");
    // Unlike the tail of a journal, no part of the specification can be discarded, so any corruption is fatal.
    let (specification_path, specification) = &state_files[1];
    let mut corrupt_specification = specification.clone();
    corrupt_specification[40] ^= 1;
    fs::write(specification_path, corrupt_specification).unwrap();
    fs::write(journal_path, intact_journal).unwrap();
    let _ = fs::remove_file(journal_path.with_file_name("ended"));
    env.run_sh("$titan resume").assert_exit_code(4).assert_stderr_contains("specification: the file is corrupt");
}

#[test]
fn unwritable_state_dir_is_reported_with_hint() {
    let env = TestEnv::new();
    // The batch directory cannot be created, because its parent is a regular file.
    env.write("file", "");
    let output = env.run_sh("$titan map --batch-dir file/x echo ::: 1").assert_exit_code(4);
    output.assert_stderr_contains("cannot create the batch directory: ");
    output.assert_stderr_contains("\n  hint: ");
}

#[test]
fn task_logs_survive_kill_and_resume() {
    let env = TestEnv::new();
    let process = spawn_titan(&env, &blocking_map_script(&env, "", /* unblocked_count */ 3, "::: 1 2 3 4 5 6"));
    wait_for_printed_tasks(&env, 3);
    kill_titan(process);
    env.write("go", "");
    spawn_titan(&env, "$titan resume").wait().assert_exit_code(0);
    for task in 1..=6 {
        let output = env.run_sh(&format!("$titan logs {} {task}", latest_batch_id(&env))).assert_exit_code(0);
        assert!(
            output.stdout_text().contains(&task.to_string()),
            "task {task}: {} {}",
            output.stdout_text(),
            output.stderr
        );
    }
    env.wait_for_cleanup();
}

#[test]
fn cancel_stops_local_tasks_after_working_dir_is_deleted() {
    let env = TestEnv::new();
    let work_dir = env.path("gone");
    std::fs::create_dir(&work_dir).unwrap();
    let script = format!("$titan map -j2 -s 'echo {{}} >> {}; sleep 100' ::: 1 2", env.path("begun").display());
    let process = TestProcess::spawn(exec_command(&env, &script).current_dir(&work_dir));
    wait_until(WAIT_TIMEOUT, "both tasks have started", || task_start_counts(&env).len() == 2);
    kill_titan(process);
    std::fs::remove_dir_all(&work_dir).unwrap();
    let output = env.run_sh(&format!("$titan resume {}", latest_batch_id(&env))).assert_exit_code(2);
    output
        .assert_stderr_contains("restore the directory")
        .assert_stderr_contains(&format!("or cancel the batch: titan cancel {}", latest_batch_id(&env)));
    env.run_sh(&format!("$titan cancel {}", latest_batch_id(&env))).assert_exit_code(0);
    env.wait_for_cleanup();
}

/// An unreachable host may come back, and a host whose setup script failed is known to exist. In both cases, a later
/// resume may succeed.
#[test]
fn batch_with_temporarily_unusable_host_is_resumable() {
    let env = TestEnv::new();
    // The first host is unreachable (ssh exits with code 255 in that case). The second is reachable, but its setup
    // script fails.
    for (name, login_script) in [("away", "exit 255"), ("unset", "exec sh")] {
        env.write_cluster(format!("[[host]]\nname = \"{name}\"\ncommand = [\"sh\", \"-c\", \"{login_script}\"]\n"));
        env.run_titan("map --cluster c.toml --setup false echo ::: 1")
            .assert_exit_code(3)
            .assert_stderr_contains("resume with: titan resume ");
        let listing = env.run_titan("batches").assert_exit_code(0).stdout_text();
        assert!(listing.lines().nth(1).is_some_and(|line| line.contains("INTERRUPTED")), "{listing}");
        // `--local` replaces the batch's hosts but not its setup script, which fails again.
        env.run_titan("resume --local").assert_exit_code(3);
    }
}

/// A mistyped host name must not leave a batch that a later `titan resume` would pick up.
#[test]
fn batch_with_unresolvable_host_finishes_as_failed() {
    let env = TestEnv::new();
    // The real ssh would query a name server.
    let mock_ssh =
        "#!/bin/sh\necho 'ssh: Could not resolve hostname nobody.invalid: Name or service not known' >&2\nexit 255\n";
    titan_tests::program::write_executable(&env.path("ssh"), mock_ssh.as_bytes());
    let run_with_mock_ssh = |args: &str| env.run_sh(&format!("PATH=$PWD:$PATH $titan {args}"));
    run_with_mock_ssh("map -k --hosts nobody.invalid echo ::: 1 2").assert_exit_code(3);
    let listing = env.run_titan("batches").assert_exit_code(0).stdout_text();
    assert!(listing.contains("FAILED") && listing.contains("0/2"), "{listing}");
    env.run_titan("resume")
        .assert_exit_code(3)
        .assert_stderr_contains("has finished: FAILED, 0 of 2 tasks COMPLETED (run the remaining tasks with: ");
    let batch_id = listing
        .lines()
        .nth(1)
        .and_then(|line| line.split(' ').next())
        .expect("the listing should contain a batch")
        .to_owned();
    // Retrying reopens the batch. If the host is still unusable, titan suggests resuming or cancelling.
    let output =
        run_with_mock_ssh(&format!("resume {batch_id} --retry-failed --hosts nobody.invalid")).assert_exit_code(3);
    let expected_hint = format!("resume with: titan resume {batch_id}; or cancel with: titan cancel {batch_id}");
    output.assert_stderr_contains(&expected_hint);
    assert_eq!(
        env.run_titan(&format!("resume {batch_id} --retry-failed --local --new-env")).assert_exit_code(0).stdout_text(),
        "1\n2\n"
    );
}

#[test]
fn retry_failed_defaults_to_most_recent_batch() {
    let env = TestEnv::new();
    let other_dir = env.path("elsewhere");
    fs::create_dir(&other_dir).unwrap();
    // Leave an older, interrupted batch in another directory.
    let old_batch_script =
        format!("$titan map -v -s 'test -e {0}/go || sleep 100; echo old' -n0 ::: 1", env.path("").display());
    let mut process = TestProcess::spawn(exec_command(&env, &old_batch_script).current_dir(other_dir));
    process.wait_for_stderr(" started on ");
    process.send_signal(Signal::TERM);
    process.wait().assert_exit_code(143);
    let old_id = latest_batch_id(&env);

    // `--retry-failed` selects the newer batch, which has failed. The interrupted one needs its ID.
    env.run_sh("$titan map -s 'test -e go && echo new' -n0 ::: 1").assert_exit_code(1);
    env.write("go", "");
    let output = env.run_sh("$titan resume --retry-failed").assert_exit_code(0);
    assert_eq!(output.stdout_text(), "new\n");
    let output = env.run_titan("resume").assert_exit_code(0);
    assert_eq!(output.assert_stderr_contains(&old_id).stdout_text(), "");
    assert_eq!(env.run_titan(&format!("resume {old_id}")).assert_exit_code(0).stdout_text(), "old\n");
    env.wait_for_cleanup();
}
