//! Faults caused by tasks that run out of memory, leave daemons behind, or print large amounts of output.
//!
//! The batch runs on the hosts alpha and beta, and the faults affect beta by default. In a task script, `{}` is the
//! task's value, counted from 1. [`TEST_FILES_DIR`] (`/run/matrix`) is the directory on each host that holds the test's
//! own files.

use titan_tests::fault_case::batch::TEST_FILES_DIR;
use titan_tests::fault_case::fault_run::AGENT_COMMAND_SUFFIX;
use titan_tests::fault_case::{ExpectedRecovery, FaultCase, FaultRun, TimeoutProfile};
use titan_tests::test_env::WAIT_TIMEOUT;
use titan_tests::testbed::{Signal, poll_until};

use super::{EXIT_SIGINT, EXIT_TASKS_FAILED};

/// A shell script that spawns three kinds of daemons: one in its own session, one orphan, and one that also ignores
/// SIGHUP and SIGTERM and closes the task's standard streams.
const SPAWN_DAEMONS_SCRIPT: &str = "setsid sleep 7001 & (sleep 7002 &); (setsid sh -c 'trap \"\" HUP TERM; exec sleep 7003' </dev/null >/dev/null 2>&1 &)";

titan_tests::matrix_tests! {
    task_sigkilled: commands;
    tasks_leak_daemons: commands;
    tasks_leak_daemons_then_agent_sigkilled: commands;
    tasks_leak_daemons_then_titan_interrupted: commands;
    tasks_leak_daemons_then_partition_past_lease: commands;
    task_floods_stdout: commands;
    task_exceeds_memory_limit: commands;
    host_out_of_memory: commands;
}

fn task_sigkilled() -> FaultCase {
    FaultCase {
        recovery: ExpectedRecovery::NewAttempt,
        ..FaultCase::new(|run| {
            sigkill_affected_tasks(run);
            run.unblock_tasks();
            let output = run.wait_for_titan_exit(EXIT_TASKS_FAILED);
            assert!(output.summary["failures"].to_string().contains("SIGKILL"), "{}", output.summary);
            run.restart_recovery_timer();
            run.resume_with_retry_failed();
        })
    }
}

fn tasks_leak_daemons() -> FaultCase {
    FaultCase { task_prologue: SPAWN_DAEMONS_SCRIPT, ..FaultCase::new(assert_daemons_running) }
}

fn tasks_leak_daemons_then_agent_sigkilled() -> FaultCase {
    FaultCase {
        task_prologue: SPAWN_DAEMONS_SCRIPT,
        recovery: ExpectedRecovery::NewAttempt,
        ..FaultCase::new(|run| {
            assert_daemons_running(run);
            run.host("beta").kill_matching(AGENT_COMMAND_SUFFIX);
        })
    }
}

fn tasks_leak_daemons_then_titan_interrupted() -> FaultCase {
    FaultCase {
        task_prologue: SPAWN_DAEMONS_SCRIPT,
        recovery: ExpectedRecovery::NewAttempt,
        ..FaultCase::new(|run| {
            assert_daemons_running(run);
            run.titan().send_signal(Signal::INT);
            run.wait_for_titan_exit(EXIT_SIGINT);
            run.resume();
        })
    }
}

fn tasks_leak_daemons_then_partition_past_lease() -> FaultCase {
    FaultCase {
        task_prologue: SPAWN_DAEMONS_SCRIPT,
        timeouts: TimeoutProfile::ShortLease,
        recovery: ExpectedRecovery::NewAttempt,
        ..FaultCase::new(|run| {
            assert_daemons_running(run);
            run.host("beta").partition();
            run.wait_for_retries();
            assert!(run.host("beta").processes().is_empty(), "{:?}", run.host("beta").processes());
            run.host("beta").heal_partition();
        })
    }
}

fn task_floods_stdout() -> FaultCase {
    FaultCase {
        timeouts: TimeoutProfile::ShortHealthTimeout,
        // Only task 8 prints a large amount of output.
        task_script: "test {} -ne 8 || seq 1 3000000; seq {} 500; echo {} >&2",
        after_batch: FaultRun::assert_beta_stayed_healthy,
        ..FaultCase::new(|_| {})
    }
}

fn task_exceeds_memory_limit() -> FaultCase {
    FaultCase {
        // Some Linux kernels count OOM kills only machine-wide, so the agents of concurrent tests would see them too.
        is_exclusive: true,
        extra_args: &["--memory", "48M"],
        recovery: ExpectedRecovery::NewAttempt,
        // All tasks but the first four exceed the limit, until the test creates the file `enough`.
        after_unblock_script: "test {} -le 4 || test -e /run/matrix/enough || { head -c 150M /dev/zero | tail -c 150M | sleep 60; }",
        ..FaultCase::new(exceed_memory_limit_then_retry_failed)
    }
}

fn host_out_of_memory() -> FaultCase {
    FaultCase {
        // Some Linux kernels count OOM kills only machine-wide, so the agents of concurrent tests would see them too.
        is_exclusive: true,
        recovery: ExpectedRecovery::NewAttempt,
        // Tasks allocate 400 MB only on the host that has the file `small`, which is beta.
        after_unblock_script: "test ! -e /run/matrix/small || { head -c 400M /dev/zero | tail -c 400M >/dev/null || exit; }",
        after_batch: |run| {
            assert!(
                run.event_history.contains("killed by the OOM killer: beta ran out of memory"),
                "{}",
                run.event_history
            );
            run.host("beta").remove_memory_limit();
        },
        ..FaultCase::new(|run| {
            run.host("beta").limit_memory(100 << 20);
            run.host("beta").exec(&format!("touch {TEST_FILES_DIR}/small"));
            run.unblock_tasks();
        })
    }
}

/// Simulates the OOM killer by sending SIGKILL to exactly one process of each task that is running on beta.
fn sigkill_affected_tasks(run: &mut FaultRun) {
    // Each task writes its PID to a file that is named after its value, which is its zero-based ID plus one.
    let pid_files: Vec<String> =
        run.affected_tasks().iter().map(|task| format!("{TEST_FILES_DIR}/{}", task + 1)).collect();
    let output = run.host("beta").exec(&format!("kill -KILL $(cat {})", pid_files.join(" ")));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

fn exceed_memory_limit_then_retry_failed(run: &mut FaultRun) {
    run.unblock_tasks();
    let output = run.wait_for_titan_exit(EXIT_TASKS_FAILED);
    assert!(output.summary["failures"].to_string().contains(" of 48 MiB)"), "{}", output.summary);
    for host in run.cluster.testbed.hosts() {
        host.exec(&format!("touch {TEST_FILES_DIR}/enough"));
    }
    run.restart_recovery_timer();
    run.resume_with_retry_failed();
}

/// Asserts that the daemons are running. Polls, because a forked process takes a moment to exec its daemon.
fn assert_daemons_running(run: &mut FaultRun) {
    for daemon in ["sleep 7001", "sleep 7002", "sleep 7003"] {
        let mut processes = Vec::new();
        let is_running = poll_until(WAIT_TIMEOUT, || {
            processes = run.host("beta").processes();
            processes.iter().any(|process| process.command_line() == daemon)
        });
        assert!(is_running, "{daemon} is not running: {processes:?}");
    }
}
