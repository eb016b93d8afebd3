//! Parses the placeholders in the strings of a batch file.
//!
//! - `{axis}` is the task's value on an axis, which is a named list of values in the job's `array`. `{axis:04}` pads
//!   the value with zeros, and `{axis.}`, `{axis/}`, `{axis//}` and `{axis/.}` select parts of a path.
//! - The columns of a table and the file's variables are written like axes.
//! - With `plus = true`, the edits of `titan map --plus` can follow a name, and `{##}` is the number of tasks.
//! - `{#}` is the task number.
//! - `{service.NAME}` refers to a service. A service can also use `{port.NAME}` and `{address}`.
//! - `{{` and `}}` are escaped braces.
//!
//! All other braces, including `${…}`, are left unchanged.

use std::collections::BTreeMap;

use titan_config::ValueError;
use titan_config::suggest::closest_match;
use titan_config::templates::edit::ValueEdit;
use titan_config::templates::{PathPart, Placeholder, ShellTemplate, Template, ValueSelector};
use titan_config::text::shorten;
use titan_config::toml_file::check_no_nul;
use titan_config::value_regex::ValueRegex;
use titan_config::values::named_table::placeholder_name;

use super::array::Columns;
use super::names::is_placeholder_name;
use super::variables::Variables;

/// The names that placeholders can refer to.
#[derive(Debug, Clone, Default)]
pub(super) struct TemplateScope<'n> {
    pub(super) columns: Columns,
    pub(super) variables: Option<&'n Variables>,
    /// Whether the placeholders of `--plus` are enabled.
    pub(super) allows_plus: bool,
    /// The number of the job's tasks, if it is known when the batch starts.
    pub(super) task_count: Option<u64>,
    /// Whether a malformed placeholder is kept as literal text instead of being rejected. Set when resuming a batch
    /// that an older version accepted.
    pub(super) is_lenient: bool,
    /// The port names of each service in the file, by service name.
    pub(super) ports_by_service: Option<&'n BTreeMap<String, Vec<String>>>,
    /// The port names of the service that is being parsed. `None` when parsing a job.
    pub(super) current_service_ports: Option<Vec<String>>,
}

/// Maximum width to which a value can be zero-padded.
const MAX_PAD_WIDTH: usize = 64;

pub(super) type TemplateError = ValueError<TemplateErrorKind>;

