//! Output arrives exactly once across interruptions, and a slow reader slows the batch down.

use std::fs;
use std::io::{self, PipeReader, Read};

use rustix::process::Signal;
use serde_json::Value;
use titan_tests::budget::Permit;
use titan_tests::test_env::batches::{begun, id, line, newest, start, stdout};
use titan_tests::test_env::hosts::{
    THREE_HOSTS, kill_leader, task_script, unblock_only, wait_for_counts, wait_for_status, write_cluster,
};
use titan_tests::test_env::{Desk, PATIENCE, Running};
use titan_tests::testbed::wait_until;

const WARNING: &str = "may be repeated";

/// A titan process whose reader has stopped after a few bytes.
struct Stalled {
    running: Running,
    reader: PipeReader,
    printed: Vec<u8>,
}

impl Stalled {
    fn start(desk: &Desk, command: &str) -> Self {
        let (mut reader, writer) = io::pipe().unwrap();
        let running = Running::start_with_stdout(&mut line(desk, command), writer);
        let mut printed = vec![0; 5_001];
        reader.read_exact(&mut printed).unwrap_or_else(|_| panic!("{command}: {}", running.stderr()));
        Self { running, reader, printed }
    }

    fn stop(mut self, signal: Signal) -> String {
        self.running.signal(signal);
        self.read_after_exit(128 + signal.as_raw())
    }

    fn read_after_exit(mut self, code: i32) -> String {
        self.running.wait().expect(code);
        self.reader.read_to_end(&mut self.printed).unwrap();
        String::from_utf8(self.printed).unwrap()
    }

    /// Reads on until the batch has completed, and returns the length of all output.
    fn drain(mut self) -> u64 {
        let bytes = io::copy(&mut self.reader, &mut io::sink()).unwrap();
        self.running.wait().expect(0);
        bytes + self.printed.len() as u64
    }
}

fn numbers(count: u32) -> String {
    (1..=count).map(|number| format!("{number}\n")).collect()
}

#[track_caller]
fn assert_same(actual: &str, expected: &str) {
    let common = actual.bytes().zip(expected.bytes()).take_while(|(one, other)| one == other).count();
    assert!(actual == expected, "{} bytes instead of {}, equal up to {common}", actual.len(), expected.len());
}

#[test]
fn resume_continues_after_the_last_printed_byte() {
    let cases = [("--pipepart -a big --block 300k cat", 0), ("--tag -s 'cat big; exit {}' ::: 3 0", 1)];
    for (arguments, code) in cases {
        let desk = Desk::new();
        desk.write("big", numbers(100_000));
        let command = format!("$titan map -j2 -k --kill-after 1s {arguments}");
        let expected = desk.sh(&command).expect(code).text();
        let first = Stalled::start(&desk, &command).stop(Signal::TERM);
        let second = Stalled::start(&desk, "$titan resume").stop(Signal::INT);
        let rest = desk.run("resume").expect(code);
        assert_same(&(first + &second + &rest.never_says(WARNING).text()), &expected);
        desk.wait_until_tidy();
    }
}

#[test]
fn a_torn_json_line_is_completed_first_and_its_task_is_logged_once() {
    let desk = Desk::new();
    let script = format!("{}; seq 50000", task_script(&desk, 0));
    unblock_only(&desk, "2");
    let stalled =
        Stalled::start(&desk, &format!("$titan map -j2 --json --joblog log --results r -s '{script}' ::: 1 2"));
    desk.unblock();
    wait_for_counts(&desk, 2, 0);
    let output = stalled.stop(Signal::TERM) + &desk.run("resume").expect(0).text();
    let objects = output.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    assert_eq!(objects.filter_map(|object| object["seq"].as_u64()).collect::<Vec<_>>(), [2, 1]);
    assert_eq!(["log", "r/results.csv"].map(|name| desk.text(name).lines().count()), [3, 3]);
}

