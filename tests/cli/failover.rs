//! The manager replicas of a detached batch crash or freeze.

use std::fs;

use rustix::process::Signal;
use serde_json::{Value, json};
use titan_tests::budget::Permit;
use titan_tests::test_env::Desk;
use titan_tests::test_env::batches::{begun, start};
use titan_tests::test_env::hosts::{
    THREE_HOSTS, assert_each_ran_once, cancel_and_clean_up, daemon_pids, kill_leader, leader, task_script,
    unblock_only, wait_for_counts, wait_for_starts, wait_for_status, write_cluster,
};
use titan_tests::test_env::running::send_signal;

/// More values than the manager holds in memory at a time.
const LONG_LIST: usize = 120_000;

#[test]
fn commands_from_a_long_list_keep_running_through_detach_and_failovers() {
    let _permit = Permit::acquire(5);
    let desk = Desk::new();
    write_cluster(&desk, &THREE_HOSTS, 1);
    desk.write("list", (1..=LONG_LIST).map(|value| format!("{value}\n")).collect::<String>());
    let running = start(&desk, &format!("$titan map --cluster c.toml -a list -s '{}'", task_script(&desk, 0)));
    wait_for_starts(&desk, 3);
    let first_tasks = fs::read_to_string(desk.path("begun")).unwrap();
    desk.run("detach").expect(0);
    running.wait().expect(1);
    wait_for_counts(&desk, 0, 3);

    // Each of the first commands finishes under another leader, so each has survived every change before that.
    for (task, completed) in first_tasks.lines().zip(1..) {
        kill_leader(&desk);
        unblock_only(&desk, task);
        wait_for_starts(&desk, 3 + completed);
        wait_for_counts(&desk, completed, 3);
    }
    assert_eq!(begun(&desk).into_values().collect::<Vec<_>>(), [1; 6]);
    cancel_and_clean_up(&desk, "map");
}

#[test]
fn status_without_a_quorum_names_the_missing_hosts_and_keeps_the_counts() {
    let _permit = Permit::acquire(3);
    let desk = Desk::new();
    write_cluster(&desk, &THREE_HOSTS, 1);
    desk.sh(&format!("$titan map --detach -k --cluster c.toml -s '{}' ::: $(seq 9)", task_script(&desk, 3))).expect(0);
    wait_for_counts(&desk, 3, 3);
    let healthy = desk.run("status --json").expect(0).one_object();
    assert_eq!((&healthy["quorum"], &healthy["unreachable_managers"]), (&json!(true), &json!([])));

    // Only a follower remains, which has nothing but its log to answer from.
    let leader = leader(&desk);
    let survivor = THREE_HOSTS.into_iter().find(|host| *host != leader).unwrap();
    let missing: Vec<&str> = THREE_HOSTS.into_iter().filter(|host| *host != survivor).collect();
    let frozen: Vec<u32> = missing.iter().flat_map(|host| daemon_pids(&desk, host, "serve")).collect();
    frozen.iter().for_each(|pid| send_signal(*pid, Signal::STOP));
    let status =
        wait_for_status(&desk, "there is no quorum", |status| status["quorum"] == false && status["leader"].is_null());
    let text = desk.run("status").text();
    frozen.iter().for_each(|pid| send_signal(*pid, Signal::CONT));

    assert_eq!(status["unreachable_managers"], json!(missing), "{status}");
    assert_eq!((&status["tasks"]["completed"], &status["tasks"]["total"]), (&json!(3), &json!(9)), "{status}");
    let names_missing_hosts = |line: &str| line.contains("no quorum") && missing.iter().all(|host| line.contains(host));
    assert!(text.contains("3 of 9 done") && text.lines().any(names_missing_hosts), "{text}");
    desk.unblock();
    assert_each_ran_once(&desk, 9, &desk.run("attach").expect(0).text());
}

#[test]
fn a_failover_keeps_the_counts_of_hosts_and_raises_no_alarm_in_attach() {
    let _permit = Permit::acquire(3);
    let desk = Desk::new();
    write_cluster(&desk, &THREE_HOSTS, 1);
    desk.sh(&format!("$titan map --detach -k --cluster c.toml -s '{}' ::: $(seq 9)", task_script(&desk, 3))).expect(0);
    wait_for_counts(&desk, 3, 3);
    let mut viewer = start(&desk, "$titan attach >&2");
    viewer.wait_for("\n3\n");

    // The leader's daemon stays away, as if its host had lost power.
    let old_leader = leader(&desk);
    let frozen = daemon_pids(&desk, &old_leader, "supervise");
    frozen.iter().for_each(|pid| send_signal(*pid, Signal::STOP));
    daemon_pids(&desk, &old_leader, "serve").iter().for_each(|pid| send_signal(*pid, Signal::KILL));
    let status = wait_for_status(&desk, "the new leader misses the old one's host", |status| {
        let is_away = |worker: &Value| worker["host"] == old_leader && worker["state"] == "away";
        status["workers"].as_array().is_some_and(|workers| workers.iter().any(is_away))
    });
    desk.unblock();
    frozen.iter().for_each(|pid| send_signal(*pid, Signal::CONT));

    let completed = status["workers"].as_array().unwrap().iter().map(|worker| worker["completed"].as_u64().unwrap());
    assert_eq!(completed.sum::<u64>(), 3, "{status}");
    viewer.wait().expect(0).never_says("cannot reach any host");
    desk.wait_until_tidy();
}
