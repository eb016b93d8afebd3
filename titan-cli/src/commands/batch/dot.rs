//! `titan batch --dry-run --dot`: formats the graph of the jobs for Graphviz.

use titan_config::text::{pluralize, printable};
use titan_engine::run::plan::{JobPlan, Prediction};
use titan_spec::batch::{Batch, Job, JobValues};

/// The color of a job that is reused entirely, as in the report.
const REUSED_COLOR: &str = "#e3def4";

/// `plans` has an element for each job with `--reuse`, and is empty otherwise.
pub(super) fn format_graph(batch: &Batch, plans: &[JobPlan]) -> String {
    let mut dot = format!("digraph \"{}\" {{\n  rankdir=LR\n  node [shape=box]\n", escape(&batch.name));
    for (index, job) in batch.jobs.iter().enumerate() {
        let plan = plans.get(index);
        let predictions = plan.map_or(&[][..], |plan| &plan.predictions);
        let reused_count = predictions.iter().filter(|prediction| **prediction == Prediction::Reused).count();
        let name = escape(&job.name);
        dot += &format!("  \"{name}\" [label=\"{name}\\n{}", describe_size(job, plan));
        dot += &match reused_count {
            0 => "\"]\n".to_owned(),
            count if count < predictions.len() => format!(", {count} reused\"]\n"),
            _ => format!(", reused\", style=filled, fillcolor=\"{REUSED_COLOR}\"]\n"),
        };
        for upstream in job.upstream_jobs() {
            dot += &format!("  \"{}\" -> \"{name}\"\n", escape(&batch.jobs[upstream.0 as usize].name));
        }
    }
    dot + "}\n"
}

fn describe_size(job: &Job, plan: Option<&JobPlan>) -> String {
    let noun = if job.service.is_some() { "replica" } else { "task" };
    match (&job.values, plan.and_then(|plan| plan.rows.as_ref())) {
        (JobValues::Array(array), _) => pluralize(array.count(), noun),
        (_, Some(rows)) => pluralize(rows.len() as u64, noun),
        (_, None) => "tasks known at run time".to_owned(),
    }
}

/// Escapes text for a quoted string.
fn escape(text: &str) -> String {
    printable(text).replace('\\', "\\\\").replace('"', "\\\"")
}
