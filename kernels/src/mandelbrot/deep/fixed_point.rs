//! Arbitrary-precision fixed-point numbers for the reference orbit.
//!
//! Integer arithmetic gives identical results on every machine. Iterating z² + c needs only the high half of each
//! square, which takes a quarter as many multiplications as the full product of a general-purpose bignum crate. This
//! implementation does not allocate while iterating, and is about as fast as such a crate at the deepest zooms.

use serde::{Deserialize, Serialize};

use super::scaled_complex::ScaledComplex;

/// A sign-magnitude fixed-point number between -2^63 and 2^63.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FixedPoint {
    is_negative: bool,
    /// The magnitude, least significant limb first. The last limb is the integer part.
    limbs: Vec<u64>,
}

impl FixedPoint {
    /// Returns zero with one integer limb and `limb_count - 1` fraction limbs (at least one).
    pub(super) fn zero(limb_count: usize) -> Self {
        Self { is_negative: false, limbs: vec![0; limb_count.max(2)] }
    }

    /// Returns zero with the same precision as `self`.
    pub(super) fn zero_like(&self) -> Self {
        Self::zero(self.limbs.len())
    }

    /// Creates a number from its sign, its integer part and the digits (0 to 9) after the decimal point.
    pub(super) fn from_decimal_digits(
        is_negative: bool,
        integer_part: u64,
        fraction_digits: impl DoubleEndedIterator<Item = u8>,
        limb_count: usize,
    ) -> Self {
        let mut number = Self::zero(limb_count);
        let integer_limb = number.limbs.len() - 1;
        for digit in fraction_digits.rev() {
            number.limbs[integer_limb] = u64::from(digit);
            number.divide(10);
        }
        number.limbs[integer_limb] = integer_part;
        number.is_negative = is_negative;
        number
    }

    pub(super) fn divide(&mut self, divisor: u64) {
        let mut remainder = 0;
        for limb in self.limbs.iter_mut().rev() {
            let value = u128::from(remainder) << 64 | u128::from(*limb);
            *limb = (value / u128::from(divisor)) as u64;
            remainder = (value % u128::from(divisor)) as u64;
        }
    }

    /// Sets `self` to the truncated square of `number`, which must have the same precision.
    pub(super) fn set_square(&mut self, number: &Self) {
        let limbs = &number.limbs[..];
        let integer_limb = limbs.len() - 1;
        // Schoolbook multiplication: column k sums the products of limbs i and k - i. The columns below `integer_limb`
        // are beyond the result's precision. Only the highest of them is computed, because its carry is significant.
        let mut carry = 0_u128;
        for column in integer_limb - 1..=2 * integer_limb {
            let first_limb = column.saturating_sub(integer_limb);
            let (mut sum, mut overflow) = sum_cross_products(&limbs[first_limb..=column - first_limb]);
            let mut accumulate = |value: u128| {
                let overflowed;
                (sum, overflowed) = sum.overflowing_add(value);
                overflow += u64::from(overflowed);
            };
            if column % 2 == 0 {
                accumulate(u128::from(limbs[column / 2]).pow(2));
            }
            accumulate(carry);
            // `first_limb` is 0 for the first two columns, so the second overwrites the first, which was needed only
            // for its carry.
            self.limbs[first_limb] = sum as u64;
            carry = sum >> 64 | u128::from(overflow) << 64;
        }
        self.is_negative = false;
    }

    /// Copies `number`, which must have the same precision, without allocating.
    pub(super) fn copy_from(&mut self, number: &Self) {
        self.limbs.copy_from_slice(&number.limbs);
        self.is_negative = number.is_negative;
    }

    /// Returns a copy whose fraction is truncated or zero-extended to `limb_count` limbs in total.
    pub(super) fn resized(&self, limb_count: usize) -> Self {
        let mut resized = self.clone();
        resized.resize(limb_count.max(2));
        resized
    }

    /// Truncates or zero-extends the fraction in place, to `limb_count` limbs in total.
    pub(super) fn resize(&mut self, limb_count: usize) {
        let excess_limbs = self.limbs.len().saturating_sub(limb_count);
        self.limbs.splice(..excess_limbs, std::iter::repeat_n(0, limb_count.saturating_sub(self.limbs.len())));
    }

    /// Returns the absolute value minus `integer`.
    pub(super) fn abs_minus(&self, integer: u64) -> Self {
        let mut difference = Self::from_decimal_digits(true, integer, std::iter::empty(), self.limbs.len());
        difference.add_or_subtract(self, self.is_negative);
        difference
    }

    /// Formats the number, rounded to at most `decimal_places` digits after the point.
    pub(super) fn to_decimal_string(&self, decimal_places: usize) -> String {
        let half_last_place = std::iter::repeat_n(0, decimal_places).chain([5]);
        let mut rounded = Self::from_decimal_digits(self.is_negative, 0, half_last_place, self.limbs.len());
        rounded.add_or_subtract(self, false);
        let mut fraction = rounded.limbs;
        let integer_part = fraction.pop().unwrap_or_default();
        let next_digit = |_| {
            let times_ten = |carry: u64, limb: &mut u64| {
                let product = u128::from(*limb) * 10 + u128::from(carry);
                *limb = product as u64;
                (product >> 64) as u64
            };
            char::from(b'0' + fraction.iter_mut().fold(0, times_ten) as u8)
        };
        let digits: String = (0..decimal_places).map(next_digit).collect();
        let text = format!("{integer_part}.{digits}");
        let text = text.trim_end_matches('0').trim_end_matches('.');
        if self.is_negative && text != "0" { format!("-{text}") } else { text.to_owned() }
    }

