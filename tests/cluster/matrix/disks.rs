//! Faults in which a disk is full or read-only, on a host or on the client (the machine on which titan runs).
//!
//! The batch runs on the hosts alpha and beta, and host faults affect beta. "At bootstrap" means while titan installs
//! the agent. `matrix_tests!` runs each case with shell commands, with kernel tasks (image tiles), or with both.

use titan_tests::fault_case::fault_run::unblock_tasks_on;
use titan_tests::fault_case::{ExpectedRecovery, FaultCase, FaultRun, TimeoutProfile};
use titan_tests::testbed::{HomeKind, HostSpec, Testbed};

use super::{EXIT_CANNOT_WRITE, EXIT_TASKS_FAILED};

titan_tests::matrix_tests! {
    home_read_only: commands, kernels;
    home_full_at_bootstrap: commands, kernels;
    all_host_disks_full_at_bootstrap: commands, kernels;
    host_disk_full_during_tasks: commands;
    host_disk_full_during_kernel_tasks: kernels;
    host_disk_full_while_disconnected: commands, kernels;
    client_disk_full_then_resumed: commands, kernels;
}

fn home_read_only() -> FaultCase {
    FaultCase {
        create_testbed: testbed_with_read_only_home,
        ..FaultCase::new(|run| assert_agent_installed_in(run, "/var/tmp"))
    }
}

fn home_full_at_bootstrap() -> FaultCase {
    FaultCase {
        create_testbed: testbed_with_full_home,
        ..FaultCase::new(|run| assert_agent_installed_in(run, "/var/tmp"))
    }
}

/// The agent cannot be installed on beta, so only alpha runs tasks.
fn all_host_disks_full_at_bootstrap() -> FaultCase {
    FaultCase {
        create_testbed: testbed_with_all_disks_full,
        affected_hosts: &["alpha"],
        ..FaultCase::new(|run| {
            run.titan().wait_for_events("beta is down", |events| events.host_was_in_state("beta", "down"));
            let events = run.titan().events().to_string();
            assert!(events.contains("cannot install the agent in any directory"), "{events}");
            run.restart_recovery_timer();
        })
    }
}

fn host_disk_full_during_tasks() -> FaultCase {
    FaultCase {
        recovery: ExpectedRecovery::NewAttempt,
        after_unblock_script: "head -c 1000000 /dev/zero > large || exit 9",
        ..FaultCase::new(fill_host_disks_then_retry_failed)
    }
}

/// Kernel tasks are expected to be unaffected by a full disk.
fn host_disk_full_during_kernel_tasks() -> FaultCase {
    FaultCase { after_batch: free_host_disks, ..FaultCase::new(fill_host_disks) }
}

fn host_disk_full_while_disconnected() -> FaultCase {
    FaultCase {
        timeouts: TimeoutProfile::ShortHealthTimeout,
        task_script: "seq {} 300000; echo {} >&2",
        after_batch: free_host_disks,
        ..FaultCase::new(|run| {
            fill_host_disks(run);
            let host = run.host("beta");
            host.stop_sshd();
            host.kill_ssh_sessions();
            // Keep alpha blocked, or it could finish the batch alone during the outage.
            unblock_tasks_on(run.host("beta"));
            run.titan().wait_for_events("beta is UNHEALTHY", |events| events.host_was_in_state("beta", "unhealthy"));
            // Restart the timer that measures the recovery first, because titan may reconnect before `start_sshd`
            // returns.
            run.restart_recovery_timer();
            run.host("beta").start_sshd();
        })
    }
}

fn client_disk_full_then_resumed() -> FaultCase {
    FaultCase {
        create_testbed: testbed_with_small_state_dir,
        recovery: ExpectedRecovery::NewAttemptOrStoredResult,
        task_script: "seq {} 100000; echo {} >&2",
        ..FaultCase::new(fill_client_disk_then_resume)
    }
}

fn testbed_with_beta_home(home: HomeKind) -> Testbed {
    Testbed::with_hosts([HostSpec::new("alpha"), HostSpec::new("beta").home(home)])
}

fn testbed_with_read_only_home() -> Testbed {
    testbed_with_beta_home(HomeKind::ReadOnly)
}

fn testbed_with_full_home() -> Testbed {
    testbed_with_beta_home(HomeKind::Full)
}

/// Creates a testbed with two hosts, where beta has no space for the agent in any directory.
fn testbed_with_all_disks_full() -> Testbed {
    let testbed = testbed_with_beta_home(HomeKind::Full);
    let script = "for folder in /tmp /var/tmp /dev/shm /run; do mount -o remount,size=64k $folder; done";
    assert!(testbed.exec("beta", script).status.success(), "failed to shrink the temporary file systems");
    testbed
}

/// Asserts that the agent executable on beta is under `dir`.
fn assert_agent_installed_in(run: &mut FaultRun, dir: &str) {
    let files = run.host("beta").files();
    let agent_path = files.iter().find(|path| path.to_string_lossy().contains("/agent-"));
    assert!(agent_path.is_some_and(|path| path.starts_with(dir)), "{agent_path:?}");
}

/// Fills every file system that beta's tasks can write to with a file named `ballast`.
fn fill_host_disks(run: &mut FaultRun) {
    let script = "mount -o remount,size=8m /tmp && mount -o remount,size=32m /var/tmp; mount -o remount,size=8m /dev/shm; \
                  for folder in /tmp /var/tmp /dev/shm; do head -c 100m /dev/zero > $folder/ballast; done; true";
    run.host("beta").exec(script);
    let probe_output = run.host("beta").exec("echo x > /tmp/one-more || echo full");
    assert_eq!(String::from_utf8_lossy(&probe_output.stdout).trim(), "full");
    run.host("beta").exec("rm -f /tmp/one-more");
}

/// Removes the files that [`fill_host_disks`] created.
fn free_host_disks(run: &FaultRun) {
    run.host("beta").exec("rm -f /tmp/ballast /var/tmp/ballast /dev/shm/ballast");
}

fn fill_host_disks_then_retry_failed(run: &mut FaultRun) {
    fill_host_disks(run);
    run.unblock_tasks();
    run.wait_for_titan_exit(EXIT_TASKS_FAILED);
    free_host_disks(run);
    run.restart_recovery_timer();
    run.resume_with_retry_failed();
}

/// Creates a testbed with two hosts, where the client's state directory is a small tmpfs.
fn testbed_with_small_state_dir() -> Testbed {
    let testbed = Testbed::new(2);
    let state_dir = testbed.client().state_dir();
    let script = "mkdir -p \"$1\" && mount -t tmpfs -o size=32m,mode=700 none \"$1\"";
    let mount_status = testbed.command("sh").args(["-c", script, "sh"]).arg(state_dir).status();
    assert!(mount_status.is_ok_and(|status| status.success()), "failed to mount a tmpfs on the client");
    testbed
}

fn fill_client_disk_then_resume(run: &mut FaultRun) {
    let state_dir = run.cluster.testbed.client().state_dir();
    let run_sh_on_state_dir = |run: &FaultRun, script: &str| {
        let _ = run.cluster.testbed.command("sh").args(["-c", script, "sh"]).arg(&state_dir).output();
    };
    run_sh_on_state_dir(run, "head -c 100m /dev/zero > \"$1/ballast\"");
    run.unblock_tasks();
    run.wait_for_titan_exit(EXIT_CANNOT_WRITE);
    run_sh_on_state_dir(run, "rm \"$1/ballast\"");
    run.mark_unfinished_tasks_affected();
    run.restart_recovery_timer();
    run.resume();
}
