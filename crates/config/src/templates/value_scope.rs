//! What the placeholders of `titan map` and of the Rust API refer to: all values, positions and the columns of headers.

use super::parser::{
    self, Dialect, Modifier, ParsedTemplate, PlaceholderError, Scope, ScopeResult, Syntax, SyntaxProblem,
};
use super::{Placeholder, Template, ValueSelector};
use crate::ValueError;
use crate::text::pluralize;
use crate::values::header::{self, TableHeader};

#[derive(Debug, Clone, Copy)]
pub struct ValueScope<'a> {
    pub syntax: Syntax<'a>,
    /// The name of each of a task's values, in order, for placeholders such as `{name}`. May be empty.
    pub column_names: &'a [Vec<u8>],
    /// Number of values per task, if known.
    pub value_count: Option<usize>,
    /// The table headers that `column_names` come from. If there are any, an unknown name in braces is an error. If
    /// there are none, an unknown name is literal text.
    pub headers: &'a [TableHeader],
    /// Whether `{4}` is literal text, instead of an error, if a task has fewer values.
    pub allows_regex_counts: bool,
}

/// Placeholders of GNU parallel's `--plus` that Titan does not support, each with a hint about an alternative.
const UNSUPPORTED_PLACEHOLDERS: [(&[&str], &str); 5] = [
    (&["0#"], "use -s and $(printf %06d {#})"),
    (&["0%", "slot"], "use {%}"),
    (&["host", "sshlogin"], "use -s and $TITAN_HOST"),
    (&["agrp", "hgrp"], "select hosts by their labels with --where"),
    (&["choose_k", "uniq"], "generate the combinations with another program, and pipe them to Titan"),
];

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ValueProblem {
    #[error(transparent)]
    Syntax(#[from] SyntaxProblem),
    #[error("placeholder {{{text}}} is out of range: each task has {}", pluralize(*value_count as u64, "value"))]
    OutOfRange { text: String, value_count: usize },
    #[error("placeholder {{{0}}} is not supported")]
    Unsupported(String),
    #[error("unknown column '{name}'{}", suggestion.as_ref().map(|name| format!(": did you mean {{{name}}}?")).unwrap_or_default())]
    UnknownColumn { name: String, suggestion: Option<String> },
}

pub type ValuePlaceholderError = PlaceholderError<ValueProblem>;

impl ValueScope<'_> {
    /// Knows only the standard placeholders, and not the number of values per task.
    pub const STANDARD: Self = Self {
        syntax: Syntax {
            dialect: Dialect::CommandLine,
            default_placeholder: b"{}",
            custom_placeholders: &[],
            plus: None,
            is_stored: false,
        },
        column_names: &[],
        value_count: None,
        headers: &[],
        allows_regex_counts: false,
    };

    pub fn parse(&self, input: &[u8]) -> Result<Template, ValuePlaceholderError> {
        Ok(self.parse_with_offsets(input)?.template)
    }

    pub fn parse_with_offsets(&self, input: &[u8]) -> Result<ParsedTemplate, ValuePlaceholderError> {
        let mut scope = *self;
        parser::parse(input, &mut scope)
    }

    fn find_selector(&self, subject: &[u8]) -> Option<ValueSelector> {
        if subject.is_empty() {
            return Some(ValueSelector::All);
        }
        match self.column_names.iter().position(|name| name == subject) {
            Some(index) => Some(ValueSelector::At(index)),
            None => parse_position(str::from_utf8(subject).ok()?),
        }
    }

    fn is_in_range(&self, selector: ValueSelector) -> bool {
        match (selector, self.value_count) {
            (ValueSelector::At(index), Some(value_count)) => index < value_count,
            (ValueSelector::FromEnd(position), Some(value_count)) => (1..=value_count).contains(&position),
            _ => true,
        }
    }
}

