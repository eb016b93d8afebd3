//! What the placeholders of a batch file refer to. [`titan_config::templates::parser`] has their grammar.
//!
//! - `{axis}` is the task's value on an axis, which is a named list of values in the job's `array`. The columns of a
//!   table and the file's variables are written like axes.
//! - `{inputs}` and `{outputs}` are the task's declared paths, and `{inputs.2}` those of one declaration.
//! - `{service.NAME}` refers to a service. A service can also use `{port.NAME}` and `{address}`.

use std::collections::BTreeMap;

use titan_config::ValueError;
use titan_config::suggest::closest_match;
use titan_config::templates::edit::ValueEdit;
use titan_config::templates::file_list::{FileKind, FileList};
use titan_config::templates::number_format::NotANumber;
use titan_config::templates::parser::{
    self, Dialect, Modifier, ParsedTemplate, PlusOptions, Scope, Syntax, SyntaxProblem,
};
use titan_config::templates::{PathPart, Placeholder, ShellTemplate, Template, ValueSelector};
use titan_config::text::{pluralize, shorten};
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
    /// See [`Syntax::is_stored`].
    pub(super) is_stored: bool,
    /// The numbers of the job's declarations. `None` in a key that cannot use `{inputs}` and `{outputs}`.
    pub(super) declarations: Option<DeclarationCounts>,
    /// The port names of each service in the file, by service name.
    pub(super) ports_by_service: Option<&'n BTreeMap<String, Vec<String>>>,
    /// The port names of the service that is being parsed. `None` when parsing a job.
    pub(super) current_service_ports: Option<Vec<String>>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct DeclarationCounts {
    pub(super) inputs: usize,
    pub(super) outputs: usize,
}

const FILE_KINDS: [FileKind; 2] = [FileKind::Inputs, FileKind::Outputs];

pub(super) type TemplateError = ValueError<TemplateErrorKind>;

#[derive(Debug, thiserror::Error)]
pub(super) enum TemplateErrorKind {
    #[error(transparent)]
    Nul(ValueError),
    #[error("'{{{text}}}' is not an axis of this job{headers}")]
    UnknownAxis { text: String, headers: String },
    #[error(transparent)]
    Syntax(#[from] SyntaxProblem),
    #[error(transparent)]
    NotANumber(NotANumber),
    #[error("'{{{text}}}' is out of range: the job declares {}", pluralize(*count as u64, kind.name().trim_suffix('s')))]
    UndeclaredFile { text: String, kind: FileKind, count: usize },
    #[error("'{{{0}}}' can be used only in the command, shell and env of a job")]
    MisplacedFileList(String),
    #[error("unknown {subject} '{name}'")]
    Unknown { subject: &'static str, name: String },
    #[error("only services have ports")]
    PortOutsideService,
    #[error("cannot safely quote '{placeholder}' in line {line} of the script")]
    Unquotable { placeholder: String, line: usize },
}

pub(super) fn parse(text: &str, scope: &mut TemplateScope<'_>) -> Result<Template, TemplateError> {
    check_no_nul(text).map_err(TemplateErrorKind::Nul)?;
    parse_bytes(text.as_bytes(), scope)
}

pub(super) fn parse_bytes(text: &[u8], scope: &mut TemplateScope<'_>) -> Result<Template, TemplateError> {
    Ok(parser::parse(text, scope).map_err(|error| error.error)?.template)
}

/// Parses a shell script. Each value is quoted to suit its context in the script, and a placeholder that cannot be
/// quoted safely is an error.
pub(super) fn parse_shell(text: &str, scope: &mut TemplateScope<'_>) -> Result<ShellTemplate, TemplateError> {
    check_no_nul(text).map_err(TemplateErrorKind::Nul)?;
    let ParsedTemplate { template, offsets } = parser::parse(text.as_bytes(), scope).map_err(|error| error.error)?;
    ShellTemplate::new(template).map_err(|error| {
        let (before, rest) = text.split_at(offsets[error.index]);
        let placeholder = shorten(rest.split_inclusive('}').next().unwrap_or(rest));
        // The reason may suggest `v={}`, but `{}` is not a placeholder in a batch file.
        let hint = error.reason.replace("v={}", &format!("v={placeholder}"));
        TemplateError::new(TemplateErrorKind::Unquotable { placeholder, line: 1 + before.matches('\n').count() }, hint)
    })
}

impl Scope for TemplateScope<'_> {
    type Problem = TemplateErrorKind;

    fn syntax(&self) -> Syntax<'_> {
        Syntax {
            dialect: Dialect::BatchFile,
            default_placeholder: b"{}",
            custom_placeholders: &[],
            plus: self.allows_plus.then_some(PlusOptions { task_count: self.task_count }),
            is_stored: self.is_stored,
        }
    }

    fn find_reserved(&self, text: &[u8]) -> Result<Option<Placeholder>, TemplateError> {
        parse_service_placeholder(&String::from_utf8_lossy(text), self)
    }

