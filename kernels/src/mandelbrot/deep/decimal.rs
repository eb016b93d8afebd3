//! Exact parsing and formatting of user-supplied decimal numbers, such as `-1.75` or `2.5e-300`.

use std::fmt;

use super::fixed_point::FixedPoint;
use super::scaled_complex::ScaledComplex;

/// Maximum absolute exponent, and maximum number of decimal places that are retained. This is twice what the deepest
/// zoom needs.
pub(super) const MAX_DECIMAL_PLACES: usize = 10_000;

/// An arbitrary-precision decimal number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Decimal {
    is_negative: bool,
    /// Digit values from 0 to 9, most significant first.
    digits: Vec<u8>,
    /// Number of `digits` before the decimal point. May be negative or exceed the number of digits.
    point_position: i32,
}

impl Decimal {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (text, exponent) = match text.split_once(['e', 'E']) {
            Some((text, exponent)) => (text, exponent.parse::<i32>().ok()?),
            None => (text, 0),
        };
        let (is_negative, text) = match text.strip_prefix('-') {
            Some(text) => (true, text),
            None => (false, text.trim_prefix('+')),
        };
        let (integer_digits, fraction_digits) = text.split_once('.').unwrap_or((text, ""));
        let mut digits: Vec<u8> =
            integer_digits.bytes().chain(fraction_digits.bytes()).map(|byte| byte.wrapping_sub(b'0')).collect();
        let is_number = !digits.is_empty() && digits.iter().all(|&digit| digit < 10);
        if !is_number || exponent.unsigned_abs() as usize > MAX_DECIMAL_PLACES {
            return None;
        }
        let point_position = i32::try_from(integer_digits.len()).ok()?.checked_add(exponent)?;
        digits.truncate(point_position.max(0) as usize + MAX_DECIMAL_PLACES);
        Some(Self { is_negative, point_position, digits })
    }

    /// Returns the exact mean of `self` and `other` as a decimal string.
    pub(crate) fn midpoint(&self, other: &Self) -> Option<String> {
        let mut sum = self.add_or_subtract(other, false)?;
        sum.divide(2);
        Some(sum.to_decimal_string(self.decimal_places().max(other.decimal_places()) + 1))
    }

    /// Computes `self - other` in full precision, then rounds the result to 53 bits. The result's imaginary part is 0.
    pub(crate) fn subtract(&self, other: &Self) -> Option<ScaledComplex> {
        Some(self.add_or_subtract(other, true)?.to_scaled_complex())
    }

    /// Converts the number to a [`ScaledComplex`] with a 53-bit mantissa and an imaginary part of 0.
    pub(crate) fn to_scaled_complex(&self) -> Option<ScaledComplex> {
        Some(self.to_fixed_point(self.required_limbs())?.to_scaled_complex())
    }

    fn add_or_subtract(&self, other: &Self, subtract: bool) -> Option<FixedPoint> {
        let limb_count = self.required_limbs().max(other.required_limbs());
        let mut result = self.to_fixed_point(limb_count)?;
        result.add_or_subtract(&other.to_fixed_point(limb_count)?, subtract);
        Some(result)
    }

    fn decimal_places(&self) -> usize {
        (self.digits.len() as i32 - self.point_position).max(0) as usize
    }

    /// Returns the number of 64-bit limbs that a [`FixedPoint`] needs to hold this number with at least 64 guard bits.
    /// A limb holds 19 decimal digits.
    fn required_limbs(&self) -> usize {
        self.decimal_places() / 19 + 3
    }

    pub(crate) fn is_positive(&self) -> bool {
        !self.is_negative && self.digits.iter().any(|&digit| digit != 0)
    }

    /// Returns `log2(self / other)`, or `None` unless both numbers are positive and in range.
    pub(crate) fn log2_ratio(&self, other: &Self) -> Option<f64> {
        let to_positive = |number: &Self| {
            Some(number.to_fixed_point(super::limbs_for_min_width())?.to_scaled_complex())
                .filter(|value| value.is_positive())
        };
        let numerator = to_positive(self)?;
        let denominator = to_positive(other)?;
        Some(
            f64::from(numerator.exponent() - denominator.exponent())
                + libm::log2(numerator.real_mantissa() / denominator.real_mantissa()),
        )
    }

    /// Converts to fixed point. Returns `None` if the integer part has more than 18 digits.
    pub(super) fn to_fixed_point(&self, limb_count: usize) -> Option<FixedPoint> {
        let split_index = self.point_position.clamp(0, self.digits.len() as i32) as usize;
        let (integer_digits, fraction_digits) = self.digits.split_at(split_index);
        let trailing_zeros = (self.point_position - split_index as i32).max(0) as usize;
        let integer_digits = integer_digits
            .iter()
            .copied()
            .chain(std::iter::repeat_n(0, trailing_zeros))
            .skip_while(|&digit| digit == 0);
        let integer_digits: Vec<u8> = integer_digits.take(19).collect();
        let integer_part = integer_digits.iter().fold(0, |integer_part, &digit| integer_part * 10 + u64::from(digit));
        let leading_zeros = (-self.point_position).max(0) as usize;
        let fraction_digits: Vec<u8> =
            std::iter::repeat_n(0, leading_zeros).chain(fraction_digits.iter().copied()).collect();
        if integer_digits.len() >= 19 {
            return None;
        }
        Some(FixedPoint::from_decimal_digits(self.is_negative, integer_part, fraction_digits.into_iter(), limb_count))
    }
}

