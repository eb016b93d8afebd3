//! Tests that a detached batch produces the same results when its manager replicas are killed, powered off, frozen or
//! partitioned. Also tests detaching, attaching to and cancelling a running batch.
//!
//! Each host of a detached batch runs a daemon (`SERVE_PATTERN`), and a supervisor that restarts the daemon
//! (`SUPERVISE_PATTERN`). Some daemons are manager replicas: one leads and schedules the tasks, and the others follow.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use super::{
    EXIT_USAGE_ERROR, NO_FAULTS, run_titan, start_cluster, start_testbed, wait_for_completed_and_running,
    wait_for_running_tasks,
};
use titan_tests::test_cluster::daemons::{SERVE_PATTERN, SUPERVISE_PATTERN};
use titan_tests::test_cluster::{
    BLOCK_UNTIL_FINISH, BLOCKING_SCRIPT, ClusterFileBuilder, NO_BURSTS, SIGKILL_CLEANUP_TIMEOUT, TestCluster,
    reference_image,
};
use titan_tests::test_env::{ProcessOutput, TestProcess, WAIT_TIMEOUT, parse_report_data};
use titan_tests::testbed::{TestHost, Testbed, wait_until};

const HOSTS: [&str; 5] = ["alpha", "beta", "gamma", "delta", "epsilon"];
/// The hosts that run manager replicas.
const MANAGER_HOSTS: [&str; 3] = ["alpha", "beta", "gamma"];
/// Options that make titan detect a dead or unreachable manager quickly.
const SHORT_TIMEOUT_ARGS: [&str; 4] = ["--heartbeat", "500ms", "--unhealthy-after", "3s"];
/// Number of tasks in a [`Workload::Commands`] batch.
const TASK_COUNT: usize = 100;
/// Number of tasks at the start of a batch that complete without blocking. All later tasks block until the test
/// unblocks them.
const NON_BLOCKING_TASK_COUNT: u64 = 4;
/// Total number of slots: two on each host.
const TOTAL_SLOTS: u64 = 10;

/// The kind of tasks in a batch.
#[derive(Clone, Copy)]
enum Workload {
    /// Shell commands that each append their value to the start log `~/ran` on their host, then block.
    Commands,
    /// The tiles of the reference image.
    Image,
}

/// A batch that runs on the hosts, with no process on the client.
struct DetachedBatch<'a> {
    cluster: &'a TestCluster,
    workload: Workload,
    /// The output path of a [`Workload::Image`] batch.
    image_path: PathBuf,
}

impl<'a> DetachedBatch<'a> {
    /// Starts a detached batch on all five hosts.
    fn start(cluster: &'a TestCluster, workload: Workload) -> Self {
        Self::start_with_lease(cluster, workload, "10m")
    }

    /// Like [`start`](Self::start), but with a custom lease duration.
    fn start_with_lease(cluster: &'a TestCluster, workload: Workload, lease: &str) -> Self {
        // The injected fault blocks the later tiles of an image until `unblock_tasks` creates `/etc/ssh/finish`.
        let faults = format!("{NO_BURSTS},block:{NON_BLOCKING_TASK_COUNT}..:/etc/ssh/finish");
        let cluster_file = ClusterFileBuilder::with_hosts(&HOSTS, &faults).scheduler_setting("speculate = 'off'");
        let cluster_path = cluster.write_cluster_file(&cluster_file);
        let image_path = cluster.unique_work_path("png");
        let values: Vec<String> = (1..=TASK_COUNT).map(|value| value.to_string()).collect();
        let managers = MANAGER_HOSTS.join(",");
        let options = ["--cluster", cluster_path.to_str().unwrap(), "--detach", "--managers", &managers];
        let blocking_step = format!("test {{}} -le {NON_BLOCKING_TASK_COUNT} || {BLOCKING_SCRIPT}");
        // A command prints its value and its PID before and after blocking. Two equal PIDs show that its output comes
        // from a single attempt.
        let script = &format!("echo {{}} >>~/ran; echo {{}} $$; {blocking_step}; echo {{}} $$");
        let timeout_args = [&SHORT_TIMEOUT_ARGS[..], &["--lease", lease]].concat();
        let mut args: Vec<&str> = match workload {
            Workload::Commands => [&["map"], &options[..], &timeout_args, &["-s", script, ":::"]].concat(),
            Workload::Image => {
                [&reference_image::RENDER_ARGS[..], &options, &timeout_args, &["-o", image_path.to_str().unwrap()]]
                    .concat()
            }
        };
        // Only `titan map` takes values.
        if matches!(workload, Workload::Commands) {
            args.extend(values.iter().map(String::as_str));
        }
        run_titan(cluster, &args).assert_exit_code(0);
        assert!(cluster.testbed.client().processes().is_empty(), "a process is still running on the client");
        Self { cluster, workload, image_path }
    }

