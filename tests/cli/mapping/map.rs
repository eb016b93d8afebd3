//! Tests `titan map` on the local machine: input values, argument substitution, output and exit codes.

use std::process::{Command, Stdio};

use titan_tests::test_env::{TestEnv, TestProcess};

/// Command prefix that moves a process out of its task's process group, into a new session. It is empty except on
/// Linux, the only system where titan can still find and kill that process.
const NEW_SESSION_PREFIX: &str = if cfg!(target_os = "linux") { "setsid" } else { "" };

/// Runs a shell script in a new environment, and asserts that it succeeds with the expected stdout and an empty stderr.
#[track_caller]
fn assert_prints(script: &str, expected: &str) {
    let env = TestEnv::new();
    let output = env.run_sh(script).assert_exit_code(0);
    assert_eq!(output.stdout_text(), expected, "{script}");
    assert_eq!(output.stderr, "", "{script}");
    env.wait_for_cleanup();
}

#[test]
fn command_runs_once_per_value() {
    assert_prints("$titan map -k echo ::: a 'b  c' d", "a\nb  c\nd\n");
    assert_prints("$titan map -k echo '<{}>' ::: a b", "<a>\n<b>\n");
    assert_prints("$titan map -k -- echo -n {} ::: a b", "ab");
}

#[test]
fn task_continues_after_closing_stdout_or_stderr() {
    assert_prints("$titan map -s 'exec 2>&-; echo a; sleep 0.1; echo {}' ::: b", "a\nb\n");
    // Closing stdout does not finish the task: it runs until its timeout.
    let output =
        TestEnv::new().run_sh("$titan map --timeout 1s -s 'exec >&-; echo {} >&2; sleep 60' ::: a").assert_exit_code(1);
    output.assert_stderr_contains("a\n").assert_stderr_contains("timed out");
}

#[test]
fn long_output_is_intact_when_stdout_and_stderr_are_merged() {
    const MAP_COMMAND: &str = "$titan map -k -s 'seq {} 60000; seq -f e%.0f {} 60000 >&2' ::: 1 2 3";
    let expected = sh_stdout("(for n in 1 2 3; do seq $n 60000; seq -f e%.0f $n 60000; done) | cksum");
    for redirection in ["2>&1 | cksum", ">both 2>&1; cksum <both", ">>both 2>&1; cksum <both"] {
        assert_prints(&format!("{MAP_COMMAND} {redirection}"), &expected);
    }
}

#[test]
fn broken_stderr_pipe_does_not_stop_batch() {
    // Titan's stderr goes to `true`, which exits without reading it. Its stdout bypasses the pipe through descriptor 3.
    let pipeline = "{ $titan map -k -s 'seq {} 60000 >&2; echo {}' ::: 1 2; echo exit $?; } 2>&1 >&3 | true";
    assert_prints(&format!("({pipeline}) 3>&1"), "1\n2\nexit 0\n");
}

