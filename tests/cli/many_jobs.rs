//! Batch files of thousands of jobs, as programs write them.

use std::fmt::Write as _;

use rustix::process::Signal;
use titan_tests::program::titan;
use titan_tests::test_env::{Desk, PATIENCE, Running};
use titan_tests::testbed::wait_until;

fn job(text: &mut String, name: &str, shell: &str, after: &[&str]) {
    let _ = writeln!(text, "[[job]]\nname = \"{name}\"\nshell = \"{shell}\"\nafter = {after:?}");
}

#[test]
fn a_file_is_read_however_long_its_chains_are_and_in_whatever_order() {
    let desk = Desk::new();
    let mut text = String::new();
    for number in (1..20_000).rev() {
        job(&mut text, &format!("step{number}"), "true", &[&format!("step{}", number - 1)]);
    }
    job(&mut text, "step0", "true", &[]);
    assert!(text.len() > 1 << 20, "it is longer than files that people write");
    desk.write("b.toml", &text);
    desk.run("batch --check b.toml").expect(0).says("20000 jobs, 20000 tasks, no errors");
    desk.write(
        "b.toml",
        text.replace("step0\"\nshell = \"true\"\nafter = []", "step0\"\nshell = \"true\"\nafter = [\"step9\"]"),
    );
    desk.run("batch --check b.toml").expect(2).says("dependency cycle: step");
}

#[test]
fn an_input_that_was_made_long_before_is_known_to_be_there() {
    let desk = Desk::new();
    let mut text = "[[job]]\nname = 'mesh'\nshell = 'x'\noutputs = ['mesh.dat']\n".to_owned();
    let mut before = "mesh".to_owned();
    for number in 0..5_000 {
        let name = format!("step{number}");
        job(&mut text, &name, "true", &[&before]);
        text.push_str("inputs = ['mesh.dat']\n");
        before = name;
    }
    job(&mut text, "other", "true", &[]);
    desk.write("b.toml", &text);
    desk.run("batch --check b.toml").expect(0);
    desk.write("b.toml", text + "inputs = ['mesh.dat']\n");
    desk.run("batch --check b.toml").expect(2).says("'mesh.dat' is produced by 'mesh', which is not a dependency");
}

#[test]
fn more_jobs_than_descriptors_run_each_after_its_own() {
    let desk = Desk::new();
    let mut text = String::new();
    for number in 0..200 {
        job(&mut text, &format!("make{number}"), &format!("echo {number} > {number}.made"), &[]);
        let name = format!("use{number}");
        let line = format!("cat {number}.made");
        job(&mut text, &name, &line, &[&format!("make{number}")]);
    }
    desk.write("b.toml", text);
    let line = "ulimit -n 256 && exec \"$0\" batch -q b.toml";
    let outcome = Running::start(desk.command("sh").args(["-c", line]).arg(titan())).wait().expect(0);
    let mut numbers: Vec<u32> = outcome.text().lines().map(|line| line.parse().unwrap()).collect();
    numbers.sort_unstable();
    assert!(numbers.into_iter().eq(0..200), "each was used once");
}

#[test]
fn a_batch_of_many_jobs_tells_in_short_why_they_wait_and_is_gone_on_with() {
    let desk = Desk::new();
    let mut text = String::new();
    job(&mut text, "first", "echo first; until test -e go; do sleep 0.05; done", &[]);
    let names: Vec<String> = (0..100).map(|number| format!("part{number}")).collect();
    names.iter().for_each(|name| job(&mut text, name, "echo part", &["first"]));
    job(&mut text, "last", "echo last", &names.iter().map(String::as_str).collect::<Vec<_>>());
    desk.write("b.toml", text);
    let mut running = Running::start(&mut desk.titan("batch -v b.toml"));
    running.wait_for("task first started");
    wait_until(PATIENCE, "it is told why jobs wait", || {
        desk.run("status").text().contains("part0 is waiting for first")
    });
    let told = desk.run("status").text();
    assert!(told.lines().count() < 20, "{told}");
    running.signal(Signal::TERM);
    running.wait();
    desk.write("go", "");
    let outcome = desk.run("resume").expect(0);
    let lines: Vec<String> = outcome.text().lines().map(str::to_owned).collect();
    assert_eq!(lines.iter().filter(|line| *line == "part").count(), 100);
    assert_eq!(lines.last().map(String::as_str), Some("last"));
}
