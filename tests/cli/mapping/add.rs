//! Tests for how `titan add` parses values and appends them to a running map (a batch started with `titan map`). The
//! `control` module tests the command across a resume, a failover and `titan detach`.
//!
//! In `titan add map …`, `map` is the name of the batch.

use std::io::Write;
use std::process::Stdio;

use titan_tests::test_env::batches::kill_titan;
use titan_tests::test_env::shell_hosts::wait_for_status;
use titan_tests::test_env::{ProcessOutput, TestEnv, TestProcess};

fn run_sh(env: &TestEnv, script: &str) -> ProcessOutput {
    TestProcess::spawn(&mut env.sh_command(script)).wait()
}

/// Returns a shell script that blocks until the file `go` exists.
fn wait_for_go_script(env: &TestEnv) -> String {
    format!("until test -e {}; do sleep 0.02; done", env.path("go").display())
}

/// Spawns a `titan map` whose tasks wait for the file `go` before they run `script`, and returns once the first task is
/// running. `sources` is the part of the command line that provides the values, such as `::: a b`.
fn spawn_blocked_map(env: &TestEnv, options: &str, script: &str, sources: &str) -> TestProcess {
    let command_line = format!("exec $titan map -k -j1 {options} -s '{}; {script}' {sources}", wait_for_go_script(env));
    let process = TestProcess::spawn(&mut env.sh_command(&command_line));
    wait_for_status(env, "a task is running", |status| status["tasks"]["running"] == 1);
    process
}

/// Unblocks the tasks of a [`spawn_blocked_map`] process, waits for it to succeed, and returns its stdout.
fn unblock_and_read_stdout(env: &TestEnv, process: TestProcess) -> String {
    env.write("go", "");
    process.wait().assert_exit_code(0).stdout_text()
}

#[test]
fn added_values_are_parsed_with_map_options() {
    let env = TestEnv::new();
    env.write("first.csv", "name,size\na,1\n");
    env.write("second.csv", "\u{feff}name,size\r\n\"b,c\",2\r\n");
    env.write("swapped.csv", "size,name\n3,d\n");
    let process = spawn_blocked_map(&env, "--csv --header :", "echo {size} {name}", ":::: first.csv");
    env.run_titan("add map -a swapped.csv")
        .assert_exit_code(2)
        .assert_stderr_contains("the header has the columns 'size, name'");
    // The first added row is read as the header, even if it comes from the command line.
    env.run_titan("add map e,4").assert_exit_code(2).assert_stderr_contains("the same header");
    env.run_titan("add map -a second.csv").assert_exit_code(0).assert_stderr_contains("added 1 task");
    assert_eq!(unblock_and_read_stdout(&env, process), "1 a\n2 b,c\n");
}

#[test]
fn added_values_get_their_own_limits() {
    let env = TestEnv::new();
    let process = spawn_blocked_map(&env, "--cpus {}", "echo {} $OMP_NUM_THREADS", "::: 1");
    env.run_titan("add map 1 x").assert_exit_code(2).assert_stderr_contains("invalid cpus 'x' in row 2");
    env.run_titan("add map 01").assert_exit_code(0);
    assert_eq!(unblock_and_read_stdout(&env, process), "1 1\n01 1\n");
}

#[test]
fn multiple_sources_form_cartesian_product() {
    let env = TestEnv::new();
    let process = spawn_blocked_map(&env, "", "echo {#} {2} {1}", "::: a ::: 1");
    env.run_titan("add map b").assert_exit_code(2).assert_stderr_contains("the map has 2 input sources, not 1");
    env.run_titan("add map ::: b c ::: -2").assert_exit_code(0);
    assert_eq!(unblock_and_read_stdout(&env, process), "1 1 a\n2 -2 b\n3 -2 c\n");
}

