//! Parses the placeholders of `titan map`, such as `{}`, into a [`Template`]. Braces that do not form a placeholder are
//! literal text.

use super::edit::ValueEdit;
use super::{PathPart, Placeholder, Template, ValueSelector};
use crate::values::header::{self, TableHeader};

/// A parser for templates, configured with the placeholders and columns that are available.
#[derive(Debug, Clone, Copy)]
pub struct TemplateParser<'a> {
    /// The placeholder that expands to all values: `{}`, unless the user chose another string.
    pub default_placeholder: &'a [u8],
    /// The name of each of a task's values, in order, for placeholders such as `{name}`. May be empty.
    pub column_names: &'a [Vec<u8>],
    /// Number of values per task, if known.
    pub value_count: Option<usize>,
    /// The table headers that `column_names` come from. If there are any, an unknown name in braces is an error. If
    /// there are none, an unknown name is literal text.
    pub headers: &'a [TableHeader],
    /// User-defined spellings of placeholders, each paired with the standard spelling that it replaces, such as `{.}`.
    pub custom_placeholders: &'a [(Vec<u8>, &'static str)],
    /// Whether `{4}` is literal text, instead of an error, if a task has fewer values.
    pub allows_regex_counts: bool,
    /// Set if the extra placeholders of `--plus` are enabled.
    pub plus: Option<PlusOptions>,
}

/// Information that the placeholders of `--plus` need.
#[derive(Debug, Clone, Copy)]
pub struct PlusOptions {
    /// Number of tasks, if it is known before they run.
    pub task_count: Option<u64>,
}

/// Placeholders of GNU parallel's `--plus` that Titan does not support, each with a hint about an alternative.
const UNSUPPORTED_PLACEHOLDERS: [(&[&str], &str); 5] = [
    (&["0#"], "use -s and $(printf %06d {#})"),
    (&["0%", "slot"], "use {%}"),
    (&["host", "sshlogin"], "use -s and $TITAN_HOST"),
    (&["agrp", "hgrp"], "select hosts by their labels with --where"),
    (&["choose_k", "uniq"], "generate the combinations with another program, and pipe them to Titan"),
];

/// An invalid placeholder, such as one that refers to a nonexistent value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlaceholderError {
    /// Byte offset of the placeholder in the input.
    pub offset: usize,
    pub message: String,
    pub hint: Option<String>,
}