/// Formats all significant digits in a canonical form that does not depend on the input notation.
impl fmt::Display for Decimal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all_digits: String = self.digits.iter().map(|digit| char::from(b'0' + digit)).collect();
        let point_position = self.point_position - (all_digits.len() - all_digits.trim_start_matches('0').len()) as i32;
        let sign = if self.is_negative { "-" } else { "" };
        let digits = all_digits.trim_matches('0');
        match point_position {
            _ if digits.is_empty() => f.write_str("0"),
            -5..=0 => write!(f, "{sign}0.{}{digits}", "0".repeat(-point_position as usize)),
            1.. if digits.len() <= point_position as usize => write!(f, "{sign}{digits:0<0$}", point_position as usize),
            1.. => write!(f, "{sign}{}.{}", &digits[..point_position as usize], &digits[point_position as usize..]),
            // The exponent would be too negative for `parse` to accept, so the number is formatted as zero.
            _ if point_position.unsigned_abs() as usize >= MAX_DECIMAL_PLACES => f.write_str("0"),
            _ if digits.len() == 1 => write!(f, "{sign}{digits}e{}", point_position - 1),
            _ => write!(f, "{sign}{}.{}e{}", &digits[..1], &digits[1..], point_position - 1),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_to_f64(text: &str) -> Option<f64> {
        Some(Decimal::parse(text)?.to_fixed_point(20)?.to_scaled_complex().to_f64_parts().0)
    }

    #[test]
    fn display_is_canonical() {
        let formatted = ["-0.0", "+02.50", "12e2", "-.0040", "10e-31", "0.00000000125"]
            .map(|text| Decimal::parse(text).unwrap().to_string());
        assert_eq!(formatted, ["0", "2.5", "1200", "-0.004", "1e-30", "1.25e-9"]);
    }

    #[test]
    fn parse_accepts_only_valid_notations() {
        for text in
            ["0", "-0.75", "3", "+3.0625", "1e-3", "12.5e-1", "0.0125E2", "-.5", "7.", "1234e3", "1e-300", "0.1"]
        {
            assert_eq!(parse_to_f64(text), Some(text.parse::<f64>().unwrap()), "{text}");
        }
        for text in ["", ".", "-", "1.2.3", "0x1", "nan", "1e", "e5", "--1", "1e99999", "12345678901234567890"] {
            assert_eq!(parse_to_f64(text), None, "{text}");
        }
    }
}
