//! What a sink knows about each task.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TaskState {
    Awaited,
    Completed,
    Missing,
}