impl Scope for ValueScope<'_> {
    type Problem = ValueProblem;

    fn syntax(&self) -> Syntax<'_> {
        self.syntax
    }

    fn find_reserved(&self, text: &[u8]) -> ScopeResult<Option<Placeholder>, Self> {
        Ok((text == b"%").then_some(Placeholder::Slot))
    }

    fn is_known(&self, subject: &[u8]) -> bool {
        let is_in_range = |selector| selector != ValueSelector::FromEnd(0) && self.is_in_range(selector);
        self.find_selector(subject).is_some_and(is_in_range)
    }

    fn resolve(&mut self, subject: &[u8], modifier: Modifier, text: &[u8]) -> ScopeResult<Option<Placeholder>, Self> {
        let Some(selector) = self.find_selector(subject) else { return Ok(None) };
        if self.is_in_range(selector) {
            return Ok(Some(modifier.apply_to(selector)));
        }
        let is_regex_count = text.iter().all(|byte| byte.is_ascii_digit() || *byte == b',');
        if is_regex_count && self.allows_regex_counts {
            return Ok(None);
        }
        let text = String::from_utf8_lossy(text).into_owned();
        let hint = if is_regex_count {
            format!("to pass {{{text}}} unchanged, as in a regular expression, add -I {{}} before the command")
        } else {
            String::new()
        };
        Err(ValueError::new(ValueProblem::OutOfRange { text, value_count: self.value_count.unwrap_or(0) }, hint))
    }

    fn reject_near_miss(&self, previous_byte: Option<u8>, text: &[u8]) -> ScopeResult<(), Self> {
        let printable_text = String::from_utf8_lossy(text);
        if self.syntax.plus.is_some()
            && previous_byte != Some(b'$')
            && let Some((_, hint)) =
                UNSUPPORTED_PLACEHOLDERS.iter().find(|(names, _)| names.contains(&&*printable_text))
        {
            return Err(ValueError::new(ValueProblem::Unsupported(printable_text.into_owned()), *hint));
        }
        let (name, _) = parser::split_path_part(parser::without_format(text));
        if self.headers.is_empty() || !header::looks_like_column_name(previous_byte, name, self.column_names) {
            return Ok(());
        }
        let name = String::from_utf8_lossy(name);
        let suggestion = header::closest_column(&name, self.headers);
        let problem = ValueProblem::UnknownColumn { name: crate::text::shorten(&name), suggestion };
        Err(ValueError::new(problem, header::unknown_column_hint(text, self.headers)))
    }
}

