//! A whole cluster in one thread and without a clock: the real manager, sessions and agent cores, joined by simulated connections, in
//! virtual time, with faults that are drawn from a seed. Every rule is checked after each step. The same seed gives the same run.
//!
//! # Layout
//! - [`scenario`], [`faults`], [`tasks`]: the plan of a world: hosts, jobs, faults, and the behaviour of tasks.
//! - `world`: virtual time, and the dispatch of each happening. `desk` is titan's side of it, `host` an agent's. `trouble` carries out
//!   faults. `ending` has the checks for the time after a batch.
//! - `deputies`: the council that keeps the record in some worlds, and the titans of its leaders.
//! - `life`: titan's journal, its death, and the titan after it. `disk`: the disk under the journal. `ledger`: facts that outlast every
//!   death.
//! - [`wire`]: a connection's bytes on their way.
//! - `model`, `rules`, `spool`: a second, simpler account of what must be true.
//! - [`random`]: random numbers from a seed. `trace`: the log of a run.

mod deputies;
mod desk;
pub mod disk;
mod ending;
pub mod faults;
mod host;
mod ledger;
mod life;
mod model;
pub mod random;
mod rules;
mod sabotage;
pub mod scenario;
mod spool;
pub mod tasks;
mod trace;
mod trouble;
pub mod wire;
mod world;

use std::fmt;
use std::panic::{self, AssertUnwindSafe};
use std::time::Duration;

use titan_manager::Verdict;

pub use sabotage::Sabotage;
use scenario::Scenario;
use world::World;

/// Defines the counts, and a method that adds up all of them.
macro_rules! counts {
    ($($(#[$comment:meta])* $name:ident,)*) => {
        /// Counts of what happened in one run, or in many.
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
        pub struct Happened {
            $($(#[$comment])* pub $name: u64,)*
        }

        impl Happened {
            /// Adds the counts of another run.
            pub fn add(&mut self, other: &Self) {
                $(self.$name += other.$name;)*
            }
        }
    };
}

counts! {
    /// Steps.
    steps,
    /// Attempts that began to compute.
    computed,
    /// Connections that an end closed because of what it read.
    protocol_errors,
    /// Sessions that were lost.
    losses,
    /// Sessions that went on over another connection.
    resumed,
    /// Workers that fell silent.
    unhealthy,
    /// Sessions that ended because of silence.
    silenced,
    /// Agents that ended because their lease was over.
    leases_over,
    /// Attempts that were asked back.
    recalls,
    /// Outcomes that came too late to count.
    late,
    /// Attempts that failed.
    failures,
    /// Tasks that waited for the end of a lost agent.
    held,
    /// Attempts that failed because of what their host lacks.
    lacks,
    /// Times that a task that mustn't run twice began while another agent still ran it, where nothing can be promised.
    overlaps,
    /// Replicas of services that were ready.
    ready,
    /// Times that titan died.
    titan_deaths,
    /// Times that the disk under its journal failed.
    disk_failures,
    /// Attempts that went on for the next titan.
    adopted,
    /// Agents that were asked again what they have of an earlier titan.
    asked_again,
    /// Titans of earlier lives that agents refused.
    refused,
    /// Times that a host got no tasks because of its faults.
    quarantines,
    /// Times that no host was up for a while.
    absences,
    /// Titans that began for deputies.
    acting,
    /// Times that a member of the deputies' council died.
    member_deaths,
    /// Messages that titans sent to agents when there was a newer titan.
    of_old_leaders,
    /// Messages between members that were lost.
    lost_letters,
}

/// Result of a run that broke no rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ended {
    /// The manager's verdict on the batch.
    pub verdict: Verdict,
    /// Hash of the log: the same for two runs only if they did the same.
    pub trace: u64,
    /// Virtual time from the beginning to the verdict.
    pub after: Duration,
    /// Counts of what happened on the way.
    pub happened: Happened,
}

/// A run that broke a rule.
#[derive(Debug, Clone)]
pub struct Failure {
    /// Message of the broken rule.
    pub rule: String,
    scenario: Scenario,
    /// Last lines of the log.
    tail: Vec<String>,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { rule, scenario, tail } = self;
        writeln!(f, "{scenario}")?;
        tail.iter().try_for_each(|line| writeln!(f, "{line}"))?;
        writeln!(f, "seed {}: {rule}", scenario.seed)?;
        write!(f, "again: TITAN_SIM_SEED={} cargo test --workspace --test simulation", scenario.seed)
    }
}

/// Runs a world to its end.
///
/// # Errors
/// A rule was broken.
pub fn run(scenario: &Scenario) -> Result<Ended, Box<Failure>> {
    run_sabotaged(scenario, Sabotage::None)
}

/// Runs a world in which titan is broken on purpose.
///
/// # Errors
/// A rule was broken, as it should be.
pub fn run_sabotaged(scenario: &Scenario, sabotage: Sabotage) -> Result<Ended, Box<Failure>> {
    let mut world = World::new(scenario.clone(), sabotage);
    let outcome = panic::catch_unwind(AssertUnwindSafe(|| world.run()));
    outcome.map_err(|payload| {
        let text = payload.downcast_ref::<String>().map(String::as_str);
        let rule = text.or_else(|| payload.downcast_ref::<&str>().copied()).unwrap_or("a panic without words");
        Box::new(Failure { rule: rule.to_owned(), scenario: scenario.clone(), tail: world.trace.tail() })
    })
}
