//! Places in a gradient by count, along a rising line. Films use one, since their frames have counts from ten to millions.

use std::fmt;
use std::str::FromStr;

/// The most points of a line.
const MOST_POINTS: usize = 1 << 18;

/// A line that never falls, from the count 1 on.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Ramp {
    /// Counts and their places, both in order; at least one.
    points: Vec<(f64, f64)>,
}

impl Ramp {
    /// Makes the line through points whose counts rise and whose places don't fall.
    pub(super) fn new(points: Vec<(f64, f64)>) -> Option<Self> {
        let is_one = |(count, place): (f64, f64)| (1.0..1e10).contains(&count) && (0.0..1e9).contains(&place);
        let is_line = points.iter().all(|point| is_one(*point))
            && points.is_sorted_by(|one, next| one.0 < next.0 && one.1 <= next.1);
        (is_line && (1..=MOST_POINTS).contains(&points.len())).then_some(Self { points })
    }

    /// Returns the place of a count. `near` is the number of the line's part where the search begins, and becomes that of the part where it
    /// ended: neighbours are mostly in the same.
    #[inline]
    pub(super) fn place(&self, count: f64, near: &mut usize) -> f64 {
        let points = &self.points[..];
        let is_in = |part: usize| {
            points.get(part).is_none_or(|point| point.0 <= count)
                && points.get(part + 1).is_none_or(|next| count < next.0)
        };
        if !is_in(*near) {
            *near = points.partition_point(|point| point.0 <= count).saturating_sub(1);
        }
        let (one, Some(next)) = (points[*near], points.get(*near + 1)) else { return points[*near].1 };
        let part = (count - one.0) / (next.0 - one.0);
        one.1 + (next.1 - one.1) * part.max(0.0)
    }
}

/// Writes the line as `count:place` and so on.
impl fmt::Display for Ramp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let points: Vec<String> = self.points.iter().map(|(count, place)| format!("{count}:{place}")).collect();
        f.write_str(&points.join(","))
    }
}

impl FromStr for Ramp {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let point = |text: &str| {
            let (count, place) = text.split_once(':')?;
            Some((count.parse().ok()?, place.parse().ok()?))
        };
        text.split(',').map(point).collect::<Option<_>>().and_then(Self::new).ok_or(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_are_on_the_line_wherever_the_search_begins() {
        let ramp = Ramp::new(vec![(1.0, 0.0), (5.0, 2.0), (6.0, 2.0), (10.0, 4.0)]).unwrap();
        for near in 0..4 {
            let places = [1.0, 2.0, 5.5, 8.0, 10.0, 1e9].map(|count| ramp.place(count, &mut near.clone()));
            assert_eq!(places, [0.0, 0.5, 2.0, 3.0, 4.0, 4.0]);
        }
    }

    #[test]
    fn what_was_written_is_read_back_and_nothing_else_is() {
        let ramp = Ramp::new(vec![(1.0, 0.0), (5.125, 2.001)]).unwrap();
        assert_eq!(ramp.to_string(), "1:0,5.125:2.001");
        assert_eq!(ramp.to_string().parse(), Ok(ramp));
        for text in ["", "1", "1:0,1:2", "1:3,2:2", "0:1", "1:NaN", "1:-1", "1:0,"] {
            assert_eq!(text.parse::<Ramp>(), Err(()), "{text}");
        }
    }
}
