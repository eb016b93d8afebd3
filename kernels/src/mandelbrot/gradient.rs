//! Builds the lookup table (LUT) of a cyclic color gradient by monotone cubic interpolation between its color stops.
//!
//! The computation uses only +, -, * and / on f64, so the table is bit-identical on every machine.

/// Number of entries in a lookup table. At this size, an 8-bit channel changes by only about 1 between adjacent
/// entries.
pub(super) const LUT_SIZE: usize = 4096;

/// Maximum number of stops in a gradient.
pub(super) const MAX_STOPS: usize = 4096;

/// A position in the gradient, in `0.0..1.0`, and the RGB color at that position.
pub(super) type ColorStop = (f64, [u8; 3]);

/// The lookup table of a gradient, with colors packed as 0x00BBGGRR.
pub(super) type GradientLut = Box<[u32; LUT_SIZE]>;

/// Builds the lookup table of a gradient. `stops` must be sorted by position.
pub(super) fn build_lut(stops: &[ColorStop]) -> GradientLut {
    let mut lut = Box::new([0; LUT_SIZE]);
    let slopes: Vec<[f64; 3]> = (0..stops.len()).map(|i| slopes_at(stops, i)).collect();
    for (index, color) in lut.iter_mut().enumerate() {
        *color = interpolate(stops, &slopes, index as f64 / LUT_SIZE as f64);
    }
    lut
}

/// Returns the position and color of the stop at index `i + offset`, wrapping around at both ends of `stops`.
///
/// Wrapping shifts the position by a full cycle, so the returned position may be below 0 or above 1.
fn cyclic_stop(stops: &[ColorStop], i: usize, offset: isize) -> (f64, [f64; 3]) {
    let count = stops.len() as isize;
    let index = i as isize + offset;
    let (position, color) = stops[index.rem_euclid(count) as usize];
    (position + index.div_euclid(count) as f64, color.map(f64::from))
}

/// Returns the slope of each channel at stop `i`.
///
/// The slope is the harmonic mean of the slopes of the two adjacent segments, or 0 at a local extremum. This keeps the
/// interpolation from overshooting the stops.
fn slopes_at(stops: &[ColorStop], i: usize) -> [f64; 3] {
    let [previous, current, next] = [-1, 0, 1].map(|offset| cyclic_stop(stops, i, offset));
    std::array::from_fn(|channel| {
        let left_slope = (current.1[channel] - previous.1[channel]) / (current.0 - previous.0);
        let right_slope = (next.1[channel] - current.1[channel]) / (next.0 - current.0);
        if left_slope * right_slope > 0.0 { 2.0 * left_slope * right_slope / (left_slope + right_slope) } else { 0.0 }
    })
}

/// Returns the packed color at `position` in the gradient.
fn interpolate(stops: &[ColorStop], slopes: &[[f64; 3]], position: f64) -> u32 {
    let last = stops.len() - 1;
    let (i, position) = match stops.iter().rposition(|stop| stop.0 <= position) {
        Some(i) => (i, position),
        // A position before the first stop lies in the segment that starts at the last stop of the previous cycle.
        None => (last, position + 1.0),
    };
    let start_stop = cyclic_stop(stops, i, 0);
    let end_stop = cyclic_stop(stops, i, 1);
    let start_slopes = slopes[i];
    let end_slopes = slopes[(i + 1) % stops.len()];
    let segment_length = end_stop.0 - start_stop.0;
    let t = (position - start_stop.0) / segment_length;
    let channels: [u32; 3] = std::array::from_fn(|channel| {
        let start = HermiteKnot { value: start_stop.1[channel], slope: start_slopes[channel] * segment_length };
        let end = HermiteKnot { value: end_stop.1[channel], slope: end_slopes[channel] * segment_length };
        hermite(t, &start, &end).clamp(0.0, 255.0).round_ties_even() as u32
    });
    channels[0] | channels[1] << 8 | channels[2] << 16
}

/// A channel's value at one end of a spline segment, and its slope with respect to the spline parameter t.
struct HermiteKnot {
    value: f64,
    slope: f64,
}

/// Evaluates the cubic Hermite spline that passes through `start` at t = 0 and `end` at t = 1.
fn hermite(t: f64, start: &HermiteKnot, end: &HermiteKnot) -> f64 {
    let one_minus_t = 1.0 - t;
    let start_term = start.value * (1.0 + 2.0 * t) + start.slope * t;
    let end_term = end.value * (1.0 + 2.0 * one_minus_t) - end.slope * one_minus_t;
    one_minus_t * one_minus_t * start_term + t * t * end_term
}

#[cfg(test)]
mod tests {
    use super::*;

    const STOPS: [ColorStop; 3] = [(0.125, [0, 0, 255]), (0.5, [255, 128, 0]), (0.75, [255, 0, 10])];

    fn unpack_rgb(color: u32) -> [i32; 3] {
        [0, 8, 16].map(|shift| (color >> shift & 255) as i32)
    }

    #[test]
    fn lut_reproduces_stop_colors() {
        let lut = build_lut(&STOPS);
        for (position, color) in STOPS {
            assert_eq!(unpack_rgb(lut[(position * LUT_SIZE as f64) as usize]), color.map(i32::from));
        }
    }

    #[test]
    fn lut_is_continuous_including_wraparound() {
        let lut = build_lut(&STOPS);
        for i in 0..LUT_SIZE {
            let color = unpack_rgb(lut[i]);
            let next_color = unpack_rgb(lut[(i + 1) % LUT_SIZE]);
            assert!(
                (0..3).all(|channel| (color[channel] - next_color[channel]).abs() <= 2),
                "{color:?} and {next_color:?} at {i}"
            );
        }
    }
}
