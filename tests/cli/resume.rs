//! Batches that are gone on with after SIGKILL, after Ctrl-C, and after failures.

use std::fs;
use std::path::PathBuf;

use rustix::process::Signal;
use titan_tests::test_env::batches::{begun, count, id, kill, line, newest, start, states, stdout, waiting};
use titan_tests::test_env::{Desk, PATIENCE, Running};
use titan_tests::testbed::wait::wait_until;

#[test]
fn a_killed_titan_is_gone_on_with_and_what_was_completed_is_not_run_again() {
    let desk = Desk::new();
    let running = start(&desk, &waiting(&desk, "-k", 4, "::: 1 2 3 4 5 6 7 8"));
    wait_until(PATIENCE, "four are done", || stdout(&desk).lines().count() == 4);
    wait_until(PATIENCE, "others run", || begun(&desk).len() == 6);
    kill(running);
    let before = states(&desk);
    desk.write("go", "");
    // A batch can be gone on with from any folder.
    let elsewhere = desk.path("elsewhere");
    fs::create_dir(&elsewhere).unwrap();
    let out = fs::File::options().append(true).open(desk.path("stdout")).unwrap();
    Running::start_with_stdout(line(&desk, "$titan resume").current_dir(elsewhere), out).wait().expect(0);
    let expected: String = (1..=8).map(|number| format!("out {number}\n")).collect();
    assert_eq!(stdout(&desk), expected);
    for number in 1..=8 {
        assert_eq!(desk.read(&format!("{number}.txt")), format!("{number}\n").as_bytes());
    }
    let begun = begun(&desk);
    for (task, state) in before {
        assert!(state != "COMPLETED" || begun[&task] == 1, "task {task} has begun {} times", begun[&task]);
    }
    assert_eq!(count(&desk, "COMPLETED"), 8);
    desk.wait_until_tidy();
}

#[test]
fn titan_may_be_killed_at_any_moment_and_as_often_as_somebody_likes() {
    let desk = Desk::new();
    let values: Vec<String> = (1..=40).map(|number| number.to_string()).collect();
    let noted = desk.path("ran");
    // Task N waits for the file allow/N, which lets the test spread the kills over the batch.
    let wait = format!("until test -e {}/{{}}; do sleep 0.01; done", desk.path("allow").display());
    let script = format!("echo {{}} >>{}; {wait}; echo out {{}}; echo {{}} > {{}}.txt", noted.display());
    let first = format!("$titan map -v -k -j2 -o '{{}}.txt' -s '{script}' ::: {}", values.join(" "));
    let allow = |count: usize| (1..=count).for_each(|task| drop(desk.write(&format!("allow/{task}"), "")));
    let mut running = start(&desk, &first);
    for life in 1..=10 {
        // The kill hits titan while it connects, adopts, or receives results.
        allow(3 * life);
        match life % 3 {
            0 => running.wait_for("titan: "),
            1 => running.wait_for(": connected in "),
            _ => running.wait_for(": done in "),
        }
        kill(running);
        running = start(&desk, "$titan resume -v");
    }
    allow(values.len());
    running.wait().expect(0);
    for number in &values {
        assert_eq!(desk.read(&format!("{number}.txt")), format!("{number}\n").as_bytes());
    }
    let mut ran: Vec<usize> = desk.text("ran").lines().map(|number| number.parse().unwrap()).collect();
    ran.sort_unstable();
    assert!(ran.iter().copied().eq(1..=40), "each runs once: {ran:?}");
    // Only lines that were being printed when titan was killed may be there twice.
    let mut lines: Vec<String> = stdout(&desk).lines().map(str::to_owned).collect();
    let repeated = lines.len() - values.len();
    assert!(repeated <= 10, "{repeated} lines were printed again");
    lines.dedup();
    assert_eq!(lines, values.iter().map(|number| format!("out {number}")).collect::<Vec<_>>());
    assert_eq!(count(&desk, "COMPLETED"), 40);
    desk.wait_until_tidy();
}

