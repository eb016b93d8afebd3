//! Extracts video frames from a *keyframe*, an oversized image that several frames share, and converts them to YUV.
//!
//! A frame is a centered crop of the keyframe, downscaled with a box filter in linear light. Sums are computed in a
//! fixed order and without FMA, so frames are bit-identical on every machine.

use std::sync::LazyLock;

use crate::mandelbrot::supersampling::SRGB_TO_LINEAR;
use crate::raster::Size;

/// A pixel in linear light. 65535 is full intensity.
type LinearRgb = [u16; 3];

/// An oversized image from which the frames of one task are extracted.
pub(super) struct Keyframe {
    size: Size,
    pixels: Vec<LinearRgb>,
}

/// The source pixels that one output pixel covers along one axis: the index of the first source pixel, and the weights
/// of that pixel and the next two.
type FilterTaps = (usize, [f32; 3]);

/// Lookup table from linear intensity to sRGB. Each entry covers 16 consecutive intensities.
static LINEAR_TO_SRGB: LazyLock<[u8; 4096]> = LazyLock::new(|| {
    std::array::from_fn(|bucket| crate::mandelbrot::supersampling::linear_to_srgb(bucket as u32 * 16 + 8))
});

impl Keyframe {
    /// Creates a keyframe from sRGB data with three bytes per pixel.
    pub(super) fn new(size: Size, rgb: &[u8]) -> Self {
        let to_linear = |pixel: &[u8; 3]| pixel.map(|value| SRGB_TO_LINEAR[usize::from(value)] as u16);
        Self { size, pixels: rgb.as_chunks().0.iter().map(to_linear).collect() }
    }

    /// Crops the central `crop_fraction` of the keyframe's width and scales it to `size`.
    pub(super) fn extract_frame(&self, crop_fraction: f64, size: Size) -> Vec<[u8; 3]> {
        let scale = crop_fraction * f64::from(self.size.width) / f64::from(size.width);
        let column_taps = box_filter_taps(self.size.width, size.width, scale);
        let row_taps = box_filter_taps(self.size.height, size.height, scale);
        let columns = self.size.width as usize;
        let mut frame = Vec::with_capacity(column_taps.len() * row_taps.len());
        let mut blended_row = vec![[0.0; 3]; columns + 2];
        for (first_row, weights) in row_taps {
            let source_row =
                |tap: usize| &self.pixels[(first_row + tap).min(self.size.height as usize - 1) * columns..][..columns];
            blend_rows([source_row(0), source_row(1), source_row(2)], weights, &mut blended_row);
            frame.extend(column_taps.iter().map(|(first_column, weights)| {
                let [a, b, c] = blended_row[*first_column..].first_chunk().expect("the row is padded by two pixels");
                std::array::from_fn(|i| {
                    let intensity = a[i] * weights[0] + b[i] * weights[1] + c[i] * weights[2];
                    LINEAR_TO_SRGB[(intensity as usize / 16).min(LINEAR_TO_SRGB.len() - 1)]
                })
            }));
        }
        frame
    }
}

/// Writes the weighted sum of three rows to `output`.
fn blend_rows(rows: [&[LinearRgb]; 3], weights: [f32; 3], output: &mut [[f32; 3]]) {
    for (((sum, a), b), c) in output.iter_mut().zip(rows[0]).zip(rows[1]).zip(rows[2]) {
        *sum = std::array::from_fn(|i| {
            f32::from(a[i]) * weights[0] + f32::from(b[i]) * weights[1] + f32::from(c[i]) * weights[2]
        });
    }
}

/// Returns the filter taps of each output pixel along one axis, for a crop that is centered in the source.
///
/// `scale` is the number of source pixels per output pixel, and must be in [1, 2).
fn box_filter_taps(source_len: u32, output_len: u32, scale: f64) -> Vec<FilterTaps> {
    let crop_start = f64::from(source_len) / 2.0 - f64::from(output_len) / 2.0 * scale;
    let taps_for = |pixel: u32| {
        // Rounding can put the first pixel slightly outside the image.
        let start = (crop_start + f64::from(pixel) * scale).max(0.0);
        let first_source_pixel = start.floor();
        let end = start + scale;
        let weight = |tap: f64| {
            ((end.min(first_source_pixel + tap + 1.0) - start.max(first_source_pixel + tap)).max(0.0) / scale) as f32
        };
        (first_source_pixel as usize, [weight(0.0), weight(1.0), weight(2.0)])
    };
    (0..output_len).map(taps_for).collect()
}

