//! Tests of complete Raft groups. They use tokio's paused clock, so all time is simulated.

mod connections;
mod elections;
pub(crate) mod group;
mod schedules;
mod storage;
