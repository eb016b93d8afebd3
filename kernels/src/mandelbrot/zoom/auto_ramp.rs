//! Chooses a video's palette ramp, which maps iteration counts to gradient positions.
//!
//! One ramp serves all frames, so a point keeps its color throughout the video. Every frame should show enough of the
//! gradient, whether its counts span ten iterations or many thousands.
//!
//! The counts are sampled along a spiral from the edge of the first frame to the center of the last. The spiral's
//! radius halves with each *octave*. The quantiles of each frame's counts divide them into intervals. Each interval
//! must span a fixed share of the gradient, which gives the ramp a minimum slope there. Where intervals overlap, the
//! ramp takes the steepest slope.

use std::collections::BinaryHeap;
use std::sync::Arc;

use rayon::prelude::*;

use crate::CancelFlag;
use crate::mandelbrot::deep::{DeepLocation, PerturbationReference, ReferenceOrbit, ScaledComplex};
use crate::mandelbrot::escape::{Cancelled, Simd};
use crate::mandelbrot::palettes::smooth_count;
use crate::mandelbrot::params::ImageParams;
use crate::mandelbrot::ramp::PaletteRamp;
use crate::mandelbrot::rules::Arithmetic;

/// Radius of a disk with about the area of a frame, as a fraction of [`DeepLocation::max_offset`].
const FRAME_RADIUS_RATIO: f64 = 0.55;
const SAMPLES_PER_OCTAVE: u32 = 48;
/// Number of consecutive octaves in a *band*. The samples of a band share an iteration limit and a
/// [`PerturbationReference`].
const OCTAVES_PER_BAND: u32 = 64;
/// Number of octaves of the spiral that count as visible in a frame. Deeper samples cover only about 1% of its area.
const VISIBLE_OCTAVES: u32 = 3;
/// Angle between consecutive samples, in turns. The golden ratio distributes them most evenly.
const TURNS_PER_SAMPLE: f64 = 0.618_033_988_749_894_9;
/// The quantiles that divide a frame's counts into intervals. Each interval gets an equal share of the gradient.
const QUANTILES: [f64; 5] = [0.05, 0.25, 0.5, 0.75, 0.95];
/// Minimum number of gradient cycles that each interval spans.
const CYCLES_PER_INTERVAL: f64 = 0.1;
/// Minimum width of an interval, in iterations. This caps the slope of the ramp.
const MIN_INTERVAL_WIDTH: f64 = 0.5;
/// Width of the interval for the corners of the first frame, relative to that of the lowest interval.
const PRECEDING_WIDTH_RATIO: f64 = 4.0;
/// Smooth (fractional) iteration counts are rounded to multiples of `1 / COUNT_RESOLUTION`.
const COUNT_RESOLUTION: f64 = 8.0;
/// Maximum number of consecutive points that [`simplify_polyline`] merges into one segment.
const MAX_SEGMENT_POINTS: usize = 100;
/// Maximum error that [`simplify_polyline`] may introduce, in gradient cycles.
const TOLERANCE_CYCLES: f64 = 0.01;

/// Smooth iteration counts along the spiral, from the outside in. A sample that did not escape is infinite.
struct SpiralSamples(Vec<f64>);

/// A range of counts that should span at least [`CYCLES_PER_INTERVAL`] of the gradient.
#[derive(Debug, Clone, Copy)]
struct CountInterval {
    start: f64,
    end: f64,
}

impl CountInterval {
    fn new(start: f64, end: f64) -> Self {
        Self { start, end: end.max(start + MIN_INTERVAL_WIDTH) }
    }

    /// Returns a wider interval that ends where this one starts, unless no count is that low.
    fn preceding(&self) -> Option<Self> {
        let start = (self.start - PRECEDING_WIDTH_RATIO * (self.end - self.start)).max(1.0);
        (start < self.start).then(|| Self::new(start, self.start))
    }

    fn required_slope(&self) -> f64 {
        CYCLES_PER_INTERVAL / (self.end - self.start)
    }
}

/// Builds the ramp for a video that zooms in by `octaves` and ends at `final_location`.
pub(super) fn build_ramp(
    final_location: &DeepLocation,
    orbit: &Arc<ReferenceOrbit>,
    last_frame: &ImageParams,
    octaves: f64,
) -> PaletteRamp {
    let cancel = CancelFlag::default();
    let radius = final_location
        .max_offset(last_frame.tiling.size)
        .mul_parts(FRAME_RADIUS_RATIO * libm::exp2(octaves.fract()), 0.0)
        .mul_pow2(octaves as i32);
    let octaves = octaves.ceil() as u32;
    let spiral = SpiralSamples::sample(orbit, radius, octaves + VISIBLE_OCTAVES, last_frame.max_iterations, &cancel)
        .expect("the cancel flag is never set");
    let mut intervals: Vec<CountInterval> =
        (0..=octaves * 2).flat_map(|half_octave| spiral.frame_intervals(half_octave)).collect();
    if last_frame.arithmetic == Arithmetic::Current {
        // The ramp is flat below its first interval, and the corners of the first frame have lower counts than that.
        let lowest_interval = intervals.iter().min_by(|a, b| a.start.total_cmp(&b.start));
        intervals.extend(lowest_interval.and_then(CountInterval::preceding));
    }
    ramp_from_intervals(intervals, f64::from(last_frame.max_iterations))
}

