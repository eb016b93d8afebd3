//! Continuous counts of points. They are coloured by the code that colours pictures, as often as one likes.
//!
//! As bytes, there is the least count (u32, little-endian), then each count above that, in as many bytes as all of them need, and then what
//! each continuous count has beyond the count (u16). No bytes are a square inside the set.

use std::sync::Arc;

use super::coloring::Coloring;
use super::escape::{Batch, Paint, SMOOTH_ESCAPE};
use super::grid::{Point, Rect};
use super::palettes::{Colours, MOST_POINTS, Mapping, Palette, continuous_count};
use super::params::Params;
use super::render::Tiles;
use super::samples;
use super::tile::{HEADER_BYTES, RGB_BYTES, TilePainter};
use super::tiles::Tiling;
use crate::picture::Size;
use crate::{Cancel, OptionError, Request};

/// Parts of a step in which the rest of a continuous count is kept.
const PARTS: f64 = 4096.0;
/// Steps that a point has beyond its continuous count when its |z|² is [`SMOOTH_ESCAPE`]: log2(log2(65536)) - 5.
const STEPS_BEYOND: f64 = -1.0;
const MAGNITUDES: [f64; MOST_POINTS] = [SMOOTH_ESCAPE; MOST_POINTS];

/// The continuous counts of a square of points, row by row from the top.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Heights {
    /// Points across and down.
    across: u32,
    /// Limit of steps; the count of points that haven't escaped.
    limit: u32,
    counts: Vec<u32>,
    /// Fractions of continuous counts, in [`PARTS`] of a step.
    rests: Vec<u16>,
}

impl Heights {
    /// Makes a square of points that are all inside the set, to be painted.
    pub(super) fn new(across: u32, limit: u32) -> Self {
        let points = across as usize * across as usize;
        Self { across, limit, counts: vec![limit; points], rests: vec![0; points] }
    }

    /// Points across and down.
    pub fn across(&self) -> u32 {
        self.across
    }

    /// Limit of steps with which it was computed.
    pub fn limit(&self) -> u32 {
        self.limit
    }

    /// Counts of the points that have escaped.
    pub fn escaped(&self) -> impl Iterator<Item = u32> {
        self.counts.iter().copied().filter(|&count| count < self.limit)
    }

    /// True if it shows the same with this limit of steps as if it were computed with it.
    pub fn serves(&self, limit: u32) -> bool {
        limit <= self.limit || self.counts.iter().all(|&count| count < self.limit)
    }

    /// Bytes that it takes in memory.
    pub fn bytes(&self) -> usize {
        self.counts.len() * (size_of::<u32>() + size_of::<u16>())
    }

    /// Encodes the points.
    pub(super) fn encode(&self) -> Vec<u8> {
        let least = self.escaped().min();
        let most = self.escaped().max();
        let Some((least, most)) = least.zip(most) else { return Vec::new() };
        // 0 is a point inside the set.
        let offset = |&count: &u32| if count < self.limit { count - least + 1 } else { 0 };
        let offsets = self.counts.iter().map(offset);
        let mut bytes = Vec::with_capacity(size_of::<u32>() + self.bytes());
        bytes.extend(least.to_le_bytes());
        match most - least + 1 {
            0..=0xff => bytes.extend(offsets.map(|offset| offset as u8)),
            0x100..=0xffff => bytes.extend(offsets.flat_map(|offset| (offset as u16).to_le_bytes())),
            _ => bytes.extend(offsets.flat_map(u32::to_le_bytes)),
        }
        bytes.extend(self.rests.iter().flat_map(|rest| rest.to_le_bytes()));
        bytes
    }

    /// Reads the points that a host has sent. None: these are no such points.
    pub fn decode(bytes: &[u8], across: u32, limit: u32) -> Option<Self> {
        let mut heights = Self::new(across, limit);
        if bytes.is_empty() {
            return Some(heights);
        }
        let (least, points) = bytes.split_first_chunk()?;
        let least = u32::from_le_bytes(*least);
        let count = heights.counts.len();
        let (offsets, rests) = points.split_at(points.len().checked_sub(count * size_of::<u16>())?);
        heights.rests.iter_mut().zip(rests.as_chunks().0).for_each(|(rest, two)| *rest = u16::from_le_bytes(*two));
        let counts = heights.counts.iter_mut();
        let set = |(count, offset): (&mut u32, u32)| {
            let sum = offset.checked_sub(1).map_or(limit, |above| least.saturating_add(above));
            *count = sum.min(limit);
        };
        match offsets.len() / count {
            _ if offsets.len() % count > 0 => return None,
            1 => counts.zip(offsets.iter().map(|offset| u32::from(*offset))).for_each(set),
            2 => counts.zip(offsets.as_chunks().0.iter().map(|two| u16::from_le_bytes(*two).into())).for_each(set),
            4 => counts.zip(offsets.as_chunks().0.iter().map(|four| u32::from_le_bytes(*four))).for_each(set),
            _ => return None,
        }
        Some(heights)
    }

