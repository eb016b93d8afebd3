//! The fault matrix: agents, their watchers and the processes that carry their bytes die or stand still.

use std::time::Duration;
use titan_tests::fault_case::stage::AGENT;
use titan_tests::fault_case::{Pace, Recovery, Row, Stage};
use titan_tests::scene::{CLEAN_SPAN, SHORT_LEASE};
use titan_tests::testbed::{Signal, wait_until};

/// Longest wait for an agent that stands still: it ends soon after its lease.
const AFTER_LEASE: Duration = SHORT_LEASE.saturating_add(CLEAN_SPAN);
/// Text in the command lines of an agent and of the process that watches over it.
const WATCHER: &str = " detached ";

titan_tests::matrix_tests! {
    agent_sigkilled: commands, kernels;
    watcher_sigkilled: commands, kernels;
    bridge_sigkilled: commands, kernels;
    ssh_client_sigkilled: commands, kernels;
    agent_sigstopped_continued_before_its_lease: commands;
    agent_sigstopped_continued_before_its_lease_reruns_tiles: kernels;
    agent_sigstopped_continued_after_its_lease: commands, kernels;
    cached_agent_removed_then_the_connection_lost: commands, kernels;
    cached_agent_removed_then_the_agent_sigkilled: commands, kernels;
}

fn agent_sigkilled() -> Row {
    Row { recovery: Recovery::NewAttempt, ..Row::new(|stage| drop(stage.host("beta").kill(AGENT))) }
}

fn watcher_sigkilled() -> Row {
    Row { recovery: Recovery::NewAttempt, ..Row::new(kill_watcher) }
}

fn bridge_sigkilled() -> Row {
    Row::new(kill_bridge)
}

fn ssh_client_sigkilled() -> Row {
    Row::new(kill_ssh)
}

fn agent_sigstopped_continued_before_its_lease() -> Row {
    Row::with_silent_host(|stage| {
        stop_agent(stage);
        stage.run().wait_for("beta is UNHEALTHY", |events| events.was("beta", "unhealthy"));
        stage.host("beta").thaw(AGENT);
        stage.restart_clock();
    })
}

fn agent_sigstopped_continued_before_its_lease_reruns_tiles() -> Row {
    Row::with_rerun_tiles(|stage| {
        stop_agent(stage);
        stage.wait_until_tried_again();
        stage.host("beta").thaw(AGENT);
        stage.wait_until_healthy("beta");
    })
}

fn agent_sigstopped_continued_after_its_lease() -> Row {
    Row {
        pace: Pace::Hasty,
        recovery: Recovery::NewAttempt,
        ..Row::new(|stage| {
            let stopped = stop_agent(stage);
            stage.wait_until_tried_again();
            let has_ended = || !stage.host("beta").processes().iter().any(|process| process.pid == stopped);
            wait_until(AFTER_LEASE, "the watcher ends it", has_ended);
            stage.host("beta").thaw(AGENT);
        })
    }
}

fn cached_agent_removed_then_the_connection_lost() -> Row {
    Row::new(|stage| {
        remove_cached_agent(stage);
        kill_ssh(stage);
    })
}

fn cached_agent_removed_then_the_agent_sigkilled() -> Row {
    Row {
        recovery: Recovery::NewAttempt,
        ..Row::new(|stage| {
            remove_cached_agent(stage);
            stage.host("beta").kill(AGENT);
        })
    }
}

fn kill_watcher(stage: &mut Stage) {
    let host = stage.host("beta");
    let mut watchers = host.processes();
    watchers.retain(|process| process.line().contains(WATCHER) && !process.line().ends_with(AGENT));
    assert_eq!(watchers.len(), 1, "one for each agent: {watchers:?}");
    host.exec(&format!("kill -KILL {}", watchers[0].pid));
}

fn kill_bridge(stage: &mut Stage) {
    let host = stage.host("beta");
    let mut bridges = host.processes();
    bridges.retain(|process| process.line().contains("/agent-") && !process.line().contains(WATCHER));
    assert_eq!(bridges.len(), 1, "one for each connection: {bridges:?}");
    host.exec(&format!("kill -KILL {}", bridges[0].pid));
}

fn kill_ssh(stage: &mut Stage) {
    let killed = stage.scene.rig.laptop().signal("-- beta", Signal::KILL);
    assert!(!killed.is_empty(), "there is an ssh to beta: {:?}", stage.scene.rig.laptop().processes());
}

fn stop_agent(stage: &mut Stage) -> u32 {
    let stopped = stage.host("beta").freeze(AGENT);
    assert_eq!(stopped.len(), 1, "one agent: {stopped:?}");
    stopped[0].pid
}

fn remove_cached_agent(stage: &mut Stage) {
    let removed = stage.host("beta").exec_as_worker("ls .cache/titan/agent-* && rm .cache/titan/agent-*");
    assert!(removed.status.success(), "{}", String::from_utf8_lossy(&removed.stderr));
}