#[test]
fn a_cancelled_task_gets_one_json_line() {
    let desk = Desk::new();
    let mut running = start(&desk, &format!("$titan map -j1 --json -s '{}' ::: 1 2", task_script(&desk, 0)));
    wait_for_counts(&desk, 0, 1);
    desk.run(&format!("cancel {} 2", id(&desk))).expect(0);
    running.signal(Signal::TERM);
    running.wait().expect(143);
    desk.unblock();
    start(&desk, "$titan resume").wait().expect(1);
    assert_eq!(stdout(&desk).matches("\"seq\":2").count(), 1, "{}", stdout(&desk));
}

#[test]
fn ordered_output_does_not_skip_an_interrupted_task() {
    let desk = Desk::new();
    unblock_only(&desk, "3");
    let mut running = start(&desk, &format!("$titan map -j3 -k -s '{}' ::: 1 2 3", task_script(&desk, 1)));
    wait_for_counts(&desk, 2, 1);
    running.signal(Signal::INT);
    running.wait().expect(130);
    desk.unblock();
    assert_eq!([stdout(&desk), desk.run("resume").expect(0).text()], ["1\n", "2\n3\n"]);
    assert_eq!(begun(&desk)["3"], 1);
}

#[test]
fn after_a_kill_at_most_one_write_is_repeated_and_resume_warns() {
    let desk = Desk::new();
    let expected = numbers(200_000);
    let mut stalled = Stalled::start(&desk, "$titan map seq ::: 200000");
    (&stalled.reader).take(500_000).read_to_end(&mut stalled.printed).unwrap();
    let first = stalled.stop(Signal::KILL);
    let rest = desk.run("resume").expect(0).says(WARNING).text();
    assert!(expected.starts_with(&first) && expected.ends_with(&rest));
    assert!((expected.len()..=expected.len() + (64 << 10)).contains(&(first.len() + rest.len())));
}

#[test]
fn output_continues_across_a_detach_and_a_stopped_attach() {
    let _permit = Permit::acquire(1);
    let desk = Desk::new();
    write_cluster(&desk, &["alpha"], 2);
    let script = format!("seq 90000; {}", task_script(&desk, 1));
    let stalled = Stalled::start(&desk, &format!("$titan map -k --cluster c.toml -s '{script}' ::: 1 2"));
    desk.run("detach").expect(0);
    let first = stalled.read_after_exit(1);
    let second = Stalled::start(&desk, "$titan attach").stop(Signal::INT);
    desk.unblock();
    let attached = second + &desk.run("attach").expect(0).says("continuing after").never_says(WARNING).text();
    assert_same(&(first + &attached), &format!("{0}1\n{0}2\n", numbers(90_000)));
    assert_same(&desk.run("attach").expect(0).text(), &attached);
    desk.wait_until_tidy();
}

#[test]
fn attach_starts_again_if_its_earlier_output_was_overwritten() {
    let desk = Desk::new();
    desk.sh(&format!("$titan map --detach -k -s '{}' ::: 1 2", task_script(&desk, 1))).expect(0);
    let mut viewer = start(&desk, "$titan attach");
    wait_until(PATIENCE, "a result is printed", || stdout(&desk) == "1\n");
    viewer.signal(Signal::INT);
    viewer.wait().expect(130);
    desk.unblock();
    desk.sh("$titan attach > stdout").expect(0);
    assert_eq!(stdout(&desk), "1\n2\n");
}

