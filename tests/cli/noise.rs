//! Messages of titan while it works: few where scripts live, more where people watch, JSON where programs read.

use std::process::Child;
use std::time::{Duration, Instant};

use serde_json::Value;
use titan_tests::test_env::contract::Contract;
use titan_tests::test_env::terminal::Terminal;
use titan_tests::test_env::{Desk, Outcome, PATIENCE, Running};
use titan_tests::testbed::wait_until;

const SMALL: &str = "run mandelbrot --size 64x64 --tiles 2x2";

#[test]
fn the_first_line_says_where_it_runs_and_the_last_ones_how_it_went() {
    let desk = Desk::new();
    let outcome = desk.run(&format!("{SMALL} -o out.png")).expect(0);
    let lines: Vec<&str> = outcome.stderr.lines().collect();
    assert_eq!(lines[0], "titan: hosts: localhost (no cluster file, no --hosts)");
    assert!(lines[1].starts_with("out.png: 4 tasks in "), "{}", outcome.stderr);
    assert!(lines[1].contains("pixels/s") && lines[1].contains("iterations/s"), "{}", outcome.stderr);
    assert!(!lines[1].contains("  "), "a hole in: {}", lines[1]);
    assert!(lines[2].starts_with("  localhost "), "{}", outcome.stderr);
    assert!(lines[3].starts_with("  startup ") && lines[3].contains("encoding"), "{}", outcome.stderr);
    assert_eq!((lines.len(), outcome.text().as_str()), (4, ""), "{}", outcome.stderr);
    outcome.never_says("\x1b").never_says("\r");
    let outcome = desk.run(&format!("{SMALL} --local 2")).expect(0);
    assert!(outcome.stderr.starts_with("titan: hosts: 2 local agents\n"), "{}", outcome.stderr);
}

#[test]
fn a_slow_rate_has_no_hole_where_a_prefix_would_stand() {
    let desk = Desk::new();
    let outcome = desk.run_faulty("slow:100", "run mandelbrot --size 2x2 --tiles 1x2 -j 1").expect(0);
    let line = outcome.stderr.lines().nth(1).unwrap_or_default();
    assert!(line.contains(" pixels/s") && !line.contains("  "), "{line}");
}

#[test]
fn quiet_says_nothing_when_all_is_well_and_what_went_wrong_when_not() {
    let desk = Desk::new();
    let outcome = desk.run(&format!("{SMALL} -q")).expect(0);
    assert_eq!((outcome.stderr.as_str(), outcome.text().as_str()), ("", ""));
    let outcome = desk.run_faulty("panic:1", &format!("{SMALL} -q --retries 0")).expect(1);
    assert_eq!(
        outcome.stderr,
        "titan: task 1 on localhost: the kernel panicked: told to panic at task 1 (attempt 1 of 1)\n"
    );
}

#[test]
fn verbose_tells_each_start_and_end() {
    let desk = Desk::new();
    let outcome = desk.run(&format!("{SMALL} -v")).expect(0);
    for task in 0..4 {
        for said in
            [format!("titan: task {task} started on localhost"), format!("titan: task {task} on localhost: done")]
        {
            assert_eq!(outcome.stderr.matches(&said).count(), 1, "{said} in: {}", outcome.stderr);
        }
    }
    outcome.says("titan: localhost: connected in ");
    desk.run(&format!("{SMALL} -vv")).expect(0);
}

#[test]
fn ten_failures_are_told_one_by_one_and_the_rest_in_the_summary() {
    let desk = Desk::new();
    let faults: Vec<String> = (0..16).map(|task| format!("panic:{task}")).collect();
    let words = "run mandelbrot --size 64x64 --tiles 4x4 --retries 0";
    let outcome = desk.run_faulty(&faults.join(","), words).expect(1);
    outcome.says_times(10, "titan: task ");
    outcome.says("FAILED");
}

/// All lines of stderr as events, after a comparison of each with the contract.
fn events(outcome: &Outcome) -> Vec<Value> {
    let contract = Contract::read();
    let event = |line| serde_json::from_str(line).unwrap_or_else(|_| panic!("this is no event: {line}"));
    outcome.stderr.lines().map(event).inspect(|event| contract.check(event)).collect()
}

/// The states of a task, in the order of their events.
fn states(events: &[Value], task: u32) -> Vec<&str> {
    let of_task = events.iter().filter(|event| event["type"] == "task" && event["task"] == task);
    of_task.map(|event| event["state"].as_str().unwrap()).collect()
}

