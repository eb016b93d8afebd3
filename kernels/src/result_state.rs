//! The state of a task's result, as tracked by a sink.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TaskResultState {
    Pending,
    Completed,
    Missing,
}
