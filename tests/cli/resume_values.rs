//! Values of batches that are gone on with: from pipes, from lists that have changed, in a random order; and the logs of such
//! batches.

use std::collections::BTreeSet;
use std::fs;
use std::io::{PipeWriter, Write as _, pipe};

use rustix::process::Signal;
use titan_tests::test_env::batches::{begun, count, id, kill, line, newest, start, states, stdout, waiting};
use titan_tests::test_env::{Desk, Outcome, PATIENCE, Running};
use titan_tests::testbed::wait::wait_until;

#[test]
fn values_from_a_pipe_are_gone_on_with_as_far_as_they_were_taken() {
    let desk = Desk::new();
    let map = waiting(&desk, "", 2, "");
    let text = format!("sh -c \"seq 6 | {}\"", map.replace('"', "\\\"").replace("$titan", "\\$titan"));
    let running = Running::start(&mut line(&desk, &text));
    wait_until(PATIENCE, "others run", || begun(&desk).len() == 4);
    wait_until(PATIENCE, "all are taken", || states(&desk).len() == 6 && newest(&desk).join("input").exists());
    let pid = fs::read_to_string(newest(&desk).join("lock")).unwrap();
    let pid = pid.split_whitespace().next().unwrap().parse().unwrap();
    titan_tests::test_env::running::send_signal(pid, Signal::KILL);
    running.wait();
    desk.write("go", "");
    start(&desk, "$titan resume").wait().expect(0);
    assert_eq!(count(&desk, "COMPLETED"), 6);
    desk.wait_until_tidy();
}

#[test]
fn values_from_a_file_are_read_on_and_a_file_that_has_changed_is_told() {
    let desk = Desk::new();
    let values: String = (1..=20_000).map(|number| format!("{number}\n")).collect();
    desk.write("values", &values);
    let map = waiting(&desk, "--no-output", 2, "-a values");
    let running = start(&desk, &map);
    wait_until(PATIENCE, "two are done", || begun(&desk).len() == 4);
    kill(running);
    let taken = states(&desk).len();
    assert!(taken < 20_000, "not all are taken before there is room for them: {taken}");
    desk.write("values", values.replacen("\n7\n", "\n7000000\n", 1));
    desk.write("go", "");
    start(&desk, "$titan resume --quiet").wait().expect(2).says("the input has changed: value 7 is now '7000000'");
    // Tasks whose values were taken before have run all the same.
    assert!(count(&desk, "COMPLETED") >= taken);
    desk.wait_until_tidy();
}

#[test]
fn a_random_order_stays_what_it_was() {
    let desk = Desk::new();
    let folder = desk.path("").display().to_string();
    let script =
        format!("echo {{}}; test {{#}} -lt 5 || while ! test -e {folder}/go; do sleep 0.02; done; echo > {{}}");
    let values: Vec<String> = (1..=12).map(|number| number.to_string()).collect();
    let running = start(&desk, &format!("$titan map -k -j2 --shuf -o {{}} -s '{script}' ::: {}", values.join(" ")));
    wait_until(PATIENCE, "four are done", || stdout(&desk).lines().count() == 4);
    kill(running);
    desk.write("go", "");
    start(&desk, "$titan resume").wait().expect(0);
    let mut numbers: Vec<u32> = stdout(&desk).lines().map(|line| line.parse().unwrap()).collect();
    assert!(numbers.len() <= 13, "only what was being printed may be printed again: {numbers:?}");
    numbers.sort_unstable();
    numbers.dedup();
    assert_eq!(numbers, (1..=12).collect::<Vec<_>>());
    desk.wait_until_tidy();
}

