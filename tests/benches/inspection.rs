//! Measures how long it takes to inspect a large batch, and how much an open live page slows a batch.
//!
//! `cargo bench --workspace --bench inspection` needs Chromium, and Linux with user namespaces.
//!
//! Targets: `titan tasks` lists a million tasks in about a second, and watching slows a batch by less than 2%.

use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, thread};

use titan_tests::browser::{Browser, LoopbackNamespace, Viewport};
use titan_tests::explore_page::spawn_explorer;
use titan_tests::program::titan_path;
use titan_tests::test_env::shell_hosts::wait_for_status;
use titan_tests::test_env::{TestEnv, TestProcess};

const ROUND_COUNT: usize = 5;
/// More tasks than complete while the batch is measured.
const WATCHED_TASK_COUNT: u32 = 2_000_000;
/// The speed of a machine drifts by more than 2%, so one batch alternates between watched and unwatched intervals.
const INTERVAL: Duration = Duration::from_secs(4);
const INTERVAL_PAIR_COUNT: usize = 30;
/// Defines `pause`, which postpones all timers of the page, so that it makes no requests for that long.
const PAUSE_SCRIPT: &str = "{
    const setRealTimeout = setTimeout.bind(window);
    let pausedMs = 0;
    window.pause = ms => { pausedMs += ms; };
    window.setTimeout = (callback, ms) => {
        const pausedBeforeMs = pausedMs;
        return setRealTimeout(() => pausedMs > pausedBeforeMs ? setTimeout(callback, pausedMs - pausedBeforeMs) : callback(), ms);
    };
}";
const VIEWPORT: Viewport = Viewport { width: 1280, height: 800 };
/// The unit of the CPU times in `/proc/PID/stat`.
const TICKS_PER_SECOND: f64 = 100.0;

fn main() {
    let env = TestEnv::new();
    let namespace = LoopbackNamespace::new(&env);
    let mut browser = Browser::launch(namespace.command(&env, Path::new("/bin/sh")), VIEWPORT);
    let serve = || spawn_explorer(namespace.command(&env, titan_path()).args(["report", "--serve", "--no-open"]));

    env.run_titan("run noop -q --tasks 1000000").assert_exit_code(0);
    for args in ["status", "tasks --state failed", "tasks", "tasks --sort duration", "tasks --json", "export"] {
        let run = || measure_seconds(|| drop(env.run_sh(&format!("$titan {args} >/dev/null")).assert_exit_code(0)));
        println!("titan {args}: {}", format_median((0..ROUND_COUNT).map(|_| run()).collect()));
    }
    let (server, url) = serve();
    let load_seconds = measure_seconds(|| {
        browser.navigate(&url);
        browser.wait_for_condition("document.querySelector('#task-list tbody tr') !== null");
    });
    let search_seconds = measure_seconds(|| {
        browser.evaluate(
            "Object.assign(document.getElementById('task-text'), { value: '987654' }).dispatchEvent(new Event('input'))",
        );
        browser.wait_for_condition("document.querySelectorAll('#task-list tbody tr').length === 1");
    });
    println!("live page: loads in {load_seconds:.2} s, searches in {search_seconds:.2} s");
    drop(server);

    env.write("values", (0..WATCHED_TASK_COUNT).map(|value| format!("{value}\n")).collect::<String>());
    // Each task prints one byte.
    let batch = TestProcess::spawn(&mut env.titan_command("map -q printf %.1s :::: values"));
    wait_for_status(&env, "the batch runs", |status| status["state"] == "RUNNING");
    let (server, url) = serve();
    browser.navigate(&url);
    browser.wait_for_condition("document.querySelector('#task-list tbody tr') !== null");
    browser.evaluate(PAUSE_SCRIPT);
    // Returns the tasks per second, and the share of one core that the server and the browser took.
    let mut measure_interval = |is_watched: bool| {
        let read_counters = || [batch.stdout().len() as f64, namespace_cpu_seconds(server.pid())];
        let (before, started_at) = (read_counters(), Instant::now());
        browser.evaluate(&format!("pause({})", if is_watched { 0 } else { INTERVAL.as_millis() }));
        thread::sleep(INTERVAL);
        let after = read_counters();
        [0, 1].map(|index| (after[index] - before[index]) / started_at.elapsed().as_secs_f64())
    };
    let (mut slowdowns, mut cpu_percentages) = (Vec::new(), Vec::new());
    for _ in 0..INTERVAL_PAIR_COUNT {
        let [[watched_rate, cpu_share], [unwatched_rate, _]] = [true, false].map(&mut measure_interval);
        slowdowns.push(100.0 * f64::ln(unwatched_rate / watched_rate));
        cpu_percentages.push(100.0 * cpu_share);
    }
    println!("watching slows a batch by {} percent", format_mean(&slowdowns));
    println!("the server and the browser take {} percent of one core", format_mean(&cpu_percentages));
}

/// Formats the mean and its standard error.
fn format_mean(samples: &[f64]) -> String {
    let count = samples.len() as f64;
    let mean = samples.iter().sum::<f64>() / count;
    let variance = samples.iter().map(|sample| (sample - mean).powi(2)).sum::<f64>() / (count - 1.0);
    format!("{mean:.1} ± {:.1}", (variance / count).sqrt())
}

fn measure_seconds(work: impl FnOnce()) -> f64 {
    let started_at = Instant::now();
    work();
    started_at.elapsed().as_secs_f64()
}

/// Formats the median and the range of times in seconds.
fn format_median(mut samples: Vec<f64>) -> String {
    samples.sort_by(f64::total_cmp);
    let [lowest, median, highest] = [0, samples.len() / 2, samples.len() - 1].map(|rank| samples[rank]);
    format!("{median:.3} s ({lowest:.3}–{highest:.3})")
}

/// Returns the CPU time of the live processes that share a network namespace with `pid`.
fn namespace_cpu_seconds(pid: u32) -> f64 {
    let namespace = fs::read_link(format!("/proc/{pid}/ns/net")).ok();
    let process_ticks = |process_dir: &Path| {
        let stat = fs::read_to_string(process_dir.join("stat")).ok()?;
        // The user and system times are the 12th and 13th fields after the name.
        let times = stat.rsplit_once(") ")?.1.split(' ').skip(11).take(2);
        Some(times.filter_map(|ticks| ticks.parse::<f64>().ok()).sum::<f64>())
    };
    let process_dirs = fs::read_dir("/proc").into_iter().flatten().flatten().map(|entry| entry.path());
    let members = process_dirs.filter(|dir| fs::read_link(dir.join("ns/net")).ok() == namespace);
    members.filter_map(|dir| process_ticks(&dir)).sum::<f64>() / TICKS_PER_SECOND
}
