//! The table of exit codes: each code that can come about on one machine, and the message that goes with it.

use titan_tests::test_env::picture::{Counts, MISSING, read_png};
use titan_tests::test_env::{Desk, Outcome, Running};
use titan_tests::testbed::wait_until;

const SMALL: &str = "run mandelbrot --size 64x64 --tiles 4x4";

#[test]
fn zero_is_when_every_tile_is_there() {
    let desk = Desk::new();
    desk.run(SMALL).expect(0);
    desk.run("--version").expect(0);
    desk.run("--help").expect(0);
    desk.run("").expect(0);
    desk.run("hosts --local").expect(0);
    desk.wait_until_tidy();
}

#[test]
fn one_is_when_a_tile_failed_and_the_picture_shows_which() {
    let desk = Desk::new();
    let words = format!("{SMALL} --palette titan -o out.png --counts out.npy --tiles-dir tiles");
    desk.run(&words).expect(0);
    let whole = read_png(&desk.path("out.png"));
    let counts = Counts::read(&desk.path("out.npy"));
    std::fs::remove_dir_all(desk.path("tiles")).unwrap();

    let outcome = desk.run_faulty("panic:3", &format!("{words} --retries 0")).expect(1);
    outcome.says("titan: task 3 on localhost: ");
    outcome.says("told to panic at task 3 (attempt 1 of 1)");
    outcome.says("1 task FAILED on localhost: ");
    let broken = read_png(&desk.path("out.png"));
    let broken_counts = Counts::read(&desk.path("out.npy"));
    let mut missing = 0;
    let mut colours = std::collections::BTreeSet::new();
    for (x, y, pixel) in broken.enumerate_pixels() {
        if (48..64).contains(&x) && y < 16 {
            assert_eq!(broken_counts.at(x, y), MISSING);
            colours.insert(pixel.0);
            missing += usize::from(pixel != whole.get_pixel(x, y));
        } else {
            assert_eq!((pixel, broken_counts.at(x, y)), (whole.get_pixel(x, y), counts.at(x, y)), "{x},{y}");
        }
    }
    assert!(missing >= 200 && colours.len() >= 2, "the missing tile is marked: {missing} {colours:?}");
    assert_eq!(std::fs::read_dir(desk.path("tiles")).unwrap().count(), 15);
    assert!(!desk.path("tiles/tile-0-3.png").exists());
    desk.wait_until_tidy();
}

#[test]
fn a_task_that_fails_is_tried_twice_more_on_its_own() {
    let desk = Desk::new();
    let outcome = desk.run_faulty("panic:5", &format!("{SMALL} -v")).expect(1);
    outcome.says_times(3, "task 5 started on");
    outcome.says("(attempt 3 of 3)");
    desk.run_faulty("panic:5", &format!("{SMALL} -v --retries 1")).expect(1).says_times(2, "task 5 started on");
}

#[test]
fn a_task_that_takes_its_agent_down_five_times_has_failed_and_the_others_have_not() {
    let desk = Desk::new();
    let outcome = desk.run_faulty("abort:3", &format!("{SMALL} --json --retries 0")).expect(1);
    let summary = outcome.one_object();
    assert_eq!(summary["tasks"]["completed"], 15, "{summary}");
    assert_eq!(summary["tasks"]["failed"], 1, "{summary}");
    assert_eq!(summary["failures"][0]["tasks"], serde_json::json!([3]), "{summary}");
    outcome.says_times(5, "restarting the agent");
    // The time that the failed tries took doesn't count as encoding.
    let phases = &summary["phases"];
    let encoding = phases["encoding"].as_f64().unwrap();
    assert!(encoding < summary["seconds"].as_f64().unwrap() / 2.0, "{phases}");
    desk.wait_until_tidy();
}

#[test]
fn three_is_when_no_worker_can_be_used_or_too_few() {
    let desk = Desk::new();
    desk.write("none.toml", "[[host]]\ncommand = [\"false\"]\n");
    desk.run(&format!("{SMALL} --cluster none.toml")).expect(3).says("error: no usable workers");
    assert!(!desk.path("mandelbrot.png").exists());
    let two = "[scheduler]\nmin_workers = 2\n[[host]]\nlocal = true\n[[host]]\ncommand = [\"false\"]\n";
    desk.write("two.toml", two);
    desk.run(&format!("{SMALL} --cluster two.toml")).expect(3).says("min_workers = 2");
    assert!(!desk.path("mandelbrot.png").exists());
    desk.wait_until_tidy();
}

#[test]
fn four_is_when_there_is_no_state_directory() {
    let desk = Desk::new();
    let nowhere = "/proc/nowhere";
    Running::start(desk.titan(SMALL).env("HOME", nowhere)).wait().expect(4).says(nowhere).says("XDG_STATE_HOME");
    Running::start(desk.titan(SMALL).env("XDG_STATE_HOME", nowhere)).wait().expect(4).says(nowhere);
    assert!(desk.work_files().is_empty());
}

