//! Checks the values that a pipe or a program supplies while the batch runs. Other values are checked before it starts.

use std::sync::Arc;

use titan_config::templates::{ShellTemplate, Template};
use titan_config::text::pluralize;
use titan_engine::tasks::feed::ValueObserver;
use titan_spec::batch::{Batch, Job, JobValues, RunSpec};

use crate::frontend::Frontend;
use crate::scripts;

/// Number of tasks that are checked, which limits the cost.
const CHECKED_TASKS: usize = 1_000;

/// Returns an observer that warns of the first task that would not run as meant, if the batch's values are streamed.
pub(crate) fn observer(batch: &Batch, frontend: Arc<dyn Frontend>) -> Option<ValueObserver> {
    let is_streamed = match &batch.jobs.first()?.values {
        JobValues::Lists(lists) => lists.pipe_name().is_some() && lists.split_rules.is_none(),
        JobValues::Dynamic => true,
        JobValues::Array(_) | JobValues::OnHost(_) | JobValues::Deferred(_) => false,
    };
    if !is_streamed {
        return None;
    }
    let batch = batch.clone();
    let are_commands = batch.jobs[0].run == RunSpec::Shell(ShellTemplate::of_values());
    // Later rows may omit optional columns, so only the first one shows that a placeholder is wrong.
    let mut remaining_tasks = if are_commands { CHECKED_TASKS } else { 1 };
    Some(Box::new(move |values| {
        if remaining_tasks == 0 {
            return Ok(());
        }
        remaining_tasks -= 1;
        let job = &batch.jobs[0];
        let warning = if are_commands {
            scripts::find_warning(&batch, job, "a command", &values.join(&b' '))
        } else {
            describe_missing_value(job, values.len())
        };
        if let Some(warning) = warning {
            frontend.warn_about(&batch, &format!("warning: {warning}"));
            remaining_tasks = 0;
        }
        Ok(())
    }))
}

fn describe_missing_value(job: &Job, value_count: usize) -> Option<String> {
    let position = job.run.templates().iter().filter_map(Template::highest_position).max()?;
    if position <= value_count {
        return None;
    }
    Some(format!(
        "placeholder {{{position}}} is replaced by nothing, because the first task has {}; for a count in a regular \
             expression, write {{{position},{position}}}",
        pluralize(value_count as u64, "value")
    ))
}