#[test]
fn a_command_whose_first_output_the_disk_has_lost_runs_again_and_no_other() {
    let desk = Desk::new();
    // An agent resends output that titan has not acknowledged, so deleting that would lose nothing. Task 3 fails once the output
    // is stored: the message that starts its retry acknowledges everything that titan received before.
    let probe = "until test -e stored; do sleep 0.02; done; mkdir failed 2>&- && exit 1; touch acknowledged; exit";
    let blocked = "echo {} >>ran; echo {}; while ! test -e go; do sleep 0.02; done; echo {}";
    let script = format!("if test {{}} = 3; then {probe}; fi; {blocked}");
    let running = start(&desk, &format!("$titan map -k -j3 --retries 1 -s '{script}' ::: 1 2 3"));
    let parts = || {
        let files = fs::read_dir(newest(&desk).join("spool")).into_iter().flatten().flatten();
        files.map(|entry| entry.path()).filter(|path| fs::metadata(path).is_ok_and(|data| data.len() > 0))
    };
    wait_until(PATIENCE, "both have printed something", || desk.path("ran").exists() && parts().count() == 2);
    let lost = parts().next().unwrap();
    desk.write("stored", "");
    wait_until(PATIENCE, "the output is acknowledged", || desk.path("acknowledged").exists());
    kill(running);
    fs::remove_file(lost).unwrap();
    let running = start(&desk, "$titan resume");
    wait_until(PATIENCE, "one runs again", || desk.text("ran").lines().count() == 3);
    desk.write("go", "");
    running.wait().expect(0);
    assert_eq!(stdout(&desk), "1\n1\n2\n2\n");
    assert_eq!(desk.text("ran").lines().count(), 3);
    desk.wait_until_tidy();
}

#[test]
fn a_task_that_says_nothing_at_its_second_try_has_said_nothing() {
    let desk = Desk::new();
    let script = "test -e mended || { echo broken; echo {} >&2; exit 1; }";
    start(&desk, &format!("$titan map --json -s '{script}' ::: 1")).wait().expect(1);
    desk.write("mended", "");
    let outcome = desk.run("resume --retry-failed --json").expect(0);
    assert_eq!((outcome.json()[0]["stdout"].as_str(), outcome.json()[0]["stderr"].as_str()), (Some(""), Some("")));
    // The second try is interrupted, and begins again.
    let script = "echo {} >>tries; test -e go && exit; test $(wc -l <tries) = 1 || sleep 100; echo broken; exit 1";
    let mut running = start(&desk, &format!("$titan map --retries 1 --lease 0 -s '{script}' ::: 1"));
    wait_until(PATIENCE, "it is tried again", || {
        desk.path("tries").exists() && desk.text("tries").lines().count() == 2
    });
    running.signal(Signal::INT);
    running.wait().expect(130);
    desk.write("go", "");
    assert_eq!(desk.run("resume").expect(0).text(), "");
    desk.wait_until_tidy();
}

#[test]
fn what_ctrl_c_stopped_waits_again_and_what_failed_only_if_that_is_asked_for() {
    let desk = Desk::new();
    let script =
        "test -e fixed || test {} != 2 || exit 3; test {} -lt 3 || while ! test -e go; do sleep 0.02; done; echo {}";
    let mut running = start(&desk, &format!("$titan map -v -j4 --lease 0 -s '{script}' ::: 1 2 3 4"));
    running.wait_for("task 1 on localhost: done");
    running.wait_for("task 2 on localhost: exit 3");
    running.wait_for("task 4 started");
    running.signal(Signal::INT);
    running.wait().expect(130).assert_interrupted("1 of 4");
    assert_eq!(states(&desk).into_values().collect::<Vec<_>>(), ["COMPLETED", "FAILED", "CANCELLED", "CANCELLED"]);
    desk.write("go", "");
    desk.write("fixed", "");
    start(&desk, "$titan resume").wait().expect(1).says("1 task FAILED on localhost: exit 3");
    assert_eq!(count(&desk, "COMPLETED"), 3);
    // The batch is over, and `titan resume` says so.
    let outcome = start(&desk, "$titan resume").wait().expect(1);
    assert!(
        outcome.stderr.contains(
            "has finished: FAILED, 3 of 4 tasks COMPLETED, 1 FAILED (retry with: titan resume --retry-failed "
        )
    );
    start(&desk, &format!("$titan resume --retry-failed {}", id(&desk))).wait().expect(0);
    assert_eq!(count(&desk, "COMPLETED"), 4);
    let mut lines: Vec<_> = stdout(&desk).lines().map(str::to_owned).collect();
    lines.sort();
    assert_eq!(lines, ["1", "2", "3", "4"]);
    start(&desk, "$titan resume").wait().expect(0);
    desk.wait_until_tidy();
}

