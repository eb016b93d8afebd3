//! Darkens points that are near the set. The continuous count rises ever faster towards the set, so its difference from neighbour to neighbour
//! tells the distance, at any depth and without a derivative.

use super::grid::Rect;
use super::params::Params;
use super::tile::{COUNT_BYTES, HEADER_BYTES, Layout, RGB_BYTES};
use crate::ComputeError;
use crate::picture::Size;

/// Rise of the continuous count from pixel to pixel at which a point has half of its light: the set is half a pixel away then.
const HALF: f64 = 3.0;

/// Computes the points of a rectangle, and darkens those near the set. `paint` computes points into a result of their own, and their continuous
/// counts, infinite inside the set.
pub(super) fn shade(
    params: &Params,
    rect: Rect,
    layout: Layout,
    result: &mut [u8],
    paint: impl FnOnce(Rect, Layout, &mut [u8], &mut [f64]) -> Result<u64, ComputeError>,
) -> Result<u64, ComputeError> {
    let across = params.samples;
    // Points of one pixel are compared with each other, since they are computed together.
    let group = if across > 1 { Size::square(across) } else { params.points() };
    let (left, width) = with_neighbours(rect.left, rect.width, group.width);
    let (top, height) = with_neighbours(rect.top, rect.height, group.height);
    let all = Rect { left, top, width, height };
    let of_all = Layout { pixels: all.pixels(), has_counts: true };
    let mut painted = vec![0; of_all.bytes() as usize];
    let mut heights = vec![0.0; all.pixels() as usize];
    paint(all, of_all, &mut painted, &mut heights)?;
    let place = |column: u32, row: u32| u64::from(row - top) * u64::from(width) + u64::from(column - left);
    let mut sum = 0;
    for row in rect.top..rect.top + rect.height {
        for column in rect.left..rect.left + rect.width {
            let point = place(column, row);
            let rise = |other: u64| heights[other as usize] - heights[point as usize];
            let x = rise(place(neighbour(column, group.width), row));
            let y = rise(place(column, neighbour(row, group.height)));
            let light = HALF / (HALF + (x * x + y * y).sqrt() * f64::from(across));
            let pixel = u64::from(row - rect.top) * u64::from(rect.width) + u64::from(column - rect.left);
            let colour = &painted[of_all.rgb_at(point) as usize..][..RGB_BYTES as usize];
            // Inside the set there is no light, and the colour is black.
            let shaded = colour.iter().map(|&value| (f64::from(value) * light + 0.5) as u8);
            result[layout.rgb_at(pixel) as usize..].iter_mut().zip(shaded).for_each(|(to, value)| *to = value);
            let count = &painted[of_all.count_at(point) as usize..][..COUNT_BYTES as usize];
            sum += u64::from(u32::from_le_bytes(count.try_into().expect("a count has that length")));
            if layout.has_counts {
                result[layout.count_at(pixel) as usize..][..count.len()].copy_from_slice(count);
            }
        }
    }
    Ok(sum)
}

/// Bytes that are needed beside a result for so many points.
pub(super) fn bytes(points: u64) -> u64 {
    HEADER_BYTES + points * (COUNT_BYTES + RGB_BYTES + size_of::<f64>() as u64)
}

/// The neighbour that a point is compared with: the next one of its group, or the one before if there is none.
fn neighbour(point: u32, group: u32) -> u32 {
    match (point + 1) % group {
        0 if group == 1 => point,
        0 => point - 1,
        _ => point + 1,
    }
}

/// Start and length of a row of points, with those that they are compared with.
fn with_neighbours(start: u32, length: u32, group: u32) -> (u32, u32) {
    let last = start + length - 1;
    let first = start.min(neighbour(start, group));
    let last = last.max(neighbour(last, group));
    (first, last - first + 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mandelbrot::params::tests::small;
    use crate::mandelbrot::tiles::Tiling;

    #[test]
    fn points_are_compared_within_their_group() {
        assert_eq!([0, 1, 2, 3].map(|point| neighbour(point, 4)), [1, 2, 3, 2]);
        assert_eq!([0, 1, 2, 3].map(|point| neighbour(point, 2)), [1, 0, 3, 2]);
        assert_eq!(neighbour(0, 1), 0);
        assert_eq!(
            [with_neighbours(1, 2, 4), with_neighbours(3, 1, 4), with_neighbours(0, 4, 4)],
            [(1, 3), (2, 2), (0, 4)]
        );
    }

    #[test]
    fn what_rises_is_dark_and_what_is_level_keeps_its_colour() {
        let rect = Rect { left: 0, top: 0, width: 4, height: 1 };
        let layout = Layout { pixels: 4, has_counts: false };
        let mut result = vec![0; layout.bytes() as usize];
        let params = Params { tiling: Tiling::whole(rect.size()), ..small() };
        let sum = shade(&params, rect, layout, &mut result, |all, of_all, painted, heights| {
            assert_eq!(all, rect);
            painted[of_all.rgb_at(0) as usize..].fill(200);
            painted[of_all.count_at(2) as usize] = 7;
            heights.copy_from_slice(&[3.0, 3.0, 6.0, f64::INFINITY]);
            Ok(0)
        });
        assert_eq!(sum.unwrap(), 7);
        let reds: Vec<u8> = (0..4).map(|pixel| result[layout.rgb_at(pixel) as usize]).collect();
        assert_eq!(reds, [200, 100, 0, 0]);
    }
}
