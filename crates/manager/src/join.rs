//! Joins, which pair the rows of a job with those of a job that it depends on.
//!
//! A *row* is one element of a job's array, and is computed by a group of consecutive tasks. A join gives each row of
//! both jobs a *key*, and a row waits for the upstream rows with its key. Pairs are never listed, so a many-to-many
//! join needs only linear space.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use titan_proto::id::JobId;

/// A dependency on another job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobDependency {
    /// The upstream job, which must have been submitted earlier.
    pub job: JobId,
    /// Whether rows have different keys. Otherwise each task waits for the entire upstream job.
    #[serde(rename = "each")]
    pub is_per_task: bool,
    /// Whether FAILED and CANCELLED upstream tasks satisfy the dependency. Otherwise they cancel the dependent task.
    #[serde(rename = "any_end")]
    pub allows_failure: bool,
    /// The columns that form the key of a per-task dependency. If there are none, the key is the row's index.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub by: Vec<KeyColumn>,
}

impl JobDependency {
    /// Returns a dependency on the completion of all tasks of `job`.
    pub fn on_entire_job(job: JobId) -> Self {
        Self { job, is_per_task: false, allows_failure: false, by: Vec::new() }
    }
}

/// A column that two joined jobs have in common.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyColumn {
    /// The name in the batch file.
    pub name: String,
    /// The position among the values of a downstream task.
    pub position: usize,
    /// The position among the values of an upstream task.
    pub upstream_position: usize,
}

/// The joins of a job's dependencies that have key columns, by the dependency's index.
pub type KeyJoins = BTreeMap<usize, Arc<KeyJoin>>;

/// The keys of two jobs' rows, numbered from 0.
#[derive(Debug, PartialEq, Eq)]
pub struct KeyJoin {
    /// The rows that are waited for.
    pub upstream: KeyedRows,
    /// The rows that wait.
    pub downstream: KeyedRows,
}

/// One side of a [`KeyJoin`].
#[derive(Debug, PartialEq, Eq)]
pub struct KeyedRows {
    keys: Vec<u32>,
    rows_by_key: Vec<Arc<[u32]>>,
}

impl KeyJoin {
    /// Creates a join from the key of each row.
    pub fn new(upstream_keys: Vec<u32>, downstream_keys: Vec<u32>) -> Self {
        let key_count = upstream_keys.iter().chain(&downstream_keys).max().map_or(0, |key| *key as usize + 1);
        let index = |keys: Vec<u32>| {
            let mut rows_by_key = vec![Vec::new(); key_count];
            for (row, key) in (0..).zip(&keys) {
                rows_by_key[*key as usize].push(row);
            }
            KeyedRows { keys, rows_by_key: rows_by_key.into_iter().map(Arc::from).collect() }
        };
        Self { upstream: index(upstream_keys), downstream: index(downstream_keys) }
    }

    /// Returns the number of distinct keys.
    pub fn key_count(&self) -> u32 {
        self.upstream.rows_by_key.len() as u32
    }
}

impl KeyedRows {
    /// Returns the key of a row.
    pub fn key(&self, row: u32) -> u32 {
        self.keys[row as usize]
    }

    /// Returns the rows with this key, in ascending order.
    pub fn rows(&self, key: u32) -> &Arc<[u32]> {
        &self.rows_by_key[key as usize]
    }
}
