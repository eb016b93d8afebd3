//! Decides which worker runs which task, and what the outcome of an attempt means for its task.
//!
//! The manager is a deterministic state machine without a clock, threads or I/O: the same events always produce the
//! same effects. This allows it to be simulated, replayed and replicated. Its caller, the *driver*, does all I/O.
//!
//! # Layout
//! - [`event`] and [`effect`]: the input and output of [`Manager::handle`], the only function that changes the state.
//! - [`config`], [`policy`] and [`control`]: settings, placement policies, and the user's changes to a running batch.
//! - [`journal`] and [`saved_state`]: a batch's write-ahead log, and the scheduling state that it stores.
//! - [`worker_session`]: validates a worker's messages against its assigned attempts.
//! - `scheduler` and `host_health`: decide what starts where, and which hosts to avoid, from read-only views.
//! - `state`: the other components. Each owns its data and invariants; the modules in `manager` coordinate them.
//!
//! | Component | Owns |
//! |---|---|
//! | `JobTable` | jobs, task states, dependencies and totals |
//! | `TaskQueue`, `AdmissionControl` | the tasks that wait for a worker, and whether any may start |
//! | `RetryTracker`, `Fencing` | the tasks that wait for a retry, or for an earlier attempt to stop |
//! | `WorkerTable` | connected agents, their attempts and their placement order |
//! | `HostTable`, `LeaseTable` | the availability of hosts, and how long their agents may run without contact |
//! | `Scheduler` | the order of jobs, and the resources that waiting tasks have reserved |
//! | `HostHealth` | which hosts to avoid: for all jobs after faults, for one after failures |
//! | `LocalityTable` | the tasks that wait for the host that has their inputs, and the transfer rate |
//! | `LostAttempts` | the attempts of lost workers, whose results the next agent on their host may offer |
//! | `ServiceTable` | readiness, rolling updates and shutdown of services |
//! | [`ControlState`], `ShutdownState` | the user's changes; why the batch stops, and how it finished |
//! | `RecoveryTracker` | journaled state that is not restored yet, and the adoption of running attempts |
//!
//! # Recovery
//! [`Manager::resumed`] documents how each component is restored. The journal records the host of every attempt. Until
//! that host reconnects, the task counts as running, so a dead host delays only its own tasks. Decisions that depend on
//! all tasks (starts under `--halt`, speculation, moving a service) wait for all of these hosts, for at most
//! [`ManagerConfig::unhealthy_after`].
//!
//! Wall clocks are used only to measure the time that has passed between a manager and its successor. Clock skew can
//! therefore shift the end of a delay by up to the delay's length, but never affects a lease.
//!
//! # Fencing
//! A job's [`RerunPolicy`] determines when two attempts may overlap; the first to complete wins. A host failure does
//! not count against the task, which moves to another host. If its attempts must not overlap, the task is rerun ten
//! seconds after the lost agent's lease expires.
//!
//! A lease can grow with the age of a worker's attempts (`manager/lease.rs`). An agent that exits stores its results,
//! and its successor offers them for adoption (`manager/loss.rs`).
//!
//! # Control commands
//! Each [`ControlCommand`] is journaled as one record. Recovery restores the recent request IDs, so that duplicate
//! requests are detected. A retried task starts only after the driver has dropped its old result. Parameter values that
//! the user adds wait until the job has read all of its own input, and a second record then assigns their task indexes.

#![forbid(unsafe_code)]

mod backpressure;
mod cluster;
pub mod config;
pub mod control;
pub mod effect;
pub mod event;
mod evidence;
mod explanation;
mod host_health;
mod id;
mod join;
pub mod journal;
mod manager;
pub mod policy;
mod resources;
mod row_limits;
pub mod saved_state;
mod scheduler;
mod state;
mod status;
mod task_durations;
mod worker;
pub mod worker_session;

pub use backpressure::Backpressure;
pub use config::{HaltCondition, HaltPolicy, LoadLimit, ManagerConfig};
pub use control::{ControlCommand, ControlState, RequestId};
pub use effect::{
    AcceptedResult, AttemptEnd, BatchCompletion, EndCause, FinishReason, ManagerEffect, ManagerRecord, ManagerReport,
    StartedAttempt, TaskOutcome, UnstartedTasks, WasteReason,
};
pub use event::{
    AGENT_LABELS, Allocation, CachedBytes, HostId, JobDependency, JobSpec, LabelConstraint, ManagerEvent, RerunPolicy,
    ResourceRequest, ServiceSpec, ServiceState, WorkerCapacity, WorkerId,
};
pub use explanation::Explanation;
pub use id::TaskIdSource;
pub use join::{KeyColumn, KeyJoin, KeyJoins, KeyedRows};
pub use manager::{DependencyWait, LeaseWait, Manager, ReplicaView, WorkerView};
pub use row_limits::{MemoryRaise, RowError, RowLimitSource, RowLimits, SharedRowLimits};
pub use saved_state::SavedState;
pub use state::fencing::LEASE_GRACE_PERIOD;
pub use status::{TaskCounts, TaskLifecycle};
pub use task_durations::MAX_QUEUE_DEPTH;
pub use worker::WorkerHealth;