    /// Subtracts `other` from `self` if `subtract` is true, and otherwise adds it. `other` must have at least the
    /// precision of `self`, and is truncated to it.
    pub(super) fn add_or_subtract(&mut self, other: &Self, subtract: bool) {
        let other_limbs = &other.limbs[other.limbs.len() - self.limbs.len()..];
        let other_is_negative = other.is_negative != subtract;
        if self.is_negative == other_is_negative {
            let mut carry = false;
            for (limb, &addend) in self.limbs.iter_mut().zip(other_limbs) {
                (*limb, carry) = limb.carrying_add(addend, carry);
            }
            return;
        }
        let has_smaller_magnitude = self.limbs.iter().rev().lt(other_limbs.iter().rev());
        let mut borrow = false;
        for (limb, &other_limb) in self.limbs.iter_mut().zip(other_limbs) {
            let (minuend, subtrahend) = if has_smaller_magnitude { (other_limb, *limb) } else { (*limb, other_limb) };
            (*limb, borrow) = minuend.borrowing_sub(subtrahend, borrow);
        }
        self.is_negative = if has_smaller_magnitude { other_is_negative } else { self.is_negative };
    }

    /// Returns true if the numbers differ by less than 2^16 units in the last place of the less precise one.
    pub(super) fn approx_eq(&self, other: &Self) -> bool {
        let mut difference = self.resized(self.limbs.len().min(other.limbs.len()));
        difference.add_or_subtract(other, true);
        difference
            .limbs
            .split_first()
            .is_some_and(|(lowest, higher_limbs)| *lowest < 1 << 16 && higher_limbs.iter().all(|limb| *limb == 0))
    }

    pub(super) fn limb_count(&self) -> usize {
        self.limbs.len()
    }

    /// Converts the 64 most significant bits to a [`ScaledComplex`] whose imaginary part is 0.
    pub(super) fn to_scaled_complex(&self) -> ScaledComplex {
        let Some(top_limb) = self.limbs.iter().rposition(|&limb| limb != 0) else { return ScaledComplex::ZERO };
        let next_limb = if top_limb > 0 { self.limbs[top_limb - 1] } else { 0 };
        let shift = self.limbs[top_limb].leading_zeros();
        let top_bits = (u128::from(self.limbs[top_limb]) << 64 | u128::from(next_limb)) << shift >> 64;
        let value = top_bits as u64 as f64;
        let exponent = 64 * (top_limb as i32 + 1 - self.limbs.len() as i32) - shift as i32;
        ScaledComplex::new(if self.is_negative { -value } else { value }, 0.0, exponent)
    }

    /// Converts the real part of `number`, truncating any excess precision. Its absolute value must be below 2^63.
    pub(super) fn from_scaled_complex(number: ScaledComplex, limb_count: usize) -> Self {
        let mut fixed = Self::zero(limb_count);
        let value = number.real_mantissa();
        let mantissa_bits = (value.abs() * (1u64 << 52) as f64) as u64;
        let bit_offset = number.exponent() - 52 + 64 * (limb_count as i32 - 1);
        for bit in (0..64).filter(|bit| mantissa_bits >> bit & 1 == 1 && bit_offset + bit >= 0) {
            fixed.limbs[(bit_offset + bit) as usize / 64] |= 1 << ((bit_offset + bit) % 64);
        }
        fixed.is_negative = value < 0.0;
        fixed
    }

    /// Returns the size in bytes of an encoded number with `limb_count` limbs.
    pub(super) fn encoded_len(limb_count: usize) -> usize {
        1 + 8 * limb_count
    }

    /// Serializes the number as a sign byte followed by the little-endian limbs.
    pub(super) fn encode(&self) -> Vec<u8> {
        let limbs = self.limbs.iter().flat_map(|limb| limb.to_le_bytes());
        std::iter::once(u8::from(self.is_negative)).chain(limbs).collect()
    }

    /// Parses the output of [`FixedPoint::encode`].
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (&sign, limbs) = bytes.split_first()?;
        let (limbs, rest) = limbs.as_chunks();
        let limbs: Vec<u64> = limbs.iter().map(|limb| u64::from_le_bytes(*limb)).collect();
        (sign < 2 && rest.is_empty() && limbs.len() >= 2).then_some(Self { is_negative: sign == 1, limbs })
    }
}

/// Returns the off-diagonal terms of one column of a square, as the low 128 bits and the overflow.
///
/// These terms are twice the sum of `limbs[i] * limbs[len - 1 - i]` over the first half of `limbs`.
#[inline(always)]
fn sum_cross_products(limbs: &[u64]) -> (u128, u64) {
    let half = limbs.len() / 2;
    let mut sum = 0_u128;
    let mut overflow = 0_u64;
    for (low, high) in limbs[..half].iter().zip(limbs[limbs.len() - half..].iter().rev()) {
        let overflowed;
        (sum, overflowed) = sum.overflowing_add(u128::from(*low) * u128::from(*high));
        overflow += u64::from(overflowed);
    }
    (sum << 1, overflow << 1 | (sum >> 127) as u64)
}
