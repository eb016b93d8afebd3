//! Numbers with as many bits behind the point as one likes, for the one orbit that needs them.
//!
//! Integer arithmetic gives the same bits everywhere. For the few hundred bits that most pictures need, it takes a tenth of the time of the
//! crates for numbers of any length, which are made for longer ones.

use super::wide::Wide;

/// A real number between -2^63 and 2^63.
#[derive(Debug, Clone, PartialEq, Eq)]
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

    fn divide(&mut self, divisor: u64) {
        let mut rest = 0;
        for limb in self.limbs.iter_mut().rev() {
            let value = u128::from(rest) << 64 | u128::from(*limb);
            *limb = (value / u128::from(divisor)) as u64;
            rest = (value % u128::from(divisor)) as u64;
        }
    }

    /// Sets this to the product of two numbers, without the bits that have no place. `scratch` is overwritten.
    pub(super) fn set_product(&mut self, one: &Self, other: &Self, scratch: &mut Vec<u64>) {
        let limbs = self.limbs.len();
        scratch.clear();
        scratch.resize(2 * limbs, 0);
        for (i, &limb) in one.limbs.iter().enumerate() {
            // Of the columns that are cut off, only the highest can carry into those that stay.
            let from = (limbs - 2).saturating_sub(i);
            let mut carry = 0;
            for (place, &factor) in scratch[i + from..i + limbs].iter_mut().zip(&other.limbs[from..]) {
                let sum = u128::from(limb) * u128::from(factor) + u128::from(*place) + u128::from(carry);
                *place = sum as u64;
                carry = (sum >> 64) as u64;
            }
            scratch[i + limbs] = carry;
        }
        self.limbs.copy_from_slice(&scratch[limbs - 1..2 * limbs - 1]);
        self.is_negative = one.is_negative != other.is_negative;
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

    #[cfg(test)]
    pub(super) fn limbs(&self) -> usize {
        self.limbs.len()
    }

    /// Doubles the number.
    pub(super) fn double(&mut self) {
        let mut carry = 0;
        for limb in &mut self.limbs {
            (*limb, carry) = (*limb << 1 | carry, *limb >> 63);
        }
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

    /// Makes a number of a real one, without the bits that have no place.
    #[cfg(test)]
    pub(super) fn of_wide(number: Wide, limbs: usize) -> Self {
        let (mut fixed, value) = (Self::zero(limbs), number.mantissa());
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
