//! Parses and formats sizes in bytes.
//!
//! `K`, `Ki` and `KiB` mean 1024 bytes, and `KB` means 1000 bytes. The prefixes `M`, `G` and `T` work the same way.
//! Units are case-insensitive, and a number without a unit is in bytes.

use super::{Quantity, UnitError, UnitErrorKind, unknown_unit_error};

/// No program runs in less memory than this, so a smaller size means that the user forgot the unit.
const MIN_MEMORY_BYTES: u64 = 1 << 20;

/// Units and their sizes in bytes, spelled as in error messages.
const UNITS: [(&str, u128); 13] = [
    ("B", 1),
    ("K", 1 << 10),
    ("M", 1 << 20),
    ("G", 1 << 30),
    ("T", 1 << 40),
    ("KiB", 1 << 10),
    ("MiB", 1 << 20),
    ("GiB", 1 << 30),
    ("TiB", 1 << 40),
    ("KB", 1_000),
    ("MB", 1_000_000),
    ("GB", 1_000_000_000),
    ("TB", 1_000_000_000_000),
];

/// Alternative spellings, each with the unit that it stands for.
const UNIT_ALIASES: [(&str, &str); 6] =
    [("byte", "B"), ("bytes", "B"), ("Ki", "KiB"), ("Mi", "MiB"), ("Gi", "GiB"), ("Ti", "TiB")];

/// The units that [`human_size`] prints. Each is 1024 times the previous one.
const DISPLAY_UNITS: [&str; 7] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];

/// Parses a size and returns it in bytes.
pub fn parse_size(text: &str) -> Result<u64, UnitError> {
    let hint = r#"expected a size such as "512MiB", "4G" or "4GB", or a number of bytes"#;
    parse(text).map_err(|kind| UnitError::new(kind, hint))
}

/// Parses a memory size. It must be either 0, which means unspecified, or large enough to run a program.
pub fn parse_memory(text: &str) -> Result<u64, UnitError> {
    match parse_size(text)? {
        bytes @ 1..MIN_MEMORY_BYTES => {
            Err(UnitError::new(UnitErrorKind::TooLittleMemory { bytes }, tiny_memory_hint(text.trim())))
        }
        bytes => Ok(bytes),
    }
}

/// Returns a hint that suggests likely units for a memory size that is too small.
fn tiny_memory_hint(text: &str) -> String {
    match text.parse::<f64>() {
        Ok(number) if number < 1024.0 => format!("did you mean \"{text}G\" or \"{text}M\"?"),
        Ok(_) => format!("did you mean \"{text}M\"?"),
        Err(_) => "expected a size such as \"512MiB\" or \"4G\"".to_owned(),
    }
}

fn parse(text: &str) -> Result<u64, UnitErrorKind> {
    let mut rest = text;
    let quantity = Quantity::parse_next(&mut rest)?;
    if !rest.is_empty() {
        return Err(UnitErrorKind::MultipleNumbers);
    }
    let find_unit = |unit: &str| UNITS.iter().find(|(name, _)| name.eq_ignore_ascii_case(unit));
    let find_unit_alias = |unit: &str| UNIT_ALIASES.iter().find(|(name, _)| name.eq_ignore_ascii_case(unit));
    let unit_bytes = match quantity.unit {
        "" => 1,
        unit => find_unit(unit)
            .or_else(|| find_unit(find_unit_alias(unit)?.1))
            .map(|(_, unit_bytes)| *unit_bytes)
            .ok_or_else(|| unknown_unit_error(unit, &UNITS.map(|(name, _)| name)))?,
    };
    let size_bytes = quantity.multiply(unit_bytes).and_then(|size_bytes| u64::try_from(size_bytes).ok());
    size_bytes.ok_or(UnitErrorKind::TooLarge)
}