#[test]
fn results_are_there_once_and_the_log_goes_on() {
    let desk = Desk::new();
    let running = start(&desk, &waiting(&desk, "--results res --joblog log", 3, "::: 1 2 3 4 5 6"));
    wait_until(PATIENCE, "three are done", || stdout(&desk).lines().count() == 3);
    kill(running);
    // A killed titan may have begun to write results of a task that it hadn't told of.
    desk.write("res/4/stdout", "half");
    let table = desk.text("res/results.csv");
    desk.write("res/results.csv", format!("{table}4,COMPL"));
    desk.write("go", "");
    start(&desk, "$titan resume").wait().expect(0);
    let table = desk.text("res/results.csv");
    let mut rows: Vec<&str> = table.lines().skip(1).map(|row| row.split(',').next().unwrap()).collect();
    rows.sort_unstable();
    assert_eq!(rows, ["1", "2", "3", "4", "5", "6"]);
    for number in 1..=6 {
        assert_eq!(desk.read(&format!("res/{number}/stdout")), format!("out {number}\n").as_bytes());
    }
    assert_eq!(desk.text("log").lines().count(), 7);
    desk.wait_until_tidy();
}

#[test]
fn variables_folder_and_stdin_are_those_of_the_first_time() {
    let desk = Desk::new();
    desk.write("text", "given\n");
    let folder = desk.path("").display().to_string();
    let script = format!(
        "test {{}} = 1 || while ! test -e {folder}/go; do sleep 0.02; done; cat; echo $WORD $(basename $(dirname {folder})); echo > {{}}.o"
    );
    let text = format!(
        "sh -c \"WORD=first exec \\$titan map -k -j2 --env WORD --stdin - -o '{{}}.o' -s '{}' ::: 1 2 < text\"",
        script.replace('$', "\\$")
    );
    let running = start(&desk, &text);
    wait_until(PATIENCE, "one is done", || stdout(&desk).lines().count() == 2);
    kill(running);
    fs::remove_file(desk.path("text")).unwrap();
    desk.write("go", "");
    start(&desk, "$titan resume").wait().expect(0);
    let lines: Vec<String> = stdout(&desk).lines().map(str::to_owned).collect();
    assert_eq!((&lines[0], &lines[2]), (&"given".to_owned(), &"given".to_owned()));
    assert!(lines[1].starts_with("first ") && lines[1] == lines[3], "{lines:?}");
    desk.wait_until_tidy();
}

#[test]
fn a_pipe_beside_other_values_is_there_when_its_batch_is_gone_on_with() {
    for (sources, tasks) in [(":::: /dev/fd/7 ::: x y", "1 x, 1 y, 2 x, 2 y"), ("--shuf :::: /dev/fd/7", "1, 2")] {
        let desk = Desk::new();
        let (reader, mut writer) = pipe().unwrap();
        writer.write_all(b"1\n2\n").unwrap();
        drop(writer);
        let text =
            format!("$titan map -j1 -s 'echo {{}} >> all; while ! test -e go; do sleep 0.02; done' {sources} 7<&0");
        let running = Running::start(line(&desk, &text).stdin(reader));
        wait_until(PATIENCE, "one has begun", || desk.path("all").exists());
        kill(running);
        desk.write("go", "");
        desk.sh("$titan resume").expect(0);
        let all = fs::read_to_string(desk.path("all")).unwrap();
        let all: BTreeSet<&str> = all.lines().collect();
        assert_eq!(all.into_iter().collect::<Vec<_>>().join(", "), tasks);
        desk.wait_until_tidy();
    }
}

/// Starts titan with a pipe that stays open.
fn start_with_pipe(desk: &Desk, text: &str) -> (Running, PipeWriter) {
    let (reader, writer) = pipe().unwrap();
    (Running::start(line(desk, text).stdin(reader)), writer)
}

/// Goes on with the newest batch, and gives it more values.
fn resume_with(desk: &Desk, values: &str) -> Outcome {
    desk.write("more", values);
    Running::start(line(desk, "$titan resume -a -").stdin(fs::File::open(desk.path("more")).unwrap())).wait()
}

fn state(desk: &Desk) -> String {
    let listed = desk.sh("$titan batches --json").expect(0).one_object();
    listed["batches"][0]["state"].as_str().unwrap().to_owned()
}