    fn is_known(&self, subject: &[u8]) -> bool {
        str::from_utf8(subject).is_ok_and(|name| self.is_declared(name))
    }

    fn resolve(
        &mut self,
        subject: &[u8],
        modifier: Modifier,
        text: &[u8],
    ) -> Result<Option<Placeholder>, TemplateError> {
        let (name, text) = (&*String::from_utf8_lossy(subject), &*String::from_utf8_lossy(text));
        if let Some(list) = self.find_file_list(name, &modifier, text)? {
            return Ok(Some(Placeholder::Files(list)));
        }
        if !self.is_declared(name) && !self.may_be_name(name, &modifier, text) {
            return Ok(None);
        }
        let modifier = match modifier {
            Modifier::Part(part) if self.columns.directories.iter().any(|other| other == name) => {
                directory_edit(part).map_or(modifier, Modifier::Edit)
            }
            _ => modifier,
        };
        if let Some(value) = self.variables.and_then(|variables| variables.get(name)) {
            let placeholder = modifier.apply_to(ValueSelector::At(0));
            placeholder.check_numbers(&[value.into()]).map_err(TemplateErrorKind::NotANumber)?;
            return Ok(Some(placeholder.bind(value.as_bytes())));
        }
        match self.columns.find_or_require(name) {
            Some(position) => Ok(Some(modifier.apply_to(ValueSelector::At(position)))),
            None => {
                let closest_name = || Some(closest_match(name, self.names().iter().map(String::as_str))?.to_owned());
                Err(self.unknown_name_error(text, self.suggest_file_list(name).or_else(closest_name).as_deref()))
            }
        }
    }

    fn reject_near_miss(&self, _: Option<u8>, text: &[u8]) -> Result<(), TemplateError> {
        let text = &*String::from_utf8_lossy(text);
        let names = self.names();
        let is_heading =
            text.starts_with(char::is_alphabetic) && text.chars().all(|c| c.is_alphanumeric() || " _-()".contains(c));
        let is_capitalized = text.starts_with(char::is_uppercase) && text.contains(char::is_lowercase);
        let is_column = |name: &String| {
            (self.columns.is_open && is_capitalized) || (!self.columns.headers.is_empty() && names.contains(name))
        };
        let suggestion = Some(placeholder_name(text)).filter(|name| is_heading && is_column(name));
        let snakemake_name = text.split_once('.').filter(|(object, name)| {
            matches!(*object, "wildcards" | "params" | "resources") && is_placeholder_name(name)
        });
        let suggestion = suggestion.or(snakemake_name.map(|(_, name)| name.to_owned()));
        let suggestion = suggestion.or_else(|| self.suggest_file_list(text));
        match suggestion.or_else(|| suggest_placeholder(text, &names.iter().map(String::as_str).collect::<Vec<_>>())) {
            Some(suggestion) => Err(self.unknown_name_error(text, Some(&suggestion))),
            None => Ok(()),
        }
    }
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

    /// Returns the placeholder for Snakemake's `{input}`, `{input[0]}` or `{input.reads}`, and the same for outputs.
    fn suggest_file_list(&self, text: &str) -> Option<String> {
        self.declarations?;
        let text = text.trim_suffix(":q");
        let (name, selector) = text.split_at(text.find(['[', '.']).unwrap_or(text.len()));
        let kind = FILE_KINDS.into_iter().find(|kind| [kind.name(), kind.name().trim_suffix('s')].contains(&name))?;
        Some(format!("{}{}", kind.name(), if selector.is_empty() { "" } else { ".1" }))
    }

    fn is_declared(&self, name: &str) -> bool {
        self.variables.is_some_and(|variables| variables.get(name).is_some()) || self.columns.find(name).is_some()
    }

    /// Returns `true` if an undeclared name is a typo, or a column of a table that is not read yet.
    fn may_be_name(&self, name: &str, modifier: &Modifier, text: &str) -> bool {
        let may_be_column =
            self.columns.is_open && name.starts_with(char::is_alphabetic) && placeholder_name(name) == name;
        match modifier {
            Modifier::Part(_) | Modifier::Format(_) => may_be_column || is_placeholder_name(name),
            // `{a,b}` and `{a: 1}` are more likely another tool's syntax.
            Modifier::Edit(_) => may_be_column && !text.contains([',', ' ']),
        }
    }

