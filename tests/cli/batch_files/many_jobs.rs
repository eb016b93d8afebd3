//! Tests large generated batch files, with up to thousands of jobs.

use std::fmt::Write as _;

use rustix::process::Signal;
use titan_tests::program::titan_path;
use titan_tests::test_env::{TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::wait_until;

fn append_job(batch_file: &mut String, name: &str, shell_command: &str, dependencies: &[&str]) {
    let _ = writeln!(batch_file, "[[job]]\nname = \"{name}\"\nshell = \"{shell_command}\"\nafter = {dependencies:?}");
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn batch_check_handles_long_dependency_chain_in_reverse_order() {
    let env = TestEnv::new();
    let mut batch_file = String::new();
    // List each job before the job that it depends on.
    for i in (1..20_000).rev() {
        append_job(&mut batch_file, &format!("step{i}"), "true", &[&format!("step{}", i - 1)]);
    }
    append_job(&mut batch_file, "step0", "true", &[]);
    assert!(batch_file.len() > 1 << 20, "the batch file should exceed 1 MiB");
    env.write("b.toml", &batch_file);
    env.run_titan("batch --check b.toml")
        .assert_exit_code(0)
        .assert_stderr_contains("20000 jobs, 20000 tasks, no errors");
    // Make `step0` depend on `step9`, which creates a cycle.
    env.write(
        "b.toml",
        batch_file.replace("step0\"\nshell = \"true\"\nafter = []", "step0\"\nshell = \"true\"\nafter = [\"step9\"]"),
    );
    env.run_titan("batch --check b.toml").assert_exit_code(2).assert_stderr_contains("dependency cycle: step");
}

#[test]
fn input_may_come_from_distant_transitive_dependency() {
    let env = TestEnv::new();
    // Every job in a long chain reads the file that the first job, `mesh`, produces.
    let mut batch_file = "[[job]]\nname = 'mesh'\nshell = 'x'\noutputs = ['mesh.dat']\n".to_owned();
    let mut previous_job = "mesh".to_owned();
    for i in 0..5_000 {
        let name = format!("step{i}");
        append_job(&mut batch_file, &name, "true", &[&previous_job]);
        batch_file.push_str("inputs = ['mesh.dat']\n");
        previous_job = name;
    }
    append_job(&mut batch_file, "other", "true", &[]);
    env.write("b.toml", &batch_file);
    env.run_titan("batch --check b.toml").assert_exit_code(0);
    // Appending this line gives the same input to the last job, `other`, which does not depend on `mesh`.
    env.write("b.toml", batch_file + "inputs = ['mesh.dat']\n");
    env.run_titan("batch --check b.toml")
        .assert_exit_code(2)
        .assert_stderr_contains("'mesh.dat' is produced by 'mesh', which is not a dependency");
}

#[test]
fn job_count_may_exceed_open_file_limit() {
    let env = TestEnv::new();
    let mut batch_file = String::new();
    // 400 jobs, which run under a limit of 256 open files. Each `make` job writes a file that its `use` job prints.
    for i in 0..200 {
        append_job(&mut batch_file, &format!("make{i}"), &format!("echo {i} > {i}.made"), &[]);
        let name = format!("use{i}");
        let shell_command = format!("cat {i}.made");
        append_job(&mut batch_file, &name, &shell_command, &[&format!("make{i}")]);
    }
    env.write("b.toml", batch_file);
    let script = "ulimit -n 256 && exec \"$0\" batch -q b.toml";
    let output =
        TestProcess::spawn(env.command("sh").args(["-c", script]).arg(titan_path())).wait().assert_exit_code(0);
    let mut numbers: Vec<u32> = output.stdout_text().lines().map(|line| line.parse().unwrap()).collect();
    numbers.sort_unstable();
    assert!(numbers.into_iter().eq(0..200), "each file should be read exactly once");
}

#[test]
fn batch_with_many_jobs_has_short_status_and_resumes() {
    let env = TestEnv::new();
    let mut batch_file = String::new();
    // 100 jobs wait for the job `first`, which blocks until the file `go` exists. The job `last` waits for all of them.
    append_job(&mut batch_file, "first", "echo first; until test -e go; do sleep 0.05; done", &[]);
    let part_names: Vec<String> = (0..100).map(|i| format!("part{i}")).collect();
    for name in &part_names {
        append_job(&mut batch_file, name, "echo part", &["first"]);
    }
    append_job(&mut batch_file, "last", "echo last", &part_names.iter().map(String::as_str).collect::<Vec<_>>());
    env.write("b.toml", batch_file);
    let mut process = TestProcess::spawn(&mut env.titan_command("batch -v b.toml"));
    process.wait_for_stderr("task first started");
    wait_until(WAIT_TIMEOUT, "the status explains why jobs are waiting", || {
        let status = env.run_titan("status").stdout_text();
        status.lines().any(|line| line.starts_with("  part0 ") && line.ends_with(" 0/1 done, 1 waiting for first"))
    });
    let status = env.run_titan("status").stdout_text();
    assert!(status.lines().count() < 20, "{status}");
    process.send_signal(Signal::TERM);
    process.wait();
    env.write("go", "");
    let output = env.run_titan("resume").assert_exit_code(0);
    let lines: Vec<String> = output.stdout_text().lines().map(str::to_owned).collect();
    assert_eq!(lines.iter().filter(|line| *line == "part").count(), 100);
    assert_eq!(lines.last().map(String::as_str), Some("last"));
}