#[derive(Debug, thiserror::Error)]
pub(super) enum TemplateErrorKind {
    #[error(transparent)]
    Nul(ValueError),
    #[error("'{{{text}}}' is not an axis of this job{headers}")]
    UnknownAxis { text: String, headers: String },
    #[error("invalid regular expression in placeholder: {0}")]
    InvalidRegex(String),
    #[error("{{##}} needs the number of tasks, which is not known when the batch starts")]
    UnknownTaskCount,
    #[error("unknown {subject} '{name}'")]
    Unknown { subject: &'static str, name: String },
    #[error("only services have ports")]
    PortOutsideService,
    /// `number` is the 1-based position of the placeholder in the script.
    #[error("cannot safely quote placeholder {number} in the shell command")]
    Unquotable { number: usize },
}

pub(super) fn parse(text: &str, scope: &mut TemplateScope<'_>) -> Result<Template, TemplateError> {
    check_no_nul(text).map_err(TemplateErrorKind::Nul)?;
    let mut template = Template::default();
    let mut rest = text;
    while let Some(offset) = rest.find(['{', '}']) {
        let (literal, from_brace) = rest.split_at(offset);
        template.push_text(literal.as_bytes());
        rest = if let Some(after_escape) = from_brace.strip_prefix("{{") {
            template.push_text(b"{");
            after_escape
        } else if let Some(after_escape) = from_brace.strip_prefix("}}") {
            template.push_text(b"}");
            after_escape
        } else if literal.ends_with('$') && from_brace.starts_with('{') {
            // `${…}` is shell syntax, so copy it verbatim, including any nested braces.
            let length = braced_len(from_brace);
            template.push_text(&from_brace.as_bytes()[..length]);
            &from_brace[length..]
        } else if let Some((placeholder, length)) = parse_placeholder(from_brace, scope)? {
            template.push_placeholder(placeholder);
            &from_brace[length..]
        } else {
            template.push_text(&from_brace.as_bytes()[..1]);
            &from_brace[1..]
        };
    }
    template.push_text(rest.as_bytes());
    Ok(template)
}

/// Parses a shell script. Each value is quoted to suit its context in the script, and a placeholder that cannot be
/// quoted safely is an error.
pub(super) fn parse_shell(text: &str, scope: &mut TemplateScope<'_>) -> Result<ShellTemplate, TemplateError> {
    ShellTemplate::new(parse(text, scope)?).map_err(|error| {
        TemplateError::new(
            TemplateErrorKind::Unquotable { number: error.index + 1 },
            // The reason may suggest `v={}`, but `{}` is not a placeholder in a batch file.
            error.reason.replace("v={}", "v={…}"),
        )
    })
}

/// Returns the length of the balanced `{…}` at the start of `text`, or the length of `text` if the brace is never
/// closed.
fn braced_len(text: &str) -> usize {
    let mut depth = 0_u32;
    for (offset, byte) in text.bytes().enumerate() {
        match byte {
            b'{' => depth += 1,
            b'}' if depth == 1 => return offset + 1,
            b'}' => depth -= 1,
            _ => {}
        }
    }
    text.len()
}

/// Parses the placeholder at the start of `text`, and returns it with its length. Returns `None` if the brace is
/// literal text.
fn parse_placeholder(text: &str, scope: &mut TemplateScope<'_>) -> Result<Option<(Placeholder, usize)>, TemplateError> {
    let Some((placeholder_text, _)) = text.strip_prefix('{').and_then(|rest| rest.split_once('}')) else {
        return Ok(None);
    };
    let length = placeholder_text.len() + 2;
    if placeholder_text == "#" {
        return Ok(Some((Placeholder::TaskNumber, length)));
    }
    if let Some(placeholder) = parse_service_placeholder(placeholder_text, scope)? {
        return Ok(Some((placeholder, length)));
    }
    if placeholder_text == "##" && scope.allows_plus {
        return Ok(Some((
            Placeholder::TaskCount(scope.task_count.ok_or(TemplateErrorKind::UnknownTaskCount)?),
            length,
        )));
    }
    Ok(parse_value_placeholder(placeholder_text, scope)?.map(|placeholder| (placeholder, length)))
}

/// Parses the text between braces as the name of a column or a variable, followed by a modifier.
fn parse_value_placeholder(text: &str, scope: &mut TemplateScope<'_>) -> Result<Option<Placeholder>, TemplateError> {
    let (name, modifier) = text.split_at(text.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(text.len()));
    let variable = scope.variables.and_then(|variables| variables.get(name));
    let is_declared = variable.is_some() || scope.columns.find(name).is_some();
    // Any name may be a column of an unread table, but `{a,b}` and `{a: 1}` are more likely another tool's syntax.
    let may_be_column =
        scope.columns.is_open && name.starts_with(char::is_alphabetic) && placeholder_name(name) == name;
    let may_edit = scope.allows_plus && (is_declared || (may_be_column && !modifier.contains([',', ' '])));
    let may_be_placeholder = is_declared || may_be_column || is_placeholder_name(name);
    let standard_modifier = if may_be_placeholder { parse_modifier(modifier) } else { None };
    let edit = match standard_modifier {
        Some((part, _)) if scope.columns.directories.iter().any(|other| other == name) => directory_edit(part),
        Some(_) => None,
        None => match ValueEdit::parse(modifier) {
            Some(edit) if may_edit => Some(edit.map_err(|error| TemplateErrorKind::InvalidRegex(error.to_string()))?),
            _ => return scope.reject_malformed(text).map(|()| None),
        },
    };
    let Some(position) = variable.map(|_| 0).or_else(|| scope.columns.find_or_require(name)) else {
        return Err(scope.unknown_name_error(text, closest_match(name, scope.names().iter().map(String::as_str))));
    };
    let selector = ValueSelector::At(position);
    let (part, width) = standard_modifier.unwrap_or((PathPart::Full, 0));
    let placeholder =
        edit.map_or(Placeholder::Values { selector, part, width }, |edit| Placeholder::Edited { selector, edit });
    Ok(Some(variable.map(|value| placeholder.bind(value.as_bytes())).unwrap_or(placeholder)))
}

/// Returns the edit that selects a part of a path that ends with a slash, if the slash would change that part.
fn directory_edit(part: PathPart) -> Option<ValueEdit> {
    let regex = match part {
        PathPart::Full | PathPart::Directory => return None,
        PathPart::BaseName => "([^/]*)/+$",
        PathPart::WithoutExtension => r"(?s)^(.*?)(?:\.[^/.]*)?/+$",
        PathPart::BaseNameWithoutExtension => r"([^/]*?)(?:\.[^/.]*)?/+$",
    };
    Some(ValueEdit::Extract(ValueRegex::new(regex).expect("the pattern is valid")))
}

impl TemplateScope<'_> {
    fn names(&self) -> Vec<String> {
        let columns = self.columns.names.iter().filter(|name| !name.is_empty()).cloned();
        columns.chain(self.variables.into_iter().flat_map(Variables::names)).collect()
    }

