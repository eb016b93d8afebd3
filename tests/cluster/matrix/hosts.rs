//! Faults that affect entire hosts: power failures, clock jumps, shared home directories, concurrent batches and
//! incompatible agents.
//!
//! By default, the batch runs on the hosts alpha and beta, and the fault affects beta. `matrix_tests!` runs each case
//! both with shell commands and with kernel tasks (image tiles).
//!
//! [`TEST_FILES_DIR`] is the directory on each host that holds the test's own files, and does not survive a reboot.
//! `agent_faults` is the `TITAN_TEST_FAULTS` value that makes agents block their kernel tasks midway.

use std::time::Duration;

use titan_tests::fault_case::batch::TEST_FILES_DIR;
use titan_tests::fault_case::fault_run::create_test_files_dir;
use titan_tests::fault_case::{ExpectedRecovery, FaultCase, FaultRun, TestWorkload, TimeoutProfile, version};
use titan_tests::test_cluster::{BatchProcess, ClusterFileBuilder, TestCluster};
use titan_tests::testbed::{HomeKind, HostSpec, Testbed};

use super::EXIT_NO_WORKERS;

const THREE_HOSTS: [&str; 3] = ["alpha", "beta", "gamma"];

titan_tests::matrix_tests! {
    host_powered_off_permanently: commands, kernels;
    host_rebooted: commands, kernels;
    all_hosts_powered_off_then_resumed_on_one: commands, kernels;
    all_hosts_powered_off_while_titan_waits_for_one: commands, kernels;
    host_clock_jumps_forward_and_back: commands, kernels;
    agent_sigkilled_with_shared_home: commands, kernels;
    all_ssh_sessions_killed_with_shared_home: commands, kernels;
    concurrent_batch_on_same_hosts: commands, kernels;
    agent_version_mismatch: commands, kernels;
}

fn host_powered_off_permanently() -> FaultCase {
    FaultCase {
        timeouts: TimeoutProfile::ShortLease,
        recovery: ExpectedRecovery::NewAttempt,
        ..FaultCase::new(|run| {
            run.host("beta").power_off();
            run.unblock_tasks();
        })
    }
}

fn host_rebooted() -> FaultCase {
    FaultCase {
        timeouts: TimeoutProfile::ShortHealthTimeout,
        recovery: ExpectedRecovery::NewAttempt,
        ..FaultCase::new(|run| {
            run.host("beta").power_off();
            run.host("beta").power_on();
            create_test_files_dir(run.host("beta"));
        })
    }
}

fn all_hosts_powered_off_then_resumed_on_one() -> FaultCase {
    FaultCase {
        timeouts: TimeoutProfile::ShortLease,
        recovery: ExpectedRecovery::NewAttempt,
        affected_hosts: &["alpha", "beta"],
        ..FaultCase::new(|run| {
            for host in run.cluster.testbed.hosts() {
                host.power_off();
            }
            run.wait_for_titan_exit(EXIT_NO_WORKERS);
            run.host("alpha").power_on();
            create_test_files_dir(run.host("alpha"));
            run.restart_recovery_timer();
            run.resume();
        })
    }
}

fn all_hosts_powered_off_while_titan_waits_for_one() -> FaultCase {
    FaultCase {
        timeouts: TimeoutProfile::ShortLease,
        recovery: ExpectedRecovery::NewAttempt,
        affected_hosts: &["alpha", "beta"],
        extra_args: &["--wait-for-hosts", "10m"],
        ..FaultCase::new(|run| {
            for host in run.cluster.testbed.hosts() {
                host.power_off();
            }
            run.titan().wait_for_events("titan is waiting for hosts", |events| {
                events.messages().contains("no host is available; waiting up to ")
            });
            run.host("alpha").power_on();
            run.unblock_tasks();
            run.restart_recovery_timer();
        })
    }
}

fn host_clock_jumps_forward_and_back() -> FaultCase {
    FaultCase {
        create_cluster_file: cluster_file_with_fake_clock,
        timeouts: TimeoutProfile::ShortHealthTimeout,
        after_batch: FaultRun::assert_beta_stayed_healthy,
        ..FaultCase::new(|run| {
            for offset_secs in [5 * 3_600, -10 * 3_600] {
                run.host("beta").exec(&format!("echo {offset_secs} > {TEST_FILES_DIR}/clock"));
                run.hold_fault_for(Duration::from_secs(4));
            }
            // Count the processes that have loaded the fake clock library.
            let grep_output = run.host("beta").exec("grep -l clock.so /proc/[0-9]*/maps | wc -l");
            assert!(String::from_utf8_lossy(&grep_output.stdout).trim() != "0", "no process has loaded the fake clock");
            run.restart_recovery_timer();
        })
    }
}

fn agent_sigkilled_with_shared_home() -> FaultCase {
    FaultCase {
        create_testbed: testbed_with_shared_home,
        recovery: ExpectedRecovery::NewAttempt,
        ..FaultCase::new(|run| {
            drop(run.host("beta").kill_matching(titan_tests::fault_case::fault_run::AGENT_COMMAND_SUFFIX));
        })
    }
}

