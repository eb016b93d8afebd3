//! Tests of the real program over sshd, Slurm and containers. They are slow and most need root, so they run only on request:
//! `cargo test --workspace --test cluster`.

mod chaos;
mod containers;
mod kubernetes;
mod matrix;
mod rig;
mod slurm;
mod slurm_sites;
