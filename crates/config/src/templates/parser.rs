//! The grammar of placeholders, which `titan map`, batch files and the Rust API share.
//!
//! A placeholder is a *subject* and a *modifier* in braces. The subject is a name or a position, and a [`Scope`]
//! resolves it. The modifier is empty, a part of a path (`{file/.}`), a number format (`{t:.2f}`) or an edit of `--plus`.
//! [`Syntax`] lists all other differences between the front ends. Braces that form no placeholder are literal text.

use super::edit::ValueEdit;
use super::number_format::NumberFormat;
use super::{PathPart, Placeholder, Template, ValueSelector};
use crate::ValueError;
use crate::text::shorten;

/// The options of the parser.
#[derive(Debug, Clone, Copy)]
pub struct Syntax<'a> {
    pub dialect: Dialect,
    /// The spelling of `{}`.
    pub default_placeholder: &'a [u8],
    /// User-defined spellings of placeholders, each paired with the standard spelling that it replaces, such as `{.}`.
    pub custom_placeholders: &'a [(Vec<u8>, &'static str)],
    /// Set if the placeholders of `--plus` are enabled.
    pub plus: Option<PlusOptions>,
    /// Whether the text comes from a batch of format 1, which is parsed again when it is resumed. Text that is an error
    /// today is then literal, as it was when the batch started.
    pub is_stored: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dialect {
    /// As in GNU parallel, braces have no escape, `${1}` has a placeholder, and `{1:04}` is a substring with `--plus`.
    CommandLine,
    /// `{{` and `}}` are escapes, `${n}` belongs to the shell, and `{n:04}` always pads.
    BatchFile,
}

/// Information that the placeholders of `--plus` need.
#[derive(Debug, Clone, Copy)]
pub struct PlusOptions {
    /// Number of tasks, if it is known before they run.
    pub task_count: Option<u64>,
}

/// What the placeholders of a front end can refer to.
pub trait Scope {
    type Problem: From<SyntaxProblem>;

    fn syntax(&self) -> Syntax<'_>;

    /// Returns the placeholder for text in braces that only this front end knows, and that takes no modifier.
    fn find_reserved(&self, text: &[u8]) -> ScopeResult<Option<Placeholder>, Self>;

    /// Returns `true` if `subject` certainly refers to a value.
    fn is_known(&self, subject: &[u8]) -> bool;

    /// Returns the placeholder for `subject`, or `None` if the braces around `text` are not meant as one.
    fn resolve(&mut self, subject: &[u8], modifier: Modifier, text: &[u8]) -> ScopeResult<Option<Placeholder>, Self>;

    /// Fails if `text`, which is in braces after `previous_byte` and is no placeholder, was probably meant as one.
    fn reject_near_miss(&self, previous_byte: Option<u8>, text: &[u8]) -> ScopeResult<(), Self>;
}

pub type ScopeResult<T, S> = Result<T, ValueError<<S as Scope>::Problem>>;

/// What a placeholder does with its subject.
#[derive(Debug, Clone)]
pub enum Modifier {
    Part(PathPart),
    Format(NumberFormat),
    Edit(ValueEdit),
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SyntaxProblem {
    #[error("invalid regular expression in placeholder: {0}")]
    InvalidRegex(String),
    #[error("{{##}} needs the number of tasks, which is not known when the batch starts")]
    UnknownTaskCount,
    #[error("the format in '{{{0}}}' is not supported")]
    UnsupportedFormat(String),
    #[error("'}}}}' closes neither a '{{{{' nor two open braces")]
    UnmatchedBraces,
}

/// An invalid placeholder, with its byte offset in the input.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlaceholderError<P> {
    pub offset: usize,
    pub error: ValueError<P>,
}

/// A template, and the byte offset of each of its placeholders in the input.
#[derive(Debug, Default)]
pub struct ParsedTemplate {
    pub template: Template,
    pub offsets: Vec<usize>,
}

/// A literal brace of a batch file that is not closed yet.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OpenBrace {
    Single,
    /// `{{`
    Escaped,
}

/// What the parser has found at an offset.
enum Token {
    Placeholder {
        placeholder: Placeholder,
        len: usize,
    },
    Text {
        len: usize,
    },
    /// Two braces that stand for one.
    Escape,
}

