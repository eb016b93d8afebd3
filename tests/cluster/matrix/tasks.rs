//! The fault matrix: tasks that run out of memory, leave daemons, or print without end.

use titan_tests::fault_case::batch::NOTES;
use titan_tests::fault_case::stage::AGENT;
use titan_tests::fault_case::{Pace, Recovery, Row, Stage};
use titan_tests::test_env::PATIENCE;
use titan_tests::testbed::{Signal, holds_within};

/// Line of sh that leaves daemons of three kinds: one in a session of its own, one whose parents have ended, one that
/// holds nothing open.
const DAEMONS: &str = "setsid sleep 7001 & (sleep 7002 &); (setsid sh -c 'trap \"\" HUP TERM; exec sleep 7003' </dev/null >/dev/null 2>&1 &)";

titan_tests::matrix_tests! {
    task_killed_by_the_kernels_oom_killer: commands;
    tasks_leave_daemons_with_setsid: commands;
    tasks_leave_daemons_with_setsid_agent_sigkilled: commands;
    tasks_leave_daemons_with_setsid_titan_gets_sigint_resumed: commands;
    tasks_leave_daemons_with_setsid_partition_longer_than_the_lease: commands;
    a_task_fills_its_output: commands;
    task_takes_more_memory_than_it_may: commands;
    the_hosts_memory_runs_out: commands;
}

fn task_killed_by_the_kernels_oom_killer() -> Row {
    Row {
        recovery: Recovery::NewAttempt,
        ..Row::new(|stage| {
            kill_tasks_as_the_kernel_does(stage);
            stage.open_gate();
            let done = stage.end_titan(1);
            assert!(done.summary["failures"].to_string().contains("SIGKILL"), "{}", done.summary);
            stage.restart_clock();
            stage.retry();
        })
    }
}

fn tasks_leave_daemons_with_setsid() -> Row {
    Row { begins: DAEMONS, ..Row::new(assert_daemons) }
}

fn tasks_leave_daemons_with_setsid_agent_sigkilled() -> Row {
    Row {
        begins: DAEMONS,
        recovery: Recovery::NewAttempt,
        ..Row::new(|stage| {
            assert_daemons(stage);
            stage.host("beta").kill(AGENT);
        })
    }
}

fn tasks_leave_daemons_with_setsid_titan_gets_sigint_resumed() -> Row {
    Row {
        begins: DAEMONS,
        recovery: Recovery::NewAttempt,
        ..Row::new(|stage| {
            assert_daemons(stage);
            stage.run().signal(Signal::INT);
            stage.end_titan(130);
            stage.resume();
        })
    }
}

fn tasks_leave_daemons_with_setsid_partition_longer_than_the_lease() -> Row {
    Row {
        begins: DAEMONS,
        pace: Pace::Hasty,
        recovery: Recovery::NewAttempt,
        ..Row::new(|stage| {
            assert_daemons(stage);
            stage.host("beta").cut();
            stage.wait_until_tried_again();
            assert!(stage.host("beta").processes().is_empty(), "{:?}", stage.host("beta").processes());
            stage.host("beta").heal();
        })
    }
}

fn a_task_fills_its_output() -> Row {
    Row {
        pace: Pace::Watchful,
        script: "test {} -ne 8 || seq 1 3000000; seq {} 500; echo {} >&2",
        mend: Stage::assert_beta_stayed_healthy,
        ..Row::new(|_| {})
    }
}

fn task_takes_more_memory_than_it_may() -> Row {
    Row {
        // Some kernels count OOM kills only for the whole machine, where other tests' agents would see them.
        is_exclusive: true,
        options: &["--memory", "48M"],
        recovery: Recovery::NewAttempt,
        ends: "test {} -le 4 || test -e /run/matrix/enough || { head -c 150M /dev/zero | tail -c 150M | sleep 60; }",
        ..Row::new(take_too_much_memory)
    }
}

fn the_hosts_memory_runs_out() -> Row {
    Row {
        // Some kernels count OOM kills only for the whole machine, where other tests' agents would see them.
        is_exclusive: true,
        recovery: Recovery::NewAttempt,
        ends: "test ! -e /run/matrix/small || { head -c 400M /dev/zero | tail -c 400M >/dev/null || exit; }",
        mend: |stage| {
            assert!(stage.past.contains("killed by the OOM killer: beta ran out of memory"), "{}", stage.past);
            stage.host("beta").unbound_memory();
        },
        ..Row::new(|stage| {
            stage.host("beta").bound_memory(100 << 20);
            stage.host("beta").exec(&format!("touch {NOTES}/small"));
            stage.open_gate();
        })
    }
}

/// Sends SIGKILL to one process of each struck task, and to nothing else.
fn kill_tasks_as_the_kernel_does(stage: &mut Stage) {
    let running: Vec<String> = stage.struck_tasks().iter().map(|task| format!("{NOTES}/{}", task + 1)).collect();
    let killed = stage.host("beta").exec(&format!("kill -KILL $(cat {})", running.join(" ")));
    assert!(killed.status.success(), "{}", String::from_utf8_lossy(&killed.stderr));
}

fn take_too_much_memory(stage: &mut Stage) {
    stage.open_gate();
    let done = stage.end_titan(1);
    assert!(done.summary["failures"].to_string().contains(" of 48 MiB)"), "{}", done.summary);
    for host in stage.scene.rig.hosts() {
        host.exec(&format!("touch {NOTES}/enough"));
    }
    stage.restart_clock();
    stage.retry();
}

/// Asserts that the daemons run. Waits, because a process that a task has forked takes a moment to become one.
fn assert_daemons(stage: &mut Stage) {
    for daemon in ["sleep 7001", "sleep 7002", "sleep 7003"] {
        let mut processes = Vec::new();
        let is_there = holds_within(PATIENCE, || {
            processes = stage.host("beta").processes();
            processes.iter().any(|process| process.line() == daemon)
        });
        assert!(is_there, "{daemon} isn't there: {processes:?}");
    }
}