impl TemplateParser<'_> {
    /// Knows only the standard placeholders, and not the number of values per task.
    pub const STANDARD: Self = Self {
        default_placeholder: b"{}",
        column_names: &[],
        value_count: None,
        headers: &[],
        custom_placeholders: &[],
        allows_regex_counts: false,
        plus: None,
    };

    pub fn parse(&self, input: &[u8]) -> Result<Template, PlaceholderError> {
        self.parse_with_offsets(input).map(|(template, _)| template)
    }

    /// Parses a template, and also returns the byte offset of each placeholder.
    pub fn parse_with_offsets(&self, input: &[u8]) -> Result<(Template, Vec<usize>), PlaceholderError> {
        let mut template = Template::default();
        let mut offsets = Vec::new();
        let mut literal_start = 0;
        let mut offset = 0;
        while offset < input.len() {
            let parsed =
                self.parse_placeholder(&input[offset..]).map(Ok).or_else(|| self.parse_plus_placeholder(input, offset));
            let Some((placeholder, length)) = parsed.transpose()? else {
                self.reject_unknown_column(input, offset)?;
                offset += 1;
                continue;
            };
            let spelling = &input[offset..offset + length];
            match self.check_in_range(&placeholder, spelling, offset) {
                Err(_) if self.allows_regex_counts && is_regex_count(spelling) => {
                    offset += length;
                    continue;
                }
                result => result?,
            }
            template.push_text(&input[literal_start..offset]);
            template.push_placeholder(placeholder);
            offsets.push(offset);
            offset += length;
            literal_start = offset;
        }
        template.push_text(&input[literal_start..]);
        Ok((template, offsets))
    }

    fn check_in_range(
        &self,
        placeholder: &Placeholder,
        source_text: &[u8],
        offset: usize,
    ) -> Result<(), PlaceholderError> {
        let (Some(selector), Some(value_count)) = (placeholder.selector(), self.value_count) else { return Ok(()) };
        let is_in_range = match selector {
            ValueSelector::At(index) => index < value_count,
            ValueSelector::FromEnd(position) => (1..=value_count).contains(&position),
            _ => true,
        };
        if is_in_range {
            return Ok(());
        }
        let spelling = String::from_utf8_lossy(source_text);
        let noun = if value_count == 1 { "value" } else { "values" };
        let message = format!("placeholder {spelling} is out of range: each task has {value_count} {noun}");
        let hint = is_regex_count(source_text).then(|| {
            format!("to pass {spelling} unchanged, as in a regular expression, add -I {{}} before the command")
        });
        Err(PlaceholderError { offset, message, hint })
    }

    /// Rejects text in braces that looks like a column name but matches no column.
    fn reject_unknown_column(&self, input: &[u8], offset: usize) -> Result<(), PlaceholderError> {
        if self.headers.is_empty() {
            return Ok(());
        }
        let Some(braced_text) = text_in_braces(&input[offset..]) else { return Ok(()) };
        let (name, _) = PathPart::split_suffix(braced_text);
        let previous_byte = offset.checked_sub(1).map(|index| input[index]);
        if !header::looks_like_column_name(previous_byte, name, self.column_names) {
            return Ok(());
        }
        let hint = Some(header::unknown_column_hint(braced_text, self.headers));
        Err(PlaceholderError { offset, message: header::unknown_column_message(name, self.headers), hint })
    }

    /// Parses the placeholder at the start of `text`, and returns it with its length in bytes.
    fn parse_placeholder(&self, text: &[u8]) -> Option<(Placeholder, usize)> {
        if !self.default_placeholder.is_empty()
            && self.default_placeholder != b"{}"
            && text.starts_with(self.default_placeholder)
        {
            return Some((value_placeholder(ValueSelector::All, PathPart::Full), self.default_placeholder.len()));
        }
        let custom_match = self.custom_placeholders.iter().find(|(spelling, _)| text.starts_with(spelling));
        // A standard spelling is literal text if the user has defined a custom spelling for it.
        if custom_match.is_none()
            && self.custom_placeholders.iter().any(|(_, standard)| text.starts_with(standard.as_bytes()))
        {
            return None;
        }
        let braced_text = text_in_braces(custom_match.map_or(text, |(_, standard)| standard.as_bytes()))?;
        let placeholder = match braced_text {
            b"#" => Placeholder::TaskNumber,
            b"%" => Placeholder::Slot,
            _ => self.parse_value_placeholder(braced_text)?,
        };
        Some((placeholder, custom_match.map_or(braced_text.len() + 2, |(spelling, _)| spelling.len())))
    }

    /// Parses the `--plus` placeholder at `offset`, and returns it with its length in bytes. Returns `None` if `--plus`
    /// is off or the text there is not one of its placeholders.
    fn parse_plus_placeholder(
        &self,
        input: &[u8],
        offset: usize,
    ) -> Option<Result<(Placeholder, usize), PlaceholderError>> {
        // Braces after a `$`, as in `${#name}`, are shell syntax.
        if input[..offset].ends_with(b"$") {
            return None;
        }
        let PlusOptions { task_count } = self.plus?;
        let braced_text = std::str::from_utf8(text_in_braces(&input[offset..])?).ok()?;
        if braced_text == "##" {
            return Some(
                task_count.map(|task_count| (Placeholder::TaskCount(task_count), braced_text.len() + 2)).ok_or_else(
                    || PlaceholderError {
                        offset,
                        message: "{##} needs the number of tasks, which is not known before they run".to_owned(),
                        hint: Some(
                            "pass the values after ':::', without -X, -m, --xargs, --pipe or --pipepart".to_owned(),
                        ),
                    },
                ),
            );
        }
        if let Some((_, hint)) = UNSUPPORTED_PLACEHOLDERS.iter().find(|(names, _)| names.contains(&braced_text)) {
            let message = format!("placeholder {{{braced_text}}} is not supported");
            return Some(Err(PlaceholderError { offset, message, hint: Some((*hint).to_owned()) }));
        }
        let (name_or_position, operation) =
            braced_text.split_at(braced_text.find(['+', '.', '/', ':', '#', '%', '^', ','])?);
        let selector = match self.column_names.iter().position(|name| name == name_or_position.as_bytes()) {
            _ if name_or_position.is_empty() => ValueSelector::All,
            Some(index) => ValueSelector::At(index),
            None => ValueSelector::parse_position(name_or_position)?,
        };
        Some(
            ValueEdit::parse(operation)?
                .map(|edit| (Placeholder::Edited { selector, edit }, braced_text.len() + 2))
                .map_err(|error| PlaceholderError {
                    offset,
                    message: format!("invalid regular expression in placeholder: {error}"),
                    hint: None,
                }),
        )
    }

    /// Parses the text between the braces of a placeholder such as `{}`, `{2/}` or `{name.}`.
    fn parse_value_placeholder(&self, braced_text: &[u8]) -> Option<Placeholder> {
        // Try an exact match first, because a column name such as `a.` may end in characters that would otherwise
        // select a path part.
        let is_column_name = self.column_names.iter().any(|name| name == braced_text);
        let (name_or_position, part) =
            if is_column_name { (braced_text, PathPart::Full) } else { PathPart::split_suffix(braced_text) };
        if name_or_position.is_empty() {
            let is_replaced_by_custom_default = self.default_placeholder != b"{}" && part == PathPart::Full;
            return (!is_replaced_by_custom_default).then_some(value_placeholder(ValueSelector::All, part));
        }
        let selector = match self.column_names.iter().position(|name| name == name_or_position) {
            Some(index) => ValueSelector::At(index),
            None => ValueSelector::parse_position(std::str::from_utf8(name_or_position).ok()?)?,
        };
        Some(value_placeholder(selector, part))
    }
}