    /// Waits until every slot is busy, and returns the leader's host.
    fn wait_for_busy_slots_and_leader(&self) -> &'a TestHost {
        wait_for_completed_and_running(self.cluster, NON_BLOCKING_TASK_COUNT, TOTAL_SLOTS);
        self.cluster.wait_for_leader()
    }

    /// Returns the number of completed tasks.
    fn completed_count(&self) -> u64 {
        self.cluster.batch_status()["tasks"]["completed"].as_u64().unwrap_or(0)
    }

    /// Unblocks the tasks, downloads the results, and checks them.
    fn finish_and_verify(&self) -> ProcessOutput {
        self.cluster.unblock_tasks(&HOSTS);
        let output = run_titan(self.cluster, &["attach"]).assert_exit_code(0);
        match self.workload {
            Workload::Image => {
                let image = std::fs::read(&self.image_path).expect("the image was downloaded");
                assert!(image == reference_image::expected_png(), "the image differs:\n{}", output.stderr);
            }
            Workload::Commands => {
                let mut pids_by_value: BTreeMap<usize, Vec<String>> = BTreeMap::new();
                for line in output.stdout_text().lines() {
                    let (value, pid) = line.split_once(' ').expect("each line has a value and a PID");
                    pids_by_value.entry(value.parse().unwrap()).or_default().push(pid.to_owned());
                }
                let is_from_one_attempt = |(value, pids): (&usize, &Vec<String>)| {
                    (1..=TASK_COUNT).contains(value) && pids.len() == 2 && pids[0] == pids[1]
                };
                assert!(
                    pids_by_value.len() == TASK_COUNT && pids_by_value.iter().all(is_from_one_attempt),
                    "{}\n{}",
                    output.stdout_text(),
                    output.stderr
                );
            }
        }
        self.assert_no_task_started_twice(&output.stderr);
        output
    }

    /// Asserts that no value appears twice in the hosts' start logs, and deletes the logs. Only hosts that are powered
    /// on are checked. `stderr` is included in the failure message.
    fn assert_no_task_started_twice(&self, stderr: &str) {
        let mut started_values = Vec::new();
        for host in self.cluster.testbed.hosts().iter().filter(|host| host.is_up()) {
            let start_log = host.exec_as_worker("cat ~/ran 2>/dev/null; rm -f ~/ran").stdout;
            started_values.extend(String::from_utf8(start_log).unwrap().lines().map(str::to_owned));
        }
        let unique_values: BTreeSet<&String> = started_values.iter().collect();
        assert_eq!(unique_values.len(), started_values.len(), "a task ran twice: {started_values:?}\n{stderr}");
    }
}

/// Kills the leader's daemon midway through a batch, and checks the batch's results.
fn assert_survives_leader_crash(workload: Workload) {
    let Some(cluster) = start_cluster(5) else { return };
    let batch = DetachedBatch::start(&cluster, workload);
    let leader = batch.wait_for_busy_slots_and_leader();
    leader.kill_matching(SERVE_PATTERN);
    batch.finish_and_verify();
    cluster.assert_no_leftovers(SIGKILL_CLEANUP_TIMEOUT);
}

#[test]
fn commands_survive_leader_crash() {
    assert_survives_leader_crash(Workload::Commands);
}

#[test]
fn render_survives_leader_crash() {
    assert_survives_leader_crash(Workload::Image);
}

