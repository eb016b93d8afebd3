//! Faults that kill or freeze an agent, its watcher, or the processes that carry its connection.
//!
//! The *watcher* is the agent's parent process, which kills a hung agent and cleans up after it. The *bridge* is the
//! process that titan starts on a host over SSH in order to connect to the agent.
//!
//! The batch runs on the hosts alpha and beta, and the faults affect beta. `matrix_tests!` runs each case with shell
//! commands, with kernel tasks (image tiles), or with both.

use std::time::Duration;
use titan_tests::fault_case::fault_run::AGENT_COMMAND_SUFFIX;
use titan_tests::fault_case::{ExpectedRecovery, FaultCase, FaultRun, TimeoutProfile};
use titan_tests::test_cluster::{CLEANUP_TIMEOUT, SHORT_LEASE};
use titan_tests::testbed::{Signal, wait_until};

/// How long to wait for a frozen agent to be killed. This happens soon after its lease, the time for which it may run
/// without contact with titan, expires.
const LEASE_EXPIRY_TIMEOUT: Duration = SHORT_LEASE.saturating_add(CLEANUP_TIMEOUT);
/// A substring of the command lines of both an agent and its watcher.
const AGENT_OR_WATCHER_PATTERN: &str = " detached ";

titan_tests::matrix_tests! {
    agent_sigkilled: commands, kernels;
    watcher_sigkilled: commands, kernels;
    bridge_sigkilled: commands, kernels;
    ssh_client_sigkilled: commands, kernels;
    agent_frozen_within_lease: commands;
    agent_frozen_within_lease_reruns_tiles: kernels;
    agent_frozen_past_lease: commands, kernels;
    cached_agent_removed_then_connection_lost: commands, kernels;
    cached_agent_removed_then_agent_sigkilled: commands, kernels;
}

fn agent_sigkilled() -> FaultCase {
    FaultCase {
        recovery: ExpectedRecovery::NewAttempt,
        ..FaultCase::new(|run| drop(run.host("beta").kill_matching(AGENT_COMMAND_SUFFIX)))
    }
}

fn watcher_sigkilled() -> FaultCase {
    FaultCase { recovery: ExpectedRecovery::NewAttempt, ..FaultCase::new(kill_watcher) }
}

fn bridge_sigkilled() -> FaultCase {
    FaultCase::new(kill_bridge)
}

fn ssh_client_sigkilled() -> FaultCase {
    FaultCase::new(kill_ssh_client)
}

fn agent_frozen_within_lease() -> FaultCase {
    FaultCase::with_unresponsive_host(|run| {
        freeze_agent(run);
        run.titan().wait_for_events("beta is UNHEALTHY", |events| events.host_was_in_state("beta", "unhealthy"));
        run.host("beta").thaw_matching(AGENT_COMMAND_SUFFIX);
        run.restart_recovery_timer();
    })
}

fn agent_frozen_within_lease_reruns_tiles() -> FaultCase {
    FaultCase::with_rerun_tiles(|run| {
        freeze_agent(run);
        run.wait_for_retries();
        run.host("beta").thaw_matching(AGENT_COMMAND_SUFFIX);
        run.wait_until_healthy("beta");
    })
}

fn agent_frozen_past_lease() -> FaultCase {
    FaultCase {
        timeouts: TimeoutProfile::ShortLease,
        recovery: ExpectedRecovery::NewAttempt,
        ..FaultCase::new(|run| {
            let agent_pid = freeze_agent(run);
            run.wait_for_retries();
            let has_exited = || !run.host("beta").processes().iter().any(|process| process.pid == agent_pid);
            wait_until(LEASE_EXPIRY_TIMEOUT, "the watcher has killed the agent", has_exited);
            run.host("beta").thaw_matching(AGENT_COMMAND_SUFFIX);
        })
    }
}

fn cached_agent_removed_then_connection_lost() -> FaultCase {
    FaultCase::new(|run| {
        remove_cached_agent_executable(run);
        kill_ssh_client(run);
    })
}

fn cached_agent_removed_then_agent_sigkilled() -> FaultCase {
    FaultCase {
        recovery: ExpectedRecovery::NewAttempt,
        ..FaultCase::new(|run| {
            remove_cached_agent_executable(run);
            run.host("beta").kill_matching(AGENT_COMMAND_SUFFIX);
        })
    }
}

fn kill_watcher(run: &mut FaultRun) {
    let host = run.host("beta");
    let mut watchers = host.processes();
    watchers.retain(|process| {
        process.has_called_exec
            && process.command_line().contains(AGENT_OR_WATCHER_PATTERN)
            && !process.command_line().ends_with(AGENT_COMMAND_SUFFIX)
    });
    assert_eq!(watchers.len(), 1, "expected one watcher: {watchers:?}");
    host.exec(&format!("kill -KILL {}", watchers[0].pid));
}

fn kill_bridge(run: &mut FaultRun) {
    let host = run.host("beta");
    let mut bridges = host.processes();
    bridges.retain(|process| {
        process.has_called_exec
            && process.command_line().contains("/agent-")
            && !process.command_line().contains(AGENT_OR_WATCHER_PATTERN)
    });
    assert_eq!(bridges.len(), 1, "expected one bridge: {bridges:?}");
    host.exec(&format!("kill -KILL {}", bridges[0].pid));
}

/// Kills the local `ssh` process that is connected to beta.
fn kill_ssh_client(run: &mut FaultRun) {
    let ssh_clients = run.cluster.testbed.client().signal_matching("-- beta", Signal::KILL);
    assert!(
        !ssh_clients.is_empty(),
        "no ssh client is connected to beta: {:?}",
        run.cluster.testbed.client().processes()
    );
}

/// Sends SIGSTOP to beta's agent, and returns its PID.
fn freeze_agent(run: &mut FaultRun) -> u32 {
    let agents = run.host("beta").freeze_matching(AGENT_COMMAND_SUFFIX);
    assert_eq!(agents.len(), 1, "expected one agent: {agents:?}");
    agents[0].pid
}

fn remove_cached_agent_executable(run: &mut FaultRun) {
    let output = run.host("beta").exec_as_worker("ls .cache/titan/agent-* && rm .cache/titan/agent-*");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
