//! How `titan add` reads values, and where they go. `control` tests it across changes of the manager.

use std::io::Write;
use std::process::Stdio;

use titan_tests::test_env::batches::kill;
use titan_tests::test_env::hosts::wait_for_status;
use titan_tests::test_env::{Desk, Outcome, Running};

fn shell(desk: &Desk, line: &str) -> Outcome {
    Running::start(&mut desk.line(line)).wait()
}

/// Shell code that waits for the file `go`.
fn wait_for_go(desk: &Desk) -> String {
    format!("until test -e {}; do sleep 0.02; done", desk.path("go").display())
}

fn start(desk: &Desk, options: &str, script: &str, sources: &str) -> Running {
    let line = format!("exec $titan map -k -j1 {options} -s '{}; {script}' {sources}", wait_for_go(desk));
    let running = Running::start(&mut desk.line(&line));
    wait_for_status(desk, "a task is running", |status| status["tasks"]["running"] == 1);
    running
}

fn finish(desk: &Desk, running: Running) -> String {
    desk.write("go", "");
    running.wait().expect(0).text()
}

#[test]
fn values_are_read_with_the_options_of_the_map() {
    let desk = Desk::new();
    desk.write("first.csv", "name,size\na,1\n");
    desk.write("second.csv", "\u{feff}name,size\r\n\"b,c\",2\r\n");
    desk.write("swapped.csv", "size,name\n3,d\n");
    let running = start(&desk, "--csv --header :", "echo {size} {name}", ":::: first.csv");
    desk.run("add map -a swapped.csv").expect(2).says("the header has the columns 'size, name'");
    desk.run("add map e,4").expect(2).says("the same header");
    desk.run("add map -a second.csv").expect(0).says("added 1 task");
    assert_eq!(finish(&desk, running), "1 a\n2 b,c\n");
}

#[test]
fn several_sources_are_combined() {
    let desk = Desk::new();
    let running = start(&desk, "", "echo {#} {2} {1}", "::: a ::: 1");
    desk.run("add map b").expect(2).says("the map has 2 input sources, not 1");
    desk.run("add map ::: b c ::: -2").expect(0);
    assert_eq!(finish(&desk, running), "1 1 a\n2 -2 b\n3 -2 c\n");
}

#[test]
fn sources_are_linked_as_those_of_the_map_are() {
    let desk = Desk::new();
    let running = start(&desk, "", "echo {1} {2}", "::: a :::+ 1");
    desk.run("add map ::: b c ::: 2 3").expect(0);
    assert_eq!(finish(&desk, running), "a 1\nb 2\nc 3\n");
}

#[test]
fn values_that_need_several_requests_keep_their_order() {
    let desk = Desk::new();
    let values: Vec<String> = (0..30).map(|number| format!("{number:02}").repeat(50_000)).collect();
    desk.write("values", values.join("\n"));
    let running = start(&desk, "", "echo {}", "::: first");
    desk.run("add map -a values").expect(0).says("added 30 tasks");
    assert!(finish(&desk, running) == format!("first\n{}\n", values.join("\n")));
}

#[test]
fn endless_input_is_refused_and_adds_nothing() {
    let desk = Desk::new();
    let running = start(&desk, "", "echo {}", "::: a");
    shell(&desk, "yes | $titan add map").expect(2).says("exceed 1000000 tasks");
    assert_eq!(finish(&desk, running), "a\n");
}

#[test]
fn endless_input_is_refused_where_it_would_be_read_whole() {
    let desk = Desk::new();
    let running = start(&desk, "--shuf", "echo {}", "::: a");
    shell(&desk, "yes | $titan add map").expect(2).says("the values from stdin exceed");
    assert_eq!(finish(&desk, running), "a\n");
}

#[test]
fn added_values_wait_for_an_open_pipe_even_across_a_resume() {
    let desk = Desk::new();
    let (pipe, mut writer) = std::io::pipe().unwrap();
    let running = Running::start(desk.titan("map -k echo").stdin(Stdio::from(pipe)));
    writer.write_all(b"a\n").unwrap();
    wait_for_status(&desk, "a task has completed", |status| status["tasks"]["completed"] == 1);
    desk.run("add map z").expect(0);
    kill(running);
    let output = shell(&desk, "echo b | $titan resume -a -").expect(0).text();
    assert_eq!(output.trim_start_matches("a\n"), "b\nz\n");
}

#[test]
fn a_file_that_was_fixed_continues_after_added_values() {
    let desk = Desk::new();
    let lines = |last: &str| format!("a\n{last}\n");
    desk.write("values", lines("b\0"));
    let running = start(&desk, "", "echo {}", ":::: values");
    desk.run("add map z").expect(0);
    desk.write("go", "");
    assert_eq!(running.wait().text(), "a\nz\n");
    desk.write("values", lines("b"));
    assert_eq!(desk.run("resume").expect(0).text(), "b\n");
}

#[test]
#[cfg(target_os = "linux")] // Needs shell hosts.
fn a_detached_map_gets_the_input_files_of_added_values() {
    use titan_tests::budget::Permit;
    use titan_tests::test_env::hosts::{THREE_HOSTS, write_cluster};

    let _permit = Permit::acquire(4);
    let desk = Desk::new();
    write_cluster(&desk, &THREE_HOSTS, 1);
    desk.write("a", "first\n");
    let script = format!("{}; tr a-z A-Z <{{}} >{{}}.out", wait_for_go(&desk));
    shell(&desk, &format!("$titan map --detach --cluster c.toml -i {{}} -o {{}}.out -s '{script}' ::: a")).expect(0);
    desk.run("add map b").expect(2).says("does not exist");
    desk.run("add map ../b").expect(2).says("outside the current directory");
    desk.run("add map -a /dev/null").expect(2).says("the input has no values");
    desk.write("b", "second\n");
    desk.run("add map b").expect(0);
    std::fs::remove_file(desk.path("b")).unwrap();
    desk.write("go", "");
    desk.run("attach").expect(0);
    assert_eq!(std::fs::read_to_string(desk.path("b.out")).unwrap(), "SECOND\n");
    desk.wait_until_tidy();
}

#[test]
fn only_a_map_over_values_accepts_more() {
    let desk = Desk::new();
    desk.write("data", "1\n");
    let running = start(&desk, "--pipepart", "cat", ":::: data");
    desk.run("add map 2").expect(2).says("it is not a map over values");
    assert_eq!(finish(&desk, running), "1\n");
}