#[test]
fn a_pipe_that_had_not_ended_is_told_and_the_other_values_can_follow() {
    let desk = Desk::new();
    let (mut running, mut writer) = start_with_pipe(&desk, "$titan map -v -s 'echo {} >> begun'");
    writer.write_all(b"a\nb\nhal").unwrap();
    running.wait_for_times(2, " on localhost: done");
    running.signal(Signal::TERM);
    let outcome = running.wait().expect(143);
    outcome.assert_interrupted("2 of ?");
    let missing = format!(
        "Titan read 2 lines, ending with 'b'; to run the remaining values: tail -n +3 LIST | titan resume {}",
        id(&desk)
    );
    outcome.says(&missing);
    for _ in 0..2 {
        desk.sh("$titan resume").expect(2).says("tail -n +3 LIST | titan resume ");
        assert_eq!(state(&desk), "INTERRUPTED");
    }
    resume_with(&desk, "half\nc\n").expect(0);
    assert_eq!(state(&desk), "COMPLETED");
    assert_eq!(begun(&desk).into_iter().collect::<Vec<_>>(), ["a", "b", "c", "half"].map(|name| (name.to_owned(), 1)));
    resume_with(&desk, "d\n").expect(0);
    assert_eq!(begun(&desk).len(), 4, "it is over");
    desk.wait_until_tidy();
}

#[test]
fn whoever_writes_into_a_pipe_may_end_by_the_same_signal() {
    let desk = Desk::new();
    let (mut running, mut writer) = start_with_pipe(&desk, "$titan map -j2 -s 'echo {} >> begun; sleep 100'");
    writer.write_all(b"1\n2\n3").unwrap();
    wait_until(PATIENCE, "they run", || begun(&desk).len() == 2);
    running.signal(Signal::INT);
    drop(writer);
    running.wait().expect(130).says("Titan read 2 lines, ending with '2'");
    assert_eq!(states(&desk).len(), 2, "half a line is no value");
    desk.wait_until_tidy();
}

#[test]
fn what_was_in_a_pipe_is_there_after_a_kill() {
    let desk = Desk::new();
    let (running, mut writer) = start_with_pipe(&desk, &waiting(&desk, "--colsep , --header :", 0, ""));
    // The pipe gets more values than it holds, and than tasks are made of.
    let values: String = (1..=30_000).map(|number| format!("{number}\n")).collect();
    writer.write_all(format!("x\n{values}").as_bytes()).unwrap();
    drop(writer);
    wait_until(PATIENCE, "all of it is kept", || newest(&desk).join("input").exists());
    kill(running);
    assert_eq!(fs::read(newest(&desk).join("input")).unwrap(), format!("x\n{values}").into_bytes());
    desk.sh(&format!("$titan cancel {}", id(&desk))).expect(0);
    assert!(!newest(&desk).join("input").exists());
    desk.wait_until_tidy();
}

#[test]
fn a_list_that_cannot_be_read_to_its_end_is_not_done_before_that_is_mended() {
    let desk = Desk::new();
    // The list has more values than titan looks at before anything begins.
    let good: String = (1..=300).map(|number| format!("{number}\n")).collect();
    let long = "x".repeat(200_000);
    desk.write("list", format!("{good}{long}\nb\n"));
    for command in ["$titan map -q -s 'echo {} >> begun' :::: list", "$titan resume", "$titan resume"] {
        let outcome = desk.sh(command).expect(2);
        outcome.says("list, line 301: the value exceeds the maximum argument length of ");
        outcome.says("fix the problem, then run: titan resume ");
        assert_eq!(state(&desk), "INTERRUPTED");
    }
    // The values that have run aren't in the list any more, so nobody can say what else is missing.
    desk.write("list", "b\nc\n");
    desk.sh("$titan resume").expect(2).says("the input has changed: value 1 is now 'b'");
    desk.write("list", format!("{good}b\n"));
    desk.sh("$titan resume").expect(0);
    let begun = begun(&desk);
    assert!(begun.len() == 301 && begun.values().all(|times| *times == 1), "{begun:?}");
    assert_eq!(state(&desk), "COMPLETED");
    desk.wait_until_tidy();
}

#[test]
fn a_batch_that_is_cancelled_while_its_pipe_is_open_is_not_completed() {
    let desk = Desk::new();
    let (reader, mut writer) = pipe().unwrap();
    let mut running = Running::start(line(&desk, "$titan map -v echo").stdin(reader));
    writer.write_all(b"a\n").unwrap();
    running.wait_for("task 1 on localhost: done");
    desk.run("cancel map").expect(0).says("CANCELLED, 1 of 1 task COMPLETED");
    running.wait().expect(1);
}
