//! Tests for `--pipe` and `--pipepart`, which split the input into chunks and pass each chunk to a remote task on
//! stdin.

use std::fs::{self, File};
use std::io::{BufWriter, Write};

use super::{NO_FAULTS, run_titan, start_cluster, wait_for_completed_and_running, wait_for_running_tasks};
use titan_tests::test_cluster::{BLOCKING_SCRIPT, ClusterFileBuilder};
use titan_tests::test_env::{ProcessOutput, TestProcess};

const TWO_HOSTS: [&str; 2] = ["alpha", "beta"];

/// Returns CSV rows without a header. Each row has a quoted field with a newline, at which titan must not split.
fn csv_rows() -> String {
    (1..=100_000).map(|number| format!("{number},\"first\n{number},second\"\n")).collect()
}

#[test]
fn chunked_output_matches_serial_run() {
    let Some(cluster) = start_cluster(2) else { return };
    let input_path = cluster.write("table.csv", &format!("id,text\n{}", csv_rows()));
    let cluster_path = cluster.write_cluster_file(
        &ClusterFileBuilder::with_hosts(&TWO_HOSTS, NO_FAULTS).scheduler_setting("min_workers = 2"),
    );
    // With `--csv`, every chunk starts with the header, which `tail -n +2` removes. Each task also prints its host's
    // name to stderr, which shows that both hosts received chunks.
    for input_args in [&["--pipe"][..], &["--pipepart", "-a", "table.csv"]] {
        let map_args = ["map", "--cluster", cluster_path.to_str().unwrap(), "--csv", "-k", "--block", "200k"];
        let mut command =
            cluster.titan_command([&map_args[..], input_args, &["-s", "tail -n +2; hostname >&2"]].concat());
        let output =
            ProcessOutput::from(command.stdin(File::open(&input_path).unwrap()).output().unwrap()).assert_exit_code(0);
        assert!(
            output.assert_stderr_contains("alpha").assert_stderr_contains("beta").stdout_text() == csv_rows(),
            "{input_args:?}"
        );
    }
}

#[test]
fn detached_chunks_survive_host_loss() {
    for input_args in [&["--pipe"][..], &["--pipepart", "-a", "table.csv"]] {
        let Some(cluster) = start_cluster(2) else { return };
        let input_path = cluster.write("table.csv", &format!("id,text\n{}", csv_rows()));
        let cluster_path =
            cluster.write_cluster_file(&ClusterFileBuilder::with_hosts(&TWO_HOSTS, NO_FAULTS).short_lease());
        let map_args =
            ["map", "--cluster", cluster_path.to_str().unwrap(), "--detach", "-j2", "--csv", "-k", "--block", "200k"];
        let script = format!("{BLOCKING_SCRIPT}; tail -n +2");
        let mut command = cluster.titan_command([&map_args[..], input_args, &["-s", &script]].concat());
        ProcessOutput::from(command.stdin(File::open(&input_path).unwrap()).output().unwrap()).assert_exit_code(0);
        // Wait until both slots of each host hold a blocked task.
        wait_for_running_tasks(&cluster, 4);
        cluster.testbed.host("beta").power_off();
        cluster.unblock_tasks(&TWO_HOSTS);
        assert!(run_titan(&cluster, &["attach"]).assert_exit_code(0).stdout_text() == csv_rows(), "{input_args:?}");
    }
}

/// During the batch, one host is powered off, one is drained and one is added. `TITAN_TEST_CSV_BYTES` overrides the
/// size of the input file.
#[test]
fn output_matches_serial_run_while_hosts_change() {
    const HOSTS: [&str; 4] = ["alpha", "beta", "gamma", "delta"];
    /// Removes the CSV header, which titan repeats in every chunk, and converts the rows to uppercase.
    const FILTER_SCRIPT: &str = "tail -n +2 | tr a-z A-Z";
    let Some(cluster) = start_cluster(4) else { return };
    let min_input_bytes = std::env::var("TITAN_TEST_CSV_BYTES").map_or(30_000_000, |value| value.parse().unwrap());
    let input_path = cluster.write("table.csv", "");
    let output_path = cluster.unique_work_path("out");
    // Write a header, followed by rows of varying length that contain quoted newlines and escaped quotes.
    let mut file = BufWriter::new(File::create(&input_path).unwrap());
    let mut written_bytes = 0;
    while written_bytes < min_input_bytes {
        let row = format!(
            "{written_bytes},\"{}\",\"first {written_bytes}\n\"\"second\"\"\"\n",
            "text ".repeat(written_bytes % 40)
        );
        let row = if written_bytes == 0 { "id,text,lines\n" } else { &row };
        file.write_all(row.as_bytes()).unwrap();
        written_bytes += row.len();
    }
    drop(file);

    let cluster_path = cluster.write_cluster_file(&ClusterFileBuilder::with_hosts(&HOSTS, NO_FAULTS).short_lease());
    let block_size = (min_input_bytes / 100).to_string();
    // `{#}` is the task number, so every chunk after the first 30 blocks.
    let script = format!("test {{#}} -le 30 || {{ {BLOCKING_SCRIPT}; }}; hostname >&2; {FILTER_SCRIPT}");
    let map_args = ["map", "--cluster", cluster_path.to_str().unwrap(), "-S", "alpha,beta,gamma", "-j1"];
    let split_args = ["--pipepart", "-a", "table.csv", "--csv", "--block", &block_size, "-k", "-s", &script];
    let process = TestProcess::spawn_with_stdout(
        &mut cluster.titan_command([&map_args[..], &split_args].concat()),
        File::create(&output_path).unwrap(),
    );
    // The first 30 chunks complete, then each of the three hosts blocks on one chunk.
    wait_for_completed_and_running(&cluster, 30, 3);
    cluster.testbed.host("alpha").power_off();
    // Select the batch by its default name, `map`.
    run_titan(&cluster, &["host", "drain", "map", "beta"]).assert_exit_code(0);
    run_titan(&cluster, &["host", "add", "map", "delta"]).assert_exit_code(0);
    cluster.wait_for_status("delta is connected", |status| {
        let mut workers = status["workers"].as_array().into_iter().flatten();
        workers.any(|worker| worker["host"] == "delta" && worker["state"] == "healthy")
    });
    cluster.unblock_tasks(&HOSTS);
    process.wait().assert_exit_code(0).assert_stderr_contains("\ndelta\n");
    // Filter the whole input in one process, and compare the result with titan's output (`$0`).
    let mut comparison_command = std::process::Command::new("sh");
    comparison_command
        .args(["-c", &format!("{FILTER_SCRIPT} | cmp - \"$0\"")])
        .arg(&output_path)
        .stdin(File::open(&input_path).unwrap());
    assert!(comparison_command.status().unwrap().success());
    assert_eq!(fs::metadata(output_path).unwrap().len() as usize, written_bytes - "id,text,lines\n".len());
}
