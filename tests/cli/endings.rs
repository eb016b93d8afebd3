//! Runs that end before their time. They must leave nothing but what was there before.

use std::time::Duration;

use rustix::process::Signal;
use titan_tests::program::titan;
use titan_tests::test_env::picture::read_png;
use titan_tests::test_env::running::send_signal;
use titan_tests::test_env::terminal::Terminal;
use titan_tests::test_env::{Desk, PATIENCE, Running};
use titan_tests::testbed::wait_until;

const SMALL: &str = "run mandelbrot -v --size 64x64 --tiles 4x4";
/// Fault that blocks every tile.
const BLOCKED: &str = "block:0..";

/// The bytes of the small picture.
fn picture() -> Vec<u8> {
    let desk = Desk::new();
    desk.run(&format!("{SMALL} -o out.png")).expect(0);
    desk.read("out.png")
}

/// Options for a short lease, because nobody wants to wait for ten minutes.
const SHORT_LEASE: &str = "--heartbeat 100ms --unhealthy-after 2s --lease 5s";

#[test]
fn a_signal_ends_titan_and_leaves_the_old_picture_and_nothing_else() {
    let desk = Desk::new();
    desk.write("out.png", "old");
    for signal in [Signal::INT, Signal::TERM, Signal::HUP] {
        let words = format!("{SMALL} --local 2 -o out.png --counts out.npy --tiles-dir tiles");
        let mut running = desk.start_faulty(BLOCKED, &words);
        assert!(!desk.left().is_nothing(), "there is something to tidy up");
        running.signal(signal);
        running.wait().expect(128 + signal.as_raw()).assert_interrupted("0 of 16");
        assert_eq!(desk.read("out.png"), b"old");
        desk.wait_until_tidy();
        assert_eq!(desk.work_files(), ["out.png"], "after {signal:?}");
    }
}

#[test]
fn what_was_done_before_a_signal_is_counted() {
    let desk = Desk::new();
    let mut running = desk.start_faulty("block:3..", &format!("{SMALL} --json -o out.png -j 2"));
    running.wait_for_times(3, " on localhost: done");
    running.signal(Signal::INT);
    let outcome = running.wait().expect(130);
    outcome.assert_interrupted("3 of 16");
    let summary = outcome.one_object();
    assert_eq!(summary["state"], "CANCELLED");
    assert_eq!(summary["exit_code"], 130);
    assert_eq!(summary["tasks"], serde_json::json!({"completed": 3, "failed": 0, "cancelled": 13}));
    assert_eq!(summary["outputs"], serde_json::json!([]));
    assert!(!desk.path("out.png").exists());
}

#[test]
fn a_second_signal_does_not_wait_for_anybody() {
    let desk = Desk::new();
    // With one signal, titan would wait an hour for the stopped agents.
    let mut running = Running::start(&mut desk.titan("map -v --local 2 -j1 --kill-after 1h sleep ::: 1000 1000"));
    ["started on local-1", "started on local-2"].into_iter().for_each(|text| running.wait_for(text));
    let agents = desk.agents();
    assert_eq!(agents.len(), 2);
    agents.iter().for_each(|agent| send_signal(*agent, Signal::STOP));
    running.signal(Signal::INT);
    running.wait_for("stopping; press Ctrl-C again to stop immediately");
    running.signal(Signal::TERM);
    let outcome = running.wait();
    assert!([130, 143].contains(&outcome.code), "{outcome:?}");
    assert!(outcome.last_line().starts_with("interrupted: "), "{}", outcome.stderr);
    agents.iter().for_each(|agent| send_signal(*agent, Signal::CONT));
    desk.wait_until_tidy();
}

#[test]
fn one_signal_ends_it_even_if_the_agents_do_not_answer() {
    let desk = Desk::new();
    let mut running = desk.start_faulty(BLOCKED, &format!("{SMALL} {SHORT_LEASE}"));
    let agent = desk.agents()[0];
    send_signal(agent, Signal::STOP);
    running.signal(Signal::INT);
    running.wait().expect(130);
    desk.wait_until_tidy();
}

#[test]
fn a_killed_titans_leftovers_go_with_the_next_and_its_agents_end_by_themselves() {
    let desk = Desk::new();
    let mut running = desk.start_faulty(BLOCKED, &format!("{SMALL} --local 2 -o out.png --lease 0 -j 2"));
    running.wait_for_times(4, " started on ");
    running.signal(Signal::KILL);
    assert_eq!(running.wait().code, 137);
    wait_until(PATIENCE, "the agents end by themselves", || desk.processes().is_empty());
    let is_temporary = |name: &String| name.contains(".titan-");
    assert_eq!(desk.left().files.iter().filter(|name| is_temporary(name)).count(), 1, "{:?}", desk.left());
    // The next titan runs in another folder, and has the same home.
    let elsewhere = desk.path("elsewhere");
    std::fs::create_dir(&elsewhere).unwrap();
    Running::start(desk.titan(&format!("{SMALL} -o next.png")).current_dir(&elsewhere)).wait().expect(0);
    desk.wait_until_tidy();
    assert_eq!(desk.work_files(), ["elsewhere"]);
}

#[test]
fn a_killed_agent_is_started_afresh_and_the_picture_is_the_same() {
    let desk = Desk::new();
    let mut running = desk.start_faulty(&desk.block("0.."), &format!("{SMALL} -o out.png --local 2 -j 2"));
    running.wait_for_times(4, " started on ");
    desk.agents().into_iter().for_each(|pid| send_signal(pid, Signal::KILL));
    running.wait_for_times(2, "restarting the agent");
    desk.unblock();
    running.wait().expect(0).says_times(2, "restarting the agent");
    assert!(desk.read("out.png") == picture());
    desk.wait_until_tidy();
}

