//! Tests that output is printed exactly once across interruptions, and that a slow reader applies backpressure to the
//! batch.
//!
//! [`spawn_titan`] appends the stdout of each process to the file `stdout`, which [`read_stdout`] reads. Commands such
//! as `titan cancel map` refer to a batch by its name.

use std::fs;
use std::io::{self, PipeReader, Read};

use rustix::process::Signal;
use serde_json::Value;
use titan_prerequisites::sample;
use titan_tests::budget::BudgetPermit;
use titan_tests::test_env::batches::{
    exec_command, latest_batch_dir, latest_batch_id, read_stdout, spawn_titan, task_start_counts,
};
use titan_tests::test_env::shell_hosts::{
    THREE_HOSTS, blocking_task_script, kill_leader, unblock_matching_tasks, wait_for_status, wait_for_task_counts,
    write_shell_cluster,
};
use titan_tests::test_env::{TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::wait_until;

/// Part of the warning that a resume prints if the previous process was killed, and may not have recorded its last
/// write.
const REPEAT_WARNING: &str = "may be repeated";

/// Number of bytes that [`StalledTitan::spawn`] reads before it stops reading.
const INITIAL_READ_BYTES: usize = 5_001;

/// A titan process whose stdout is a pipe that the test has stopped reading after the first few kilobytes.
struct StalledTitan {
    process: TestProcess,
    reader: PipeReader,
    /// The bytes read from the pipe so far.
    stdout: Vec<u8>,
}

impl StalledTitan {
    /// Runs the shell command `command`, and returns once titan has printed [`INITIAL_READ_BYTES`] bytes.
    fn spawn(env: &TestEnv, command: &str) -> Self {
        let (mut reader, writer) = io::pipe().unwrap();
        let process = TestProcess::spawn_with_stdout(&mut exec_command(env, command), writer);
        let mut stdout = vec![0; INITIAL_READ_BYTES];
        reader.read_exact(&mut stdout).unwrap_or_else(|_| panic!("{command}: {}", process.stderr()));
        Self { process, reader, stdout }
    }

    /// Stops titan with `signal`, and returns everything that it printed.
    fn stop_with_signal(mut self, signal: Signal) -> String {
        self.process.send_signal(signal);
        self.read_after_exit(128 + signal.as_raw())
    }

    /// Waits for titan to exit with `exit_code` without reading the pipe, then returns everything that it printed.
    fn read_after_exit(mut self, exit_code: i32) -> String {
        self.process.wait().assert_exit_code(exit_code);
        self.reader.read_to_end(&mut self.stdout).unwrap();
        String::from_utf8(self.stdout).unwrap()
    }

    /// Reads the pipe until titan exits, asserts that it succeeded, and returns the total number of bytes printed.
    fn read_until_success(mut self) -> u64 {
        let remaining_bytes = io::copy(&mut self.reader, &mut io::sink()).unwrap();
        self.process.wait().assert_exit_code(0);
        remaining_bytes + self.stdout.len() as u64
    }
}

/// Returns the output of `seq COUNT`.
fn seq_output(count: u32) -> String {
    (1..=count).map(|number| format!("{number}\n")).collect()
}

/// Like `assert_eq!`, but reports lengths instead of printing the large strings.
#[track_caller]
fn assert_large_text_eq(actual: &str, expected: &str) {
    let common_prefix_len = actual.bytes().zip(expected.bytes()).take_while(|(a, b)| a == b).count();
    assert!(
        actual == expected,
        "{} bytes instead of {}, first difference at byte {common_prefix_len}",
        actual.len(),
        expected.len()
    );
}

#[test]
fn resume_continues_output_after_last_printed_byte() {
    let cases = [("--pipepart -a big --block 300k cat", 0), ("--tag -s 'cat big; exit {}' ::: 3 0", 1)];
    for (args, exit_code) in cases {
        let env = TestEnv::new();
        env.write("big", seq_output(100_000));
        let command = format!("$titan map -j2 -k --kill-after 1s {args}");
        let expected = env.run_sh(&command).assert_exit_code(exit_code).stdout_text();
        // Interrupt both the batch and its first resume in the middle of printing.
        let first_part = StalledTitan::spawn(&env, &command).stop_with_signal(Signal::TERM);
        let second_part = StalledTitan::spawn(&env, "$titan resume").stop_with_signal(Signal::INT);
        let final_output = env.run_titan("resume").assert_exit_code(exit_code);
        assert_large_text_eq(
            &(first_part + &second_part + &final_output.assert_stderr_excludes(REPEAT_WARNING).stdout_text()),
            &expected,
        );
        env.wait_for_cleanup();
    }
}

#[test]
fn resume_completes_partial_json_line_and_logs_task_once() {
    let env = TestEnv::new();
    let script = format!("{}; seq 50000", blocking_task_script(&env, /* unblocked */ 0));
    // Task 2 finishes first. Its JSON line is larger than the pipe's buffer, so the signal arrives in the middle of it.
    unblock_matching_tasks(&env, "2");
    let stalled_titan =
        StalledTitan::spawn(&env, &format!("$titan map -j2 --json --joblog log --results r -s '{script}' ::: 1 2"));
    env.unblock_tasks();
    wait_for_task_counts(&env, /* completed */ 2, /* running */ 0);
    let output =
        stalled_titan.stop_with_signal(Signal::TERM) + &env.run_titan("resume").assert_exit_code(0).stdout_text();
    let objects = output.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    assert_eq!(objects.filter_map(|object| object["seq"].as_u64()).collect::<Vec<_>>(), [2, 1]);
    // Each file has a header and one row per task.
    assert_eq!(["log", "r/results.csv"].map(|name| env.read_text(name).lines().count()), [3, 3]);
}

#[test]
fn cancelled_task_prints_one_json_line() {
    let env = TestEnv::new();
    let mut process = spawn_titan(
        &env,
        &format!("$titan map -j1 --json -s '{}' ::: 1 2", blocking_task_script(&env, /* unblocked */ 0)),
    );
    wait_for_task_counts(&env, /* completed */ 0, /* running */ 1);
    // Cancel the pending task 2, then interrupt the batch. The resume must not report the cancellation a second time.
    env.run_titan(&format!("cancel {} 2", latest_batch_id(&env))).assert_exit_code(0);
    process.send_signal(Signal::TERM);
    process.wait().assert_exit_code(143);
    env.unblock_tasks();
    spawn_titan(&env, "$titan resume").wait().assert_exit_code(1);
    assert_eq!(read_stdout(&env).matches("\"seq\":2").count(), 1, "{}", read_stdout(&env));
}

#[test]
fn ordered_output_does_not_skip_interrupted_task() {
    let env = TestEnv::new();
    // Tasks 1 and 3 complete, and task 2 is interrupted. The output of task 3 must be held back until the resume.
    unblock_matching_tasks(&env, "3");
    let mut process = spawn_titan(
        &env,
        &format!("$titan map -j3 -k -s '{}' ::: 1 2 3", blocking_task_script(&env, /* unblocked */ 1)),
    );
    wait_for_task_counts(&env, /* completed */ 2, /* running */ 1);
    process.send_signal(Signal::INT);
    process.wait().assert_exit_code(130);
    env.unblock_tasks();
    assert_eq!([read_stdout(&env), env.run_titan("resume").assert_exit_code(0).stdout_text()], ["1\n", "2\n3\n"]);
    assert_eq!(task_start_counts(&env)["3"], 1);
}

#[test]
fn resume_after_sigkill_warns_and_repeats_at_most_one_write() {
    let env = TestEnv::new();
    let expected = seq_output(200_000);
    let mut stalled_titan = StalledTitan::spawn(&env, "$titan map seq ::: 200000");
    // Let titan print part of its output, so that repeating all of it would exceed the bound below.
    (&stalled_titan.reader).take(500_000).read_to_end(&mut stalled_titan.stdout).unwrap();
    let before_kill = stalled_titan.stop_with_signal(Signal::KILL);
    let after_resume = env.run_titan("resume").assert_exit_code(0).assert_stderr_contains(REPEAT_WARNING).stdout_text();
    assert!(expected.starts_with(&before_kill) && expected.ends_with(&after_resume));
    // One write is at most 64 KiB.
    assert!((expected.len()..=expected.len() + (64 << 10)).contains(&(before_kill.len() + after_resume.len())));
}

#[test]
fn output_continues_across_detach_and_interrupted_attach() {
    let _permit = BudgetPermit::acquire(1);
    let env = TestEnv::new();
    write_shell_cluster(&env, &["alpha"], /* slots */ 2);
    let script = format!("seq 90000; {}", blocking_task_script(&env, /* unblocked */ 1));
    let stalled_titan = StalledTitan::spawn(&env, &format!("$titan map -k --cluster c.toml -s '{script}' ::: 1 2"));
    env.run_titan("detach").assert_exit_code(0);
    let before_detach = stalled_titan.read_after_exit(/* exit code */ 1);
    let first_attach_stdout = StalledTitan::spawn(&env, "$titan attach").stop_with_signal(Signal::INT);
    env.unblock_tasks();
    let attach_stdout = first_attach_stdout
        + &env
            .run_titan("attach")
            .assert_exit_code(0)
            .assert_stderr_contains("continuing after")
            .assert_stderr_excludes(REPEAT_WARNING)
            .stdout_text();
    assert_large_text_eq(&(before_detach + &attach_stdout), &format!("{0}1\n{0}2\n", seq_output(90_000)));
    // Once the output has been printed in full, a further `titan attach` starts from the beginning.
    assert_large_text_eq(&env.run_titan("attach").assert_exit_code(0).stdout_text(), &attach_stdout);
    env.wait_for_cleanup();
}

#[test]
fn attach_reprints_output_if_file_was_truncated() {
    let env = TestEnv::new();
    env.run_sh(&format!("$titan map --detach -k -s '{}' ::: 1 2", blocking_task_script(&env, /* unblocked */ 1)))
        .assert_exit_code(0);
    let mut attach = spawn_titan(&env, "$titan attach");
    wait_until(WAIT_TIMEOUT, "a result is printed", || read_stdout(&env) == "1\n");
    attach.send_signal(Signal::INT);
    attach.wait().assert_exit_code(130);
    env.unblock_tasks();
    // `>` truncates the file that the first `titan attach` wrote to, so the first result must be printed again.
    env.run_sh("$titan attach > stdout").assert_exit_code(0);
    assert_eq!(read_stdout(&env), "1\n2\n");
}

#[test]
fn line_buffered_output_prints_once_across_detach_and_failover() {
    let _permit = BudgetPermit::acquire(3);
    let env = TestEnv::new();
    write_shell_cluster(&env, &THREE_HOSTS, /* slots */ 1);
    let script = format!("seq 50000; {}; echo 50001", env.blocking_script());
    let stalled_titan =
        StalledTitan::spawn(&env, &format!("$titan map --line-buffer --cluster c.toml -n0 -s '{script}' ::: 1"));
    env.run_titan("detach").assert_exit_code(0);
    let before_detach = stalled_titan.read_after_exit(/* exit code */ 1);
    let attach = spawn_titan(&env, "$titan attach");
    wait_until(WAIT_TIMEOUT, "the lines so far are printed", || read_stdout(&env).ends_with("\n50000\n"));
    kill_leader(&env);
    wait_for_task_counts(&env, /* completed */ 0, /* running */ 1);
    env.unblock_tasks();
    attach.wait().assert_exit_code(0);
    assert_large_text_eq(&(before_detach + &read_stdout(&env)), &seq_output(50_001));
    env.wait_for_cleanup();
}

#[test]
fn slow_reader_stops_new_tasks_from_starting() {
    let commands = [
        "map -j2 -n0 cat block ::: $(seq 60)",
        "map -j2 -n0 --line-buffer cat block ::: $(seq 60)",
        "map -j2 -k --pipe -N1 cat block < lines",
        "map -j2 --pipepart -a lines -N1 cat block",
        "batch -j2 b.toml",
    ];
    for command in sample(commands.len(), commands) {
        let env = TestEnv::new();
        // Each command runs 60 tasks, each of which prints this 2 MiB file: 120 MiB in total.
        env.write("block", format!("{:1023}\n", "").repeat(2 << 10));
        env.write("lines", seq_output(60));
        env.write("b.toml", "[[job]]\nname = 'a'\nshell = 'cat block; : {n}'\narray = { n = { range = [1, 60] } }\n");
        let stalled_titan = StalledTitan::spawn(&env, &format!("$titan {command}"));
        // With `--line-buffer`, backpressure also throttles the running attempts, so do not wait for them to finish.
        let is_idle = |status: &Value| status["tasks"]["running"] == 0 || command.contains("--line-buffer");
        wait_for_status(&env, command, |status| {
            status.to_string().contains("waiting for the reader") && is_idle(status)
        });
        assert_eq!(stalled_titan.read_until_success(), 120 << 20, "{command}");
    }
}

#[test]
fn results_waiting_for_journal_sync_count_toward_backpressure() {
    let env = TestEnv::new();
    // The injected fault blocks the journal thread whenever this file is missing.
    let journal_gate_file = env.write("syncs", "");
    env.write("block", vec![b'x'; 2 << 20]);
    let script = format!("{} >/dev/null; cat block", blocking_task_script(&env, /* unblocked */ 0));
    let mut command = exec_command(&env, &format!("$titan map -j2 -s '{script}' ::: $(seq 60) >/dev/null"));
    let process = TestProcess::spawn(
        command.env("TITAN_TEST_FAULTS", format!("block-thread:journal:{}", journal_gate_file.display())),
    );
    wait_until(WAIT_TIMEOUT, "two tasks have started", || task_start_counts(&env).len() == 2);
    // Block the journal, so that results accumulate although stdout (`/dev/null`) is never slow.
    fs::remove_file(journal_gate_file).unwrap();
    env.unblock_tasks();
    wait_for_status(&env, "no more tasks start", |status| {
        assert!(task_start_counts(&env).len() < 60, "all tasks have started");
        status.to_string().contains("waiting for the reader") && status["tasks"]["running"] == 0
    });
    // Unblock the journal.
    env.write("syncs", "");
    process.wait().assert_exit_code(0);
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn slow_reader_throttles_download_of_line_buffered_output() {
    let env = TestEnv::new();
    let stalled_titan =
        StalledTitan::spawn(&env, "$titan map --line-buffer -s 'yes | head -c {}; touch written' ::: 300M");
    wait_until(WAIT_TIMEOUT, "the agent has buffered the output", || env.path("written").exists());
    // The `spool` directory holds the output that titan has downloaded from the agent. It must not hold all 300 MiB.
    let spool_files = fs::read_dir(latest_batch_dir(&env).join("spool")).unwrap();
    let spool_bytes: u64 = spool_files.map(|file| file.unwrap().metadata().unwrap().len()).sum();
    assert!(spool_bytes < 200 << 20, "{spool_bytes}");
    assert_eq!(stalled_titan.read_until_success(), 300 << 20);
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn ordered_output_awaiting_retry_does_not_fill_state_disk() {
    let env = TestEnv::new();
    // The 30 tasks print 240 MiB in total, but the state directory is on a 150 MiB disk. The first attempt of task 1
    // waits until backpressure has paused the later tasks, and then fails. Its retry must still be allowed to start.
    let first_task_script = "until $titan status | grep -q \"waiting for an earlier task\"; do sleep 0.1; done; exit 1";
    let script = format!(
        "export XDG_STATE_HOME=$PWD/small; $titan map -j2 -k --retries 1 \
         -s 'if test {{}} = 1 && mkdir once; then {first_task_script}; fi; head -c 8M /dev/zero' ::: $(seq 30) | wc -c"
    );
    let Some(output) = env.run_sh_with_small_disk("small", 150 << 20, &script) else { return };
    assert_eq!(output.stdout_text().trim(), (240 << 20).to_string(), "{}", output.stderr);
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn slow_reader_pauses_attach_download() {
    let _permit = BudgetPermit::acquire(1);
    let env = TestEnv::new();
    write_shell_cluster(&env, &["alpha"], /* slots */ 2);
    env.run_sh("$titan map --detach --cluster c.toml -n0 head -c 4M /dev/zero ::: $(seq 12)").assert_exit_code(0);
    let stalled_titan = StalledTitan::spawn(&env, "$titan attach");
    // The 12 tasks print 48 MiB in total. Titan downloads their output into the file `printed`, but stays at most 16
    // MiB ahead of the reader, even after all tasks have completed.
    let downloaded_mib = || fs::metadata(latest_batch_dir(&env).join("printed")).unwrap().len() >> 20;
    wait_until(WAIT_TIMEOUT, "the download has reached its limit", || downloaded_mib() >= 16);
    wait_for_task_counts(&env, /* completed */ 12, /* running */ 0);
    assert_eq!(downloaded_mib(), 16);
    assert_eq!(stalled_titan.read_until_success(), 48 << 20);
    env.wait_for_cleanup();
}

#[test]
fn image_on_stdout_continues_after_interrupted_attach() {
    let _permit = BudgetPermit::acquire(1);
    let env = TestEnv::new();
    write_shell_cluster(&env, &["alpha"], /* slots */ 1);
    let render_args = "run mandelbrot --size 2048x2048 --tiles 1x8 -o -";
    // Block the last of the eight tiles, so that only part of the image can be printed.
    env.run_titan_with_faults(&env.blocking_fault("7"), &format!("{render_args} --detach --cluster c.toml"))
        .assert_exit_code(0);
    let mut attach = spawn_titan(&env, "$titan attach");
    wait_until(WAIT_TIMEOUT, "part of the image is printed", || !env.read("stdout").is_empty());
    attach.send_signal(Signal::INT);
    attach.wait().assert_exit_code(130);
    env.unblock_tasks();
    spawn_titan(&env, "$titan attach").wait().assert_exit_code(0);
    assert!(env.read("stdout") == env.run_titan(render_args).assert_exit_code(0).stdout);
    env.wait_for_cleanup();
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn resumed_image_continues_in_same_file_but_restarts_in_other_destinations() {
    let render_args = "run mandelbrot --size 2048x2048 --tiles 1x8 -o -";
    let image = TestEnv::new().run_titan(render_args).assert_exit_code(0).stdout;
    // The interrupted render appends part of the image to `out`. In each case, the destination must end up with its
    // previous text, followed by exactly one complete image.
    for (resume_script, output_file, expected_prefix) in [
        ("$titan resume >>out", "out", "first"),
        ("printf another >out; $titan resume >>out", "out", "another"),
        ("$titan resume >>other", "other", "second"),
        ("$titan resume | cat >other", "other", ""),
        ("$titan detach mandelbrot && $titan attach >>out", "out", "first"),
    ] {
        let _permit = BudgetPermit::acquire(1);
        let env = TestEnv::new();
        write_shell_cluster(&env, &["alpha"], /* slots */ 1);
        env.write("out", "first");
        env.write("other", "second");
        let mut command = exec_command(&env, &format!("$titan {render_args} --cluster c.toml >>out"));
        // Block the last of the eight tiles, so that only part of the image can be printed.
        let mut process = TestProcess::spawn(command.env("TITAN_TEST_FAULTS", env.blocking_fault("7")));
        wait_until(WAIT_TIMEOUT, "part of the image is printed", || env.read("out") != b"first");
        process.send_signal(Signal::INT);
        process.wait().assert_exit_code(130);
        env.unblock_tasks();
        env.run_sh(resume_script).assert_exit_code(0).assert_stderr_excludes("pixels/s");
        assert!(env.read(output_file) == [expected_prefix.as_bytes(), &image].concat(), "{resume_script}");
        env.wait_for_cleanup();
    }
}

#[test]
fn cancelled_batch_waits_for_slow_reader() {
    let env = TestEnv::new();
    // Tasks 1 and 2 complete, but their output is not read until after the cancellation. None of it may be lost.
    let script = format!("seq 90000; {}", blocking_task_script(&env, /* unblocked */ 2));
    let mut stalled_titan =
        StalledTitan::spawn(&env, &format!("$titan map -j3 -k --kill-after 1s -s '{script}' ::: 1 2 3"));
    wait_for_task_counts(&env, /* completed */ 2, /* running */ 1);
    let mut cancel = TestProcess::spawn(&mut env.titan_command("cancel map"));
    cancel.wait_for_stderr("to cancel the batch");
    stalled_titan.reader.read_to_end(&mut stalled_titan.stdout).unwrap();
    assert_large_text_eq(
        &stalled_titan.read_after_exit(/* exit code */ 1),
        &format!("{0}1\n{0}2\n", seq_output(90_000)),
    );
    cancel.wait().assert_exit_code(0);
}

#[test]
fn resuming_cancelled_batch_prints_remaining_results_without_running_tasks() {
    for cancels_before_signal in [false, true] {
        let env = TestEnv::new();
        // The task with the value 0 blocks. The other three complete, but the stalled pipe keeps their output from
        // being printed in full.
        let script = format!("echo {{}} >>begun; test {{}} != 0 || {{ {}; }}; seq {{}}", env.blocking_script());
        let map_command =
            format!("$titan map -j4 -k --joblog log --results r --kill-after 1s -s '{script}' ::: 90000 0 3 400000");
        let stalled_titan = StalledTitan::spawn(&env, &map_command);
        wait_for_task_counts(&env, /* completed */ 3, /* running */ 1);
        // Cancel the batch either before or after the signal stops titan. An early cancellation stops the blocked task.
        let early_cancel = cancels_before_signal.then(|| TestProcess::spawn(&mut env.titan_command("cancel map")));
        wait_for_task_counts(&env, /* completed */ 3, /* running */ usize::from(!cancels_before_signal));
        let before_signal = stalled_titan.stop_with_signal(Signal::TERM);
        early_cancel
            .map_or_else(|| env.run_titan("cancel map"), TestProcess::wait)
            .assert_exit_code(0)
            .assert_stderr_contains("print them with: titan resume");
        // The unprinted output remains available, both to `titan logs` and to a resume.
        assert_large_text_eq(&env.run_titan("logs map 4").assert_exit_code(0).stdout_text(), &seq_output(400_000));
        let after_resume = env.run_titan("resume --retry-failed map").assert_exit_code(1).stdout_text();
        assert_large_text_eq(&(before_signal + &after_resume), &[90_000, 3, 400_000].map(seq_output).concat());
        // The job log and the CSV file have a header and three rows. `begun` has one line for each task start.
        assert_eq!(["log", "r/results.csv", "begun"].map(|name| env.read_text(name).lines().count()), [4; 3]);
        // A second resume has nothing left to print.
        assert_eq!(
            env.run_titan("resume map")
                .assert_exit_code(1)
                .assert_stderr_contains("CANCELLED, 3 of 4")
                .assert_stderr_excludes("not printed")
                .stdout_text(),
            ""
        );
        env.wait_for_cleanup();
    }
}

#[test]
fn resume_from_job_log_reuses_completed_but_unprinted_results() {
    // The first batch completes tasks 1 and 3, and is interrupted during task 2. Because of `-k`, task 3 is neither
    // printed nor logged. The second batch adds a fourth value, and must reuse the result of task 3 unless the log was
    // deleted.
    for (preparation_command, extra_option, expected_stdout, expected_task_3_starts) in [
        (":", "", "2\n3\n4\n", 1),
        ("$titan cancel map", "", "2\n3\n4\n", 1),
        (":", "--detach", "2\n3\n4\n", 1),
        ("rm log", "", "1\n2\n3\n4\n", 2),
    ] {
        let _permit = BudgetPermit::acquire(1);
        let env = TestEnv::new();
        write_shell_cluster(&env, &["alpha"], /* slots */ 3);
        unblock_matching_tasks(&env, "3");
        let args = format!(
            "-k --cluster c.toml --resume --joblog log -s '{}' ::: 1 2 3",
            blocking_task_script(&env, /* unblocked */ 1)
        );
        let mut process = spawn_titan(&env, &format!("$titan map {args}"));
        wait_for_task_counts(&env, /* completed */ 2, /* running */ 1);
        process.send_signal(Signal::INT);
        process.wait().assert_exit_code(130);
        env.unblock_tasks();
        let second_output =
            env.run_sh(&format!("{preparation_command}; $titan map {extra_option} {args} 4")).assert_exit_code(0);
        assert_eq!(
            if extra_option.is_empty() { second_output } else { env.run_titan("attach").assert_exit_code(0) }
                .stdout_text(),
            expected_stdout
        );
        // In the end, the log has one entry for each of the four tasks, all of which ran on `alpha`.
        assert_eq!(
            (task_start_counts(&env)["3"], env.read_text("log").matches("\talpha\t").count()),
            (expected_task_3_starts, 4),
            "{preparation_command} {extra_option}"
        );
    }
}

#[test]
fn interrupted_attach_reports_that_batch_has_finished() {
    let env = TestEnv::new();
    env.run_sh("$titan map --detach seq ::: 90000 && $titan attach >/dev/null").assert_exit_code(0);
    let mut stalled_titan = StalledTitan::spawn(&env, "$titan attach");
    stalled_titan.process.send_signal(Signal::INT);
    stalled_titan
        .process
        .wait()
        .assert_exit_code(130)
        .assert_stderr_contains("get its remaining output")
        .assert_stderr_excludes("still running");
}

#[test]
fn stderr_written_during_detach_is_printed_only_by_attach() {
    let env = TestEnv::new();
    // The task prints its value, 21, to stderr. The input pipe stays open until that line has reached `said`, the file
    // in which titan saves the stderr of a background batch. The task thus finishes while `--detach` is still waiting.
    let values_script = "echo 21; until grep -qs ^21$ batches/*/said; do sleep 0.05; done";
    let pipeline = format!("({values_script}) | $titan map --batch-dir batches --detach -s 'echo {{}} >&2'");
    let count_task_stderr_lines = |stderr: &str| stderr.lines().filter(|line| *line == "21").count();
    assert_eq!(count_task_stderr_lines(&env.run_sh(&pipeline).assert_exit_code(0).stderr), 0);
    assert_eq!(count_task_stderr_lines(&env.run_titan("attach --batch-dir batches").assert_exit_code(0).stderr), 1);
}