impl SpiralSamples {
    /// Samples a spiral that starts at `radius` from the center and winds inward for `octaves`.
    ///
    /// The deepest band is sampled first. Its median count then lowers the iteration limit for the shallower bands.
    fn sample(
        orbit: &Arc<ReferenceOrbit>,
        radius: ScaledComplex,
        octaves: u32,
        max_iterations: u32,
        cancel: &CancelFlag,
    ) -> Result<Self, Cancelled> {
        let mut counts = vec![f64::INFINITY; (octaves * SAMPLES_PER_OCTAVE) as usize];
        let mut band_max_iterations = max_iterations;
        for band in (0..octaves.div_ceil(OCTAVES_PER_BAND)).rev() {
            let first_octave = band * OCTAVES_PER_BAND;
            let radius = radius.mul_pow2(-(first_octave as i32));
            let reference = PerturbationReference::from_orbit(Arc::clone(orbit), radius, band_max_iterations);
            let counts = &mut counts[(first_octave * SAMPLES_PER_OCTAVE) as usize..];
            let offset = |sample_index: usize| {
                let scale = libm::exp2(-(sample_index as f64) / f64::from(SAMPLES_PER_OCTAVE));
                let turns = (f64::from(first_octave * SAMPLES_PER_OCTAVE) + sample_index as f64) * TURNS_PER_SAMPLE;
                let (sin, cos) = libm::sincos(turns.fract() * std::f64::consts::TAU);
                radius.mul_parts(scale * cos, scale * sin)
            };
            let offsets: Vec<ScaledComplex> =
                (0..counts.len().min((OCTAVES_PER_BAND * SAMPLES_PER_OCTAVE) as usize)).map(offset).collect();
            let iterate_chunk = |offsets: &[ScaledComplex]| {
                reference.iterate_pixels(Simd::selected(), offsets.iter().copied(), band_max_iterations, cancel)
            };
            let results = offsets
                .par_chunks(SAMPLES_PER_OCTAVE as usize)
                .map(iterate_chunk)
                .collect::<Result<Vec<_>, _>>()?
                .concat();
            for (count, result) in
                counts.iter_mut().zip(&results).filter(|(_, result)| result.count < band_max_iterations)
            {
                *count = (smooth_count(f64::from(result.total_iterations), result.magnitude_squared)
                    * COUNT_RESOLUTION)
                    .round()
                    / COUNT_RESOLUTION;
            }
            let mut escaped_counts: Vec<u32> = results.iter().map(|result| result.count).collect();
            escaped_counts.retain(|count| *count < band_max_iterations);
            escaped_counts.sort_unstable();
            if let Some(median) = escaped_counts.get(escaped_counts.len() / 2) {
                band_max_iterations = band_max_iterations.min(median.saturating_mul(3).max(1 << 10));
            }
        }
        Ok(Self(counts))
    }

    /// Returns the intervals between the area-weighted count quantiles of the frame that is `half_octave / 2` octaves
    /// deeper than the first frame.
    fn frame_intervals(&self, half_octave: u32) -> Vec<CountInterval> {
        let first_sample = (half_octave * SAMPLES_PER_OCTAVE / 2) as usize;
        let visible_counts =
            &self.0[first_sample..self.0.len().min(first_sample + (VISIBLE_OCTAVES * SAMPLES_PER_OCTAVE) as usize)];
        let area_weight =
            |sample_index: u32| libm::exp2(-2.0 * f64::from(sample_index) / f64::from(SAMPLES_PER_OCTAVE));
        let mut samples: Vec<(f64, f64)> = visible_counts.iter().copied().zip((0..).map(area_weight)).collect();
        samples.sort_by(|a, b| a.0.total_cmp(&b.0));
        let total_area: f64 = samples.iter().map(|sample| sample.1).sum();
        let mut cumulative_area = 0.0;
        let mut quantiles = QUANTILES.iter().peekable();
        let mut quantile_counts = Vec::new();
        for (count, area) in samples {
            cumulative_area += area;
            while quantiles.next_if(|quantile| **quantile * total_area <= cumulative_area).is_some() {
                quantile_counts.push(count);
            }
        }
        quantile_counts.retain(|count| count.is_finite());
        quantile_counts.array_windows().map(|&[low, high]| CountInterval::new(low, high)).collect()
    }
}

