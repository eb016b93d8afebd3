//! Checks a run against the model: its exit code, its outputs, and which tasks ran.

use std::collections::{BTreeMap, BTreeSet};

use super::model::{self, Fingerprint, Outcome, Task, Tasks};
use super::pipeline::{CUT, JobName};
use super::project::{Files, Project};
use super::rerun::{Manager, Rerun};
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
}

/// What the earlier runs in a directory have done, by task label.
#[derive(Default)]
pub(super) struct History {
    completions: BTreeMap<String, Vec<Completion>>,
    /// The tasks that have failed since they last completed.
    failed_tasks: BTreeSet<String>,
    execution_counts: BTreeMap<String, usize>,
}

#[derive(Clone, Copy, PartialEq)]
enum Expectation {
    Run,
    Skip,
    Either,
    /// The task may run only if a task that needs its temporary outputs may run.
    IfNeeded,
}

impl History {
    /// Checks a run, and adds it to the history.
    pub(super) fn check(
        &mut self,
        project: &Project,
        rerun: Rerun,
        run: &BatchRun,
        counts: &mut CheckCounts,
    ) -> Result<(), String> {
        let mut tasks = model::evaluate(project);
        tasks.retain(|_, task| rerun.includes(project, task.job));
        let tasks = &tasks;
        let exit_code = i32::from(tasks.values().any(|task| task.outcome != Outcome::Completed));
        if run.process.exit_code != exit_code {
            return Err(format!("the exit code is {}, not {exit_code}", run.process.exit_code));
        }
        check_order(tasks, run)?;
        for label in &run.executions {
            *self.execution_counts.entry(label.clone()).or_default() += 1;
        }
        let expect = |(label, task): (&String, &Task)| {
            let follows_run = run.executions.iter().any(|label| task.ancestors.contains(label));
            match task.outcome {
                Outcome::Cancelled => (Expectation::Skip, "a predecessor failed"),
                Outcome::Failed => (Expectation::Run, "it should fail"),
                _ if rerun.forced_job == Some(task.job) => (Expectation::Run, "it is forced"),
                _ if rerun.manager == Manager::Detached && follows_run => {
                    (Expectation::Run, "a predecessor ran in a detached batch")
                }
                _ => self.expectation(label, task, &self.completion(task), &run.outputs_before),
            }
        };
        let expectations: Vec<_> = tasks.iter().map(expect).collect();
        let active_jobs = find_active_jobs(project, rerun, tasks, &expectations);
        for ((label, task), (expectation, reason)) in tasks.iter().zip(expectations) {
            let completion = self.completion(task);
            let (expectation, reason) = match expectation {
                Expectation::IfNeeded if !active_jobs.contains(task.job) => {
                    (Expectation::Skip, "no task needs its temporary outputs")
                }
                _ => (expectation, reason),
            };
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
        // The old outputs of tasks that were removed or did not complete stay, unless a task writes their directory.
        let mut expected = run.outputs_before.clone();
        let rewrites_parts = tasks.values().any(|task| task.job == CUT && task.outcome == Outcome::Completed)
            && project.job(CUT).declares_parts_directory();
        // A temporary directory is not written if its job is reused, or if the batch is detached.
        if rewrites_parts {
            let may_stay = |path: &String| project.job(CUT).is_temporary && run.outputs_after.contains_key(path);
            expected.retain(|path, _| !path.starts_with("out/parts/") || may_stay(path));
        }
        expected.extend(model::all_outputs(tasks));
        let mut actual = run.outputs_after.clone();
        for (label, task) in tasks.iter().filter(|(_, task)| task.is_temporary) {
            for path in task.outputs.keys() {
                let (actual, written) = (actual.remove(path), expected.remove(path));
                let old = run.outputs_before.get(path).cloned();
                let (rule, allowed) = match temporary_fate(project, rerun, tasks, task.job) {
                    Fate::Removed if rerun.manager == Manager::Detached => ("it is not downloaded", vec![None, old]),
                    Fate::Removed if run.executions.contains(label) || old == written => ("it is removed", vec![None]),
                    Fate::Kept if run.executions.contains(label) => ("it is kept for a consumer", vec![written]),
                    _ => ("it may remain", vec![None, old, written]),
                };
                *counts.entry(rule).or_default() += 1;
                if !allowed.contains(&actual) {
                    return Err(format!("the temporary file {path} is {actual:?}, although {rule}"));
                }
            }
        }
        check_files(&actual, &expected)
    }

    fn completion(&self, task: &Task) -> Completion {
        Completion {
            fingerprint: task.fingerprint.clone(),
            outputs: task.outputs.clone(),
            order_only_predecessors: task.order_only_predecessors.clone(),
            execution_counts: self.execution_counts.clone(),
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
        } else if !task.is_temporary && task.outputs.keys().any(is_damaged) {
            (Expectation::Run, "an output is not intact")
        } else if task.order_only_predecessors.iter().any(has_run_since) {
            (Expectation::Run, "an order-only predecessor ran")
        } else if self.failed_tasks.contains(label) {
            (Expectation::Either, "it failed since it completed")
        } else if last.fingerprint != now.fingerprint {
            (Expectation::Either, "it matches an older run")
        } else if last.order_only_predecessors != now.order_only_predecessors {
            (Expectation::Either, "it has other order-only predecessors")
        } else if task.outputs.iter().any(|(path, text)| old_outputs.get(path) != Some(text)) && task.is_temporary {
            (Expectation::IfNeeded, "a task may need its temporary outputs")
        } else {
            (Expectation::Skip, "it is unaffected")
        }
    }
}

/// Returns the jobs of which some task may run, as far as a plan can know before the start.
fn find_active_jobs(
    project: &Project,
    rerun: Rerun,
    tasks: &Tasks,
    expectations: &[(Expectation, &str)],
) -> BTreeSet<JobName> {
    let jobs_with = |wanted: &[Expectation]| -> BTreeSet<JobName> {
        let matching = tasks.values().zip(expectations).filter(|(_, (expectation, _))| wanted.contains(expectation));
        matching.map(|(task, _)| task.job).collect()
    };
    let absent_jobs = jobs_with(&[Expectation::IfNeeded]);
    let mut active_jobs = jobs_with(&[Expectation::Run, Expectation::Either]);
    // Without a consumer in the batch, the outputs are what `--until` asks for.
    active_jobs
        .extend(absent_jobs.iter().filter(|job| !project.consumers(job).any(|job| rerun.includes(project, job))));
    loop {
        let is_active = |job: &JobName| {
            active_jobs.iter().any(|active| {
                project.waits_for(job, active) || (absent_jobs.contains(job) && project.waits_for(active, job))
            })
        };
        let jobs = project.jobs.iter().map(|job| job.name).filter(|job| rerun.includes(project, job));
        match jobs.filter(is_active).find(|job| !active_jobs.contains(job)) {
            Some(job) => active_jobs.insert(job),
            None => return active_jobs,
        };
    }
}

enum Fate {
    Removed,
    Kept,
    /// An unfinished successor reads none of the files, which Titan may be unable to infer from its placeholders.
    Unknown,
}

/// Returns what becomes of the outputs of a temporary job.
fn temporary_fate(project: &Project, rerun: Rerun, tasks: &Tasks, producer: JobName) -> Fate {
    let is_unfinished = |job: JobName| {
        let mut outcomes = tasks.values().filter(|task| task.job == job).map(|task| task.outcome).peekable();
        !rerun.includes(project, job) || outcomes.peek().is_none() || outcomes.any(|it| it != Outcome::Completed)
    };
    if project.consumers(producer).any(is_unfinished) {
        Fate::Kept
    } else if project.jobs.iter().any(|job| project.waits_for(job.name, producer) && is_unfinished(job.name)) {
        Fate::Unknown
    } else {
        Fate::Removed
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
