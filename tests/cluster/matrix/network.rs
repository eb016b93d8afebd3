//! Faults in SSH servers and the network: outages, partitions, packet loss, slow links and corrupted data.
//!
//! The batch runs on the hosts alpha and beta, and titan runs on a third machine, the *client*. Faults affect beta by
//! default, and "inbound" and "outbound" are relative to beta. `matrix_tests!` runs each case with shell commands, with
//! kernel tasks (image tiles), or with both.
//!
//! `agent_faults` is the `TITAN_TEST_FAULTS` value that makes agents block their kernel tasks midway.

use std::path::Path;
use std::time::Duration;
use titan_tests::fault_case::fault_run::unblock_tasks_on;
use titan_tests::fault_case::{ExpectedRecovery, FaultCase, FaultRun, TestWorkload, TimeoutProfile, ssh_cluster_file};
use titan_tests::test_cluster::{CLEANUP_TIMEOUT, ClusterFileBuilder, TestCluster};
use titan_tests::test_env::WAIT_TIMEOUT;
use titan_tests::testbed::{Signal, TestHost, poll_until, wait_until};

use super::EXIT_SIGINT;

/// A file in the client's working directory that blocks logins to beta while it exists.
const LOGIN_BLOCKER_FILE: &str = "login-blocked";
/// The path of a proxy program that delays or corrupts traffic.
const PROXY_PROGRAM: &str = env!("CARGO_BIN_EXE_wire");
/// The name of the file whose creation makes [`PROXY_PROGRAM`] corrupt traffic to the host.
const CORRUPT_TO_HOST_FILE: &str = "there";
/// The name of the file whose creation makes [`PROXY_PROGRAM`] corrupt traffic from the host.
const CORRUPT_FROM_HOST_FILE: &str = "back";
const PACKET_LOSS_PERCENT: u32 = 20;
const SLOW_LINK_KBIT_PER_SECOND: u32 = 1000;

titan_tests::matrix_tests! {
    sshd_restarted_with_sessions_intact: commands, kernels;
    sshd_restarted_with_sessions_killed: commands, kernels;
    brief_partition: commands, kernels;
    partition_past_health_timeout: commands;
    partition_past_health_timeout_reruns_tiles: kernels;
    partition_past_lease: commands, kernels;
    inbound_partition: commands;
    outbound_partition: commands;
    inbound_partition_reruns_tiles: kernels;
    outbound_partition_reruns_tiles: kernels;
    packet_loss: commands, kernels;
    resumed_titan_interrupted_before_host_reconnects: commands, kernels;
    titan_interrupted_and_resumed_during_partition: commands;
    partition_while_output_spills_to_disk: commands;
    client_suspended: commands, kernels;
    client_network_briefly_down: commands, kernels;
    high_latency: commands, kernels;
    slow_link_with_large_results: commands, kernels;
    corrupted_frame_to_host: commands, kernels;
    corrupted_frame_from_host: commands, kernels;
}

fn sshd_restarted_with_sessions_intact() -> FaultCase {
    FaultCase::new(|run| {
        run.host("beta").stop_sshd();
        run.host("beta").start_sshd();
    })
}

fn sshd_restarted_with_sessions_killed() -> FaultCase {
    FaultCase::new(|run| {
        run.host("beta").stop_sshd();
        run.host("beta").kill_ssh_sessions();
        run.host("beta").start_sshd();
    })
}

fn brief_partition() -> FaultCase {
    FaultCase::new(|run| {
        run.host("beta").partition();
        run.hold_fault_for(Duration::from_secs(5));
        heal_partition(run);
    })
}

fn partition_past_health_timeout() -> FaultCase {
    FaultCase::with_unresponsive_host(|run| {
        run.host("beta").partition();
        wait_until_beta_unhealthy(run);
        heal_partition(run);
    })
}

