//! Complex numbers with an exponent of their own: f64 ends at 1e-308, and pictures go deeper.

use serde::{Deserialize, Serialize};

/// (re + im·i) · 2^exponent. The larger part is at least 1 and less than 2, or both are 0.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) struct Wide {
    re: f64,
    im: f64,
    exponent: i32,
}

/// Places by which a number can be smaller than another without changing the sum.
const MOST_PLACES: i32 = 120;

impl Wide {
    pub(super) const ZERO: Self = Self { re: 0.0, im: 0.0, exponent: i32::MIN / 4 };
    pub(super) const ONE: Self = Self { re: 1.0, im: 0.0, exponent: 0 };

    /// Makes a number of parts that are 0 or well within the range of f64.
    pub(in crate::mandelbrot) fn new(re: f64, im: f64, exponent: i32) -> Self {
        let size = re.abs().max(im.abs());
        if size == 0.0 {
            return Self::ZERO;
        }
        let places = (size.to_bits() >> 52) as i32 - 1023;
        let scale = power(-places);
        Self { re: re * scale, im: im * scale, exponent: exponent + places }
    }

    pub(in crate::mandelbrot) fn is_positive(self) -> bool {
        self.re > 0.0
    }

    /// Writes a real number.
    pub(super) fn encode(self) -> [u8; 12] {
        let mut bytes = [0; 12];
        bytes[..8].copy_from_slice(&self.re.to_le_bytes());
        bytes[8..].copy_from_slice(&self.exponent.to_le_bytes());
        bytes
    }

    /// Reads a real number that is above 0.
    pub(super) fn decode(bytes: [u8; 12]) -> Option<Self> {
        let (re, exponent) = bytes.split_first_chunk()?;
        let number =
            Self { re: f64::from_le_bytes(*re), im: 0.0, exponent: i32::from_le_bytes(exponent.try_into().ok()?) };
        (1.0..2.0).contains(&number.re).then_some(number)
    }

    pub(super) fn mantissa(self) -> f64 {
        self.re
    }

    /// Splits the number into its real and its imaginary part.
    pub(super) fn split(self) -> [Self; 2] {
        [self.re, self.im].map(|part| Self::new(part, 0.0, self.exponent))
    }

    pub(super) fn exponent(self) -> i32 {
        self.exponent
    }

    /// The real and the imaginary part. What is too small for f64 is 0.
    pub(in crate::mandelbrot) fn parts(self) -> (f64, f64) {
        if self.exponent < -1022 {
            return (0.0, 0.0);
        }
        let scale = power(self.exponent.min(1023));
        (self.re * scale, self.im * scale)
    }

    /// Two numbers whose product is the larger part: half of the exponent is in each. Below 1e-600 both are 0.
    pub(super) fn factors(self) -> [f64; 2] {
        if self.exponent < -2000 {
            return [0.0; 2];
        }
        let half = self.exponent / 2;
        [power(half), power(self.exponent - half) * self.re.abs().max(self.im.abs())]
    }

    /// The larger absolute value of the two parts.
    pub(super) fn size(self) -> f64 {
        let (re, im) = self.parts();
        re.abs().max(im.abs())
    }

    /// Returns the number times this power of 2.
    pub(in crate::mandelbrot) fn scaled(self, exponent: i32) -> Self {
        Self { exponent: (self.exponent + exponent).max(Self::ZERO.exponent), ..self }
    }

    pub(in crate::mandelbrot) fn times(self, re: f64, im: f64) -> Self {
        Self::new(self.re * re - self.im * im, self.re * im + self.im * re, self.exponent)
    }

    pub(in crate::mandelbrot) fn product(self, other: Self) -> Self {
        let product = self.times(other.re, other.im);
        product.scaled(other.exponent)
    }

    /// Returns 1 divided by this number, which must not be 0.
    pub(in crate::mandelbrot) fn inverse(self) -> Self {
        let square = self.re * self.re + self.im * self.im;
        Self::new(self.re / square, -self.im / square, -self.exponent)
    }

    /// Returns the absolute value.
    pub(in crate::mandelbrot) fn abs(self) -> Self {
        Self::new((self.re * self.re + self.im * self.im).sqrt(), 0.0, self.exponent)
    }

    /// Returns the angle from the positive real axis, in radians.
    pub(in crate::mandelbrot) fn angle(self) -> f64 {
        libm::atan2(self.im, self.re)
    }

    /// Formats a positive real number with six significant digits.
    pub(in crate::mandelbrot) fn to_decimal(self) -> String {
        let logarithm = libm::log10(self.re) + f64::from(self.exponent) * std::f64::consts::LOG10_2;
        format!("{:.5}e{}", libm::exp10(logarithm - logarithm.floor()), logarithm.floor())
    }

    pub(in crate::mandelbrot) fn plus(self, other: Self) -> Self {
        let (large, small) = if self.exponent >= other.exponent { (self, other) } else { (other, self) };
        let places = large.exponent - small.exponent;
        if places > MOST_PLACES {
            return large;
        }
        let scale = power(-places);
        Self::new(large.re + small.re * scale, large.im + small.im * scale, large.exponent)
    }

    /// True if this is nearer to 0 than another number.
    pub(super) fn is_nearer(self, other: Self) -> bool {
        let squared = |number: Self, places: i32| {
            let scale = power((2 * places).max(-1000));
            (number.re * number.re + number.im * number.im) * scale
        };
        let top = self.exponent.max(other.exponent);
        let places = |number: Self| (number.exponent - top).max(-500);
        squared(self, places(self)) < squared(other, places(other))
    }
}

/// 2^exponent, for normal numbers.
fn power(exponent: i32) -> f64 {
    f64::from_bits(((exponent + 1023) as u64) << 52)
}
