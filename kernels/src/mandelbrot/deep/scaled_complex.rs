//! Complex numbers with an extended exponent range, known as "floatexp" in other deep-zoom renderers.
//!
//! Deep zooms need them because `f64` underflows at about 1e-308.

use serde::{Deserialize, Serialize};

/// The complex number (re + im·i) · 2^exponent.
///
/// The value is normalized: either max(|re|, |im|) is in [1, 2), or both components are 0.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) struct ScaledComplex {
    re: f64,
    im: f64,
    exponent: i32,
}

/// Maximum difference between the exponents of two addends. Beyond it, the smaller addend is ignored.
const MAX_EXPONENT_GAP: i32 = 120;

impl ScaledComplex {
    /// The exponent is so low that zero is negligible in any sum, but high enough that exponent arithmetic cannot
    /// overflow.
    pub(super) const ZERO: Self = Self { re: 0.0, im: 0.0, exponent: i32::MIN / 4 };
    pub(super) const ONE: Self = Self { re: 1.0, im: 0.0, exponent: 0 };

    /// Creates a normalized number. `re` and `im` must each be 0 or well within the normal range of `f64`.
    pub(in crate::mandelbrot) fn new(re: f64, im: f64, exponent: i32) -> Self {
        let max_norm = re.abs().max(im.abs());
        if max_norm == 0.0 {
            return Self::ZERO;
        }
        let shift = (max_norm.to_bits() >> 52) as i32 - 1023;
        let scale = pow2(-shift);
        Self { re: re * scale, im: im * scale, exponent: exponent + shift }
    }

    /// Returns true if the real part is positive.
    pub(in crate::mandelbrot) fn is_positive(self) -> bool {
        self.re > 0.0
    }

    /// Serializes a real number. The imaginary part is dropped.
    pub(super) fn encode(self) -> [u8; 12] {
        let mut bytes = [0; 12];
        bytes[..8].copy_from_slice(&self.re.to_le_bytes());
        bytes[8..].copy_from_slice(&self.exponent.to_le_bytes());
        bytes
    }

    /// Deserializes a positive real number. Returns `None` if the mantissa is not in [1, 2).
    pub(super) fn decode(bytes: [u8; 12]) -> Option<Self> {
        let (re, exponent) = bytes.split_first_chunk()?;
        let number =
            Self { re: f64::from_le_bytes(*re), im: 0.0, exponent: i32::from_le_bytes(exponent.try_into().ok()?) };
        (1.0..2.0).contains(&number.re).then_some(number)
    }

    /// Returns the mantissa of the real part.
    pub(super) fn real_mantissa(self) -> f64 {
        self.re
    }

    /// Returns the real and imaginary parts as two real numbers.
    pub(super) fn split_re_im(self) -> [Self; 2] {
        [self.re, self.im].map(|part| Self::new(part, 0.0, self.exponent))
    }

    pub(super) fn exponent(self) -> i32 {
        self.exponent
    }

    /// Converts to `(re, im)`. A value that is too small for `f64` becomes 0.
    pub(in crate::mandelbrot) fn to_f64_parts(self) -> (f64, f64) {
        if self.exponent < -1022 {
            return (0.0, 0.0);
        }
        let scale = pow2(self.exponent.min(1023));
        (self.re * scale, self.im * scale)
    }

    /// Returns two `f64` factors whose product is max(|re|, |im|), for values that would underflow a single `f64`.
    ///
    /// Each factor has half of the exponent. Both are 0 if the value is below about 1e-600.
    pub(super) fn max_norm_factors(self) -> [f64; 2] {
        if self.exponent < -2000 {
            return [0.0; 2];
        }
        let half_exponent = self.exponent / 2;
        [pow2(half_exponent), pow2(self.exponent - half_exponent) * self.re.abs().max(self.im.abs())]
    }

    /// Returns max(|re|, |im|) as an `f64`.
    pub(super) fn max_norm(self) -> f64 {
        let (re, im) = self.to_f64_parts();
        re.abs().max(im.abs())
    }

    /// Multiplies by 2^`exponent`.
    pub(in crate::mandelbrot) fn mul_pow2(self, exponent: i32) -> Self {
        Self { exponent: (self.exponent + exponent).max(Self::ZERO.exponent), ..self }
    }

    /// Multiplies by the complex number `re + im·i`.
    pub(in crate::mandelbrot) fn mul_parts(self, re: f64, im: f64) -> Self {
        Self::new(self.re * re - self.im * im, self.re * im + self.im * re, self.exponent)
    }

    pub(in crate::mandelbrot) fn mul(self, other: Self) -> Self {
        let product = self.mul_parts(other.re, other.im);
        product.mul_pow2(other.exponent)
    }

    /// Returns the reciprocal. `self` must not be 0.
    pub(in crate::mandelbrot) fn inverse(self) -> Self {
        let norm_squared = self.re * self.re + self.im * self.im;
        Self::new(self.re / norm_squared, -self.im / norm_squared, -self.exponent)
    }

    /// Returns the square of the absolute value.
    pub(super) fn norm_squared(self) -> Self {
        Self::new(self.re * self.re + self.im * self.im, 0.0, 0).mul_pow2(2 * self.exponent)
    }

    /// Returns the absolute value.
    pub(in crate::mandelbrot) fn abs(self) -> Self {
        Self::new((self.re * self.re + self.im * self.im).sqrt(), 0.0, self.exponent)
    }

    /// Returns the angle from the positive real axis, in radians.
    pub(in crate::mandelbrot) fn arg(self) -> f64 {
        libm::atan2(self.im, self.re)
    }

    /// Formats a positive real number with six significant digits.
    pub(in crate::mandelbrot) fn to_scientific_string(self) -> String {
        let logarithm = libm::log10(self.re) + f64::from(self.exponent) * std::f64::consts::LOG10_2;
        format!("{:.5}e{}", libm::exp10(logarithm - logarithm.floor()), logarithm.floor())
    }

    pub(in crate::mandelbrot) fn add(self, other: Self) -> Self {
        let (larger, smaller) = if self.exponent >= other.exponent { (self, other) } else { (other, self) };
        let exponent_gap = larger.exponent - smaller.exponent;
        if exponent_gap > MAX_EXPONENT_GAP {
            return larger;
        }
        let scale = pow2(-exponent_gap);
        Self::new(larger.re + smaller.re * scale, larger.im + smaller.im * scale, larger.exponent)
    }

    /// Returns true if `|self| < |other|`.
    pub(super) fn is_smaller_than(self, other: Self) -> bool {
        let scaled_norm_squared = |number: Self, shift: i32| {
            let scale = pow2((2 * shift).max(-1000));
            (number.re * number.re + number.im * number.im) * scale
        };
        let max_exponent = self.exponent.max(other.exponent);
        let relative_exponent = |number: Self| (number.exponent - max_exponent).max(-500);
        scaled_norm_squared(self, relative_exponent(self)) < scaled_norm_squared(other, relative_exponent(other))
    }
}

/// Returns 2^`exponent`. The result must be a normal `f64`.
fn pow2(exponent: i32) -> f64 {
    f64::from_bits(((exponent + 1023) as u64) << 52)
}
