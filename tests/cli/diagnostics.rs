//! Diagnostic logs: `TITAN_LOG` and `titan logs --managers`.

use titan_tests::budget::Permit;
use titan_tests::test_env::contract::Contract;
use titan_tests::test_env::hosts::{THREE_HOSTS, assert_each_ran_once, task_script, wait_for_counts, write_cluster};
use titan_tests::test_env::{Desk, Running};

#[test]
fn diagnostics_go_to_stderr_and_only_on_request() {
    let desk = Desk::new();
    let verbose = Running::start(desk.titan("map echo ::: 1").env("TITAN_LOG", "debug")).wait().expect(0);
    assert_eq!(verbose.says("DEBUG").text(), "1\n");
    desk.run("map echo ::: 1").expect(0).never_says("DEBUG");
}

#[test]
fn the_logs_of_all_manager_replicas_can_be_fetched() {
    let _permit = Permit::acquire(3);
    let desk = Desk::new();
    write_cluster(&desk, &THREE_HOSTS, 1);
    desk.sh(&format!("$titan map --detach --cluster c.toml -s '{}' ::: 1", task_script(&desk, 0))).expect(0);
    wait_for_counts(&desk, 0, 1);
    let logs = desk.run("logs map --managers").expect(0).text();
    assert!(logs.contains("leader") && THREE_HOSTS.iter().all(|host| logs.contains(host)), "{logs}");
    let objects = desk.run("logs map --managers --json").expect(0).json();
    assert_eq!(objects.len(), THREE_HOSTS.len());
    objects.iter().for_each(|object| Contract::read().check(object));
    desk.unblock();
    assert_each_ran_once(&desk, 1, &desk.run("attach").expect(0).text());
}
