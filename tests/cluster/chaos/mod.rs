//! The chaos test, which runs titan over real SSH under random schedules. A *schedule* is a sequence of user actions
//! and faults that is generated from a seed, and a *run* executes one schedule.
//!
//! `TITAN_CHAOS_SEEDS=FROM..TO` selects the seeds, and `TITAN_CHAOS_JOBS` sets the number of parallel runs. A seed
//! determines the schedule but not the timing of the processes, so a failure may take several runs to reproduce.
//!
//! - [`schedule`]: generates a schedule from a seed.
//! - [`runner`]: executes a schedule.
//! - [`faults`]: injects and heals faults.
//! - [`user`]: runs titan commands as a user would.
//! - [`tasks`]: the task script, and the files through which the test controls and observes the tasks.
//! - [`data`]: the inputs and outputs of the tasks.
//! - [`oracle`]: checks a finished run against Titan's guarantees.
//! - [`agent_cache`]: avoids uploading the agent executable in every run.

mod agent_cache;
mod data;
mod faults;
mod oracle;
mod runner;
mod schedule;
mod tasks;
mod user;

use std::ops::Range;
use std::sync::Mutex;
use std::time::Instant;
use std::{env, thread};

use titan_tests::testbed::should_skip;

use agent_cache::AgentCache;
use schedule::ChaosSchedule;

const DEFAULT_SEEDS: Range<u64> = 0..2;
const DEFAULT_PARALLEL_RUNS: usize = 4;
/// Maximum number of failures that are reported in full.
const MAX_FAILURE_REPORTS: usize = 5;

fn seeds_from_env() -> Range<u64> {
    let Ok(value) = env::var("TITAN_CHAOS_SEEDS") else { return DEFAULT_SEEDS };
    let range = value.split_once("..").and_then(|(start, end)| Some(start.parse().ok()?..end.parse().ok()?));
    range.filter(|range| !range.is_empty()).expect("TITAN_CHAOS_SEEDS must be FROM..TO, such as 0..100")
}

fn parallel_runs_from_env() -> usize {
    let Ok(value) = env::var("TITAN_CHAOS_JOBS") else { return DEFAULT_PARALLEL_RUNS };
    value.parse().ok().filter(|count| *count > 0).expect("TITAN_CHAOS_JOBS must be a positive number")
}

#[test]
fn random_schedules_preserve_guarantees() {
    if should_skip() {
        return;
    }
    let seeds = Mutex::new(seeds_from_env());
    let agent_cache = AgentCache::new();
    let failures = Mutex::new(Vec::new());
    let next_seed = || seeds.lock().unwrap().next();
    thread::scope(|scope| {
        for _ in 0..parallel_runs_from_env() {
            scope.spawn(|| {
                while let Some(seed) = next_seed() {
                    let started = Instant::now();
                    let schedule = ChaosSchedule::generate(seed);
                    let result = runner::run_schedule(&schedule, &agent_cache);
                    let status = if result.is_ok() { "passed" } else { "FAILED" };
                    let ChaosSchedule { input_mode, output_file_mode, .. } = schedule;
                    println!(
                        "chaos seed {seed} ({input_mode:?}, files: {output_file_mode:?}): {status} in {:.1?}",
                        started.elapsed()
                    );
                    failures.lock().unwrap().extend(result.err().map(|report| (seed, report)));
                }
            });
        }
    });
    let failures = failures.into_inner().unwrap();
    for (seed, report) in failures.iter().take(MAX_FAILURE_REPORTS) {
        println!("=== chaos seed {seed} (repeat with TITAN_CHAOS_SEEDS={seed}..{})\n{report}", seed + 1);
    }
    let failed_seeds: Vec<u64> = failures.iter().map(|(seed, _)| *seed).collect();
    assert!(failed_seeds.is_empty(), "these seeds failed: {failed_seeds:?}");
}