/// Runs a shell script with a file system of 1 MiB at `small`, and titan as `$titan`.
fn with_small_disk(desk: &Desk, script: &str) -> Option<Outcome> {
    desk.sh_with_small_disk("small", 1 << 20, script)
}

#[test]
fn four_is_when_the_disk_is_too_small_from_the_start() {
    let desk = Desk::new();
    let script = "XDG_STATE_HOME=$PWD/small $titan run mandelbrot --size 2000x2000 -v";
    let Some(outcome) = with_small_disk(&desk, script) else { return };
    let outcome = outcome.expect(4);
    outcome.says("free").says("XDG_STATE_HOME");
    assert!(!outcome.stderr.contains("titan: hosts"), "it had begun: {}", outcome.stderr);
    let script = "$titan run mandelbrot --size 2000x2000 -v -o small/out.png; code=$?; ls -A small; exit $code";
    let outcome = with_small_disk(&desk, script).unwrap().expect(4);
    outcome.says("not enough disk space in ").says("small: ").never_says("titan: hosts");
    assert_eq!(outcome.text(), "", "nothing is left there");
    desk.wait_until_tidy();
}

#[test]
fn four_is_when_the_disk_fills_up_on_the_way() {
    let desk = Desk::new();
    let fill = "until grep -q 'started on' log; do sleep 0.02; done; head -c 2m /dev/zero >small/fill 2>/dev/null";
    let end = "wait $!; code=$?; cat log; find small -name '.*' -o -name '*.png' | grep -v lock; exit $code";
    let run = "TITAN_TEST_FAULTS=block:0..:$PWD/go $titan run mandelbrot --size 400x400 --tiles 1x4 -v --palette titan";
    for (state, output) in [("$HOME/state", "small/out.png"), ("$PWD/small", "out.png")] {
        let script = format!("rm -f log go; XDG_STATE_HOME={state} {run} -o {output} 2>log &\n{fill}; touch go; {end}");
        let Some(outcome) = with_small_disk(&desk, &script) else { return };
        let outcome = outcome.expect(4);
        let said = outcome.text();
        assert!(said.contains("error: cannot write") && said.contains("No space left"), "{said}");
        assert!(!said.contains(".png\n") && !said.contains(".tmp\n"), "left behind: {said}");
        assert!(!desk.path("out.png").exists());
    }
    desk.wait_until_tidy();
}

#[test]
fn four_is_when_the_output_goes_away_on_the_way() {
    let desk = Desk::new();
    std::fs::create_dir(desk.path("there")).unwrap();
    let words = format!("{SMALL} -v -o there/out.png");
    let running = desk.start_faulty(&desk.block("0.."), &words);
    std::fs::remove_dir_all(desk.path("there")).unwrap();
    desk.unblock();
    let outcome = running.wait().expect(4);
    outcome.says("there/out.png");
    assert!(!outcome.stderr.contains("space"), "the remedy is for another ill: {}", outcome.stderr);
    let full = || std::fs::OpenOptions::new().write(true).open("/dev/full").unwrap();
    for words in [format!("{SMALL} -o -"), format!("{SMALL} --json"), "hosts --local".into(), "man".into()] {
        let outcome = Running::start_with_stdout(&mut desk.titan(&words), full()).wait().expect(4);
        assert!(outcome.stderr.contains("error: "), "{words}: {}", outcome.stderr);
    }
    desk.wait_until_tidy();
}

#[test]
fn silently_a_hundred_and_forty_one_is_when_the_reader_left() {
    let desk = Desk::new();
    for words in ["run mandelbrot -q -o - --size 2048x2048", "man", "completions bash", "hosts --local --json"] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let outcome = Running::start_with_stdout(&mut desk.titan(words), writer).wait().expect(141);
        assert_eq!(outcome.stderr, "", "{words}");
    }
    let head = "$titan run mandelbrot -q -o - --size 2048x2048 | head -c 10; echo ${PIPESTATUS[0]}";
    let mut command = desk.command("bash");
    let outcome = Running::start(command.args(["-c", head])).wait();
    assert!(outcome.stdout.starts_with(b"\x89PNG\r\n\x1a\n") && outcome.text().ends_with("141\n"), "{outcome:?}");
    assert_eq!(outcome.stderr, "");
    desk.wait_until_tidy();
}

#[test]
fn a_stderr_that_nobody_reads_is_no_reason_to_end() {
    let desk = Desk::new();
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut child = desk.titan(SMALL).stderr(writer).stdout(std::process::Stdio::null()).spawn().unwrap();
    wait_until(titan_tests::test_env::PATIENCE, "titan ends", || matches!(child.try_wait(), Ok(Some(_))));
    assert_eq!(child.wait().unwrap().code(), Some(0));
    assert_eq!(read_png(&desk.path("mandelbrot.png")).dimensions(), (64, 64));
}
