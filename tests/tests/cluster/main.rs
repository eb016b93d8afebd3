//! Tests of the real program over sshd and Slurm. They are slow and most need root, so they run only on request:
//! `cargo test --workspace --test cluster`.

mod chaos;
mod matrix;
mod rig;
mod slurm;
mod slurm_sites;