/// Returns `true` for text such as `{4}` or `{2,4}`.
fn is_regex_count(spelling: &[u8]) -> bool {
    text_in_braces(spelling).is_some_and(|text| text.iter().all(|byte| byte.is_ascii_digit() || *byte == b','))
}

fn value_placeholder(selector: ValueSelector, part: PathPart) -> Placeholder {
    Placeholder::Values { selector, part, width: 0 }
}

/// If `text` starts with `{`, returns the text between that brace and the first `}`.
fn text_in_braces(text: &[u8]) -> Option<&[u8]> {
    let rest = text.strip_prefix(b"{")?;
    memchr::memchr(b'}', rest).map(|end| &rest[..end])
}

impl PathPart {
    /// Splits text such as `name/.` into `name` and the path part that the suffix selects.
    fn split_suffix(braced_text: &[u8]) -> (&[u8], Self) {
        const SUFFIXES: [(&[u8], PathPart); 4] = [
            (b"/.", PathPart::BaseNameWithoutExtension),
            (b"//", PathPart::Directory),
            (b"/", PathPart::BaseName),
            (b".", PathPart::WithoutExtension),
        ];
        SUFFIXES
            .iter()
            .find_map(|(suffix, part)| Some((braced_text.strip_suffix(*suffix)?, *part)))
            .unwrap_or((braced_text, Self::Full))
    }
}

