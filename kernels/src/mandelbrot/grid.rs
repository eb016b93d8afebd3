//! Maps an image's samples to points of the complex plane. This mapping must be bit-identical on every host.
//!
//! A sample is a point at which the fractal is evaluated; a pixel has one or more. In a grid of W x H samples, sample
//! (i, j) is at:
//!
//! ```text
//! re = center.re + (i + 0.5 - W/2) * spacing
//! im = center.im - (j + 0.5 - H/2) * spacing
//! ```
//!
//! Here `spacing = plane_width / W`, where `plane_width` is the image's width in the complex plane. All arithmetic is
//! in f64, and the multiplication and addition are never fused. In a rotated image, the two offsets from the center are
//! rotated before they are multiplied by the spacing.

use crate::raster::Size;

/// A rectangle of pixels, or of samples if the image has several samples per pixel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rect {
    /// Column of the left edge.
    pub left: u32,
    /// Row of the top edge. Row 0 is the top of the image.
    pub top: u32,
    /// Width in pixels.
    pub width: u32,
    /// Height in pixels.
    pub height: u32,
}

impl Rect {
    /// Returns the number of pixels.
    pub fn area(&self) -> u64 {
        self.size().area()
    }

    pub(super) fn size(&self) -> Size {
        Size::new(self.width, self.height)
    }
}

/// A point of the complex plane.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct ComplexPoint {
    /// The real part.
    pub re: f64,
    /// The imaginary part.
    pub im: f64,
}

impl ComplexPoint {
    pub(crate) const fn new(re: f64, im: f64) -> Self {
        Self { re, im }
    }
}

/// The counterclockwise rotation of an image's content around its center.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Rotation {
    sin: f64,
    cos: f64,
}

impl Rotation {
    /// No rotation.
    pub const NONE: Self = Self { sin: 0.0, cos: 1.0 };

    /// Creates a rotation from an angle in degrees. Multiples of 90 are exact.
    pub fn from_degrees(angle: f64) -> Self {
        let angle = angle.rem_euclid(360.0);
        let (sin, cos) = libm::sincos((angle % 90.0).to_radians());
        // Apply the remaining quarter turns by swapping sine and cosine, which involves no rounding.
        (0..(angle / 90.0) as u32).fold(Self { sin, cos }, |Self { sin, cos }, _| Self { sin: cos, cos: -sin })
    }

    /// Converts an offset in the image (right, up) to one in the complex plane.
    #[inline(always)]
    pub(super) fn to_plane(self, right: f64, up: f64) -> (f64, f64) {
        (right * self.cos + up * self.sin, up * self.cos - right * self.sin)
    }
}

/// The positions of an image's samples in the complex plane.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct SampleGrid {
    center: ComplexPoint,
    /// Distance between adjacent samples in the complex plane.
    spacing: f64,
    half_column_count: f64,
    half_row_count: f64,
    rotation: Rotation,
}

impl SampleGrid {
    /// Creates an unrotated grid of `size` samples around `center` that spans `plane_width` along the real axis.
    pub fn new(center: ComplexPoint, plane_width: f64, size: Size) -> Self {
        Self {
            center,
            spacing: plane_width / f64::from(size.width),
            half_column_count: f64::from(size.width) / 2.0,
            half_row_count: f64::from(size.height) / 2.0,
            rotation: Rotation::NONE,
        }
    }

    /// Returns the grid of the rotated image.
    #[must_use]
    pub fn rotated(self, rotation: Rotation) -> Self {
        Self { rotation, ..self }
    }

    /// Returns the real and imaginary parts of the sample in column `i` and row `j`.
    #[inline(always)]
    pub fn point(&self, i: u32, j: u32) -> (f64, f64) {
        let right = f64::from(i) + 0.5 - self.half_column_count;
        let up = self.half_row_count - (f64::from(j) + 0.5);
        let (re, im) = self.rotation.to_plane(right, up);
        (self.center.re + re * self.spacing, self.center.im + im * self.spacing)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grid_is_centered_with_row_0_on_top() {
        let grid = SampleGrid::new(ComplexPoint::new(-0.5, 0.25), 3.0, Size::new(4, 2));
        assert_eq!([grid.point(1, 0), grid.point(2, 1)], [(-0.875, 0.625), (-0.125, -0.125)]);
        assert_eq!(grid.spacing, 0.75);
    }

    #[test]
    fn rotation_is_counterclockwise() {
        let top_center = |angle| {
            SampleGrid::new(ComplexPoint::new(0.0, 0.0), 3.0, Size::square(3))
                .rotated(Rotation::from_degrees(angle))
                .point(1, 0)
        };
        assert_eq!([0.0, 90.0, -90.0, 540.0].map(top_center), [(0.0, 1.0), (1.0, 0.0), (-1.0, 0.0), (0.0, -1.0)]);
    }
}