/// Builds a piecewise-linear ramp. At each count, its slope is the maximum required by the intervals that contain the
/// count.
fn ramp_from_intervals(mut intervals: Vec<CountInterval>, max_iterations: f64) -> PaletteRamp {
    intervals.sort_by(|a, b| a.start.total_cmp(&b.start));
    let mut breakpoints: Vec<f64> = intervals.iter().flat_map(|interval| [interval.start, interval.end]).collect();
    breakpoints.sort_by(f64::total_cmp);
    breakpoints.dedup();
    // A max-heap of (slope, end) for the intervals that have started. An interval that has ended is removed once it
    // reaches the top.
    let mut active_intervals = BinaryHeap::new();
    let mut intervals = intervals.into_iter().peekable();
    let mut gradient_position = 0.0;
    let mut points = vec![(1.0, 0.0)];
    for (count, next_count) in breakpoints.iter().zip(&breakpoints[1.min(breakpoints.len())..]) {
        while let Some(interval) = intervals.next_if(|interval| interval.start <= *count) {
            // Positive floats sort in the same order as their bit patterns, which implement `Ord`.
            active_intervals.push((interval.required_slope().to_bits(), interval.end.to_bits()));
        }
        while active_intervals.peek().is_some_and(|(_, end_bits)| f64::from_bits(*end_bits) <= *count) {
            active_intervals.pop();
        }
        if *count > 1.0 {
            points.push((*count, gradient_position));
        }
        gradient_position +=
            active_intervals.peek().map_or(0.0, |(slope_bits, _)| f64::from_bits(*slope_bits) * (next_count - count));
    }
    // Beyond the last interval, halve the slope with each segment until the ramp reaches the iteration limit.
    if let [.., second_last, last] = breakpoints[..] {
        let mut width = (last - second_last).max(MIN_INTERVAL_WIDTH);
        let mut count = last;
        while count < max_iterations {
            points.push((count, gradient_position));
            count += width;
            gradient_position += CYCLES_PER_INTERVAL;
            width *= 2.0;
        }
        points.push((count, gradient_position));
    }
    PaletteRamp::new(simplify_polyline(&points)).expect("the points are in ascending order")
}

/// Removes points that are within [`TOLERANCE_CYCLES`] of the segment that replaces them, and rounds the positions to
/// three decimal places.
fn simplify_polyline(points: &[(f64, f64)]) -> Vec<(f64, f64)> {
    let mut vertices = vec![points[0]];
    let mut start = 0;
    let mut end = 1;
    while end < points.len() {
        let start_point = points[start];
        let end_point = points[end];
        let interpolate = |count: f64| {
            start_point.1 + (end_point.1 - start_point.1) * (count - start_point.0) / (end_point.0 - start_point.0)
        };
        let is_too_long = end - start > MAX_SEGMENT_POINTS;
        if is_too_long
            || points[start + 1..end].iter().any(|point| (interpolate(point.0) - point.1).abs() > TOLERANCE_CYCLES)
        {
            start = end - 1;
            vertices.push(points[start]);
        } else {
            end += 1;
        }
    }
    vertices.extend(points[1..].last());
    vertices.iter().map(|(count, position)| (*count, (position * 1000.0).round() / 1000.0)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn position_at(ramp: &PaletteRamp, count: f64) -> f64 {
        let mut segment_hint = 0;
        ramp.position_at(count, &mut segment_hint)
    }

    #[test]
    fn slope_follows_narrowest_overlapping_interval() {
        let ramp = ramp_from_intervals(
            vec![CountInterval::new(100.0, 200.0), CountInterval::new(140.0, 150.0), CountInterval::new(300.0, 300.0)],
            1e6,
        );
        let position_change = |from: f64, to: f64| position_at(&ramp, to) - position_at(&ramp, from);
        let is_near = |a: f64, b: f64| (a - b).abs() < 2.0 * TOLERANCE_CYCLES;
        assert!(
            is_near(position_change(140.0, 150.0), CYCLES_PER_INTERVAL)
                && is_near(position_change(300.0, 300.5), CYCLES_PER_INTERVAL)
        );
        assert!(
            is_near(position_change(100.0, 140.0), 0.4 * CYCLES_PER_INTERVAL)
                && is_near(position_change(150.0, 200.0), 0.5 * CYCLES_PER_INTERVAL)
        );
        assert!(
            position_change(1000.0, 1e6) > CYCLES_PER_INTERVAL
                && position_change(1000.0, 1e6) < 20.0 * CYCLES_PER_INTERVAL
        );
        assert_eq!(
            position_at(&ramp_from_intervals(Vec::new(), 50.0), 20.0),
            0.0,
            "a video of only interior points has a flat ramp"
        );
    }

    #[test]
    fn simplified_ramp_stays_within_tolerance() {
        let points: Vec<(f64, f64)> = (1..2000).map(|i| (f64::from(i), f64::from(i).sqrt())).collect();
        let simplified_points = simplify_polyline(&points);
        assert!(simplified_points.len() < 200, "{}", simplified_points.len());
        let ramp = PaletteRamp::new(simplified_points).unwrap();
        assert!(
            points
                .iter()
                .all(|(count, position)| (position_at(&ramp, *count) - position).abs() < 1.5 * TOLERANCE_CYCLES)
        );
    }
}