/// Powers off the leader's host midway through a batch, and checks the batch's results.
fn assert_survives_leader_power_loss(workload: Workload) {
    let Some(cluster) = start_cluster(5) else { return };
    // Use a shorter lease, because the lost host's commands are not retried until its lease has expired.
    let batch = DetachedBatch::start_with_lease(&cluster, workload, "30s");
    let leader = batch.wait_for_busy_slots_and_leader();
    leader.power_off();
    batch.finish_and_verify();
    leader.power_on();
    // The daemon's files remain on the rebooted host until `titan clean` runs.
    run_titan(&cluster, &["clean"]).assert_exit_code(0);
    // The host was powered off when the other start logs were deleted.
    leader.exec_as_worker("rm -f ~/ran");
    cluster.assert_no_leftovers(SIGKILL_CLEANUP_TIMEOUT);
}

#[test]
fn commands_survive_leader_power_loss() {
    assert_survives_leader_power_loss(Workload::Commands);
}

#[test]
fn render_survives_leader_power_loss() {
    assert_survives_leader_power_loss(Workload::Image);
}

/// Partitions both followers, one after the other, and checks that the batch finishes once the partitions heal.
fn assert_waits_for_quorum(workload: Workload) {
    let Some(cluster) = start_cluster(5) else { return };
    let batch = DetachedBatch::start(&cluster, workload);
    let leader_name = batch.wait_for_busy_slots_and_leader().name();
    let follower_names: Vec<&str> = MANAGER_HOSTS.into_iter().filter(|manager| *manager != leader_name).collect();
    // With one follower partitioned, the other two replicas still form a quorum.
    cluster.testbed.host(follower_names[0]).partition();
    let completed_before = batch.completed_count();
    cluster.unblock_tasks(&[leader_name]);
    wait_until(WAIT_TIMEOUT, "more tasks complete", || batch.completed_count() > completed_before);
    // With both followers partitioned, the leader loses its quorum.
    cluster.testbed.host(follower_names[1]).partition();
    cluster.wait_for_status("there is no quorum", |status| status["quorum"] == false);
    for manager in &follower_names {
        cluster.testbed.host(manager).heal_partition();
    }
    batch.finish_and_verify();
    cluster.assert_no_leftovers(SIGKILL_CLEANUP_TIMEOUT);
}

#[test]
fn commands_wait_for_quorum() {
    assert_waits_for_quorum(Workload::Commands);
}

#[test]
fn render_waits_for_quorum() {
    assert_waits_for_quorum(Workload::Image);
}

/// Kills the daemon and the supervisor on every manager host, and checks that `titan attach` resumes the batch.
fn assert_attach_resumes_after_all_managers_crash(workload: Workload) {
    let Some(cluster) = start_cluster(5) else { return };
    let batch = DetachedBatch::start(&cluster, workload);
    batch.wait_for_busy_slots_and_leader();
    for manager in MANAGER_HOSTS {
        cluster.testbed.host(manager).kill_matching(SUPERVISE_PATTERN);
        cluster.testbed.host(manager).kill_matching(SERVE_PATTERN);
    }
    batch.finish_and_verify();
    cluster.assert_no_leftovers(SIGKILL_CLEANUP_TIMEOUT);
}

#[test]
fn attach_resumes_commands_after_all_managers_crash() {
    assert_attach_resumes_after_all_managers_crash(Workload::Commands);
}

#[test]
fn attach_resumes_render_after_all_managers_crash() {
    assert_attach_resumes_after_all_managers_crash(Workload::Image);
}

/// Attaches to a batch from two clients concurrently, and returns the output of each, or `None` if the test is skipped.
/// The second client is simulated by a titan process with its own batch directory.
fn attach_from_two_clients(workload: Workload) -> Option<[ProcessOutput; 2]> {
    let cluster = start_cluster(5)?;
    let batch = DetachedBatch::start(&cluster, workload);
    batch.wait_for_busy_slots_and_leader();
    std::fs::create_dir(cluster.testbed.client().work_dir().join("elsewhere")).unwrap();
    let second_client =
        TestProcess::spawn(&mut cluster.titan_command(["attach", "--hosts", "alpha", "--batch-dir", "elsewhere"]));
    // Titan stores downloaded results in the batch's `kept` subdirectory.
    wait_until(WAIT_TIMEOUT, "the second client has downloaded results", || {
        let mut batches = std::fs::read_dir(cluster.testbed.client().work_dir().join("elsewhere")).unwrap().flatten();
        batches.any(|batch| batch.path().join("kept").read_dir().is_ok_and(|mut files| files.next().is_some()))
    });
    let first_output = batch.finish_and_verify();
    let second_output = second_client.wait();
    cluster.assert_no_leftovers_except_client_files(SIGKILL_CLEANUP_TIMEOUT);
    Some([first_output, second_output.assert_exit_code(0)])
}

