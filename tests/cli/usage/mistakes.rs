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
fn long_option_after_other_values_is_refused() {
    let env = TestEnv::new();
    for values in ["1 2 --retries 3", "a --tag", "a --retries=3"] {
        let output = env.run_titan(&format!("map echo x ::: {values}")).assert_exit_code(2);
        assert_eq!(output.assert_stderr_contains("is an option of Titan").stdout_text(), "");
    }
    let output = env.run_titan("map -k echo x ::: a ::: --verbose --quiet -O2").assert_exit_code(0);
    assert_eq!(output.assert_stderr_excludes("warning").stdout_text(), "x a --verbose\nx a --quiet\nx a -O2\n");
}

#[test]
fn shell_operator_is_refused_unless_it_is_data() {
    let env = TestEnv::new();
    env.write("a.raw", "x|y\n");
    env.write("b.toml", "[[job]]\nname = 'a'\ncommand = ['rm', '-f', 'a.tmp', '&&', 'cat', 'a.raw']");
    env.run_titan("batch b.toml").assert_exit_code(2).assert_stderr_contains("shell = ");
    for operator in ["&&", "||", "|", ">", ";"] {
        let args = format!("map rm -f {{.}}.tmp {operator} cat {{}} ::: a.raw");
        env.run_titan(&args).assert_exit_code(2).assert_stderr_contains("-s 'SCRIPT'");
    }
    for (args, expected) in [
        ("cut -d | -f 2 {} ::: a.raw", "y\n"),
        ("expr {} > 3 ::: 4", "1\n"),
        ("find {} -exec echo found ; ::: a.raw", "found\n"),
        ("-k echo {} ::: && |", "&&\n|\n"),
    ] {
        assert_eq!(env.run_titan(&format!("map {args}")).assert_exit_code(0).stdout_text(), expected);
    }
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

#[test]
fn mistyped_separator_gets_a_hint() {
    let env = TestEnv::new();
    for args in [":: a", ":::a b", "{}::: a", "::::: file", "::: a :: b"] {
        env.run_titan(&format!("map echo {args}")).assert_exit_code(0).assert_stderr_contains("write ::: with a space");
    }
    env.run_titan("map echo base:::f ::: ::1 a::b").assert_stderr_excludes("warning");
}

#[test]
fn column_name_without_header_gets_a_hint() {
    const HINT: &str = "{model} is not replaced; if the first row has the column names, add --header :";
    let env = TestEnv::new();
    env.write("t.csv", "model,size\nsmall,1\n");
    env.run_titan("map --csv echo {model} {2} :::: t.csv").assert_stderr_contains(HINT);
    run_with_pipe(&env, "map --csv echo {model}", "model\n").assert_stderr_contains(HINT);
    for args in ["awk {print} ::: t.csv", "--csv --header : echo {model} :::: t.csv", "echo %{model} ::: model"] {
        env.run_titan(&format!("map {args}")).assert_exit_code(0).assert_stderr_excludes("warning");
    }
}

#[test]
fn count_of_a_regular_expression_is_literal_or_gets_a_hint() {
    let env = TestEnv::new();
    env.write("years", "2024\n24\n");
    env.run_titan("map grep -E [0-9]{4} ::: years").assert_exit_code(2).assert_stderr_contains("add -I {}");
    for args in [
        "-I {} grep -E [0-9]{4} ::: years",
        "-I @@ grep -E [0-9]{4} {1} ::: years",
        "--pipepart -a years grep -E [0-9]{4}",
    ] {
        assert_eq!(env.run_titan(&format!("map {args}")).assert_exit_code(0).stdout_text(), "2024\n");
    }
    assert_eq!(run_with_pipe(&env, "map --pipe grep -E [0-9]{4}", "2024\n24\n").stdout_text(), "2024\n");
    env.run_titan("map echo [0-9]{2} ::: a ::: b").assert_stderr_contains("write {2,2}");
}

#[test]
fn progress_takes_only_a_mode_as_its_value() {
    let env = TestEnv::new();
    for (option, has_events) in [("--progress", false), ("--progress json", true), ("--progress none", false)] {
        let output = env.run_titan(&format!("map {option} echo --progress bar ::: a")).assert_exit_code(0);
        assert_eq!(
            (&*output.stdout_text(), output.stderr.starts_with('{')),
            ("--progress bar a\n", has_events),
            "{option}"
        );
    }
}

#[test]
fn options_that_write_the_same_file_are_refused() {
    let env = TestEnv::new();
    env.write("list", "a\n");
    env.write("b.toml", "[[job]]\nname = 'a'\narray = { n = [1, 2] }\nshell = 'true'\noutputs = ['{n}.html']");
    std::os::unix::fs::symlink(".", env.path("link")).unwrap();
    for args in [
        "run mandelbrot --size 8x8 -o a.png --report ./a.png",
        "map --joblog a --metrics link/a true ::: 1",
        "map --results out --joblog out/results.csv true ::: 1",
        "map --joblog a.log -o {}.log true :::: list",
        "map --joblog list true :::: list",
        "batch b.toml --report 2.html",
        "batch b.toml --check --metrics b.toml",
    ] {
        env.run_titan(args).assert_exit_code(2).assert_stderr_contains("use a different path");
    }
    assert_eq!(env.work_files(), ["b.toml", "link", "list"]);
    env.run_titan("map --joblog /dev/null --report /dev/null true ::: 1").assert_exit_code(0);
    env.run_titan("map --joblog log false ::: 1").assert_exit_code(1);
    env.run_titan("resume --retry-failed --report log").assert_exit_code(2).assert_stderr_contains("both write to");
}

#[test]
fn check_gives_the_notices_of_a_run() {
    let env = TestEnv::new();
    env.write(".gitignore", "data/");
    env.write("data/a", "");
    env.write("b.toml", "[[job]]\nname = 'a'\nshell = 'true'\nsync = true");
    let check = env.run_titan("batch --check b.toml").assert_exit_code(0);
    check.assert_stderr_contains("arrive empty");
    assert!(env.home_files().is_empty(), "the check has stored something");
    let notices = |output: &ProcessOutput| -> Vec<String> {
        output.stderr.lines().take_while(|line| line.starts_with("titan: ")).map(str::to_owned).collect()
    };
    assert_eq!(notices(&check), notices(&env.run_titan("batch b.toml").assert_exit_code(0)));
}

#[test]
fn check_reads_the_python_dependency_files() {
    let env = TestEnv::new();
    env.write("b.toml", "[[job]]\nname = 'a'\nshell = 'true'\nsync = true\nvenv = true");
    let check = || env.run_titan("batch --check b.toml").assert_exit_code(0);
    check().assert_stderr_contains("found no uv.lock");
    env.write("requirements.txt", "");
    env.write("pylock.dev.toml", "");
    check().assert_stderr_contains("pylock.dev.toml");
}
