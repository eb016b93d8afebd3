//! Commands for batches, which are named by id or name, live or over, cancelled, damaged, or without a host; and their
//! refusals.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::Stdio;

use rustix::process::Signal;
use titan_tests::test_env::batches::{begun, id, kill, line, newest, start, stdout, waiting};
use titan_tests::test_env::{Desk, PATIENCE, Running};
use titan_tests::testbed::wait::wait_until;

#[test]
fn hosts_are_starting_until_the_first_status_is_written() {
    let desk = Desk::new();
    let mut running = start(&desk, &waiting(&desk, "", 0, "::: 1"));
    let snapshot = || newest(&desk).join("live.json");
    wait_until(PATIENCE, "a status is written", || begun(&desk).len() == 1 && snapshot().exists());
    running.signal(Signal::STOP);
    // A write that was under way may still replace the file.
    let mut status = serde_json::Value::Null;
    wait_until(PATIENCE, "the status is read from the log", || {
        let _ = fs::remove_file(snapshot());
        status = desk.run("status --json").expect(0).one_object();
        !snapshot().exists()
    });
    running.signal(Signal::CONT);
    desk.write("go", "");
    assert_eq!(status["workers"][0]["state"], "starting", "{status}");
    running.wait().expect(0);
}

#[test]
fn a_second_titan_on_one_batch_is_refused_with_the_first_ones_name() {
    let desk = Desk::new();
    let mut running = start(&desk, &waiting(&desk, "", 0, "::: 1 2"));
    wait_until(PATIENCE, "they run", || begun(&desk).len() == 2);
    let outcome = desk.sh(&format!("$titan resume {}", id(&desk))).expect(2);
    let told = format!("batch {} is already being run by titan process {} on ", id(&desk), running.pid());
    outcome.says(&told);
    // Without a name titan finds no batch to go on with, and tells which one is still running.
    desk.sh("$titan resume").expect(2).says(&told).says("titan status -f");
    assert!(!running.has_ended());
    desk.write("go", "");
    running.wait().expect(0);
    desk.wait_until_tidy();
}

#[test]
fn a_cancelled_batch_is_over_for_good_whoever_works_on_it() {
    let desk = Desk::new();
    let mut running = start(&desk, &waiting(&desk, "-v", 1, "::: 1 2 3"));
    running.wait_for("task 1 on localhost: done");
    desk.sh(&format!("$titan cancel {}", id(&desk))).expect(0).says("has finished: CANCELLED, 1 of 3 tasks COMPLETED");
    running.wait().expect(1);
    desk.sh(&format!("$titan resume --retry-failed {}", id(&desk))).expect(1).says("has finished: CANCELLED");
    desk.wait_until_tidy();
    // Cancels a batch that nobody works on.
    let running = start(&desk, &waiting(&desk, "", 1, "::: 1 2 3"));
    wait_until(PATIENCE, "they run", || begun(&desk).values().sum::<usize>() >= 5);
    kill(running);
    let object = desk.sh(&format!("$titan cancel --json {}", id(&desk))).expect(0).one_object();
    assert_eq!(object["state"], "CANCELLED");
    assert_eq!(object["tasks"]["completed"].as_u64().unwrap() + object["tasks"]["cancelled"].as_u64().unwrap(), 3);
    assert_eq!(desk.sh("$titan resume").expect(1).text(), "");
    // Tasks that still ran are ended, too.
    desk.wait_until_tidy();
}

