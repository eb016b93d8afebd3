//! Tests of the built-in kernels, through `titan run` and `titan explore`.

mod image_formats;
mod mandelbrot_render;
mod weather;
mod zoom;

#[cfg(target_os = "linux")]
mod explore;
#[cfg(target_os = "linux")]
mod memory;
