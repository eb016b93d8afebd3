//! A host stops responding long before its lease expires: what waits for it, what does not, and what the user is told.

use std::fs;

use rustix::process::Signal;
use titan_tests::budget::Permit;
use titan_tests::test_env::batches::{begun, start, stdout};
use titan_tests::test_env::hosts::{THREE_HOSTS, attach, wait_for_counts, wait_for_status, write_cluster};
use titan_tests::test_env::running::send_signal;
use titan_tests::test_env::{Desk, PATIENCE};
use titan_tests::testbed::wait_until;

/// The lease is far longer than any wait in these tests.
const OPTIONS: &str = "--cluster c.toml --unhealthy-after 3s --lease 10m";

/// Shell code that appends its agent's pid and its host to the file `agents`.
fn record_agent(desk: &Desk) -> String {
    format!("echo $PPID $HOST_NAME >>{}", desk.path("agents").display())
}

fn recorded_agents(desk: &Desk) -> Vec<(u32, String)> {
    let text = fs::read_to_string(desk.path("agents")).unwrap_or_default();
    let records = text.lines().filter_map(|line| line.split_once(' '));
    records.map(|(pid, host)| (pid.parse().unwrap(), host.to_owned())).collect()
}

/// Freezes the first recorded agent, and returns its pid and host.
fn freeze_agent(desk: &Desk) -> (u32, String) {
    wait_until(PATIENCE, "an agent is recorded", || !recorded_agents(desk).is_empty());
    let (pid, host) = recorded_agents(desk).remove(0);
    send_signal(pid, Signal::STOP);
    (pid, host)
}

/// A script that prints its value. Only the first attempt of the task with the value 1 blocks.
fn script(desk: &Desk, value: &str) -> String {
    format!(
        "echo {value} >>{}; if test {value} = 1 && mkdir {} 2>/dev/null; then {}; {}; fi; sleep 0.1; echo {value}",
        desk.path("begun").display(),
        desk.path("first-attempt").display(),
        record_agent(desk),
        desk.blocking_script()
    )
}

fn explains_the_wait(line: &&str) -> bool {
    line.contains("lease") || line.contains("--idempotent")
}

/// True if the text names the host, the remaining minutes of its lease, and the option that avoids the wait.
fn has_explanation(text: &str, host: &str) -> bool {
    let explanation: String = text.lines().filter(explains_the_wait).collect();
    [host, " min", "--idempotent"].iter().all(|part| explanation.contains(part))
}

#[test]
fn status_and_attach_explain_why_tasks_wait_for_a_lease() {
    let _permit = Permit::acquire(3);
    let desk = Desk::new();
    write_cluster(&desk, &THREE_HOSTS, 2);
    desk.sh(&format!("$titan map --detach -k {OPTIONS} -s '{}' ::: $(seq 12)", script(&desk, "{}"))).expect(0);
    wait_for_counts(&desk, 11, 1);
    let viewer = attach(&desk);
    let (agent, host) = freeze_agent(&desk);

    let mut status = String::new();
    wait_until(PATIENCE, "status explains the wait", || {
        status = desk.run("status").text();
        has_explanation(&status, &host)
    });
    let has_estimate = status.lines().any(|line| !explains_the_wait(&line) && line.contains(" left"));
    assert!(!has_estimate, "{status}");
    wait_until(PATIENCE, "attach explains the wait", || has_explanation(&viewer.stderr(), &host));

    send_signal(agent, Signal::CONT);
    desk.unblock();
    assert_eq!(viewer.wait().expect(0).text().lines().count(), 12);
    assert_eq!(begun(&desk)["1"], 1);
    desk.wait_until_tidy();
}