    /// Paints the points of a rectangle as if they had just been computed.
    fn paint(&self, rect: Rect, painter: &mut TilePainter<'_>) {
        let mut index = [0; MOST_POINTS];
        let mut count = [0; MOST_POINTS];
        let mut steps = [0.0; MOST_POINTS];
        let mut length = 0;
        for row in 0..rect.height {
            let first = ((rect.top + row) * self.across + rect.left) as usize;
            let points = self.counts[first..].iter().zip(&self.rests[first..]).take(rect.width as usize);
            for (at, (&of_point, &rest)) in (u64::from(row) * u64::from(rect.width)..).zip(points) {
                if of_point == self.limit {
                    painter.inside(at);
                    continue;
                }
                index[length] = at;
                count[length] = of_point;
                steps[length] = f64::from(of_point) + f64::from(rest) / PARTS + STEPS_BEYOND;
                length += 1;
                if length == MOST_POINTS {
                    painter.batch(Batch { index: &index, count: &count, steps: &steps, magnitude: &MAGNITUDES });
                    length = 0;
                }
            }
        }
        let index = &index[..length];
        let count = &count[..length];
        let steps = &steps[..length];
        painter.batch(Batch { index, count, steps, magnitude: &MAGNITUDES[..length] });
    }
}

impl Paint for Heights {
    const NEEDS_MAGNITUDE: bool = true;

    #[inline(always)]
    fn batch(&mut self, Batch { index, count, steps, magnitude }: Batch<'_>) {
        for (((&index, &count), &steps), &magnitude) in index.iter().zip(count).zip(steps).zip(magnitude) {
            if count < self.limit {
                let rest = continuous_count(steps, magnitude) - f64::from(count);
                self.counts[index as usize] = count;
                self.rests[index as usize] = (rest * PARTS + 0.5) as u16;
            }
        }
    }

    #[inline(always)]
    fn inside(&mut self, _index: u64) {
        // All points are inside until they are painted.
    }
}

/// Colours for heights: those of a picture with these options.
#[derive(Debug, Clone)]
pub struct Look {
    colours: Colours,
    palette: Arc<Palette>,
    limit: u32,
    from_count: u32,
}

impl Look {
    /// Makes the colors that the palette options of `titan run mandelbrot` specify.
    ///
    /// # Errors
    /// An option is invalid.
    pub fn new(request: &Request) -> Result<Self, OptionError> {
        let coloring = Coloring::of(request)?;
        let palette = Arc::new(Palette::new(&coloring.palette.colours, coloring.mapping()));
        Ok(Self { colours: coloring.palette.colours, palette, limit: u32::MAX, from_count: 0 })
    }

    /// Returns the same colors, starting at `from_count`. Points with a count of `limit` or more are black.
    #[must_use]
    pub fn for_counts(&self, from_count: u32, limit: u32) -> Self {
        Self { limit, from_count, ..self.clone() }
    }

    /// True if points near the set are darkened, which videos do not support.
    pub fn is_shaded(&self) -> bool {
        self.colours.are_shaded()
    }

    /// Returns evenly spaced colors of the gradient, if there is one.
    pub fn swatch(&self, colors: usize) -> Vec<[u8; 3]> {
        let Palette::Smooth(table, _) = &*self.palette else { return Vec::new() };
        let rgb = |[red, green, blue, _]: [u8; 4]| [red, green, blue];
        (0..colors).map(|index| rgb(table[index * table.len() / colors].to_le_bytes())).collect()
    }

    /// Returns the red, green, blue and opacity of each pixel. A pixel has so many points across and down, whose light is averaged.
    ///
    /// # Panics
    /// Points are left over.
    pub fn colour(&self, heights: &Heights, samples: u32) -> Vec<u8> {
        assert!((1..=samples::MOST_ACROSS).contains(&samples) && heights.across.is_multiple_of(samples));
        let side = heights.across / samples;
        let params = Params {
            center: Point::new(0.0, 0.0),
            width: 1.0,
            tiling: Tiling::whole(Size::square(side)),
            iterations: self.limit,
            colours: self.colours.clone(),
            has_counts: false,
            deep: None,
            samples,
            from_count: Some(self.from_count),
            rotation_degrees: 0.0,
            mapping: Mapping::DEFAULT,
        };
        let tiles = Tiles::of_film(params, Arc::clone(&self.palette), None);
        let paint = |rect, painter: &mut TilePainter<'_>| {
            heights.paint(rect, painter);
            Ok(())
        };
        let result = tiles.draw(0, &paint, &Cancel::default()).expect("nothing is computed, and nobody cancels it");
        let colours = result[HEADER_BYTES as usize..].as_chunks::<{ RGB_BYTES as usize }>().0;
        let mut pixels = vec![u8::MAX; colours.len() * 4];
        pixels.as_chunks_mut::<4>().0.iter_mut().zip(colours).for_each(|(pixel, rgb)| pixel[..3].copy_from_slice(rgb));
        pixels
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn points_are_read_back_and_any_bytes_are_read_or_refused(
            points in proptest::collection::vec((prop_oneof![0..9u32, 0..=1000u32], any::<u16>()), 16),
            bytes in proptest::collection::vec(any::<u8>(), 0..120),
        ) {
            let mut heights = Heights::new(4, 1000);
            for (at, (count, rest)) in points.into_iter().enumerate() {
                heights.counts[at] = count;
                heights.rests[at] = if count < 1000 { rest } else { 0 };
            }
            let encoded = heights.encode();
            prop_assert!(encoded.is_empty() || Heights::decode(&encoded[..encoded.len() - 1], 4, 1000).is_none());
            prop_assert_eq!(Heights::decode(&encoded, 4, 1000), Some(heights));
            if let Some(heights) = Heights::decode(&bytes, 4, 1000) {
                prop_assert!(heights.counts.iter().all(|count| *count <= 1000));
            }
        }
    }

    #[test]
    fn a_higher_limit_needs_new_points_only_where_some_are_inside() {
        let mut heights = Heights::new(1, 100);
        assert!(heights.serves(100) && heights.serves(7) && !heights.serves(101));
        heights.counts[0] = 99;
        assert!(heights.serves(1000));
    }
}