    /// Fails if text in braces, which is not a placeholder, was probably meant as one.
    fn reject_malformed(&self, text: &str) -> Result<(), TemplateError> {
        let names = self.names();
        let is_heading =
            text.starts_with(char::is_alphabetic) && text.chars().all(|c| c.is_alphanumeric() || " _-()".contains(c));
        let is_capitalized = text.starts_with(char::is_uppercase) && text.contains(char::is_lowercase);
        let is_column = |name: &String| {
            (self.columns.is_open && is_capitalized) || (!self.columns.headers.is_empty() && names.contains(name))
        };
        let suggestion = Some(placeholder_name(text)).filter(|name| is_heading && is_column(name));
        match suggestion.or_else(|| suggest_placeholder(text, &names.iter().map(String::as_str).collect::<Vec<_>>())) {
            Some(suggestion) if !self.is_lenient => Err(self.unknown_name_error(text, Some(&suggestion))),
            _ => Ok(()),
        }
    }

    fn unknown_name_error(&self, text: &str, suggestion: Option<&str>) -> TemplateError {
        let suggestion =
            suggestion.map(|suggestion| format!("did you mean {{{suggestion}}}? if not, ")).unwrap_or_default();
        TemplateError::new(
            TemplateErrorKind::UnknownAxis { text: shorten(text), headers: self.columns.headers.clone() },
            format!("{suggestion}use {{{{{text}}}}} for literal braces"),
        )
    }
}

