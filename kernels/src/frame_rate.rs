//! The frame rate of a video, as an exact fraction.

use std::fmt;

/// The whole rates that have a broadcast (NTSC) variant, which is slower by the factor 1000/1001.
const BROADCAST_BASE_RATES: [u32; 6] = [24, 30, 48, 60, 120, 240];
/// A decimal that is this close to a broadcast rate stands for it. It covers rounding to two decimal places.
const BROADCAST_TOLERANCE: f64 = 0.005;
/// Other decimals are rounded to multiples of its reciprocal.
const DECIMAL_DENOMINATOR: u32 = 1000;
const MAX_FRAMES_PER_SECOND: f64 = 240.0;
/// Maximum of a numerator or denominator. Video formats store them as signed 32-bit integers.
const MAX_TERM: u32 = i32::MAX as u32;

/// Frames per second, as a fraction in lowest terms.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FrameRate {
    numerator: u32,
    denominator: u32,
}

impl FrameRate {
    /// Returns a whole number of frames per second.
    pub const fn whole(frames_per_second: u32) -> Self {
        Self { numerator: frames_per_second, denominator: 1 }
    }

    /// Parses a rate from 1 to 240, written like `30`, `12.5` or `30000/1001`. The usual decimals for broadcast rates,
    /// such as `29.97`, give the exact rate.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (numerator, denominator) = match text.split_once('/') {
            Some((numerator, denominator)) => (numerator.trim().parse().ok()?, denominator.trim().parse().ok()?),
            None => decimal_to_fraction(text.parse().ok()?),
        };
        let is_in_range = (1.0..=MAX_FRAMES_PER_SECOND).contains(&Self { numerator, denominator }.per_second());
        if !is_in_range || numerator > MAX_TERM {
            return None;
        }

        let divisor = greatest_common_divisor(numerator, denominator);
        Some(Self { numerator: numerator / divisor, denominator: denominator / divisor })
    }

    pub(crate) fn per_second(self) -> f64 {
        f64::from(self.numerator) / f64::from(self.denominator)
    }

    /// Returns the number of frames in a duration, which may be fractional.
    pub(crate) fn frames_in(self, seconds: f64) -> f64 {
        seconds * f64::from(self.numerator) / f64::from(self.denominator)
    }

    pub(crate) fn numerator_and_denominator(self) -> (u32, u32) {
        (self.numerator, self.denominator)
    }
}

/// Formats the rate as `30` or `30000/1001`, which both `--fps` and ffmpeg accept.
impl fmt::Display for FrameRate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.denominator {
            1 => write!(f, "{}", self.numerator),
            denominator => write!(f, "{}/{denominator}", self.numerator),
        }
    }
}

fn decimal_to_fraction(rate: f64) -> (u32, u32) {
    let broadcast_rates = BROADCAST_BASE_RATES.map(|base_rate| (base_rate * 1000, 1001));
    let is_meant = |&(numerator, denominator): &(u32, u32)| {
        (FrameRate { numerator, denominator }.per_second() - rate).abs() < BROADCAST_TOLERANCE
    };
    let rounded = ((rate * f64::from(DECIMAL_DENOMINATOR)).round() as u32, DECIMAL_DENOMINATOR);
    broadcast_rates.into_iter().find(is_meant).unwrap_or(rounded)
}

fn greatest_common_divisor(a: u32, b: u32) -> u32 {
    if b == 0 { a } else { greatest_common_divisor(b, a % b) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_parsed_to_lowest_terms() {
        for (text, expected) in [
            ("30", "30"),
            ("30.0", "30"),
            ("60/2", "30"),
            ("12.5", "25/2"),
            ("29.9", "299/10"),
            ("29.97", "30000/1001"),
            ("30000/1001", "30000/1001"),
            ("23.976", "24000/1001"),
            ("23.98", "24000/1001"),
            ("59.94", "60000/1001"),
        ] {
            assert_eq!(FrameRate::parse(text).unwrap().to_string(), expected, "{text}");
        }
    }

    #[test]
    fn invalid_rates_are_rejected() {
        for text in ["", "0", "0.5", "241", "-30", "nan", "inf", "1e99", "30/0", "0/0", "1/2", "30/", "29,97"] {
            assert_eq!(FrameRate::parse(text), None, "{text}");
        }
    }
}
