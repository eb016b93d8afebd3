//! Tests of the Python executor, and of `titan map --embedded`, which it drives. Most of them are in `tests/python`.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Stdio};

use rustix::process::Signal;
use serde_json::Value;
use titan_tests::python_package::{activation_script, checkout_dir};
use titan_tests::test_env::TestEnv;
use titan_tests::test_env::contract::JsonContract;
use titan_tests::test_env::process::send_signal;

/// Runs a file of `tests/python` as the main module, as a user's script is run.
fn run_python_tests(file_name: &str) {
    let Some(activate) = activation_script() else { return };
    let env = TestEnv::new();
    let source_dir = checkout_dir().join("tests/python");
    env.run_sh(&format!(
        "{activate}; cp '{0}/{file_name}' '{0}/support.py' . && python3 {file_name}",
        source_dir.display()
    ))
    .assert_exit_code(0);
    env.wait_for_cleanup();
}

#[test]
fn calls_behave_like_local_ones() {
    run_python_tests("test_calls.py");
}

#[test]
fn workers_share_the_globals_of_a_script() {
    run_python_tests("test_globals.py");
}

#[test]
fn failure_affects_only_its_own_future() {
    run_python_tests("test_failures.py");
}

#[test]
fn calls_stop_with_their_program() {
    run_python_tests("test_stopping.py");
}

#[test]
fn hosts_get_modules_and_arguments() {
    run_python_tests("test_hosts.py");
}

#[test]
fn python_package_has_version_of_titan() {
    let pyproject = std::fs::read_to_string(checkout_dir().join("python/pyproject.toml")).unwrap();
    assert!(pyproject.contains(&format!("\nversion = \"{}\"\n", env!("CARGO_PKG_VERSION"))));
}

/// Starts an embedded batch with a task that prints a line and keeps running. Returns once the line has arrived.
fn start_embedded_batch(env: &TestEnv) -> (Child, BufReader<ChildStdout>) {
    let script = "exec $titan map --local --persistent --embedded -C , -s 'read -r line; echo started; sleep 100'";
    let mut titan = env.sh_command(script).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    titan.stdin.as_ref().unwrap().write_all(b"name,data\n").unwrap();
    let mut stdout = BufReader::new(titan.stdout.take().unwrap());
    let mut line = String::new();
    stdout.read_line(&mut line).unwrap();
    let output: Value = serde_json::from_str(&line).unwrap();
    assert_eq!((&output["type"], &output["data"]), (&"chunk".into(), &"started\n".into()));
    (titan, stdout)
}

fn assert_cancelled(env: &TestEnv, mut titan: Child) {
    // `wait` would close stdin first.
    let _stdin = titan.stdin.take();
    assert_eq!(titan.wait().unwrap().code(), Some(1));
    env.wait_for_cleanup();
    let status = env.run_titan("status --json").single_json_object();
    assert_eq!((&status["state"], &status["resume_command"]), (&"CANCELLED".into(), &Value::Null));
    env.run_titan("resume map").assert_exit_code(2).assert_stderr_contains("only the program that started it");
}

#[test]
fn closed_stdout_cancels_embedded_batch() {
    let env = TestEnv::new();
    let (titan, stdout) = start_embedded_batch(&env);
    env.run_titan("detach").assert_exit_code(2).assert_stderr_contains("cannot detach");
    drop(stdout);
    assert_cancelled(&env, titan);
}

#[test]
fn signal_cancels_embedded_batch() {
    let env = TestEnv::new();
    let (titan, _stdout) = start_embedded_batch(&env);
    send_signal(titan.id(), Signal::TERM);
    assert_cancelled(&env, titan);
}

#[test]
fn embedded_task_gets_its_files_and_shows_only_its_name() {
    let env = TestEnv::new();
    env.write("a", "from a\n");
    env.write(
        "worker",
        r#"while read -r name data files; do cat $files </dev/null; printf '\377' >&2; echo $data >&0; done"#,
    );
    let script = "printf 'first,0,a\\nsecond,3\\n' | $titan map --local -j1 --persistent --embedded -C , --base worker sh worker";
    let output = env.run_sh(script).assert_exit_code(1);
    let mut objects = output.json_lines();
    objects.extend(output.stderr.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()));
    let contract = JsonContract::load();
    for object in &objects {
        contract.assert_conforms(object);
    }
    let events_of = |task: u32| {
        let of_task = objects.iter().filter(|object| object["task"] == task);
        of_task.map(|object| object.get("data").unwrap_or(&object["state"]).to_string()).collect::<Vec<_>>()
    };
    assert!(events_of(0).contains(&r#""from a\n""#.to_owned()));
    assert_eq!(events_of(0).last().unwrap(), r#""COMPLETED""#);
    assert_eq!(events_of(1), [r#"{"base64":"/w=="}"#, r#""FAILED""#]);
    let listed_values: Vec<_> =
        env.run_titan("tasks --json").json_lines().iter().map(|task| task["values"].to_string()).collect();
    assert_eq!(listed_values, [r#"["first"]"#, r#"["second"]"#]);
}
