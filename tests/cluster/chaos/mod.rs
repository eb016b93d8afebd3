//! The chaos test: the real program over sshd, under seeded schedules of user actions and faults.
//!
//! `TITAN_CHAOS_SEEDS=FROM..TO` selects the seeds, and `TITAN_CHAOS_JOBS` the number of parallel runs. A seed fixes the
//! schedule but not the timing of the processes, so a failure may need several runs to show again.
//!
//! # Layout
//! - [`schedule`]: what a seed stands for. [`runner`]: carries a schedule out. [`faults`]: injects and heals faults.
//! - [`user`]: the titan commands of a run. [`tasks`]: the script of the tasks, and the files that it shares with the test.
//! - [`data`]: the chunks, input files and outputs of the tasks.
//! - [`oracle`]: judges a run. [`agent_cache`]: saves each run the upload of the agent.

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

use titan_tests::testbed::skipped;

use agent_cache::AgentCache;
use schedule::Schedule;

const DEFAULT_SEEDS: Range<u64> = 0..2;
const DEFAULT_JOBS: usize = 4;
/// Maximum number of failures that are reported in full.
const MAX_REPORTS: usize = 5;

fn seeds() -> Range<u64> {
    let Ok(text) = env::var("TITAN_CHAOS_SEEDS") else { return DEFAULT_SEEDS };
    let range = text.split_once("..").and_then(|(from, to)| Some(from.parse().ok()?..to.parse().ok()?));
    range.filter(|range| !range.is_empty()).expect("TITAN_CHAOS_SEEDS must be FROM..TO, such as 0..100")
}

fn jobs() -> usize {
    let Ok(text) = env::var("TITAN_CHAOS_JOBS") else { return DEFAULT_JOBS };
    text.parse().ok().filter(|jobs| *jobs > 0).expect("TITAN_CHAOS_JOBS must be a positive number")
}

#[test]
fn no_schedule_violates_a_guarantee() {
    if skipped() {
        return;
    }
    let seeds = Mutex::new(seeds());
    let agents = AgentCache::new();
    let failures = Mutex::new(Vec::new());
    let next_seed = || seeds.lock().unwrap().next();
    thread::scope(|scope| {
        for _ in 0..jobs() {
            scope.spawn(|| {
                while let Some(seed) = next_seed() {
                    let started = Instant::now();
                    let schedule = Schedule::generate(seed);
                    let result = runner::run(&schedule, &agents);
                    let verdict = if result.is_ok() { "passed" } else { "FAILED" };
                    let Schedule { input, files, .. } = schedule;
                    println!("chaos seed {seed} ({input:?}, files: {files:?}): {verdict} in {:.1?}", started.elapsed());
                    failures.lock().unwrap().extend(result.err().map(|report| (seed, report)));
                }
            });
        }
    });
    let failures = failures.into_inner().unwrap();
    for (seed, report) in failures.iter().take(MAX_REPORTS) {
        println!("=== chaos seed {seed} (repeat with TITAN_CHAOS_SEEDS={seed}..{})\n{report}", seed + 1);
    }
    let failed: Vec<u64> = failures.iter().map(|(seed, _)| *seed).collect();
    assert!(failed.is_empty(), "these seeds failed: {failed:?}");
}