fn partition_past_health_timeout_reruns_tiles() -> FaultCase {
    FaultCase::with_rerun_tiles(|run| {
        run.host("beta").partition();
        run.wait_for_retries();
        heal_partition(run);
        run.wait_until_healthy("beta");
    })
}

fn partition_past_lease() -> FaultCase {
    FaultCase {
        timeouts: TimeoutProfile::ShortLease,
        recovery: ExpectedRecovery::NewAttempt,
        ..FaultCase::new(|run| {
            run.host("beta").partition();
            run.titan().wait_for_events("beta's agent is considered lost", |events| {
                events.host_was_in_state("beta", "restarting")
            });
            run.wait_for_retries();
            let processes = run.host("beta").processes();
            // Only commands must never run twice at once. Kernel tasks have no side effects.
            let may_run_twice = run.workload == TestWorkload::Command && !processes.is_empty();
            assert!(!may_run_twice, "a task was retried while its first attempt may still be running: {processes:?}");
            heal_partition(run);
        })
    }
}

fn inbound_partition() -> FaultCase {
    FaultCase::with_unresponsive_host(drop_inbound_packets_then_heal)
}

fn outbound_partition() -> FaultCase {
    FaultCase::with_unresponsive_host(drop_outbound_packets_then_heal)
}

fn inbound_partition_reruns_tiles() -> FaultCase {
    FaultCase::with_rerun_tiles(drop_inbound_packets_then_heal)
}

fn outbound_partition_reruns_tiles() -> FaultCase {
    FaultCase::with_rerun_tiles(drop_outbound_packets_then_heal)
}

fn packet_loss() -> FaultCase {
    FaultCase {
        task_script: "seq {} 20000; echo {} >&2",
        after_batch: |run| run.host("beta").clear_packet_filters(),
        ..FaultCase::new(|run| {
            run.host("beta").set_packet_loss(PACKET_LOSS_PERCENT).expect("the Linux kernel must support cls_bpf");
            wait_until(WAIT_TIMEOUT, "beta retransmits", || retransmission_count(run) > 0);
        })
    }
}

fn resumed_titan_interrupted_before_host_reconnects() -> FaultCase {
    FaultCase {
        create_cluster_file: cluster_file_with_blockable_login,
        recovery: ExpectedRecovery::NewAttempt,
        ..FaultCase::new(|run| {
            run.kill_titan();
            let blocker_path = run.cluster.write(LOGIN_BLOCKER_FILE, "");
            run.resume();
            run.titan().wait_for_events("alpha is healthy", |events| events.host_was_in_state("alpha", "healthy"));
            run.titan().send_signal(Signal::INT);
            run.titan().wait_for_events("titan is stopping", |events| events.messages().contains("stopping"));
            let events = run.titan().events();
            assert!(!events.host_was_in_state("beta", "healthy"), "beta connected before the signal: {events}");
            std::fs::remove_file(blocker_path).unwrap();
            drop(run.wait_for_titan_exit(EXIT_SIGINT));
            let host_processes =
                || run.cluster.testbed.hosts().iter().flat_map(TestHost::processes).collect::<Vec<_>>();
            assert!(
                poll_until(CLEANUP_TIMEOUT, || host_processes().is_empty()),
                "agents must exit without waiting for their lease: {:?}",
                host_processes()
            );
            run.resume();
        })
    }
}

fn titan_interrupted_and_resumed_during_partition() -> FaultCase {
    FaultCase::with_unresponsive_host(|run| {
        run.host("beta").partition();
        run.titan().send_signal(Signal::INT);
        drop(run.wait_for_titan_exit(EXIT_SIGINT));
        run.resume();
        run.titan().wait_for_events("alpha is healthy", |events| events.host_was_in_state("alpha", "healthy"));
        run.titan().wait_for_events("titan is trying to connect to beta", |events| {
            events.host_was_in_state("beta", "starting")
        });
        // TCP keeps retransmitting the shutdown message of the interrupted titan process, which would stop beta's
        // tasks. Kill the old connections before the partition heals.
        run.host("beta").kill_ssh_sessions();
        heal_partition(run);
    })
}

