//! Resolves and checks the per-task dependencies of a batch file: `each` and `by`.

use titan_config::text::shorten;
use titan_config::toml_file::ErrorCollector;
use titan_manager::JobDependency;

use super::JobEntry;
use crate::batch::deferred::{ArrayDefinition, Axis, AxisSource, DeferredArray, MAX_ROWS, RowsError};
use crate::batch::join::{JoinError, join_rows};
use crate::batch::{AxisValues, JobValues};

/// Finds the key columns of all joins, which completes the columns of the deferred arrays.
pub(super) fn resolve_columns(entries: &mut [JobEntry], errors: &mut ErrorCollector) {
    for index in 0..entries.len() {
        let mut dependencies = std::mem::take(&mut entries[index].job.dependencies);
        for (JobDependency { job, by, .. }, span) in
            dependencies.iter_mut().zip(entries[index].spans.dependencies.clone())
        {
            for column in by {
                for (side, position) in [(index, &mut column.position), (job.0 as usize, &mut column.upstream_position)]
                {
                    let JobEntry { job, columns, .. } = &mut entries[side];
                    if let Some(found) = columns.find_or_require(&column.name) {
                        *position = found;
                        continue;
                    }
                    let message =
                        format!("'{}' has no axis or column '{}'{}", job.name, shorten(&column.name), columns.headers);
                    errors.add(span.clone(), message, "both jobs must have each column in 'by'");
                    entries[index].is_valid = false;
                }
            }
        }
        entries[index].job.dependencies = dependencies;
    }
    for entry in entries {
        if entry.job.service.is_none() {
            entry.job.derived.column_names.clone_from(&entry.columns.names);
        }
        if let JobValues::Deferred(deferred) = &mut entry.job.values {
            deferred.columns.clone_from(&entry.columns.names);
        }
    }
}

/// Checks that each row of a job has its partners, or defers the job if they are not known yet. The job's dependencies
/// must have been checked.
pub(super) fn check_or_defer(entries: &mut [JobEntry], index: usize, errors: &mut ErrorCollector) {
    let entry = &entries[index];
    let mut is_deferred = entry.job.values.is_deferred();
    for (dependency, span) in entry.job.dependencies.iter().zip(&entry.spans.dependencies) {
        let upstream = &entries[dependency.job.0 as usize];
        is_deferred |= dependency.is_per_task && upstream.job.values.is_deferred();
        if let (JobValues::Array(array), JobValues::Array(upstream_array)) = (&entry.job.values, &upstream.job.values)
            && dependency.is_per_task
            && entry.is_valid
            && upstream.is_valid
            && let Err(error) = join_rows(
                dependency,
                (&entry.job.name, array),
                (&upstream.job.name, upstream_array),
                /* has_optional_rows */ false,
            )
        {
            let hint = match error {
                JoinError::UnequalCounts { .. } => "each = true requires both jobs to have the same number of tasks",
                JoinError::NoPartner { .. } => "values are compared as text",
                JoinError::TooManyRows => "",
            };
            errors.add(span.clone(), error.to_string(), hint);
        }
    }
    if let JobValues::Deferred(deferred) = &entry.job.values {
        for producer in deferred.definition.producers() {
            let JobEntry { job, is_valid, .. } = &entries[producer.0 as usize];
            if *is_valid && !job.has_output_files() {
                let message = format!("'{}' has no outputs to read an axis from", job.name);
                errors.add(entry.spans.value_span("array"), message, "declare the files in that job's 'outputs'");
            }
        }
    }
    if is_deferred && entry.is_valid {
        defer(&mut entries[index], errors);
    }
}

fn defer(entry: &mut JobEntry, errors: &mut ErrorCollector) {
    let span = entry.spans.value_span("array");
    if !entry.job.is_command() || entry.job.service.is_some() {
        let message = "the tasks of a kernel job or a service must be known when the batch starts";
        errors.add(span, message, "remove 'from', and wait for a job that has it without 'each' or 'by'");
        entry.is_valid = false;
    } else if entry.array().count() > MAX_ROWS {
        errors.add(span, RowsError::TooManyRows.to_string(), "");
        entry.is_valid = false;
    } else if let JobValues::Array(array) = &entry.job.values {
        let columns = entry.columns.names.clone();
        let rows = AxisValues::Table((0..array.count() as u32).map(|index| array.values(index)).collect());
        let axis = Axis { names: columns.clone(), header: None, source: AxisSource::Known(rows) };
        let definition = ArrayDefinition { axes: vec![axis], is_linked: false };
        entry.job.values = JobValues::Deferred(DeferredArray { definition, columns, ..DeferredArray::default() });
    }
}
