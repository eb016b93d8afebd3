//! Tests that common mistakes on the command line are rejected or reported, and that the suggested fixes work.

use std::io::Write;

use titan_tests::test_env::{ProcessOutput, TestEnv, TestProcess};

const IGNORED_STDIN: &str = "titan: warning: the input on stdin is ignored";

#[test]
fn dry_run_after_values_runs_no_task() {
    let env = TestEnv::new();
    env.write("one", "");
    for options in ["", "-q", "--detach", "--local --"] {
        env.run_titan(&format!("map {options} rm -f -- ::: one --dry-run"))
            .assert_exit_code(2)
            .assert_stderr_contains("error: '--dry-run' is an option of Titan")
            .assert_stderr_contains("--no-option-check");
    }
    assert_eq!(env.work_files(), ["one"]);
    assert!(env.home_files().is_empty(), "a batch was started: {:?}", env.home_files());
}

#[test]
fn no_option_check_passes_options_as_values() {
    let output = TestEnv::new().run_titan("map -k --no-option-check echo x ::: --dry-run --help --json");
    assert_eq!(output.stdout_text(), "x --dry-run\nx --help\nx --json\n");
    output.assert_exit_code(0).assert_stderr_excludes("warning");
}

#[test]
fn harmless_option_after_values_runs_with_a_warning() {
    let env = TestEnv::new();
    let output = env.run_titan("map -k echo x ::: a --tag").assert_exit_code(0);
    assert_eq!(output.stdout_text(), "x a\nx --tag\n");
    output.assert_stderr_count(1, "titan: warning: '--tag' is used as a value");
    assert_eq!(env.run_titan("map -q echo x ::: a --tag").assert_exit_code(0).stderr, "");
}

#[test]
fn local_may_precede_a_command_or_file() {
    let env = TestEnv::new();
    env.write("jobs.toml", "[[job]]\nname = 'a'\nshell = 'true'\n");
    assert_eq!(env.run_titan("map --local wc -l ::: jobs.toml").assert_exit_code(0).stdout_text(), "3 jobs.toml\n");
    env.run_titan("batch --local jobs.toml").assert_exit_code(0);
    let output = env.run_titan("map -v --local 2 echo --local 3 ::: a").assert_exit_code(0);
    assert_eq!(output.assert_stderr_contains("local-").stdout_text(), "--local 3 a\n");
}

#[test]
fn script_on_stdin_of_each_host_needs_stdin_option() {
    let env = TestEnv::new();
    env.write("script", "echo ran\n");
    env.run_sh("$titan map --each-host sh < script")
        .assert_exit_code(0)
        .assert_stderr_contains(IGNORED_STDIN)
        .assert_stderr_contains("add --stdin -");
    env.run_sh("$titan map --each-host sh -e <<EOF\necho ran\nEOF\n").assert_stderr_contains(IGNORED_STDIN);
    let output = env.run_sh("$titan map --each-host --stdin - sh < script").assert_exit_code(0);
    assert_eq!(output.assert_stderr_excludes("warning").stdout_text(), "localhost\tran\n");
}

/// Runs titan with a pipe on its stdin that already holds `input`.
fn run_with_pipe(env: &TestEnv, args: &str, input: &str) -> ProcessOutput {
    let (reader, mut writer) = std::io::pipe().unwrap();
    writer.write_all(input.as_bytes()).unwrap();
    drop(writer);
    TestProcess::spawn(env.titan_command(args).stdin(reader)).wait().assert_exit_code(0)
}

#[test]
fn piped_input_is_reported_only_if_it_is_ignored() {
    let env = TestEnv::new();
    run_with_pipe(&env, "map echo ::: a", "1\n").assert_stderr_contains(IGNORED_STDIN);
    run_with_pipe(&env, "map --detach echo ::: a", "1\n").assert_stderr_contains(IGNORED_STDIN);
    env.run_titan("attach").assert_exit_code(0);
    run_with_pipe(&env, "map echo ::: a", "").assert_stderr_excludes("warning");
    for args in ["map echo ::: a :::: -", "map echo ::: a :::: /dev/stdin", "map echo", "map --pipe cat"] {
        run_with_pipe(&env, args, "1\n").assert_stderr_excludes("warning");
    }
}

#[test]
fn stdin_of_a_shell_loop_causes_no_warning() {
    let env = TestEnv::new();
    env.write("list", "1\n2\n");
    let shell_loop = "while read -r line; do $titan map echo ::: $line; done";
    let output = env.run_sh(&format!("{shell_loop} < list; cat list | {shell_loop}")).assert_exit_code(0);
    assert_eq!(output.assert_stderr_excludes("warning").stdout_text(), "1\n2\n1\n2\n");
}

#[test]
fn paths_that_are_taken_literally_are_reported() {
    let env = TestEnv::new();
    env.run_titan("map --results out-{} --joblog +log --report - true ::: a")
        .assert_exit_code(0)
        .assert_stderr_contains("warning: --results out-{}: placeholders are not replaced")
        .assert_stderr_contains("warning: --joblog +log: the + is part of the file name")
        .assert_stderr_contains("warning: --report -: this writes a file named '-'");
    env.run_titan("resume --metrics -").assert_stderr_contains("warning: --metrics -: this writes a file named '-'");
    assert!(["out-{}", "+log", "-"].iter().all(|name| env.path(name).exists()));
}