/// Parses the text between braces as a service, port or address placeholder.
///
/// Returns `None` if the text is none of these, or if the file defines no services.
fn parse_service_placeholder(
    placeholder_text: &str,
    scope: &TemplateScope<'_>,
) -> Result<Option<Placeholder>, TemplateError> {
    let unknown_name_error = |subject, name: &str, candidates: Vec<&str>| {
        let suggestion = closest_match(name, candidates.iter().copied())
            .map(|suggestion| format!("did you mean '{suggestion}'? if not, "));
        let hint = format!("{}use {{{{{placeholder_text}}}}} for literal braces", suggestion.unwrap_or_default());
        TemplateError::new(TemplateErrorKind::Unknown { subject, name: shorten(name) }, hint)
    };
    if let Some(ports) = &scope.current_service_ports {
        if placeholder_text == "address" {
            return Ok(Some(Placeholder::Address));
        }
        if let Some(port) = placeholder_text.strip_prefix("port.") {
            return if ports.iter().any(|declared_port| declared_port == port) {
                Ok(Some(Placeholder::Port(port.to_owned())))
            } else {
                Err(unknown_name_error("port", port, ports.iter().map(String::as_str).collect()))
            };
        }
    }
    let services = scope.ports_by_service.filter(|services| !services.is_empty());
    if scope.current_service_ports.is_none() && services.is_some() && placeholder_text.starts_with("port.") {
        let hint = format!("use {{service.NAME.PORT}}, or {{{{{placeholder_text}}}}} for literal braces");
        return Err(TemplateError::new(TemplateErrorKind::PortOutsideService, hint));
    }
    let Some((services, reference)) = services.zip(placeholder_text.strip_prefix("service.")) else { return Ok(None) };
    let (name, port) = reference.split_once('.').map_or((reference, None), |(name, port)| (name, Some(port)));
    let Some(ports) = services.get(name) else {
        return Err(unknown_name_error("service", name, services.keys().map(String::as_str).collect()));
    };
    match port {
        Some(port) if !ports.iter().any(|declared_port| declared_port == port) => {
            Err(unknown_name_error("port", port, ports.iter().map(String::as_str).collect()))
        }
        port => Ok(Some(Placeholder::Service { name: name.to_owned(), port: port.map(str::to_owned) })),
    }
}

/// Suggests the intended placeholder for a malformed one, such as `{City}`, `{ city }`, `{n:4}` or `{n:04d}`.
///
/// Returns `None` if the text does not resemble an axis name with a modifier, because the braces are then likely to be
/// shell or awk syntax.
fn suggest_placeholder(placeholder_text: &str, axes: &[&str]) -> Option<String> {
    let trimmed = placeholder_text.trim();
    let name_end =
        trimmed.find(|c: char| !(c.is_ascii_alphanumeric() || c == '_' || c == '-')).unwrap_or(trimmed.len());
    let (name, modifier) = trimmed.split_at(name_end);
    let normalized_name = name.to_ascii_lowercase().replace('-', "_");
    // Try a fuzzy match only if the text has no surrounding spaces and the name contains an uppercase letter or `-`.
    let allows_fuzzy_match = trimmed.len() == placeholder_text.len() && normalized_name != name;
    let closest_axis = || if allows_fuzzy_match { closest_match(name, axes.iter().copied()) } else { None };
    let axis = axes.iter().copied().find(|axis| *axis == normalized_name).or_else(closest_axis)?;
    let modifier = modifier.trim();
    if parse_modifier(modifier).is_some() {
        return Some(format!("{axis}{modifier}"));
    }
    let width: usize = modifier.strip_prefix(':')?.trim_end_matches('d').parse().ok()?;
    (2..=MAX_PAD_WIDTH).contains(&width).then(|| format!("{axis}:0{width}"))
}