/// Runs a shell script and returns its stdout.
fn sh_stdout(script: &str) -> String {
    let output = Command::new("/bin/sh").args(["-c", script]).output().unwrap();
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn values_are_read_from_stdin_by_default() {
    assert_prints("seq 3 | $titan map -k echo x", "x 1\nx 2\nx 3\n");
    assert_prints("printf 'a\\0b\\nc' | $titan map -k -0 printf '%s.'", "a.b\nc.");
    assert_prints("printf 'a\\n\\nb' | $titan map -k echo", "a\n\nb\n");
    assert_prints("printf 'a\\n\\nb' | $titan map -k -r echo", "a\nb\n");
}

#[test]
fn multiple_sources_form_cartesian_product_unless_linked() {
    assert_prints("$titan map -k echo ::: a b ::: 1 2", "a 1\na 2\nb 1\nb 2\n");
    assert_prints("$titan map -k echo ::: a b :::+ 1 2", "a 1\nb 2\n");
    assert_prints("$titan map -k --link echo {2}{1} ::: a b ::: 1 2", "1a\n2b\n");
    assert_prints("printf '1\\n2\\n' > f; $titan map -k echo :::: f ::: x", "1 x\n2 x\n");
}

#[test]
fn replacement_strings_match_gnu_parallel() {
    assert_prints(
        "$titan map -k echo {} {.} {/} {//} {/.} {#} ::: a/b.tar.gz dir.d/file .bashrc",
        "a/b.tar.gz a/b.tar b.tar.gz a b.tar 1\ndir.d/file dir.d/file file dir.d file 2\n.bashrc  .bashrc .  3\n",
    );
    // `{%}` is the slot number.
    assert_prints("$titan map -j1 echo {%} ::: a b", "1\n1\n");
    // Other text in braces, such as this awk program, is not a replacement string.
    assert_prints("echo 'x y' > v; $titan map awk '{print $2}' ::: v", "y\n");
}

#[test]
fn shell_script_receives_values_verbatim() {
    let values = r#"'a b' "it's" '$HOME' '`x`' '"' '\' '*'"#;
    let expected = "a b\nit's\n$HOME\n`x`\n\"\n\\\n*\n";
    // The placeholder is unquoted, in double quotes, or in single quotes.
    for script in ["printf '%s\\n' {}", "printf '%s\\n' \\\"{}\\\"", "printf '%s\\n' '{}'"] {
        let script = script.replace("\\\"", "\"");
        // Escape the script's single quotes, because the script is itself passed in single quotes.
        let escaped_script = script.replace('\'', r"'\''");
        assert_prints(&format!("$titan map -k -s '{escaped_script}' ::: {values}"), expected);
    }
}

#[test]
fn output_can_be_ordered_tagged_or_suppressed() {
    assert_prints("$titan map -k -s 'sleep 0.{}; echo {}' ::: 3 1 2", "3\n1\n2\n");
    assert_prints("$titan map -n0 -k --tag printf '1\\n2' ::: a b", "a\t1\na\t2b\t1\nb\t2");
    let env = TestEnv::new();
    let output = env.run_sh("$titan map -n0 -s 'echo out; echo err >&2' ::: a").assert_exit_code(0);
    assert_eq!((output.stdout_text().as_str(), output.stderr.as_str()), ("out\n", "err\n"));
    let output = env.run_sh("$titan map --no-output echo ::: a").assert_exit_code(0);
    assert_eq!(output.stdout_text(), "");
}

#[test]
fn non_utf8_bytes_pass_through_unchanged() {
    let env = TestEnv::new();
    env.run_sh("head -c 300000 /dev/urandom > blob; $titan map cat ::: blob > copy").assert_exit_code(0);
    assert_eq!(env.read("copy"), env.read("blob"));
    env.run_sh("$titan map -k printf %s ::: \"$(printf '\\377x')\" > name").assert_exit_code(0);
    assert_eq!(env.read("name"), b"\xffx");
}

#[test]
fn failed_task_is_reported_with_exit_code_1() {
    let env = TestEnv::new();
    let output = env.run_sh("$titan map -k -s 'echo {}; exit {}' ::: 0 3").assert_exit_code(1);
    assert_eq!(output.stdout_text(), "0\n3\n");
    output.assert_stderr_contains("titan: task 2 on localhost: exit 3 (attempt 1 of 1); command: echo 3; exit 3");
    env.run_sh("$titan map -s 'kill -9 $$' ::: 1").assert_exit_code(1).assert_stderr_contains("killed by signal 9");
    env.wait_for_cleanup();
}

#[test]
fn retry_limit_does_not_count_first_attempt() {
    let env = TestEnv::new();
    let output = env
        .run_sh("$titan map --retries 2 -n0 -s 'echo x >> tries; test $TITAN_ATTEMPT = 3' ::: 1")
        .assert_exit_code(0);
    output.assert_stderr_contains("(attempt 2 of 3)");
    assert_eq!(env.read("tries"), b"x\nx\nx\n");
}

#[test]
fn timeout_kills_all_processes_of_task() {
    let env = TestEnv::new();
    // The task ignores SIGTERM and starts a background process, so titan must kill both processes with SIGKILL.
    let script = format!("trap '' TERM; {NEW_SESSION_PREFIX} sleep 1000 & sleep 1000");
    let output =
        env.run_sh(&format!("$titan map --timeout 300ms --kill-after 300ms -s \"{script}\" ::: 1")).assert_exit_code(1);
    output.assert_stderr_contains("timed out after 300ms");
    env.wait_for_cleanup();
}

#[test]
fn halt_stops_batch_early_with_matching_exit_code() {
    let env = TestEnv::new();
    // Only one task fails. Its exit code is printed twice: in the failure message and in the summary.
    env.run_sh("$titan map -j1 --halt now,fail=1 false ::: 1 2 3 4 5")
        .assert_exit_code(1)
        .assert_stderr_count(2, "exit 1");
    env.run_sh("$titan map -j1 --halt soon,success=1 true ::: 1 2 3").assert_exit_code(0);
    // With `soon`, tasks that are already running may finish, so the count can exceed two.
    env.run_sh("$titan map -j1 --halt soon,done=2 -s 'echo {} >> done' ::: 1 2 3 4 5 6 7 8").assert_exit_code(0);
    let finished_count = env.read("done").iter().filter(|byte| **byte == b'\n').count();
    assert!((2..8).contains(&finished_count), "{finished_count}");
    env.wait_for_cleanup();
}

#[test]
fn tasks_receive_environment_variables() {
    assert_prints(
        "$titan map -j1 -n0 -s 'echo $TITAN_TASK_ID $TITAN_ATTEMPT $TITAN_SLOT $TITAN_HOST $TITAN_JOB_ID' ::: a",
        "1 1 1 localhost map\n",
    );
    assert_prints("A=1 $titan map --env B=2 -n0 -s 'echo $A$B' ::: a", "12\n");
    // Tasks inherit the variables that the setup script exports. The script's own output is not printed.
    assert_prints("$titan map --setup 'C=3; export C; echo noise' -n0 -s 'echo $C' ::: a", "3\n");
}

#[test]
fn background_process_of_setup_script_outlives_tasks() {
    let env = TestEnv::new();
    // The setup script starts a background process that keeps writing to stderr, and each task checks that this process
    // is alive. Titan is started with the variables of a task, as if it ran inside another titan. The setup script must
    // not inherit them, and exits early if it does.
    let setup = "test -z \"$TITAN_TASK_ID\" || exit; \
                 while :; do echo it says something >&2; sleep 0.02; done & HELPER=$!; export HELPER";
    let map_command =
        format!("$titan map -j1 --setup '{setup}' -n0 -s 'sleep 0.1; kill -0 $HELPER && echo it lives' ::: a b c");
    let output = env.run_sh(&format!("TITAN_TASK_ID=1 TITAN_ATTEMPT=1 {map_command}")).assert_exit_code(0);
    assert_eq!(output.stdout_text(), "it lives\n".repeat(3));
    env.wait_for_cleanup();
}

#[test]
fn low_open_file_limit_is_raised_or_reduces_concurrency() {
    let env = TestEnv::new();
    let map_command = "$titan map -j 60 -n0 -s 'sleep 0.3; echo done' ::: $(seq 60)";
    // If only the soft limit is too low, titan raises it.
    let output = env.run_sh(&format!("ulimit -S -n 100; {map_command}")).assert_exit_code(0);
    assert_eq!(output.stdout_text(), "done\n".repeat(60));
    // If the hard limit is also too low, titan runs fewer tasks at once and prints a hint.
    let output = env.run_sh(&format!("ulimit -n 200; {map_command}")).assert_exit_code(0);
    assert_eq!(output.stdout_text(), "done\n".repeat(60));
    output.assert_stderr_contains("of 60 tasks at a time: the open file limit is 200 (raise ulimit -n)");
    env.wait_for_cleanup();
}

#[test]
#[cfg(target_os = "linux")] // Needs oom_score_adj.
fn tasks_have_higher_oom_score_than_agent() {
    let env = TestEnv::new();
    let print_scores_command = "cat /proc/self/oom_score_adj /proc/$PPID/oom_score_adj";
    let output = env.run_sh(&format!("$titan map -j1 -n0 -s '{print_scores_command}' ::: a")).assert_exit_code(0);
    let scores: Vec<i32> = output.stdout_text().split_whitespace().map(|score| score.parse().unwrap()).collect();
    // The task's score comes first. It cannot exceed the agent's score if both are at the maximum of 1000.
    assert!(scores[0] > scores[1] || scores[0] == 1000, "{scores:?}");
    env.wait_for_cleanup();
}

#[test]
fn host_with_failed_setup_is_not_used() {
    let env = TestEnv::new();
    // The setup script fails on the second of two hosts, so all tasks run on the first.
    let setup = "test $TITAN_HOST != local-2 || { echo no module >&2; exit 4; }";
    let map_command = format!("$titan map --local=2 --setup '{setup}' -s 'echo $TITAN_HOST' -n0 ::: 1 2 3 4 5 6");
    let output = env.run_sh(&map_command).assert_exit_code(0);
    assert_eq!(output.stdout_text(), "local-1\n".repeat(6), "{}", output.stderr);
    // If it fails on every host, the batch stops with exit code 3.
    let output = env.run_sh("$titan map --setup 'echo no module >&2; false' echo ::: 1 2 3").assert_exit_code(3);
    let expected_error_text =
        "error: no usable workers:\n  localhost: setup failed on localhost (exit status: 1): no module\n";
    let resume_hint = output.stderr.strip_prefix(expected_error_text);
    assert!(resume_hint.is_some_and(|line| line.starts_with("resume with: titan resume ")), "{}", output.stderr);
    env.wait_for_cleanup();
}

#[test]
fn processes_of_failed_setup_are_killed_while_batch_continues() {
    let env = TestEnv::new();
    // On the second host, the setup script starts a background process and fails. The tasks on the first host wait
    // until that process has been killed.
    let setup = "test $TITAN_HOST != local-2 || { sleep 1000 & echo $! > pid; exit 4; }";
    let task_script =
        "until test -s pid; do sleep 0.02; done; while kill -0 $(cat pid) 2>&-; do sleep 0.02; done; echo gone";
    let map_command =
        format!("$titan map --local=2 --setup '{setup}' --timeout 60s -n0 -s '{task_script}' ::: 1 2 3 4 5 6");
    let output = env.run_sh(&map_command).assert_exit_code(0);
    assert_eq!(output.stdout_text(), "gone\n".repeat(6), "{}", output.stderr);
    env.wait_for_cleanup();
}

#[test]
fn task_stdin_is_empty_by_default() {
    assert_prints("echo x | $titan map -q cat - ::: /dev/null", "");
    assert_prints("echo x > f; $titan map --stdin f -n0 cat ::: a", "x\n");
}

#[test]
fn empty_input_runs_no_tasks() {
    for script in ["$titan map echo :::", "$titan map echo < /dev/null"] {
        let output = TestEnv::new().run_sh(script).assert_exit_code(0);
        assert_eq!((output.stdout_text(), &output.stderr[..]), (String::new(), "titan: nothing to do\n"));
    }
}

#[test]
fn infinite_input_is_read_lazily() {
    let env = TestEnv::new();
    let output = env.run_sh("yes | $titan map echo | head -n 5").assert_exit_code(0);
    assert_eq!(output.stdout_text(), "y\ny\ny\ny\ny\n");
    env.wait_for_cleanup();
}

#[test]
fn broken_stdout_pipe_stops_batch_silently() {
    let env = TestEnv::new();
    let output = env.run_sh("{ seq 100000 | $titan map echo; echo $? >&2; } | head -n 1").assert_exit_code(0);
    assert_eq!(output.stderr, "141\n", "expected only the exit code, 128 + SIGPIPE");
    env.wait_for_cleanup();
}

#[test]
fn results_directory_and_job_log_are_written() {
    let env = TestEnv::new();
    env.run_sh("$titan map --results out --joblog log -s 'echo {}; echo e >&2' ::: a b").assert_exit_code(0);
    assert_eq!(env.read("out/1/stdout"), b"a\n");
    assert_eq!(env.read("out/2/stderr"), b"e\n");
    let results_csv = env.read_text("out/results.csv");
    assert_eq!(results_csv.lines().count(), 3, "{results_csv}");
    let log = env.read_text("log");
    assert_eq!(log.lines().count(), 3, "{log}");
    // The job log has the nine columns of GNU parallel's format.
    assert!(log.lines().skip(1).all(|line| line.split('\t').count() == 9), "{log}");
    env.run_sh("$titan map --results out echo ::: a")
        .assert_exit_code(2)
        .assert_stderr_contains("is not empty and may contain files from another batch");
}

#[test]
fn dry_run_prints_runnable_shell_commands() {
    let env = TestEnv::new();
    let output = env.run_sh("$titan map --dry-run touch '{}x' ::: 'a b' c").assert_exit_code(0);
    assert_eq!(output.stdout_text(), "touch 'a bx'\ntouch cx\n");
    assert!(env.work_files().is_empty());
    // The printed commands also create the directories of the declared outputs.
    env.run_sh("$titan map --dry-run -o 'made here/{}.txt' -s 'echo {} > made\\ here/{}.txt' ::: 1 2 | sh")
        .assert_exit_code(0);
    assert_eq!(env.read("made here/2.txt"), b"2\n");
}

#[test]
fn sigint_kills_running_tasks_and_keeps_completed_results() {
    let env = TestEnv::new();
    // Task 1 completes at once, which frees its slot for task 3. Tasks 2 and 3 run until the signal.
    let script =
        format!("exec $titan map -v -j2 -s 'test {{}} = 1 && exit; {NEW_SESSION_PREFIX} sleep 1000' ::: 1 2 3 4");
    let mut command = env.sh_command(&script);
    let mut process = TestProcess::spawn(command.stdout(Stdio::piped()));
    process.wait_for_stderr("task 3 started");
    process.send_signal(rustix::process::Signal::INT);
    let output = process.wait().assert_exit_code(130);
    output.assert_interrupted("1 of 4");
    env.wait_for_cleanup();
}

#[test]
fn line_buffer_prints_lines_immediately() {
    let env = TestEnv::new();
    // The task prints one line, then blocks on the FIFO `go`. The script shows titan's output twice: while the task is
    // blocked, and after it has finished.
    let script = "mkfifo go; $titan map --line-buffer --tag -s 'echo first {}; cat go; echo last' ::: a > out & \
                  until grep -q first out; do sleep 0.02; done; cat out; echo go > go; wait; cat out";
    assert_eq!(env.run_sh(script).assert_exit_code(0).stdout_text(), "a\tfirst a\na\tfirst a\na\tgo\na\tlast\n");
    // `--lb` is short for `--line-buffer`, which conflicts with `-k`.
    env.run_sh("$titan map --lb -k echo ::: a").assert_exit_code(2).assert_stderr_contains("--keep-order");
}

#[test]
fn line_buffer_unbuffers_python_unless_the_variable_is_set() {
    let env = TestEnv::new();
    for (variable, options, expected) in [
        ("", "--line-buffer", "1"),
        ("", "", "unset"),
        ("PYTHONUNBUFFERED=", "--line-buffer", ""),
        ("", "--line-buffer --env PYTHONUNBUFFERED=x", "x"),
    ] {
        let script = format!(
            "unset PYTHONUNBUFFERED; {variable} $titan map {options} -n0 -s 'echo ${{PYTHONUNBUFFERED-unset}}' ::: 1"
        );
        assert_eq!(env.run_sh(&script).assert_exit_code(0).stdout_text().trim(), expected, "{script}");
    }
}

#[test]
fn line_buffer_prints_output_of_every_attempt() {
    let script =
        "$titan map --lb --retries 1 -n0 -s 'echo try $TITAN_ATTEMPT; test $TITAN_ATTEMPT = 2' ::: a 2>/dev/null";
    assert_eq!(TestEnv::new().run_sh(script).assert_exit_code(0).stdout_text(), "try 1\ntry 2\n");
}

#[test]
fn each_host_option_runs_command_once_per_host() {
    let env = TestEnv::new();
    let mut lines: Vec<String> = env
        .run_sh("$titan map --each-host --local=3 -s 'echo $TITAN_HOST'")
        .assert_exit_code(0)
        .stdout_text()
        .lines()
        .map(str::to_owned)
        .collect();
    lines.sort();
    // `--each-host` prefixes each line with the host name, so the name appears twice.
    assert_eq!(lines, ["local-1\tlocal-1", "local-2\tlocal-2", "local-3\tlocal-3"]);
    env.run_sh("$titan map --each-host --local=2 false").assert_exit_code(1);
}

#[test]
fn multiple_named_pipes_are_read_to_eof() {
    let create_pipes = "mkfifo one two; printf 'a\\nb\\n' >one & printf '1\\n2\\n' >two &";
    assert_prints(&format!("{create_pipes} $titan map -k echo :::: one two"), "a 1\na 2\nb 1\nb 2\n");
    assert_prints(&format!("{create_pipes} $titan map -k --link echo :::: one two"), "a 1\nb 2\n");
}

#[test]
fn stdin_option_accepts_files_or_inherited_stdin() {
    assert_prints("echo hello | $titan map -k -n0 --stdin - wc -c ::: 1 2", &sh_stdout("echo hello | wc -c").repeat(2));
    assert_prints("echo a > a; echo b > b; $titan map -k --stdin {} -s 'cat; : {}' ::: a b", "a\nb\n");
    // `--wd ...` runs the task in a temporary directory.
    assert_prints("$titan map --wd ... -n0 --stdin /dev/null wc -c ::: 1", &sh_stdout("wc -c </dev/null"));
}
