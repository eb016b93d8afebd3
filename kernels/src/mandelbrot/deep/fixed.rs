//! Arbitrary-precision fixed-point numbers for the reference orbit.
//!
//! Integer arithmetic gives the same bits everywhere. The iteration needs only squares without their low half, which take a quarter of
//! the multiplications of the full product that a general big-number crate computes. At the greatest depths they are about
//! as fast as such a crate, and they do not allocate.

use serde::{Deserialize, Serialize};

use super::wide::Wide;

/// A real number between -2^63 and 2^63.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Fixed {
    is_negative: bool,
    /// The absolute value, the lowest bits first. The last limb is the part before the point.
    limbs: Vec<u64>,
}

impl Fixed {
    /// Zero, with 64 bits behind the point for each limb but one.
    pub(super) fn zero(limbs: usize) -> Self {
        Self { is_negative: false, limbs: vec![0; limbs.max(2)] }
    }

    /// Zero, with as many bits as this number.
    pub(super) fn cleared(&self) -> Self {
        Self::zero(self.limbs.len())
    }

    /// Makes a number of its sign, the part before the point, and decimals, which are digits from 0 to 9.
    pub(super) fn of_decimals(
        is_negative: bool,
        whole: u64,
        decimals: impl DoubleEndedIterator<Item = u8>,
        limbs: usize,
    ) -> Self {
        let mut number = Self::zero(limbs);
        let top = number.limbs.len() - 1;
        for digit in decimals.rev() {
            number.limbs[top] = u64::from(digit);
            number.divide(10);
        }
        number.limbs[top] = whole;
        number.is_negative = is_negative;
        number
    }

    pub(super) fn divide(&mut self, divisor: u64) {
        let mut rest = 0;
        for limb in self.limbs.iter_mut().rev() {
            let value = u128::from(rest) << 64 | u128::from(*limb);
            *limb = (value / u128::from(divisor)) as u64;
            rest = (value % u128::from(divisor)) as u64;
        }
    }

    /// Sets this to the square of a number with the same precision, truncated.
    pub(super) fn set_square(&mut self, number: &Self) {
        let limbs = &number.limbs[..];
        let top = limbs.len() - 1;
        // Column k sums the products of the limbs i and k - i. Of the discarded columns, only the highest carries enough to matter.
        let mut carry = 0_u128;
        for column in top - 1..=2 * top {
            let first = column.saturating_sub(top);
            let (mut sum, mut overflow) = sum_of_products(&limbs[first..=column - first]);
            let mut add = |value: u128| {
                let overflowed;
                (sum, overflowed) = sum.overflowing_add(value);
                overflow += u64::from(overflowed);
            };
            if column % 2 == 0 {
                add(u128::from(limbs[column / 2]).pow(2));
            }
            add(carry);
            // The first column is overwritten by the second.
            self.limbs[first] = sum as u64;
            carry = sum >> 64 | u128::from(overflow) << 64;
        }
        self.is_negative = false;
    }

    /// Sets this to a number with the same precision, without allocating.
    pub(super) fn set(&mut self, number: &Self) {
        self.limbs.copy_from_slice(&number.limbs);
        self.is_negative = number.is_negative;
    }

    /// Returns the number with another number of limbs.
    pub(super) fn resized(&self, limbs: usize) -> Self {
        let mut resized = Self { is_negative: self.is_negative, ..Self::zero(limbs) };
        resized.limbs.iter_mut().rev().zip(self.limbs.iter().rev()).for_each(|(to, from)| *to = *from);
        resized
    }

    /// Formats the number with at most this many decimals.
    pub(super) fn to_decimal(&self, decimals: usize) -> String {
        let half = std::iter::repeat_n(0, decimals).chain([5]);
        let mut rounded = Self::of_decimals(self.is_negative, 0, half, self.limbs.len());
        rounded.add(self, false);
        let mut fraction = rounded.limbs;
        let whole = fraction.pop().unwrap_or_default();
        let digit = |_| {
            let times_ten = |carry: u64, limb: &mut u64| {
                let product = u128::from(*limb) * 10 + u128::from(carry);
                *limb = product as u64;
                (product >> 64) as u64
            };
            char::from(b'0' + fraction.iter_mut().fold(0, times_ten) as u8)
        };
        let digits: String = (0..decimals).map(digit).collect();
        let text = format!("{whole}.{digits}");
        let text = text.trim_end_matches('0').trim_end_matches('.');
        if self.is_negative && text != "0" { format!("-{text}") } else { text.to_owned() }
    }

