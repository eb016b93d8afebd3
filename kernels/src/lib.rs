//! Pure compute that is built into titan and its agents: parameters in, bytes out, no I/O.
//!
//! A kernel runs in two places. On the local machine it turns options into a [`Plan`] (how many tasks, what each of them is, which
//! outputs) and its [`Sink`] turns results, in whatever order they arrive, into named outputs. On a host it turns the
//! plan's parameter bytes into a [`Compute`] that computes one task at a time on one thread.
//!
//! # Layers
//! A module uses only those of earlier layers, and no kernel uses another.
//!
//! 1. [`kernel`]: the traits of kernels, and the types in them; `simd`: chooses the instruction set.
//! 2. [`picture`]: image writers: banded PNG and `.npy`; [`Prepared`]: a value computed once and shared by all tasks on a host;
//!    `decode`: errors in encoded parameters; `task_state`: which results a sink has.
//! 3. `typed`: reads the values of options, in the same way for every kernel.
//! 4. The kernels:
//!    - [`mandelbrot`]: escape times of z ← z² + c, as images and videos.
//!    - [`weather`]: a shallow-water ensemble simulation.
//!    - [`noop`]: empty tasks, for measuring scheduling overhead.
//! 5. [`measure`]: measures kernel throughput against the CPU's peak.
//!
//! To add a kernel, write one module and list it in [`KERNELS`].

#![deny(unsafe_code)]

mod decode;
pub mod kernel;
pub mod mandelbrot;
pub mod measure;
pub mod noop;
pub mod picture;
mod prepared;
mod simd;
mod task_state;
mod typed;
pub mod weather;

pub use decode::ParamsError;
pub use prepared::Prepared;

pub use kernel::{
    Cancel, Compute, ComputeError, Kernel, OptionError, OptionSpec, OutputKind, OutputSpec, Outputs, Piece, Plan,
    Request, Results, Sink, SinkReport,
};

/// Version of the kernels' results. It is part of the identity of stored tasks, so it does not follow the package version:
/// changing it prevents `titan resume` and `--reuse` from matching earlier batches.
pub const VERSION: &str = "0.1.0";

/// All built-in kernels.
pub static KERNELS: &[&dyn Kernel] =
    &[&mandelbrot::Mandelbrot, &mandelbrot::zoom::Zoom, &weather::Weather, &noop::Noop];

/// Finds the kernel with this name.
pub fn find(name: &str) -> Option<&'static dyn Kernel> {
    KERNELS.iter().copied().find(|kernel| kernel.name() == name)
}
