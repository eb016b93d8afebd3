//! Measures how long it takes to inspect a large batch, and how much CPU time an open live page takes from a batch.

use std::path::Path;
use std::time::Duration;
use std::{fs, io, thread};

use titan_bench::workloads::{ARRAY_TASK_COUNT, COMMANDS, noop_tasks, numbered_lines};
use titan_bench::{MetricSpec, Threshold, measure_seconds};
use titan_tests::browser::{Browser, LoopbackNamespace, Viewport};
use titan_tests::explore_page::spawn_explorer;
use titan_tests::program::titan_path;
use titan_tests::test_env::shell_hosts::wait_for_status;
use titan_tests::test_env::{TestEnv, TestProcess};

use crate::script::Shell;
use crate::suite::{Cost, Suite, TIME};

/// The interval over which one run measures the CPU time of the live page.
const WATCH_INTERVAL: Duration = Duration::from_secs(5);
const VIEWPORT: Viewport = Viewport { width: 1280, height: 800 };
/// The unit of the CPU times in `/proc/PID/stat`.
const TICKS_PER_SECOND: f64 = 100.0;

pub(crate) fn measure(suite: &mut Suite<'_>) -> io::Result<()> {
    let env = TestEnv::new();
    let namespace = LoopbackNamespace::new(&env);
    let mut browser = Browser::launch(namespace.command(&env, Path::new("/bin/sh")), VIEWPORT);
    let mut open_live_page = || {
        let (server, url) =
            spawn_explorer(namespace.command(&env, titan_path()).args(["report", "--serve", "--no-open"]));
        browser.navigate(&url);
        browser.wait_for_condition("document.querySelector('#task-list tbody tr') !== null");
        server
    };

    env.run_script(&format!("titan {}", noop_tasks(suite.scaled(ARRAY_TASK_COUNT))))?;
    let mut compare_with_status = |name: &str, measure: &mut dyn FnMut() -> io::Result<Cost>| {
        let runs = suite.repeat(|| Ok((measure()?, env.run_script("titan status")?)));
        runs.map(|runs| suite.add_costs(name, "`titan status`", &[TIME], &runs))
    };
    for script in ["titan tasks --state failed", "titan tasks", "titan tasks --json"] {
        compare_with_status(&format!("`{script}`"), &mut || env.run_script(script))?;
    }
    compare_with_status("Starting and loading the live page", &mut || {
        Ok(Cost { seconds: measure_seconds(&mut open_live_page).0, ..Cost::default() })
    })?;

    // These are more tasks than complete while the page is watched.
    env.write("numbers", numbered_lines(ARRAY_TASK_COUNT));
    let _batch = TestProcess::spawn(&mut env.titan_command(&format!("{COMMANDS} :::: numbers")));
    wait_for_status(&env, "the batch runs", |status| status["state"] == "RUNNING");
    let server = open_live_page();
    // The browser is still busy just after loading.
    thread::sleep(WATCH_INTERVAL);
    let available_seconds = WATCH_INTERVAL.as_secs_f64() * thread::available_parallelism()?.get() as f64;
    let samples = suite.repeat(|| {
        let start_seconds = namespace_cpu_seconds(server.pid());
        thread::sleep(WATCH_INTERVAL);
        Ok((namespace_cpu_seconds(server.pid()) - start_seconds, available_seconds))
    })?;
    suite.add(MetricSpec::new("CPU time of an open live page", "s", "all cores", Threshold::Informational), &samples);
    Ok(())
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
