//! The fault matrix: titan itself is killed, told to end, or loses its terminal, and its batch is gone on with.

use std::time::Duration;
use titan_random::Random;
use titan_tests::fault_case::{Pace, Recovery, Row, Stage, version};
use titan_tests::program;
use titan_tests::scene::{CLEAN_SPAN, Run, SHORT_LEASE};
use titan_tests::test_env::PATIENCE;
use titan_tests::test_env::terminal::Terminal;
use titan_tests::testbed::{Host, Signal, holds_within, wait_until};

/// Variable with the seed from which the moments of kills are drawn.
const SEED_VARIABLE: &str = "TITAN_MATRIX_SEED";
/// Number of times that titan is killed.
const KILLS: usize = 10;
/// Longest time that a short lease and its end may take.
const AFTER_LEASE: Duration = SHORT_LEASE.saturating_add(CLEAN_SPAN);

titan_tests::matrix_tests! {
    titan_sigkilled_at_ten_random_moments_resumed_each_time: commands, kernels;
    titan_gets_sigterm_resumed: commands, kernels;
    titan_gets_sigint_resumed: commands, kernels;
    titan_gets_sighup_resumed: commands, kernels;
    titans_terminal_closed_resumed: commands, kernels;
    titan_sigkilled_resumed_twice_at_once: commands, kernels;
    titan_sigkilled_resumed_by_another_version: commands;
    titan_sigkilled_resumed_by_a_version_with_other_kernels: kernels;
    titan_sigkilled_resumed_after_the_lease: commands, kernels;
    titan_sigstopped_continued_before_the_lease: commands, kernels;
    titan_sigstopped_continued_after_the_lease: commands, kernels;
}

fn titan_sigkilled_at_ten_random_moments_resumed_each_time() -> Row {
    Row::new(kill_ten_times)
}

fn titan_gets_sigterm_resumed() -> Row {
    Row { recovery: Recovery::NewAttempt, ..Row::new(|stage| end(stage, Signal::TERM, 143)) }
}

fn titan_gets_sigint_resumed() -> Row {
    Row { recovery: Recovery::NewAttempt, ..Row::new(|stage| end(stage, Signal::INT, 130)) }
}

fn titan_gets_sighup_resumed() -> Row {
    Row { recovery: Recovery::NewAttempt, ..Row::new(|stage| end(stage, Signal::HUP, 129)) }
}

fn titans_terminal_closed_resumed() -> Row {
    Row { recovery: Recovery::NewAttempt, ..Row::new(close_terminal) }
}

fn titan_sigkilled_resumed_twice_at_once() -> Row {
    Row::new(resume_twice)
}

fn titan_sigkilled_resumed_by_another_version() -> Row {
    Row::new(resume_with_another_version)
}

fn titan_sigkilled_resumed_by_a_version_with_other_kernels() -> Row {
    Row { recovery: Recovery::NewAttempt, ..Row::new(resume_with_another_version) }
}

fn titan_sigkilled_resumed_after_the_lease() -> Row {
    Row {
        struck: &["alpha", "beta"],
        pace: Pace::Hasty,
        recovery: Recovery::NewAttempt,
        ..Row::new(|stage| {
            stage.kill_titan();
            wait_until_nothing_runs(stage);
            stage.resume();
        })
    }
}

fn titan_sigstopped_continued_before_the_lease() -> Row {
    Row::new(|stage| {
        stage.run().signal(Signal::STOP);
        stage.lasts(Duration::from_secs(5));
        stage.run().signal(Signal::CONT);
        stage.restart_clock();
    })
}

fn titan_sigstopped_continued_after_the_lease() -> Row {
    Row {
        struck: &["alpha", "beta"],
        pace: Pace::Hasty,
        recovery: Recovery::NewAttempt,
        ..Row::new(|stage| {
            stage.run().signal(Signal::STOP);
            wait_until_nothing_runs(stage);
            // Both hosts are struck, so blocked tasks could otherwise fill every slot while a retry is still queued.
            stage.open_gate();
            stage.run().signal(Signal::CONT);
            stage.restart_clock();
        })
    }
}

fn kill_ten_times(stage: &mut Stage) {
    let seed = std::env::var(SEED_VARIABLE).map_or(1, |seed| seed.parse().expect("the seed is a number"));
    println!("{SEED_VARIABLE}={seed}");
    let mut random = Random::new(seed);
    for _ in 0..KILLS {
        // A resumed titan reports at least two hosts and four running tasks, so kills hit every phase of the takeover.
        let count = random.pick(&[1, 2, 3, 4, 5, 6]);
        stage.run().wait_for(&format!("titan reports {count} events"), |events| events.count() >= count);
        stage.kill_titan();
        stage.restart_clock();
        stage.resume();
    }
}

fn end(stage: &mut Stage, signal: Signal, code: i32) {
    stage.run().signal(signal);
    stage.end_titan(code);
    stage.resume();
}

fn close_terminal(stage: &mut Stage) {
    stage.kill_titan();
    let terminal = Terminal::open();
    let mut titan = stage.scene.rig.command("setsid");
    titan.arg("--ctty").arg(program::titan()).args(["resume", &stage.batch()]);
    titan.current_dir(stage.scene.rig.laptop().work_dir());
    stage.go_on_with(Run::start_with_stdin(titan, stage.results(), terminal.stream()));
    stage.wait_until_midway();
    terminal.close();
    stage.end_titan(129);
    stage.resume();
}

fn resume_twice(stage: &mut Stage) {
    stage.kill_titan();
    let id = stage.batch();
    let start = || Run::start(stage.scene.titan(["resume", &id]), stage.results());
    let mut one = start();
    let mut other = start();
    wait_until(PATIENCE, "one is refused", || one.has_ended() || other.has_ended());
    let (refused, goes_on) = if one.has_ended() { (one, other) } else { (other, one) };
    let refused = refused.finish();
    refused.assert_code(2);
    let said = refused.events.text();
    assert!(said.contains(&format!("batch {id} is already being run by titan process ")), "{said}");
    stage.go_on_with(goes_on);
}

fn resume_with_another_version(stage: &mut Stage) {
    stage.kill_titan();
    let mut other = stage.scene.rig.command(version::other_than_this(&stage.scene.rig.laptop().work_dir()));
    other.args(["resume", &stage.batch()]).current_dir(stage.scene.rig.laptop().work_dir());
    stage.go_on_with(Run::start(other, stage.results()));
}

/// Waits until the leases are over and nothing runs on any host.
fn wait_until_nothing_runs(stage: &Stage) {
    let left = || stage.scene.rig.hosts().iter().flat_map(Host::processes).collect::<Vec<_>>();
    assert!(holds_within(AFTER_LEASE, || left().is_empty()), "it still runs {AFTER_LEASE:?} later: {:?}", left());
}