#[test]
fn the_lines_of_a_running_attempt_are_printed_once_across_a_detach_and_a_failover() {
    let _permit = Permit::acquire(3);
    let desk = Desk::new();
    write_cluster(&desk, &THREE_HOSTS, 1);
    let script = format!("seq 50000; {}; echo 50001", desk.blocking_script());
    let stalled = Stalled::start(&desk, &format!("$titan map --line-buffer --cluster c.toml -n0 -s '{script}' ::: 1"));
    desk.run("detach").expect(0);
    let first = stalled.read_after_exit(1);
    let viewer = start(&desk, "$titan attach");
    wait_until(PATIENCE, "the lines so far are printed", || stdout(&desk).ends_with("\n50000\n"));
    kill_leader(&desk);
    wait_for_counts(&desk, 0, 1);
    desk.unblock();
    viewer.wait().expect(0);
    assert_same(&(first + &stdout(&desk)), &numbers(50_001));
    desk.wait_until_tidy();
}

#[test]
fn no_task_starts_while_the_reader_is_far_behind() {
    for command in [
        "map -j2 -n0 cat block ::: $(seq 60)",
        "map -j2 -n0 --line-buffer cat block ::: $(seq 60)",
        "map -j2 -k --pipe -N1 cat block < lines",
        "map -j2 --pipepart -a lines -N1 cat block",
        "batch -j2 b.toml",
    ] {
        let desk = Desk::new();
        desk.write("block", format!("{:1023}\n", "").repeat(2 << 10));
        desk.write("lines", numbers(60));
        desk.write("b.toml", "[[job]]\nname = 'a'\nshell = 'cat block; : {n}'\narray = { n = { range = [1, 60] } }\n");
        let stalled = Stalled::start(&desk, &format!("$titan {command}"));
        // Running attempts with unprinted lines are slow to finish.
        let is_idle = |status: &Value| status["tasks"]["running"] == 0 || command.contains("--line-buffer");
        wait_for_status(&desk, command, |status| {
            status.to_string().contains("waiting for the reader") && is_idle(status)
        });
        assert_eq!(stalled.drain(), 120 << 20, "{command}");
    }
}

#[test]
fn results_that_wait_for_a_slow_sync_count_as_unprinted_output() {
    let desk = Desk::new();
    let syncs = desk.write("syncs", "");
    desk.write("block", vec![b'x'; 2 << 20]);
    let script = format!("{} >/dev/null; cat block", task_script(&desk, 0));
    let mut map = line(&desk, &format!("$titan map -j2 -s '{script}' ::: $(seq 60) >/dev/null"));
    let running = Running::start(map.env("TITAN_TEST_FAULTS", format!("block-thread:journal:{}", syncs.display())));
    wait_until(PATIENCE, "two tasks have started", || begun(&desk).len() == 2);
    fs::remove_file(syncs).unwrap();
    desk.unblock();
    wait_for_status(&desk, "no more tasks start", |status| {
        assert!(begun(&desk).len() < 60, "all tasks have started");
        status.to_string().contains("waiting for the reader") && status["tasks"]["running"] == 0
    });
    desk.write("syncs", "");
    running.wait().expect(0);
}

#[test]
fn a_running_attempt_is_received_slowly_while_its_lines_wait() {
    let desk = Desk::new();
    let stalled = Stalled::start(&desk, "$titan map --line-buffer -s 'yes | head -c {}; touch written' ::: 300M");
    wait_until(PATIENCE, "the agent has buffered the output", || desk.path("written").exists());
    let spool = fs::read_dir(newest(&desk).join("spool")).unwrap();
    let bytes: u64 = spool.map(|file| file.unwrap().metadata().unwrap().len()).sum();
    assert!(bytes < 200 << 20, "{bytes}");
    assert_eq!(stalled.drain(), 300 << 20);
}

#[test]
fn ordered_output_larger_than_the_state_disk_waits_for_a_retry_of_the_first_task() {
    let desk = Desk::new();
    let first = "until $titan status | grep -q \"waiting for an earlier task\"; do sleep 0.1; done; exit 1";
    let script = format!(
        "export XDG_STATE_HOME=$PWD/small; $titan map -j2 -k --retries 1 \
         -s 'if test {{}} = 1 && mkdir once; then {first}; fi; head -c 8M /dev/zero' ::: $(seq 30) | wc -c"
    );
    let Some(outcome) = desk.sh_with_small_disk("small", 150 << 20, &script) else { return };
    assert_eq!(outcome.text().trim(), (240 << 20).to_string(), "{}", outcome.stderr);
}