pub fn parse<S: Scope>(input: &[u8], scope: &mut S) -> Result<ParsedTemplate, PlaceholderError<S::Problem>> {
    let mut parser = Parser { input, scope, open_braces: Vec::new() };
    let mut parsed = ParsedTemplate::default();
    let mut offset = 0;
    while offset < input.len() {
        let token = match parser.next_token(offset) {
            Ok(token) => token,
            Err(_) if parser.scope.syntax().is_stored => Token::Text { len: 1 },
            Err(error) => return Err(PlaceholderError { offset, error }),
        };
        offset += match token {
            Token::Placeholder { placeholder, len } => {
                parsed.template.push_placeholder(placeholder);
                parsed.offsets.push(offset);
                len
            }
            Token::Text { len } => {
                parsed.template.push_text(&input[offset..offset + len]);
                len
            }
            Token::Escape => {
                parsed.template.push_text(&input[offset..=offset]);
                2
            }
        };
    }
    Ok(parsed)
}

struct Parser<'a, S> {
    input: &'a [u8],
    scope: &'a mut S,
    open_braces: Vec<OpenBrace>,
}

impl<S: Scope> Parser<'_, S> {
    fn next_token(&mut self, offset: usize) -> ScopeResult<Token, S> {
        let rest = &self.input[offset..];
        let previous_byte = self.input[..offset].last().copied();
        let Syntax { dialect, is_stored, .. } = self.scope.syntax();
        if dialect == Dialect::CommandLine {
            return self.parse_with_custom_spellings(rest, previous_byte);
        }
        match rest {
            [b'{', b'{', ..] => {
                self.open_braces.push(OpenBrace::Escaped);
                Ok(Token::Escape)
            }
            [b'{', ..] if previous_byte == Some(b'$') && is_stored => Ok(Token::Text { len: balanced_len(rest) }),
            [b'{', ..] => {
                let is_shell_variable = previous_byte == Some(b'$');
                let token =
                    if is_shell_variable { Token::Text { len: 1 } } else { self.parse_braces(rest, previous_byte)? };
                if let Token::Text { .. } = token {
                    self.open_braces.push(OpenBrace::Single);
                }
                Ok(token)
            }
            [b'}', b'}', ..] if is_stored => Ok(Token::Escape),
            [b'}', ..] => self.close_braces(rest),
            _ => Ok(Token::Text { len: memchr::memchr2(b'{', b'}', rest).unwrap_or(rest.len()) }),
        }
    }

    /// Matches the closing braces at the start of `rest` with the innermost open ones.
    fn close_braces(&mut self, rest: &[u8]) -> ScopeResult<Token, S> {
        use OpenBrace::{Escaped, Single};
        let (closed_count, token) = match (&self.open_braces[..], rest) {
            ([.., Escaped], [_, b'}', ..]) => (1, Token::Escape),
            ([.., Single, Single], [_, b'}', ..]) => (2, Token::Text { len: 2 }),
            ([.., Escaped, Single], [_, b'}', b'}', ..]) => (1, Token::Text { len: 1 }),
            // The single brace is never closed, as in `{{ print "{" }}`.
            ([.., Escaped, Single], [_, b'}', ..]) => (2, Token::Escape),
            (_, [_, b'}', ..]) => {
                let hint = "write } for one literal brace, or put the text in a variable under [vars]";
                return Err(ValueError::new(SyntaxProblem::UnmatchedBraces.into(), hint));
            }
            ([.., Single], _) => (1, Token::Text { len: 1 }),
            _ => (0, Token::Text { len: 1 }),
        };
        self.open_braces.truncate(self.open_braces.len() - closed_count);
        Ok(token)
    }

    /// A standard spelling is literal text if the user has defined another spelling for it.
    fn parse_with_custom_spellings(&mut self, rest: &[u8], previous_byte: Option<u8>) -> ScopeResult<Token, S> {
        let Syntax { default_placeholder, custom_placeholders, .. } = self.scope.syntax();
        let custom_spellings = custom_placeholders.iter().map(|(spelling, standard)| (&spelling[..], *standard));
        let spellings = || std::iter::once((default_placeholder, "{}")).chain(custom_spellings.clone());
        let custom = spellings().find(|(spelling, _)| !spelling.is_empty() && rest.starts_with(spelling));
        if let Some((len, standard)) = custom.map(|(spelling, standard)| (spelling.len(), standard)) {
            return Ok(match self.parse_braces(standard.as_bytes(), previous_byte)? {
                Token::Placeholder { placeholder, .. } => Token::Placeholder { placeholder, len },
                token => token,
            });
        }
        if spellings().any(|(_, standard)| rest.starts_with(standard.as_bytes())) {
            return Ok(Token::Text { len: 1 });
        }
        self.parse_braces(rest, previous_byte)
    }

    /// Returns the placeholder at the start of `rest`, or else one byte of text.
    fn parse_braces(&mut self, rest: &[u8], previous_byte: Option<u8>) -> ScopeResult<Token, S> {
        let Some(text) = text_in_braces(rest) else { return Ok(Token::Text { len: 1 }) };
        let mut placeholder = self.parse_plain(text)?;
        // `${name:2}` and `${#name}` are shell syntax.
        if placeholder.is_none() && previous_byte != Some(b'$') {
            placeholder = self.parse_with_operator(text)?;
        }
        match placeholder {
            Some(placeholder) => Ok(Token::Placeholder { placeholder, len: text.len() + 2 }),
            None => self.scope.reject_near_miss(previous_byte, text).map(|()| Token::Text { len: 1 }),
        }
    }

    /// Parses a placeholder that selects a whole value or a part of a path.
    fn parse_plain(&mut self, text: &[u8]) -> ScopeResult<Option<Placeholder>, S> {
        if text == b"#" {
            return Ok(Some(Placeholder::TaskNumber));
        }
        if let Some(placeholder) = self.scope.find_reserved(text)? {
            return Ok(Some(placeholder));
        }
        // The name of a column, such as `a.`, may end like a part of a path.
        let (subject, part) = if self.scope.is_known(text) { (text, PathPart::Full) } else { split_path_part(text) };
        self.scope.resolve(subject, Modifier::Part(part), text)
    }

    /// Parses a placeholder with a number format or an edit.
    fn parse_with_operator(&mut self, text: &[u8]) -> ScopeResult<Option<Placeholder>, S> {
        let Ok(text) = str::from_utf8(text) else { return Ok(None) };
        let Syntax { dialect, plus, .. } = self.scope.syntax();
        if let Some(PlusOptions { task_count }) = plus
            && text == "##"
        {
            let hint = match dialect {
                Dialect::CommandLine => "pass the values after ':::', without -X, -m, --xargs, --pipe or --pipepart",
                Dialect::BatchFile => "",
            };
            let error = || ValueError::new(SyntaxProblem::UnknownTaskCount.into(), hint);
            return Ok(Some(Placeholder::TaskCount(task_count.ok_or_else(error)?)));
        }
        // Only `{n:04}` is both a format and an edit.
        let prefers_edits = plus.is_some() && dialect == Dialect::CommandLine;
        if !prefers_edits && let Some(placeholder) = self.parse_format(text)? {
            return Ok(Some(placeholder));
        }
        if plus.is_some()
            && let Some(placeholder) = self.parse_edit(text)?
        {
            return Ok(Some(placeholder));
        }
        if prefers_edits && let Some(placeholder) = self.parse_format(text)? {
            return Ok(Some(placeholder));
        }
        self.reject_unsupported_format(text).map(|()| None)
    }

    fn parse_format(&mut self, text: &str) -> ScopeResult<Option<Placeholder>, S> {
        // Python's own `{:.2f}` and `{0:.2f}` have no subject.
        let Some((subject, format)) = text.rsplit_once(':').filter(|(subject, _)| !matches!(*subject, "" | "0")) else {
            return Ok(None);
        };
        let Some(format) = NumberFormat::parse(format) else { return Ok(None) };
        self.scope.resolve(subject.as_bytes(), Modifier::Format(format), text.as_bytes())
    }

    fn parse_edit(&mut self, text: &str) -> ScopeResult<Option<Placeholder>, S> {
        let Some(start) = text.find(['+', '.', '/', ':', '#', '%', '^', ',']) else { return Ok(None) };
        let (subject, operation) = text.split_at(start);
        match ValueEdit::parse(operation) {
            Some(Ok(edit)) => self.scope.resolve(subject.as_bytes(), Modifier::Edit(edit), text.as_bytes()),
            Some(Err(error)) if self.scope.is_known(subject.as_bytes()) => {
                Err(ValueError::new(SyntaxProblem::InvalidRegex(error.to_string()).into(), ""))
            }
            _ => Ok(None),
        }
    }

    /// Fails if a known subject is followed by something that Python or `printf` would take for a format.
    fn reject_unsupported_format(&self, text: &str) -> ScopeResult<(), S> {
        let Some((head, format)) = text.split_once(':') else { return Ok(()) };
        let (subject, _) = split_path_part(head.as_bytes());
        let has_subject = head == "#" || (!subject.is_empty() && self.scope.is_known(subject));
        if !has_subject || !NumberFormat::is_attempted_by(format) {
            return Ok(());
        }
        let advice = if head == "#" || subject != head.as_bytes() {
            "a format must directly follow a name or a position;".to_owned()
        } else if let Some(width) = NumberFormat::intended_width(format) {
            format!("did you mean {{{head}:0{width}}}? if not,")
        } else {
            format!("use {{{head}:04}} to pad with zeros, or {{{head}:.2f}} to round;")
        };
        let hint = match self.scope.syntax().dialect {
            Dialect::CommandLine => format!("{advice} add a space after the colon to pass it as text"),
            Dialect::BatchFile => format!("{advice} use {{{{{text}}}}} for literal braces"),
        };
        Err(ValueError::new(SyntaxProblem::UnsupportedFormat(shorten(text)).into(), hint))
    }
}

