//! Runs the shell commands in the README and the tutorial, in order, against real SSH hosts.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use rustix::process::Signal;
use titan_tests::program::titan_path;
use titan_tests::test_cluster::TestCluster;
use titan_tests::test_env::{ProcessOutput, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::{HostSpec, wait_until};

use super::start_cluster_with;

const REPO_ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// Returns the commands in the `sh` code blocks of a Markdown page. Skips `cargo` commands, which the CI script
/// `.ci/minimal` tests instead.
fn extract_commands(page_path: &str) -> Vec<String> {
    let text = fs::read_to_string(Path::new(REPO_ROOT).join(page_path)).unwrap().replace("\\\n", "");
    let blocks = text.split("```sh\n").skip(1).map(|rest| rest.split("```").next().unwrap());
    let lines = blocks.flat_map(str::lines);
    lines
        .filter(|line| !line.is_empty() && !line.starts_with('#') && !line.starts_with("cargo "))
        .map(str::to_owned)
        .collect()
}

/// Runs the commands of a Markdown page on the client, and returns each command with its output.
///
/// Each command must succeed, with two exceptions. A command that ends in the comment `# press Ctrl-C` is interrupted
/// with SIGINT, and one that ends in `# exits with code 1` must exit with that code.
fn run_page_commands(cluster: &TestCluster, page_path: &str) -> Vec<(String, ProcessOutput)> {
    let bin_dir = cluster.testbed.dir().join("bin");
    fs::create_dir(&bin_dir).unwrap();
    symlink(titan_path(), bin_dir.join("titan")).unwrap();
    let run_command = |line: String| {
        let mut shell = cluster.testbed.command("sh");
        shell.args(["-c", &format!("PATH={}:$PATH; exec {line}", bin_dir.display())]);
        let mut process = TestProcess::spawn(shell.current_dir(cluster.testbed.client().work_dir()));
        let expected_exit_code = if line.ends_with("# press Ctrl-C") {
            wait_until(WAIT_TIMEOUT, "a task has printed a line", || !process.stdout().is_empty());
            process.send_signal(Signal::INT);
            130
        } else {
            i32::from(line.ends_with("# exits with code 1"))
        };
        println!("$ {line}");
        (line, process.wait().assert_exit_code(expected_exit_code))
    };
    extract_commands(page_path).into_iter().map(run_command).collect()
}

/// Returns the stdout of the first command that contains `fragment`.
fn stdout_of(outputs: &[(String, ProcessOutput)], fragment: &str) -> String {
    outputs
        .iter()
        .find(|(line, _)| line.contains(fragment))
        .unwrap_or_else(|| panic!("no command contains '{fragment}'"))
        .1
        .stdout_text()
}

#[test]
fn readme_examples_run_in_order() {
    let Some(cluster) = start_cluster_with(["render1", "render2", "render3"].map(HostSpec::new)) else { return };
    let work_dir = cluster.testbed.client().work_dir();
    // Copy the files that the README's commands use as inputs.
    let mut copy_command = Command::new("cp");
    copy_command.current_dir(REPO_ROOT).args(["-r", "README.md", "CHANGELOG.md", "examples"]).arg(&work_dir);
    assert!(copy_command.status().unwrap().success());
    let outputs = run_page_commands(&cluster, "README.md");
    assert!(stdout_of(&outputs, "wc -l").contains(" README.md\n"));
    assert!(fs::read(work_dir.join("mandelbrot.png")).unwrap().starts_with(b"\x89PNG"));
    // The README compresses each of the two Markdown files at three gzip levels.
    assert_eq!(cluster.read_files_in("gz").len(), 2 * 3);
    assert!(fs::read_to_string(work_dir.join("examples/report.csv")).unwrap().starts_with("day,product"));
    assert!(stdout_of(&outputs, "titan attach").contains("  README.md\n"));
}

#[test]
fn tutorial_steps_run_in_order() {
    let Some(cluster) = start_cluster_with(["render1", "render2"].map(HostSpec::new)) else { return };
    let outputs = run_page_commands(&cluster, "docs/tutorial.md");
    assert_eq!(stdout_of(&outputs, "cat b-3.out"), "50\n51\n52\n");
    assert!(stdout_of(&outputs, "--each-host").contains("render2\trender2\n"));
    assert_eq!(cluster.read_files_in("results")["b-3.out"], b"50\n51\n52\n");
    let logs_output = &outputs.iter().find(|(line, _)| line.starts_with("titan logs")).unwrap().1;
    logs_output.assert_stderr_contains("division by zero");
    // The tutorial interrupts a batch of 20 tasks and resumes it. Together, the two runs must print every task's line.
    let combined_stdout = stdout_of(&outputs, "Ctrl-C") + &stdout_of(&outputs, "titan resume");
    assert!((1..=20).all(|task| combined_stdout.contains(&format!("task {task} done\n"))), "{combined_stdout}");
}
