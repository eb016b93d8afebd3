//! Supplies a rectangle's pixels to the SIMD loops in row-major order.
//!
//! Three kinds of pixels bypass those loops:
//!
//! - Pixels in the main cardioid or the period-2 bulb are painted without iterating.
//! - Pixels near the bailout circle |c| = 2 are computed with the scalar loop.
//! - Pixels next to a known or suspected interior pixel (one that never escapes) become *candidates* for interior
//!   detection. A candidate is expected to converge to a cycle with the same period as its neighbor's.

use super::interior::MIN_ITERATION_LIMIT;
use super::{Cancelled, Painter, PixelBatch, scalar};
use crate::CancelFlag;
use crate::mandelbrot::grid::{Rect, SampleGrid};
use crate::mandelbrot::rules::IterationRules;
use crate::mandelbrot::shortcuts::{is_near_bailout_circle, never_escapes};

/// Number of pixels in a chunk, which is a part of a row that is classified and buffered at once. A chunk fits in the
/// L1 cache.
const CHUNK_LEN: usize = 256;

/// Maximum number of lanes that the main loop loads together.
pub(super) const MAX_GROUP_LANES: usize = 56;

/// Capacity of the buffer: the rest of the previous chunk, a new chunk, and padding for loading a partial group.
const BUFFER_LEN: usize = CHUNK_LEN + 2 * MAX_GROUP_LANES;

/// Classification of a pixel that goes to the main loop: no flag is set.
const NORMAL: u64 = 0;
/// Classification flag: the pixel is known never to escape.
const INTERIOR: u64 = 1;
/// Classification flag: the pixel is near the bailout circle.
const NEAR_BAILOUT: u64 = 2;

/// A pixel that has not been computed yet.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct PendingPixel {
    pub(super) re: f64,
    pub(super) im: f64,
    /// The row-major index within the rectangle, bit-cast to `f64` so that the same vector operations can move it.
    pub(super) index: f64,
}

/// A cursor over a rectangle's pixels, with a buffer of pixels that have to be iterated.
pub(super) struct PixelFeed<'a> {
    grid: &'a SampleGrid,
    rect: Rect,
    rules: IterationRules,
    /// Position of the next pixel to load into the buffer.
    row: u32,
    column: u32,
    /// The buffered pixels are at `start..end` in `re`, `im` and `index`.
    pub(super) start: usize,
    end: usize,
    pub(super) re: [f64; BUFFER_LEN],
    pub(super) im: [f64; BUFFER_LEN],
    pub(super) index: [f64; BUFFER_LEN],
    /// The period of the most recent known or suspected interior pixel in each column. The period is 0 if there is no
    /// such pixel, or if interior detection rejected it. Empty if the iteration limit is too low for interior
    /// detection.
    column_periods: Vec<u32>,
    /// Suspected interior pixels, each with the period of a neighboring pixel.
    pub(super) interior_candidates: Vec<(PendingPixel, u32)>,
    /// Candidates that interior detection has rejected, and that must go through the main loop.
    requeued_pixels: Vec<PendingPixel>,
}

impl<'a> PixelFeed<'a> {
    pub(super) fn new(grid: &'a SampleGrid, rect: Rect, rules: IterationRules) -> Self {
        let zeros = [0.0; BUFFER_LEN];
        let column_periods = vec![0; if rules.max_iterations < MIN_ITERATION_LIMIT { 0 } else { rect.width as usize }];
        Self {
            grid,
            rect,
            rules,
            row: 0,
            column: 0,
            start: 0,
            end: 0,
            re: zeros,
            index: zeros,
            im: zeros,
            column_periods,
            interior_candidates: Vec::new(),
            requeued_pixels: Vec::new(),
        }
    }

    /// Records the period of the interior pixel at `index` for its column. A period of 0 clears the record.
    pub(super) fn set_column_period(&mut self, index: u64, period: u32) {
        self.column_periods[(index % u64::from(self.rect.width)) as usize] = period;
    }

    /// Requeues a candidate that has escaped or could not be proven to be interior.
    pub(super) fn requeue(&mut self, pixel: PendingPixel) {
        self.set_column_period(pixel.index.to_bits(), 0);
        self.requeued_pixels.push(pixel);
    }

    #[inline(always)]
    pub(super) fn take_requeued(&mut self) -> Option<PendingPixel> {
        self.requeued_pixels.pop()
    }

    #[inline(always)]
    pub(super) fn buffered_count(&self) -> usize {
        self.end - self.start
    }