#[test]
fn two_clients_receive_same_output() {
    let Some([first_output, second_output]) = attach_from_two_clients(Workload::Commands) else { return };
    let sorted_lines = |output: &ProcessOutput| {
        let mut lines: Vec<String> = output.stdout_text().lines().map(str::to_owned).collect();
        lines.sort();
        lines
    };
    assert_eq!(sorted_lines(&second_output), sorted_lines(&first_output));
}

#[test]
fn two_clients_can_attach_to_same_render() {
    attach_from_two_clients(Workload::Image);
}

#[test]
fn running_render_can_be_detached() {
    let Some(cluster) = start_cluster(5) else { return };
    let mut process = cluster.spawn_render(&ClusterFileBuilder::with_hosts(&HOSTS, BLOCK_UNTIL_FINISH));
    process.wait_until_midway(&HOSTS);
    run_titan(&cluster, &["detach"]).assert_exit_code(0);
    // After the detach, the foreground process exits with code 1 and writes no image.
    let output = process.finish();
    output.assert_exit_code(1);
    assert!(output.image.is_none(), "the image should not be complete yet");
    // `finish` has also unblocked the tiles, so the batch can complete.
    run_titan(&cluster, &["attach"]).assert_exit_code(0);
    let images = cluster.read_files_in(".").into_iter().filter(|(name, _)| name.ends_with(".png"));
    assert!(images.map(|(_, bytes)| bytes).eq([reference_image::expected_png().to_vec()]));
    cluster.assert_no_leftovers(SIGKILL_CLEANUP_TIMEOUT);
}

#[test]
fn running_commands_can_be_detached() {
    let Some(cluster) = start_cluster(5) else { return };
    let script = format!("echo {{}} >>~/ran; test {{}} -lt {NON_BLOCKING_TASK_COUNT} || {BLOCKING_SCRIPT}; echo {{}}");
    let cluster_path = cluster.write_cluster_file(&ClusterFileBuilder::with_hosts(&HOSTS, NO_FAULTS));
    let options = ["map", "--cluster", cluster_path.to_str().unwrap(), "-k", "-s", &script, ":::"];
    let values: Vec<String> = (0..50).map(|value| value.to_string()).collect();
    let args: Vec<&str> = options.into_iter().chain(values.iter().map(String::as_str)).collect();
    let foreground = TestProcess::spawn(&mut cluster.titan_command(args));
    wait_for_completed_and_running(&cluster, NON_BLOCKING_TASK_COUNT, TOTAL_SLOTS);
    run_titan(&cluster, &["detach"]).assert_exit_code(0);
    let foreground_output = foreground.wait();
    // The detached batch must continue with the same tasks, so the report shows only one attempt for each task. Each
    // bar in the report is an attempt, and `bar[6]` is the label of its task.
    wait_for_completed_and_running(&cluster, NON_BLOCKING_TASK_COUNT, TOTAL_SLOTS);
    let report = parse_report_data(&run_titan(&cluster, &["report", "-o", "-"]).assert_exit_code(0).stdout_text());
    let mut labels: Vec<&str> = report["bars"].as_array().unwrap().iter().map(|bar| bar[6].as_str().unwrap()).collect();
    labels.sort_unstable();
    assert!(
        labels.len() > 5 && labels.windows(2).all(|pair| pair[0] != pair[1]),
        "a task appears twice in the report: {labels:?}"
    );
    cluster.unblock_tasks(&HOSTS);
    let attach_output = run_titan(&cluster, &["attach"]).assert_exit_code(0);
    // Between them, the foreground process and `titan attach` print each value exactly once, in order.
    let combined_stdout = foreground_output.stdout_text() + &attach_output.stdout_text();
    assert_eq!(
        combined_stdout.lines().collect::<Vec<_>>(),
        values,
        "{}\n{}",
        foreground_output.stderr,
        attach_output.stderr
    );
    // Each task appended its value to `~/ran` when it started.
    let start_logs = cluster.testbed.hosts().iter().map(|host| host.exec_as_worker("cat ran; rm ran").stdout);
    let start_logs: Vec<String> = start_logs.map(|lines| String::from_utf8_lossy(&lines).replace('\n', " ")).collect();
    let start_count: usize = start_logs.iter().map(|values| values.split_whitespace().count()).sum();
    assert_eq!(
        start_count,
        values.len(),
        "tasks ran twice: {start_logs:#?}\n{}\n{}",
        foreground_output.stderr,
        attach_output.stderr
    );
    cluster.assert_no_leftovers(SIGKILL_CLEANUP_TIMEOUT);
}