/// Formats a rounded size for display: `512 B`, `3.1 GiB`.
pub fn human_size(size_bytes: u64) -> String {
    if size_bytes < 1024 {
        return format!("{size_bytes} B");
    }
    let mut exponent = 1;
    // Computes the size in tenths of the unit 1024^exponent, rounded to the nearest integer. The largest unit is 2^60
    // bytes, so the shifts cannot overflow.
    let size_in_tenths = |exponent: usize| {
        let unit_bits = 10 * exponent;
        let half_unit = 1 << (unit_bits - 1);
        (u128::from(size_bytes) * 10 + half_unit) >> unit_bits
    };
    // Move to the next unit while the rounded number would be 1024.0 or more.
    while size_in_tenths(exponent) >= 10_240 && exponent + 1 < DISPLAY_UNITS.len() {
        exponent += 1;
    }
    format!("{}.{} {}", size_in_tenths(exponent) / 10, size_in_tenths(exponent) % 10, DISPLAY_UNITS[exponent])
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn parses_all_units() {
        let cases = [("512", 512), ("512B", 512), ("1K", 1024), ("1KiB", 1024), ("1KB", 1000), ("4g", 4 << 30)];
        for (text, bytes) in cases.into_iter().chain([
            ("1.5M", 3 << 19),
            ("2TB", 2_000_000_000_000),
            ("1 MiB", 1 << 20),
            ("512Mi", 1 << 29),
        ]) {
            assert_eq!(parse_size(text), Ok(bytes), "{text}");
        }
    }

    #[test]
    fn errors_include_hints() {
        let parse_error = |text| parse_size(text).expect_err("input should be invalid");
        insta::assert_snapshot!(parse_error("4GIG"), @r#"unknown unit 'GIG' (did you mean 'GiB'?): expected a size such as "512MiB", "4G" or "4GB", or a number of bytes"#);
        insta::assert_snapshot!(parse_error("4 Gbit"), @r#"unknown unit 'Gbit' (valid units are B, K, M, G, T, KiB, MiB, GiB, TiB, KB, MB, GB, TB): expected a size such as "512MiB", "4G" or "4GB", or a number of bytes"#);
        insta::assert_snapshot!(parse_error("99999999T"), @r#"the number is too large: expected a size such as "512MiB", "4G" or "4GB", or a number of bytes"#);
        insta::assert_snapshot!(parse_error("lots"), @r#"the value does not start with a number: expected a size such as "512MiB", "4G" or "4GB", or a number of bytes"#);
    }

    #[test]
    fn tiny_memory_size_suggests_unit() {
        let parse_error = |text| parse_memory(text).expect_err("input should be invalid");
        insta::assert_snapshot!(parse_error("16"), @r#"16 bytes is too little memory to run a program: did you mean "16G" or "16M"?"#);
        insta::assert_snapshot!(parse_error("1.5"), @r#"1 byte is too little memory to run a program: did you mean "1.5G" or "1.5M"?"#);
        insta::assert_snapshot!(parse_error("16000"), @r#"16000 bytes is too little memory to run a program: did you mean "16000M"?"#);
        insta::assert_snapshot!(parse_error("16 KB"), @r#"16000 bytes is too little memory to run a program: expected a size such as "512MiB" or "4G""#);
        for (text, bytes) in [("0", 0), ("1M", 1 << 20), ("1048576", 1 << 20), ("16G", 16 << 30)] {
            assert_eq!(parse_memory(text), Ok(bytes));
        }
    }

    #[test]
    fn human_size_rounds_to_one_decimal() {
        let cases = [(0, "0 B"), (1023, "1023 B"), (1024, "1.0 KiB"), (3_328_599_654, "3.1 GiB")];
        for (bytes, text) in cases.into_iter().chain([((1 << 20) - 1, "1.0 MiB"), (u64::MAX, "16.0 EiB")]) {
            assert_eq!(human_size(bytes), text);
        }
    }

    proptest! {
        #[test]
        fn parse_never_panics(text in "[0-9]{1,40}(\\.[0-9]{1,20})? ?[KMGTkmgt]?i?B?|.*") {
            let _ = parse_size(&text);
        }

        #[test]
        fn bare_number_parses_as_bytes(bytes: u64) {
            prop_assert_eq!(parse_size(&bytes.to_string()), Ok(bytes));
        }

        #[test]
        fn human_size_round_trips_approximately(bytes in 0..1u64 << 49) {
            let parsed = parse_size(&human_size(bytes)).expect("formatted size should parse");
            prop_assert!(parsed.abs_diff(bytes) <= bytes / 20, "{} became {}", bytes, parsed);
        }
    }
}
