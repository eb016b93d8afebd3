//! Whole-program tests of titan, and the parts that they are made of.

pub mod browser;
pub mod budget;
pub mod cli;
mod diagnostics;
pub mod kubernetes;
pub mod map_page;
pub mod matrix;
pub mod podman;
pub mod program;
pub mod project;
pub mod random;
pub mod rig;
pub mod same_bytes;
pub mod sandbox;
pub mod scene;
pub mod slurm;
