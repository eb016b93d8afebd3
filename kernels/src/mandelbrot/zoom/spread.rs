//! Spreads a gradient over the counts of a film, so that each frame shows enough of it, whether its counts are many thousands apart or only
//! ten. A point keeps its colour throughout the film.
//!
//! Looks at points along a spiral from the first frame's edge into the middle of the last frame, and makes the line from counts to places in
//! the gradient as steep as the frame needs it that has these counts the closest together.

use std::collections::BinaryHeap;
use std::sync::Arc;

use rayon::prelude::*;

use crate::Cancel;
use crate::mandelbrot::deep::{Deep, Orbit, Place, Wide};
use crate::mandelbrot::escape::{Cancelled, Simd};
use crate::mandelbrot::palettes::continuous_count;
use crate::mandelbrot::params::Params;
use crate::mandelbrot::ramp::Ramp;

/// Radius of a disc as large as a frame, as a part of the distance that `Place::reach` returns.
const DISC: f64 = 0.55;
/// Points of the spiral for each halving of the width.
const POINTS: u32 = 48;
/// Halvings that have the same leaps.
const BAND: u32 = 64;
/// Halvings that a frame shows: what is nearer to its middle is a hundredth of it.
const SEEN: u32 = 3;
/// Turn from one point to the next, in circles: the golden ratio spreads them best.
const TURN: f64 = 0.618_033_988_749_894_9;
/// Parts of a frame's points, in order of their counts, that get the same part of the gradient.
const PARTS: [f64; 5] = [0.05, 0.25, 0.5, 0.75, 0.95];
/// Cycles of the gradient for each of these parts.
const CYCLES: f64 = 0.1;
/// The least difference of counts that gets so much.
const CLOSEST: f64 = 0.5;
/// Counts are rounded to this part of a step.
const GRAIN: f64 = 8.0;
/// The most points in a row that are left out of the line.
const MOST_LEFT_OUT: usize = 100;
/// How far the line may be from the exact one, in cycles.
const TOLERANCE: f64 = 0.01;

/// Counts of points at one depth after the other.
struct Spiral(Vec<f64>);

/// Part of the counts that should get some cycles of the gradient.
#[derive(Debug, Clone, Copy)]
struct Wish {
    from: f64,
    to: f64,
}

impl Wish {
    fn new(from: f64, to: f64) -> Self {
        Self { from, to: to.max(from + CLOSEST) }
    }

    fn steepness(&self) -> f64 {
        CYCLES / (self.to - self.from)
    }
}

/// Makes the line for a film that ends at this place, so many octaves deeper than it begins.
pub(super) fn spread(end: &Place, orbit: &Arc<Orbit>, last: &Params, octaves: f64) -> Ramp {
    let cancel = Cancel::default();
    let reach = end.reach(last.tiling.size).times(DISC * libm::exp2(octaves.fract()), 0.0).scaled(octaves as i32);
    let octaves = octaves.ceil() as u32;
    let spiral = Spiral::follow(orbit, reach, octaves + SEEN, last.iterations, &cancel).expect("nobody cancels it");
    let wishes = (0..=octaves * 2).flat_map(|half| spiral.wishes(half)).collect();
    line(wishes, f64::from(last.iterations))
}

impl Spiral {
    fn follow(orbit: &Arc<Orbit>, reach: Wide, octaves: u32, limit: u32, cancel: &Cancel) -> Result<Self, Cancelled> {
        let mut counts = vec![f64::INFINITY; (octaves * POINTS) as usize];
        let mut most = limit;
        for band in (0..octaves.div_ceil(BAND)).rev() {
            let first = band * BAND;
            let reach = reach.scaled(-(first as i32));
            let deep = Deep::along(Arc::clone(orbit), reach, most);
            let counts = &mut counts[(first * POINTS) as usize..];
            let offset = |number: usize| {
                let part = libm::exp2(-(number as f64) / f64::from(POINTS));
                let turn = (f64::from(first * POINTS) + number as f64) * TURN;
                let (sin, cos) = libm::sincos(turn.fract() * std::f64::consts::TAU);
                reach.times(part * cos, part * sin)
            };
            let offsets: Vec<Wide> = (0..counts.len().min((BAND * POINTS) as usize)).map(offset).collect();
            let compute = |offsets: &[Wide]| deep.escapes(Simd::chosen(), offsets.iter().copied(), most, cancel);
            let escapes = offsets.par_chunks(POINTS as usize).map(compute).collect::<Result<Vec<_>, _>>()?.concat();
            for (count, escape) in counts.iter_mut().zip(&escapes).filter(|(_, escape)| escape.count < most) {
                *count = (continuous_count(f64::from(escape.steps), escape.magnitude) * GRAIN).round() / GRAIN;
            }
            let mut escaped: Vec<u32> = escapes.iter().map(|escape| escape.count).collect();
            escaped.retain(|count| *count < most);
            escaped.sort_unstable();
            if let Some(median) = escaped.get(escaped.len() / 2) {
                most = most.min(median.saturating_mul(3).max(1 << 10));
            }
        }
        Ok(Self(counts))
    }

