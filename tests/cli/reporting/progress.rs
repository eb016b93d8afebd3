//! Tests progress output: terse messages for scripts, progress bars on a terminal, and JSON events for programs.

use std::process::Child;
use std::time::{Duration, Instant};

use serde_json::Value;
use titan_tests::test_env::contract::JsonContract;
use titan_tests::test_env::terminal::PseudoTerminal;
use titan_tests::test_env::{ProcessOutput, TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::wait_until;

/// Arguments that render four tiles, as tasks 0 to 3.
const SMALL_RENDER: &str = "run mandelbrot --size 64x64 --tiles 2x2";
/// A word that appears only in the last line of the summary, which lists the duration of each phase.
const LAST_SUMMARY_LINE_MARKER: &str = "encoding";

#[test]
fn default_output_lists_hosts_then_summary() {
    let env = TestEnv::new();
    let output = env.run_titan(&format!("{SMALL_RENDER} -o out.png")).assert_exit_code(0);
    let lines: Vec<&str> = output.stderr.lines().collect();
    assert_eq!(lines[0], "titan: hosts: localhost (no cluster file, no --hosts)");
    assert!(lines[1].starts_with("out.png: 4 tasks in "), "{}", output.stderr);
    assert!(lines[1].contains("pixels/s") && lines[1].contains("iterations/s"), "{}", output.stderr);
    assert!(!lines[1].contains("  "), "double space in: {}", lines[1]);
    assert!(lines[2].starts_with("  localhost "), "{}", output.stderr);
    assert!(lines[3].starts_with("  startup ") && lines[3].contains("encoding"), "{}", output.stderr);
    assert_eq!((lines.len(), output.stdout_text().as_str()), (4, ""), "{}", output.stderr);
    output.assert_stderr_excludes("\x1b").assert_stderr_excludes("\r");
    let output = env.run_titan(&format!("{SMALL_RENDER} --local 2")).assert_exit_code(0);
    assert!(output.stderr.starts_with("titan: hosts: 2 local agents\n"), "{}", output.stderr);
}

#[test]
fn pixel_rate_without_si_prefix_has_no_double_space() {
    let env = TestEnv::new();
    // Four pixels at 100 ms per tile give a rate that is too low for a prefix such as "k" or "M".
    let output =
        env.run_titan_with_faults("slow:100", "run mandelbrot --size 2x2 --tiles 1x2 -j 1").assert_exit_code(0);
    let line = output.stderr.lines().nth(1).unwrap_or_default();
    assert!(line.contains(" pixels/s") && !line.contains("  "), "{line}");
}

#[test]
fn quiet_prints_only_failures() {
    let env = TestEnv::new();
    let output = env.run_titan(&format!("{SMALL_RENDER} -q")).assert_exit_code(0);
    assert_eq!((output.stderr.as_str(), output.stdout_text().as_str()), ("", ""));
    let output = env.run_titan_with_faults("panic:1", &format!("{SMALL_RENDER} -q --retries 0")).assert_exit_code(1);
    assert_eq!(
        output.stderr,
        "titan: task 2 on localhost: the kernel panicked: told to panic at task 1 (attempt 1 of 1)\n"
    );
}

#[test]
fn verbose_reports_each_task_start_and_completion() {
    let env = TestEnv::new();
    let output = env.run_titan(&format!("{SMALL_RENDER} -v")).assert_exit_code(0);
    for task in 1..=4 {
        for message in
            [format!("titan: task {task} started on localhost"), format!("titan: task {task} on localhost: done")]
        {
            assert_eq!(output.stderr.matches(&message).count(), 1, "{message} in: {}", output.stderr);
        }
    }
    output.assert_stderr_contains("titan: localhost: connected in ");
    env.run_titan(&format!("{SMALL_RENDER} -vv")).assert_exit_code(0);
}

#[test]
fn only_first_ten_failures_are_reported_individually() {
    let env = TestEnv::new();
    let faults: Vec<String> = (0..16).map(|task| format!("panic:{task}")).collect();
    let args = "run mandelbrot --size 64x64 --tiles 4x4 --retries 0";
    let output = env.run_titan_with_faults(&faults.join(","), args).assert_exit_code(1);
    output.assert_stderr_count(10, "titan: task ");
    output.assert_stderr_contains("FAILED");
}

/// Parses each line of stderr as a JSON event, and validates it against the documented schema.
fn parse_events(output: &ProcessOutput) -> Vec<Value> {
    let schema = JsonContract::load();
    let parse_event = |line| serde_json::from_str(line).unwrap_or_else(|_| panic!("invalid event: {line}"));
    output.stderr.lines().map(parse_event).inspect(|event| schema.assert_conforms(event)).collect()
}

/// Returns the sequence of states that `events` report for `task`.
fn task_states(events: &[Value], task: u32) -> Vec<&str> {
    let task_events = events.iter().filter(|event| event["type"] == "task" && event["task"] == task);
    task_events.map(|event| event["state"].as_str().unwrap()).collect()
}

#[test]
fn progress_json_prints_only_events() {
    let output = TestEnv::new()
        .run_titan_with_faults("panic:2", &format!("{SMALL_RENDER} --progress json --retries 1"))
        .assert_exit_code(1);
    let events = parse_events(&output);
    assert_eq!(task_states(&events, 0), ["RUNNING", "COMPLETED"]);
    // Each failed attempt is reported as PENDING. FAILED follows after the last one.
    let expected_states = ["RUNNING", "PENDING", "RUNNING", "PENDING", "FAILED"];
    assert_eq!(task_states(&events, 2), expected_states, "the task should fail after two failed attempts");
    let host_event = events.iter().find(|event| event["type"] == "host").unwrap();
    assert_eq!(host_event["state"], "healthy");
}

#[test]
fn progress_json_reports_cancellation_only_for_started_tasks() {
    let env = TestEnv::new();
    // Events identify tasks by their zero-based index. Task 0 runs until it is cancelled. Task 1 fails once it is
    // unblocked, which halts the batch. Task 2 never gets a slot.
    env.write("go.sh", format!("case $1 in 1) exec sleep 600;; 2) {}; exit 1;; esac", env.blocking_script()));
    let mut process = TestProcess::spawn(
        &mut env.titan_command("map -j2 -q --progress json --halt now,fail=1 -- sh go.sh ::: 1 2 3"),
    );
    process.wait_for_stderr_count(2, "RUNNING");
    env.unblock_tasks();
    let output = process.wait().assert_exit_code(1);
    let events = parse_events(&output);
    assert_eq!(task_states(&events, 0), ["RUNNING", "CANCELLED"]);
    assert_eq!(task_states(&events, 1), ["RUNNING", "PENDING", "FAILED"]);
    assert!(task_states(&events, 2).is_empty(), "{events:?}");
}

#[test]
fn progress_none_and_plain_still_print_hosts_and_summary() {
    let env = TestEnv::new();
    let output = env.run_titan(&format!("{SMALL_RENDER} --progress none")).assert_exit_code(0);
    // The four lines are the host list and the three lines of the summary.
    assert_eq!(output.stderr.lines().count(), 4, "{}", output.stderr);
    let output = env.run_titan(&format!("{SMALL_RENDER} --progress plain")).assert_exit_code(0);
    assert_eq!(output.stderr.lines().count(), 4, "no progress line is expected in the first 10 s: {}", output.stderr);
}

#[test]
fn json_option_prints_only_json_to_stdout() {
    let env = TestEnv::new();
    let output = env.run_titan(&format!("{SMALL_RENDER} --json -v")).assert_exit_code(0);
    assert_eq!(output.single_json_object()["type"], "summary");
    let output = env.run_titan(&format!("{SMALL_RENDER} --json -q")).assert_exit_code(0);
    assert_eq!((output.stderr.as_str(), output.json_lines().len()), ("", 1));
    // A dry run has no summary. It may reject `--json` or print JSON, but it must not print plain text to stdout.
    let output = env.run_titan(&format!("{SMALL_RENDER} --json --dry-run"));
    assert!(
        output.exit_code == 2 || output.stdout_text().lines().all(|line| line.starts_with('{')),
        "{}",
        output.stdout_text()
    );
}

#[test]
fn dry_run_lists_tiles_without_side_effects() {
    let env = TestEnv::new();
    // The host is unreachable, but a dry run does not connect to it.
    let args = "run mandelbrot --size 50x40 --tiles 3x2 --dry-run --hosts 2/nobody.invalid,:";
    let output = env.run_titan(args).assert_exit_code(0);
    let stdout = output.stdout_text();
    let lines: Vec<&str> = stdout.lines().collect();
    assert_eq!(lines.len(), 6, "expected one line per tile: {stdout}");
    let mut pixel_count = 0;
    for (index, line) in lines.iter().enumerate() {
        // A line has the form `INDEX<tab>tile row ROW column COLUMN<tab>WIDTHxHEIGHT at LEFT,TOP`.
        let numbers: Vec<u32> = line
            .split(|c: char| !c.is_ascii_digit())
            .filter(|digits| !digits.is_empty())
            .map(|digits| digits.parse().unwrap())
            .collect();
        assert_eq!(numbers[0] as usize, index, "{line}");
        let width = numbers[3];
        let height = numbers[4];
        let left = numbers[5];
        let top = numbers[6];
        assert!(left + width <= 50 && top + height <= 40, "{line}");
        pixel_count += width * height;
    }
    assert_eq!(pixel_count, 50 * 40);
    for message in ["nobody.invalid: 2 slots", "localhost", "6 tasks"] {
        assert!(output.stderr.contains(message), "no '{message}' in: {}", output.stderr);
    }
    assert!(env.home_files().is_empty() && env.work_files().is_empty());
    // A dry run is also accepted if the image would go to stdout.
    env.run_titan("run mandelbrot --dry-run -o -").assert_exit_code(0);
}

/// Spawns titan on `terminal`, with `faults` injected into its agents.
fn spawn_on_terminal(terminal: &PseudoTerminal, env: &TestEnv, faults: &str, args: &str) -> Child {
    let mut command = env.titan_command(args);
    command.env(titan_faults::VARIABLE, faults);
    terminal.attach(&mut command).spawn().expect("failed to spawn titan")
}

/// Waits for titan to exit and asserts that it succeeded. On failure, shows the screen of `terminal`.
#[track_caller]
fn wait_for_success(mut child: Child, terminal: &PseudoTerminal) {
    let mut status = None;
    wait_until(WAIT_TIMEOUT, "titan exits", || {
        status = child.try_wait().unwrap();
        status.is_some()
    });
    assert!(status.is_some_and(|status| status.success()), "{}", terminal.screen_text());
}

#[test]
fn progress_bars_appear_on_terminal_and_clear_on_exit() {
    let env = TestEnv::new();
    let terminal = PseudoTerminal::open();
    let child =
        spawn_on_terminal(&terminal, &env, &env.blocking_fault("0.."), &format!("{SMALL_RENDER} -j 2 -o out.png"));
    wait_until(WAIT_TIMEOUT, "the bars appear", || {
        let screen = terminal.screen_text();
        ["2 running", "0/4", "localhost"].iter().all(|text| screen.contains(text))
    });
    env.unblock_tasks();
    wait_for_success(child, &terminal);
    wait_until(WAIT_TIMEOUT, "the summary appears", || terminal.screen_text().contains(LAST_SUMMARY_LINE_MARKER));
    let screen = terminal.screen_text();
    let lines: Vec<&str> = screen.lines().collect();
    assert_eq!(lines.len(), 4, "expected only the host list and the summary: {screen}");
    assert!(
        !screen.contains("running") && !screen.contains('━') && !screen.contains('─'),
        "a progress bar was not cleared: {screen}"
    );
}

#[test]
fn color_terminal_shows_image_preview_that_remains_after_exit() {
    let env = TestEnv::new();
    let terminal = PseudoTerminal::open();
    let mut command = env.titan_command(&format!("{SMALL_RENDER} -j 2 -o out.png"));
    command.env(titan_faults::VARIABLE, env.blocking_fault("2..")).env("COLORTERM", "truecolor");
    let child = terminal.attach(&mut command).spawn().expect("failed to spawn titan");
    // The preview is drawn with half blocks (▀), and the progress bars with horizontal lines (━).
    wait_until(WAIT_TIMEOUT, "the image preview appears", || terminal.screen_text().contains('▀'));
    env.unblock_tasks();
    wait_for_success(child, &terminal);
    wait_until(WAIT_TIMEOUT, "the summary appears", || terminal.screen_text().contains(LAST_SUMMARY_LINE_MARKER));
    let screen = terminal.screen_text();
    assert!(screen.contains('▀') && !screen.contains("running") && !screen.contains('━'), "{screen}");
}

#[test]
fn progress_bars_clear_before_json_is_printed() {
    let env = TestEnv::new();
    let terminal = PseudoTerminal::open();
    let child = spawn_on_terminal(
        &terminal,
        &env,
        &env.blocking_fault("0.."),
        &format!("{SMALL_RENDER} -j 2 --json -q --progress bar"),
    );
    wait_until(WAIT_TIMEOUT, "the bars appear", || terminal.screen_text().contains("2 running"));
    env.unblock_tasks();
    wait_for_success(child, &terminal);
    wait_until(WAIT_TIMEOUT, "the summary appears", || terminal.screen_text().ends_with('}'));
    // The terminal wraps the long JSON line, so join the rows of the screen.
    let json_text = terminal.screen_text().replace('\n', "");
    assert!(serde_json::from_str::<Value>(&json_text).is_ok(), "the screen should contain only JSON: {json_text}");
    let raw_output = terminal.raw_output();
    let (_, after_json_start) = raw_output.split_once('{').unwrap();
    assert!(
        !after_json_start.contains(" running"),
        "a progress bar was drawn after the JSON started: {after_json_start:?}"
    );
}

#[test]
fn progress_bars_do_not_overwrite_messages() {
    let env = TestEnv::new();
    let terminal = PseudoTerminal::open();
    let child = spawn_on_terminal(&terminal, &env, &env.blocking_fault("0.."), &format!("{SMALL_RENDER} -j 1 -v"));
    wait_until(WAIT_TIMEOUT, "the bars appear", || terminal.screen_text().contains("1 running"));
    env.unblock_tasks();
    wait_for_success(child, &terminal);
    wait_until(WAIT_TIMEOUT, "the summary appears", || terminal.screen_text().contains(LAST_SUMMARY_LINE_MARKER));
    let screen = terminal.screen_text();
    for task in 1..=4 {
        assert_eq!(screen.matches(&format!("task {task} on localhost: done")).count(), 1, "{screen}");
    }
    assert!(!screen.contains("running"), "{screen}");
}

#[test]
fn progress_bars_are_hidden_for_first_half_second() {
    let env = TestEnv::new();
    let terminal = PseudoTerminal::open();
    let start = Instant::now();
    let child = spawn_on_terminal(&terminal, &env, &env.blocking_fault("0.."), SMALL_RENDER);
    wait_until(WAIT_TIMEOUT, "the bars appear", || terminal.raw_output().contains("running"));
    assert!(start.elapsed() >= Duration::from_millis(500), "{:?}", start.elapsed());
    env.unblock_tasks();
    wait_for_success(child, &terminal);
}

#[test]
fn progress_bars_can_be_disabled_on_terminal() {
    for option in ["-q", "--progress none", "--progress plain"] {
        let env = TestEnv::new();
        let terminal = PseudoTerminal::open();
        // Two rounds of 350 ms tasks take longer than the half second after which the bars would appear.
        wait_for_success(
            spawn_on_terminal(&terminal, &env, "slow:350", &format!("{SMALL_RENDER} -j 2 {option}")),
            &terminal,
        );
        assert!(!terminal.raw_output().contains("running"), "{option}: {:?}", terminal.raw_output());
    }
}