#[test]
fn detach_uploads_completed_outputs_and_clean_spares_cache_in_use() {
    let Some(cluster) = start_cluster(1) else { return };
    let cluster_path = cluster.write_cluster_file(&ClusterFileBuilder::with_hosts(&["alpha"], NO_FAULTS));
    // The job `first` completes before the detach, and `second` blocks until `~/go` exists. `third` runs after the
    // detach, and needs the outputs of both jobs and the local input file `given`.
    cluster.write("given", "given\n");
    let batch_path = cluster.write(
        "b.toml",
        r#"
        [[job]]
        name = "first"
        shell = "echo 1 >a.txt"
        outputs = ["a.txt"]
        [[job]]
        name = "second"
        shell = "until test -e ~/go; do sleep 0.1; done; cat given >b.txt"
        inputs = ["given"]
        outputs = ["b.txt"]
        [[job]]
        name = "third"
        shell = "cat a.txt b.txt given >c.txt"
        inputs = [{ job = "first" }, { job = "second" }, "given"]
        outputs = ["c.txt"]
        "#,
    );
    let args = ["batch", "--cluster", cluster_path.to_str().unwrap(), batch_path.to_str().unwrap()];
    let foreground = TestProcess::spawn(&mut cluster.titan_command(args));
    wait_until(WAIT_TIMEOUT, "the first job has finished", || {
        cluster.testbed.client().work_dir().join("a.txt").exists()
    });
    // `titan clean` must not remove the cache of a host on which a batch is running.
    let clean_output = run_titan(&cluster, &["clean", "--hosts", "alpha"]).assert_exit_code(1);
    assert!(
        clean_output.stdout_text().contains("cache not removed: a batch is running on this host"),
        "{}",
        clean_output.stdout_text()
    );
    // A detach with an unknown manager host is refused, and leaves the batch running.
    run_titan(&cluster, &["detach", "--managers", "nobody"])
        .assert_exit_code(EXIT_USAGE_ERROR)
        .assert_stderr_contains("is not a host that can manage batch");
    run_titan(&cluster, &["detach"]).assert_exit_code(0);
    let foreground_output = foreground.wait();
    foreground_output.assert_exit_code(1);
    // Titan must upload inputs again if they were deleted from the host's cache.
    cluster.testbed.host("alpha").exec_as_worker("rm -rf ~/.cache/titan/blobs; touch ~/go");
    run_titan(&cluster, &["attach"]).assert_exit_code(0);
    let final_output = std::fs::read_to_string(cluster.testbed.client().work_dir().join("c.txt")).unwrap();
    assert_eq!(final_output, "1\ngiven\ngiven\n");
    cluster.testbed.host("alpha").exec_as_worker("rm ~/go");
    cluster.assert_no_leftovers(SIGKILL_CLEANUP_TIMEOUT);
}

