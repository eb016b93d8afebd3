//! The `mandelbrot` kernel, an escape-time renderer for z <- z² + c. Each task renders one tile on a host, and the
//! tiles are then assembled into an image.
//!
//! # Modules
//!
//! - Options: `scene` resolves the `options` into `params`, using preset `views`, `location` files and the color
//!   options in `coloring`.
//! - Planning: `iteration_limit` chooses an iteration limit, `tiling` divides the image, and `plan` describes the
//!   tasks.
//! - Iteration: `grid` maps samples to the complex plane. `escape` iterates them in f64, skipping the interior points
//!   that `shortcuts` detects. `deep` handles deep zooms by perturbation, which iterates each sample's offset from one
//!   high-precision reference orbit. Both follow the `rules`.
//! - Color: `palettes` converts iteration counts to colors with a `gradient`, which may come from a `palette_file`.
//! - Rendering: `render` produces a tile's result in the layout that `tile` defines. It applies `shading` and
//!   `supersampling`, and `bands` compresses the pixels.
//! - Output: `sink` assembles the tiles into the image, `tile_files` writes each tile to its own file, and `preview`
//!   downscales tiles for the live preview.
//! - Video: `zoom` is the kernel for zoom videos, and `ramp` maps their iteration counts to gradient positions.
//! - Explorer: `sheet` computes the tiles of `titan explore`, each as an `iteration_buffer` that can be recolored.

mod bands;
mod coloring;
#[macro_use]
mod deep;
pub mod escape;
mod gradient;
pub mod grid;
pub mod iteration_buffer;
mod iteration_limit;
mod location;
mod options;
mod palette_file;
mod palettes;
pub mod params;
mod plan;
mod preview;
mod ramp;
mod render;
pub mod rules;
pub mod scene;
mod shading;
pub mod sheet;
mod shortcuts;
mod sink;
mod supersampling;
pub(crate) mod tile;
mod tile_files;
pub mod tiling;
pub mod views;
pub mod zoom;

use crate::simd::Simd;
use crate::{Compute, ComputeError, Kernel, KernelPlan, OptionError, OptionSpec, OutputSpec, PlanRequest};
pub use deep::Minibrot;
pub use options::{FORMAT_2, FORMAT_3};
pub use palettes::BUILTIN_NAMES as PALETTE_NAMES;
use params::ImageParams;
use plan::ImagePlan;
pub use render::TileRenderer;
use scene::FractalScene;
use sheet::SheetRenderer;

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

    fn plan(&self, request: &PlanRequest) -> Result<Box<dyn KernelPlan>, OptionError> {
        let FractalScene { params, location_text, notices, orbit, .. } = FractalScene::from_request(request)?;
        Ok(Box::new(ImagePlan { params, requested_outputs: request.outputs.clone(), location_text, notices, orbit }))
    }

    fn planning_message(&self) -> &'static str {
        iteration_limit::PLANNING_MESSAGE
    }

    fn load(&self, params: &[u8]) -> Result<Box<dyn Compute>, ComputeError> {
        // The tasks of `titan explore` also use this kernel, but have their own parameter encoding.
        if let Some(decode_result) = SheetRenderer::decode(params) {
            return Ok(Box::new(decode_result?));
        }
        Ok(Box::new(TileRenderer::new(ImageParams::decode(params)?, Simd::selected())))
    }
}