#[test]
fn a_synced_command_without_outputs_waits_for_the_lease() {
    let _permit = Permit::acquire(3);
    let desk = Desk::new();
    write_cluster(&desk, &THREE_HOSTS, 1);
    let running = start(&desk, &format!("$titan map --sync {OPTIONS} -s '{}' ::: 1", script(&desk, "{}")));
    let (agent, host) = freeze_agent(&desk);
    wait_until(PATIENCE, "status explains the wait", || has_explanation(&desk.run("status").text(), &host));
    send_signal(agent, Signal::CONT);
    desk.unblock();
    running.wait().expect(0);
    assert_eq!(begun(&desk)["1"], 1);
}

#[test]
fn halt_now_does_not_wait_for_the_lease() {
    let _permit = Permit::acquire(2);
    let desk = Desk::new();
    write_cluster(&desk, &THREE_HOSTS[..2], 1);
    let script = format!(
        "test {{}} = 2 || {}; echo {{}} >>{}; {}; false",
        record_agent(&desk),
        desk.path("begun").display(),
        desk.blocking_script()
    );
    let options = "--cluster c.toml --unhealthy-after 5m --lease 10m --kill-after 1s --halt now,fail=1";
    let running = start(&desk, &format!("$titan map {options} -s '{script}' ::: 1 2"));
    wait_until(PATIENCE, "both tasks have started", || begun(&desk).len() == 2);
    let (agent, _) = freeze_agent(&desk);
    desk.unblock();
    running.wait().expect(1).says("halted");
    send_signal(agent, Signal::KILL);
}

/// Runs a command line whose only task is [`script`], and checks that another host reruns the task.
fn assert_rerun_before_lease_expires(desk: &Desk, line: &str) {
    write_cluster(desk, &THREE_HOSTS, 1);
    let running = start(desk, line);
    let (agent, _) = freeze_agent(desk);
    wait_until(PATIENCE, "another host has completed the task", || stdout(desk) == "1\n");
    send_signal(agent, Signal::CONT);
    running.wait().expect(0);
    assert_eq!((begun(desk)["1"], stdout(desk).as_str()), (2, "1\n"));
    desk.wait_until_tidy();
}

#[test]
fn an_idempotent_command_is_rerun_without_waiting_for_the_lease() {
    let _permit = Permit::acquire(3);
    let desk = Desk::new();
    let line = format!("$titan map --idempotent {OPTIONS} -s '{}' ::: 1", script(&desk, "{}"));
    assert_rerun_before_lease_expires(&desk, &line);
}

#[test]
fn an_idempotent_job_is_rerun_without_waiting_for_the_lease() {
    let _permit = Permit::acquire(3);
    let desk = Desk::new();
    desk.write("b.toml", format!("[[job]]\nname = 'job'\nidempotent = true\nshell = '{}'\n", script(&desk, "1")));
    assert_rerun_before_lease_expires(&desk, &format!("$titan batch {OPTIONS} b.toml"));
}

#[test]
fn a_replica_on_a_silent_host_is_replaced_without_waiting_for_the_lease() {
    let _permit = Permit::acquire(3);
    let desk = Desk::new();
    write_cluster(&desk, &THREE_HOSTS, 1);
    let shell = format!("{}; exec sleep 1000", record_agent(&desk));
    desk.write("web.toml", format!("[[service]]\nname = 'web'\nreplicas = 2\nshell = '{shell}'\n"));
    let mut running = start(&desk, &format!("$titan batch {OPTIONS} web.toml"));
    running.wait_for("web 1 is ready");
    running.wait_for("web 2 is ready");
    let (agent, host) = freeze_agent(&desk);

    wait_for_status(&desk, "two replicas are ready on other hosts", |status| {
        let replicas = status["services"].as_array().into_iter().flatten();
        let ready: Vec<_> = replicas.filter(|replica| replica["state"] == "ready").collect();
        ready.len() == 2 && ready.iter().all(|replica| replica["host"] != host)
    });
    assert!(recorded_agents(&desk).len() > 2, "no replacement was started");
    send_signal(agent, Signal::CONT);
    running.signal(Signal::INT);
    running.wait().expect(130);
    desk.wait_until_tidy();
}
