//! A piecewise-linear mapping from iteration counts to positions in a cyclic color gradient.
//!
//! Videos use it because the counts in their frames range from tens to millions.

use std::fmt;
use std::str::FromStr;

const MAX_CONTROL_POINTS: usize = 1 << 18;

/// A non-decreasing, piecewise-linear function from iteration counts (1 or more) to gradient positions, measured in
/// cycles of the gradient.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct PaletteRamp {
    /// Control points as `(count, position)`, in ascending order. Never empty.
    points: Vec<(f64, f64)>,
}

impl PaletteRamp {
    /// Creates a ramp. Returns `None` unless the points are in range, their counts increase and their positions never
    /// decrease.
    pub(super) fn new(points: Vec<(f64, f64)>) -> Option<Self> {
        let is_in_range =
            |(count, position): (f64, f64)| (1.0..1e10).contains(&count) && (0.0..1e9).contains(&position);
        let is_valid = points.iter().all(|point| is_in_range(*point))
            && points.is_sorted_by(|previous, next| previous.0 < next.0 && previous.1 <= next.1);
        (is_valid && (1..=MAX_CONTROL_POINTS).contains(&points.len())).then_some(Self { points })
    }

    /// Returns the gradient position for `count`. The position is constant before the first control point and after the
    /// last.
    ///
    /// Segment `i` starts at control point `i`. `segment_hint` is the segment to try first, and is updated to the
    /// segment that was used. Adjacent samples usually fall in the same segment, so the hint avoids most binary
    /// searches.
    #[inline]
    pub(super) fn position_at(&self, count: f64, segment_hint: &mut usize) -> f64 {
        let points = &self.points[..];
        let contains_count = |segment: usize| {
            points.get(segment).is_none_or(|point| point.0 <= count)
                && points.get(segment + 1).is_none_or(|next| count < next.0)
        };
        if !contains_count(*segment_hint) {
            *segment_hint = points.partition_point(|point| point.0 <= count).saturating_sub(1);
        }
        let (start, Some(end)) = (points[*segment_hint], points.get(*segment_hint + 1)) else {
            return points[*segment_hint].1;
        };
        let t = (count - start.0) / (end.0 - start.0);
        start.1 + (end.1 - start.1) * t.max(0.0)
    }
}

/// Formats the control points as comma-separated `count:position` pairs.
impl fmt::Display for PaletteRamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let points: Vec<String> = self.points.iter().map(|(count, position)| format!("{count}:{position}")).collect();
        f.write_str(&points.join(","))
    }
}

impl FromStr for PaletteRamp {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let parse_point = |text: &str| {
            let (count, position) = text.split_once(':')?;
            Some((count.parse().ok()?, position.parse().ok()?))
        };
        text.split(',').map(parse_point).collect::<Option<_>>().and_then(Self::new).ok_or(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interpolation_is_independent_of_segment_hint() {
        let ramp = PaletteRamp::new(vec![(1.0, 0.0), (5.0, 2.0), (6.0, 2.0), (10.0, 4.0)]).unwrap();
        for segment_hint in 0..4 {
            let positions =
                [1.0, 2.0, 5.5, 8.0, 10.0, 1e9].map(|count| ramp.position_at(count, &mut segment_hint.clone()));
            assert_eq!(positions, [0.0, 0.5, 2.0, 3.0, 4.0, 4.0]);
        }
    }

    #[test]
    fn text_round_trips_and_invalid_text_is_rejected() {
        let ramp = PaletteRamp::new(vec![(1.0, 0.0), (5.125, 2.001)]).unwrap();
        assert_eq!(ramp.to_string(), "1:0,5.125:2.001");
        assert_eq!(ramp.to_string().parse(), Ok(ramp));
        for text in ["", "1", "1:0,1:2", "1:3,2:2", "0:1", "1:NaN", "1:-1", "1:0,"] {
            assert_eq!(text.parse::<PaletteRamp>(), Err(()), "{text}");
        }
    }
}
