//! Checks the values that a pipe or a program supplies while the batch runs. Other values are checked before it starts.

use std::sync::Arc;

use titan_config::templates::Template;
use titan_config::text::pluralize;
use titan_engine::tasks::feed::ValueObserver;
use titan_spec::batch::{Batch, Job, JobValues};

use crate::frontend::Frontend;

/// Returns an observer that warns if the first task lacks a value for a placeholder, if the values are streamed.
pub(crate) fn observer(batch: &Batch, frontend: Arc<dyn Frontend>) -> Option<ValueObserver> {
    let is_streamed = match &batch.jobs.first()?.values {
        JobValues::Lists(lists) => lists.pipe_name().is_some() && lists.split_rules.is_none(),
        JobValues::Dynamic => true,
        JobValues::Array(_) | JobValues::OnHost(_) | JobValues::Deferred(_) => false,
    };
    if !is_streamed {
        return None;
    }
    // Later rows may omit optional columns, so only the first one shows that a placeholder is wrong.
    let mut unchecked_batch = Some(batch.clone());
    Some(Box::new(move |values| {
        if let Some(batch) = unchecked_batch.take()
            && let Some(warning) = describe_missing_value(&batch.jobs[0], values.len())
        {
            frontend.warn_about(&batch, &format!("warning: {warning}"));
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
