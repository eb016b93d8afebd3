//! What the user has said about running a task again while an earlier attempt may still be running.

use serde::{Deserialize, Serialize};
use titan_manager::RerunPolicy;

/// When a job's tasks may be rerun.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredRerun", into = "StoredRerun")]
pub enum Rerun {
    /// A kernel's task may be rerun at any time, and a command's once its earlier attempt has stopped.
    #[default]
    Unspecified,
    /// The side effects of a command are safe to repeat, so its task may be rerun once its host stops responding.
    Idempotent,
    Policy(RerunPolicy),
}

#[derive(Serialize, Deserialize)]
struct StoredRerun {
    rerun: Option<RerunPolicy>,
    #[serde(default)]
    is_idempotent: bool,
}

impl From<StoredRerun> for Rerun {
    fn from(StoredRerun { rerun, is_idempotent }: StoredRerun) -> Self {
        rerun.map_or(if is_idempotent { Self::Idempotent } else { Self::Unspecified }, Self::Policy)
    }
}

impl From<Rerun> for StoredRerun {
    fn from(rerun: Rerun) -> Self {
        let policy = if let Rerun::Policy(policy) = rerun { Some(policy) } else { None };
        Self { rerun: policy, is_idempotent: rerun == Rerun::Idempotent }
    }
}
