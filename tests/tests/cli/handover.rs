//! A batch gets a new manager (resume, detach, failover) while its commands run. Each command must still run exactly once.

use std::fs;

use rustix::process::Signal;
use titan_agent::faults::VARIABLE;
use titan_tests::budget::Permit;
use titan_tests::cli::batches::{begun, kill, start, stdout};
use titan_tests::cli::running::send_signal;
use titan_tests::cli::{Desk, PATIENCE, Running};
use titan_tests::rig::wait_until;

use super::detach::HOSTS;

/// Starts one blocked command on each of three hosts.
fn start_commands(desk: &Desk) -> Running {
    desk.write("c.toml", HOSTS);
    let script = format!("echo {{}} >>{}; {}; echo {{}}", desk.path("begun").display(), desk.blocking_script());
    let running = start(desk, &format!("$titan map -k --cluster c.toml -s '{script}' ::: 1 2 3"));
    wait_until(PATIENCE, "all commands run", || begun(desk).len() == 3);
    running
}

/// A fault that makes agents connect before the thread that reads values has done anything.
fn late_values(desk: &Desk) -> String {
    format!("block-thread:values:{}", desk.gate().display())
}

#[track_caller]
fn wait_until_adopted(desk: &Desk) {
    wait_until(PATIENCE, "the new manager has adopted all commands", || {
        desk.run("status --json").json().first().is_some_and(|status| status["tasks"]["running"] == 3)
    });
}

#[track_caller]
fn assert_each_ran_once(desk: &Desk, tasks: usize, output: &str) {
    assert_eq!(begun(desk).into_values().collect::<Vec<_>>(), vec![1; tasks]);
    assert_eq!(output, (1..=tasks).map(|task| format!("{task}\n")).collect::<String>());
    desk.wait_until_tidy();
}

/// The process that schedules a detached batch.
fn leader(desk: &Desk) -> Option<u32> {
    let leads =
        |pid: &u32| fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.contains("\0acts"));
    desk.processes().into_iter().map(|(pid, _)| pid).find(leads)
}

#[test]
fn resume_adopts_commands_before_it_reads_values() {
    let (_permit, desk) = (Permit::acquire(3), Desk::new());
    kill(start_commands(&desk));
    let mut resumed = Running::start(desk.titan("resume -v").env(VARIABLE, late_values(&desk)));
    resumed.wait_for_times(3, " is still running on ");
    desk.unblock();
    assert_each_ran_once(&desk, 3, &resumed.wait().expect(0).text());
}

#[test]
fn detach_and_failover_adopt_commands_before_they_read_values() {
    let (_permit, desk) = (Permit::acquire(3), Desk::new());
    let running = start_commands(&desk);
    desk.run_faulty(&late_values(&desk), "detach").expect(0);
    running.wait().expect(1);
    wait_until(PATIENCE, "there is a leader", || leader(&desk).is_some());
    wait_until_adopted(&desk);

    let first = leader(&desk).unwrap();
    send_signal(first, Signal::KILL);
    wait_until(PATIENCE, "there is a new leader", || leader(&desk).is_some_and(|pid| pid != first));
    wait_until_adopted(&desk);
    desk.unblock();
    assert_each_ran_once(&desk, 3, &desk.run("attach").expect(0).text());
}

#[test]
fn detach_amid_arriving_results_loses_and_repeats_nothing() {
    const TASKS: usize = 600;
    let (_permit, desk) = (Permit::exclusive(), Desk::new());
    desk.write("c.toml", HOSTS);
    let last_blocks = format!("test {{}} != {TASKS} || {}", desk.blocking_script());
    let script =
        format!("echo {{}} >>{}; sleep 0.0$(expr {{}} % 9); {last_blocks}; echo {{}}", desk.path("begun").display());
    let running = start(&desk, &format!("$titan map -k -j8 --cluster c.toml -s '{script}' ::: $(seq {TASKS})"));
    wait_until(PATIENCE, "results arrive", || begun(&desk).len() >= 50);
    desk.run("detach").expect(0);
    running.wait().expect(1);
    desk.unblock();
    let rest = desk.run("attach").expect(0).text();
    assert_each_ran_once(&desk, TASKS, &(stdout(&desk) + &rest));
}

#[test]
fn detach_sends_the_inputs_of_tasks_that_have_not_started() {
    let (_permit, desk) = (Permit::acquire(1), Desk::new());
    desk.write("c.toml", "[[host]]\ncommand = ['sh']\nslots = 1\n");
    desk.sh("mkdir in; for n in $(seq 9); do echo $n >in/$n; done").expect(0);
    let script = format!("echo {{}} >>{}; {}; cat {{}}", desk.path("begun").display(), desk.blocking_script());
    let running = start(&desk, &format!("$titan map -k --cluster c.toml -i {{}} -s '{script}' ::: in/*"));
    wait_until(PATIENCE, "a command runs", || !begun(&desk).is_empty());
    desk.run("detach").expect(0);
    running.wait().expect(1);
    // A real host cannot see the local files either.
    fs::remove_dir_all(desk.path("in")).unwrap();
    desk.unblock();
    assert_each_ran_once(&desk, 9, &desk.run("attach").expect(0).text());
}
