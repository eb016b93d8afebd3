//! Cuts frames from a larger picture, and makes them smaller: each pixel has the mean light of what it covers.
//!
//! Sums are made in a fixed order and without fused operations, so that frames are the same everywhere.

use std::sync::LazyLock;

use crate::mandelbrot::samples::LIGHT;
use crate::picture::Size;

/// Amount of light of a pixel's channels; 65535 is all of it.
type Light = [u16; 3];

/// A picture to cut frames from.
pub(super) struct Key {
    size: Size,
    light: Vec<Light>,
}

/// The pixels that a pixel of a frame covers in one direction: the first, and the part that each has.
type Cover = (usize, [f32; 3]);

/// The channel's value for each amount of light, in steps of 16.
static VALUES: LazyLock<[u8; 4096]> =
    LazyLock::new(|| std::array::from_fn(|step| crate::mandelbrot::samples::value_of(step as u32 * 16 + 8)));

impl Key {
    /// Takes a picture's pixels, three bytes each.
    pub(super) fn new(size: Size, rgb: &[u8]) -> Self {
        let light = |pixel: &[u8; 3]| pixel.map(|value| LIGHT[usize::from(value)] as u16);
        Self { size, light: rgb.as_chunks().0.iter().map(light).collect() }
    }

    /// Returns the pixels of a frame that spans this part of the key's width.
    pub(super) fn frame(&self, part: f64, size: Size) -> Vec<[u8; 3]> {
        let scale = part * f64::from(self.size.width) / f64::from(size.width);
        let across = covers(self.size.width, size.width, scale);
        let down = covers(self.size.height, size.height, scale);
        let columns = self.size.width as usize;
        let mut frame = Vec::with_capacity(across.len() * down.len());
        let mut row = vec![[0.0; 3]; columns + 2];
        for (first, parts) in down {
            let rows =
                |number: usize| &self.light[(first + number).min(self.size.height as usize - 1) * columns..][..columns];
            blend([rows(0), rows(1), rows(2)], parts, &mut row);
            frame.extend(across.iter().map(|(first, parts)| {
                let [one, two, three] = row[*first..].first_chunk().expect("the row has two more");
                std::array::from_fn(|i| {
                    let light = one[i] * parts[0] + two[i] * parts[1] + three[i] * parts[2];
                    VALUES[(light as usize / 16).min(VALUES.len() - 1)]
                })
            }));
        }
        frame
    }
}

/// Adds up parts of three rows.
fn blend(rows: [&[Light]; 3], parts: [f32; 3], row: &mut [[f32; 3]]) {
    for (((sum, one), two), three) in row.iter_mut().zip(rows[0]).zip(rows[1]).zip(rows[2]) {
        *sum = std::array::from_fn(|i| {
            f32::from(one[i]) * parts[0] + f32::from(two[i]) * parts[1] + f32::from(three[i]) * parts[2]
        });
    }
}

/// Returns what each of `pixels` in the middle of `all` covers, if it is `scale` of them long: from 1 to less than 2.
fn covers(all: u32, pixels: u32, scale: f64) -> Vec<Cover> {
    let begin = f64::from(all) / 2.0 - f64::from(pixels) / 2.0 * scale;
    let cover = |pixel: u32| {
        // Rounding may lead out of the picture by very little.
        let from = (begin + f64::from(pixel) * scale).max(0.0);
        let first = from.floor();
        let to = from + scale;
        let part = |number: f64| ((to.min(first + number + 1.0) - from.max(first + number)).max(0.0) / scale) as f32;
        (first as usize, [part(0.0), part(1.0), part(2.0)])
    };
    (0..pixels).map(cover).collect()
}

/// A standard for converting RGB to luma and chroma.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Matrix {
    Bt601,
    Bt709,
}

/// Converts a frame to the planes of limited-range YUV 4:2:0.
pub(super) fn yuv(frame: &[[u8; 3]], size: Size, matrix: Matrix) -> Vec<u8> {
    // The weights of red, green and blue, in 65536ths.
    let [luma, blue, red] = match matrix {
        Matrix::Bt601 => [[16829, 33039, 6416], [-9714, -19070, 28784], [28784, -24103, -4681]],
        Matrix::Bt709 => [[11966, 40254, 4064], [-6596, -22189, 28784], [28784, -26145, -2639]],
    };
    let value = |(parts, base): ([i32; 3], i32), rgb: [i32; 3], count: i32| {
        let sum: i32 = parts.iter().zip(rgb).map(|(part, value)| part * value).sum();
        ((sum + (32768 + (base << 16)) * count) / (count << 16)) as u8
    };
    let mut bytes = Vec::with_capacity(frame.len() * 3 / 2);
    bytes.extend(frame.iter().map(|pixel| value((luma, 16), pixel.map(i32::from), 1)));
    let columns = size.width as usize;
    for difference in [(blue, 128), (red, 128)] {
        for pair in 0..size.height as usize / 2 {
            let (above, below) = frame[pair * 2 * columns..][..columns * 2].split_at(columns);
            bytes.extend(above.as_chunks::<2>().0.iter().zip(below.as_chunks::<2>().0).map(|(above, below)| {
                let sum = std::array::from_fn(|i| above.iter().chain(below).map(|pixel| i32::from(pixel[i])).sum());
                value(difference, sum, 4)
            }));
        }
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_shows_the_middle_of_its_key_and_keeps_even_colours() {
        let white = [255, 255, 255];
        let red = [200, 0, 0];
        let pixel = |i: u32| if (i % 12).abs_diff(5) < 3 && (i / 12).abs_diff(5) < 3 { red } else { white };
        let rgb: Vec<u8> = (0..144).flat_map(pixel).collect();
        let key = Key::new(Size::square(12), &rgb);
        assert!(key.frame(1.0, Size::square(12)).iter().flatten().copied().eq(rgb), "the whole key, as it is");
        let frame = key.frame(0.75, Size::square(8));
        assert_eq!(frame.len(), 64);
        assert!(frame.iter().all(|pixel| pixel[0] >= 199 && pixel[1] == pixel[2]));
        assert_eq!((frame[0], frame[27]), (white, red));
    }

    #[test]
    fn colours_of_films_are_those_of_the_standard() {
        assert_eq!(yuv(&[[255, 0, 0]; 4], Size::square(2), Matrix::Bt601), [81, 81, 81, 81, 90, 240]);
        let yuv = |pixel| *yuv(&[pixel; 4], Size::square(2), Matrix::Bt709).last_chunk().expect("it has six bytes");
        assert_eq!([yuv([0; 3]), yuv([255; 3])], [[16, 128, 128], [235, 128, 128]]);
        assert_eq!([yuv([255, 0, 0]), yuv([0, 0, 255])], [[63, 102, 240], [32, 240, 118]]);
    }
}