/// Freezes the leader's daemon until another replica leads, then thaws the daemon and checks the batch's results.
fn assert_survives_leader_freeze_and_thaw(workload: Workload) {
    let Some(cluster) = start_cluster(5) else { return };
    let batch = DetachedBatch::start(&cluster, workload);
    let leader = batch.wait_for_busy_slots_and_leader();
    assert!(!leader.freeze_matching(SERVE_PATTERN).is_empty());
    cluster.wait_for_leader_other_than(leader);
    leader.thaw_matching(SERVE_PATTERN);
    batch.finish_and_verify();
    cluster.assert_no_leftovers(SIGKILL_CLEANUP_TIMEOUT);
}

#[test]
fn thawed_former_leader_does_not_disrupt_commands() {
    assert_survives_leader_freeze_and_thaw(Workload::Commands);
}

#[test]
fn thawed_former_leader_does_not_disrupt_render() {
    assert_survives_leader_freeze_and_thaw(Workload::Image);
}

/// Copies the client's SSH key and `known_hosts` to every host, so that the hosts can log in to each other.
fn allow_logins_between_hosts(testbed: &Testbed) {
    let read_ssh_file = |name: &str| {
        std::fs::read_to_string(testbed.client().ssh_dir().join(name)).expect("the file exists on the client")
    };
    let private_key = read_ssh_file("id_ed25519");
    let known_hosts = read_ssh_file("known_hosts");
    let script = format!(
        "umask 77; mkdir -p .ssh; cd .ssh; echo '{private_key}' >id_ed25519; echo '{known_hosts}' >known_hosts"
    );
    assert!(testbed.hosts().iter().all(|host| host.exec_as_worker(&script).status.success()));
}

#[test]
fn rebooted_hosts_rejoin_if_manager_can_log_in() {
    let Some(testbed) = start_testbed(5) else { return };
    allow_logins_between_hosts(&testbed);
    let cluster = TestCluster::with_testbed(testbed);
    let cluster_path = cluster.write_cluster_file(&ClusterFileBuilder::with_hosts(&HOSTS, NO_FAULTS));
    let options = ["--cluster", cluster_path.to_str().unwrap(), "--detach", "--managers", &MANAGER_HOSTS.join(",")];
    let values: Vec<String> = (0..TASK_COUNT).map(|value| value.to_string()).collect();
    let task_args: Vec<&str> =
        ["-s", "sleep 1000", ":::"].into_iter().chain(values.iter().map(String::as_str)).collect();
    let map_output =
        run_titan(&cluster, &[&["map"], &options[..], &SHORT_TIMEOUT_ARGS, &task_args].concat()).assert_exit_code(0);
    wait_for_running_tasks(&cluster, TOTAL_SLOTS);
    let leader_name = cluster.wait_for_leader().name();
    // Reboot a follower and epsilon, which runs no manager replica. The manager hosts come first in the host list, so
    // the first host that is not the leader is a follower.
    let follower =
        cluster.testbed.hosts().iter().find(|host| host.name() != leader_name).expect("only one host is the leader");
    let rebooted_hosts = [follower, cluster.testbed.host("epsilon")];
    for host in rebooted_hosts {
        host.power_off();
        host.power_on();
    }
    let is_running_task =
        |host: &TestHost| host.processes().iter().any(|process| process.command_line().starts_with("sleep 1000"));
    wait_until(WAIT_TIMEOUT, "both hosts run tasks again", || rebooted_hosts.into_iter().all(is_running_task));
    // The tasks would sleep for too long, so cancel the batch. `titan map --detach` printed its ID.
    run_titan(&cluster, &["cancel", map_output.stdout_text().trim()]).assert_exit_code(0);
    run_titan(&cluster, &["attach"]).assert_exit_code(1);
    cluster.assert_no_leftovers(SIGKILL_CLEANUP_TIMEOUT);
}