#[test]
fn what_has_happened_can_be_asked_live_and_afterwards() {
    let desk = Desk::new();
    let running = start(&desk, &waiting(&desk, "", 1, "::: 1 2 3 4"));
    wait_until(PATIENCE, "one is done", || begun(&desk).len() == 3);
    let id = id(&desk);
    wait_until(PATIENCE, "it tells how far it is", || newest(&desk).join("live.json").exists());
    let status = desk.sh(&format!("$titan status --json {id}")).expect(0).one_object();
    assert_eq!((&status["state"], &status["tasks"]["completed"]), (&"RUNNING".into(), &1.into()), "{status}");
    let runs = status["workers"][0]["running"].as_array().unwrap();
    assert_eq!(runs.iter().map(|task| task["label"].as_str().unwrap()).collect::<Vec<_>>(), ["2", "3"]);
    assert_eq!(desk.sh("$titan status --exit-code").expect(1).text().lines().count(), 4);
    let text = desk.sh(&format!("$titan status {id}")).expect(0).text();
    assert!(text.contains("1 of 4 done, 2 running") && text.contains("localhost  healthy"), "{text}");
    assert_eq!(desk.sh(&format!("$titan logs {id} 1")).expect(0).text(), "out 1\n");
    let mut following = Running::start(line(&desk, &format!("$titan logs -f {id} 2")).stdout(Stdio::piped()));
    desk.write("go", "");
    running.wait().expect(0);
    wait_until(PATIENCE, "it has followed to the end", || following.has_ended());
    assert_eq!(following.wait().expect(0).text(), "out 2\n");
    let log = desk.sh(&format!("$titan logs {id}")).expect(0).text();
    assert!(log.contains("batch STARTED on localhost") && log.contains("batch FINISHED: 4 completed"), "{log}");
    assert_eq!(log.matches("COMPLETED in ").count(), 4, "{log}");
    assert!(desk.sh(&format!("$titan logs {id} 9")).expect(2).stderr.contains("the job has 4 tasks, numbered from 1"));
    desk.run("logs 12345").expect(2).says("hint: to show task 12345, also specify its batch: titan logs BATCH 12345");
    let table = desk.sh(&format!("$titan export {id}")).expect(0).text();
    assert_eq!(table.lines().count(), 5, "{table}");
    assert!(table.lines().nth(2).unwrap().contains(",COMPLETED,1,1-2,localhost,0,"), "{table}");
    let batches = desk.sh("$titan batches --json").expect(0).one_object();
    assert_eq!(batches["batches"][0]["state"], "COMPLETED");
    let listed = desk.sh("$titan batches").expect(0).text();
    assert!(listed.lines().nth(1).unwrap().contains("map   COMPLETED     4/4"), "{listed}");
    desk.sh("$titan status --exit-code map").expect(0);
    let object = desk.sh("$titan clean --json --dry-run").expect(0).one_object();
    assert_eq!(object["batches"][0]["batch"], id.as_str());
    assert!(newest(&desk).exists());
    desk.sh("$titan clean").expect(0);
    assert_eq!(desk.sh("$titan batches").expect(0).stderr, "titan: no batches found\n");
}

#[test]
fn a_batch_is_known_by_a_beginning_of_its_id_or_its_name_and_a_near_miss_is_told() {
    let desk = Desk::new();
    desk.sh("$titan map echo ::: 1").expect(0);
    let id = id(&desk);
    desk.sh(&format!("$titan status {}", &id[..3])).expect(0);
    desk.sh("$titan status mapp").expect(2).says("batch 'mapp' not found\n  hint: did you mean 'map'?");
    desk.sh("$titan status ''").expect(2);
}

#[test]
fn a_folder_of_ones_own_may_hold_the_batches() {
    let desk = Desk::new();
    let mut running = start(&desk, &waiting(&desk, "-v --batch-dir mine", 1, "::: 1 2 3"));
    running.wait_for("task 1 on localhost: done");
    running.signal(Signal::INT);
    let outcome = running.wait().expect(130);
    assert!(outcome.last_line().contains("titan resume --batch-dir mine "), "{}", outcome.last_line());
    assert!(!desk.batches().exists());
    desk.write("go", "");
    desk.sh("$titan resume --batch-dir mine").expect(0);
    assert_eq!(
        desk.sh("$titan batches --json --batch-dir mine").expect(0).one_object()["batches"][0]["state"],
        "COMPLETED"
    );
}

/// Kills a titan in the middle of a batch, and returns the files that it has left.
fn killed(desk: &Desk) -> Vec<(PathBuf, Vec<u8>)> {
    let running = start(desk, &waiting(desk, "-k --lease 0", 3, "::: 1 2 3 4 5"));
    wait_until(PATIENCE, "three are done", || stdout(desk).lines().count() == 3);
    kill(running);
    desk.write("go", "");
    let batch = newest(desk);
    wait_until(PATIENCE, "its agents have ended", || desk.processes().is_empty());
    ["journal", "specification"]
        .into_iter()
        .map(|name| (batch.join(name), fs::read(batch.join(name)).unwrap()))
        .collect()
}

