//! The cores, memory and timeout of tasks whose job has no fixed values for them.

use std::fmt::Debug;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use titan_proto::failure::{FailureKind, FailureReason};
use titan_proto::id::AttemptId;

/// What one row of a job requests. Zero means no request and no limit.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RowLimits {
    /// Number of cores.
    pub cpus: u32,
    /// At least one size, in increasing order. A task that is killed for its memory runs again with the next one.
    pub memory_sizes_bytes: Vec<u64>,
    /// Maximum run time of an attempt.
    pub timeout_ms: u64,
}

/// Why a row has no limits. Its task fails with this message.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum RowError {
    /// The task has finished, and its values are no longer in memory. The row is read again if the task is reopened.
    #[error("the task's values are unknown")]
    UnknownValues,
    /// A placeholder expands to an invalid limit. The text names the option, the value and the row.
    #[error("{0}")]
    InvalidValue(String),
    /// No allocation lasts as long as the task may run.
    #[error(
        "no host meets the task's requirements: its timeout ({timeout}) must be shorter than the allocation's time \
         limit ({time_limit})"
    )]
    TimeoutTooLong {
        /// The row's timeout, formatted for the user.
        timeout: String,
        /// The longest time limit, as the user specified it.
        time_limit: String,
    },
}

impl From<&RowError> for FailureReason {
    fn from(error: &RowError) -> Self {
        let needs_other_host = matches!(error, RowError::TimeoutTooLong { .. });
        Self::new(if needs_other_host { FailureKind::NoSuitableHost } else { FailureKind::Other }, error.to_string())
    }
}

/// Computes the limits of a job's rows. The manager asks when a task is created or reopened. It must not block.
pub trait RowLimitSource: Debug + Send + Sync {
    /// Returns false if the first attempt of every row requests just [`crate::JobSpec::request`].
    fn rows_differ(&self) -> bool;

    /// Returns the limits of a row.
    ///
    /// `added_values` is set if the user has just added the row, whose values only the manager has so far.
    fn limits(&self, index: u32, added_values: Option<&[Vec<u8>]>) -> Result<RowLimits, RowError>;
}

/// A [`RowLimitSource`] that is compared by identity.
#[derive(Debug, Clone)]
pub struct SharedRowLimits(pub Arc<dyn RowLimitSource>);

impl PartialEq for SharedRowLimits {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for SharedRowLimits {}

/// An increase of a task's memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryRaise {
    /// The new size.
    pub memory_bytes: u64,
    /// The size applies to the attempts after this one. An earlier attempt may still be running with less.
    pub last_old_attempt: AttemptId,
}
