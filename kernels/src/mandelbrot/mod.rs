//! Escape times of z <- z² + c as a kernel: a task is a tile, and the sink joins tiles to a picture.
//!
//! # Layout
//! `scene` reads the `options` into `params`, with `views`, `location` and `coloring` (`palettes`, `palette_file`), and `tiles` cuts the picture.
//! `render` computes a tile: `escape` computes the points of the `grid`, with `shortcuts`, or `deep` those of a narrower picture, and `tile` holds them; `bands` compresses them. `limit`
//! finds a limit of iterations, `shading` darkens what is near the set, and `samples` averages the points of a pixel. `plan` describes a picture before it is computed, and `sink`
//! writes it. `zoom` is the kernel for films, whose colours follow a `ramp`. `sheet` is a map, of which hosts send `heights` that can be coloured again and again.

mod bands;
mod coloring;
#[macro_use]
mod deep;
pub mod escape;
mod gradient;
pub mod grid;
pub mod heights;
mod limit;
mod location;
mod options;
mod palette_file;
mod palettes;
pub mod params;
mod plan;
mod preview;
mod ramp;
mod render;
mod samples;
pub mod scene;
mod shading;
pub mod sheet;
mod shortcuts;
mod sink;
pub(crate) mod tile;
mod tile_files;
pub mod tiles;
pub mod views;
pub mod zoom;

use crate::simd::Simd;
use crate::{Compute, ComputeError, Kernel, OptionError, OptionSpec, OutputSpec, Plan, Request};
pub use deep::Minibrot;
pub use options::FORMAT_2;
pub use palettes::NAMES as PALETTE_NAMES;
use params::Params;
use plan::Picture;
pub use render::Tiles;
use scene::Scene;
use sheet::Surface;

/// The Mandelbrot kernel.
#[derive(Debug, Clone, Copy)]
pub struct Mandelbrot;

impl Kernel for Mandelbrot {
    fn name(&self) -> &'static str {
        "mandelbrot"
    }

    fn about(&self) -> &'static str {
        "Render an image of the Mandelbrot set at any location and size"
    }

    fn examples(&self) -> &'static str {
        "titan run mandelbrot\n    Render the whole set at 4096x4096 to mandelbrot.png\n\
         titan run mandelbrot --view seahorse --palette fire -o seahorse.png\n    Render a preset location\n\
         titan run mandelbrot --center -0.746,0.102 --width 0.004 --size 16384x16384 -o big.png\n\
         \x20   Render a custom location and size\n\
         titan run mandelbrot --view flake --size 1920x1080 --samples 4 -o flake.png\n    Render a deep zoom, beyond 64-bit precision\n\
         titan run mandelbrot --location place.kfr -o place.jpg\n    Render a location saved by Kalles Fraktaler as a JPEG\n\
         titan run mandelbrot --location flake.png --size 3840x2160 -o large.png\n    Render an earlier image again at another size\n\
         titan run mandelbrot --view titan --counts counts.npy --tiles-dir tiles\n\
         \x20   Also write the iteration counts for NumPy, and each tile as an image"
    }

    fn options(&self) -> &'static [OptionSpec] {
        options::OPTIONS
    }

    fn outputs(&self) -> &'static [OutputSpec] {
        options::OUTPUTS
    }

    fn plan(&self, request: &Request) -> Result<Box<dyn Plan>, OptionError> {
        let Scene { params, description, notices, orbit, .. } = Scene::of(request)?;
        Ok(Box::new(Picture { params, outputs: request.outputs.clone(), description, notices, orbit }))
    }

    fn planning(&self) -> &'static str {
        limit::SEARCHING
    }

    fn load(&self, params: &[u8]) -> Result<Box<dyn Compute>, ComputeError> {
        if let Some(surface) = Surface::load(params) {
            return Ok(Box::new(surface?));
        }
        Ok(Box::new(Tiles::new(Params::decode(params)?, Simd::chosen())))
    }
}
