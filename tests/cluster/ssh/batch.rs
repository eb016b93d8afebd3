//! Tests that `titan map` and `titan batch` produce each output exactly once and match a local run, even if hosts fail
//! midway.

use std::process::Stdio;

use super::{NO_FAULTS, run_titan, start_cluster};
use titan_tests::test_cluster::{
    BLOCKING_SCRIPT, CLEANUP_TIMEOUT, ClusterFileBuilder, SIGKILL_CLEANUP_TIMEOUT, TestCluster,
};
use titan_tests::test_env::TestProcess;

const HOSTS: [&str; 3] = ["alpha", "beta", "gamma"];
const INPUT_COUNT: usize = 36;

fn input_paths() -> Vec<String> {
    (0..INPUT_COUNT).map(|number| format!("in/{number}")).collect()
}

/// Spawns `titan map` on all three hosts, and waits until each host has completed one task and has a blocked task in
/// both of its slots.
fn spawn_blocked_map(cluster: &TestCluster, options: &[&str], script: &str) -> TestProcess {
    for host in cluster.testbed.hosts() {
        host.exec("mkdir -m 777 /run/tasks");
    }
    // Only the first task to start on each host can create `/run/tasks/first`, so all later tasks block. The task
    // number cannot identify that first task, because a task whose input has arrived overtakes earlier tasks that are
    // still waiting for theirs.
    let script = format!("mkdir /run/tasks/first 2>/dev/null || {BLOCKING_SCRIPT}; {script}");
    let cluster_path = cluster.write_cluster_file(
        &ClusterFileBuilder::with_hosts(&HOSTS, NO_FAULTS).short_lease().scheduler_setting("min_workers = 3"),
    );
    let inputs = input_paths();
    let args = ["map", "--cluster", cluster_path.to_str().unwrap(), "-j2", "-v"]
        .into_iter()
        .chain(options.iter().copied())
        .chain(["-s", &script, ":::"])
        .chain(inputs.iter().map(String::as_str));
    let mut process = TestProcess::spawn(cluster.titan_command(args).stdin(Stdio::null()));
    // Each of the three hosts starts one task that completes and two that block.
    process.wait_for_stderr_count(3 + 6, " started on ");
    // Remove the directory so that it does not count as a leftover. `chmod 0` keeps a task from creating `first` again
    // during the removal.
    for host in cluster.testbed.hosts() {
        host.exec("chmod 0 /run/tasks && rm -r /run/tasks");
    }
    process
}

fn start_cluster_with_inputs() -> Option<TestCluster> {
    let cluster = start_cluster(3)?;
    for input in input_paths() {
        cluster.write(&input, &input.repeat(1_000));
    }
    Some(cluster)
}

#[test]
fn outputs_survive_agent_crash_partition_and_power_loss() {
    let Some(cluster) = start_cluster_with_inputs() else { return };
    let mut process = spawn_blocked_map(&cluster, &["-i", "{}", "-o", "out/{/}"], "tr a-z A-Z < {} > out/{/}");
    // Each host fails in a different way: gamma is partitioned temporarily, alpha's agent is killed, and beta loses
    // power. Only the agent has the argument `watched` in its command line.
    cluster.testbed.host("gamma").partition();
    process.wait_for_stderr("gamma: no heartbeat for");
    cluster.testbed.host("alpha").kill_matching("watched");
    process.wait_for_stderr("alpha: worker lost");
    cluster.testbed.host("gamma").heal_partition();
    cluster.testbed.host("beta").power_off();
    cluster.unblock_tasks(&HOSTS);
    process.wait().assert_exit_code(0);
    let outputs = cluster.read_files_in("out");
    assert_eq!(outputs.len(), INPUT_COUNT);
    for input in input_paths() {
        let file_name = input.trim_start_matches("in/");
        assert_eq!(outputs[file_name], input.to_uppercase().repeat(1_000).into_bytes(), "{input}");
    }
    cluster.assert_no_leftovers(SIGKILL_CLEANUP_TIMEOUT);
}

#[test]
fn non_idempotent_tasks_print_once_despite_host_loss() {
    let Some(cluster) = start_cluster_with_inputs() else { return };
    // The tasks declare no files, so titan must assume that they have side effects. `--no-stage-check` allows values
    // that name local files without being declared as inputs.
    let process = spawn_blocked_map(&cluster, &["--no-stage-check", "--results", "results"], "echo {}");
    cluster.testbed.host("beta").power_off();
    cluster.unblock_tasks(&HOSTS);
    let stdout = process.wait().assert_exit_code(0).stdout_text();
    let mut lines: Vec<&str> = stdout.lines().collect();
    lines.sort_unstable();
    let mut expected = input_paths();
    expected.sort();
    assert_eq!(lines, expected);
}

/// Three dependent jobs: render six frames, compute a checksum of each frame, and print all checksums.
const BATCH_FILE: &str = r#"
[[job]]
name = "frame"
kernel = "mandelbrot"
array = { n = { range = [1, 6] }, w = { geometric = [3.0, 0.004], count = 6 } }
link = true
params = { center = "-0.746,0.102", width = "{w}", size = "128x72", iterations = 200 }
outputs = ["frames/{n:02}.png"]
[[job]]
name = "sum"
shell = "cksum < frames/{n:02}.png > sums/{n}"
array = { n = { range = [1, 6] } }
after = [{ job = "frame", each = true }]
inputs = ["frames/{n:02}.png"]
outputs = ["sums/{n}"]
[[job]]
name = "all"
shell = "cat sums/*"
inputs = [{ job = "sum" }]
"#;

#[test]
fn batch_file_on_three_hosts_matches_local_run() {
    let Some(cluster) = start_cluster(3) else { return };
    cluster.write("b.toml", BATCH_FILE);
    let local_stdout = run_titan(&cluster, &["batch", "b.toml", "--local"]).assert_exit_code(0).stdout_text();
    assert_eq!(local_stdout.lines().count(), 6);
    let local_frames = cluster.read_files_in("frames");
    let local_sums = cluster.read_files_in("sums");
    // Delete the local run's outputs, so that the remote run has to produce them again.
    for dir in ["frames", "sums"] {
        std::fs::remove_dir_all(cluster.testbed.client().work_dir().join(dir)).unwrap();
    }
    let cluster_path = cluster.write_cluster_file(&ClusterFileBuilder::with_hosts(&HOSTS, NO_FAULTS));
    let remote_output =
        run_titan(&cluster, &["batch", "b.toml", "--cluster", cluster_path.to_str().unwrap()]).assert_exit_code(0);
    assert_eq!(remote_output.stdout_text(), local_stdout);
    assert_eq!((cluster.read_files_in("frames"), cluster.read_files_in("sums")), (local_frames, local_sums));
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}