#[test]
fn a_picture_is_gone_on_with_and_is_the_same() {
    const PICTURE: &str = "run mandelbrot --size 64x64 --tiles 4x4 --iterations 200 --lease 0";
    let desk = Desk::new();
    desk.run(&format!("{PICTURE} -o whole.png")).expect(0);
    let running = desk.start_faulty("block:7..", &format!("{PICTURE} -v -o out.png -j 2"));
    wait_until(PATIENCE, "seven are done", || count(&desk, "COMPLETED") == 7);
    kill(running);
    let done = count(&desk, "COMPLETED");
    assert_eq!(done, 7);
    let outcome = desk.run("resume -v").expect(0);
    outcome.says_times(16 - done, " started on ");
    outcome.says(&format!("{done} of 16 done"));
    assert!(desk.read("out.png") == desk.read("whole.png"));
    desk.wait_until_tidy();
}

#[test]
fn tiles_that_are_being_computed_when_titan_is_killed_are_computed_once() {
    const PICTURE: &str = "run mandelbrot --size 64x64 --tiles 4x4 --iterations 200";
    let desk = Desk::new();
    desk.run(&format!("{PICTURE} -o whole.png")).expect(0);
    let mut running = desk.start_faulty(&desk.block("7.."), &format!("{PICTURE} -v -o out.png -j 2"));
    running.wait_for("task 7 started");
    running.wait_for("task 8 started");
    wait_until(PATIENCE, "all before them are done", || count(&desk, "COMPLETED") == 7);
    kill(running);
    let mut resumed = Running::start(&mut desk.titan("resume -v"));
    resumed.wait_for_times(2, "is still running on");
    desk.unblock();
    let outcome = resumed.wait().expect(0);
    for task in [7, 8] {
        outcome.says(&format!("task {task} is still running on localhost"));
        outcome.never_says(&format!("task {task} started"));
    }
    outcome.says_times(7, " started on ");
    assert!(desk.read("out.png") == desk.read("whole.png"));
    desk.wait_until_tidy();
}

#[test]
fn a_tile_that_the_disk_has_lost_is_computed_again() {
    let desk = Desk::new();
    let batch = killed_with_tiles(&desk, "512x512");
    // A power cut can leave a file that was renamed and never synced: it is there, and empty.
    let tile = batch.join("spool/0.0");
    assert!(fs::metadata(&tile).unwrap().len() > 0);
    fs::write(&tile, "").unwrap();
    let outcome = desk.run("resume -v").expect(0);
    outcome.says("task 0 started on localhost");
    outcome.never_says("task 1 started on localhost");
    assert!(desk.read("out.png") == desk.read("whole.png"));
    desk.wait_until_tidy();
}

#[test]
fn small_tiles_at_the_end_of_their_file_that_the_disk_has_lost_are_computed_again() {
    let desk = Desk::new();
    let tiles = killed_with_tiles(&desk, "64x64").join("kept/pack-1");
    let there = fs::read(&tiles).unwrap();
    fs::write(&tiles, &there[..there.len() / 2]).unwrap();
    let outcome = desk.run("resume -v").expect(0);
    let computed = outcome.stderr.matches(" started on localhost").count();
    assert!((16 - 7 + 1..16).contains(&computed), "{}", outcome.stderr);
    assert!(desk.read("out.png") == desk.read("whole.png"));
    desk.wait_until_tidy();
}

/// Kills a titan when seven of the 16 tiles of its picture are there. Returns the batch's directory.
fn killed_with_tiles(desk: &Desk, size: &str) -> PathBuf {
    let picture = format!("run mandelbrot --size {size} --tiles 4x4 --iterations 200 --lease 0");
    desk.run(&format!("{picture} -o whole.png")).expect(0);
    let mut running = desk.start_faulty(&desk.block("7.."), &format!("{picture} -v -o out.png -j 2"));
    running.wait_for("task 7 started");
    running.wait_for("task 8 started");
    wait_until(PATIENCE, "all before them are done", || count(desk, "COMPLETED") >= 7);
    kill(running);
    newest(desk)
}

