//! Runs a range of seeds on all cores, each in a fresh process, and prints a summary.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::ops::Range;
use std::process::{Command, ExitCode};
use std::sync::{Mutex, mpsc};
use std::time::Instant;
use std::{env, thread};

use titan_sim::{OracleRule, RuleViolation, SimScenario, SimulationOutcome};

/// The subcommand that runs one seed and prints only its outcome.
pub(crate) const CHILD_SUBCOMMAND: &str = "child";
/// Number of violations of each rule that are printed with their scenario.
const MAX_DETAILED_VIOLATIONS: usize = 2;
/// Number of seeds that the summary lists for each rule.
const MAX_LISTED_SEEDS: usize = 20;

#[derive(Default)]
struct SeedRangeSummary {
    seed_count: u64,
    event_counts: BTreeMap<String, u64>,
    violating_seeds: BTreeMap<OracleRule, Vec<u64>>,
}

/// Runs `seeds`, and stops early after `max_violations` violations. Returns a failure if there was any violation.
pub(crate) fn run(seeds: Range<u64>, max_violations: usize) -> ExitCode {
    let started = Instant::now();
    let seeds = Mutex::new(seeds);
    let mut summary = SeedRangeSummary::default();
    let next_seed = || seeds.lock().ok()?.next();
    thread::scope(|scope| {
        let (sender, outcomes) = mpsc::sync_channel(0);
        for _ in 0..thread::available_parallelism().map_or(1, NonZero::get) {
            let sender = sender.clone();
            scope.spawn(move || {
                while let Some(seed) = next_seed() {
                    if sender.send((seed, run_child(seed))).is_err() {
                        break;
                    }
                }
            });
        }
        drop(sender);
        for (seed, outcome) in outcomes {
            summary.add(seed, outcome);
            if summary.violation_count() >= max_violations {
                break;
            }
        }
    });
    for (event, count) in &summary.event_counts {
        println!("{count:>10}  {event}");
    }
    for (rule, seeds) in &mut summary.violating_seeds {
        seeds.sort_unstable();
        println!(
            "{:>10}  violations of {rule:?}, seeds {:?}",
            seeds.len(),
            &seeds[..seeds.len().min(MAX_LISTED_SEEDS)]
        );
    }
    println!("{} seeds, {} violations, {:.1?}", summary.seed_count, summary.violation_count(), started.elapsed());
    ExitCode::from(u8::from(summary.violation_count() > 0))
}

/// Runs one seed in a child process. A child that prints no valid outcome counts as having panicked.
fn run_child(seed: u64) -> SimulationOutcome {
    let program = env::current_exe().expect("the path of this program is known");
    let output =
        Command::new(program).args([CHILD_SUBCOMMAND, &seed.to_string()]).output().expect("this program can be run");
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| {
        SimulationOutcome::failed(
            OracleRule::Panic,
            format!("{}: {}", output.status, String::from_utf8_lossy(&output.stderr)),
        )
    })
}

impl SeedRangeSummary {
    fn add(&mut self, seed: u64, outcome: SimulationOutcome) {
        self.seed_count += 1;
        for (event, count) in outcome.counts {
            *self.event_counts.entry(event).or_default() += count;
        }
        let Some(RuleViolation { rule, detail }) = outcome.violation else { return };
        let seeds = self.violating_seeds.entry(rule).or_default();
        seeds.push(seed);
        println!("seed {seed} violates {rule:?}: {detail}");
        if seeds.len() <= MAX_DETAILED_VIOLATIONS {
            println!("{}  to see the trace, run: simulate seed {seed}", SimScenario::generate(seed));
        }
    }

    fn violation_count(&self) -> usize {
        self.violating_seeds.values().map(Vec::len).sum()
    }
}
