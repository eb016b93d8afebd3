//! Tests that `titan run` rejects invalid arguments with exit code 2, an error and a hint, before it starts a batch.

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
fn rejects_invalid_width() {
    assert_rejected("--width 1e-6000", &["--width", "below the minimum of 1e-5000", "hint:"]);
    for width in ["0", "-3", "nan", "inf", "1e7"] {
        assert_rejected(&format!("--width {width}"), &["--width", "positive", "hint:"]);
    }
    assert_rejected("--width wide", &["--width", "'wide'", "hint:"]);
}

#[test]
fn rejects_empty_oversized_or_malformed_size() {
    for size in ["0x10", "10x0", "0x0", "2000000x10", "10x2000000", "4294967295x4294967295"] {
        assert_rejected(&format!("--size {size}"), &["--size", "pixels", "hint:"]);
    }
    // Each side is within its limit, but the total number of pixels is not.
    assert_rejected("--size 1000000x1000000", &["--size", "131072x131072"]);
    for size in ["12", "x", "-4x4", "4x4x4", "99999999999999999999x1", "4.5x4"] {
        assert_rejected(&format!("--size {size}"), &["--size", &format!("'{size}'"), "4096x4096"]);
    }
}

#[test]
fn rejects_invalid_iterations_and_center() {
    // Each error includes an example of a valid value.
    for iterations in ["0", "4294967295", "-5", "many"] {
        assert_rejected(&format!("--iterations {iterations}"), &["--iterations", "1000"]);
    }
    for center in ["1", "1,", "a,b", "nan,0", "0,inf", "1e9,0"] {
        assert_rejected(&format!("--center {center}"), &["--center", "-0.746,0.102"]);
    }
}

#[test]
fn rejects_invalid_tile_grid() {
    assert_rejected("--size 16x16 --tiles 17x2", &["--tiles", "17x2", "16x16", "--tiles auto"]);
    assert_rejected("--size 16x16 --tiles 0x2", &["--tiles", "--tiles auto"]);
    assert_rejected("--size 4096x4096 --tiles 4096x4096", &["--tiles", "--tiles auto"]);
    assert_rejected("--tiles many", &["--tiles", "'many'", "auto"]);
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
fn unknown_name_error_suggests_closest_match() {
    assert_rejected("--view seahorze", &["--view", "'seahorse'"]);
    assert_rejected("--palette fir", &["--palette", "'fire'"]);
    assert_rejected("--policy least-loded", &["--policy", "'least-loaded'"]);
    assert_rejected("--progress bars", &["--progress", "'bar'"]);
    assert_rejected("--sizes 1x1", &["--size"]);
    assert_rejected("--view nowhere", &["full", "titan", "seahorse", "elephant", "spiral", "minibrot"]);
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
fn rejects_invalid_host_list() {
    for (hosts, message) in [
        ("a,,b", "empty host"),
        (",", "empty host"),
        ("a,a", "twice"),
        (":,:", "twice"),
        ("0/a", "slots"),
        ("4/", "missing the host"),
        ("-oProxyCommand=x", "starts with '-'"),
        ("a:99999", "port"),
        ("me@", "host"),
        ("[::1", "]"),
    ] {
        assert_rejected(&format!("--hosts={hosts}"), &["--hosts", message]);
    }
    assert_rejected("--cluster nofile.toml", &["nofile.toml", "hint:"]);
}

#[test]
fn rejects_invalid_slot_and_agent_counts() {
    assert_rejected("-j0", &["--jobs", "concurrent tasks must be at least 1"]);
    assert_rejected("-j 0%", &["--jobs"]);
    assert_rejected("--slots many", &["--jobs", "50%"]);
    assert_rejected("-j 999999", &["--jobs"]);
    assert_rejected("--local=0", &["--local", "1 to"]);
    assert_rejected("--local=99999", &["--local", "1 to"]);
    assert_rejected("--local=many", &["--local", "a number of agents"]);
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
