//! Tests of how a resumed batch restores its input values (piped, modified or shuffled) and continues its logs.
//!
//! Blocked tasks wait until the test creates the file `go`. Titan saves a copy of piped values as `input` in the batch
//! directory.

use std::collections::BTreeSet;
use std::fs;
use std::io::{PipeWriter, Write as _, pipe};

use rustix::process::Signal;
use titan_manager::ManagerRecord;
use titan_manager::journal::JournalEntry;
use titan_tests::budget::BudgetPermit;
use titan_tests::test_env::batches::{
    blocking_map_script, count_journal_entries, count_tasks_in_state, exec_command, kill_titan, latest_batch_dir,
    latest_batch_id, read_stdout, spawn_titan, task_start_counts, task_states, wait_for_printed_tasks,
};
use titan_tests::test_env::{ProcessOutput, TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::wait::wait_until;

#[test]
fn resume_runs_values_already_read_from_pipe() {
    let env = TestEnv::new();
    // Tasks 1 and 2 complete, and the others block.
    let map_script = blocking_map_script(&env, "", 2, "");
    let script = format!("sh -c \"seq 6 | {}\"", map_script.replace('"', "\\\"").replace("$titan", "\\$titan"));
    let pipeline = TestProcess::spawn(&mut exec_command(&env, &script));
    wait_until(WAIT_TIMEOUT, "four tasks have started", || task_start_counts(&env).len() == 4);
    wait_until(WAIT_TIMEOUT, "all values are read and stored", || {
        task_states(&env).len() == 6 && latest_batch_dir(&env).join("input").exists()
    });
    // The child process is the shell that runs the pipeline, so read titan's own PID from the batch's lock file.
    let lock_contents = fs::read_to_string(latest_batch_dir(&env).join("lock")).unwrap();
    let pid = lock_contents.split_whitespace().next().unwrap().parse().unwrap();
    titan_tests::test_env::process::send_signal(pid, Signal::KILL);
    pipeline.wait();
    env.write("go", "");
    spawn_titan(&env, "$titan resume").wait().assert_exit_code(0);
    assert_eq!(count_tasks_in_state(&env, "COMPLETED"), 6);
    env.wait_for_cleanup();
}

#[test]
fn values_file_is_read_on_demand() {
    // The limit on unfinished tasks, plus the value that waits for one of them to finish.
    const READ_AHEAD_COUNT: usize = 10_001;
    let env = TestEnv::new();
    env.write("values", (1..=20_000).map(|number| format!("{number}\n")).collect::<String>());
    let titan = spawn_titan(&env, &blocking_map_script(&env, "--lease 0", /* unblocked_count */ 0, "-a values"));
    let read_count = || count_journal_entries(&env, |entry| matches!(entry, JournalEntry::ValuesRead { .. }));
    wait_until(WAIT_TIMEOUT, "two tasks have started", || task_start_counts(&env).len() == 2);
    wait_until(WAIT_TIMEOUT, "titan has read ahead", || read_count() >= READ_AHEAD_COUNT);
    kill_titan(titan);
    assert_eq!(read_count(), READ_AHEAD_COUNT);
}

#[test]
fn resume_reports_changed_values_file() {
    let env = TestEnv::new();
    // A resume reads the file again only if titan has not reached its end. An oversized value stops titan at line 301.
    let values: String = (1..=300).map(|number| format!("{number}\n")).collect();
    env.write("values", format!("{values}{}\n", "x".repeat(200_000)));
    // Tasks 1 and 2 complete, and the others block.
    let mut titan = spawn_titan(&env, &blocking_map_script(&env, "--no-output", 2, "-a values"));
    titan.wait_for_stderr("values, line 301: ");
    wait_until(WAIT_TIMEOUT, "four tasks have started", || task_start_counts(&env).len() == 4);
    kill_titan(titan);
    // Change a value that titan has already read.
    env.write("values", values.replacen("\n7\n", "\n7000000\n", 1));
    env.write("go", "");
    spawn_titan(&env, "$titan resume --quiet")
        .wait()
        .assert_exit_code(2)
        .assert_stderr_contains("the input has changed: value 7 is now '7000000'");
    // The values that titan read before the change still run.
    assert_eq!(count_tasks_in_state(&env, "COMPLETED"), 300);
    assert_eq!(env.read_text("7.txt"), "7\n");
    env.wait_for_cleanup();
}

#[test]
fn resume_preserves_shuffled_order() {
    let env = TestEnv::new();
    let work_dir = env.path("").display().to_string();
    let script =
        format!("echo {{}}; test {{#}} -lt 5 || while ! test -e {work_dir}/go; do sleep 0.02; done; echo > {{}}");
    let values: Vec<String> = (1..=12).map(|number| number.to_string()).collect();
    let titan = spawn_titan(&env, &format!("$titan map -k -j2 --shuf -o {{}} -s '{script}' ::: {}", values.join(" ")));
    wait_for_printed_tasks(&env, 4);
    kill_titan(titan);
    env.write("go", "");
    spawn_titan(&env, "$titan resume").wait().assert_exit_code(0);
    // If the resumed batch shuffled the values differently, some would run twice and others not at all.
    let mut numbers: Vec<u32> = read_stdout(&env).lines().map(|line| line.parse().unwrap()).collect();
    numbers.sort_unstable();
    assert_eq!(numbers, (1..=12).collect::<Vec<_>>());
    env.wait_for_cleanup();
}

#[test]
fn resume_continues_results_and_joblog_without_duplicates() {
    let env = TestEnv::new();
    // Tasks 1 to 3 complete, and the others block.
    let titan = spawn_titan(&env, &blocking_map_script(&env, "--results res --joblog log", 3, "::: 1 2 3 4 5 6"));
    wait_for_printed_tasks(&env, 3);
    kill_titan(titan);
    // Simulate a kill in the middle of writing the results of task 4.
    env.write("res/4/stdout", "half");
    let table = env.read_text("res/results.csv");
    env.write("res/results.csv", format!("{table}4,COMPL"));
    env.write("go", "");
    spawn_titan(&env, "$titan resume").wait().assert_exit_code(0);
    let table = env.read_text("res/results.csv");
    let mut task_numbers: Vec<&str> = table.lines().skip(1).map(|row| row.split(',').next().unwrap()).collect();
    task_numbers.sort_unstable();
    assert_eq!(task_numbers, ["1", "2", "3", "4", "5", "6"]);
    for number in 1..=6 {
        assert_eq!(env.read(&format!("res/{number}/stdout")), format!("out {number}\n").as_bytes());
    }
    // The job log has a header and one line per task.
    assert_eq!(env.read_text("log").lines().count(), 7);
    env.wait_for_cleanup();
}

#[test]
fn resume_restores_env_variables_and_stdin() {
    let env = TestEnv::new();
    env.write("text", "given\n");
    let work_dir = env.path("").display().to_string();
    // Each task prints its stdin, then a line that starts with `$WORD`. Task 2 blocks before it prints anything.
    let script = format!(
        "test {{}} = 1 || while ! test -e {work_dir}/go; do sleep 0.02; done; cat; echo $WORD $(basename $(dirname {work_dir})); echo > {{}}.o"
    );
    let map_script = format!(
        "sh -c \"WORD=first exec \\$titan map -k -j2 --env WORD --stdin - -o '{{}}.o' -s '{}' ::: 1 2 < text\"",
        script.replace('$', "\\$")
    );
    let titan = spawn_titan(&env, &map_script);
    wait_for_printed_tasks(&env, 1);
    kill_titan(titan);
    // The resumed titan has neither the original stdin nor `$WORD`, so it must use the copies in the batch.
    fs::remove_file(env.path("text")).unwrap();
    env.write("go", "");
    spawn_titan(&env, "$titan resume").wait().assert_exit_code(0);
    let lines: Vec<String> = read_stdout(&env).lines().map(str::to_owned).collect();
    assert_eq!((&lines[0], &lines[2]), (&"given".to_owned(), &"given".to_owned()));
    assert!(lines[1].starts_with("first ") && lines[1] == lines[3], "{lines:?}");
    env.wait_for_cleanup();
}

#[test]
fn resume_restores_combined_or_shuffled_pipe_values() {
    for (sources, expected_tasks) in
        [(":::: /dev/fd/7 ::: x y", "1 x, 1 y, 2 x, 2 y"), ("--shuf :::: /dev/fd/7", "1, 2")]
    {
        let env = TestEnv::new();
        let (reader, mut writer) = pipe().unwrap();
        writer.write_all(b"1\n2\n").unwrap();
        drop(writer);
        // The values come from a pipe on file descriptor 7, which the resumed titan does not have.
        let script =
            format!("$titan map -j1 -s 'echo {{}} >> all; while ! test -e go; do sleep 0.02; done' {sources} 7<&0");
        let titan = TestProcess::spawn(exec_command(&env, &script).stdin(reader));
        wait_until(WAIT_TIMEOUT, "the first task has started", || env.path("all").exists());
        kill_titan(titan);
        env.write("go", "");
        env.run_sh("$titan resume").assert_exit_code(0);
        let task_log = fs::read_to_string(env.path("all")).unwrap();
        let executed_tasks: BTreeSet<&str> = task_log.lines().collect();
        assert_eq!(executed_tasks.into_iter().collect::<Vec<_>>().join(", "), expected_tasks);
        env.wait_for_cleanup();
    }
}

/// Spawns titan with a pipe as stdin, and returns the process and the write end of the pipe.
fn spawn_with_stdin_pipe(env: &TestEnv, script: &str) -> (TestProcess, PipeWriter) {
    let (reader, writer) = pipe().unwrap();
    (TestProcess::spawn(exec_command(env, script).stdin(reader)), writer)
}

/// Resumes the latest batch with additional values on stdin.
fn resume_with_values(env: &TestEnv, values: &str) -> ProcessOutput {
    env.write("more", values);
    TestProcess::spawn(exec_command(env, "$titan resume -a -").stdin(fs::File::open(env.path("more")).unwrap())).wait()
}

fn latest_batch_state(env: &TestEnv) -> String {
    let listing = env.run_sh("$titan batches --json").assert_exit_code(0).single_json_object();
    listing["batches"][0]["state"].as_str().unwrap().to_owned()
}

#[test]
fn resume_accepts_remaining_values_of_unfinished_pipe() {
    let env = TestEnv::new();
    let (mut titan, mut writer) = spawn_with_stdin_pipe(&env, "$titan map -v -s 'echo {} >> begun'");
    // The last line is incomplete. The full value would be "half".
    writer.write_all(b"a\nb\nhal").unwrap();
    titan.wait_for_stderr_count(2, " on localhost: done");
    titan.send_signal(Signal::TERM);
    let output = titan.wait().assert_exit_code(143);
    output.assert_interrupted("2 of ?");
    let hint = format!(
        "Titan read 2 lines, ending with 'b'; to run the remaining values: tail -n +3 LIST | titan resume {}",
        latest_batch_id(&env)
    );
    output.assert_stderr_contains(&hint);
    // Without the remaining values, any number of resumes leaves the batch interrupted.
    for _ in 0..2 {
        env.run_sh("$titan resume").assert_exit_code(2).assert_stderr_contains("tail -n +3 LIST | titan resume ");
        assert_eq!(latest_batch_state(&env), "INTERRUPTED");
    }
    resume_with_values(&env, "half\nc\n").assert_exit_code(0);
    assert_eq!(latest_batch_state(&env), "COMPLETED");
    assert_eq!(
        task_start_counts(&env).into_iter().collect::<Vec<_>>(),
        ["a", "b", "c", "half"].map(|name| (name.to_owned(), 1))
    );
    resume_with_values(&env, "d\n").assert_exit_code(0);
    assert_eq!(task_start_counts(&env).len(), 4, "a finished batch accepts no more values");
    env.wait_for_cleanup();
}

#[test]
fn partial_line_is_discarded_when_pipe_closes_on_interrupt() {
    let env = TestEnv::new();
    let (mut titan, mut writer) = spawn_with_stdin_pipe(&env, "$titan map -j2 -s 'echo {} >> begun; sleep 100'");
    writer.write_all(b"1\n2\n3").unwrap();
    wait_until(WAIT_TIMEOUT, "both tasks have started", || task_start_counts(&env).len() == 2);
    titan.send_signal(Signal::INT);
    // In a shell pipeline, the same Ctrl-C also kills the program that writes to the pipe.
    drop(writer);
    titan.wait().assert_exit_code(130).assert_stderr_contains("Titan read 2 lines, ending with '2'");
    assert_eq!(task_states(&env).len(), 2, "a partial line must not become a task");
    env.wait_for_cleanup();
}

/// Makes SIGUSR2 create the file `stalled` and stall the main thread for two seconds, like a slow disk. The parent of a
/// `vfork` handles no signal until its child exits.
const STALL_SOURCE: &str = r#"
#include <fcntl.h>
#include <signal.h>
#include <unistd.h>
static void stall(int signal) {
    if (vfork() == 0) {
        creat("stalled", 0600);
        sleep(2);
        _exit(0);
    }
}
__attribute__((constructor)) static void install(void) { signal(SIGUSR2, stall); }
"#;

#[test]
fn interrupted_pipe_is_incomplete_even_if_the_signal_is_handled_late() {
    let env = TestEnv::new();
    let library = env.build_preload_library(STALL_SOURCE);
    let script = format!("env LD_PRELOAD={} $titan map -j2 -s 'echo {{}} >> begun; sleep 100'", library.display());
    let (mut titan, mut writer) = spawn_with_stdin_pipe(&env, &script);
    writer.write_all(b"1\n2\n3").unwrap();
    wait_until(WAIT_TIMEOUT, "both tasks have started", || task_start_counts(&env).len() == 2);
    titan.send_signal(Signal::USR2);
    wait_until(WAIT_TIMEOUT, "titan has stalled", || env.path("stalled").exists());
    titan.send_signal(Signal::INT);
    drop(writer);
    titan.wait().assert_exit_code(130).assert_stderr_contains("Titan read 2 lines, ending with '2'");
    assert_eq!(task_states(&env).len(), 2, "a partial line must not become a task");
    env.wait_for_cleanup();
}

#[test]
fn end_of_pipe_after_signal_does_not_finish_batch() {
    let env = TestEnv::new();
    let library = env.build_preload_library(STALL_SOURCE);
    let script = format!("env LD_PRELOAD={} $titan map -v true", library.display());
    let (mut titan, mut writer) = spawn_with_stdin_pipe(&env, &script);
    writer.write_all(b"1\n").unwrap();
    titan.wait_for_stderr(" on localhost: done");
    titan.send_signal(Signal::USR2);
    wait_until(WAIT_TIMEOUT, "titan has stalled", || env.path("stalled").exists());
    titan.send_signal(Signal::INT);
    drop(writer);
    let output = titan.wait().assert_exit_code(130);
    output.assert_stderr_contains("stopping; press Ctrl-C again");
    output.assert_stderr_contains("Titan read 1 line, ending with '1'");
    let is_closure =
        |entry: &JournalEntry| matches!(entry, JournalEntry::Manager { record: ManagerRecord::JobClosed { .. }, .. });
    assert_eq!(count_journal_entries(&env, is_closure), 0, "the batch must still expect values");
    env.wait_for_cleanup();
}

#[test]
fn detached_start_is_interrupted_while_it_reads_a_pipe() {
    let _permit = BudgetPermit::acquire(1);
    for is_writer_killed in [true, false] {
        let env = TestEnv::new();
        env.write_cluster("[[host]]\ncommand = ['sh']\n");
        let (mut titan, mut writer) = spawn_with_stdin_pipe(&env, "$titan map --detach --cluster c.toml -k echo");
        writer.write_all(b"1\nhal").unwrap();
        wait_until(WAIT_TIMEOUT, "titan is reading the pipe", || {
            env.run_titan("logs").stdout_text().contains("STARTED")
                && fs::read(latest_batch_dir(&env).join("input.part")).unwrap() == b"1\nhal"
        });
        titan.send_signal(Signal::INT);
        if is_writer_killed {
            drop(writer);
        }
        let output = titan.wait().assert_exit_code(130);
        output.assert_stderr_contains("Titan read 1 line, ending with '1'").assert_stderr_contains(" --detach ");
        env.run_sh("echo half | $titan resume --detach -a -").assert_exit_code(0);
        assert_eq!(env.run_sh("$titan attach").assert_exit_code(0).stdout_text(), "1\nhalf\n");
        env.wait_for_cleanup();
    }
}

#[test]
fn piped_input_survives_kill() {
    let env = TestEnv::new();
    // All tasks block.
    let (titan, mut writer) = spawn_with_stdin_pipe(&env, &blocking_map_script(&env, "--colsep , --header :", 0, ""));
    // The input exceeds both the pipe buffer and the number of tasks that titan creates in advance.
    let values: String = (1..=30_000).map(|number| format!("{number}\n")).collect();
    writer.write_all(format!("x\n{values}").as_bytes()).unwrap();
    drop(writer);
    wait_until(WAIT_TIMEOUT, "the complete input is stored", || latest_batch_dir(&env).join("input").exists());
    kill_titan(titan);
    assert_eq!(fs::read(latest_batch_dir(&env).join("input")).unwrap(), format!("x\n{values}").into_bytes());
    // Cancelling the batch deletes the stored input.
    env.run_sh(&format!("$titan cancel {}", latest_batch_id(&env))).assert_exit_code(0);
    assert!(!latest_batch_dir(&env).join("input").exists());
    env.wait_for_cleanup();
}

#[test]
fn invalid_value_keeps_batch_interrupted_until_fixed() {
    let env = TestEnv::new();
    // Titan validates only the first values before it starts a batch. The invalid value comes later, so the batch does
    // start.
    let valid_values: String = (1..=300).map(|number| format!("{number}\n")).collect();
    let oversized_value = "x".repeat(200_000);
    env.write("list", format!("{valid_values}{oversized_value}\nb\n"));
    for command in ["$titan map -q -s 'echo {} >> begun' :::: list", "$titan resume", "$titan resume"] {
        let output = env.run_sh(command).assert_exit_code(2);
        output.assert_stderr_contains("list, line 301: the value exceeds the maximum argument length of ");
        output.assert_stderr_contains("fix the problem, then run: titan resume ");
        assert_eq!(latest_batch_state(&env), "INTERRUPTED");
    }
    // If the values that already ran are removed from the list, titan cannot determine which values remain.
    env.write("list", "b\nc\n");
    env.run_sh("$titan resume").assert_exit_code(2).assert_stderr_contains("the input has changed: value 1 is now 'b'");
    // Removing only the invalid value lets the batch finish.
    env.write("list", format!("{valid_values}b\n"));
    env.run_sh("$titan resume").assert_exit_code(0);
    let start_counts = task_start_counts(&env);
    assert!(start_counts.len() == 301 && start_counts.values().all(|count| *count == 1), "{start_counts:?}");
    assert_eq!(latest_batch_state(&env), "COMPLETED");
    env.wait_for_cleanup();
}

#[test]
fn cancel_with_open_pipe_does_not_complete_batch() {
    let env = TestEnv::new();
    let (reader, mut writer) = pipe().unwrap();
    let mut titan = TestProcess::spawn(exec_command(&env, "$titan map -v echo").stdin(reader));
    writer.write_all(b"a\n").unwrap();
    titan.wait_for_stderr("task 1 on localhost: done");
    env.run_titan("cancel map").assert_exit_code(0).assert_stderr_contains("CANCELLED, 1 of 1 task COMPLETED");
    titan.wait().assert_exit_code(1);
}