#[test]
fn progress_json_is_events_and_nothing_else() {
    let outcome = Desk::new().run_faulty("panic:2", &format!("{SMALL} --progress json --retries 1")).expect(1);
    let events = events(&outcome);
    assert_eq!(states(&events, 0), ["RUNNING", "COMPLETED"]);
    let tried_twice = ["RUNNING", "PENDING", "RUNNING", "PENDING", "FAILED"];
    assert_eq!(states(&events, 2), tried_twice, "a try that failed, then the task");
    let of_host = events.iter().find(|event| event["type"] == "host").unwrap();
    assert_eq!(of_host["state"], "healthy");
}

#[test]
fn progress_json_tells_the_end_of_a_task_that_is_stopped_and_nothing_of_one_that_never_ran() {
    let desk = Desk::new();
    desk.write("go.sh", format!("case $1 in 1) exec sleep 600;; 2) {}; exit 1;; esac", desk.blocking_script()));
    let mut running =
        Running::start(&mut desk.titan("map -j2 -q --progress json --halt now,fail=1 -- sh go.sh ::: 1 2 3"));
    running.wait_for_times(2, "RUNNING");
    desk.unblock();
    let outcome = running.wait().expect(1);
    let events = events(&outcome);
    assert_eq!(states(&events, 0), ["RUNNING", "CANCELLED"]);
    assert_eq!(states(&events, 1), ["RUNNING", "PENDING", "FAILED"]);
    assert!(states(&events, 2).is_empty(), "{events:?}");
}

#[test]
fn progress_none_still_says_where_and_how_it_went() {
    let desk = Desk::new();
    let outcome = desk.run(&format!("{SMALL} --progress none")).expect(0);
    assert_eq!(outcome.stderr.lines().count(), 4, "{}", outcome.stderr);
    let outcome = desk.run(&format!("{SMALL} --progress plain")).expect(0);
    assert_eq!(outcome.stderr.lines().count(), 4, "nothing is due before 10 s: {}", outcome.stderr);
}

#[test]
fn json_has_stdout_for_itself() {
    let desk = Desk::new();
    let outcome = desk.run(&format!("{SMALL} --json -v")).expect(0);
    assert_eq!(outcome.one_object()["type"], "summary");
    let outcome = desk.run(&format!("{SMALL} --json -q")).expect(0);
    assert_eq!((outcome.stderr.as_str(), outcome.json().len()), ("", 1));
    // A dry run has no summary: it may refuse, or print JSON, but not mix.
    let outcome = desk.run(&format!("{SMALL} --json --dry-run"));
    assert!(outcome.code == 2 || outcome.text().lines().all(|line| line.starts_with('{')), "{}", outcome.text());
}

#[test]
fn a_dry_run_lists_the_tiles_and_does_nothing() {
    let desk = Desk::new();
    // Nobody answers on that host, but a dry run doesn't ask it.
    let words = "run mandelbrot --size 50x40 --tiles 3x2 --dry-run --hosts 2/nobody.invalid,:";
    let outcome = desk.run(words).expect(0);
    let text = outcome.text();
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(lines.len(), 6, "one line a tile: {text}");
    let mut pixels = 0;
    for (number, line) in lines.iter().enumerate() {
        let numbers: Vec<u32> = line
            .split(|c: char| !c.is_ascii_digit())
            .filter(|digits| !digits.is_empty())
            .map(|digits| digits.parse().unwrap())
            .collect();
        assert_eq!(numbers[0] as usize, number, "{line}");
        let width = numbers[3];
        let height = numbers[4];
        let left = numbers[5];
        let top = numbers[6];
        assert!(left + width <= 50 && top + height <= 40, "{line}");
        pixels += width * height;
    }
    assert_eq!(pixels, 50 * 40);
    for said in ["nobody.invalid: 2 slots", "localhost", "6 tasks"] {
        assert!(outcome.stderr.contains(said), "no '{said}' in: {}", outcome.stderr);
    }
    assert!(desk.home_files().is_empty() && desk.work_files().is_empty());
    desk.run("run mandelbrot --dry-run -o -").expect(0);
}

/// Starts titan on this terminal.
fn on(terminal: &Terminal, desk: &Desk, faults: &str, words: &str) -> Child {
    let mut command = desk.titan(words);
    command.env(titan_agent::faults::VARIABLE, faults);
    terminal.seat(&mut command).spawn().expect("titan starts")
}