/// Parses the modifier that follows an axis name. Returns the selected part of the path, and the width to zero-pad it
/// to (0 for no padding).
fn parse_modifier(modifier: &str) -> Option<(PathPart, usize)> {
    if let Some(width) = modifier.strip_prefix(":0") {
        let width = width.parse().ok().filter(|width| (1..=MAX_PAD_WIDTH).contains(width))?;
        return Some((PathPart::Full, width));
    }
    let part = match modifier {
        "" => PathPart::Full,
        "." => PathPart::WithoutExtension,
        "/" => PathPart::BaseName,
        "//" => PathPart::Directory,
        "/." => PathPart::BaseNameWithoutExtension,
        _ => return None,
    };
    Some((part, 0))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn scope() -> TemplateScope<'static> {
        TemplateScope { columns: Columns::new(&["n", "wav"]), ..TemplateScope::default() }
    }

    /// Expands `text` for task number 5, with `n` = `7` and `wav` = `snd/a.b.wav`.
    fn expand(text: &str) -> String {
        let values = [b"7".to_vec(), b"snd/a.b.wav".to_vec()];
        String::from_utf8(parse(text, &mut scope()).unwrap().expand_text(&values, 5)).unwrap()
    }

    #[test]
    fn substitutes_axes_and_keeps_other_braces() {
        for (template, expected) in [
            ("{n}-{n:04}-{#}", "7-0007-5"),
            ("{wav} {wav.} {wav/} {wav//} {wav/.}", "snd/a.b.wav snd/a.b a.b.wav snd a.b"),
            ("{{n}} }}{{", "{n} }{"),
            ("awk '{print $1}' {", "awk '{print $1}' {"),
            ("${n} ${x:-{n}} {n}", "${n} ${x:-{n}} 7"),
            ("{} {1} { print n } {n++} {wave,n}", "{} {1} { print n } {n++} {wave,n}"),
            ("{n:1} {n:0} {n!}", "{n:1} {n:0} {n!}"),
        ] {
            assert_eq!(expand(template), expected, "{template}");
        }
    }

    #[test]
    fn negative_numbers_are_padded_after_sign() {
        let template = parse("{n:04}", &mut scope()).unwrap();
        assert_eq!(template.expand_text(&[b"-5".to_vec(), Vec::new()], 1), b"-005");
    }

    #[test]
    fn unknown_axis_is_rejected_with_hint() {
        let error = parse("{wave}", &mut scope()).unwrap_err().to_string();
        assert_eq!(
            error,
            "'{wave}' is not an axis of this job: did you mean {wav}? if not, use {{wave}} for literal braces"
        );
        let error = parse("{frame:04}", &mut scope()).unwrap_err().to_string();
        assert_eq!(error, "'{frame:04}' is not an axis of this job: use {{frame:04}} for literal braces");
    }

    #[test]
    fn malformed_placeholder_is_rejected_with_suggestion() {
        for (text, suggestion) in [
            ("{WAV}", "{wav}"),
            ("{ wav }", "{wav}"),
            ("{Wave}", "{wav}"),
            ("{Wav/.}", "{wav/.}"),
            ("{N:04}", "{n:04}"),
            ("{n:4}", "{n:04}"),
            ("{n:03d}", "{n:03}"),
        ] {
            let error = parse(text, &mut scope()).unwrap_err().to_string();
            assert!(
                error.contains(&format!("did you mean {suggestion}? if not, use {{{text}}} for literal braces")),
                "{error}"
            );
            assert!(parse(suggestion, &mut scope()).is_ok() && parse(&format!("{{{text}}}"), &mut scope()).is_ok());
            let mut lenient_scope = TemplateScope { is_lenient: true, ..scope() };
            assert_eq!(parse(text, &mut lenient_scope).unwrap().expand_text(&[], 1), text.as_bytes());
        }
    }

    #[test]
    fn shell_values_are_quoted_for_their_context() {
        let script = parse_shell("echo {n} \"{wav}\" '{wav}' ${{x}}", &mut scope()).unwrap();
        let values = [b"it's".to_vec(), b"a b".to_vec()];
        assert_eq!(script.expand(&values, 1).text, br#"echo 'it'\''s' ""'a b'"" 'a b' ${x}"#);
        assert!(parse_shell("echo `echo {n}`", &mut scope()).unwrap_err().to_string().contains("inside backticks"));
    }

    proptest! {
        #[test]
        fn arbitrary_text_does_not_panic(text in "[ -~{}$#:0-9nwav./]{0,40}") {
            let values = [b"1".to_vec(), b"a/b.c".to_vec()];
            if let Ok(template) = parse(&text, &mut scope()) {
                template.expand_text(&values, 1);
            }
            if let Ok(template) = parse_shell(&text, &mut scope()) {
                template.expand(&values, 1);
            }
        }
    }
}
