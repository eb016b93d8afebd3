//! Decides which worker runs which task, and what the outcome of an attempt means. The manager is a state machine without a clock, a
//! socket, a thread or a file: the same events give the same effects. So it can be simulated, replayed and, later, replicated.
//!
//! # Layout
//! - [`event`] and [`effect`]: the input and output of [`Manager::handle`], the only function that changes the state.
//! - [`config`], [`policy`] and [`control`]: settings, the choice among workers, and the user's changes to a running batch.
//! - [`journal`] and [`saved`]: the durable log of a batch, and the scheduling state in it.
//! - [`session_state`]: checks what a worker sends against what it was given.
//! - `state`: the parts of the manager. Each owns its data and invariant; the modules in `manager` coordinate them.
//!
//! | Part | Owns |
//! |---|---|
//! | `Jobs` | jobs, task states, dependencies and totals |
//! | `Queue`, `Admission` | the tasks that wait for a worker, and when any may start |
//! | `Retries`, `Fencing` | the tasks that wait for a retry, or for the end of an earlier attempt |
//! | `Workers` | connected agents, their attempts and their order for placement |
//! | `Hosts`, `Quarantines` | which hosts are up or waited for, and which get no tasks because of faults |
//! | `Services` | readiness, rolling updates and shutdown of services |
//! | [`Controls`], `Shutdown` | the user's changes; why the batch stops, and its verdict |
//! | `Recovery` | logged state that is not restored yet, and the adoption of earlier attempts |
//!
//! # Recovery
//! [`Manager::resumed`] names the source of each part. The log names the host of every attempt. Until that host reports, the task
//! counts as running, so a dead host delays only its own tasks. Decisions that depend on all tasks (starts under `--halt`,
//! speculation, moving a service) wait for all of these hosts, at most for [`Config::unhealthy_after`]. Only the time between two
//! managers comes from wall clocks, so clock skew can shift the end of a wait by up to its length, but never affects a lease.
//!
//! # Fencing
//! A job's [`Rerun`] policy says when two attempts may overlap; the first to complete wins. A host failure is not the task's
//! failure, so another host gets the task. If it must not overlap, it is rerun ten seconds after the lost agent's lease expires.
//!
//! # Controls
//! A [`Control`] is one record. Recovery restores the recent request IDs, so that a repeated request is recognized. A retried task
//! starts only after its sink has dropped the old result. Added values wait until the job has all of its own tasks, and a second
//! record then numbers them.

#![forbid(unsafe_code)]

mod backpressure;
pub mod config;
pub mod control;
pub mod effect;
pub mod event;
mod id;
pub mod journal;
mod manager;
mod pace;
pub mod policy;
mod room;
pub mod saved;
pub mod session_state;
mod state;
mod status;
mod worker;

pub use backpressure::Backpressure;
pub use config::{Config, Halt, HaltWhy, LoadLimit};
pub use control::{Control, Controls, RequestId};
pub use effect::{Effect, End, Kept, Record, Report, TaskEnd, Verdict};
pub use event::{
    Allocation, Capacity, Condition, Dependency, Event, HostId, JobSpec, Request, Rerun, Serves, WorkerId,
};
pub use manager::{LeaseWait, Manager, ReplicaView, WorkerView};
pub use pace::MAX_DEPTH;
pub use saved::Saved;
pub use status::{Counts, Lifecycle};
pub use worker::Health;
