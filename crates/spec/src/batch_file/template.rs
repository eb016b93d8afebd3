//! Replacement strings in the texts of a batch file: `{axis}`, `{axis:04}`, `{axis.}`, `{axis/}`, `{axis//}`, `{axis/.}` and `{#}`. `{{`
//! and `}}` stand for braces. Services have `{service.NAME}`, `{port.NAME}` and `{address}` too. Any other brace, and `${…}`, stays as it is.

use titan_collections::SortedMap;
use titan_config::ValueError;
use titan_config::pattern::{Hole, Part, Pattern, ShellLine, Which};
use titan_config::suggest::nearest;
use titan_config::text::shorten;
use titan_config::toml_file::no_nul;

/// Axes that can be named in braces.
#[derive(Debug, Clone, Default)]
pub(super) struct AxisNames<'n> {
    pub(super) names: Vec<&'n str>,
    /// True if text that only looks like an axis stays as it is, because a batch was already begun with it.
    pub(super) forgives: bool,
    /// The file's services, with the names of their ports.
    pub(super) services: Option<&'n SortedMap<String, Vec<String>>>,
    /// Names of its own ports, in the texts of a service.
    pub(super) ports: Option<&'n [String]>,
}

/// Largest length to which a value is filled up with zeros.
const MAX_WIDTH: usize = 64;

pub(super) type TemplateError = ValueError<TemplateProblem>;

