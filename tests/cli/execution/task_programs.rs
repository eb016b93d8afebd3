//! Tests for how titan locates and spawns a task's program, reports spawn errors, and kills leftover processes.

use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use titan_tests::test_env::{ProcessOutput, TestEnv, TestProcess};

/// Returns a command that runs a bash script. In the script, `$titan` is the program under test, and `$older` runs a
/// program on a simulated older system.
fn bash_command(env: &TestEnv, script: &str) -> Command {
    let mut command = env.command("bash");
    command.args(["-c", script]).env("older", env!("CARGO_BIN_EXE_older"));
    command
}

#[track_caller]
fn run_bash(env: &TestEnv, script: &str) -> ProcessOutput {
    TestProcess::spawn(&mut bash_command(env, script)).wait()
}

/// Asserts that `script` succeeds, prints `expected_stdout`, and writes nothing to stderr.
#[track_caller]
fn assert_prints(env: &TestEnv, script: &str, expected_stdout: &str) {
    let output = run_bash(env, script).assert_exit_code(0);
    assert_eq!((output.stdout_text().as_str(), output.stderr.as_str()), (expected_stdout, ""), "{script}");
}

/// Asserts that `script` exits with code 1 and that its stderr contains each of `expected_messages`.
#[track_caller]
fn assert_fails_with(env: &TestEnv, script: &str, expected_messages: &[&str]) {
    let output = run_bash(env, script).assert_exit_code(1);
    for message in expected_messages {
        assert!(output.stderr.contains(message), "{script}: '{message}' not found in: {}", output.stderr);
    }
}

/// Creates an environment with the given files, each specified as `(name, mode, contents)`.
fn env_with_files(files: &[(&str, u32, &str)]) -> TestEnv {
    let env = TestEnv::new();
    for (name, mode, contents) in files {
        let path = env.write(name, "");
        titan_tests::program::write_executable(&path, contents.as_bytes());
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(*mode)).expect("failed to set the file mode");
    }
    env
}

#[test]
fn path_search_skips_non_executable_entries() {
    let env = env_with_files(&[
        ("a/tool/file", 0o644, ""),
        ("b/tool", 0o644, "#!/bin/sh\necho no program\n"),
        ("c/tool", 0o755, "#!/bin/sh\necho found $1\n"),
        ("b/other", 0o644, ""),
    ]);
    // `a/tool` is a directory, and `b/tool` is not executable.
    assert_prints(&env, "PATH=$PWD/a:$PWD/b:$PWD/c:$PATH; $titan map tool ::: 1", "found 1\n");
    // If the only match is not executable, the job log's seventh column has exit code 126, as a shell would report.
    let script = "PATH=$PWD/a:$PWD/b:$PATH; $titan map --joblog log other ::: 1";
    assert_fails_with(&env, script, &["b/other is not executable: permission denied (chmod +x "]);
    let joblog = env.read_text("log");
    assert_eq!(joblog.lines().nth(1).unwrap().split('\t').nth(6), Some("126"), "{joblog}");
}

#[test]
fn relative_path_entries_resolve_against_task_dir() {
    let env = env_with_files(&[
        ("bin/tool", 0o755, "#!/bin/sh\necho titan\n"),
        ("there/bin/tool", 0o755, "#!/bin/sh\necho \"$0 $1\"\n"),
        ("there/plain", 0o755, "#!/bin/sh\necho \"$0 $1\"\n"),
    ]);
    assert_prints(&env, "PATH=bin:$PATH; $titan map --workdir there tool ::: 1", "bin/tool 1\n");
    // An empty entry in `PATH` means the current directory.
    assert_prints(&env, "PATH=$PATH:; $titan map --workdir there plain ::: 1", "./plain 1\n");
    assert_prints(&env, "$titan map --workdir there ./plain ::: 1", "./plain 1\n");
    assert_prints(&env, "$titan map --setup 'PATH=$PWD/there:$PATH' plain ::: 1 | sed 's,.*/,,'", "plain 1\n");
}

#[test]
fn script_without_shebang_runs_under_sh() {
    let env = env_with_files(&[
        ("run", 0o755, "echo \"$0 $1\"\n"),
        ("empty", 0o755, ""),
        ("there/run", 0o755, "echo \"$0 $1\"\n"),
    ]);
    assert_prints(&env, "$titan map ./run ::: 'a  b'", "./run a  b\n");
    assert_prints(&env, "$titan map --workdir there ./run ::: 1", "./run 1\n");
    assert_prints(&env, "$titan map ./empty ::: 1", "");
}

