//! No work of a task is thrown away: hosts keep the files that are not downloaded, and both sides of a collision survive.

use std::fs;

use serde_json::json;
use titan_tests::test_env::batches::id;
use titan_tests::test_env::hosts::write_cluster;
use titan_tests::test_env::{Desk, PATIENCE, Running, batches};
use titan_tests::testbed::{Signal, wait_until};

fn desk() -> Desk {
    let desk = Desk::new();
    write_cluster(&desk, &["alpha"], 2);
    desk
}

#[test]
fn undeclared_files_are_reported_and_fetched_into_a_directory_per_task() {
    let desk = desk();
    let outcome =
        desk.sh("$titan map --cluster c.toml --json -s 'mkdir results; echo {} > results/model' ::: a b").expect(0);
    let batch = id(&desk);
    outcome.says("kept 2 files (4 B) of 2 tasks on alpha, such as results/model").says(&format!("titan fetch {batch}"));
    assert_eq!(
        outcome.json().last().unwrap()["kept_files"],
        json!({"tasks": 2, "files": 2, "bytes": 4, "hosts": ["alpha"]})
    );

    let fetched = desk.run("fetch map 2 --json").expect(0).one_object();
    assert_eq!(
        fetched["tasks"],
        json!([{"job": 0, "task": 1, "directory": format!("{batch}-2"), "files": 1, "bytes": 2}])
    );
    desk.write(&format!("{batch}-2/results/model"), "edited");
    desk.run("fetch map").expect(0).says(&format!("skipping {batch}-2: it already exists"));
    assert_eq!([1, 2].map(|task| desk.text(&format!("{batch}-{task}/results/model"))), ["a\n", "edited"]);
    desk.wait_until_tidy();
}

#[test]
fn the_files_and_the_output_of_a_task_survive_every_kind_of_failure() {
    for (options, end) in
        [("-o out", "exit 3"), ("-o out --timeout 2", "sleep 600"), ("-o mistyped", "true"), ("-o out", "kill -9 $$")]
    {
        let desk = desk();
        let script = format!("mkdir -p out; echo {{}} > out/model; echo printed; {end}");
        desk.sh(&format!("$titan map --cluster c.toml {options} -s '{script}' ::: a")).expect(1).says("titan fetch");
        desk.run("fetch map").expect(0);
        assert_eq!(desk.text(&format!("{}-1/out/model", id(&desk))), "a\n", "{options} {end}");
        assert_eq!(desk.run("logs map 1").expect(0).text(), "printed\n");
    }
}

#[test]
fn an_interrupted_task_leaves_its_files_and_its_output() {
    let kept = "kept 1 file (2 B) of 1 task on alpha: model";
    for options in ["", "--sync", "--sync --detach"] {
        let desk = desk();
        let line =
            format!("$titan map --cluster c.toml {options} -s 'echo {{}} > model; echo printed; sleep 600' ::: a");
        let mut running = Running::start(&mut batches::line(&desk, &line));
        wait_until(PATIENCE, "the task has printed", || desk.run("logs map 1").text() == "printed\n");
        if options.contains("--detach") {
            running.wait().expect(0);
            desk.run("cancel map").expect(0).says(kept);
            desk.run("attach map").expect(1).says(kept);
        } else {
            running.signal(Signal::INT);
            running.wait().says(kept);
        }
        desk.run("fetch map").expect(0);
        assert_eq!(desk.text(&format!("{}-1/model", id(&desk))), "a\n", "{options}");
        assert_eq!(desk.run("logs map 1").expect(0).text(), "printed\n", "{options}");
    }
}

#[test]
fn a_second_fetch_adds_the_new_attempts() {
    let desk = desk();
    desk.sh("$titan map --cluster c.toml -s 'echo {} > model; exit 1' ::: a").expect(1);
    desk.run("clean --dry-run --cluster c.toml").expect(0).says("left 1 file on its hosts");
    desk.run("fetch map").expect(0);
    desk.run("resume --retry-failed").expect(1);
    let batch = id(&desk);
    assert_eq!(desk.run("fetch map").expect(0).text(), format!("{batch}-1/attempt-2-1  1 file, 2 B\n"));
    assert_eq!(desk.run("fetch map").expect(0).text(), "");
}