#[derive(Debug, thiserror::Error)]
pub(super) enum TemplateProblem {
    #[error(transparent)]
    Nul(ValueError),
    #[error("'{{{0}}}' is not an axis of this job")]
    UnknownAxis(String),
    #[error("unknown {what} '{name}'")]
    Unknown { what: &'static str, name: String },
    #[error("only services have ports")]
    PortOfJob,
    #[error("cannot safely quote placeholder {number} in the shell command")]
    Unquotable { number: usize },
}

pub(super) fn parse(text: &str, axes: &AxisNames<'_>) -> Result<Pattern, TemplateError> {
    no_nul(text).map_err(TemplateProblem::Nul)?;
    let mut pattern = Pattern::default();
    let mut rest = text;
    while let Some(at) = rest.find(['{', '}']) {
        let (before, from) = rest.split_at(at);
        pattern.push_text(before.as_bytes());
        rest = if let Some(after) = from.strip_prefix("{{") {
            pattern.push_text(b"{");
            after
        } else if let Some(after) = from.strip_prefix("}}") {
            pattern.push_text(b"}");
            after
        } else if before.ends_with('$') && from.starts_with('{') {
            // `${…}` belongs to the shell, and stays as it is with all that is in it.
            let length = closing(from);
            pattern.push_text(&from.as_bytes()[..length]);
            &from[length..]
        } else if let Some((hole, length)) = hole(from, axes)? {
            pattern.push_hole(hole);
            &from[length..]
        } else {
            pattern.push_text(&from.as_bytes()[..1]);
            &from[1..]
        };
    }
    pattern.push_text(rest.as_bytes());
    Ok(pattern)
}

/// Parses a line of sh. Values are quoted as their places in the line need, and refused where no quoting would do.
pub(super) fn parse_shell(text: &str, axes: &AxisNames<'_>) -> Result<ShellLine, TemplateError> {
    ShellLine::new(parse(text, axes)?).map_err(|refusal| {
        TemplateError::new(
            TemplateProblem::Unquotable { number: refusal.place + 1 },
            refusal.reason.replace("v={}", "v={…}"),
        )
    })
}

/// Returns the length of a `{…}` with all that is nested in it, or of the whole text if it isn't closed.
fn closing(text: &str) -> usize {
    let mut depth = 0_u32;
    for (at, byte) in text.bytes().enumerate() {
        match byte {
            b'{' => depth += 1,
            b'}' if depth == 1 => return at + 1,
            b'}' => depth -= 1,
            _ => {}
        }
    }
    text.len()
}

/// Parses the replacement string that a text begins with, and returns it with its length; `None` for a brace that stays.
fn hole(text: &str, axes: &AxisNames<'_>) -> Result<Option<(Hole, usize)>, TemplateError> {
    let Some(inner) = text.strip_prefix('{').and_then(|rest| rest.split_once('}')).map(|(inner, _)| inner) else {
        return Ok(None);
    };
    let length = inner.len() + 2;
    if inner == "#" {
        return Ok(Some((Hole::Number, length)));
    }
    if let Some(hole) = of_services(inner, axes)? {
        return Ok(Some((hole, length)));
    }
    let name_end = inner.find(|c: char| !(c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_'));
    let (name, rest) = inner.split_at(name_end.unwrap_or(inner.len()));
    let is_name = name.starts_with(|c: char| c.is_ascii_lowercase());
    let refuse = |near: Option<String>| {
        let near = near.map(|near| format!("did you mean {{{near}}}? if not, ")).unwrap_or_default();
        TemplateError::new(
            TemplateProblem::UnknownAxis(shorten(inner)),
            format!("{near}use {{{{{inner}}}}} for literal braces"),
        )
    };
    let Some((part, width)) = form(rest).filter(|_| is_name) else {
        return match meant(inner, &axes.names) {
            Some(near) if !axes.forgives => Err(refuse(Some(near))),
            _ => Ok(None),
        };
    };
    let Some(axis) = axes.names.iter().position(|axis| *axis == name) else {
        return Err(refuse(nearest(name, axes.names.iter().copied()).map(str::to_owned)));
    };
    Ok(Some((Hole::Values { which: Which::At(axis), part, width }, length)))
}

/// Parses what a text in braces says of services. None: it says nothing of them, or the file has none.
fn of_services(inner: &str, axes: &AxisNames<'_>) -> Result<Option<Hole>, TemplateError> {
    let has_none = |what, name: &str, there: Vec<&str>| {
        let near = nearest(name, there.iter().copied()).map(|near| format!("did you mean '{near}'? if not, "));
        let hint = format!("{}use {{{{{inner}}}}} for literal braces", near.unwrap_or_default());
        TemplateError::new(TemplateProblem::Unknown { what, name: shorten(name) }, hint)
    };
    if let Some(ports) = axes.ports {
        if inner == "address" {
            return Ok(Some(Hole::Address));
        }
        if let Some(port) = inner.strip_prefix("port.") {
            return match ports.iter().any(|own| own == port) {
                true => Ok(Some(Hole::Port(port.to_owned()))),
                false => Err(has_none("port", port, ports.iter().map(String::as_str).collect())),
            };
        }
    }
    let services = axes.services.filter(|services| !services.is_empty());
    if axes.ports.is_none() && services.is_some() && inner.starts_with("port.") {
        let hint = format!("use {{service.NAME.PORT}}, or {{{{{inner}}}}} for literal braces");
        return Err(TemplateError::new(TemplateProblem::PortOfJob, hint));
    }
    let Some((services, named)) = services.zip(inner.strip_prefix("service.")) else { return Ok(None) };
    let (name, port) = named.split_once('.').map_or((named, None), |(name, port)| (name, Some(port)));
    let Some(ports) = services.get(name) else {
        return Err(has_none("service", name, services.keys().map(String::as_str).collect()));
    };
    match port {
        Some(port) if !ports.iter().any(|own| own == port) => {
            Err(has_none("port", port, ports.iter().map(String::as_str).collect()))
        }
        port => Ok(Some(Hole::Service { name: name.to_owned(), port: port.map(str::to_owned) })),
    }
}

/// Guesses which axis was meant by a text that isn't written as one, such as `City`, ` city `, `n:4` or `n:04d`. A text with other words in
/// it isn't looked at, since shells and awk have braces of their own.
fn meant(inner: &str, axes: &[&str]) -> Option<String> {
    let word = inner.trim();
    let name_end = word.find(|c: char| !(c.is_ascii_alphanumeric() || c == '_' || c == '-')).unwrap_or(word.len());
    let (name, rest) = word.split_at(name_end);
    let folded = name.to_ascii_lowercase().replace('-', "_");
    let near = || nearest(name, axes.iter().copied()).filter(|_| word.len() == inner.len() && folded != name);
    let axis = axes.iter().copied().find(|axis| *axis == folded).or_else(near)?;
    let rest = rest.trim();
    if form(rest).is_some() {
        return Some(format!("{axis}{rest}"));
    }
    let width: usize = rest.strip_prefix(':')?.trim_end_matches('d').parse().ok()?;
    (2..=MAX_WIDTH).contains(&width).then(|| format!("{axis}:0{width}"))
}

/// Parses what follows an axis's name: the part of the value, and the length to fill it up to.
fn form(rest: &str) -> Option<(Part, usize)> {
    if let Some(width) = rest.strip_prefix(":0") {
        let width = width.parse().ok().filter(|width| (1..=MAX_WIDTH).contains(width))?;
        return Some((Part::Whole, width));
    }
    let part = match rest {
        "" => Part::Whole,
        "." => Part::WithoutExtension,
        "/" => Part::BaseName,
        "//" => Part::Folder,
        "/." => Part::BaseNameWithoutExtension,
        _ => return None,
    };
    Some((part, 0))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn axes() -> AxisNames<'static> {
        AxisNames { names: vec!["n", "wav"], ..AxisNames::default() }
    }

    fn text(text: &str) -> String {
        let values = [b"7".to_vec(), b"snd/a.b.wav".to_vec()];
        String::from_utf8(parse(text, &axes()).unwrap().text(&values, 5)).unwrap()
    }

    #[test]
    fn axes_are_filled_in_and_other_braces_stay() {
        for (template, expected) in [
            ("{n}-{n:04}-{#}", "7-0007-5"),
            ("{wav} {wav.} {wav/} {wav//} {wav/.}", "snd/a.b.wav snd/a.b a.b.wav snd a.b"),
            ("{{n}} }}{{", "{n} }{"),
            ("awk '{print $1}' {", "awk '{print $1}' {"),
            ("${n} ${x:-{n}} {n}", "${n} ${x:-{n}} 7"),
            ("{} {1} { print n } {n++} {wave,n}", "{} {1} { print n } {n++} {wave,n}"),
            ("{n:1} {n:0} {n!}", "{n:1} {n:0} {n!}"),
        ] {
            assert_eq!(text(template), expected, "{template}");
        }
    }

    #[test]
    fn negative_numbers_are_padded_after_their_sign() {
        let template = parse("{n:04}", &axes()).unwrap();
        assert_eq!(template.text(&[b"-5".to_vec(), Vec::new()], 1), b"-005");
    }

    #[test]
    fn a_word_that_is_no_axis_is_refused_with_the_way_out() {
        let refusal = parse("{wave}", &axes()).unwrap_err().to_string();
        assert_eq!(
            refusal,
            "'{wave}' is not an axis of this job: did you mean {wav}? if not, use {{wave}} for literal braces"
        );
        let refusal = parse("{frame:04}", &axes()).unwrap_err().to_string();
        assert_eq!(refusal, "'{frame:04}' is not an axis of this job: use {{frame:04}} for literal braces");
    }

    #[test]
    fn what_only_looks_like_an_axis_is_refused_with_what_was_meant() {
        for (text, meant) in [
            ("{WAV}", "{wav}"),
            ("{ wav }", "{wav}"),
            ("{Wave}", "{wav}"),
            ("{Wav/.}", "{wav/.}"),
            ("{N:04}", "{n:04}"),
            ("{n:4}", "{n:04}"),
            ("{n:03d}", "{n:03}"),
        ] {
            let refusal = parse(text, &axes()).unwrap_err().to_string();
            assert!(
                refusal.contains(&format!("did you mean {meant}? if not, use {{{text}}} for literal braces")),
                "{refusal}"
            );
            assert!(parse(meant, &axes()).is_ok() && parse(&format!("{{{text}}}"), &axes()).is_ok());
            let forgiving = AxisNames { forgives: true, ..axes() };
            assert_eq!(parse(text, &forgiving).unwrap().text(&[], 1), text.as_bytes());
        }
    }

    #[test]
    fn values_in_a_line_of_sh_are_quoted_by_their_place() {
        let line = parse_shell("echo {n} \"{wav}\" '{wav}' ${{x}}", &axes()).unwrap();
        let values = [b"it's".to_vec(), b"a b".to_vec()];
        assert_eq!(line.word(&values, 1).text, br#"echo 'it'\''s' ""'a b'"" 'a b' ${x}"#);
        assert!(parse_shell("echo `echo {n}`", &axes()).unwrap_err().to_string().contains("inside backticks"));
    }

    proptest! {
        #[test]
        fn no_text_makes_it_panic(text in "[ -~{}$#:0-9nwav./]{0,40}") {
            let values = [b"1".to_vec(), b"a/b.c".to_vec()];
            if let Ok(template) = parse(&text, &axes()) {
                template.text(&values, 1);
            }
            if let Ok(template) = parse_shell(&text, &axes()) {
                template.word(&values, 1);
            }
        }
    }
}