#[test]
fn crlf_shebang_error_suggests_command_that_fixes_it() {
    for shebang in ["#!/bin/sh", "#!/usr/bin/env bash", "#!/bin/bash -e"] {
        let env = env_with_files(&[("run it", 0o755, &format!("{shebang}\r\necho $1\r\n"))]);
        let script = "$titan map './run it' ::: 1";
        assert_fails_with(&env, script, &["the shebang line ends in CRLF", "perl -pi -e 's/\\r$//' './run it'"]);
        assert_prints(&env, &format!("perl -pi -e 's/\\r$//' './run it'; {script}"), "1\n");
    }
    // The same hint is shown if a shell, rather than titan, runs the script.
    let env = env_with_files(&[("run.sh", 0o755, "#!/bin/bash\r\necho $1\r\n")]);
    let expected_error = "exit 127: ./run.sh: the shebang line ends in CRLF";
    assert_fails_with(
        &env,
        "$titan map -s 'cd . && ./run.sh {}' ::: 1",
        &[expected_error, "perl -pi -e 's/\\r$//' ./run.sh"],
    );
}

#[test]
fn error_names_missing_program_interpreter_or_loader() {
    let env = env_with_files(&[("run.pl", 0o755, "#!/opt/none/perl -w\nprint 1;\n")]);
    assert_fails_with(
        &env,
        "$titan map no-such-program ::: 1",
        &["no-such-program: command not found on localhost (PATH="],
    );
    let interpreter_error = "./run.pl on localhost: interpreter /opt/none/perl does not exist";
    assert_fails_with(&env, "$titan map ./run.pl ::: 1", &["cannot start ", interpreter_error]);
    assert_fails_with(
        &env,
        "$titan map -s 'true; ./run.pl {}' ::: 1",
        &["./run.pl: interpreter /opt/none/perl does not exist"],
    );
    // Copy a real program, and replace the path of its dynamic loader with one that does not exist. The new path has
    // the same length, so that the offsets in the ELF file stay valid.
    let script = "sed 's,/ld-linux,/ld-absent,' \"$(command -v env)\" > tool; chmod +x tool; $titan map ./tool ::: 1";
    assert_fails_with(&env, script, &["cannot start ./tool on localhost: loader /lib", "/ld-absent"]);
}

#[test]
fn exported_bash_function_runs_as_command() {
    let env = env_with_files(&[("bin/both", 0o755, "#!/bin/sh\necho program\n")]);
    let function_definitions = r#"f() { [[ $# -gt 0 ]] && printf '<%s>' "$@"; echo; }; g-h() { f "$1"; }; both() { echo function; }
        export -f f g-h both"#;
    let assert_map_prints = |args: &str, expected: &str| {
        assert_prints(&env, &format!("{function_definitions}\n$titan map -k {args}"), expected);
    };
    assert_map_prints("f ::: 'a  b' '$x' \"it's\"", "<a  b>\n<$x>\n<it's>\n");
    assert_map_prints("f x{} ::: a ::: b", "<xa b>\n");
    assert_map_prints("g-h ::: a", "<a>\n");
    assert_map_prints("-s 'f {} | tr a-z A-Z' ::: 'a  b' f", "<A  B>\n<F>\n");
    assert_map_prints("-s 'for x in {}; do f $x; done' ::: 1", "<1>\n");
    // A program in `PATH` takes precedence over a function with the same name.
    assert_prints(&env, &format!("{function_definitions}\nPATH=$PWD/bin:$PATH; $titan map both ::: 1"), "program\n");
}

#[test]
fn env_option_copies_bash_function_to_remote_host() {
    let env = TestEnv::new();
    env.write(
        "c.toml",
        format!(
            "[[host]]\nname = \"far\"\ncommand = [\"env\", \"-i\", \"HOME={}\", \"PATH=/usr/bin:/bin\", \"sh\"]\n",
            env.home().display()
        ),
    );
    let script_with_options =
        |options: &str| format!("f() {{ echo \"f $1\"; }}; export -f f; $titan map --cluster c.toml {options} f ::: 1");
    assert_prints(&env, &script_with_options("--env f"), "f 1\n");
    run_bash(&env, &script_with_options(""))
        .assert_exit_code(2)
        .assert_stderr_contains("'f' is a local shell function")
        .assert_stderr_contains("--env f");
}

