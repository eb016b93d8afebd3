//! Tests persistent workers (`titan map --persistent`).

mod files;
mod lifetime;
mod protocol;
mod resources;

use titan_tests::test_env::shell_hosts::write_shell_cluster;
use titan_tests::test_env::{ProcessOutput, TestEnv};

/// Returns a worker's script, which runs `start` once and then `task` for each line. The line is in `$v`.
fn worker(start: &str, task: &str) -> String {
    format!("{start}\nwhile IFS= read -r v; do {task}\necho $? >&0; done")
}

/// Returns the command that runs `script` as a persistent worker, with output in input order.
fn map_command(env: &TestEnv, options: &str, script: &str, values: &str) -> String {
    let script_path = env.home().join("worker.sh");
    std::fs::write(&script_path, script).unwrap();
    format!("$titan map --persistent -k {options} -s \"$(cat {})\" {values}", script_path.display())
}

fn map(env: &TestEnv, options: &str, script: &str, values: &str) -> ProcessOutput {
    env.run_sh(&map_command(env, options, script, values))
}

/// Creates an environment whose cluster file has one host with this number of slots.
fn env_with_host(slots: u32) -> TestEnv {
    let env = TestEnv::new();
    write_shell_cluster(&env, &["alpha"], slots);
    env
}

/// Runs `test` with the options for one local slot, and for one remote slot. Only a local agent reads inputs in place.
fn on_local_and_remote_host(test: impl Fn(&TestEnv, &str)) {
    for host_options in ["--local -j1", "--cluster c.toml"] {
        let env = env_with_host(1);
        test(&env, host_options);
        env.wait_for_cleanup();
    }
}

/// Returns the words of a command's stdout, separated by single spaces.
fn words(output: &ProcessOutput) -> String {
    output.stdout_text().split_whitespace().collect::<Vec<_>>().join(" ")
}
