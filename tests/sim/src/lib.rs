//! Runs Titan's production code on one thread, in virtual time, under a seeded schedule of user actions and faults.
//!
//! This covers the manager and its event loop, the handover of a batch to its hosts, journal replication, and requests
//! to a running batch. An oracle observes each run and reports violations of Titan's guarantees.
//!
//! - `scenario`, `workload`, `pipeline`, `project`: generate the cluster, the batch and its input files from a seed.
//! - `simulation`: runs a scenario.
//! - `user`, `controls`, `faults`, `manager_changes`: execute the steps of a scenario.
//! - `terminal`: forwards user-visible output to the oracle.
//! - `world`, `process`, `network`, `disk`, `clock`, `idle`: simulate the machines.
//! - `transport`: connects the production code to the simulated network.
//! - `agent`: runs the real agent core with simulated commands.
//! - `oracle`: checks each [`OracleRule`].
//! - `outcome`, `trace`: report the result and the events of a simulation.

#![cfg(target_os = "linux")]

mod agent;
mod clock;
mod controls;
mod disk;
mod faults;
mod idle;
mod laptop;
mod manager_changes;
mod network;
mod oracle;
mod outcome;
mod pipeline;
mod process;
mod project;
mod scenario;
mod simulation;
mod terminal;
mod trace;
mod transport;
mod user;
mod workload;
mod world;

pub use clock::wall_clock;
pub use disk::should_fail_write;
pub use outcome::{OracleRule, RuleViolation, SimulationOutcome};
pub use scenario::SimScenario;
pub use scenario::fan_out::FIRST_FAN_OUT_SEED;
pub use simulation::{TraceMode, simulate};
