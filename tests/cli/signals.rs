//! Signals that end titan, and their effect on the programs around it.

use std::fs;
use std::path::Path;

use rustix::process::Signal;
use titan_tests::test_env::batches::{begun, line, newest, start};
use titan_tests::test_env::terminal::Terminal;
use titan_tests::test_env::{Desk, PATIENCE, Running};
use titan_tests::testbed::wait::wait_until;

#[test]
fn whoever_asks_twice_for_the_end_gets_it_at_once_and_nothing_stays() {
    let desk = Desk::new();
    let mut running = start(
        &desk,
        "$titan map -j2 --kill-after 1h -s 'trap \"\" TERM; echo {} >> begun; sleep 100; sleep 100' ::: 1 2",
    );
    wait_until(PATIENCE, "both run", || begun(&desk).len() == 2);
    running.signal(Signal::INT);
    running.wait_for("stopping; press Ctrl-C again to stop immediately");
    // A closed terminal may send SIGHUP twice, so SIGHUP never counts as the second request.
    running.signal(Signal::HUP);
    running.signal(Signal::INT);
    running.wait().expect(130);
    desk.wait_until_tidy();
}

/// Every command that runs a batch, with a task that takes long.
const LONG: [&str; 3] = [
    "$titan map -v sleep ::: 100",
    "$titan batch -v long.toml",
    "$titan run mandelbrot -v --size 8x8 --tiles 1x1 -o out.png",
];

fn start_long(desk: &Desk, text: &str) -> Running {
    desk.write("long.toml", "[[job]]\nname = \"long\"\nshell = \"sleep 100\"\n");
    let mut running = Running::start(line(desk, text).env(titan_agent::faults::VARIABLE, "block:0"));
    running.wait_for(" started on ");
    running
}

#[test]
fn titan_ends_by_the_signal_that_it_was_sent_when_it_has_cleaned_up() {
    let desk = Desk::new();
    for (command, signal) in LONG.into_iter().zip([Signal::INT, Signal::TERM, Signal::HUP]) {
        for command in [command, "$titan resume -v --retry-failed"] {
            let mut running = start_long(&desk, command);
            running.signal(signal);
            let outcome = running.wait();
            assert_eq!(outcome.signal, Some(signal.as_raw()), "{command}: {}", outcome.stderr);
            outcome.expect(128 + signal.as_raw()).assert_interrupted("0 of 1");
        }
    }
    desk.wait_until_tidy();
}

#[test]
fn ctrl_c_ends_titan_its_agents_and_the_script_around_it() {
    let desk = Desk::new();
    let mut terminal = Terminal::open();
    desk.write("steps.sh", "$titan map -v sleep ::: 100\necho the next step\n");
    let mut bash = desk.command("setsid");
    let mut bash = terminal.seat(bash.args(["--ctty", "--wait", "bash", "steps.sh"])).spawn().expect("it is installed");
    wait_until(PATIENCE, "the task starts", || terminal.received().contains(" started on "));
    terminal.type_bytes(b"\x03");
    wait_until(PATIENCE, "the script ends", || bash.try_wait().unwrap().is_some());
    assert_eq!(titan_tests::program::code(bash.wait().unwrap()), 130);
    wait_until(PATIENCE, "the terminal shows the last line", || terminal.seen().contains("titan resume "));
    let seen = terminal.seen();
    assert!(seen.contains("interrupted: 0 of 1 done; resume with: titan resume "), "{seen}");
    assert!(!seen.contains("the next step"), "{seen}");
    // Agents are never in the foreground group, so none of them has died of the key.
    assert!(!seen.contains("lost"), "{seen}");
    desk.wait_until_tidy();
}

#[test]
fn whoever_only_watches_leaves_without_a_fault_and_what_is_ignored_stays_ignored() {
    let desk = Desk::new();
    let script = "trap '' INT; \"$titan\" map -v -s 'until test -e go; do sleep 0.02; done; echo done' -n0 ::: 1";
    let mut running = Running::start(desk.command("sh").args(["-c", script]));
    running.wait_for(" started on ");
    let mut watching = Running::start(&mut line(&desk, "$titan status -f"));
    wait_until(PATIENCE, "it looks", || !watching.stdout().is_empty());
    watching.signal(Signal::INT);
    assert!(watching.wait().expect(0).stderr.contains("is still running"));
    let titan = fs::read_to_string(newest(&desk).join("lock")).unwrap();
    titan_tests::test_env::running::send_signal(titan.split(' ').next().unwrap().parse().unwrap(), Signal::INT);
    desk.write("go", "");
    assert_eq!(running.wait().expect(0).text(), "done\n");
    desk.wait_until_tidy();
}

#[test]
fn the_cleanup_that_a_task_runs_on_sigterm_is_not_interrupted() {
    // The handler is in the task's first process, or in a child that outlives it.
    let outlived =
        "trap \"until test -e cleaning.$$; do sleep 0.01; done; exit\" TERM; sh task.sh {} >/dev/null 2>&1 & wait";
    for script in ["exec sh task.sh {}", outlived] {
        let desk = Desk::new();
        desk.write(
            "task.sh",
            "trap 'trap : TERM; sleep 0.5 & touch cleaning.$PPID; wait $!; echo $? >>cleaned; exit' TERM
             echo $1 >>begun; while :; do sleep 0.1; done",
        );
        let mut running = start(&desk, &format!("$titan map -j8 --kill-after 1h -s '{script}' ::: $(seq 8)"));
        wait_until(PATIENCE, "all tasks run", || begun(&desk).len() == 8);
        running.signal(Signal::INT);
        running.wait().expect(130);
        assert_eq!(desk.text("cleaned"), "0\n".repeat(8), "{script}");
        desk.wait_until_tidy();
    }
}

#[test]
fn a_task_that_exited_before_the_signal_counts_as_done_even_if_its_result_has_not_arrived() {
    let desk = Desk::new();
    let script = "echo $$ >> begun; until test -e go{}; do sleep 0.02; done";
    let mut running = start(&desk, &format!("$titan map -j3 -s '{script}' ::: 1 1 2"));
    wait_until(PATIENCE, "all tasks run", || begun(&desk).len() == 3);
    running.signal(Signal::STOP);
    desk.write("go1", "");
    let exists = |pid: &&String| Path::new("/proc").join(pid).exists();
    wait_until(PATIENCE, "two tasks have exited", || begun(&desk).keys().filter(exists).count() == 1);
    running.signal(Signal::TERM);
    running.signal(Signal::CONT);
    running.wait().expect(143).assert_interrupted("2 of 3");
    desk.wait_until_tidy();
}
