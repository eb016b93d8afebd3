//! The number formats of placeholders, such as the `04` in `{n:04}` and the `.2f` in `{t:.2f}`.

use std::sync::LazyLock;

use regex::Regex;

use crate::text::shorten;

/// Maximum width, and maximum number of decimals.
const MAX_DIGITS: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NumberFormat {
    /// Minimum width. Shorter values are padded with leading zeros.
    pub(super) width: usize,
    /// The number of decimals to round to. Without it, the value keeps its spelling.
    pub(super) decimals: Option<usize>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot round '{0}' for a placeholder with a format, because it is not a number")]
pub struct NotANumber(String);

impl crate::Diagnostic for NotANumber {}

impl NumberFormat {
    /// Parses `0WIDTH`, `.DECIMALSf` or `0WIDTH.DECIMALSf`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (width, decimals) = match text.split_once('.') {
            Some((width, decimals)) => (width, Some(parse_digit_count(decimals.strip_suffix('f')?)?)),
            None => (text, None),
        };
        if width.is_empty() && decimals.is_some() {
            return Some(Self { width: 0, decimals });
        }
        Some(Self { width: parse_digit_count(width.strip_prefix('0')?).filter(|width| *width > 0)?, decimals })
    }

    /// Returns `true` if `text` is a format in Python, Snakemake or `printf`, whether or not Titan supports it.
    pub(super) fn is_attempted_by(text: &str) -> bool {
        static FORMAT: LazyLock<Regex> = LazyLock::new(|| {
            let pattern = "^%?(?:[^ ]?[<>^])?[-+]?#?[0-9]*[,_]?(?:[.][0-9]+)?[bdeEfFgGioqsxX%]?$";
            Regex::new(pattern).expect("the pattern is valid")
        });
        !text.is_empty() && FORMAT.is_match(text)
    }

    /// Returns the width that an unsupported format such as `4` or `%04d` probably asks for.
    pub(super) fn intended_width(text: &str) -> Option<usize> {
        parse_digit_count(text.trim_prefix('%').trim_suffix('d')).filter(|width| *width > 1)
    }
}

fn parse_digit_count(text: &str) -> Option<usize> {
    let is_unsigned = text.bytes().all(|byte| byte.is_ascii_digit());
    text.parse().ok().filter(|count| is_unsigned && *count <= MAX_DIGITS)
}

pub(super) fn parse_number(value: &[u8]) -> Result<f64, NotANumber> {
    let text = String::from_utf8_lossy(value);
    text.trim().parse().ok().filter(|number: &f64| number.is_finite()).ok_or_else(|| NotANumber(shorten(&text)))
}

/// Pads a number to `width` by inserting zeros after its sign.
pub(super) fn zero_pad(value: Vec<u8>, width: usize) -> Vec<u8> {
    if value.len() >= width {
        return value;
    }
    let (sign, digits) = value.split_at(usize::from(value.starts_with(b"-") || value.starts_with(b"+")));
    [sign, &vec![b'0'; width - value.len()], digits].concat()
}