#[test]
fn a_journal_that_is_cut_or_damaged_is_gone_on_with_or_refused_and_never_misread() {
    let desk = Desk::new();
    let files = killed(&desk);
    let (journal, whole) = &files[0];
    let spool = journal.with_file_name("spool");
    let kept: Vec<(PathBuf, Vec<u8>)> = fs::read_dir(&spool)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .map(|path| (path.clone(), fs::read(path).unwrap()))
        .collect();
    let refusal = format!("cannot resume batch {}: ", id(&desk));
    let try_with = |bytes: &[u8], what: &str| {
        for (path, content) in files.iter().chain(&kept) {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
        fs::write(journal, bytes).unwrap();
        let _ = fs::remove_file(journal.with_file_name("ended"));
        (1..=5).for_each(|number| drop(fs::remove_file(desk.path(&format!("{number}.txt")))));
        let outcome = desk.sh("$titan resume");
        match outcome.code {
            0 => {}
            2 => assert!(outcome.stderr.contains("no batch to resume"), "{what}: {}", outcome.stderr),
            4 => assert!(outcome.stderr.contains(&refusal), "{what}: {}", outcome.stderr),
            code => panic!("{what}: exit {code}: {}", outcome.stderr),
        }
        if outcome.code == 0 {
            assert!((4..=5).all(|number| desk.path(&format!("{number}.txt")).exists()), "{what}: {}", outcome.stderr);
        }
        outcome.code
    };
    let mut codes = BTreeMap::new();
    for cut in (0..whole.len()).step_by(whole.len() / 12) {
        *codes.entry(try_with(&whole[..cut], &format!("cut at {cut}"))).or_insert(0) += 1;
    }
    for at in (3..whole.len()).step_by(whole.len() / 12) {
        let mut damaged = whole.clone();
        damaged[at] ^= 1 << (at % 8);
        *codes.entry(try_with(&damaged, &format!("a bit of {at}"))).or_insert(0) += 1;
    }
    assert!(codes.contains_key(&0) && codes.contains_key(&4), "{codes:?}");
    // A specification has no part that could be skipped.
    let (path, specification) = &files[1];
    let mut damaged = specification.clone();
    damaged[40] ^= 1;
    fs::write(path, damaged).unwrap();
    fs::write(journal, whole).unwrap();
    let _ = fs::remove_file(journal.with_file_name("ended"));
    desk.sh("$titan resume").expect(4).says("specification: the file is corrupt");
}

#[test]
fn a_state_directory_that_cannot_be_written_is_told_with_the_way_out() {
    let desk = Desk::new();
    desk.write("file", "");
    let outcome = desk.sh("$titan map --batch-dir file/x echo ::: 1").expect(4);
    outcome.says("cannot create the batch directory: ");
    outcome.says("\n  hint: ");
}

#[test]
fn what_a_killed_titan_had_told_of_can_be_read_all_the_same() {
    let desk = Desk::new();
    let running = start(&desk, &waiting(&desk, "", 3, "::: 1 2 3 4 5 6"));
    wait_until(PATIENCE, "three are done", || stdout(&desk).lines().count() == 3);
    kill(running);
    desk.write("go", "");
    start(&desk, "$titan resume").wait().expect(0);
    for task in 1..=6 {
        let outcome = desk.sh(&format!("$titan logs {} {task}", id(&desk))).expect(0);
        assert!(outcome.text().contains(&task.to_string()), "task {task}: {} {}", outcome.text(), outcome.stderr);
    }
    desk.wait_until_tidy();
}

#[test]
fn a_cancel_ends_what_runs_here_though_the_folder_is_gone() {
    let desk = Desk::new();
    let folder = desk.path("gone");
    std::fs::create_dir(&folder).unwrap();
    let begin = format!("$titan map -j2 -s 'echo {{}} >> {}; sleep 100' ::: 1 2", desk.path("begun").display());
    let running = Running::start(line(&desk, &begin).current_dir(&folder));
    wait_until(PATIENCE, "both run", || begun(&desk).len() == 2);
    kill(running);
    std::fs::remove_dir_all(&folder).unwrap();
    let outcome = desk.sh(&format!("$titan resume {}", id(&desk))).expect(2);
    outcome.says("restore the directory").says(&format!("or cancel the batch: titan cancel {}", id(&desk)));
    desk.sh(&format!("$titan cancel {}", id(&desk))).expect(0);
    desk.wait_until_tidy();
}

/// A batch whose host may still come, or was there, can be gone on with.
#[test]
fn a_batch_without_a_host_yet_can_be_gone_on_with() {
    let desk = Desk::new();
    for (name, command) in [("away", "exit 255"), ("unset", "exec sh")] {
        desk.write("c.toml", format!("[[host]]\nname = \"{name}\"\ncommand = [\"sh\", \"-c\", \"{command}\"]\n"));
        desk.run("map --cluster c.toml --setup false echo ::: 1").expect(3).says("resume with: titan resume ");
        let listed = desk.run("batches").expect(0).text();
        assert!(listed.lines().nth(1).is_some_and(|line| line.contains("INTERRUPTED")), "{listed}");
        // The hosts that are named here replace the batch's, but its setup stays, and fails again.
        desk.run("resume --local").expect(3);
    }
}

/// A later `titan resume` shouldn't take up a batch that a mistyped host has left behind.
#[test]
fn a_batch_that_no_host_has_begun_is_over() {
    let desk = Desk::new();
    // The real ssh would query a name server.
    let ssh =
        "#!/bin/sh\necho 'ssh: Could not resolve hostname nobody.invalid: Name or service not known' >&2\nexit 255\n";
    titan_tests::program::write(&desk.path("ssh"), ssh.as_bytes());
    let run_with_mock = |words: &str| desk.sh(&format!("PATH=$PWD:$PATH $titan {words}"));
    run_with_mock("map -k --hosts nobody.invalid echo ::: 1 2").expect(3);
    let listed = desk.run("batches").expect(0).text();
    assert!(listed.contains("FAILED") && listed.contains("0/2"), "{listed}");
    desk.run("resume").expect(3).says("has finished: FAILED, 0 of 2 tasks COMPLETED (run the remaining tasks with: ");
    let id = listed.lines().nth(1).and_then(|line| line.split(' ').next()).expect("a batch").to_owned();
    let outcome = run_with_mock(&format!("resume {id} --retry-failed --hosts nobody.invalid")).expect(3);
    let left = format!("resume with: titan resume {id}; or cancel with: titan cancel {id}");
    outcome.says(&left);
    assert_eq!(desk.run(&format!("resume {id} --retry-failed --local")).expect(0).text(), "1\n2\n");
}

#[test]
fn without_a_name_what_has_just_failed_is_tried_again_and_nothing_older_from_elsewhere() {
    let desk = Desk::new();
    let elsewhere = desk.path("elsewhere");
    fs::create_dir(&elsewhere).unwrap();
    let old = format!("$titan map -v -s 'test -e {0}/go || sleep 100; echo old' -n0 ::: 1", desk.path("").display());
    let mut running = Running::start(line(&desk, &old).current_dir(elsewhere));
    running.wait_for(" started on ");
    running.signal(Signal::TERM);
    running.wait().expect(143);
    desk.sh("$titan map -s 'test -e go && echo new' -n0 ::: 1").expect(1);
    desk.write("go", "");
    let outcome = desk.sh("$titan resume --retry-failed").expect(0);
    assert_eq!(outcome.text(), "new\n");
    outcome.never_says("will resume in its original directory");
    let outcome = desk.sh("$titan resume").expect(0);
    assert_eq!(outcome.text(), "old\n");
    outcome.says("will resume in its original directory, ").says("elsewhere: titan map ");
    desk.sh("$titan map -s 'echo tried >>tries; exit 1' -n0 ::: 1").expect(1);
    desk.sh("$titan map echo ::: other").expect(0);
    desk.sh("$titan resume --retry-failed").expect(0).says("has finished: COMPLETED");
    assert_eq!(desk.text("tries"), "tried\n", "something else has run since");
    desk.wait_until_tidy();
}
