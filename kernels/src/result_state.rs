//! The state of a task's result, as tracked by a [`crate::ResultSink`] while it assembles the outputs.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TaskResultState {
    /// The task has not finished yet.
    Pending,
    /// The task's result is available.
    Completed,
    /// The task will never have a result, for example because it failed.
    Missing,
}
