//! The result of one simulation, as it passes from the process that ran it to the runner.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// What happened in one simulation.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Outcome {
    /// The first broken rule.
    pub violation: Option<Violation>,
    /// How often each kind of event occurred.
    pub counts: BTreeMap<String, u64>,
}

/// A broken rule.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Violation {
    /// The rule.
    pub rule: Rule,
    /// What the oracle saw.
    pub detail: String,
}

/// A guarantee that the simulation checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Rule {
    /// Every task ends, and results that were acknowledged before a cancel are delivered.
    LostTask,
    /// A task's reported state matches what ran, and is reported again only after a crash.
    Result,
    /// A task gets its own value, and its output is whole and comes from one attempt.
    Output,
    /// Each result's bytes are printed exactly once, unless the local disk fails.
    Stdout,
    /// A task gets its inputs and its chunk, its output file comes from the reported attempt, and no other file appears.
    Files,
    /// Retry waits and the gaps of `--delay` are never shortened.
    Wait,
    /// With healthy hosts, a change of manager changes no execution, output, file, warning, outcome or exit code.
    Difference,
    /// A task with side effects never runs twice at once.
    Overlap,
    /// A task starts again only if its agent failed, its lease expired, it has a retry left, or Ctrl-C or a full local
    /// disk interrupted it.
    Rerun,
    /// A task starts only after the job that it waits for has succeeded.
    Dependency,
    /// An acknowledged cancel takes effect.
    Cancel,
    /// After an acknowledged pause, drain or cancel of a task, the tasks that it concerns do not start.
    Control,
    /// An acknowledged update reaches all replicas.
    Update,
    /// A detach that fails leaves the batch running.
    Detach,
    /// Status counts only tasks that have succeeded as completed.
    Status,
    /// Commands succeed while nothing fails.
    Command,
    /// Nothing is left running or stored on the hosts.
    Leftover,
    /// The batch ends within a limit after the last fault.
    Liveness,
    /// No code panics, including the manager's invariant check.
    Panic,
    /// The simulation does not block or spin in real time.
    Hang,
}

impl Outcome {
    /// Creates the outcome of a simulation that broke off.
    pub fn failed(rule: Rule, detail: String) -> Self {
        Self { violation: Some(Violation { rule, detail }), counts: BTreeMap::new() }
    }
}
