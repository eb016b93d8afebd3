//! `titan batch --dry-run --dot`: formats the graph of the jobs for Graphviz.

use titan_config::Error;
use titan_config::text::{pluralize, printable};
use titan_engine::run::plan::{JobPlan, Prediction};
use titan_spec::batch::{Batch, Job};

/// The color of a job that is reused entirely, as in the report.
const REUSED_COLOR: &str = "#e3def4";

/// `plans` has an element for each job with `--reuse`, and is empty otherwise.
pub(super) fn format_graph(batch: &Batch, plans: &[JobPlan]) -> Result<String, Error> {
    let mut dot = format!("digraph \"{}\" {{\n  rankdir=LR\n  node [shape=box]\n", escape(&batch.name));
    for (index, job) in batch.jobs.iter().enumerate() {
        let name = escape(&job.name);
        dot += &format!("  \"{name}\" [{}]\n", node_attributes(job, plans.get(index))?);
        for upstream in job.upstream_jobs() {
            dot += &format!("  \"{}\" -> \"{name}\"\n", escape(&batch.jobs[upstream.0 as usize].name));
        }
    }
    Ok(dot + "}\n")
}

fn node_attributes(job: &Job, plan: Option<&JobPlan>) -> Result<String, Error> {
    let label = |text: String| format!("label=\"{}\\n{text}\"", escape(&job.name));
    let task_count = match plan.and_then(|plan| plan.rows.as_ref()) {
        Some(rows) => rows.len() as u64,
        None if job.values.is_deferred() => return Ok(label("tasks known at run time".to_owned())),
        None => super::count_tasks(job)?,
    };
    let size = pluralize(task_count, if job.service.is_some() { "replica" } else { "task" });
    let predictions = plan.map_or(&[][..], |plan| &plan.predictions);
    let reused_rows = predictions.iter().filter(|prediction| **prediction == Prediction::Reused).count() as u64;
    // Each row of a kernel's job has several tasks.
    let reused_count = reused_rows * task_count / predictions.len().max(1) as u64;
    Ok(match reused_count {
        0 => label(size),
        count if count < task_count => label(format!("{size}, {count} reused")),
        _ => format!("{}, style=filled, fillcolor=\"{REUSED_COLOR}\"", label(format!("{size}, reused"))),
    })
}

/// Escapes text for a quoted string.
fn escape(text: &str) -> String {
    printable(text).replace('\\', "\\\\").replace('"', "\\\"")
}
