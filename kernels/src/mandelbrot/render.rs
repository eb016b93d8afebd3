//! Computes the tiles of an image on a host: iterates their points, then colors, shades and averages them.

use std::sync::Arc;

use super::deep::{self, Deep, Part, Place, Preloaded};
use super::grid::Rect;
use super::palettes::Palette;
use super::params::Params;
use super::tile::{self, TilePainter};
use super::{bands, escape, limit, samples, shading};
use crate::simd::Simd;
use crate::{Cancel, Compute, ComputeError, Prepared};

/// Width below which colours begin at the picture's least count. 64-bit numbers draw no picture so narrow, so that its colours don't depend
/// on its size.
const WIDEST_FROM_LEAST: f64 = 1e-14;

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
        Self { simd, ..Self::of_film(params, palette, None) }
    }

    /// Makes a picture for a film, with the film's colours and an orbit that reaches far enough.
    pub(super) fn of_film(params: Params, palette: Arc<Palette>, deep: Option<Deep>) -> Self {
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
    pub(super) fn draw(&self, task: u32, source: &Source<'_>, cancel: &Cancel) -> Result<Vec<u8>, ComputeError> {
        let layout = self.params.layout(task);
        let rect = self.params.tiling.rect(task);
        let mut result = vec![0; layout.bytes() as usize];
        let colored = self.floor(cancel)?..self.params.iterations;
        // Both closures paint a rectangle of points, and return the sum of their counts.
        let points = |rect, layout, result: &mut [u8], heights: &mut [f64]| {
            let mut painter = TilePainter::new(&self.palette, colored.clone(), layout, result, heights);
            source(rect, &mut painter).map(|()| painter.sum())
        };
        let paint = |rect, layout, result: &mut [u8]| match self.params.colours.are_shaded() {
            true => shading::shade(&self.params, rect, layout, result, points),
            false => points(rect, layout, result, &mut []),
        };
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

    /// Computes a rectangle of points.
    fn compute_points(&self, rect: Rect, painter: &mut TilePainter<'_>, cancel: &Cancel) -> Result<(), ComputeError> {
        let params = &self.params;
        let limit = self.params.iterations;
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