impl Modifier {
    /// Returns the placeholder that applies the modifier to the selected values.
    pub fn apply_to(self, selector: ValueSelector) -> Placeholder {
        match self {
            Self::Part(part) => Placeholder::Values { selector, part, width: 0 },
            Self::Format(NumberFormat { width, decimals: None }) => {
                Placeholder::Values { selector, part: PathPart::Full, width }
            }
            Self::Format(NumberFormat { width, decimals: Some(decimals) }) => {
                Placeholder::Edited { selector, edit: ValueEdit::Round { width, decimals } }
            }
            Self::Edit(edit) => Placeholder::Edited { selector, edit },
        }
    }
}

/// If `text` starts with a pair of braces that contains no other, returns the text between them.
fn text_in_braces(text: &[u8]) -> Option<&[u8]> {
    let rest = text.strip_prefix(b"{")?;
    let end = memchr::memchr2(b'{', b'}', rest)?;
    (rest[end] == b'}').then(|| &rest[..end])
}

/// Returns the length of the balanced `{…}` at the start of `text`, or of `text` if the brace is never closed.
fn balanced_len(text: &[u8]) -> usize {
    let mut depth = 0;
    let end = text.iter().position(|byte| {
        depth += i32::from(*byte == b'{') - i32::from(*byte == b'}');
        depth == 0
    });
    end.map_or(text.len(), |end| end + 1)
}

/// Splits text such as `name/.` into `name` and the part of a path that the suffix selects.
pub fn split_path_part(text: &[u8]) -> (&[u8], PathPart) {
    const SUFFIXES: [(&[u8], PathPart); 4] = [
        (b"/.", PathPart::BaseNameWithoutExtension),
        (b"//", PathPart::Directory),
        (b"/", PathPart::BaseName),
        (b".", PathPart::WithoutExtension),
    ];
    SUFFIXES
        .iter()
        .find_map(|(suffix, part)| Some((text.strip_suffix(*suffix)?, *part)))
        .unwrap_or((text, PathPart::Full))
}

/// Returns the subject of text such as `n:04`, or all of the text if it has no supported format.
pub fn without_format(text: &[u8]) -> &[u8] {
    match str::from_utf8(text).ok().and_then(|text| text.rsplit_once(':')) {
        Some((subject, format)) if NumberFormat::parse(format).is_some() => subject.as_bytes(),
        _ => text,
    }
}
