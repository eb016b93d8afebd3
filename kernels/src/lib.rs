//! The computations built into Titan and its agents. Kernels are pure: they map parameters to bytes without I/O.
//!
//! On the local machine, a kernel turns options into a [`KernelPlan`], which defines the tasks and the outputs. The
//! plan's [`ResultSink`] assembles results, which arrive in any order, into those outputs. On each host, the kernel
//! decodes the plan's parameters into a [`Compute`], which computes each task on a single thread.
//!
//! # Layers
//! A module depends only on earlier layers, and no kernel depends on another.
//!
//! 1. [`kernel`] defines the kernel traits and their types. `simd` selects the instruction set, and [`FrameRate`]
//!    is the rate of a video.
//! 2. Shared building blocks:
//!    - [`raster`]: PNG and `.npy` writers.
//!    - [`SharedOnceCell`]: a value computed once and shared by all tasks on a host.
//!    - `decode`: helpers for decoding a plan's parameters.
//!    - `result_state`: tracks which results a sink has received.
//! 3. `option_parser` parses option values consistently across kernels.
//! 4. The kernels:
//!    - [`mandelbrot`]: escape times of z ← z² + c, as images and videos.
//!    - [`weather`]: a shallow-water ensemble simulation.
//!    - [`noop`]: empty tasks, for measuring scheduling overhead.
//! 5. [`benchmark`] measures kernel throughput against the CPU's floating-point peak.
//!
//! To add a kernel, write one module and list it in [`KERNELS`].

#![deny(unsafe_code)]

pub mod benchmark;
mod decode;
mod frame_rate;
pub mod kernel;
pub mod mandelbrot;
pub mod noop;
mod option_parser;
pub mod raster;
mod result_state;
mod shared_cell;
mod simd;
pub mod weather;

pub use decode::ParamsError;
pub use frame_rate::FrameRate;
pub use shared_cell::SharedOnceCell;

pub use kernel::{
    CancelFlag, Compute, ComputeError, Kernel, KernelPlan, OptionError, OptionSpec, OutputFactory, OutputKind,
    OutputSpec, PlanRequest, PreviewPatch, ResultReader, ResultSink, SinkReport,
};

/// Version of the kernels' output.
///
/// This version is part of each stored task's identity, so changing it prevents `titan resume` and `--reuse` from
/// matching earlier batches. It is therefore independent of the package version.
pub const VERSION: &str = "0.1.0";

/// All built-in kernels.
pub static KERNELS: &[&dyn Kernel] =
    &[&mandelbrot::Mandelbrot, &mandelbrot::zoom::Zoom, &weather::Weather, &noop::Noop];

/// Looks up a built-in kernel by name.
pub fn find(name: &str) -> Option<&'static dyn Kernel> {
    KERNELS.iter().copied().find(|kernel| kernel.name() == name)
}
