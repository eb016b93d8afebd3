//! Parses option values, so that all kernels accept the same syntax and report errors consistently.

use crate::raster::Size;
use crate::{OptionError, PlanRequest};

/// Parses an option's value with `parse`. Returns `None` if the option is not set, and an error that includes `hint` if
/// `parse` rejects the value.
pub(crate) fn parse_option<T>(
    request: &PlanRequest,
    option: &str,
    parse: impl FnOnce(&str) -> Option<T>,
    hint: &str,
) -> Result<Option<T>, OptionError> {
    let Some(text) = request.options.get(option) else { return Ok(None) };
    match parse(text.trim()) {
        Some(value) => Ok(Some(value)),
        None => Err(invalid_value_error(option, text, hint)),
    }
}

/// Creates the error for a value that cannot be parsed.
pub(crate) fn invalid_value_error(option: &str, text: &str, hint: &str) -> OptionError {
    option_error(option, format!("invalid value '{text}'"), hint)
}

/// Returns the index of the option's value in `names`, or 0 if the option is not set.
pub(crate) fn parse_choice(request: &PlanRequest, option: &str, names: &[&str]) -> Result<usize, OptionError> {
    let Some(name) = request.options.get(option) else { return Ok(0) };
    let index = names.iter().position(|candidate| candidate == name);
    index.ok_or_else(|| option_error(option, format!("unknown {option} '{name}'"), &suggest_name(name, names)))
}

/// Returns the index of the item in `names` that the user selected, such as one of the gradients in a palette file.
/// Accepts a case-insensitive name or a 1-based number.
pub(crate) fn parse_list_item(option: &str, name_or_number: &str, names: &[&str]) -> Result<usize, OptionError> {
    const MAX_NAMES_IN_HINT: usize = 40;
    let find_by_number =
        || parse_number(name_or_number).filter(|number| (1..=names.len()).contains(number)).map(|number| number - 1);
    names
        .iter()
        .position(|candidate| candidate.eq_ignore_ascii_case(name_or_number))
        .or_else(find_by_number)
        .ok_or_else(|| {
            let listed_names: Vec<String> =
                names.iter().take(MAX_NAMES_IN_HINT).map(|name| name.replace(char::is_control, " ")).collect();
            let ellipsis = if names.len() > MAX_NAMES_IN_HINT { ", …" } else { "" };
            let hint =
                format!("expected a number from 1 to {}, or one of {}{ellipsis}", names.len(), listed_names.join(", "));
            option_error(option, format!("unknown {option} '{name_or_number}'"), &hint)
        })
}

/// Returns a hint that suggests the closest match for `name`, or lists all `names` if none is close.
fn suggest_name(name: &str, names: &[&str]) -> String {
    let closest_name = names.iter().min_by_key(|candidate| strsim::damerau_levenshtein(name, candidate));
    match closest_name {
        Some(closest_name) if strsim::damerau_levenshtein(name, closest_name) <= 2 => {
            format!("did you mean '{closest_name}'?")
        }
        _ => format!("expected one of {}", names.join(", ")),
    }
}

pub(crate) fn parse_number<T: std::str::FromStr>(text: &str) -> Option<T> {
    text.parse().ok()
}

/// Parses a count, which may be written with an exponent, as in `1e6` or `2.5e4`.
pub(crate) fn parse_count(text: &str) -> Option<u32> {
    let number: f64 = parse_number(text)?;
    (f64::from(number as u32) == number).then_some(number as u32)
}

/// Parses `WIDTHxHEIGHT`.
pub(crate) fn parse_dimensions(text: &str) -> Option<Size> {
    let (width, height) = text.split_once(['x', 'X'])?;
    Some(Size::new(parse_number(width.trim())?, parse_number(height.trim())?))
}

/// Creates an [`OptionError`] with a hint.
pub(crate) fn option_error(option: &str, reason: String, hint: &str) -> OptionError {
    OptionError { option: option.to_owned(), reason, hint: Some(hint.to_owned()) }
}

#[cfg(test)]
/// Builds a request from `(option name, value)` pairs and the names of the outputs to write.
pub(crate) fn test_request(options: &[(&str, &str)], outputs: &[&str]) -> PlanRequest {
    let options = options.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
    PlanRequest { options, outputs: outputs.iter().map(|&name| name.to_owned()).collect(), slots: 2 }
}