    /// Adds a number, or subtracts it.
    pub(super) fn add(&mut self, other: &Self, subtracts: bool) {
        let other_is_negative = other.is_negative != subtracts;
        if self.is_negative == other_is_negative {
            let mut carry = false;
            for (limb, &added) in self.limbs.iter_mut().zip(&other.limbs) {
                (*limb, carry) = limb.carrying_add(added, carry);
            }
            return;
        }
        let is_less = self.limbs.iter().rev().lt(other.limbs.iter().rev());
        let mut borrow = false;
        for (limb, &other) in self.limbs.iter_mut().zip(&other.limbs) {
            let (from, taken) = if is_less { (other, *limb) } else { (*limb, other) };
            (*limb, borrow) = from.borrowing_sub(taken, borrow);
        }
        self.is_negative = if is_less { other_is_negative } else { self.is_negative };
    }

    /// True if a number differs by nothing that counts: less than 2^16 of the last bits.
    pub(super) fn is_at(&self, other: &Self) -> bool {
        let mut difference = self.clone();
        difference.add(other, true);
        difference
            .limbs
            .split_first()
            .is_some_and(|(lowest, others)| *lowest < 1 << 16 && others.iter().all(|limb| *limb == 0))
    }

    pub(super) fn limbs(&self) -> usize {
        self.limbs.len()
    }

    /// Returns the number's 64 highest bits as a real number.
    pub(super) fn to_wide(&self) -> Wide {
        let Some(top) = self.limbs.iter().rposition(|&limb| limb != 0) else { return Wide::ZERO };
        let below = if top > 0 { self.limbs[top - 1] } else { 0 };
        let shift = self.limbs[top].leading_zeros();
        let bits = (u128::from(self.limbs[top]) << 64 | u128::from(below)) << shift >> 64;
        let value = bits as u64 as f64;
        let places = 64 * (top as i32 + 1 - self.limbs.len() as i32) - shift as i32;
        Wide::new(if self.is_negative { -value } else { value }, 0.0, places)
    }

    /// Converts a real number whose absolute value is below 2^63, truncated.
    pub(super) fn of_wide(number: Wide, limbs: usize) -> Self {
        let mut fixed = Self::zero(limbs);
        let value = number.mantissa();
        let bits = (value.abs() * (1u64 << 52) as f64) as u64;
        let place = number.exponent() - 52 + 64 * (limbs as i32 - 1);
        for bit in (0..64).filter(|bit| bits >> bit & 1 == 1 && place + bit >= 0) {
            fixed.limbs[(place + bit) as usize / 64] |= 1 << ((place + bit) % 64);
        }
        fixed.is_negative = value < 0.0;
        fixed
    }

    /// Length of the bytes of a number with this many limbs.
    pub(super) fn encoded_bytes(limbs: usize) -> usize {
        1 + 8 * limbs
    }

    /// The number's bytes: its sign, then its limbs.
    pub(super) fn encode(&self) -> Vec<u8> {
        let limbs = self.limbs.iter().flat_map(|limb| limb.to_le_bytes());
        std::iter::once(u8::from(self.is_negative)).chain(limbs).collect()
    }

    /// Reads what [`Fixed::encode`] wrote.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (&sign, limbs) = bytes.split_first()?;
        let (limbs, rest) = limbs.as_chunks();
        let limbs: Vec<u64> = limbs.iter().map(|limb| u64::from_le_bytes(*limb)).collect();
        (sign < 2 && rest.is_empty() && limbs.len() >= 2).then_some(Self { is_negative: sign == 1, limbs })
    }
}

/// Returns twice the sum of the products of the first and last limb, the second and second to last, and so on, as 128 + 64 bits.
#[inline(always)]
fn sum_of_products(limbs: &[u64]) -> (u128, u64) {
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