/// Parses a one-based position: `2` is the second value and `-1` is the last. `0` yields a selector that is always out
/// of range.
fn parse_position(text: &str) -> Option<ValueSelector> {
    let digits = text.trim_start_matches('-');
    if !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    Some(match text.parse::<i64>().ok()? {
        0 => ValueSelector::FromEnd(0),
        positive @ 1.. => ValueSelector::At(usize::try_from(positive - 1).ok()?),
        negative => ValueSelector::FromEnd(usize::try_from(negative.unsigned_abs()).ok()?),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::templates::parser::PlusOptions;

    const TASK_NUMBER: u64 = 7;
    const SYNTAX: Syntax<'static> = ValueScope::STANDARD.syntax;

    fn parser(value_count: usize) -> ValueScope<'static> {
        ValueScope { value_count: Some(value_count), ..ValueScope::STANDARD }
    }

    fn with_syntax(syntax: Syntax<'_>, value_count: usize) -> ValueScope<'_> {
        ValueScope { syntax, ..parser(value_count) }
    }

    /// Expands `input` into arguments. The slot placeholder `{%}` appears as `1`.
    fn expand(input: &str, values: &[&str]) -> Vec<String> {
        let values: Vec<Vec<u8>> = values.iter().map(|value| value.as_bytes().to_vec()).collect();
        let args = parser(values.len()).parse(input.as_bytes()).unwrap().expand_args(&values, TASK_NUMBER);
        args.iter().map(|arg| String::from_utf8(arg.preview()).unwrap()).collect()
    }

    #[test]
    fn path_parts_match_gnu_parallel() {
        for (value, expected) in [
            ("a.tar.gz", "a.tar a.tar.gz . a.tar"),
            ("dir.d/file", "dir.d/file file dir.d file"),
            (".bashrc", " .bashrc . "),
            ("/x", "/x x / x"),
            ("a/", "a/  . "),
            ("//a//b.c", "//a//b b.c //a b"),
        ] {
            assert_eq!(expand("{.} {/} {//} {/.}", &[value]), [expected], "{value}");
        }
    }

    #[test]
    fn multiple_values_are_separate_args_or_joined() {
        assert_eq!(expand("{}", &["a b", "c"]), ["a b", "c"]);
        assert_eq!(expand("x{}", &["a", "b"]), ["xa b"]);
        assert_eq!(expand("{2}-{1.}-{-1}", &["a.b", "c"]), ["c-a-c"]);
        assert_eq!(expand("{#}/{%}", &["a"]), ["7/1"]);
    }

    #[test]
    fn separate_and_repeated_selectors_expand_to_multiple_args() {
        let expand_as = |selector| {
            let mut template = parser(1).parse(b"<{.}>{#}").unwrap();
            template.set_multi_value_selector(selector);
            let args = template.expand_args(&[b"a b.x".to_vec(), b"c".to_vec()], TASK_NUMBER);
            args.iter().map(|arg| String::from_utf8(arg.preview()).unwrap()).collect::<Vec<_>>()
        };
        assert_eq!(expand_as(ValueSelector::Separate), ["<a b", "c>7"]);
        assert_eq!(expand_as(ValueSelector::Repeated), ["<a b>7", "<c>7"]);
    }

    #[test]
    fn plus_enables_extra_placeholders_and_rejects_unsupported_ones() {
        let plus_parser = |task_count| with_syntax(Syntax { plus: Some(PlusOptions { task_count }), ..SYNTAX }, 2);
        let template = plus_parser(Some(9)).parse(b"{2..} {1+.} {#}/{##} ${#x} {1..3} {/.}").unwrap();
        assert_eq!(template.expand_text(&[b"a.b".to_vec(), b"c.d.e".to_vec()], 1), b"c b 1/9 ${#x} {1..3} a c.d");
        assert!(plus_parser(Some(9)).parse(b"{##}").unwrap().has_placeholders());
        for input in ["{##}", "{uniq}", "{3..}", "{#(}"] {
            assert!(plus_parser(None).parse(input.as_bytes()).is_err(), "{input}");
        }
        assert_eq!(expand("{..} {##}", &["a.b.c"]), ["{..} {##}"]);
    }

    #[test]
    fn numbers_are_padded_and_rounded() {
        assert_eq!(expand("{1:04} {2:.2f} {2:06.1f} {-1:.0f}", &["-7", "1.256"]), ["-007 1.26 0001.3 1"]);
        let template = parser(1).parse(b"{1:.2f}").unwrap();
        assert!(template.check_numbers(&[b"1e-3".to_vec()]).is_ok());
        for value in ["", "1,5", "nan", "abc"] {
            assert!(template.check_numbers(&[value.into()]).is_err(), "{value}");
        }
    }

    #[test]
    fn other_formats_of_a_known_subject_are_errors() {
        for input in ["{1:4}", "{1:.2}", "{1:.2e}", "{1:d}", "{1:%04d}", "{1:>8}", "{#:04}", "{1.:04}", "{2:04}"] {
            assert!(parser(1).parse(input.as_bytes()).is_err(), "{input}");
        }
        for input in ["{:.2f}", "{0:.2f}", "{x:.2f}", "{1: 4}", "{1:\"a\"}", "${1:04}", "{{.Id}}"] {
            assert_eq!(expand(input, &["v"]), [input]);
        }
    }

    #[test]
    fn plus_keeps_the_substrings_of_gnu_parallel() {
        let parser = with_syntax(Syntax { plus: Some(PlusOptions { task_count: None }), ..SYNTAX }, 1);
        let template = parser.parse(b"{1:04} {1:.1f}").unwrap();
        assert_eq!(template.expand_text(&[b"12.3456".to_vec()], 1), b"456 12.3");
    }

    #[test]
    fn custom_placeholder_disables_standard_spelling() {
        let custom_placeholders = [(b",,".to_vec(), "{.}")];
        let template = with_syntax(Syntax { custom_placeholders: &custom_placeholders, ..SYNTAX }, 1)
            .parse(b",,x {.} {}")
            .unwrap();
        assert_eq!(template.expand_text(&[b"a.b".to_vec()], TASK_NUMBER), b"ax {.} a.b");
    }

    #[test]
    fn non_placeholder_braces_are_literal() {
        for input in ["{print $1}", "{", "}", "{x}", "{{", "a{b", "{-}", "${x}", "{1x}"] {
            assert_eq!(expand(input, &["v"]), [input]);
        }
    }

    #[test]
    fn out_of_range_placeholder_is_rejected_with_offset() {
        let error = parser(1).parse(b"ab{2.}").unwrap_err();
        assert_eq!((error.offset, &error.error.to_string()[..32]), (2, "placeholder {2.} is out of range"));
        assert!(parser(1).parse(b"{0}").is_err() && parser(2).parse(b"{-3/}").is_err());
    }

    #[test]
    fn placeholders_select_columns_by_name() {
        let column_names = [b"w".to_vec(), b"h".to_vec()];
        let parser = ValueScope { column_names: &column_names, ..parser(2) };
        let arg = parser.parse(b"{h}x{w.}").unwrap().expand_with(
            &[b"1.5".to_vec(), b"2".to_vec()],
            TASK_NUMBER,
            |_, values| values.join(&b' '),
        );
        assert_eq!(arg.text, b"2x1");
    }

    #[test]
    fn unknown_column_is_rejected_when_input_has_headers() {
        let headers = [TableHeader::from_csv_line("t.csv", "x,Name")];
        let column_names = headers[0].names();
        let parser = ValueScope { column_names, headers: &headers, ..parser(2) };
        for input in ["{name}", "a/{nmae/.}", "{out}"] {
            assert!(parser.parse(input.as_bytes()).is_err(), "{input}");
        }
        for input in ["{print $1}", "{1..3}", "${name}", "{\"x\": {x}}", "%{http_code}", "{x.}{Name}{}{#}{2}{-1}"] {
            assert!(parser.parse(input.as_bytes()).is_ok(), "{input}");
        }
        let error = parser.parse(b"{name}").unwrap_err().error.to_string();
        assert!(error.contains("did you mean {Name}?") && error.contains("'x,Name'"), "{error}");
    }

    #[test]
    fn negative_position_is_resolved_per_task() {
        let parser = ValueScope::STANDARD;
        let template = parser.parse(b"{-1}").unwrap();
        let expand_last = |values: &[&[u8]]| {
            let values: Vec<Vec<u8>> = values.iter().map(|value| value.to_vec()).collect();
            template.expand_with(&values, TASK_NUMBER, |_, values| values.concat()).text
        };
        assert_eq!(
            (expand_last(&[b"a", b"b"]), expand_last(&[b"a"]), expand_last(&[])),
            (b"b".to_vec(), b"a".to_vec(), Vec::new())
        );
    }

    #[test]
    fn custom_default_placeholder_disables_empty_braces() {
        let parser = with_syntax(Syntax { default_placeholder: b"_", ..SYNTAX }, 1);
        let arg =
            parser.parse(b"_{}").unwrap().expand_with(&[b"v".to_vec()], TASK_NUMBER, |_, values| values.join(&b' '));
        assert_eq!(arg.text, b"v{}");
    }
}
