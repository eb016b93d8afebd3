//! The fault matrix: one thing goes wrong in the middle of a batch over real sshd.

mod agents;
mod disks;
mod hosts;
mod network;
mod tasks;
mod titan;
