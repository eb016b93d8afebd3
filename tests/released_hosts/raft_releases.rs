//! Tests with the releases whose host daemons use the same Raft protocol and file formats as the current build.

use rustix::process::Signal;
use titan_tests::live_server::LiveServer;
use titan_tests::test_env::batches::{kill_titan, read_stdout, spawn_titan};
use titan_tests::test_env::process::send_signal;
use titan_tests::test_env::shell_hosts::{
    THREE_HOSTS, assert_each_ran_once, blocking_task_script, daemon_pids, kill_leader, spawn_viewer, wait_for_leader,
    wait_for_started_tasks, wait_for_status, wait_for_task_counts, write_shell_cluster,
};
use titan_tests::test_env::{TestEnv, WAIT_TIMEOUT};
use titan_tests::testbed::wait_until;

use super::{
    TASK_COUNT, assert_cleaned_up, assert_outputs_downloaded, release_executable, run_release, start_detached_batch,
};

pub(super) const VERSIONS: [&str; 3] = ["0.3.0", "0.4.0", "0.5.0"];

#[test]
fn control_commands_apply_and_survive_failover() {
    for version in VERSIONS {
        let env = TestEnv::new();
        let batch_id = start_detached_batch(&env, version);
        for command in [format!("pause {batch_id}"), format!("add {batch_id} 6")] {
            env.run_titan(&command).assert_exit_code(0);
        }
        kill_leader(&env);
        env.run_titan(&format!("unpause {batch_id}")).assert_exit_code(0);
        let viewer = spawn_viewer(&env);
        env.unblock_tasks();
        assert_each_ran_once(&env, TASK_COUNT + 1, &viewer.wait().assert_exit_code(0).stdout_text());
        assert_cleaned_up(&env);
    }
}

#[test]
fn batch_completes_when_one_daemon_restarts_as_current_build() {
    for version in VERSIONS {
        let env = TestEnv::new();
        let batch_id = start_detached_batch(&env, version);
        let leader = wait_for_leader(&env);
        let follower = THREE_HOSTS.into_iter().find(|host| *host != leader).unwrap();
        // Kill a follower's daemon (`serve`) and the process that would restart it (`supervise`). The current build then
        // restarts the daemon when it queries the status.
        let killed_pids = [daemon_pids(&env, follower, "supervise"), daemon_pids(&env, follower, "serve")].concat();
        for pid in &killed_pids {
            send_signal(*pid, Signal::KILL);
        }
        wait_for_status(&env, "the daemon has restarted", |_| {
            daemon_pids(&env, follower, "serve").iter().any(|pid| !killed_pids.contains(pid))
        });
        // Force an election among daemons of both versions.
        kill_leader(&env);
        env.unblock_tasks();
        assert_each_ran_once(
            &env,
            TASK_COUNT,
            &env.run_titan(&format!("attach {batch_id}")).assert_exit_code(0).stdout_text(),
        );
        assert_outputs_downloaded(&env);
        assert_cleaned_up(&env);
    }
}

#[test]
fn live_page_shows_output_after_earlier_release_replaces_current_daemon() {
    for version in VERSIONS {
        let env = TestEnv::new();
        write_shell_cluster(&env, &["alpha"], /* slots */ 1);
        let kill_daemon = || {
            let pids = || [daemon_pids(&env, "alpha", "supervise"), daemon_pids(&env, "alpha", "serve")].concat();
            let killed_pids = pids();
            for pid in &killed_pids {
                send_signal(*pid, Signal::KILL);
            }
            wait_until(WAIT_TIMEOUT, "the daemon is gone", || !pids().iter().any(|pid| killed_pids.contains(pid)));
        };
        run_release(&env, version, "map --detach --cluster c.toml -s 'expr {} + 4000' ::: 321");
        wait_for_status(&env, "the batch finishes", |status| status["state"] == "COMPLETED");
        // Each client restarts the daemon as its own release.
        kill_daemon();
        let server = LiveServer::start(&env);
        kill_daemon();
        run_release(&env, version, "export map");
        assert!(server.get("content?task=1").contains("4321"), "{version}");
        server.stop();
        assert_eq!(env.run_titan("attach").assert_exit_code(0).stdout_text(), "4321\n");
        assert_cleaned_up(&env);
    }
}

#[test]
fn detaching_foreground_batch_interrupts_no_tasks() {
    for version in VERSIONS {
        let env = TestEnv::new();
        write_shell_cluster(&env, &THREE_HOSTS, 1);
        let script = blocking_task_script(&env, 0);
        let titan = spawn_titan(
            &env,
            &format!("{} map --cluster c.toml -k -s '{script}' ::: 1 2 3 4 5", release_executable(version)),
        );
        wait_for_started_tasks(&env, 3);
        env.run_titan("detach").assert_exit_code(0);
        // The foreground titan exits with code 1 when its batch is detached.
        titan.wait().assert_exit_code(1);
        wait_for_task_counts(&env, 0, 3);
        env.unblock_tasks();
        assert_each_ran_once(&env, TASK_COUNT, &env.run_titan("attach").assert_exit_code(0).stdout_text());
    }
}

#[test]
fn suspended_batch_never_receives_request_of_killed_client() {
    for version in VERSIONS {
        let env = TestEnv::new();
        let mut titan = spawn_titan(
            &env,
            &format!("{} map -k -s '{}' ::: 1", release_executable(version), blocking_task_script(&env, 0)),
        );
        wait_for_started_tasks(&env, 1);
        titan.send_signal(Signal::STOP);
        let mut client = spawn_titan(&env, "$titan add map 9");
        client.wait_for_stderr("no response from");
        kill_titan(client);
        titan.send_signal(Signal::CONT);
        // The abandoned value 9 must not run, but a later request must still work.
        env.run_titan("add map 2").assert_exit_code(0);
        env.unblock_tasks();
        titan.wait().assert_exit_code(0);
        assert_eq!(read_stdout(&env), "1\n2\n");
    }
}