#[test]
fn status_and_cancel_work_immediately_after_detached_start() {
    let Some(cluster) = start_cluster(3) else { return };
    let cluster_path = cluster.write_cluster_file(&ClusterFileBuilder::with_hosts(&MANAGER_HOSTS, NO_FAULTS));
    let options = ["--cluster", cluster_path.to_str().unwrap(), "--detach"];
    let args = [&["map"], &options[..], &["sleep", ":::", "1000", "1001", "1002"]].concat();
    let batch_id = run_titan(&cluster, &args).assert_exit_code(0).stdout_text();
    let task_counts =
        || run_titan(&cluster, &["status", "--json"]).assert_exit_code(0).json_lines()[0]["tasks"].clone();
    assert_eq!(task_counts()["total"], 3);
    // Select the batch by its default name, `map`.
    let cancel_output = run_titan(&cluster, &["cancel", "map"]).assert_exit_code(0);
    assert_eq!((&task_counts()["cancelled"], &task_counts()["total"]), (&3.into(), &3.into()));
    let attach_output = run_titan(&cluster, &["attach"]).assert_exit_code(1);
    assert_eq!(attach_output.stdout_text(), "");
    let expected_message =
        format!("titan: batch {} (map) has finished: CANCELLED, 0 of 3 tasks COMPLETED", batch_id.trim());
    for stderr in [cancel_output.stderr, attach_output.stderr] {
        // Ignore the notice that the hosts have not responded yet, which appears only if the machine is slow.
        let messages: Vec<_> = stderr.lines().filter(|line| !line.contains(": no response from its ")).collect();
        assert_eq!(messages, [&expected_message]);
    }
    cluster.assert_no_leftovers(SIGKILL_CLEANUP_TIMEOUT);
}

#[test]
fn cancelled_batch_stays_cancelled_after_managers_crash() {
    let Some(cluster) = start_cluster(3) else { return };
    let cluster_path = cluster.write_cluster_file(&ClusterFileBuilder::with_hosts(&MANAGER_HOSTS, NO_FAULTS));
    // Each task records its start in `~/ran`. On SIGTERM, it creates `~/told` and keeps running until the test unblocks
    // it, so the cancellation is still in progress when the managers are killed.
    let script =
        &format!("trap 'touch ~/told; {BLOCKING_SCRIPT}; exit 1' TERM; echo {{}} >>~/ran; while :; do sleep 0.1; done");
    let options = ["--cluster", cluster_path.to_str().unwrap(), "--detach", "-j1", "--kill-after", "10m"];
    let task_args = ["-s", script, ":::", "1", "2", "3", "4", "5", "6", "7", "8", "9"];
    let map_output =
        run_titan(&cluster, &[&["map"], &options[..], &SHORT_TIMEOUT_ARGS, &task_args].concat()).assert_exit_code(0);
    let has_home_file = |file: &str, host: &&str| {
        cluster.testbed.host(host).exec_as_worker(&format!("test -e ~/{file}")).status.success()
    };
    wait_until(WAIT_TIMEOUT, "each host runs a task", || MANAGER_HOSTS.iter().all(|host| has_home_file("ran", host)));
    let mut cancel_process =
        cluster.titan_command(["cancel", map_output.stdout_text().trim()]).spawn().expect("failed to spawn titan");
    wait_until(WAIT_TIMEOUT, "every task gets SIGTERM", || {
        MANAGER_HOSTS.iter().all(|host| has_home_file("told", host))
    });
    // `titan cancel` waits for the batch to finish. Kill it, so that only the managers know about the cancellation.
    cancel_process
        .kill()
        .and_then(|()| cancel_process.wait())
        .expect("`titan cancel` is still waiting for the batch to finish");
    for manager in MANAGER_HOSTS {
        cluster.testbed.host(manager).kill_matching(SUPERVISE_PATTERN);
        cluster.testbed.host(manager).kill_matching(SERVE_PATTERN);
    }
    cluster.unblock_tasks(&MANAGER_HOSTS);
    // `titan attach` restarts the managers, which must not start any of the six remaining tasks.
    run_titan(&cluster, &["attach"]).assert_exit_code(1);
    assert_eq!(run_titan(&cluster, &["status", "--json"]).json_lines()[0]["state"], "CANCELLED");
    for manager in MANAGER_HOSTS {
        let start_log = ProcessOutput::from(cluster.testbed.host(manager).exec_as_worker("cat ~/ran; rm ~/ran ~/told"))
            .stdout_text();
        assert_eq!(start_log.lines().count(), 1, "another task started on {manager}: {start_log}");
    }
    cluster.assert_no_leftovers(SIGKILL_CLEANUP_TIMEOUT);
}