#[test]
fn commands_that_run_when_titan_is_killed_go_on_and_lose_nothing_of_what_they_print() {
    let desk = Desk::new();
    // Task 1 prints before titan dies and after the next titan is there. Task 2 ends while nobody listens. Task 3 waits
    // its turn.
    let script = "echo {} >> begun; echo {} first; until test -e after{}; do sleep 0.02; done; seq {}00000 {}20000; echo {} last";
    let mut running = start(&desk, &format!("$titan map -v -k -j2 -s '{script}' ::: 1 2 3"));
    running.wait_for("task 1 started");
    running.wait_for("task 2 started");
    wait_until(PATIENCE, "both have begun", || begun(&desk).len() == 2);
    kill(running);
    desk.write("after2", "");
    desk.write("after3", "");
    let mut running = start(&desk, "$titan resume -v");
    running.wait_for("task 1 is still running on localhost");
    running.wait_for("task 2 on localhost: done");
    desk.write("after1", "");
    let outcome = running.wait().expect(0);
    // Task 3 waited at the agent, which may have begun it before the second titan was there.
    assert!(outcome.stderr.matches(" started on ").count() <= 1, "{}", outcome.stderr);
    assert_eq!(begun(&desk).into_values().collect::<Vec<_>>(), [1, 1, 1]);
    let told = |task: usize| {
        let numbers = (task * 100_000..=task * 100_000 + 20_000).map(|number| format!("{number}\n"));
        format!("{task} first\n{}{task} last\n", numbers.collect::<String>())
    };
    assert!(stdout(&desk) == (1..=3).map(told).collect::<String>());
    desk.wait_until_tidy();
}

#[test]
fn a_batch_file_is_gone_on_with_as_it_was_whatever_has_become_of_it() {
    let desk = Desk::new();
    let folder = desk.path("").display().to_string();
    let file = format!(
        r#"
[[job]]
name = "one"
array = {{ f = {{ glob = "in/*" }} }}
shell = "echo {{f/}} >> {folder}/begun; test {{f/}} = a || while ! test -e {folder}/go; do sleep 0.02; done; cat {{f}} > {{f/}}.one"
inputs = ["{{f}}"]
outputs = ["{{f/}}.one"]
[[job]]
name = "frame"
kernel = "mandelbrot"
array = {{ n = {{ range = [1, 2] }} }}
params = {{ width = "{{n}}", size = "32x16", iterations = 50, tiles = "2x1" }}
outputs = ["frames/{{n}}.png"]
[[job]]
name = "all"
shell = "cat *.one > all; ls frames | wc -l >> all"
inputs = [{{ job = "one" }}, {{ job = "frame" }}]
outputs = ["all"]
"#
    );
    desk.write("b.toml", &file);
    for name in ["a", "b", "c"] {
        desk.write(&format!("in/{name}"), format!("{name}\n"));
    }
    let running = start(&desk, "$titan batch -j3 b.toml");
    wait_until(PATIENCE, "they run", || begun(&desk).len() == 3);
    wait_until(PATIENCE, "one is done, and the frames", || count(&desk, "COMPLETED") == 5);
    kill(running);
    desk.write("b.toml", "[[job]]\nname = \"other\"\nshell = \"echo other\"\n");
    desk.write("in/d", "d\n");
    desk.write("go", "");
    start(&desk, "$titan resume b").wait().expect(0);
    assert_eq!(desk.text("all").replace(' ', ""), "a\nb\nc\n2\n");
    assert_eq!(begun(&desk)["a"], 1);
    assert_eq!(count(&desk, "COMPLETED"), 8);
    desk.wait_until_tidy();
}

#[test]
fn the_hosts_are_as_the_cluster_file_has_them_now() {
    let desk = Desk::new();
    let file = |mark: &str| format!("[[host]]\nlocal = true\nslots = 1\nenv = {{ MARK = \"{mark}\" }}\n");
    let interrupted = || {
        desk.write("lab.toml", file("old"));
        let script = "test {} = 1 || while ! test -e go; do sleep 0.02; done; echo {} $MARK";
        let mut running = start(&desk, &format!("$titan map -v --cluster lab.toml --lease 0 -s '{script}' ::: 1 2"));
        running.wait_for("task 2 started");
        running.wait_for("task 1 on localhost: done");
        running.signal(Signal::INT);
        running.wait().expect(130);
    };
    interrupted();
    desk.write("lab.toml", "[[host]]\nlocl = true\n");
    desk.run("resume").expect(2).says("lab.toml:2:1").says("locl");
    desk.write("lab.toml", file("new"));
    desk.write("go", "");
    assert_eq!(desk.run("resume").expect(0).text(), "2 new\n");

    fs::remove_file(desk.path("go")).unwrap();
    interrupted();
    fs::remove_file(desk.path("lab.toml")).unwrap();
    desk.write("go", "");
    let outcome = desk.run("resume").expect(0);
    assert_eq!(outcome.says("lab.toml no longer exists: resuming the batch").text(), "2 old\n");
    desk.wait_until_tidy();
}
