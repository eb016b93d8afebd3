//! Pairs the rows of a job with those of a job that it depends on.

use std::collections::HashMap;

use titan_config::text::shorten;
use titan_manager::{JobDependency, KeyColumn, KeyJoin};

use super::array::TaskArray;
use super::deferred::MAX_ROWS;

#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error("'{upstream}' has {upstream_count} tasks and '{job}' has {count}")]
    UnequalCounts { job: String, count: u64, upstream: String, upstream_count: u64 },
    #[error("task {job}:{number} has {key}, but no task of '{upstream}' does")]
    NoPartner { job: String, number: usize, key: String, upstream: String },
    #[error("'by' is limited to jobs with {MAX_ROWS} tasks")]
    TooManyRows,
}

/// Checks that each row has a partner in a per-task dependency. Returns the join if the dependency has key columns.
///
/// Each job is given as its name and its array. If the upstream job `has_optional_rows`, a row may lack a partner.
pub(crate) fn join_rows(
    dependency: &JobDependency,
    (job, array): (&str, &TaskArray),
    (upstream, upstream_array): (&str, &TaskArray),
    has_optional_rows: bool,
) -> Result<Option<KeyJoin>, JoinError> {
    let (job, upstream) = (job.to_owned(), upstream.to_owned());
    let (count, upstream_count) = (array.count(), upstream_array.count());
    if dependency.by.is_empty() {
        return if count == upstream_count {
            Ok(None)
        } else if upstream_count == 0 && has_optional_rows {
            Ok(Some(KeyJoin::new(Vec::new(), vec![0; count as usize])))
        } else {
            Err(JoinError::UnequalCounts { job, count, upstream, upstream_count })
        };
    }
    if count.max(upstream_count) > MAX_ROWS {
        return Err(JoinError::TooManyRows);
    }
    let mut keys_by_values = HashMap::new();
    let mut upstream_keys = Vec::new();
    for values in upstream_array.project(dependency.by.iter().map(|column| column.upstream_position).collect()) {
        let next_key = keys_by_values.len() as u32;
        upstream_keys.push(*keys_by_values.entry(values).or_insert(next_key));
    }
    let key_without_partners = has_optional_rows.then_some(keys_by_values.len() as u32);
    let mut keys = Vec::new();
    for values in array.project(dependency.by.iter().map(|column| column.position).collect()) {
        let Some(key) = keys_by_values.get(&values).copied().or(key_without_partners) else {
            let key = describe_key(&dependency.by, &values);
            return Err(JoinError::NoPartner { job, number: keys.len() + 1, key, upstream });
        };
        keys.push(key);
    }
    Ok(Some(KeyJoin::new(upstream_keys, keys)))
}

fn describe_key(columns: &[KeyColumn], values: &[Vec<u8>]) -> String {
    let pairs = columns.iter().zip(values);
    let pairs =
        pairs.map(|(column, value)| format!("{} = '{}'", column.name, shorten(&String::from_utf8_lossy(value))));
    pairs.collect::<Vec<_>>().join(" and ")
}