    /// Returns what a frame wishes, which is so many half octaves deep.
    fn wishes(&self, half: u32) -> Vec<Wish> {
        let first = (half * POINTS / 2) as usize;
        let seen = &self.0[first..self.0.len().min(first + (SEEN * POINTS) as usize)];
        let area = |number: u32| libm::exp2(-2.0 * f64::from(number) / f64::from(POINTS));
        let mut points: Vec<(f64, f64)> = seen.iter().copied().zip((0..).map(area)).collect();
        points.sort_by(|one, other| one.0.total_cmp(&other.0));
        let all: f64 = points.iter().map(|point| point.1).sum();
        let mut sum = 0.0;
        let mut parts = PARTS.iter().peekable();
        let mut counts = Vec::new();
        for (count, area) in points {
            sum += area;
            while parts.next_if(|part| **part * all <= sum).is_some() {
                counts.push(count);
            }
        }
        counts.retain(|count| count.is_finite());
        counts.windows(2).map(|two| Wish::new(two[0], two[1])).collect()
    }
}

/// Makes the line that is everywhere as steep as the steepest wish.
fn line(mut wishes: Vec<Wish>, limit: f64) -> Ramp {
    wishes.sort_by(|one, other| one.from.total_cmp(&other.from));
    let mut counts: Vec<f64> = wishes.iter().flat_map(|wish| [wish.from, wish.to]).collect();
    counts.sort_by(f64::total_cmp);
    counts.dedup();
    let mut open = BinaryHeap::new();
    let mut wishes = wishes.into_iter().peekable();
    let mut place = 0.0;
    let mut points = vec![(1.0, 0.0)];
    for (count, next) in counts.iter().zip(&counts[1.min(counts.len())..]) {
        while let Some(wish) = wishes.next_if(|wish| wish.from <= *count) {
            // Numbers above 0 are ordered as their bits are.
            open.push((wish.steepness().to_bits(), wish.to.to_bits()));
        }
        while open.peek().is_some_and(|(_, to)| f64::from_bits(*to) <= *count) {
            open.pop();
        }
        if *count > 1.0 {
            points.push((*count, place));
        }
        place += open.peek().map_or(0.0, |(steepness, _)| f64::from_bits(*steepness) * (next - count));
    }
    // Gives ever less to counts beyond those of all frames.
    if let [.., before, last] = counts[..] {
        let mut width = (last - before).max(CLOSEST);
        let mut count = last;
        while count < limit {
            points.push((count, place));
            count += width;
            place += CYCLES;
            width *= 2.0;
        }
        points.push((count, place));
    }
    Ramp::new(simplified(&points)).expect("its points are in order")
}

/// Leaves out points that are nearly on the line between others.
fn simplified(points: &[(f64, f64)]) -> Vec<(f64, f64)> {
    let mut kept = vec![points[0]];
    let mut from = 0;
    let mut to = 1;
    while to < points.len() {
        let one = points[from];
        let next = points[to];
        let on_line = |count: f64| one.1 + (next.1 - one.1) * (count - one.0) / (next.0 - one.0);
        let is_far = to - from > MOST_LEFT_OUT;
        if is_far || points[from + 1..to].iter().any(|point| (on_line(point.0) - point.1).abs() > TOLERANCE) {
            from = to - 1;
            kept.push(points[from]);
        } else {
            to += 1;
        }
    }
    kept.extend(points[1..].last());
    kept.iter().map(|(count, place)| (*count, (place * 1000.0).round() / 1000.0)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_line_is_as_steep_as_the_closest_counts_need_it() {
        let ramp = line(vec![Wish::new(100.0, 200.0), Wish::new(140.0, 150.0), Wish::new(300.0, 300.0)], 1e6);
        let rise = |from: f64, to: f64| ramp.place(to, &mut 0) - ramp.place(from, &mut 0);
        let is_near = |one: f64, other: f64| (one - other).abs() < 2.0 * TOLERANCE;
        assert!(is_near(rise(140.0, 150.0), CYCLES) && is_near(rise(300.0, 300.5), CYCLES));
        assert!(is_near(rise(100.0, 140.0), 0.4 * CYCLES) && is_near(rise(150.0, 200.0), 0.5 * CYCLES));
        assert!(rise(1000.0, 1e6) > CYCLES && rise(1000.0, 1e6) < 20.0 * CYCLES);
        assert_eq!(line(Vec::new(), 50.0).place(20.0, &mut 0), 0.0, "a film of the set's inside");
    }

    #[test]
    fn points_that_are_left_out_are_near_the_line() {
        let points: Vec<(f64, f64)> = (1..2000).map(|i| (f64::from(i), f64::from(i).sqrt())).collect();
        let few = simplified(&points);
        assert!(few.len() < 200, "{}", few.len());
        let ramp = Ramp::new(few).unwrap();
        assert!(points.iter().all(|(count, place)| (ramp.place(*count, &mut 0) - place).abs() < 1.5 * TOLERANCE));
    }
}
