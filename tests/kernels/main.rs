//! Tests of the kernels through their traits. They are not in the crate `kernels`, where they would be compiled with full optimization.

mod in_memory;
mod mandelbrot;
mod weather;
