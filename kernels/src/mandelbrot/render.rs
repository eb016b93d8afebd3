//! Renders the tiles of an image on a host: iterates the samples, then colors, shades and averages them.

use std::sync::Arc;

use super::deep::{self, DeepLocation, PerturbationReference, PreloadedOrbit, RenderRegion};
use super::grid::Rect;
use super::palettes::Palette;
use super::params::ImageParams;
use super::tile::{self, TilePainter};
use super::{bands, escape, iteration_limit, shading, supersampling};
use crate::simd::Simd;
use crate::{CancelFlag, Compute, ComputeError, SharedOnceCell};

/// If an image is narrower than this in the complex plane, its palette starts at the minimum iteration count by
/// default.
///
/// Such an image is rendered as a deep zoom at every resolution, so its colors do not depend on the resolution.
const MAX_WIDTH_FOR_AUTO_PALETTE_START: f64 = 1e-14;

/// A callback that passes the iteration results for a rectangle of samples to a painter.
type SampleSource<'a> = dyn Fn(Rect, &mut TilePainter<'_>) -> Result<(), ComputeError> + 'a;

/// Renders the tiles of one image.
#[derive(Debug)]
pub struct TileRenderer {
    params: ImageParams,
    palette: Arc<Palette>,
    simd: Simd,
    /// For a deep zoom, the high-precision orbit of the center, relative to which all samples are iterated.
    reference: SharedOnceCell<PerturbationReference>,
    /// For a deep zoom, the minimum iteration count among a sparse grid of probe points.
    min_count: SharedOnceCell<u32>,
    /// The reference orbit that planning already computed, if any.
    preloaded_orbit: PreloadedOrbit,
}

impl TileRenderer {
    /// Creates a renderer that uses the instruction set `simd`, or the fastest available one if the CPU lacks it.
    pub fn new(params: ImageParams, simd: Simd) -> Self {
        let palette = Arc::new(Palette::new(&params.palette, params.mapping));
        Self { simd, ..Self::with_palette(params, palette, None) }
    }

    /// Creates a renderer with a prebuilt palette, such as that of a video. If `reference` is set, its orbit must be
    /// long enough for this image.
    pub(super) fn with_palette(
        params: ImageParams,
        palette: Arc<Palette>,
        reference: Option<PerturbationReference>,
    ) -> Self {
        let reference = reference.map_or_else(SharedOnceCell::default, SharedOnceCell::with_value);
        Self {
            params,
            palette,
            simd: Simd::selected(),
            reference,
            min_count: SharedOnceCell::default(),
            preloaded_orbit: PreloadedOrbit::default(),
        }
    }

    /// Builds a tile's uncompressed result from the samples that `source` provides.
    pub(super) fn render_tile(
        &self,
        tile_index: u32,
        source: &SampleSource<'_>,
        cancel: &CancelFlag,
    ) -> Result<Vec<u8>, ComputeError> {
        let layout = self.params.tile_layout(tile_index);
        let rect = self.params.tiling.rect(tile_index);
        let mut result = vec![0; layout.total_bytes() as usize];
        let count_range = self.palette_start(cancel)?..self.params.max_iterations;
        // Both closures paint a rectangle of samples and return the sum of their iteration counts. `paint_rect` also
        // applies shading if the palette requires it.
        let paint_unshaded = |rect, layout, result: &mut [u8], smooth_counts: &mut [f64]| {
            let mut painter = TilePainter::new(&self.palette, count_range.clone(), layout, result, smooth_counts);
            source(rect, &mut painter).map(|()| painter.count_sum())
        };
        let paint_rect = |rect, layout, result: &mut [u8]| {
            if self.params.palette.is_shaded() {
                shading::shade(&self.params, rect, layout, result, paint_unshaded)
            } else {
                paint_unshaded(rect, layout, result, &mut [])
            }
        };
        let count_sum = match self.params.samples_per_axis {
            1 => paint_rect(rect, layout, &mut result)?,
            samples_per_axis => supersampling::supersample(samples_per_axis, rect, layout, &mut result, paint_rect)?,
        };
        result[..tile::HEADER_BYTES as usize].copy_from_slice(&count_sum.to_le_bytes());
        Ok(result)
    }

    /// Returns the iteration count at which the palette starts.
    fn palette_start(&self, cancel: &CancelFlag) -> Result<u32, ComputeError> {
        match (self.params.palette_start, &self.params.deep_location) {
            (Some(count), _) => Ok(count),
            (None, Some(location)) if self.params.width < MAX_WIDTH_FOR_AUTO_PALETTE_START => {
                self.estimate_min_count(location, cancel)
            }
            (None, _) => Ok(0),
        }
    }

    /// Estimates the minimum iteration count of a deep zoom, in which even the first sample to escape needs many
    /// thousands of iterations.
    fn estimate_min_count(&self, location: &DeepLocation, cancel: &CancelFlag) -> Result<u32, ComputeError> {
        let reference = self.reference(location, cancel)?;
        let limit = self.params.max_iterations;
        let probe_counts = || iteration_limit::probe_deep_counts(&reference, location, &self.params, limit, cancel);
        let find_min_count =
            || Ok(probe_counts()?.into_iter().filter(|count| *count < limit).min().unwrap_or_default());
        let min_count = self.min_count.get_or_try_init(cancel, find_min_count)?;
        Ok(*min_count)
    }

    /// Returns the reference orbit and its table for skipping iterations, computing both on first use.
    fn reference(
        &self,
        location: &DeepLocation,
        cancel: &CancelFlag,
    ) -> Result<Arc<PerturbationReference>, ComputeError> {
        let rules = self.params.orbit_rules(self.params.max_iterations);
        let compute_orbit = || location.compute_orbit(self.preloaded_orbit.take(), rules, cancel);
        let build_reference = || {
            Ok(PerturbationReference::from_orbit(
                compute_orbit()?,
                location.max_offset(self.params.sample_grid_size()),
                rules.max_iterations,
            ))
        };
        self.reference.get_or_try_init(cancel, build_reference)
    }

    /// Iterates the samples in `rect` and passes the results to `painter`.
    fn iterate_samples(
        &self,
        rect: Rect,
        painter: &mut TilePainter<'_>,
        cancel: &CancelFlag,
    ) -> Result<(), ComputeError> {
        let params = &self.params;
        let max_iterations = self.params.max_iterations;
        match &params.deep_location {
            None => escape::compute(self.simd, &params.sample_grid(), rect, params.rules(), painter, cancel)?,
            Some(location) => {
                let region =
                    RenderRegion { size: params.sample_grid_size(), rotation: params.rotation(), rect, max_iterations };
                deep::compute(self.simd, &*self.reference(location, cancel)?, location, region, painter, cancel)?;
            }
        }
        Ok(())
    }
}

impl Compute for TileRenderer {
    fn preload(&self, precomputed: &[u8]) {
        self.preloaded_orbit.set(precomputed);
    }

    fn compute(&self, task: u32, cancel: &CancelFlag) -> Result<Vec<u8>, ComputeError> {
        let task_count = self.params.tiling.tile_count();
        if task >= task_count {
            return Err(ComputeError::NoSuchTask { task, task_count });
        }
        let mut result =
            self.render_tile(task, &|rect, painter| self.iterate_samples(rect, painter, cancel), cancel)?;
        if self.params.tiling.is_band_aligned {
            bands::compress(&self.params, self.params.tile_layout(task), &mut result);
        }
        Ok(result)
    }
}
