//! Escape times of z <- z² + c as a kernel: a task is a tile, and the sink joins tiles to a picture.
//!
//! # Layout
//! `scene` reads the `options` into `params`, with `views`, `location` and `coloring` (`palettes`, `palette_file`), and `tiles` cuts the picture.
//! `escape` computes the points of the `grid`, with `shortcuts`, or `deep` those of a narrower picture, and `tile` holds them; `bands` compresses them. `limit`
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

use std::sync::Arc;

use crate::{Cancel, Compute, ComputeError, Kernel, OptionError, OptionSpec, OutputSpec, Plan, Prepared, Request};
pub use deep::Minibrot;
use deep::{Deep, Part, Place, Preloaded};
use escape::Simd;
use grid::Rect;
pub use palettes::NAMES as PALETTE_NAMES;
use palettes::Palette;
use params::Params;
use plan::Picture;
use scene::Scene;
use sheet::Surface;
use tile::{Layout, TilePainter};

/// Width below which colours begin at the picture's least count. 64-bit numbers draw no picture so narrow, so that its colours don't depend
/// on its size.
const WIDEST_FROM_LEAST: f64 = 1e-14;

/// Internal option for a batch that was stored in format 1 or 2. It keeps that format's arithmetic, defaults, colors and encodings, so
/// that results from before and after an upgrade match.
pub const FORMAT_2: &str = "format-2";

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
            return surface.map(|surface| Box::new(surface) as _);
        }
        let params = Params::decode(params).map_err(|reason| ComputeError::BadParams { reason })?;
        Ok(Box::new(Tiles::new(params, Simd::chosen())))
    }
}

/// Paints the points of a rectangle.
type Source<'a> = dyn Fn(Rect, &mut TilePainter<'_>) -> Result<(), ComputeError> + 'a;

/// A picture whose tiles can be computed here.
#[derive(Debug)]
pub struct Tiles {
    params: Params,
    palette: Arc<Palette>,
    simd: Simd,
    deep: Prepared<Deep>,
    /// The least count of a deep picture.
    least: Prepared<u32>,
    preloaded: Preloaded,
}

impl Tiles {
    /// Makes tiles that are computed with this instruction set, or with the fastest that this CPU has.
    pub fn new(params: Params, simd: Simd) -> Self {
        let palette = Arc::new(Palette::new(&params.colours, params.mapping));
        Self {
            params,
            palette,
            simd,
            deep: Prepared::default(),
            least: Prepared::default(),
            preloaded: Preloaded::default(),
        }
    }

    /// Makes a picture for a film, with the film's colours and an orbit that reaches far enough.
    fn of_film(params: Params, palette: Arc<Palette>, deep: Option<Deep>) -> Self {
        let deep = deep.map_or_else(Prepared::default, Prepared::ready);
        Self {
            params,
            palette,
            simd: Simd::chosen(),
            deep,
            least: Prepared::default(),
            preloaded: Preloaded::default(),
        }
    }

    /// Makes a tile's result of points that `source` paints.
    fn draw(&self, task: u32, source: &Source<'_>, cancel: &Cancel) -> Result<Vec<u8>, ComputeError> {
        let (layout, rect) = (self.params.layout(task), self.params.tiling.rect(task));
        let mut result = vec![0; layout.bytes() as usize];
        let floor = self.floor(cancel)?;
        let paint = |rect, layout, result: &mut [u8]| self.paint((rect, layout), floor, result, source);
        let sum = match self.params.samples {
            1 => paint(rect, layout, &mut result)?,
            across => samples::average(across, rect, layout, &mut result, paint)?,
        };
        result[..tile::HEADER_BYTES as usize].copy_from_slice(&sum.to_le_bytes());
        Ok(result)
    }

    /// Returns the count at which colours begin.
    fn floor(&self, cancel: &Cancel) -> Result<u32, ComputeError> {
        match (self.params.from_count, &self.params.deep) {
            (Some(count), _) => Ok(count),
            (None, Some(place)) if self.params.width < WIDEST_FROM_LEAST => self.least(place, cancel),
            (None, _) => Ok(0),
        }
    }

    /// Returns the least count of a deep picture, whose first many thousand steps are the same for all pixels.
    fn least(&self, place: &Place, cancel: &Cancel) -> Result<u32, ComputeError> {
        let deep = self.deep(place, cancel)?;
        let limit = self.params.iterations;
        let counts = || limit::deep_counts(&deep, place, &self.params, limit, cancel);
        let least = || Ok(counts()?.into_iter().filter(|count| *count < limit).min().unwrap_or_default());
        let least = self.least.get(cancel, least)?;
        Ok(*least)
    }

    fn deep(&self, place: &Place, cancel: &Cancel) -> Result<Arc<Deep>, ComputeError> {
        let length = self.params.orbit_length(self.params.iterations);
        let orbit = || place.orbit(self.preloaded.take(), length, cancel);
        let make = || Ok(Deep::along(orbit()?, place.reach(self.params.points()), length));
        self.deep.get(cancel, make)
    }

    /// Paints a rectangle of points, and returns the sum of their counts.
    fn paint(
        &self,
        (rect, layout): (Rect, Layout),
        floor: u32,
        result: &mut [u8],
        source: &Source<'_>,
    ) -> Result<u64, ComputeError> {
        let params = &self.params;
        let points = |rect, layout, result: &mut [u8], heights: &mut [f64]| {
            let mut painter = TilePainter::new(&self.palette, (params.iterations, floor), layout, result, heights);
            source(rect, &mut painter).map(|()| painter.sum())
        };
        match params.colours.are_shaded() {
            true => shading::shade((params.points(), params.samples), rect, layout, result, points),
            false => points(rect, layout, result, &mut []),
        }
    }

    /// Computes a rectangle of points.
    fn compute_points(&self, rect: Rect, painter: &mut TilePainter<'_>, cancel: &Cancel) -> Result<(), ComputeError> {
        let (params, limit) = (&self.params, self.params.iterations);
        match &params.deep {
            None => escape::compute(self.simd, &params.grid(), rect, limit, painter, cancel)?,
            Some(place) => {
                let part = Part { size: params.points(), rotation: params.rotation(), rect, limit };
                deep::compute(self.simd, &*self.deep(place, cancel)?, place, part, painter, cancel)?;
            }
        }
        Ok(())
    }
}

impl Compute for Tiles {
    fn preload(&self, precomputed: &[u8]) {
        self.preloaded.set(precomputed);
    }

    fn compute(&self, task: u32, cancel: &Cancel) -> Result<Vec<u8>, ComputeError> {
        let tasks = self.params.tiling.count();
        if task >= tasks {
            return Err(ComputeError::NoSuchTask { task, tasks });
        }
        let mut result = self.draw(task, &|rect, painter| self.compute_points(rect, painter, cancel), cancel)?;
        if self.params.tiling.has_bands {
            bands::pack(&self.params, self.params.layout(task), &mut result);
        }
        Ok(result)
    }
}
