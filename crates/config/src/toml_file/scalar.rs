//! Converts TOML scalars to the text that is passed to tasks.
//!
//! Numbers keep their source spelling, so `3.10` does not become `3.1`. Only `_` digit separators are removed.

use toml::de::DeValue;

/// Largest magnitude that [`normalize_integer`] converts. An `f64` represents every integer up to this value exactly.
const MAX_EXACT_INTEGER: f64 = 1e15;

/// Returns the contents of a string or the source spelling of a number. Returns `None` for other types, and for an
/// integer that overflows `i64`.
pub fn scalar_text(value: &DeValue<'_>) -> Option<String> {
    match value {
        DeValue::String(text) => Some(text.to_string()),
        DeValue::Integer(number) => integer_value(value).map(|_| number.to_string()),
        DeValue::Float(number) => Some(number.as_str().to_owned()),
        _ => None,
    }
}

/// Like [`scalar_text`], but formats a number in its shortest decimal form, so `3.10` becomes `3.1`.
///
/// Older versions of Titan formatted numbers this way. Batches that they started keep this format, so that their tasks
/// do not change on resume.
pub fn canonical_scalar_text(value: &DeValue<'_>) -> Option<String> {
    match value {
        DeValue::String(text) => Some(text.to_string()),
        DeValue::Integer(_) => integer_value(value).map(|number| number.to_string()),
        DeValue::Float(number) => number.as_str().parse::<f64>().ok().map(|value| value.to_string()),
        _ => None,
    }
}

/// Returns the value of a TOML integer in any radix. Returns `None` for other types and on overflow.
pub fn integer_value(value: &DeValue<'_>) -> Option<i64> {
    let number = value.as_integer()?;
    i64::from_str_radix(number.as_str(), number.radix()).ok()
}

/// Rewrites an integer as plain decimal digits, which the options of built-in kernels require: `0x10` becomes `16`, and
/// `1e3` and `1000.0` become `1000`. Any other text is returned unchanged.
pub fn normalize_integer(text: String) -> String {
    let non_decimal_value = [("0x", 16), ("0o", 8), ("0b", 2)].into_iter().find_map(|(prefix, radix)| {
        let digits = text.strip_prefix(prefix)?;
        i64::from_str_radix(digits, radix).ok()
    });
    if let Some(number) = non_decimal_value {
        return number.to_string();
    }
    match text.parse::<f64>() {
        // The length limit excludes decimals such as `1.00000000000000000000001`, which `f64` rounds to an integer.
        Ok(number) if number.fract() == 0.0 && number.abs() <= MAX_EXACT_INTEGER && text.len() <= 20 => {
            number.to_string()
        }
        _ => text,
    }
}

#[cfg(test)]
mod tests {
    use toml::de::DeTable;

    use super::*;

    fn convert_each(text: &str, convert: fn(&DeValue<'_>) -> Option<String>) -> Vec<Option<String>> {
        let text = format!("v = [{text}]");
        let table = DeTable::parse(&text).expect("input should be valid TOML");
        let items = table.get_ref()["v"].get_ref().as_array().expect("value should be an array");
        items.iter().map(|item| convert(item.get_ref())).collect()
    }

    #[test]
    fn numbers_keep_source_spelling() {
        let numbers = ["3.10", "1e-3", "1E+05", "0x1F", "0o755", "+5", "-0", "0.0", "6.0", "nan", "'007'"];
        let texts: Vec<String> = convert_each(&numbers.join(","), scalar_text).into_iter().flatten().collect();
        assert_eq!(texts, numbers.map(|number| number.trim_matches('\'')));
        assert_eq!(
            convert_each("1_000, 0xff_ff, 1_0.2_5", scalar_text),
            ["1000", "0xffff", "10.25"].map(|text| Some(text.into()))
        );
        assert_eq!(
            convert_each("12345678901234567890, true, 2026-01-02, [1]", scalar_text),
            [const { None::<String> }; 4]
        );
    }

    #[test]
    fn canonical_text_uses_shortest_decimal_form() {
        let texts: Vec<String> =
            convert_each("3.10, 1e-3, 0x1F, +5, 6.0, 1_000", canonical_scalar_text).into_iter().flatten().collect();
        assert_eq!(texts, ["3.1", "0.001", "31", "5", "6", "1000"]);
    }

    #[test]
    fn normalize_integer_rewrites_only_integers() {
        for (text, expected) in [
            ("0x10", "16"),
            ("1e3", "1000"),
            ("4.0", "4"),
            ("+5", "5"),
            ("3.10", "3.10"),
            ("1e-30", "1e-30"),
            ("-0.74,0.1", "-0.74,0.1"),
            ("eye", "eye"),
            ("nan", "nan"),
            ("1.00000000000000000000001", "1.00000000000000000000001"),
        ] {
            assert_eq!(normalize_integer(text.to_owned()), expected);
        }
    }
}