#[track_caller]
fn wait(mut child: Child, terminal: &Terminal) {
    let mut status = None;
    wait_until(PATIENCE, "titan ends", || {
        status = child.try_wait().unwrap();
        status.is_some()
    });
    assert!(status.is_some_and(|status| status.success()), "{}", terminal.seen());
}

#[test]
fn bars_appear_on_a_terminal_and_are_gone_at_the_end() {
    let desk = Desk::new();
    let terminal = Terminal::open();
    let child = on(&terminal, &desk, &desk.block("0.."), &format!("{SMALL} -j 2 -o out.png"));
    wait_until(PATIENCE, "the bars appear", || {
        let seen = terminal.seen();
        ["2 running", "0/4", "localhost"].iter().all(|part| seen.contains(part))
    });
    desk.unblock();
    wait(child, &terminal);
    wait_until(PATIENCE, "the summary appears", || terminal.seen().contains("encoding"));
    let seen = terminal.seen();
    let lines: Vec<&str> = seen.lines().collect();
    assert_eq!(lines.len(), 4, "the first line and the summary: {seen}");
    assert!(!seen.contains("running") && !seen.contains('━') && !seen.contains('─'), "a bar stayed: {seen}");
}

#[test]
fn the_picture_grows_above_the_bars_and_stays_where_there_are_colours() {
    let desk = Desk::new();
    let terminal = Terminal::open();
    let mut command = desk.titan(&format!("{SMALL} -j 2 -o out.png"));
    command.env(titan_agent::faults::VARIABLE, desk.block("2..")).env("COLORTERM", "truecolor");
    let child = terminal.seat(&mut command).spawn().expect("titan starts");
    wait_until(PATIENCE, "a part of the picture appears", || terminal.seen().contains('▀'));
    desk.unblock();
    wait(child, &terminal);
    wait_until(PATIENCE, "the summary appears", || terminal.seen().contains("encoding"));
    let seen = terminal.seen();
    assert!(seen.contains('▀') && !seen.contains("running") && !seen.contains('━'), "{seen}");
}

#[test]
fn bars_are_gone_before_json_is_written_to_the_same_terminal() {
    let desk = Desk::new();
    let terminal = Terminal::open();
    let child = on(&terminal, &desk, &desk.block("0.."), &format!("{SMALL} -j 2 --json -q --progress bar"));
    wait_until(PATIENCE, "the bars appear", || terminal.seen().contains("2 running"));
    desk.unblock();
    wait(child, &terminal);
    wait_until(PATIENCE, "the summary appears", || terminal.seen().ends_with('}'));
    let object = terminal.seen().replace('\n', "");
    assert!(serde_json::from_str::<Value>(&object).is_ok(), "nothing but JSON is seen: {object}");
    let received = terminal.received();
    let (_, after) = received.split_once('{').unwrap();
    assert!(!after.contains("running"), "drawn into the JSON: {after:?}");
}

#[test]
fn what_is_said_amid_bars_stays() {
    let desk = Desk::new();
    let terminal = Terminal::open();
    let child = on(&terminal, &desk, &desk.block("0.."), &format!("{SMALL} -j 1 -v"));
    wait_until(PATIENCE, "the bars appear", || terminal.seen().contains("1 running"));
    desk.unblock();
    wait(child, &terminal);
    wait_until(PATIENCE, "the summary appears", || terminal.seen().contains("encoding"));
    let seen = terminal.seen();
    for task in 0..4 {
        assert_eq!(seen.matches(&format!("task {task} on localhost: done")).count(), 1, "{seen}");
    }
    assert!(!seen.contains("running"), "{seen}");
}

#[test]
fn no_bars_appear_in_the_first_half_second() {
    let desk = Desk::new();
    let terminal = Terminal::open();
    let start = Instant::now();
    let child = on(&terminal, &desk, &desk.block("0.."), SMALL);
    wait_until(PATIENCE, "the bars appear", || terminal.received().contains("running"));
    assert!(start.elapsed() >= Duration::from_millis(500), "{:?}", start.elapsed());
    desk.unblock();
    wait(child, &terminal);
}

#[test]
fn quiet_and_progress_none_show_no_bars_on_a_terminal() {
    for noise in ["-q", "--progress none", "--progress plain"] {
        let desk = Desk::new();
        let terminal = Terminal::open();
        wait(on(&terminal, &desk, "slow:350", &format!("{SMALL} -j 2 {noise}")), &terminal);
        assert!(!terminal.received().contains("running"), "{noise}: {:?}", terminal.received());
    }
}
