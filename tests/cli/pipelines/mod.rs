//! Tests batch files as pipelines that are run again and again. The `pipeline_oracle` module tests random ones.

mod fan_out;
mod old_files;
mod reuse;
mod rows;

use titan_tests::test_env::{ProcessOutput, TestEnv};

/// Creates a project whose `b.toml` has one `[[job]]` for each element of `jobs`. Keys are separated by ` | `.
fn project(preamble: &str, jobs: &[&str]) -> TestEnv {
    let env = TestEnv::new();
    let tables: String = jobs.iter().map(|job| format!("[[job]]\n{}\n", job.replace(" | ", "\n"))).collect();
    env.write("b.toml", format!("{preamble}\n{tables}"));
    env
}

#[track_caller]
fn run(env: &TestEnv, options: &str) -> ProcessOutput {
    env.run_titan(format!("batch b.toml {options}").trim()).assert_exit_code(0)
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
