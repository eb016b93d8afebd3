//! Former names of public items.
//!
//! These aliases exist only so that programs written for released versions of Titan still compile. They are hidden from
//! the documentation, and new code should use the current names. The aliases on `Cluster`, `Error` and `ErrorKind` are
//! in `titan_config`, which defines those types.

use super::command::Command;

/// Former name of [`TaskResult`](crate::TaskResult).
#[doc(hidden)]
pub use super::task_result::TaskResult as Done;

impl Command {
    /// Former name of [`Command::idempotent`].
    #[doc(hidden)]
    #[must_use]
    pub fn may_run_twice(self) -> Self {
        self.idempotent()
    }
}