#[test]
fn added_sources_are_linked_like_original_sources() {
    let env = TestEnv::new();
    let process = spawn_blocked_map(&env, "", "echo {1} {2}", "::: a :::+ 1");
    // The map's sources are zipped (`:::+`), so the added sources are zipped too, although they use a plain `:::`.
    env.run_titan("add map ::: b c ::: 2 3").assert_exit_code(0);
    assert_eq!(unblock_and_read_stdout(&env, process), "a 1\nb 2\nc 3\n");
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn values_split_across_requests_keep_their_order() {
    let env = TestEnv::new();
    // The values total 3 MB, which is more than one request to the manager can hold.
    let values: Vec<String> = (0..30).map(|number| format!("{number:02}").repeat(50_000)).collect();
    env.write("values", values.join("\n"));
    let process = spawn_blocked_map(&env, "", "echo {}", "::: first");
    env.run_titan("add map -a values").assert_exit_code(0).assert_stderr_contains("added 30 tasks");
    assert!(unblock_and_read_stdout(&env, process) == format!("first\n{}\n", values.join("\n")));
}

#[test]
fn infinite_input_is_rejected_and_adds_no_tasks() {
    let env = TestEnv::new();
    let process = spawn_blocked_map(&env, "", "echo {}", "::: a");
    run_sh(&env, "yes | $titan add map").assert_exit_code(2).assert_stderr_contains("exceed 1000000 tasks");
    assert_eq!(unblock_and_read_stdout(&env, process), "a\n");
}

/// `--shuf` must read the entire input before it creates any task, so the input exceeds the size limit instead of the
/// limit on the number of tasks.
#[test]
fn infinite_input_is_rejected_when_shuffling() {
    let env = TestEnv::new();
    let process = spawn_blocked_map(&env, "--shuf", "echo {}", "::: a");
    run_sh(&env, "yes | $titan add map").assert_exit_code(2).assert_stderr_contains("the values from stdin exceed");
    assert_eq!(unblock_and_read_stdout(&env, process), "a\n");
}

#[test]
fn added_values_run_after_piped_values_across_resume() {
    let env = TestEnv::new();
    let (reader, mut writer) = std::io::pipe().unwrap();
    let process = TestProcess::spawn(env.titan_command("map -k echo").stdin(Stdio::from(reader)));
    writer.write_all(b"a\n").unwrap();
    wait_for_status(&env, "a task has completed", |status| status["tasks"]["completed"] == 1);
    // The pipe is still open, so `z` must wait for any further values from it.
    env.run_titan("add map z").assert_exit_code(0);
    kill_titan(process);
    // `-a -` supplies the rest of the piped values. After SIGKILL, the resumed batch may print `a` again.
    let stdout = run_sh(&env, "echo b | $titan resume -a -").assert_exit_code(0).stdout_text();
    assert_eq!(stdout.trim_start_matches("a\n"), "b\nz\n");
}

#[test]
fn resume_reads_rest_of_corrected_file_after_added_values() {
    let env = TestEnv::new();
    let file_ending_with = |last_value: &str| format!("a\n{last_value}\n");
    // The NUL byte makes the second value invalid, so the map stops reading the file there and runs the added value.
    env.write("values", file_ending_with("b\0"));
    let process = spawn_blocked_map(&env, "", "echo {}", ":::: values");
    env.run_titan("add map z").assert_exit_code(0);
    env.write("go", "");
    assert_eq!(process.wait().stdout_text(), "a\nz\n");
    // Once the file is corrected, the resumed batch must run only the value that it could not read before.
    env.write("values", file_ending_with("b"));
    assert_eq!(env.run_titan("resume").assert_exit_code(0).stdout_text(), "b\n");
}

#[test]
#[cfg(target_os = "linux")] // Needs shell hosts.
fn add_uploads_input_files_to_detached_map() {
    use titan_tests::budget::BudgetPermit;
    use titan_tests::test_env::shell_hosts::{THREE_HOSTS, write_shell_cluster};

    let _permit = BudgetPermit::acquire(4);
    let env = TestEnv::new();
    write_shell_cluster(&env, &THREE_HOSTS, /* slots */ 1);
    env.write("a", "first\n");
    let script = format!("{}; tr a-z A-Z <{{}} >{{}}.out", wait_for_go_script(&env));
    run_sh(&env, &format!("$titan map --detach --cluster c.toml -i {{}} -o {{}}.out -s '{script}' ::: a"))
        .assert_exit_code(0);
    // Invalid additions are rejected: a missing input file, a file outside the working directory, and an empty list.
    env.run_titan("add map b").assert_exit_code(2).assert_stderr_contains("does not exist");
    env.run_titan("add map ../b").assert_exit_code(2).assert_stderr_contains("does not exist on the local machine");
    env.run_titan("add map -a /dev/null").assert_exit_code(2).assert_stderr_contains("the input has no values");
    env.write("b", "second\n");
    env.run_titan("add map b").assert_exit_code(0);
    // Delete the local file while the tasks are still blocked, so that the new task depends on the uploaded copy.
    std::fs::remove_file(env.path("b")).unwrap();
    env.write("go", "");
    env.run_titan("attach").assert_exit_code(0);
    assert_eq!(std::fs::read_to_string(env.path("b.out")).unwrap(), "SECOND\n");
    env.wait_for_cleanup();
}

#[test]
fn add_rejects_pipepart_map() {
    let env = TestEnv::new();
    env.write("data", "1\n");
    let process = spawn_blocked_map(&env, "--pipepart", "cat", ":::: data");
    env.run_titan("add map 2").assert_exit_code(2).assert_stderr_contains("it is not a map over values");
    assert_eq!(unblock_and_read_stdout(&env, process), "1\n");
}

#[test]
fn total_includes_values_that_wait_behind_unread_file() {
    let env = TestEnv::new();
    env.write("many", (1..=25_000).map(|value| format!("{value}\n")).collect::<String>());
    let final_total = || env.run_titan("status --json").single_json_object()["tasks"]["final_total"].clone();
    let process = spawn_blocked_map(&env, "", "true", ":::: many");
    wait_for_status(&env, "the values are counted", |status| status["tasks"]["final_total"] == 25_000);
    env.run_titan("add map a b c").assert_exit_code(0);
    assert_eq!(final_total(), 25_003);
    kill_titan(process);
    assert_eq!(final_total(), 25_003);

    let mut resumed = TestProcess::spawn(&mut env.titan_command("resume"));
    // Until the journal has been read, the status is the last one that the killed process published.
    resumed.wait_for_stderr("titan: resuming batch ");
    wait_for_status(&env, "the values are counted again", |status| {
        status["tasks"]["running"] == 1
            && status["tasks"]["final_total"] == 25_003
            && status["workers"][0]["state"] == "healthy"
    });
    env.run_titan("add map d").assert_exit_code(0);
    assert_eq!(final_total(), 25_004);
    env.run_titan("cancel map").assert_exit_code(0);
    resumed.wait();
    assert_eq!(final_total(), 25_004);
}