fn partition_while_output_spills_to_disk() -> FaultCase {
    FaultCase {
        task_script: "seq {} 1000000; echo {} >&2",
        after_batch: |run| drop(run.host("beta").exec("umount /var/tmp && rmdir ~worker/disk")),
        ..FaultCase::new(|run| {
            // The agent needs a real disk for the output that it cannot send, but the host's temporary directories are
            // all in memory.
            let mount_script =
                "mkdir -m 1777 ~worker/disk && mount --bind ~worker/disk /var/tmp && stat -f -c %T /var/tmp";
            let fs_type = run.host("beta").exec(mount_script).stdout;
            assert!(!fs_type.is_empty() && !fs_type.starts_with(b"tmpfs"), "{}", String::from_utf8_lossy(&fs_type));
            run.host("beta").partition();
            unblock_tasks_on(run.host("beta"));
            let is_task_printing =
                || run.host("beta").processes().iter().any(|process| process.command_line().contains("seq "));
            wait_until(WAIT_TIMEOUT, "beta's tasks have finished printing despite the partition", || {
                !is_task_printing()
            });
            heal_partition(run);
        })
    }
}

fn client_suspended() -> FaultCase {
    FaultCase {
        affected_hosts: &["alpha", "beta"],
        extra_args: &["--unhealthy-after", "8s"],
        ..FaultCase::new(suspend_client)
    }
}

fn client_network_briefly_down() -> FaultCase {
    FaultCase {
        affected_hosts: &["alpha", "beta"],
        ..FaultCase::new(|run| {
            // `eth0` is the client's interface to all hosts.
            let set_link_state = |state| {
                assert!(
                    run.cluster.testbed.command("ip").args(["link", "set", "eth0", state]).status().unwrap().success()
                );
            };
            set_link_state("down");
            run.hold_fault_for(Duration::from_secs(6));
            set_link_state("up");
            run.restart_recovery_timer();
        })
    }
}

fn high_latency() -> FaultCase {
    FaultCase { create_cluster_file: cluster_file_with_latency, ..FaultCase::new(|_| {}) }
}

fn slow_link_with_large_results() -> FaultCase {
    FaultCase {
        timeouts: TimeoutProfile::ShortHealthTimeout,
        task_script: "seq {} 20000; echo {} >&2",
        after_batch: FaultRun::assert_beta_stayed_healthy,
        ..FaultCase::new(|run| {
            run.host("beta").limit_bandwidth(SLOW_LINK_KBIT_PER_SECOND).expect("the Linux kernel must support tbf");
        })
    }
}

fn corrupted_frame_to_host() -> FaultCase {
    FaultCase {
        create_cluster_file: cluster_file_with_corrupting_proxy,
        ..FaultCase::new(|run| corrupt_one_bit(run, CORRUPT_TO_HOST_FILE))
    }
}

fn corrupted_frame_from_host() -> FaultCase {
    FaultCase {
        create_cluster_file: cluster_file_with_corrupting_proxy,
        ..FaultCase::new(|run| corrupt_one_bit(run, CORRUPT_FROM_HOST_FILE))
    }
}

/// Simulates suspending the client: titan and its `ssh` processes are frozen, and all hosts are unreachable.
fn suspend_client(run: &mut FaultRun) {
    run.cluster.testbed.client().signal_matching("ssh", Signal::STOP);
    for host in run.cluster.testbed.hosts() {
        host.partition();
    }
    run.titan().send_signal(Signal::STOP);
    run.hold_fault_for(Duration::from_secs(12));
    for host in run.cluster.testbed.hosts() {
        host.heal_partition();
    }
    run.cluster.testbed.client().signal_matching("ssh", Signal::CONT);
    run.titan().send_signal(Signal::CONT);
    run.restart_recovery_timer();
}

