//! Converts numbers to the text that tasks see. It is the text that was written, so that 3.10 stays 3.10; only the `_` that TOML
//! allows between digits is dropped.

use toml::de::DeValue;

/// Largest number that is converted. Up to it a float tells all whole numbers apart.
const MOST_EXACT: f64 = 1e15;

/// Returns a string, or a number as it was written; none for other types.
pub fn written(value: &DeValue<'_>) -> Option<String> {
    match value {
        DeValue::String(text) => Some(text.to_string()),
        DeValue::Integer(number) => whole(value).map(|_| number.to_string()),
        DeValue::Float(number) => Some(number.as_str().to_owned()),
        _ => None,
    }
}

/// Returns a string, or the shortest text of a number's value. Batches that began with such texts go on with them, so that their
/// tasks stay the same.
pub fn rewritten(value: &DeValue<'_>) -> Option<String> {
    match value {
        DeValue::String(text) => Some(text.to_string()),
        DeValue::Integer(_) => whole(value).map(|number| number.to_string()),
        DeValue::Float(number) => number.as_str().parse::<f64>().ok().map(|value| value.to_string()),
        _ => None,
    }
}

/// Returns the value of a whole number in any notation.
pub fn whole(value: &DeValue<'_>) -> Option<i64> {
    let number = value.as_integer()?;
    i64::from_str_radix(number.as_str(), number.radix()).ok()
}

/// Converts a number to the plain digits that a kernel's option takes: `0x10` to 16, `1e3` and `1000.0` to 1000. Text that isn't a
/// whole number stays as it is.
pub fn plain_number(text: String) -> String {
    let radix = [("0x", 16), ("0o", 8), ("0b", 2)].into_iter().find_map(|(prefix, radix)| {
        let digits = text.strip_prefix(prefix)?;
        i64::from_str_radix(digits, radix).ok()
    });
    if let Some(number) = radix {
        return number.to_string();
    }
    match text.parse::<f64>() {
        Ok(number) if number.fract() == 0.0 && number.abs() <= MOST_EXACT && text.len() <= 20 => number.to_string(),
        _ => text,
    }
}

#[cfg(test)]
mod tests {
    use toml::de::DeTable;

    use super::*;

    fn each(text: &str, of: fn(&DeValue<'_>) -> Option<String>) -> Vec<Option<String>> {
        let text = format!("v = [{text}]");
        let table = DeTable::parse(&text).expect("it is TOML");
        let items = table.get_ref()["v"].get_ref().as_array().expect("it is an array");
        items.iter().map(|item| of(item.get_ref())).collect()
    }

    #[test]
    fn a_number_keeps_its_text() {
        let numbers = ["3.10", "1e-3", "1E+05", "0x1F", "0o755", "+5", "-0", "0.0", "6.0", "nan", "'007'"];
        let texts: Vec<String> = each(&numbers.join(","), written).into_iter().flatten().collect();
        assert_eq!(texts, numbers.map(|number| number.trim_matches('\'')));
        assert_eq!(each("1_000, 0xff_ff, 1_0.2_5", written), ["1000", "0xffff", "10.25"].map(|text| Some(text.into())));
        assert_eq!(each("12345678901234567890, true, 2026-01-02, [1]", written), [const { None::<String> }; 4]);
    }

    #[test]
    fn what_began_with_the_value_of_a_number_goes_on_with_it() {
        let texts: Vec<String> = each("3.10, 1e-3, 0x1F, +5, 6.0, 1_000", rewritten).into_iter().flatten().collect();
        assert_eq!(texts, ["3.1", "0.001", "31", "5", "6", "1000"]);
    }

    #[test]
    fn kernels_get_whole_numbers_in_plain_digits_and_all_else_as_it_is() {
        for (text, plain) in [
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
            assert_eq!(plain_number(text.to_owned()), plain);
        }
    }
}
