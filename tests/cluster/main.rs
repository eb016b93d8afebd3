//! End-to-end tests that run titan against real SSH servers, Slurm and containers.
//!
//! They are slow and most need root, so they are opt-in: `cargo test --workspace --test cluster`.

mod chaos;
mod containers;
mod kubernetes;
mod manual;
mod matrix;
mod slurm;
mod slurm_sites;
mod ssh;