#[test]
fn a_download_waits_for_the_reader_of_attach() {
    let _permit = Permit::acquire(1);
    let desk = Desk::new();
    write_cluster(&desk, &["alpha"], 2);
    desk.sh("$titan map --detach --cluster c.toml -n0 head -c 4M /dev/zero ::: $(seq 12)").expect(0);
    let stalled = Stalled::start(&desk, "$titan attach");
    let saved_mib = || fs::metadata(newest(&desk).join("printed")).unwrap().len() >> 20;
    wait_until(PATIENCE, "the download has reached its limit", || saved_mib() >= 16);
    wait_for_counts(&desk, 12, 0);
    assert_eq!(saved_mib(), 16);
    assert_eq!(stalled.drain(), 48 << 20);
    desk.wait_until_tidy();
}

#[test]
fn an_image_on_stdout_continues_after_a_stopped_attach() {
    let _permit = Permit::acquire(1);
    let desk = Desk::new();
    write_cluster(&desk, &["alpha"], 1);
    let render = "run mandelbrot --size 2048x2048 --tiles 1x8 -o -";
    desk.run_faulty(&desk.block("7"), &format!("{render} --detach --cluster c.toml")).expect(0);
    let mut viewer = start(&desk, "$titan attach");
    wait_until(PATIENCE, "a part is printed", || !desk.read("stdout").is_empty());
    viewer.signal(Signal::INT);
    viewer.wait().expect(130);
    desk.unblock();
    start(&desk, "$titan attach").wait().expect(0);
    assert!(desk.read("stdout") == desk.run(render).expect(0).stdout);
    desk.wait_until_tidy();
}

#[test]
fn an_image_on_stdout_continues_in_the_file_that_has_its_beginning_and_is_whole_in_any_other() {
    let render = "run mandelbrot --size 2048x2048 --tiles 1x8 -o -";
    let image = Desk::new().run(render).expect(0).stdout;
    for (rest, file, prefix) in [
        ("$titan resume >>out", "out", "first"),
        ("printf another >out; $titan resume >>out", "out", "another"),
        ("$titan resume >>other", "other", "second"),
        ("$titan resume | cat >other", "other", ""),
        ("$titan detach mandelbrot && $titan attach >>out", "out", "first"),
    ] {
        let _permit = Permit::acquire(1);
        let desk = Desk::new();
        write_cluster(&desk, &["alpha"], 1);
        desk.write("out", "first");
        desk.write("other", "second");
        let mut command = line(&desk, &format!("$titan {render} --cluster c.toml >>out"));
        let mut running = Running::start(command.env("TITAN_TEST_FAULTS", desk.block("7")));
        wait_until(PATIENCE, "a part is printed", || desk.read("out") != b"first");
        running.signal(Signal::INT);
        running.wait().expect(130);
        desk.unblock();
        desk.sh(rest).expect(0).never_says("pixels/s");
        assert!(desk.read(file) == [prefix.as_bytes(), &image].concat(), "{rest}");
        desk.wait_until_tidy();
    }
}

#[test]
fn a_cancelled_batch_waits_for_its_reader() {
    let desk = Desk::new();
    let script = format!("seq 90000; {}", task_script(&desk, 2));
    let mut stalled = Stalled::start(&desk, &format!("$titan map -j3 -k --kill-after 1s -s '{script}' ::: 1 2 3"));
    wait_for_counts(&desk, 2, 1);
    let mut cancel = Running::start(&mut desk.titan("cancel map"));
    cancel.wait_for("to cancel the batch");
    stalled.reader.read_to_end(&mut stalled.printed).unwrap();
    assert_same(&stalled.read_after_exit(1), &format!("{0}1\n{0}2\n", numbers(90_000)));
    cancel.wait().expect(0);
}

