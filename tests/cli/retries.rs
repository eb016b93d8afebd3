//! Further tries of tasks that failed, and the time between them.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use rustix::process::Signal;
use titan_tests::test_env::{Desk, Running};

/// A line for sh that notes when it runs, in ms, and fails.
#[cfg(target_os = "linux")]
const NOTED: &str = "date +%s%3N >> tries; exit 3";

/// Times between tries, in ms.
#[cfg(target_os = "linux")]
fn spans(desk: &Desk) -> Vec<u64> {
    let tries = desk.text("tries");
    let times: Vec<u64> = tries.lines().map(|time| time.parse().unwrap()).collect();
    times.windows(2).map(|pair| pair[1] - pair[0]).collect()
}

#[test]
#[cfg(target_os = "linux")] // Needs GNU date.
fn each_wait_is_twice_as_long_as_the_one_before() {
    let desk = Desk::new();
    let mut titan = desk.titan("map --retries 2 --retry-wait 300ms -s");
    let outcome = Running::start(titan.args([NOTED, ":::", "1"])).wait().expect(1);
    let spans = spans(&desk);
    assert!(spans.len() == 2 && spans[0] >= 290 && spans[1] >= 590, "{spans:?}");
    outcome.says("(attempt 2 of 3, retrying in 600 ms)");
}

#[test]
fn a_job_of_a_file_says_it_for_itself_or_takes_the_default_of_all() {
    let desk = Desk::new();
    let job = |name: &str, key: &str| format!("[[job]]\nname = '{name}'\ncommand = ['false']\n{key}\n");
    let defaults = "[defaults]\nretries = 1\nretry_wait = '40ms'\n";
    desk.write("b.toml", [defaults, &job("own", "retry_wait = '70ms'"), &job("shared", "")].concat());
    let stderr = desk.run("batch b.toml --retry-wait 10ms").expect(1).stderr;
    assert!(stderr.contains("retrying in 70 ms") && stderr.contains("retrying in 40 ms"), "{stderr}");
}

#[test]
fn what_has_run_is_tried_at_once_and_what_could_not_begin_a_second_later() {
    let desk = Desk::new();
    desk.run("map --retries 1 false ::: 1").expect(1).says("(attempt 1 of 2)");
    let script = desk.write("late.sh", "#!/bin/sh\necho there\n");
    fs::set_permissions(&script, fs::Permissions::from_mode(0o644)).unwrap();
    let mut running = Running::start(&mut desk.titan("map --retries 1 ./late.sh ::: 1"));
    running.wait_for("(attempt 1 of 2, retrying in 1.0 s)");
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
    assert_eq!(running.wait().expect(0).text(), "there\n");
}

#[test]
fn others_go_on_meanwhile_and_an_interruption_does_not_wait() {
    let desk = Desk::new();
    let mut titan = desk.titan("map -v -j 1 --retries 3 --retry-wait 1h -s");
    let mut running = Running::start(titan.args(["test {} != 1 || test -e mended", ":::", "1", "2", "3"]));
    running.wait_for("task 3 on localhost: done");
    running.wait_for("retrying in 1 h");
    running.signal(Signal::TERM);
    running.wait().assert_interrupted("2 of 3");
    desk.write("mended", "");
    desk.run("resume").expect(0);
}

#[test]
fn the_summary_counts_failed_attempts_per_host_and_quotes_stderr_without_colours() {
    let desk = Desk::new();
    desk.write("fail.sh", r"printf '\033[91mERROR: no data\n\033[0m' >&2; exit 1");
    let outcome = desk.run("map --retries 1 sh fail.sh ::: a b").expect(1);
    outcome.says("localhost      0 tasks, 4 failed attempts\n").says("last line of stderr: ERROR: no data\n");
}
