//! Readers for PNG and NumPy output files, and a naive Mandelbrot renderer that computes the expected results.
//!
//! A pixel's *escape count* is the number of Mandelbrot iterations before its point diverges.

use std::path::Path;

use image::RgbImage;

/// The escape count that titan writes for each pixel of a tile (a section of the image) that it did not compute.
pub const MISSING_PIXEL: u32 = u32::MAX;

/// The parameters of a reference render: a region of the complex plane, a resolution and an iteration limit.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct ReferenceView {
    /// Real and imaginary part of the center.
    pub center: (f64, f64),
    /// Width of the region along the real axis.
    pub width: f64,
    /// Width and height in pixels.
    pub size: (u32, u32),
    /// Maximum number of iterations per pixel.
    pub max_iterations: u32,
}

/// The escape count of each pixel in an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EscapeCountGrid {
    /// Width and height in pixels.
    pub size: (u32, u32),
    /// The counts in row-major order.
    pub values: Vec<u32>,
}

impl ReferenceView {
    /// Computes the escape count of each pixel independently, without any optimization.
    pub fn compute_counts(&self) -> EscapeCountGrid {
        let (columns, rows) = self.size;
        let pixel_size = self.width / f64::from(columns);
        let re = |i: u32| self.center.0 + (f64::from(i) + 0.5 - f64::from(columns) / 2.0) * pixel_size;
        let im = |j: u32| self.center.1 - (f64::from(j) + 0.5 - f64::from(rows) / 2.0) * pixel_size;
        let pixels = (0..rows).flat_map(|j| (0..columns).map(move |i| (i, j)));
        let values = pixels.map(|(i, j)| escape_count(re(i), im(j), self.max_iterations)).collect();
        EscapeCountGrid { size: self.size, values }
    }
}

/// Counts the iterations of z <- z² + c, starting from 0, until |z| > 2 or `max_iterations` is reached. Uses fused
/// multiply-add, as the kernel does on every host.
fn escape_count(re: f64, im: f64, max_iterations: u32) -> u32 {
    let mut x = 0.0f64;
    let mut y = 0.0f64;
    for count in 0..max_iterations {
        if x.mul_add(x, y * y) > 4.0 {
            return count;
        }
        (x, y) = (x.mul_add(x, (-y).mul_add(y, re)), (2.0 * x).mul_add(y, im));
    }
    max_iterations
}

impl EscapeCountGrid {
    /// Reads a NumPy file that holds a matrix of little-endian u32.
    #[track_caller]
    pub fn read_npy(path: &Path) -> Self {
        let bytes = std::fs::read(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        assert_eq!(bytes[..8], *b"\x93NUMPY\x01\x00");
        // The magic string and version are followed by a 2-byte header length. The header starts at offset 10.
        let data_offset = 10 + usize::from(u16::from_le_bytes([bytes[8], bytes[9]]));
        let header = String::from_utf8_lossy(&bytes[10..data_offset]).into_owned();
        assert!(header.contains("'descr': '<u4'") && header.contains("'fortran_order': False"), "{header}");
        let (_, shape) = header.split_once("'shape': (").expect("the header has no shape");
        let (shape, _) = shape.split_once(')').expect("unterminated shape");
        let dimensions: Vec<u32> =
            shape.split(", ").map(|dimension| dimension.parse().expect("invalid dimension")).collect();
        let values: Vec<u32> =
            bytes[data_offset..].as_chunks().0.iter().map(|value_bytes| u32::from_le_bytes(*value_bytes)).collect();
        assert_eq!(values.len(), (dimensions[0] * dimensions[1]) as usize);
        Self { size: (dimensions[1], dimensions[0]), values }
    }

    /// Returns the escape count of the pixel in column `x` and row `y`.
    pub fn get(&self, x: u32, y: u32) -> u32 {
        self.values[(y * self.size.0 + x) as usize]
    }

    /// Converts the counts to an image with the colors of `--palette titan`.
    pub fn to_image(&self, max_iterations: u32) -> RgbImage {
        let channel = |count: u32, factor: u32| (u64::from(count) * u64::from(factor) % 256) as u8;
        let color = |count: u32| [channel(count, 5), channel(count, 13), channel(count, 23)];
        RgbImage::from_fn(self.size.0, self.size.1, |x, y| match self.get(x, y) {
            count if count >= max_iterations => image::Rgb([0, 0, 0]),
            count => image::Rgb(color(count)),
        })
    }
}

/// Reads and decodes a PNG file.
#[track_caller]
pub fn read_png(path: &Path) -> RgbImage {
    let bytes = std::fs::read(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    decode_png(&bytes)
}

/// Decodes PNG data.
#[track_caller]
pub fn decode_png(bytes: &[u8]) -> RgbImage {
    let decoded = image::load_from_memory_with_format(bytes, image::ImageFormat::Png);
    decoded.unwrap_or_else(|error| panic!("{error}")).into_rgb8()
}