    /// Returns true until every pixel has been classified.
    #[inline(always)]
    pub(super) fn has_chunks(&self) -> bool {
        self.row < self.rect.height
    }

    /// Classifies the next chunk of the current row, and appends the pixels that have to be iterated to the buffer,
    /// which must hold less than a group.
    #[inline(always)]
    pub(super) fn load_chunk<P: Painter>(&mut self, painter: &mut P, cancel: &CancelFlag) -> Result<(), Cancelled> {
        if cancel.is_set() {
            return Err(Cancelled);
        }
        for buffer in [&mut self.re, &mut self.im, &mut self.index] {
            buffer.copy_within(self.start..self.end, 0);
        }
        let first = self.buffered_count();
        let len = (self.rect.width - self.column).min(CHUNK_LEN as u32) as usize;
        let first_column = self.rect.left + self.column;
        let first_index = u64::from(self.row) * u64::from(self.rect.width) + u64::from(self.column);
        let grid = *self.grid;
        let row = self.rect.top + self.row;
        let periods = self.neighbor_periods(len);
        let mut classifications = [NORMAL; CHUNK_LEN];
        let mut combined_flags = NORMAL;
        let points = self.re[first..first + len].iter_mut().zip(&mut self.im[first..first + len]);
        for (i, ((re, im), classification)) in points.zip(&mut classifications).enumerate() {
            (*re, *im) = grid.point(first_column + i as u32, row);
            *classification = (u64::from(never_escapes(*re, *im)) * INTERIOR)
                | (u64::from(is_near_bailout_circle(*re, *im)) * NEAR_BAILOUT);
            combined_flags |= *classification;
        }
        for (index, i) in self.index[first..first + len].iter_mut().zip(first_index..) {
            *index = f64::from_bits(i);
        }
        self.start = 0;
        self.end = first + len;
        if combined_flags != NORMAL || periods.is_some() {
            let periods = periods.unwrap_or([0; CHUNK_LEN]);
            self.end = first;
            for (i, (&classification, &period)) in classifications.iter().zip(&periods).enumerate().take(len) {
                let re = self.re[first + i];
                let im = self.im[first + i];
                let index = self.index[first + i];
                if classification & INTERIOR != 0 {
                    painter.paint_interior(index.to_bits());
                } else if classification != NORMAL {
                    paint_near_bailout((re, im), index.to_bits(), self.rules, painter, cancel)?;
                } else if period > 0 {
                    self.column_periods[self.column as usize + i] = period;
                    self.interior_candidates.push((PendingPixel { re, im, index }, period));
                } else {
                    self.re[self.end] = re;
                    self.im[self.end] = im;
                    self.index[self.end] = index;
                    self.end += 1;
                }
            }
        }
        self.column += len as u32;
        if self.column == self.rect.width {
            self.row += 1;
            self.column = 0;
        }
        Ok(())
    }

    /// Returns, for each of the next `len` pixels, the largest period recorded for its own or an adjacent column.
    /// Returns `None` if all of them would be 0.
    #[inline(always)]
    fn neighbor_periods(&self, len: usize) -> Option<[u32; CHUNK_LEN]> {
        let first_column = self.column as usize;
        let nearby_periods = self
            .column_periods
            .get(first_column.saturating_sub(1)..(first_column + len + 1).min(self.column_periods.len()))?;
        if nearby_periods.iter().fold(0, |combined, period| combined | period) == 0 {
            return None;
        }
        let mut periods = [0; CHUNK_LEN];
        for (i, period) in periods.iter_mut().enumerate().take(len) {
            let column = first_column + i;
            let left = column.checked_sub(1).map_or(0, |left| self.column_periods[left]);
            let right = self.column_periods.get(column + 1).copied().unwrap_or(0);
            *period = self.column_periods[column].max(left).max(right);
        }
        Some(periods)
    }
}

/// Computes and paints a pixel near the bailout circle, which needs an escape check after every iteration.
#[inline(always)]
fn paint_near_bailout<P: Painter>(
    (re, im): (f64, f64),
    index: u64,
    rules: IterationRules,
    painter: &mut P,
    cancel: &CancelFlag,
) -> Result<(), Cancelled> {
    let result = scalar::iterate_point(re, im, rules, cancel)?;
    painter.paint_batch(PixelBatch {
        indices: &[index],
        counts: &[result.count],
        total_iterations: &[f64::from(result.total_iterations)],
        magnitudes_squared: &[result.magnitude_squared],
    });
    Ok(())
}
