//! Faults in which titan itself is killed, interrupted, frozen or loses its terminal. The batch is then resumed with
//! `titan resume`, or the frozen process is woken with SIGCONT.
//!
//! The batch runs on the hosts alpha and beta. The *lease* is how long their agents keep running without contact with
//! titan. `matrix_tests!` runs each case with shell commands, with kernel tasks (image tiles), or with both.

use std::time::Duration;
use titan_random::SeededRng;
use titan_tests::fault_case::{ExpectedRecovery, FaultCase, FaultRun, TimeoutProfile, version};
use titan_tests::program;
use titan_tests::test_cluster::{BatchProcess, CLEANUP_TIMEOUT, SHORT_LEASE};
use titan_tests::test_env::WAIT_TIMEOUT;
use titan_tests::test_env::terminal::PseudoTerminal;
use titan_tests::testbed::{Signal, TestHost, poll_until, wait_until};

use super::{EXIT_SIGHUP, EXIT_SIGINT, EXIT_SIGTERM, EXIT_USAGE};

/// The environment variable with the seed that determines when titan is killed.
const SEED_ENV_VAR: &str = "TITAN_MATRIX_SEED";
/// Number of times that [`kill_and_resume_repeatedly`] kills titan.
const KILL_COUNT: usize = 10;
/// How long to wait for a short lease to expire and for the agents to clean up.
const LEASE_EXPIRY_TIMEOUT: Duration = SHORT_LEASE.saturating_add(CLEANUP_TIMEOUT);

titan_tests::matrix_tests! {
    titan_sigkilled_repeatedly: commands, kernels;
    titan_receives_sigterm: commands, kernels;
    titan_receives_sigint: commands, kernels;
    titan_receives_sighup: commands, kernels;
    terminal_closed: commands, kernels;
    titan_sigkilled_then_resumed_twice_concurrently: commands, kernels;
    titan_sigkilled_then_resumed_by_other_version: commands;
    titan_sigkilled_then_resumed_by_other_version_reruns_tiles: kernels;
    titan_sigkilled_then_resumed_past_lease: commands, kernels;
    titan_frozen_within_lease: commands, kernels;
    titan_frozen_past_lease: commands, kernels;
}

fn titan_sigkilled_repeatedly() -> FaultCase {
    FaultCase::new(kill_and_resume_repeatedly)
}

fn titan_receives_sigterm() -> FaultCase {
    FaultCase {
        recovery: ExpectedRecovery::NewAttempt,
        ..FaultCase::new(|run| signal_and_resume(run, Signal::TERM, EXIT_SIGTERM))
    }
}

fn titan_receives_sigint() -> FaultCase {
    FaultCase {
        recovery: ExpectedRecovery::NewAttempt,
        ..FaultCase::new(|run| signal_and_resume(run, Signal::INT, EXIT_SIGINT))
    }
}

fn titan_receives_sighup() -> FaultCase {
    FaultCase {
        recovery: ExpectedRecovery::NewAttempt,
        ..FaultCase::new(|run| signal_and_resume(run, Signal::HUP, EXIT_SIGHUP))
    }
}

fn terminal_closed() -> FaultCase {
    FaultCase { recovery: ExpectedRecovery::NewAttempt, ..FaultCase::new(close_terminal_and_resume) }
}

fn titan_sigkilled_then_resumed_twice_concurrently() -> FaultCase {
    FaultCase::new(resume_twice_concurrently)
}

/// Titan stops the agents of another version, and collects the results that they have stored.
fn titan_sigkilled_then_resumed_by_other_version() -> FaultCase {
    FaultCase { recovery: ExpectedRecovery::NewAttemptOrStoredResult, ..FaultCase::new(resume_with_other_version) }
}

/// Titan assumes that another version has different built-in kernels, so it retries the running tiles.
fn titan_sigkilled_then_resumed_by_other_version_reruns_tiles() -> FaultCase {
    FaultCase { recovery: ExpectedRecovery::NewAttempt, ..FaultCase::new(resume_with_other_version) }
}

fn titan_sigkilled_then_resumed_past_lease() -> FaultCase {
    FaultCase {
        affected_hosts: &["alpha", "beta"],
        timeouts: TimeoutProfile::ShortLease,
        recovery: ExpectedRecovery::NewAttempt,
        ..FaultCase::new(|run| {
            run.kill_titan();
            wait_for_lease_expiry(run);
            run.resume();
        })
    }
}

