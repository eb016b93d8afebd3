//! Runs Titan's real driver, handover, replication and request code on one thread, in virtual time, under a seeded
//! schedule of user actions and faults.
//!
//! - `scenario`, `workload`, `project`: what a seed stands for. `simulation`: runs it.
//! - `user`, `controls`, `faults`, `changes`: its steps. `terminal`: what the user sees.
//! - `world`, `process`, `network`, `disk`, `clock`, `idle`: simulated machines. `platform`: connects the product to them.
//! - `agent`: the real agent core with virtual commands.
//! - `oracle`: checks each [`Rule`]. `outcome`, `trace`: what a run reports.

#![cfg(target_os = "linux")]

mod agent;
mod changes;
mod clock;
mod controls;
mod disk;
mod faults;
mod idle;
mod network;
mod oracle;
mod outcome;
mod platform;
mod process;
mod project;
mod scenario;
mod simulation;
mod terminal;
mod trace;
mod user;
mod workload;
mod world;

pub use clock::wall_clock;
pub use disk::refuses_write;
pub use outcome::{Outcome, Rule, Violation};
pub use scenario::Scenario;
pub use simulation::{Trace, simulate};
