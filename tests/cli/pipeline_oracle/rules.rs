//! Checks a run against the model: its exit code, its outputs, and which tasks ran.

use std::collections::{BTreeMap, BTreeSet};

use super::model::{self, Fingerprint, Outcome, Task, Tasks};
use super::pipeline::SyncMode;
use super::project::Files;
use super::run::BatchRun;

/// How often each rule was applied, which shows what the seeds cover.
pub(super) type CheckCounts = BTreeMap<&'static str, usize>;

/// The circumstances in which a task completed.
struct Completion {
    fingerprint: Fingerprint,
    outputs: Files,
    order_only_predecessors: BTreeSet<String>,
    /// How often each task had run by the end of that batch.
    execution_counts: BTreeMap<String, usize>,
    /// The old outputs that `sync` sent although no task of the batch wrote them.
    leftovers: Files,
}

/// What the earlier runs in a directory have done, by task label.
#[derive(Default)]
pub(super) struct History {
    completions: BTreeMap<String, Vec<Completion>>,
    /// The tasks that have failed since they last completed.
    failed_tasks: BTreeSet<String>,
    execution_counts: BTreeMap<String, usize>,
}

#[derive(Clone, Copy)]
enum Expectation {
    Run,
    Skip,
    Either,
}

impl History {
    /// Checks a run, and adds it to the history.
    pub(super) fn check(&mut self, tasks: &Tasks, run: &BatchRun, counts: &mut CheckCounts) -> Result<(), String> {
        let exit_code = i32::from(tasks.values().any(|task| task.outcome != Outcome::Completed));
        if run.process.exit_code != exit_code {
            return Err(format!("the exit code is {}, not {exit_code}", run.process.exit_code));
        }
        check_order(tasks, run)?;
        for label in &run.executions {
            *self.execution_counts.entry(label.clone()).or_default() += 1;
        }
        let outputs = model::all_outputs(tasks);
        let mut leftovers = run.outputs_before.clone();
        leftovers.retain(|path, _| !outputs.contains_key(path));
        for (label, task) in tasks {
            let completion = self.completion(task, &leftovers);
            let (expectation, reason) = self.expectation(label, task, &completion, &run.outputs_before);
            *counts.entry(reason).or_default() += 1;
            match (expectation, run.executions.contains(label)) {
                (Expectation::Run, false) => return Err(format!("{label} did not run, although {reason}")),
                (Expectation::Skip, true) => return Err(format!("{label} ran, although {reason}")),
                _ => {}
            }
            if task.outcome == Outcome::Completed {
                self.completions.entry(label.clone()).or_default().push(completion);
                self.failed_tasks.remove(label);
            } else if task.outcome == Outcome::Failed {
                self.failed_tasks.insert(label.clone());
            }
        }
        // Titan neither deletes nor changes the old outputs of tasks that were removed or did not complete.
        check_files(&run.outputs_after, &outputs.into_iter().chain(leftovers).collect())
    }

    fn completion(&self, task: &Task, leftovers: &Files) -> Completion {
        let leftovers = if task.sync == SyncMode::WholeProject { leftovers.clone() } else { Files::new() };
        Completion {
            fingerprint: task.fingerprint.clone(),
            outputs: task.outputs.clone(),
            order_only_predecessors: task.order_only_predecessors.clone(),
            execution_counts: self.execution_counts.clone(),
            leftovers,
        }
    }

    /// Decides whether a task is affected by the edits since it last completed, and returns the reason.
    fn expectation(
        &self,
        label: &str,
        task: &Task,
        now: &Completion,
        old_outputs: &Files,
    ) -> (Expectation, &'static str) {
        match task.outcome {
            Outcome::Cancelled => return (Expectation::Skip, "a predecessor failed"),
            Outcome::Failed => return (Expectation::Run, "it should fail"),
            Outcome::Completed => {}
        }
        let Some(completions @ [.., last]) = self.completions.get(label).map(Vec::as_slice) else {
            return (Expectation::Run, "it is new");
        };
        let has_run_since = |label: &String| last.execution_counts.get(label) != now.execution_counts.get(label);
        // If a later run has replaced an output, titan may restore it from a saved copy.
        let is_damaged = |path: &String| {
            old_outputs.get(path).is_none_or(|text| completions.iter().all(|old| old.outputs.get(path) != Some(text)))
        };
        if completions.iter().all(|completion| completion.fingerprint != now.fingerprint) {
            (Expectation::Run, "its command or inputs changed")
        } else if task.outputs.keys().any(is_damaged) {
            (Expectation::Run, "an output is not intact")
        } else if task.order_only_predecessors.iter().any(has_run_since) {
            (Expectation::Run, "an order-only predecessor ran")
        } else if self.failed_tasks.contains(label) {
            (Expectation::Either, "it failed since it completed")
        } else if last.fingerprint != now.fingerprint {
            (Expectation::Either, "it matches an older run")
        } else if last.order_only_predecessors != now.order_only_predecessors {
            (Expectation::Either, "it has other order-only predecessors")
        } else if last.leftovers != now.leftovers {
            (Expectation::Either, "it is given other old outputs")
        } else {
            (Expectation::Skip, "it is unaffected")
        }
    }
}

/// Checks that only the model's tasks ran, each at most once, and none before a task that it waits for.
fn check_order(tasks: &Tasks, run: &BatchRun) -> Result<(), String> {
    for (index, label) in run.executions.iter().enumerate() {
        let task = tasks.get(label).ok_or_else(|| format!("{label} ran, although the batch has no such row"))?;
        if let Some(later) =
            run.executions[index + 1..].iter().find(|later| *later == label || task.ancestors.contains(*later))
        {
            return Err(format!("{later} started after {label}"));
        }
    }
    Ok(())
}

pub(super) fn check_files(actual: &Files, expected: &Files) -> Result<(), String> {
    match actual.keys().chain(expected.keys()).find(|path| actual.get(*path) != expected.get(*path)) {
        Some(path) => Err(format!("{path} is {:?}, not {:?}", actual.get(path), expected.get(path))),
        None => Ok(()),
    }
}