    /// Parses a subject such as `inputs` or `outputs.2`, unless a column or a variable has that name.
    fn find_file_list(
        &self,
        subject: &str,
        modifier: &Modifier,
        text: &str,
    ) -> Result<Option<FileList>, TemplateError> {
        let (name, position) = subject.split_once('.').map_or((subject, None), |(name, number)| (name, Some(number)));
        let Some(kind) = FILE_KINDS.into_iter().find(|kind| kind.name() == name) else { return Ok(None) };
        let Ok(position) = position.map(str::parse::<usize>).transpose() else { return Ok(None) };
        let is_edit_of_other_tool = matches!(modifier, Modifier::Edit(_)) && text.contains([',', ' ']);
        if self.is_declared(name) || is_edit_of_other_tool || matches!(modifier, Modifier::Format(_)) {
            return Ok(None);
        }
        let count =
            self.declarations.map(|counts| if kind == FileKind::Inputs { counts.inputs } else { counts.outputs });
        let hint = format!("use {{{{{text}}}}} for literal braces");
        let declarations = match (count, position) {
            (None | Some(0), None) if self.columns.is_open => return Ok(None),
            (None, _) => return Err(TemplateError::new(TemplateErrorKind::MisplacedFileList(shorten(text)), hint)),
            (Some(count @ 1..), None) => 0..count,
            (Some(count), Some(position @ 1..)) if position <= count => position - 1..position,
            (Some(count), _) => {
                return Err(TemplateError::new(
                    TemplateErrorKind::UndeclaredFile { text: shorten(text), kind, count },
                    hint,
                ));
            }
        };
        Ok(Some(FileList { kind, declarations, modifier: Box::new(modifier.clone().apply_to(ValueSelector::All)) }))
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

/// Suggests the intended placeholder for a malformed one, such as `{City}` or `{ city }`.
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
    let (rest, _) = parser::split_path_part(parser::without_format(modifier.as_bytes()));
    rest.is_empty().then(|| format!("{axis}{modifier}"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use titan_config::templates::value_scope::ValueScope;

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
            ("{{n}} }{{", "{n} }{"),
            ("{n:.2f} {n:05.1f}", "7.00 007.0"),
            (r#"{"a": {"b": 1}} {"a": {"b": {n}}}"#, r#"{"a": {"b": 1}} {"a": {"b": 7}}"#),
            (r#"{{"a": {{"b": {n}}}}} {{{n}}}"#, r#"{"a": {"b": 7}} {7}"#),
            ("{if ($1) {s++}} END {{print s}}", "{if ($1) {s++}} END {print s}"),
            ("{n: .id} ${wav%.gz} ${a:-${b}}", "{n: .id} ${wav%.gz} ${a:-${b}}"),
            ("awk '{print $1}' {", "awk '{print $1}' {"),
            ("${n} ${x:-{n}} {n}", "${n} ${x:-7} 7"),
            ("{} {1} { print n } {n++} {wave,n}", "{} {1} { print n } {n++} {wave,n}"),
            ("{n!} {:.2f}", "{n!} {:.2f}"),
        ] {
            assert_eq!(expand(template), expected, "{template}");
        }
    }

    #[test]
    fn unmatched_braces_and_unsupported_formats_are_errors() {
        for text in ["a }}", "{x y }}", "{n:1}", "{n:.2}", "{n:.3e}", "{wav/:04}"] {
            assert!(parse(text, &mut scope()).is_err(), "{text}");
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
            ("{wildcards.wav}", "{wav}"),
            ("{n:03d}", "{n:03}"),
        ] {
            let error = parse(text, &mut scope()).unwrap_err().to_string();
            assert!(
                error.contains(&format!("did you mean {suggestion}? if not, use {{{text}}} for literal braces")),
                "{error}"
            );
            assert!(parse(suggestion, &mut scope()).is_ok() && parse(&format!("{{{text}}}"), &mut scope()).is_ok());
            let mut lenient_scope = TemplateScope { is_stored: true, ..scope() };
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

    /// Generates templates without the documented differences, which are `{{`, `${n}` and unknown names.
    fn common_template() -> impl Strategy<Value = String> {
        let modifier = "(|\\.|/|//|/\\.|:0[1-9]|:\\.[0-3]f|:0[4-8]\\.[12]f|:[1-9]|:\\.2e|:d|\\+\\+|: \\.id)";
        let placeholder = ("n|wav", modifier).prop_map(|(name, modifier)| format!("{{{name}{modifier}}}"));
        let leaf = prop_oneof![placeholder, Just("{#}".to_owned()), "[a-z0-9 .:/%'\"]{1,4}"];
        leaf.prop_recursive(3, 16, 4, |inner| {
            let opening = prop::sample::select(&["{\"k\": ", "{if (x) ", "${X:-"][..]);
            prop_oneof![
                prop::collection::vec(inner.clone(), 0..4).prop_map(|parts| parts.concat()),
                (opening, inner).prop_map(|(opening, text)| format!("{opening}{text}}}")),
            ]
        })
    }

    proptest! {
        #[test]
        fn titan_map_expands_the_same_template_alike(
            text in common_template(),
            number in "-?[0-9]{1,3}(\\.[0-9]{1,4})?",
            path in "[a-c./ ]{0,8}",
        ) {
            let column_names = [b"n".to_vec(), b"wav".to_vec()];
            let map_scope = ValueScope { column_names: &column_names, value_count: Some(2), ..ValueScope::STANDARD };
            let values = [number.into_bytes(), path.into_bytes()];
            let expand = |template: Template| (template.check_numbers(&values), template.expand_text(&values, 5));
            prop_assert_eq!(
                parse(&text, &mut scope()).ok().map(expand),
                map_scope.parse(text.as_bytes()).ok().map(expand)
            );
        }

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
