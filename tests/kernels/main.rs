//! Tests of the built-in kernels through their public traits.
//!
//! They live outside the `kernels` crate because that crate is always compiled with full optimization.

mod in_memory;
mod mandelbrot;
mod weather;
