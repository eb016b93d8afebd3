//! Tests batch files as pipelines that are run again and again. The `pipeline_oracle` module tests random ones.

mod accept;
mod consistency;
mod failure_outputs;
mod fan_out;
mod file_lists;
mod local_jobs;
mod named_files;
mod old_files;
mod optional;
mod outside;
mod plan;
mod record;
mod reuse;
mod rows;
mod sheets;
mod temporary;

use titan_tests::test_env::shell_hosts::write_shell_cluster;
use titan_tests::test_env::{ProcessOutput, TestEnv};

/// Selects the host of [`with_host`].
const ON_HOST: &str = "--cluster c.toml";
const DETACHED: &str = "--cluster c.toml --detach";
/// Options for each way to run a batch.
const ALL_MODES: [&str; 3] = ["--local", ON_HOST, DETACHED];

/// Creates a project whose `b.toml` has one `[[job]]` for each element of `jobs`. Keys are separated by ` | `.
fn project(preamble: &str, jobs: &[&str]) -> TestEnv {
    let env = TestEnv::new();
    let tables: String = jobs.iter().map(|job| format!("[[job]]\n{}\n", job.replace(" | ", "\n"))).collect();
    env.write("b.toml", format!("{preamble}\n{tables}"));
    env
}

fn with_host(env: TestEnv) -> TestEnv {
    write_shell_cluster(&env, &["alpha"], /* slots */ 2);
    env
}

/// Runs the batch file to its end. A detached batch is downloaded.
#[track_caller]
fn try_run(env: &TestEnv, options: &str) -> ProcessOutput {
    let output = env.run_titan(format!("batch b.toml {options}").trim());
    let is_detached = options.contains("--detach") && !options.contains("--dry-run") && output.exit_code == 0;
    if is_detached { env.run_titan("attach") } else { output }
}

#[track_caller]
fn run(env: &TestEnv, options: &str) -> ProcessOutput {
    try_run(env, options).assert_exit_code(0)
}

#[track_caller]
fn sh(env: &TestEnv, script: &str) -> ProcessOutput {
    env.run_sh(script).assert_exit_code(0)
}

/// Returns the comments of `--reuse --dry-run`.
#[track_caller]
fn predictions(env: &TestEnv, options: &str) -> Vec<String> {
    let text = run(env, &format!("--reuse --dry-run {options}")).stdout_text();
    text.lines().filter_map(|line| line.strip_prefix("# ")).map(str::to_owned).collect()
}

/// Runs the batch file, and returns the lines that its tasks print.
#[track_caller]
fn printed(env: &TestEnv, options: &str) -> String {
    sorted_lines(&run(env, options))
}

/// Joins the lines of stdout by commas. They are sorted, because independent tasks can finish in any order.
fn sorted_lines(output: &ProcessOutput) -> String {
    let text = output.stdout_text();
    let mut lines: Vec<&str> = text.lines().collect();
    lines.sort_unstable();
    lines.join(",")
}