#[test]
fn leftover_background_processes_are_killed_and_reported_once() {
    let env = TestEnv::new();
    let script_template = "$titan map OPTION -s 'nohup sleep 1000 > /dev/null 2>&1 & echo {}' ::: 1 2 3 | sort";
    let output = run_bash(&env, &script_template.replace("OPTION", "-j2")).assert_exit_code(0);
    assert_eq!(output.stdout_text(), "1\n2\n3\n");
    output.assert_stderr_count(1, "left background processes running, which were killed: sleep (");
    assert_eq!(output.stderr.lines().count(), 1, "{}", output.stderr);
    env.wait_for_cleanup();
    // `-q` suppresses the report.
    assert_prints(&env, &script_template.replace("OPTION", "-q"), "1\n2\n3\n");
    // A process that has left the task's session is also killed and reported.
    run_bash(&env, "$titan map -s 'setsid sleep 1000 & exit 3' ::: 1")
        .assert_exit_code(1)
        .assert_stderr_contains("left background processes running, which were killed: sleep (");
    // Titan does not report leftover processes if it killed the task itself.
    run_bash(&env, "$titan map --timeout 300ms -s 'sleep 1000 & wait; : {}' ::: 1")
        .assert_exit_code(1)
        .assert_stderr_excludes("left");
    env.wait_for_cleanup();
}

#[test]
fn daemon_with_cleared_environment_is_killed_with_task() {
    let env = TestEnv::new();
    env.write("daemon.sh", "echo $$ >pid; exec sleep 1000");
    // The first attempt starts a daemon and fails. The retry succeeds only if the daemon is no longer running.
    let start_daemon = "env -i setsid sh daemon.sh & until test -s pid; do sleep 0.01; done; exit 1";
    let script =
        format!("if test $TITAN_ATTEMPT = 1; then {start_daemon}; fi; ! grep -s sleeping /proc/$(cat pid)/status");
    TestProcess::spawn(env.titan_command("map --retries 1 -n0 -s").args([&script, ":::", "1"]))
        .wait()
        .assert_exit_code(0);
}

#[test]
fn short_lived_background_process_is_allowed_to_finish() {
    let env = TestEnv::new();
    // The process substitution outlives the task's main process by 10 ms.
    assert_prints(&env, "$titan map -k bash -c 'echo {} > >(sleep 0.01; tee log{})' ::: 1 2", "1\n2\n");
    assert_eq!(env.read("log2"), b"2\n");
}

#[test]
fn commands_run_on_systems_without_newer_syscalls() {
    // `kernel` rejects the syscalls added after Linux 4.18, and `emulator` rejects `clone` with `CLONE_PIDFD`.
    for system in ["kernel", "emulator"] {
        let env = TestEnv::new();
        let script = format!("$older {system} $titan map -k -s 'echo {{}}; exit {{}}' ::: 0 0 3");
        let output = run_bash(&env, &script).assert_exit_code(1);
        assert_eq!(output.stdout_text(), "0\n0\n3\n", "{system}: {}", output.stderr);
        output.assert_stderr_contains("exit 3");
        assert_prints(
            &env,
            &format!("seq 200 | $older {system} $titan map -j8 -k echo | cksum"),
            &sh_stdout("seq 200 | cksum"),
        );
        assert_fails_with(
            &env,
            &format!("$older {system} $titan map --timeout 200ms sleep ::: 60"),
            &["timed out after 200ms"],
        );
        assert_fails_with(
            &env,
            &format!("$older {system} $titan map no-such-program ::: 1"),
            &["command not found on localhost"],
        );
        // On a host that titan reaches through a command, as with SSH, the agent runs detached from its connection.
        // That is a different way of starting it, so test it too.
        env.write_cluster("[[host]]\nname = \"shell\"\ncommand = [\"sh\"]\n");
        assert_prints(
            &env,
            &format!("$older {system} $titan map --cluster c.toml -o {{}}.txt -s 'echo {{}} > {{}}.txt' ::: 1"),
            "",
        );
        assert_eq!(env.read("1.txt"), b"1\n");
        run_bash(&env, &format!("$older {system} $titan run mandelbrot --size 64x64 -o a.png")).assert_exit_code(0);
        env.wait_for_cleanup();
    }
}

/// Runs a shell script and returns its stdout.
fn sh_stdout(script: &str) -> String {
    let output = Command::new("/bin/sh").args(["-c", script]).output().expect("failed to run /bin/sh");
    String::from_utf8(output.stdout).expect("stdout should be UTF-8")
}
