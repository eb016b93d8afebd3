//! Tests that the manager replicas of a detached batch rejoin automatically after dropping out because of a full disk
//! or a partition. The batch makes progress only while a quorum (two of the three replicas) is available.

use std::fs;
use std::time::Duration;

use titan_tests::test_cluster::{BLOCKING_SCRIPT, ClusterFileBuilder, SIGKILL_CLEANUP_TIMEOUT, TestCluster};
use titan_tests::testbed::{TestHost, poll_until, wait_until};

use super::{NO_FAULTS, run_titan, start_testbed, wait_for_completed_and_running, wait_for_running_tasks};

const HOSTS: [&str; 3] = ["alpha", "beta", "gamma"];
const TASK_COUNT: usize = 36;
/// Total number of slots, which is also the number of tasks that start before any is unblocked.
const TOTAL_SLOTS: usize = 6;
/// Number of lines that each task prints. The output must span several file system pages. Otherwise, it could fit in a
/// file's partly used last page even when the disk is full.
const LINES_PER_TASK: usize = 3_000;
/// Maximum time that the disks stay full. They are freed earlier if `titan status` reports that the quorum is lost.
const MAX_FULL_DISK_DURATION: Duration = Duration::from_secs(5);
/// Maximum time for the remaining tasks to start after an outage ends. This is twice the intended recovery time, to
/// allow for heavily loaded machines.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);

/// Starts a cluster and a detached batch, and waits until every slot holds a blocked task. Returns `None` if the test
/// is skipped.
///
/// Each host stores the batch on a small file system, the *state disk*, which a test can fill. The last task stays
/// blocked until [`finish_batch`], because a finished batch would no longer have a leader.
fn start_cluster_with_blocked_batch() -> Option<TestCluster> {
    let testbed = start_testbed(HOSTS.len())?;
    for host in testbed.hosts() {
        host.mount_state_disk();
    }
    let cluster = TestCluster::with_testbed(testbed);
    let cluster_path =
        cluster.write_cluster_file(&ClusterFileBuilder::with_hosts(&HOSTS, NO_FAULTS).short_health_timeout());
    // Each task records its start in `~/ran` and blocks. The last task then also waits for `/etc/ssh/last`.
    let script = format!(
        "echo {{}} >>~/ran; {BLOCKING_SCRIPT}; until test {{}} != {TASK_COUNT} || test -e /etc/ssh/last; do sleep 0.1; done; \
         seq {LINES_PER_TASK}"
    );
    let values: Vec<String> = (1..=TASK_COUNT).map(|value| value.to_string()).collect();
    let options = ["map", "--cluster", cluster_path.to_str().unwrap(), "--detach", "-s", &script, ":::"];
    run_titan(&cluster, &options.into_iter().chain(values.iter().map(String::as_str)).collect::<Vec<_>>())
        .assert_exit_code(0);
    wait_for_running_tasks(&cluster, TOTAL_SLOTS as u64);
    Some(cluster)
}

/// Returns the number of task starts on all hosts. Reads each host's `~/ran` directly instead of running titan.
fn task_start_count(cluster: &TestCluster) -> usize {
    let start_count_on =
        |host: &TestHost| fs::read_to_string(host.home_source().join("ran")).unwrap_or_default().lines().count();
    cluster.testbed.hosts().iter().map(start_count_on).sum()
}

/// Waits until the batch has a leader, and returns the other two hosts.
fn find_followers(cluster: &TestCluster) -> Vec<&TestHost> {
    let leader = cluster.wait_for_leader().name();
    cluster.testbed.hosts().iter().filter(|host| host.name() != leader).collect()
}

#[track_caller]
fn wait_until_only_last_task_remains(cluster: &TestCluster) {
    wait_for_completed_and_running(cluster, TASK_COUNT as u64 - 1, 1);
}

#[track_caller]
fn wait_until_all_replicas_rejoined(cluster: &TestCluster) {
    cluster.wait_for_status("all replicas have rejoined", |status| {
        status["quorum"] == true && status["unreachable_managers"] == serde_json::json!([])
    });
}

/// Unblocks the last task, and asserts that every task ran once and succeeded.
#[track_caller]
fn finish_batch(cluster: &TestCluster) {
    for host in cluster.testbed.hosts() {
        fs::write(host.etc_ssh_dir().join("last"), "").unwrap();
    }
    assert_eq!(
        run_titan(cluster, &["attach"]).assert_exit_code(0).stdout_text().lines().count(),
        TASK_COUNT * LINES_PER_TASK
    );
    assert_eq!(task_start_count(cluster), TASK_COUNT);
    // Delete the records of task starts, so that they do not count as leftovers.
    for host in cluster.testbed.hosts() {
        fs::remove_file(host.home_source().join("ran")).unwrap();
    }
    cluster.assert_no_leftovers(SIGKILL_CLEANUP_TIMEOUT);
}

#[test]
fn leader_with_full_disk_steps_down_without_failing_tasks() {
    let Some(cluster) = start_cluster_with_blocked_batch() else { return };
    let leader = cluster.wait_for_leader();
    leader.fill_state_disk();
    cluster.unblock_tasks(&HOSTS);
    cluster.wait_for_leader_other_than(leader);
    wait_until_only_last_task_remains(&cluster);
    leader.free_state_disk();
    wait_until_all_replicas_rejoined(&cluster);
    finish_batch(&cluster);
}

#[test]
fn followers_rejoin_after_disk_space_is_freed() {
    let Some(cluster) = start_cluster_with_blocked_batch() else { return };
    let followers = find_followers(&cluster);
    for host in &followers {
        host.fill_state_disk();
    }
    // The unblocked tasks produce results that the followers cannot store.
    cluster.unblock_tasks(&HOSTS);
    poll_until(MAX_FULL_DISK_DURATION, || cluster.batch_status()["quorum"] == false);
    assert!(task_start_count(&cluster) < TASK_COUNT, "the batch continued without a quorum");
    for host in &followers {
        host.free_state_disk();
    }
    wait_until(RECOVERY_TIMEOUT, "all tasks have started", || task_start_count(&cluster) >= TASK_COUNT);
    wait_until_all_replicas_rejoined(&cluster);
    finish_batch(&cluster);
}

#[test]
fn batch_resumes_after_partition_heals() {
    let Some(cluster) = start_cluster_with_blocked_batch() else { return };
    let followers = find_followers(&cluster);
    for host in &followers {
        host.partition();
    }
    cluster.wait_for_status("there is no quorum", |status| status["quorum"] == false);
    cluster.unblock_tasks(&HOSTS);
    for host in &followers {
        host.heal_partition();
    }
    // Do not run titan during this wait, because a titan command could restart the daemons.
    wait_until(RECOVERY_TIMEOUT, "all tasks have started", || task_start_count(&cluster) >= TASK_COUNT);
    wait_until_only_last_task_remains(&cluster);
    finish_batch(&cluster);
}
