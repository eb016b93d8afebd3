//! The result of one simulation, and the rules that a simulation can violate.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The result of one simulation. The `simulate` binary runs each seed in a child process, which prints this as JSON.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct SimulationOutcome {
    /// The first rule violation, if any.
    pub violation: Option<RuleViolation>,
    /// How often each kind of event occurred, such as a fault or a failover. Tests use this to check coverage.
    pub counts: BTreeMap<String, u64>,
}

/// A violation of an [`OracleRule`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RuleViolation {
    /// The violated rule.
    pub rule: OracleRule,
    /// A description of the behavior that violated the rule.
    pub detail: String,
}

/// A guarantee that the oracle checks in every simulation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum OracleRule {
    /// Every task reaches a final state, and results that were acknowledged before a cancellation are delivered.
    LostTask,
    /// A task's reported state matches its executions. A task is reported twice only after a crash.
    Result,
    /// A task receives the correct parameter value, and its output is complete and comes from a single attempt.
    Output,
    /// Each result's bytes are printed exactly once, unless the local disk fails.
    Stdout,
    /// A task receives its input files and its stdin chunk. Its output file comes from the reported attempt, and no
    /// other file appears in the project.
    Files,
    /// Retry delays and the `--delay` between starts are never shortened.
    Wait,
    /// With healthy hosts, replacing the manager does not affect executions, output, files, warnings, the outcome or
    /// the exit code.
    Difference,
    /// A task with side effects never runs twice at once.
    Overlap,
    /// A task runs again only if its agent failed or stopped it, its host was out of reach, it failed with retries
    /// remaining, or it was interrupted by Ctrl-C or a full local disk. A task that finished on a host which stayed up
    /// is not repeated because its manager was away.
    Rerun,
    /// A task starts only after the tasks that it depends on have succeeded.
    Dependency,
    /// Under every manager, the rows of a job that fans out come from the producer's reported attempt.
    Rows,
    /// An attempt has the limits of its row, gets more memory only after a kill, and fits into its host's memory.
    Limits,
    /// An acknowledged cancellation of the batch takes effect.
    Cancel,
    /// After an acknowledged pause, drain or task cancellation, the affected tasks do not start.
    Control,
    /// An acknowledged service update reaches all replicas.
    Update,
    /// A detach fails only because of a fault, or a race with another command or with batch completion.
    Detach,
    /// `titan status` counts a task as completed only if it has succeeded.
    Status,
    /// User commands succeed in the absence of faults.
    Command,
    /// No processes or files remain on the hosts after the batch.
    Leftover,
    /// The batch finishes within a bounded time after the last fault.
    Liveness,
    /// No code panics, including the manager's invariant check.
    Panic,
    /// The simulation does not block or spin in real time.
    Hang,
}

impl SimulationOutcome {
    /// Creates the outcome of a simulation that was aborted by a violation of `rule`.
    pub fn failed(rule: OracleRule, detail: String) -> Self {
        Self { violation: Some(RuleViolation { rule, detail }), counts: BTreeMap::new() }
    }
}