fn all_ssh_sessions_killed_with_shared_home() -> FaultCase {
    FaultCase {
        create_testbed: testbed_with_shared_home,
        affected_hosts: &THREE_HOSTS,
        ..FaultCase::new(|run| {
            for host in run.cluster.testbed.hosts() {
                host.kill_ssh_sessions();
            }
        })
    }
}

fn concurrent_batch_on_same_hosts() -> FaultCase {
    FaultCase { affected_hosts: &["alpha", "beta"], ..FaultCase::new(run_concurrent_batch) }
}

/// Titan refuses to use beta's agent, so only alpha runs tasks.
fn agent_version_mismatch() -> FaultCase {
    FaultCase {
        create_cluster_file: cluster_file_with_mismatched_agent,
        affected_hosts: &["alpha"],
        ..FaultCase::new(|run| {
            run.titan().wait_for_events("beta is down", |events| events.host_was_in_state("beta", "down"));
            let events = run.titan().events().to_string();
            assert!(events.contains("build both from the same source"), "{events}");
            run.restart_recovery_timer();
        })
    }
}

fn testbed_with_shared_home() -> Testbed {
    Testbed::with_hosts(THREE_HOSTS.map(|name| HostSpec::new(name).home(HomeKind::Shared)))
}

/// Runs a second batch to completion on the same hosts. It runs kernel tasks if the first batch runs commands, and vice
/// versa.
fn run_concurrent_batch(run: &mut FaultRun) {
    let other_workload =
        if run.workload == TestWorkload::Command { TestWorkload::Kernel } else { TestWorkload::Command };
    let other_batch = run.prepare_batch(other_workload);
    let mut other_process =
        BatchProcess::spawn(run.cluster.titan_command(&other_batch.args), other_batch.results_path.clone());
    other_process
        .wait_for_events("the second batch has completed a task", |events| !events.completed_tasks().is_empty());
    run.restart_recovery_timer();
    run.unblock_tasks();
    run.wait_for_original_attempts();
    other_process.finish().assert_exit_code(0);
    assert!(
        other_batch.workload.read_results(&other_batch.results_path) == other_batch.expected_results,
        "the second batch has wrong results"
    );
}

/// Returns a cluster file in which beta uses an agent executable with a different build ID.
fn cluster_file_with_mismatched_agent(cluster: &TestCluster, agent_faults: &str) -> ClusterFileBuilder {
    let agent_path = version::write_patched_titan(&cluster.testbed.client().work_dir());
    ClusterFileBuilder::new().host("alpha", agent_faults).host_with_setting(
        "beta",
        agent_faults,
        &format!("agent = {agent_path:?}"),
    )
}

/// C source of an `LD_PRELOAD` library that shifts the wall clock by the number of seconds in `/run/matrix/clock`.
const FAKE_CLOCK_SOURCE: &str = r#"
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>
static long off(void) {
    char text[32] = {0};
    int file = open("/run/matrix/clock", O_RDONLY | O_CLOEXEC);
    if (file < 0) return 0;
    if (read(file, text, sizeof text - 1) < 0) text[0] = 0;
    close(file);
    return strtol(text, 0, 10);
}
int clock_gettime(clockid_t id, struct timespec *now) {
    int failed = syscall(SYS_clock_gettime, id, now);
    if (!failed && (id == CLOCK_REALTIME || id == CLOCK_REALTIME_COARSE)) now->tv_sec += off();
    return failed;
}
int gettimeofday(struct timeval *restrict now, void *restrict zone) {
    struct timespec precise;
    (void)zone;
    clock_gettime(CLOCK_REALTIME, &precise);
    now->tv_sec = precise.tv_sec;
    now->tv_usec = precise.tv_nsec / 1000;
    return 0;
}
time_t time(time_t *place) {
    struct timespec precise;
    clock_gettime(CLOCK_REALTIME, &precise);
    if (place) *place = precise.tv_sec;
    return precise.tv_sec;
}
"#;

/// Returns a cluster file in which all of titan's processes on beta preload [`FAKE_CLOCK_SOURCE`].
fn cluster_file_with_fake_clock(cluster: &TestCluster, agent_faults: &str) -> ClusterFileBuilder {
    let beta = cluster.testbed.host("beta");
    create_test_files_dir(beta);
    let cc_output =
        beta.exec(&format!("cc -shared -fPIC -o {TEST_FILES_DIR}/clock.so -x c - <<'END'\n{FAKE_CLOCK_SOURCE}\nEND"));
    assert!(cc_output.status.success(), "{}", String::from_utf8_lossy(&cc_output.stderr));
    let shell_command = format!("exec env LD_PRELOAD={TEST_FILES_DIR}/clock.so /bin/sh");
    ClusterFileBuilder::new().host("alpha", agent_faults).command_host(
        "beta",
        &["ssh", "-oBatchMode=yes", "beta", &shell_command],
        agent_faults,
    )
}