/// A standard for converting RGB to luma and chroma.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum YuvMatrix {
    Bt601,
    Bt709,
}

/// Converts a frame to the planes of limited-range YUV 4:2:0.
pub(super) fn rgb_to_yuv420(frame: &[[u8; 3]], size: Size, matrix: YuvMatrix) -> Vec<u8> {
    // The weights of red, green and blue, in 16.16 fixed point.
    let [y_weights, u_weights, v_weights] = match matrix {
        YuvMatrix::Bt601 => [[16829, 33039, 6416], [-9714, -19070, 28784], [28784, -24103, -4681]],
        YuvMatrix::Bt709 => [[11966, 40254, 4064], [-6596, -22189, 28784], [28784, -26145, -2639]],
    };
    // Converts the sum of `pixel_count` pixels to one rounded sample. `offset` is the plane's value for black.
    let convert = |(weights, offset): ([i32; 3], i32), rgb: [i32; 3], pixel_count: i32| {
        let sum: i32 = weights.iter().zip(rgb).map(|(weight, channel)| weight * channel).sum();
        // The weights have 16 fractional bits. Adding one half rounds to the nearest integer.
        let bias = (offset << 16) + (1 << 15);
        ((sum + bias * pixel_count) / (pixel_count << 16)) as u8
    };
    let mut bytes = Vec::with_capacity(frame.len() * 3 / 2);
    bytes.extend(frame.iter().map(|pixel| convert((y_weights, 16), pixel.map(i32::from), 1)));
    let columns = size.width as usize;
    for chroma_plane in [(u_weights, 128), (v_weights, 128)] {
        for row_pair in 0..size.height as usize / 2 {
            let (top, bottom) = frame[row_pair * 2 * columns..][..columns * 2].split_at(columns);
            bytes.extend(top.as_chunks::<2>().0.iter().zip(bottom.as_chunks::<2>().0).map(|(top, bottom)| {
                let sum = std::array::from_fn(|i| top.iter().chain(bottom).map(|pixel| i32::from(pixel[i])).sum());
                convert(chroma_plane, sum, 4)
            }));
        }
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frame_is_center_crop_and_preserves_flat_colors() {
        let white = [255, 255, 255];
        let red = [200, 0, 0];
        let pixel = |i: u32| if (i % 12).abs_diff(5) < 3 && (i / 12).abs_diff(5) < 3 { red } else { white };
        let rgb: Vec<u8> = (0..144).flat_map(pixel).collect();
        let keyframe = Keyframe::new(Size::square(12), &rgb);
        assert!(
            keyframe.extract_frame(1.0, Size::square(12)).iter().flatten().copied().eq(rgb),
            "a 1:1 frame equals the keyframe"
        );
        let frame = keyframe.extract_frame(0.75, Size::square(8));
        assert_eq!(frame.len(), 64);
        assert!(frame.iter().all(|pixel| pixel[0] >= 199 && pixel[1] == pixel[2]));
        // Pixel 0 is a corner, and pixel 27 is next to the center.
        assert_eq!((frame[0], frame[27]), (white, red));
    }

    #[test]
    fn yuv_conversion_matches_bt601_and_bt709() {
        assert_eq!(rgb_to_yuv420(&[[255, 0, 0]; 4], Size::square(2), YuvMatrix::Bt601), [81, 81, 81, 81, 90, 240]);
        let convert = |pixel| {
            *rgb_to_yuv420(&[pixel; 4], Size::square(2), YuvMatrix::Bt709)
                .last_chunk()
                .expect("a 2x2 frame has six bytes")
        };
        assert_eq!([convert([0; 3]), convert([255; 3])], [[16, 128, 128], [235, 128, 128]]);
        assert_eq!([convert([255, 0, 0]), convert([0, 0, 255])], [[63, 102, 240], [32, 240, 118]]);
    }
}