fn heal_partition(run: &mut FaultRun) {
    run.host("beta").heal_partition();
    run.restart_recovery_timer_if_needed();
}

fn wait_until_beta_unhealthy(run: &mut FaultRun) {
    run.titan().wait_for_events("beta is UNHEALTHY", |events| events.host_was_in_state("beta", "unhealthy"));
}

fn drop_inbound_packets_then_heal(run: &mut FaultRun) {
    run.host("beta").drop_inbound_packets().expect("the Linux kernel must support cls_bpf");
    heal_after_titan_reacts(run);
}

fn drop_outbound_packets_then_heal(run: &mut FaultRun) {
    run.host("beta").drop_outbound_packets().expect("the Linux kernel must support cls_bpf");
    heal_after_titan_reacts(run);
}

/// Waits until titan reacts to a one-way partition, then removes the packet filters.
fn heal_after_titan_reacts(run: &mut FaultRun) {
    match run.workload {
        TestWorkload::Command => wait_until_beta_unhealthy(run),
        TestWorkload::Kernel => run.wait_for_retries(),
    }
    run.host("beta").clear_packet_filters();
    run.restart_recovery_timer_if_needed();
    run.wait_until_healthy("beta");
}

/// Returns the number of TCP segments that beta has retransmitted.
fn retransmission_count(run: &FaultRun) -> u32 {
    let output = run.host("beta").exec("awk '/^Tcp:/ { print $13 }' /proc/net/snmp | tail -n 1");
    String::from_utf8_lossy(&output.stdout).trim().parse().unwrap_or_default()
}

/// Returns a cluster file in which traffic to and from beta is delayed by 100 ms in each direction.
fn cluster_file_with_latency(cluster: &TestCluster, agent_faults: &str) -> ClusterFileBuilder {
    let address = cluster.testbed.host("beta").address();
    cluster
        .testbed
        .client()
        .prepend_ssh_config(&format!("Host beta\n    ProxyCommand {PROXY_PROGRAM} delay 100 {address}:22\n"));
    ssh_cluster_file(cluster, agent_faults)
}

/// Returns a cluster file in which logins to beta block while [`LOGIN_BLOCKER_FILE`] exists.
fn cluster_file_with_blockable_login(cluster: &TestCluster, agent_faults: &str) -> ClusterFileBuilder {
    let blocker_path = cluster.testbed.client().work_dir().join(LOGIN_BLOCKER_FILE);
    let proxy_command =
        format!("while test -e {}; do sleep 0.05; done; exec {PROXY_PROGRAM} delay 50 %h:22", path_str(&blocker_path));
    cluster.testbed.client().prepend_ssh_config(&format!("Host beta\n    ProxyCommand sh -c '{proxy_command}'\n"));
    ssh_cluster_file(cluster, agent_faults)
}

/// Returns a cluster file that connects to beta through a proxy that can flip a bit.
fn cluster_file_with_corrupting_proxy(cluster: &TestCluster, agent_faults: &str) -> ClusterFileBuilder {
    let trigger_dir = cluster.testbed.client().work_dir();
    let args = [PROXY_PROGRAM, "damage", path_str(&trigger_dir), "ssh", "-oBatchMode=yes", "beta", "exec /bin/sh"];
    ClusterFileBuilder::new().host("alpha", agent_faults).command_host("beta", &args, agent_faults)
}

fn path_str(path: &Path) -> &str {
    path.to_str().expect("testbed paths are ASCII")
}

/// Creates the file `trigger_name`, which makes the proxy flip a bit. Then waits until the proxy has done so and
/// removed the file.
fn corrupt_one_bit(run: &mut FaultRun, trigger_name: &str) {
    let trigger_path = run.cluster.write(trigger_name, "");
    wait_until(WAIT_TIMEOUT, "a bit is flipped", || !trigger_path.exists());
}
