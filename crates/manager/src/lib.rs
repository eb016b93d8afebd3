//! Decides which worker runs which task, and what the outcome of an attempt means. The manager is a state machine without a clock, a
//! socket, a thread or a file: the same events give the same effects. So it can be simulated, replayed and, later, replicated.
//!
//! # Layout
//! - [`event`]: what the manager is told; [`effect`]: what it wants done, in order.
//! - [`journal`]: the durable record of a batch, and the state that is rebuilt from it when the batch is resumed.
//! - [`saved`]: the scheduling state that is logged for the next manager.
//! - [`session_state`]: titan's side of one session, which checks what a worker sends against what it was given.
//! - [`config`]: the manager's settings, with their defaults.
//! - [`control`]: the user's changes to a running batch.
//! - [`policy`]: choice among the workers that could take a task.
//! - `manager`: the only entry, [`Manager::handle`], and what each event changes.
//!   - `placement`: pending tasks → workers; prefill and taking back.
//!   - `outcome`: what the end of an attempt means for its task; `failure`: when it is tried again, and when not.
//!   - `health`: silence, lost sessions, hosts that come and go; `hold`: tasks that wait for a lost agent's end;
//!     `absence`: when no host is up; `quarantine`: hosts that get no tasks for a while.
//!   - `jobs`: jobs that come, grow and wait for others; `requests`: requests that no host can meet; `stop`: cancel, halt, verdict.
//!   - `services`: tasks that run as long as others need them; `loans`: workers that an engine such as Slurm lends for a while.
//!   - `updates`: rolling updates of services; `replacement`: replicas on unreachable hosts; `drain`: hosts that are being vacated.
//!   - `control`: applies the user's changes; `reopen`: retries FAILED tasks while the batch runs.
//!   - `stragglers`: second attempts at the tail.
//!   - `view`: questions that the manager answers; `check`: checks of every cross-reference, for tests.
//!   - `commit`: files that a task has left; `recovery`: restores the logged state; `adoption`: attempts of earlier managers.
//! - `task`, `tasks`, `worker`, `roster`, `queue`, `room`, `pace`: parts of the state.

#![forbid(unsafe_code)]

pub mod config;
pub mod control;
pub mod effect;
pub mod event;
pub mod journal;
mod manager;
mod pace;
pub mod policy;
mod queue;
mod room;
mod roster;
pub mod saved;
pub mod session_state;
mod task;
mod tasks;
mod worker;

pub use config::{Config, Halt, HaltWhy, LoadLimit};
pub use control::{Control, Controls, RequestId};
pub use effect::{Effect, End, Kept, Record, Report, TaskEnd, Verdict};
pub use event::{
    Allocation, Capacity, Condition, Dependency, Event, HostId, JobSpec, Request, Rerun, Serves, WorkerId,
};
pub use manager::{Backpressure, Counts, LeaseWait, Manager, ReplicaView, WorkerView};
pub use pace::MAX_DEPTH;
pub use saved::Saved;
pub use task::Lifecycle;
pub use worker::Health;
