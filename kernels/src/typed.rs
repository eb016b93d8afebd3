//! Reads the values that were typed for options. Every kernel reads and refuses them in the same way.

use crate::picture::Size;
use crate::{OptionError, Request};

/// Returns an option's value, if it was given.
pub(crate) fn given<T>(
    request: &Request,
    option: &str,
    parse: impl FnOnce(&str) -> Option<T>,
    hint: &str,
) -> Result<Option<T>, OptionError> {
    let Some(text) = request.options.get(option) else { return Ok(None) };
    match parse(text.trim()) {
        Some(value) => Ok(Some(value)),
        None => Err(unreadable(option, text, hint)),
    }
}

/// Makes the error for a value that has another form than its option wants.
pub(crate) fn unreadable(option: &str, text: &str, hint: &str) -> OptionError {
    refused(option, format!("invalid value '{text}'"), hint)
}

/// Returns the place in `names` of the name that was given, or 0 if none was.
pub(crate) fn named(request: &Request, option: &str, names: &[&str]) -> Result<usize, OptionError> {
    let Some(name) = request.options.get(option) else { return Ok(0) };
    let number = names.iter().position(|known| known == name);
    number.ok_or_else(|| refused(option, format!("unknown {option} '{name}'"), &suggestion(name, names)))
}

/// Returns the index of an item that a file lists. The item is given by its name, in any case, or by its number from 1.
pub(crate) fn choose(option: &str, name: &str, names: &[&str]) -> Result<usize, OptionError> {
    /// Maximum number of names in a hint.
    const SHOWN: usize = 40;
    let by_number = || number(name).filter(|number| (1..=names.len()).contains(number)).map(|number| number - 1);
    names.iter().position(|known| known.eq_ignore_ascii_case(name)).or_else(by_number).ok_or_else(|| {
        let shown: Vec<String> = names.iter().take(SHOWN).map(|name| name.replace(char::is_control, " ")).collect();
        let more = if names.len() > SHOWN { ", …" } else { "" };
        let hint = format!("expected a number from 1 to {}, or one of {}{more}", names.len(), shown.join(", "));
        refused(option, format!("unknown {option} '{name}'"), &hint)
    })
}

/// Returns a hint with the name that was probably meant, or with all names.
fn suggestion(name: &str, names: &[&str]) -> String {
    let nearest = names.iter().min_by_key(|known| strsim::damerau_levenshtein(name, known));
    match nearest {
        Some(nearest) if strsim::damerau_levenshtein(name, nearest) <= 2 => format!("did you mean '{nearest}'?"),
        _ => format!("expected one of {}", names.join(", ")),
    }
}

/// Reads a number of any type.
pub(crate) fn number<T: std::str::FromStr>(text: &str) -> Option<T> {
    text.parse().ok()
}

/// Reads `AxB`.
pub(crate) fn pair(text: &str) -> Option<Size> {
    let (a, b) = text.split_once(['x', 'X'])?;
    Some(Size::new(number(a.trim())?, number(b.trim())?))
}

/// Makes the error for an option's value that can't be used. The hint says what to type.
pub(crate) fn refused(option: &str, reason: String, hint: &str) -> OptionError {
    OptionError { option: option.to_owned(), reason, hint: Some(hint.to_owned()) }
}

#[cfg(test)]
pub(crate) fn request(options: &[(&str, &str)], outputs: &[&str]) -> Request {
    let options = options.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
    Request { options, outputs: outputs.iter().map(|&name| name.to_owned()).collect(), slots: 2 }
}
