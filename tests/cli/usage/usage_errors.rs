//! Tests that `titan run` rejects invalid arguments with exit code 2, an error and a hint, before it starts a batch.
//!
//! The values of single options are tested in `titan-cli/src/commands/run/tests.rs`.

use titan_tests::test_env::other_user::OtherUserEnv;
use titan_tests::test_env::terminal::PseudoTerminal;
use titan_tests::test_env::{ProcessOutput, TestEnv, TestProcess};

/// Asserts that `titan run mandelbrot ARGS` fails with a usage error that contains all `expected_texts`, and creates no
/// files.
#[track_caller]
fn assert_rejected(args: &str, expected_texts: &[&str]) {
    let env = TestEnv::new();
    let output = env.run_titan(&format!("run mandelbrot {args}"));
    assert_usage_error(&env, &output, expected_texts);
    assert!(env.work_files().is_empty(), "{args} left {:?}", env.work_files());
}

/// Asserts that titan printed a usage error that contains all `expected_texts`, and did not start a batch.
#[track_caller]
fn assert_usage_error(env: &TestEnv, output: &ProcessOutput, expected_texts: &[&str]) {
    assert_eq!(output.exit_code, 2, "{}", output.stderr);
    assert!(output.stderr.starts_with("error: "), "{}", output.stderr);
    assert!(output.stdout.is_empty(), "{}", output.stdout_text());
    for text in expected_texts {
        assert!(output.stderr.contains(text), "no '{text}' in: {}", output.stderr);
    }
    // A started batch would be stored in the home directory.
    assert!(env.home_files().is_empty(), "a batch was started: {:?}", env.home_files());
}

#[test]
fn rejects_invalid_option_values() {
    assert_rejected("--width 1e-6000", &["--width", "hint:"]);
    assert_rejected("--sizes 1x1", &["--size"]);
    assert_rejected("--hosts a,a", &["--hosts", "twice"]);
}

#[test]
fn rejects_tiles_too_large_for_memory() {
    assert_rejected("--size 65536x65536 --tiles 1x1", &["--tiles", "--tiles auto"]);
    assert_rejected("--size 32768x32768 --tiles 1x1 -j 4096", &["memory", "--tiles auto"]);
    let env = TestEnv::new();
    // Titan finds this cluster file without `--cluster`, because it is in the working directory.
    env.write("cluster.toml", "[[host]]\nlocal = true\nslots = 1\nmemory = \"2MiB\"\n");
    let output = env.run_titan("run mandelbrot --size 1024x1024 --tiles 1x1");
    assert_usage_error(&env, &output, &["memory", "--tiles auto"]);
}

#[test]
fn unknown_kernel_error_lists_available_kernels() {
    let env = TestEnv::new();
    // `ls` is a program in `PATH`, so its error points to `titan map` instead.
    for (name, suggestion) in [("ls", None), ("mandelbort", Some("'mandelbrot'")), ("", None)] {
        let output = TestProcess::spawn(env.titan_command("run").arg(name)).wait();
        let message =
            if name == "ls" { "titan run only runs built-in kernels" } else { &format!("unknown kernel '{name}'") };
        assert_usage_error(&env, &output, &[message, "mandelbrot"]);
        assert!(suggestion.is_none_or(|suggestion| output.stderr.contains(suggestion)), "{}", output.stderr);
        assert!(!output.stderr.contains("\n\n\n"), "consecutive blank lines: {}", output.stderr);
        let hint = if name == "ls" { "to run a command, use: titan map -- ls ::: VALUE" } else { "titan run --help" };
        assert!(output.stderr.contains(hint), "missing hint: {}", output.stderr);
        assert!(!output.stderr.contains("Usage: titan [COMMAND]"), "usage of the wrong command: {}", output.stderr);
    }
    // An unknown subcommand is a usage error too.
    assert_usage_error(&env, &env.run_titan("frobnicate"), &["frobnicate"]);
}

#[test]
fn rejects_invalid_output_path() {
    assert_rejected("-o nowhere/x.png", &["--output", "nowhere", "mkdir -p nowhere"]);
    assert_rejected("--counts nowhere/x.npy", &["--counts", "nowhere"]);
    assert_rejected("--tiles-dir a/b", &["--tiles-dir", "mkdir -p a"]);
    assert_rejected("-o /", &["--output", "is a directory"]);
    assert_rejected("-o ..", &["--output", "is a directory"]);
    let env = TestEnv::new();
    let output = TestProcess::spawn(env.titan_command("run mandelbrot -o").arg("")).wait();
    assert_usage_error(&env, &output, &["--output"]);
    env.write("file", "");
    assert_usage_error(&env, &env.run_titan("run mandelbrot --tiles-dir file"), &["--tiles-dir", "not a directory"]);
    assert_usage_error(&env, &env.run_titan("run mandelbrot -o file/x.png"), &["--output", "file"]);
}

#[test]
fn rejects_output_directory_without_write_permission() {
    let Some(user) = OtherUserEnv::create(54_321) else { return };
    // Make root the owner of the working directory.
    std::os::unix::fs::chown(user.env.path(""), Some(0), Some(0)).unwrap();
    let output = TestProcess::spawn(&mut user.titan_command("run mandelbrot -o out.png --size 8x8")).wait();
    output.assert_exit_code(2).assert_stderr_contains("--output: directory . is not writable");
    assert!(user.env.home_files().is_empty());
}

#[test]
fn rejects_two_outputs_with_same_path() {
    assert_rejected("-o - --counts -", &["stdout"]);
    assert_rejected("--size 8x8 -o a.png --counts a.png", &["a.png"]);
    assert_rejected("--size 8x8 -o a.png --counts ./a.png", &["a.png"]);
}

#[test]
fn rejects_image_on_stdout_if_stdout_is_terminal_or_json() {
    let env = TestEnv::new();
    let terminal = PseudoTerminal::open();
    let mut command = env.titan_command("run mandelbrot -o - --size 8x8");
    let output = TestProcess::spawn_with_stdout(&mut command, terminal.slave_stdio()).wait();
    assert_usage_error(&env, &output, &["terminal", "hint:"]);
    assert_eq!(terminal.raw_output(), "");
    assert_rejected("-o - --json", &["--json", "hint:"]);
}

#[test]
fn rejects_invalid_or_conflicting_scheduler_options() {
    // Each of the first three values conflicts with the default of another timeout.
    assert_rejected("--heartbeat 30s", &["unhealthy_after", "--unhealthy-after 90s"]);
    assert_rejected("--unhealthy-after 10s", &["heartbeat", "--unhealthy-after"]);
    assert_rejected("--lease 40s", &["lease", "--lease 60s"]);
    assert_rejected("--heartbeat 0", &["heartbeat", "too short"]);
    assert_rejected("--heartbeat 10parsecs", &["--heartbeat", "parsecs"]);
    assert_rejected("--retries -1", &["--retries"]);
    assert_rejected("-q -v", &["--quiet", "--verbose"]);
}
