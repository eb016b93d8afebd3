//! Decimal numbers as people type them, with all of their digits: `-1.75`, `2.5e-300`.

use std::fmt;

use super::fixed::Fixed;
use super::wide::Wide;

/// The largest exponent, and the number of decimals that are kept: twice as many as the deepest image needs.
pub(super) const MOST_PLACES: usize = 10_000;

/// A decimal number: its digits, with the point `point` digits after the first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Decimal {
    is_negative: bool,
    digits: Vec<u8>,
    point: i32,
}

impl Decimal {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (text, exponent) = match text.split_once(['e', 'E']) {
            Some((text, exponent)) => (text, exponent.parse::<i32>().ok()?),
            None => (text, 0),
        };
        let (is_negative, text) = match text.strip_prefix('-') {
            Some(text) => (true, text),
            None => (false, text.strip_prefix('+').unwrap_or(text)),
        };
        let (whole, decimals) = text.split_once('.').unwrap_or((text, ""));
        let mut digits: Vec<u8> = whole.bytes().chain(decimals.bytes()).map(|byte| byte.wrapping_sub(b'0')).collect();
        let is_number = !digits.is_empty() && digits.iter().all(|&digit| digit < 10);
        if !is_number || exponent.unsigned_abs() as usize > MOST_PLACES {
            return None;
        }
        let point = i32::try_from(whole.len()).ok()?.checked_add(exponent)?;
        digits.truncate(point.max(0) as usize + MOST_PLACES);
        Some(Self { is_negative, point, digits })
    }

    /// Returns the number halfway to another one, with all digits.
    pub(crate) fn midpoint(&self, other: &Self) -> Option<String> {
        let mut sum = self.combined(other, false)?;
        sum.divide(2);
        Some(sum.to_decimal(self.decimals().max(other.decimals()) + 1))
    }

    /// Subtracts exactly, and rounds the result.
    pub(crate) fn minus(&self, other: &Self) -> Option<Wide> {
        Some(self.combined(other, true)?.to_wide())
    }

    /// Rounds the number to 53 bits.
    pub(crate) fn to_wide(&self) -> Option<Wide> {
        Some(self.to_fixed(self.limbs())?.to_wide())
    }

    fn combined(&self, other: &Self, subtracts: bool) -> Option<Fixed> {
        let limbs = self.limbs().max(other.limbs());
        let mut result = self.to_fixed(limbs)?;
        result.add(&other.to_fixed(limbs)?, subtracts);
        Some(result)
    }

    fn decimals(&self) -> usize {
        (self.digits.len() as i32 - self.point).max(0) as usize
    }

    /// Limbs that hold all decimals, with 64 bits to spare.
    fn limbs(&self) -> usize {
        self.decimals() / 19 + 3
    }

    pub(crate) fn is_positive(&self) -> bool {
        !self.is_negative && self.digits.iter().any(|&digit| digit != 0)
    }

    /// Returns how many times this positive number has to be halved to be as small as another one.
    pub(crate) fn octaves_above(&self, other: &Self) -> Option<f64> {
        let wide = |number: &Self| {
            Some(number.to_fixed(super::limbs_of_widths())?.to_wide()).filter(|wide| wide.is_positive())
        };
        let this = wide(self)?;
        let other = wide(other)?;
        Some(f64::from(this.exponent() - other.exponent()) + libm::log2(this.mantissa() / other.mantissa()))
    }

    /// Converts the number, if its part before the point has at most 18 digits.
    pub(super) fn to_fixed(&self, limbs: usize) -> Option<Fixed> {
        let split = self.point.clamp(0, self.digits.len() as i32) as usize;
        let (before, after) = self.digits.split_at(split);
        let zeros_after = (self.point - split as i32).max(0) as usize;
        let before = before.iter().copied().chain(std::iter::repeat_n(0, zeros_after)).skip_while(|&digit| digit == 0);
        let before: Vec<u8> = before.take(19).collect();
        let whole = before.iter().fold(0, |whole, &digit| whole * 10 + u64::from(digit));
        let zeros_before = (-self.point).max(0) as usize;
        let decimals: Vec<u8> = std::iter::repeat_n(0, zeros_before).chain(after.iter().copied()).collect();
        (before.len() < 19).then(|| Fixed::of_decimals(self.is_negative, whole, decimals.into_iter(), limbs))
    }
}

/// Writes all digits, in the same way however the number was typed.
impl fmt::Display for Decimal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all: String = self.digits.iter().map(|digit| char::from(b'0' + digit)).collect();
        let point = self.point - (all.len() - all.trim_start_matches('0').len()) as i32;
        let sign = if self.is_negative { "-" } else { "" };
        let digits = all.trim_matches('0');
        match point {
            _ if digits.is_empty() => f.write_str("0"),
            -5..=0 => write!(f, "{sign}0.{}{digits}", "0".repeat(-point as usize)),
            1.. if digits.len() <= point as usize => write!(f, "{sign}{digits:0<0$}", point as usize),
            1.. => write!(f, "{sign}{}.{}", &digits[..point as usize], &digits[point as usize..]),
            // The exponent of a parsed number is limited.
            _ if point.unsigned_abs() as usize >= MOST_PLACES => f.write_str("0"),
            _ if digits.len() == 1 => write!(f, "{sign}{digits}e{}", point - 1),
            _ => write!(f, "{sign}{}.{}e{}", &digits[..1], &digits[1..], point - 1),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(text: &str) -> Option<f64> {
        Some(Decimal::parse(text)?.to_fixed(20)?.to_wide().parts().0)
    }

    #[test]
    fn a_number_has_one_spelling() {
        let written = ["-0.0", "+02.50", "12e2", "-.0040", "10e-31", "0.00000000125"]
            .map(|text| Decimal::parse(text).unwrap().to_string());
        assert_eq!(written, ["0", "2.5", "1200", "-0.004", "1e-30", "1.25e-9"]);
    }

    #[test]
    fn all_ways_to_write_a_number_are_read() {
        for text in
            ["0", "-0.75", "3", "+3.0625", "1e-3", "12.5e-1", "0.0125E2", "-.5", "7.", "1234e3", "1e-300", "0.1"]
        {
            assert_eq!(value(text), Some(text.parse::<f64>().unwrap()), "{text}");
        }
        for text in ["", ".", "-", "1.2.3", "0x1", "nan", "1e", "e5", "--1", "1e99999", "12345678901234567890"] {
            assert_eq!(value(text), None, "{text}");
        }
    }
}
