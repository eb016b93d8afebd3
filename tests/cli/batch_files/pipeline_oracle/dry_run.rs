//! Checks the predictions of `--reuse --dry-run` against the run that followed it.

use std::collections::BTreeMap;

use super::model::{Outcome, Tasks};
use super::rules::CheckCounts;
use super::run::BatchRun;

/// Returns the prediction for each task by label, and for each job with unknown rows by name.
fn parse(stdout: &str) -> Result<BTreeMap<String, &str>, String> {
    let mut predictions = BTreeMap::new();
    let mut lines = stdout.lines();
    while let Some(line) = lines.next() {
        let Some((subject, prediction)) = line.strip_prefix("# ").and_then(|line| line.split_once(": ")) else {
            continue;
        };
        let key = if subject.contains(':') {
            // The command starts by logging the task's label.
            let label = lines.next().and_then(|command| command.split_once("echo ")?.1.split(' ').next());
            label.ok_or_else(|| format!("no command follows {line:?}"))?.replace(['\'', '\\'], "")
        } else {
            subject.to_owned()
        };
        if predictions.insert(key, prediction).is_some() {
            return Err(format!("{subject} has two predictions"));
        }
    }
    Ok(predictions)
}

pub(super) fn check(
    tasks: &Tasks,
    dry_run: &BatchRun,
    rerun: &BatchRun,
    counts: &mut CheckCounts,
) -> Result<(), String> {
    if dry_run.process.exit_code != 0
        || !dry_run.executions.is_empty()
        || dry_run.outputs_after != dry_run.outputs_before
    {
        return Err("the dry run failed, ran a task or changed an output".to_owned());
    }
    let stdout = dry_run.process.stdout_text();
    let predictions = parse(&stdout)?;
    if let Some(label) = predictions.keys().find(|key| key.contains('-') && !tasks.contains_key(*key)) {
        return Err(format!("the dry run lists {label}, although the batch has no such row"));
    }
    let prediction_for = |label: &String| predictions.get(label).or(predictions.get(tasks[label].job)).copied();
    for (label, task) in tasks {
        let prediction = prediction_for(label).ok_or_else(|| format!("the dry run omits {label}"))?;
        let has_run = rerun.executions.contains(label);
        let is_cancelled = task.outcome == Outcome::Cancelled;
        let (rule, holds) = if let Some(job) = prediction.strip_prefix("depends on ") {
            let may_run = |ancestor: &String| tasks[ancestor].job == job && prediction_for(ancestor) != Some("reused");
            ("dry run: depends", is_cancelled || task.ancestors.iter().any(may_run))
        } else if let Some(reason) = prediction.strip_prefix("will run: ") {
            ("dry run: will run", !reason.is_empty() && (has_run || is_cancelled))
        } else {
            ("dry run: reused", prediction == "reused" && !has_run)
        };
        *counts.entry(rule).or_default() += 1;
        if !holds {
            return Err(format!(
                "the prediction {prediction:?} for {label} is wrong; these ran: {:?}",
                rerun.executions
            ));
        }
    }
    Ok(())
}
