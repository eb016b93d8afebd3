//! Places of pixels in the plane: the one definition that every host follows to the bit.
//!
//! Pixel (i, j) of a W x H picture has re = centre + (i + 0.5 - W/2) * step and im = centre - (j + 0.5 - H/2) * step
//! with step = width / W, all in f64, with a multiplication and then an addition (never fused). In a rotated image, the two
//! offsets from the center are rotated before they are multiplied by the step.

use crate::picture::Size;

/// A rectangle of pixels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rect {
    /// Column of its left edge.
    pub left: u32,
    /// Row of its top edge; row 0 is the top of the picture.
    pub top: u32,
    /// Pixels across.
    pub width: u32,
    /// Pixels down.
    pub height: u32,
}

impl Rect {
    /// Number of pixels.
    pub fn pixels(&self) -> u64 {
        self.size().area()
    }

    pub(super) fn size(&self) -> Size {
        Size::new(self.width, self.height)
    }
}

/// A point of the complex plane.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Point {
    /// The real part.
    pub re: f64,
    /// The imaginary part.
    pub im: f64,
}

impl Point {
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

    /// Makes a rotation by an angle in degrees. Multiples of 90 are exact.
    pub fn degrees(angle: f64) -> Self {
        let angle = angle.rem_euclid(360.0);
        let (sin, cos) = libm::sincos((angle % 90.0).to_radians());
        (0..(angle / 90.0) as u32).fold(Self { sin, cos }, |Self { sin, cos }, _| Self { sin: cos, cos: -sin })
    }

    /// Converts an offset in the image (right, up) to one in the complex plane.
    #[inline(always)]
    pub(super) fn to_plane(self, right: f64, up: f64) -> (f64, f64) {
        (right * self.cos + up * self.sin, up * self.cos - right * self.sin)
    }
}

/// A picture's grid of points.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Grid {
    center: Point,
    step: f64,
    half_width: f64,
    half_height: f64,
    rotation: Rotation,
}

impl Grid {
    /// Makes the grid of a picture with this many columns and rows, whose rows span `width` on the real axis.
    pub fn new(center: Point, width: f64, size: Size) -> Self {
        Self {
            center,
            step: width / f64::from(size.width),
            half_width: f64::from(size.width) / 2.0,
            half_height: f64::from(size.height) / 2.0,
            rotation: Rotation::NONE,
        }
    }

    /// Returns the grid of the rotated image.
    #[must_use]
    pub fn rotated(self, rotation: Rotation) -> Self {
        Self { rotation, ..self }
    }

    /// The point in column `i` and row `j`.
    #[inline(always)]
    pub fn point(&self, i: u32, j: u32) -> (f64, f64) {
        let right = f64::from(i) + 0.5 - self.half_width;
        let up = self.half_height - (f64::from(j) + 0.5);
        let (re, im) = self.rotation.to_plane(right, up);
        (self.center.re + re * self.step, self.center.im + im * self.step)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_centre_lies_between_the_middle_pixels_and_row_0_is_on_top() {
        let grid = Grid::new(Point::new(-0.5, 0.25), 3.0, Size::new(4, 2));
        assert_eq!([grid.point(1, 0), grid.point(2, 1)], [(-0.875, 0.625), (-0.125, -0.125)]);
        assert_eq!(grid.step, 0.75);
    }

    #[test]
    fn a_quarter_turn_puts_the_positive_real_axis_on_top() {
        let top =
            |angle| Grid::new(Point::new(0.0, 0.0), 3.0, Size::square(3)).rotated(Rotation::degrees(angle)).point(1, 0);
        assert_eq!([0.0, 90.0, -90.0, 540.0].map(top), [(0.0, 1.0), (1.0, 0.0), (-1.0, 0.0), (0.0, -1.0)]);
    }
}