#[test]
fn a_silent_agent_loses_its_tasks_to_another() {
    let desk = Desk::new();
    let words = format!("{SMALL} -o out.png --cluster cluster.toml --hosts : --local 2 -j 1 {SHORT_LEASE}");
    desk.write("cluster.toml", "[scheduler]\ntick = \"50ms\"\n[[host]]\nlocal = true\n");
    let mut running = desk.start_faulty(&desk.block("0.."), &words);
    running.wait_for_times(3, " started on ");
    let agent = desk.agents()[0];
    send_signal(agent, Signal::STOP);
    running.wait_for("no heartbeat for");
    desk.unblock();
    running.wait().expect(0);
    assert!(desk.read("out.png") == picture());
    desk.wait_until_tidy();
}

#[test]
fn a_task_that_hangs_at_the_end_is_tried_by_an_idle_host_too_and_leaves_one_output() {
    let desk = Desk::new();
    let host = |name: &str| format!("[[host]]\nlocal = true\nname = \"{name}\"\nslots = 1\n");
    desk.write("c.toml", format!("[scheduler]\ntick = \"50ms\"\n{}{}", host("one"), host("two")));
    desk.write("free", "");
    // The first attempt of the last task hangs. Both attempts would write the same output.
    let free = desk.path("free");
    let line = format!("test {{}} = 4 && mv {} . 2>&- && sleep 1000; echo $TITAN_ATTEMPT > {{}}.txt", free.display());
    let mut titan = desk.titan("map -v --cluster c.toml --retries 0 -o {}.txt -s");
    titan.arg(&line).args([":::", "1", "2", "3", "4"]);
    Running::start(&mut titan).wait().expect(0).says("starting a speculative attempt on");
    assert_eq!(desk.read("4.txt"), b"2\n");
    desk.wait_until_tidy();
}

#[test]
fn all_that_the_agent_of_a_killed_titan_ran_ends_with_its_lease_even_if_the_agent_stands_still() {
    let desk = Desk::new();
    desk.write("cluster.toml", "[scheduler]\ntick = \"50ms\"\n[[host]]\nlocal = true\n");
    for (lease, stands_still) in [("0", false), ("4s", true)] {
        let times = format!("--heartbeat 100ms --unhealthy-after 2s --lease {lease}");
        let mut titan = desk.titan(&format!("map -v --cluster cluster.toml {times}"));
        titan.args(["-s", "setsid sleep 1000 & sleep 1000", ":::", "1"]);
        let mut running = Running::start(&mut titan);
        running.wait_for("task 1 started");
        wait_until(PATIENCE, "the task runs", || desk.processes().len() >= 5);
        if stands_still {
            desk.agents().into_iter().for_each(|pid| send_signal(pid, Signal::STOP));
        }
        running.signal(Signal::KILL);
        drop(running.wait());
        // The lease takes up to four seconds, and the rest may take ten more.
        wait_until(Duration::from_secs(14), "nothing runs any more", || desk.processes().is_empty());
    }
}

#[test]
fn two_titans_at_once_do_not_disturb_each_other() {
    let desk = Desk::new();
    let first = desk.start_faulty(&desk.block("0.."), &format!("{SMALL} -o one.png --local 2"));
    let second = desk.start_faulty(&desk.block("0.."), &format!("{SMALL} -o two.png"));
    // A third titan comes and goes, and removes leftovers that nobody holds.
    desk.run("run mandelbrot --size 8x8 -o three.png").expect(0);
    desk.unblock();
    first.wait().expect(0);
    second.wait().expect(0);
    assert!(desk.read("one.png") == picture());
    assert!(desk.read("two.png") == picture());
    desk.wait_until_tidy();
}

#[test]
fn two_titans_with_one_output_leave_one_whole_picture() {
    let desk = Desk::new();
    let both = [1, 2].map(|_| desk.start_faulty(&desk.block("0.."), &format!("{SMALL} -o out.png")));
    desk.unblock();
    both.into_iter().for_each(|running| drop(running.wait().expect(0)));
    assert_eq!(read_png(&desk.path("out.png")).dimensions(), (64, 64));
    desk.wait_until_tidy();
}

#[test]
fn a_closed_terminal_ends_titan() {
    let desk = Desk::new();
    let terminal = Terminal::open();
    let mut command = desk.command("setsid");
    command.args(["--ctty", "--wait"]).arg(titan()).args(SMALL.split(' ')).env(titan_agent::faults::VARIABLE, BLOCKED);
    let mut child = terminal.seat(&mut command).spawn().expect("util-linux is installed");
    wait_until(PATIENCE, "a task starts", || terminal.received().contains(" started on "));
    assert!(desk.processes().len() >= 2, "titan and its agent run");
    terminal.close();
    desk.wait_until_tidy();
    assert!(child.wait().is_ok());
    assert!(!desk.path("mandelbrot.png").exists());
}

#[test]
fn an_agent_that_was_started_for_a_titan_that_is_gone_ends_by_itself() {
    let desk = Desk::new();
    desk.sh("true | (cat; exec $titan agent somebody)").expect(0);
    desk.wait_for_agents(1);
    desk.wait_until_tidy();
}
