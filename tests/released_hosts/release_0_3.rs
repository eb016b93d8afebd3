//! The host daemons of Titan 0.3.0, which have this build's protocol and files.

use rustix::process::Signal;
use titan_tests::test_env::Desk;
use titan_tests::test_env::batches::{kill, start, stdout};
use titan_tests::test_env::hosts::{
    THREE_HOSTS, assert_each_ran_once, attach, daemon_pids, kill_leader, leader, task_script, wait_for_counts,
    wait_for_starts, wait_for_status, write_cluster,
};
use titan_tests::test_env::running::send_signal;

use super::{TASKS, assert_has_all_files, assert_nothing_is_left, detach, released};

pub(super) const VERSION: &str = "0.3.0";

#[test]
fn control_commands_take_effect_and_survive_a_failover() {
    let desk = Desk::new();
    let batch = detach(&desk, VERSION);
    for command in [format!("pause {batch}"), format!("add {batch} 6")] {
        desk.run(&command).expect(0);
    }
    kill_leader(&desk);
    desk.run(&format!("unpause {batch}")).expect(0);
    let viewer = attach(&desk);
    desk.unblock();
    assert_each_ran_once(&desk, TASKS + 1, &viewer.wait().expect(0).text());
    assert_nothing_is_left(&desk);
}

#[test]
fn a_batch_completes_when_one_daemon_restarts_as_this_build() {
    let desk = Desk::new();
    let batch = detach(&desk, VERSION);
    let leader = leader(&desk);
    let follower = THREE_HOSTS.into_iter().find(|host| *host != leader).unwrap();
    let killed = [daemon_pids(&desk, follower, "supervise"), daemon_pids(&desk, follower, "serve")].concat();
    killed.iter().for_each(|pid| send_signal(*pid, Signal::KILL));
    wait_for_status(&desk, "the daemon has restarted", |_| {
        daemon_pids(&desk, follower, "serve").iter().any(|pid| !killed.contains(pid))
    });
    kill_leader(&desk);
    desk.unblock();
    assert_each_ran_once(&desk, TASKS, &desk.run(&format!("attach {batch}")).expect(0).text());
    assert_has_all_files(&desk);
    assert_nothing_is_left(&desk);
}

#[test]
fn detaching_a_batch_that_the_release_runs_interrupts_no_command() {
    let desk = Desk::new();
    write_cluster(&desk, &THREE_HOSTS, 1);
    let script = task_script(&desk, 0);
    let running = start(&desk, &format!("{} map --cluster c.toml -k -s '{script}' ::: 1 2 3 4 5", released(VERSION)));
    wait_for_starts(&desk, 3);
    desk.run("detach").expect(0);
    running.wait().expect(1);
    wait_for_counts(&desk, 0, 3);
    desk.unblock();
    assert_each_ran_once(&desk, TASKS, &desk.run("attach").expect(0).text());
}

#[test]
fn a_suspended_process_of_the_release_never_gets_the_request_of_a_killed_client() {
    let desk = Desk::new();
    let mut running = start(&desk, &format!("{} map -k -s '{}' ::: 1", released(VERSION), task_script(&desk, 0)));
    wait_for_starts(&desk, 1);
    running.signal(Signal::STOP);
    let mut client = start(&desk, "$titan add map 9");
    client.wait_for("no response from");
    kill(client);
    running.signal(Signal::CONT);
    desk.run("add map 2").expect(0);
    desk.unblock();
    running.wait().expect(0);
    assert_eq!(stdout(&desk), "1\n2\n");
}