fn titan_frozen_within_lease() -> FaultCase {
    FaultCase::new(|run| {
        run.titan().send_signal(Signal::STOP);
        run.hold_fault_for(Duration::from_secs(5));
        run.titan().send_signal(Signal::CONT);
        run.restart_recovery_timer();
    })
}

fn titan_frozen_past_lease() -> FaultCase {
    FaultCase {
        affected_hosts: &["alpha", "beta"],
        timeouts: TimeoutProfile::ShortLease,
        recovery: ExpectedRecovery::NewAttempt,
        ..FaultCase::new(|run| {
            run.titan().send_signal(Signal::STOP);
            wait_for_lease_expiry(run);
            // Unblock the tasks now. The tasks of both hosts need a retry, and blocked tasks could otherwise fill every
            // slot while one of those retries is still queued.
            run.unblock_tasks();
            run.titan().send_signal(Signal::CONT);
            run.restart_recovery_timer();
        })
    }
}

fn kill_and_resume_repeatedly(run: &mut FaultRun) {
    let seed = std::env::var(SEED_ENV_VAR).map_or(1, |seed| seed.parse().expect("the seed must be a number"));
    println!("{SEED_ENV_VAR}={seed}");
    let mut rng = SeededRng::new(seed);
    for _ in 0..KILL_COUNT {
        // A resumed titan reports at least six events, for two hosts and four running tasks. Killing it after one to
        // six events therefore covers every phase of reconnecting to the hosts and adopting their tasks.
        let event_count = rng.pick(&[1, 2, 3, 4, 5, 6]);
        run.titan()
            .wait_for_events(&format!("titan reports {event_count} events"), |events| events.count() >= event_count);
        run.kill_titan();
        run.restart_recovery_timer();
        run.resume();
    }
}

fn signal_and_resume(run: &mut FaultRun, signal: Signal, expected_exit_code: i32) {
    run.titan().send_signal(signal);
    run.wait_for_titan_exit(expected_exit_code);
    run.resume();
}

fn close_terminal_and_resume(run: &mut FaultRun) {
    // The original process has no terminal, so replace it with one that has a controlling terminal.
    run.kill_titan();
    let terminal = PseudoTerminal::open();
    let mut command = run.cluster.testbed.command("setsid");
    command.arg("--ctty").arg(program::titan_path()).args(["resume", &run.batch_id()]);
    command.current_dir(run.cluster.testbed.client().work_dir());
    run.replace_titan(BatchProcess::spawn_with_stdin(command, run.results_path(), terminal.slave_stdio()));
    run.wait_until_midway();
    terminal.close();
    run.wait_for_titan_exit(EXIT_SIGHUP);
    run.resume();
}

fn resume_twice_concurrently(run: &mut FaultRun) {
    run.kill_titan();
    let batch_id = run.batch_id();
    let spawn_resume = || BatchProcess::spawn(run.cluster.titan_command(["resume", &batch_id]), run.results_path());
    let mut first = spawn_resume();
    let mut second = spawn_resume();
    wait_until(WAIT_TIMEOUT, "one of the two processes has exited", || first.has_exited() || second.has_exited());
    let (loser, winner) = if first.has_exited() { (first, second) } else { (second, first) };
    let loser_output = loser.finish();
    loser_output.assert_exit_code(EXIT_USAGE);
    let messages = loser_output.events.messages();
    assert!(messages.contains(&format!("batch {batch_id} is already being run by titan process ")), "{messages}");
    run.replace_titan(winner);
}

fn resume_with_other_version(run: &mut FaultRun) {
    run.kill_titan();
    let mut command =
        run.cluster.testbed.command(version::write_patched_titan(&run.cluster.testbed.client().work_dir()));
    command.args(["resume", &run.batch_id()]).current_dir(run.cluster.testbed.client().work_dir());
    run.replace_titan(BatchProcess::spawn(command, run.results_path()));
}

/// Waits until the leases have expired and no process is running on any host.
fn wait_for_lease_expiry(run: &FaultRun) {
    let host_processes = || run.cluster.testbed.hosts().iter().flat_map(TestHost::processes).collect::<Vec<_>>();
    assert!(
        poll_until(LEASE_EXPIRY_TIMEOUT, || host_processes().is_empty()),
        "processes are still running after {LEASE_EXPIRY_TIMEOUT:?}: {:?}",
        host_processes()
    );
}