impl ValueSelector {
    /// Parses a one-based position: `2` is the second value and `-1` is the last. `0` yields a selector that is always
    /// out of range.
    fn parse_position(text: &str) -> Option<Self> {
        let digits = text.trim_start_matches('-');
        if !digits.bytes().all(|byte| byte.is_ascii_digit()) {
            return None;
        }
        Some(match text.parse::<i64>().ok()? {
            0 => Self::FromEnd(0),
            positive @ 1.. => Self::At(usize::try_from(positive - 1).ok()?),
            negative => Self::FromEnd(usize::try_from(negative.unsigned_abs()).ok()?),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TASK_NUMBER: u64 = 7;

    fn parser(value_count: usize) -> TemplateParser<'static> {
        TemplateParser {
            default_placeholder: b"{}",
            column_names: &[],
            value_count: Some(value_count),
            headers: &[],
            custom_placeholders: &[],
            allows_regex_counts: false,
            plus: None,
        }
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
        let plus_parser = |task_count| TemplateParser { plus: Some(PlusOptions { task_count }), ..parser(2) };
        let template = plus_parser(Some(9)).parse(b"{2..} {1+.} {#}/{##} ${#x} {1..3} {/.}").unwrap();
        assert_eq!(template.expand_text(&[b"a.b".to_vec(), b"c.d.e".to_vec()], 1), b"c b 1/9 ${#x} {1..3} a c.d");
        assert!(plus_parser(Some(9)).parse(b"{##}").unwrap().has_placeholders());
        for input in ["{##}", "{uniq}", "{3..}", "{#(}"] {
            assert!(plus_parser(None).parse(input.as_bytes()).is_err(), "{input}");
        }
        assert_eq!(expand("{..} {##}", &["a.b.c"]), ["{..} {##}"]);
    }

    #[test]
    fn custom_placeholder_disables_standard_spelling() {
        let custom_placeholders = [(b",,".to_vec(), "{.}")];
        let template =
            TemplateParser { custom_placeholders: &custom_placeholders, ..parser(1) }.parse(b",,x {.} {}").unwrap();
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
        assert_eq!((error.offset, &error.message[..32]), (2, "placeholder {2.} is out of range"));
        assert!(parser(1).parse(b"{0}").is_err() && parser(2).parse(b"{-3/}").is_err());
    }

    #[test]
    fn placeholders_select_columns_by_name() {
        let column_names = [b"w".to_vec(), b"h".to_vec()];
        let parser = TemplateParser {
            default_placeholder: b"{}",
            column_names: &column_names,
            value_count: Some(2),
            headers: &[],
            custom_placeholders: &[],
            allows_regex_counts: false,
            plus: None,
        };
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
        let parser = TemplateParser {
            default_placeholder: b"{}",
            column_names,
            value_count: Some(2),
            headers: &headers,
            custom_placeholders: &[],
            allows_regex_counts: false,
            plus: None,
        };
        for input in ["{name}", "a/{nmae/.}", "{out}"] {
            assert!(parser.parse(input.as_bytes()).is_err(), "{input}");
        }
        for input in ["{print $1}", "{1..3}", "${name}", "{\"x\": {x}}", "%{http_code}", "{x.}{Name}{}{#}{2}{-1}"] {
            assert!(parser.parse(input.as_bytes()).is_ok(), "{input}");
        }
        let error = parser.parse(b"{name}").unwrap_err();
        assert!(error.message.contains("did you mean {Name}?") && error.hint.unwrap().contains("'x,Name'"));
    }

    #[test]
    fn negative_position_is_resolved_per_task() {
        let parser = TemplateParser { value_count: None, ..parser(0) };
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
        let parser = TemplateParser {
            default_placeholder: b"_",
            column_names: &[],
            value_count: Some(1),
            headers: &[],
            custom_placeholders: &[],
            allows_regex_counts: false,
            plus: None,
        };
        let arg =
            parser.parse(b"_{}").unwrap().expand_with(&[b"v".to_vec()], TASK_NUMBER, |_, values| values.join(&b' '));
        assert_eq!(arg.text, b"v{}");
    }
}
