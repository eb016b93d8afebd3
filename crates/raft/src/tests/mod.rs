//! Tests of whole groups under tokio's paused clock, where time passes only in simulation.

mod connections;
mod elections;
pub(crate) mod group;
mod schedules;
mod storage;