#[test]
fn the_attempts_before_a_success_are_available_on_request() {
    let desk = desk();
    let script = format!(
        "echo {{}} > trace; mkdir {} && echo first && exit 1; rm trace; echo second",
        desk.path("once").display()
    );
    desk.sh(&format!("$titan map --cluster c.toml --retries 1 -s '{script}' ::: a"))
        .expect(0)
        .never_says("titan fetch");
    desk.run("fetch map").expect(0).says("nothing to download");
    desk.run("fetch map 1").expect(0);
    assert_eq!(desk.text(&format!("{}-1/trace", id(&desk))), "a\n");
    assert_eq!(desk.run("logs map 1").expect(0).text(), "second\n");
    assert_eq!(desk.run("logs map 1 --all-attempts").expect(0).text(), "first\nsecond\n");
}

#[test]
fn the_files_of_a_detached_batch_are_kept_too() {
    let desk = desk();
    desk.sh("$titan map --cluster c.toml --detach -s 'echo {} > model; exit 1' ::: a").expect(0);
    desk.run("attach").expect(1).says("titan fetch");
    desk.run("fetch map").expect(0);
    assert_eq!(desk.text(&format!("{}-1/model", id(&desk))), "a\n");
}

#[test]
fn fetch_says_when_files_are_gone() {
    let desk = desk();
    desk.sh("$titan map --cluster c.toml -s 'echo {} > model' ::: a").expect(0);
    fs::remove_dir_all(desk.home().join(".cache/titan/kept")).unwrap();
    desk.run("fetch map").expect(1).says("alpha: some kept files have expired or were deleted");
    desk.run("fetch map 7").expect(2).says("task '7' not found");
}

#[test]
fn symlinks_never_cost_an_output() {
    let desk = desk();
    let script = "mkdir -p run; echo {} > run/model; ln -s $PWD/run/model run/latest; ln -s /elsewhere/log run/log";
    desk.sh(&format!("$titan map --cluster c.toml -o run -s '{script}' ::: a"))
        .expect(0)
        .says("run/log")
        .says("/elsewhere/log");
    assert_eq!(fs::read_link(desk.path("run/latest")).unwrap().to_str(), Some("model"));
    assert_eq!(desk.text("run/latest"), "a\n");
    assert!(!desk.path("run/log").is_symlink());
}

#[test]
fn a_certain_collision_is_refused_before_any_task_runs() {
    let desk = desk();
    let refused = desk.sh("$titan map --cluster c.toml -o model.bin -s 'echo {} > model.bin' ::: 1 2 3").expect(2);
    refused.says("tasks 1 and 2 would both write the output model.bin");
    desk.sh("$titan map -o '{/.}.csv' touch '{/.}.csv' ::: a/x.txt b/y.txt c/x.txt").expect(2).says("tasks 1 and 3");
    assert!(!desk.batches().exists());
}

#[test]
fn both_sides_of_a_late_collision_are_kept() {
    let desk = desk();
    let outcome = desk
        .sh("$titan map --cluster c.toml -j1 -o out -s 'mkdir -p out; echo {} | tee out/log.txt > out/{}' ::: a b")
        .expect(1);
    let other = format!("out/log.{}-2.txt", id(&desk));
    outcome.says(&format!("out/log.txt was written by task 1; the version of task 2 is saved as {other}"));
    assert_eq!(["out/log.txt", &other, "out/a", "out/b"].map(|name| desk.text(name)), ["a\n", "b\n", "a\n", "b\n"]);
}

#[test]
fn an_unchanged_input_is_not_a_collision() {
    let desk = desk();
    desk.write("out/old", "old");
    desk.sh("$titan map --cluster c.toml -j1 --base out -o out -s 'echo {} > out/{}; test {} != b || echo new > out/old' ::: a b c").expect(0);
    assert_eq!(desk.sh("cat out/*").text(), "a\nb\nc\nnew\n");
}