#[test]
fn resuming_a_cancelled_batch_delivers_its_unprinted_results_and_runs_nothing() {
    for is_cancelled_first in [false, true] {
        let desk = Desk::new();
        let script = format!("echo {{}} >>begun; test {{}} != 0 || {{ {}; }}; seq {{}}", desk.blocking_script());
        let map =
            format!("$titan map -j4 -k --joblog log --results r --kill-after 1s -s '{script}' ::: 90000 0 3 400000");
        let stalled = Stalled::start(&desk, &map);
        wait_for_counts(&desk, 3, 1);
        let early = is_cancelled_first.then(|| Running::start(&mut desk.titan("cancel map")));
        wait_for_counts(&desk, 3, usize::from(!is_cancelled_first));
        let first = stalled.stop(Signal::TERM);
        early.map_or_else(|| desk.run("cancel map"), Running::wait).expect(0).says("print them with: titan resume");
        assert_same(&desk.run("logs map 4").expect(0).text(), &numbers(400_000));
        let rest = desk.run("resume --retry-failed map").expect(1).text();
        assert_same(&(first + &rest), &[90_000, 3, 400_000].map(numbers).concat());
        assert_eq!(["log", "r/results.csv", "begun"].map(|name| desk.text(name).lines().count()), [4; 3]);
        assert_eq!(desk.run("resume map").expect(1).says("CANCELLED, 3 of 4").never_says("not printed").text(), "");
        desk.wait_until_tidy();
    }
}

#[test]
fn continuing_a_job_log_takes_over_the_results_that_waited_for_their_turn() {
    for (before, after, printed, runs) in [
        (":", "", "2\n3\n4\n", 1),
        ("$titan cancel map", "", "2\n3\n4\n", 1),
        (":", "--detach", "2\n3\n4\n", 1),
        ("rm log", "", "1\n2\n3\n4\n", 2),
    ] {
        let _permit = Permit::acquire(1);
        let desk = Desk::new();
        write_cluster(&desk, &["alpha"], 3);
        unblock_only(&desk, "3");
        let arguments = format!("-k --cluster c.toml --resume --joblog log -s '{}' ::: 1 2 3", task_script(&desk, 1));
        let mut running = start(&desk, &format!("$titan map {arguments}"));
        wait_for_counts(&desk, 2, 1);
        running.signal(Signal::INT);
        running.wait().expect(130);
        desk.unblock();
        let second = desk.sh(&format!("{before}; $titan map {after} {arguments} 4")).expect(0);
        assert_eq!(if after.is_empty() { second } else { desk.run("attach").expect(0) }.text(), printed);
        assert_eq!((begun(&desk)["3"], desk.text("log").matches("\talpha\t").count()), (runs, 4), "{before} {after}");
    }
}

#[test]
fn a_stopped_attach_says_that_its_batch_has_finished() {
    let desk = Desk::new();
    desk.sh("$titan map --detach seq ::: 90000 && $titan attach >/dev/null").expect(0);
    let mut stalled = Stalled::start(&desk, "$titan attach");
    stalled.running.signal(Signal::INT);
    stalled.running.wait().expect(130).says("get its remaining output").never_says("still running");
}

#[test]
fn only_attach_prints_the_stderr_of_a_task_that_finishes_before_the_batch_is_in_the_background() {
    let desk = Desk::new();
    let values = "echo 21; until grep -qs ^21$ batches/*/said; do sleep 0.05; done";
    let map = format!("({values}) | $titan map --batch-dir batches --detach -s 'echo {{}} >&2'");
    let count = |stderr: &str| stderr.lines().filter(|line| *line == "21").count();
    assert_eq!(count(&desk.sh(&map).expect(0).stderr), 0);
    assert_eq!(count(&desk.run("attach --batch-dir batches").expect(0).stderr), 1);
}
