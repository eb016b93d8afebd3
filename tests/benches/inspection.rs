//! Measures how long it takes to inspect a large batch, and how much an open live page slows a batch.
//!
//! `cargo bench --workspace --bench inspection` needs Chromium, and Linux with user namespaces.
//!
//! Targets: `titan tasks` lists a million tasks in about a second, and watching slows a batch by less than 2%.

use std::fs;
use std::path::Path;
use std::time::Instant;

use titan_tests::browser::{Browser, LoopbackNamespace, Viewport};
use titan_tests::explore_page::spawn_explorer;
use titan_tests::program::titan_path;
use titan_tests::test_env::shell_hosts::wait_for_status;
use titan_tests::test_env::{TestEnv, TestProcess};

const ROUND_COUNT: usize = 5;
const WATCHED_TASK_COUNT: u32 = 25_000;
const VIEWPORT: Viewport = Viewport { width: 1280, height: 800 };
/// The unit of the CPU times in `/proc/PID/stat`.
const TICKS_PER_SECOND: f64 = 100.0;

fn main() {
    let env = TestEnv::new();
    let namespace = LoopbackNamespace::new(&env);
    let mut browser = Browser::launch(namespace.command(&env, Path::new("/bin/sh")), VIEWPORT);
    let serve = || spawn_explorer(namespace.command(&env, titan_path()).args(["report", "--serve", "--no-open"]));

    env.run_titan("run noop -q --tasks 1000000").assert_exit_code(0);
    for args in ["status", "tasks --state failed", "tasks", "tasks --sort duration", "tasks --json"] {
        let run = || measure_seconds(|| drop(env.run_sh(&format!("$titan {args} >/dev/null")).assert_exit_code(0)));
        println!("titan {args}: {}", summarize((0..ROUND_COUNT).map(|_| run()).collect(), "s"));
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
    let mut cpu_percentages = Vec::new();
    let mut run_batch = |is_watched: bool| {
        browser.navigate("about:blank");
        let started_at = Instant::now();
        let batch = TestProcess::spawn(&mut env.titan_command("map -q true :::: values"));
        wait_for_status(&env, "the batch runs", |status| status["state"] == "RUNNING");
        let watcher = is_watched.then(|| {
            let (server, url) = serve();
            browser.navigate(&url);
            browser.wait_for_condition("document.querySelector('#task-list tbody tr') !== null");
            (namespace_cpu_seconds(server.pid()), Instant::now(), server)
        });
        batch.wait().assert_exit_code(0);
        if let Some((cpu_seconds_at_load, loaded_at, server)) = watcher {
            let cpu_seconds = namespace_cpu_seconds(server.pid()) - cpu_seconds_at_load;
            cpu_percentages.push(100.0 * cpu_seconds / loaded_at.elapsed().as_secs_f64());
        }
        started_at.elapsed().as_secs_f64()
    };
    let ratios = (0..ROUND_COUNT).map(|_| run_batch(true) / run_batch(false)).collect();
    println!("duration of a watched batch: {}", summarize(ratios, "times that of an unwatched one"));
    println!("server and browser, once the page has loaded: {}", summarize(cpu_percentages, "percent of one core"));
}

fn measure_seconds(work: impl FnOnce()) -> f64 {
    let started_at = Instant::now();
    work();
    started_at.elapsed().as_secs_f64()
}

/// Formats the median and the range.
fn summarize(mut samples: Vec<f64>, unit: &str) -> String {
    samples.sort_by(f64::total_cmp);
    let [lowest, median, highest] = [0, samples.len() / 2, samples.len() - 1].map(|rank| samples[rank]);
    format!("{median:.3} {unit} ({lowest:.3}–{highest:.3})")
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
