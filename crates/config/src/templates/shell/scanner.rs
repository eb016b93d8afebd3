//! Finds the quoting context of each placeholder in a script.
//!
//! The scanner tracks only as much syntax as quoting requires. Syntax that shells interpret differently, or that would
//! require a full parser, is called ambiguous. A script may contain ambiguous syntax, but any placeholder after it is
//! rejected.

use std::ops::Range;

use super::{QuoteContext, QuoteError};

/// A syntactic construct that encloses the scanner's current offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ShellConstruct {
    TopLevel,
    DoubleQuotes,
    SingleQuotes,
    Comment,
    Backticks,
    /// `${…}`
    ParameterExpansion,
    /// `$((…))`, with the number of unclosed parentheses inside it.
    Arithmetic(u32),
    /// `$(…)`, with the number of unclosed parentheses inside it.
    CommandSubstitution(u32),
}

/// Characters that end a word.
pub(super) const WORD_DELIMITERS: &[u8] = b" \t\n;&|()<>";

/// Characters that can safely precede an unquoted value within a word. They terminate a variable name, and cannot
/// combine with the value to form shell syntax.
const SAFE_PUNCTUATION: &[u8] = b"./-,:@%+";

/// Returns the quoting context of each placeholder. `placeholders` holds their byte ranges in `script`, which must be
/// sorted and must not overlap.
///
/// Fails at the first placeholder whose value cannot be quoted safely.
pub fn quote_contexts(script: &[u8], placeholders: &[Range<usize>]) -> Result<Vec<QuoteContext>, QuoteError> {
    let mut scanner = ShellScanner::new(script);
    let mut contexts = Vec::new();
    for placeholder in placeholders {
        while scanner.offset < placeholder.start {
            let ends_line = script[scanner.offset] == b'\n';
            scanner.step(placeholder.start);
            if ends_line && let Some(operand_start) = scanner.heredoc_delimiter_start.take() {
                scanner.skip_heredoc(operand_start, placeholder.start);
            }
        }
        contexts.push(
            scanner.quote_context(placeholder).map_err(|reason| QuoteError { offset: placeholder.start, reason })?,
        );
        scanner.offset = placeholder.end;
        scanner.is_word_start = false;
    }
    Ok(contexts)
}

/// Scans a script from left to right, tracking the constructs that enclose the current offset.
pub(super) struct ShellScanner<'a> {
    script: &'a [u8],
    pub(super) offset: usize,
    /// The enclosing constructs, innermost last. Empty at the top level.
    open_constructs: Vec<ShellConstruct>,
    /// Whether the next byte would start a new shell word.
    is_word_start: bool,
    /// Offset of a here-document's delimiter. The body of the here-document starts on the following line.
    pub(super) heredoc_delimiter_start: Option<usize>,
    /// Whether a here-document has started inside another construct, or on the line of another here-document.
    has_nested_heredoc: bool,
    /// Set once the scanner has passed ambiguous syntax. Holds the error message for any later placeholder.
    ambiguity_reason: Option<&'static str>,
}

impl<'a> ShellScanner<'a> {
    pub(super) fn new(script: &'a [u8]) -> Self {
        Self {
            script,
            offset: 0,
            open_constructs: Vec::new(),
            is_word_start: true,
            heredoc_delimiter_start: None,
            has_nested_heredoc: false,
            ambiguity_reason: None,
        }
    }

    pub(super) fn current_construct(&self) -> ShellConstruct {
        self.open_constructs.last().copied().unwrap_or(ShellConstruct::TopLevel)
    }

    /// Returns the number of constructs around the current offset.
    pub(super) fn depth(&self) -> usize {
        self.open_constructs.len()
    }

    /// Returns the context of the placeholder at the current offset, or the reason why its value cannot be quoted.
    fn quote_context(&self, placeholder: &Range<usize>) -> Result<QuoteContext, &'static str> {
        if let Some(reason) = self.ambiguity_reason {
            return Err(reason);
        }
        if let Some(start) = self.heredoc_delimiter_start {
            let delimiter_text = self.script[start..self.offset].trim_ascii_start();
            if delimiter_text.is_empty() || !delimiter_text.iter().any(|byte| WORD_DELIMITERS.contains(byte)) {
                return Err("the placeholder is a here-document delimiter; use a fixed delimiter");
            }
        }
        if self.open_constructs.contains(&ShellConstruct::ParameterExpansion) {
            return Err("the placeholder is inside ${…}; assign the placeholder to a variable first: v={}");
        }
        if self.open_constructs.iter().any(|construct| matches!(construct, ShellConstruct::Arithmetic(_))) {
            return Err("the placeholder is inside $((…)); assign the placeholder to a variable first: v={}");
        }
        match self.current_construct() {
            ShellConstruct::Comment => Err("the placeholder is inside a comment"),
            ShellConstruct::Backticks => Err("the placeholder is inside backticks; use $(…) instead"),
            ShellConstruct::SingleQuotes => Ok(QuoteContext::SingleQuoted),
            _ if self.follows_unescaped(b'$') => {
                Err("the placeholder follows a '$', so its value would be read as a variable name")
            }
            _ if self.follows_unescaped(b'\\') => {
                Err("the placeholder follows a backslash, which would escape the first character of the value; remove \
                     the backslash")
            }
            ShellConstruct::DoubleQuotes => Ok(QuoteContext::DoubleQuoted),
            _ if self.is_in_subscript() => Err(
                "the placeholder is inside an array index, so the shell would evaluate the value as an expression; \
                 assign the placeholder to a variable first: v={}",
            ),
            _ if self.is_standalone_word(placeholder) => Ok(QuoteContext::Word),
            _ if self.previous_byte().is_some_and(|byte| SAFE_PUNCTUATION.contains(&byte)) => {
                Ok(QuoteContext::AfterPunctuation)
            }
            _ => Ok(QuoteContext::Unquoted),
        }
    }

    fn previous_byte(&self) -> Option<u8> {
        self.offset.checked_sub(1).map(|offset| self.script[offset])
    }

    /// Returns `true` if the placeholder is a standalone word. A placeholder next to `<`, `>` or `&` does not count,
    /// because the shell could read its value as a file descriptor.
    fn is_standalone_word(&self, placeholder: &Range<usize>) -> bool {
        let is_boundary = |byte: &u8| b" \t\n;|()".contains(byte);
        let starts_word = self.is_word_start && self.previous_byte().as_ref().is_none_or(is_boundary);
        starts_word && self.script.get(placeholder.end).is_none_or(is_boundary)
    }

    /// Returns `true` if the previous byte is `byte` and is not escaped by a backslash.
    fn follows_unescaped(&self, byte: u8) -> bool {
        let Some(previous_offset) = self.offset.checked_sub(1) else { return false };
        let backslash_count = self.script[..previous_offset].iter().rev().take_while(|byte| **byte == b'\\').count();
        self.script[previous_offset] == byte && backslash_count % 2 == 0
    }

    /// Returns `true` if the current offset is inside an unclosed array subscript, as in `a[1+`.
    fn is_in_subscript(&self) -> bool {
        // Scan backward for an unclosed `[`. It opens a subscript only if it directly follows a variable name.
        let may_be_in_subscript = |byte: &&u8| !b"]\n;".contains(byte);
        let mut bytes_from_bracket =
            self.script[..self.offset].iter().rev().take_while(may_be_in_subscript).skip_while(|byte| **byte != b'[');
        let byte_before_bracket = bytes_from_bracket.nth(1);
        byte_before_bracket.is_some_and(|byte| byte.is_ascii_alphanumeric() || *byte == b'_')
    }

    /// Consumes the next token, without advancing past `end`.
    ///
    /// The `step_*` methods update the scanner's state for the token and return its length. Only this method advances
    /// past the token.
    pub(super) fn step(&mut self, end: usize) {
        let byte = self.script[self.offset];
        let rest = &self.script[self.offset..end];
        let length = match self.current_construct() {
            ShellConstruct::SingleQuotes => self.step_literal_byte(b'\''),
            ShellConstruct::Comment => self.step_literal_byte(b'\n'),
            ShellConstruct::Backticks => self.step_backticks(byte),
            _ if rest.starts_with(b"\\\n") => self.step_line_continuation(),
            ShellConstruct::Arithmetic(depth) => self.step_arithmetic(depth, byte, rest),
            // The second `$` of a process ID starts no expansion.
            _ if byte == b'\\' || rest.starts_with(b"$$") => {
                self.is_word_start = false;
                2
            }
            ShellConstruct::DoubleQuotes => self.step_double_quotes(byte, rest),
            ShellConstruct::ParameterExpansion => self.step_parameter_expansion(byte, rest),
            ShellConstruct::TopLevel | ShellConstruct::CommandSubstitution(_) => self.step_unquoted(byte, rest),
        };
        self.offset = (self.offset + length).min(end);
    }

    /// Skips the here-document at the current offset, if all shells agree that it ends before `end`.
    fn skip_heredoc(&mut self, operand_start: usize, end: usize) {
        let heredoc = Heredoc::find(self.script, operand_start, self.offset);
        let is_alone_at_top_level = self.depth() == 0 && !self.has_nested_heredoc;
        let has_certain_end = heredoc.has_plain_delimiter && (!heredoc.is_expanded || is_self_contained(heredoc.text));
        if is_alone_at_top_level && has_certain_end && self.offset + heredoc.text.len() <= end {
            self.offset += heredoc.text.len();
        } else {
            self.mark_ambiguous(
                "the placeholder may be inside a here-document; set v={} before the here-document and use $v inside it",
            );
        }
    }

    fn step_backticks(&mut self, byte: u8) -> usize {
        if b"\\'\"#".contains(&byte) {
            self.mark_ambiguous("the placeholder follows a `…` command with quotes; replace the backticks with $(…)");
        }
        self.step_literal_byte(b'`')
    }

    fn step_double_quotes(&mut self, byte: u8, rest: &[u8]) -> usize {
        match self.detect_expansion(rest) {
            Some((construct, length)) => self.push_construct(construct, length),
            None if byte == b'"' => self.pop_construct(1),
            None => 1,
        }
    }

    fn step_parameter_expansion(&mut self, byte: u8, rest: &[u8]) -> usize {
        if let Some((construct, length)) = self.detect_expansion(rest) {
            return self.push_construct(construct, length);
        }
        let is_quoted = self.open_constructs.contains(&ShellConstruct::DoubleQuotes);
        match byte {
            b'$' if rest.starts_with(b"$'") => {
                self.mark_ambiguous("the placeholder follows a $'…' inside ${…}; use $(printf …) instead");
            }
            b'}' => return self.pop_construct(1),
            b'\'' | b'"' if is_quoted => {
                self.mark_ambiguous(
                    "the placeholder follows a quote character inside \"${…}\", and shells parse such quotes \
                     inconsistently",
                );
            }
            b'\'' => return self.push_construct(ShellConstruct::SingleQuotes, 1),
            b'"' => return self.push_construct(ShellConstruct::DoubleQuotes, 1),
            _ => {}
        }
        1
    }

    fn step_arithmetic(&mut self, depth: u32, byte: u8, rest: &[u8]) -> usize {
        if let Some((construct, length)) = self.detect_expansion(rest) {
            return self.push_construct(construct, length);
        }
        match (byte, depth) {
            (b'(', _) => self.replace_construct(ShellConstruct::Arithmetic(depth + 1)),
            (b')', 1..) => self.replace_construct(ShellConstruct::Arithmetic(depth - 1)),
            (b')', 0) if rest.starts_with(b"))") => return self.pop_construct(2),
            (b')' | b'\'' | b'"' | b'#' | b'\\', _) => {
                self.mark_ambiguous(
                    "the placeholder follows a '$((' that could start either arithmetic or a subshell; for a subshell, \
                     add a space: '$( ('",
                );
            }
            _ => {}
        }
        1
    }

    fn step_unquoted(&mut self, byte: u8, rest: &[u8]) -> usize {
        let was_word_start = std::mem::replace(&mut self.is_word_start, WORD_DELIMITERS.contains(&byte));
        if let Some((construct, length)) = self.detect_expansion(rest) {
            return self.push_construct(construct, length);
        }
        match byte {
            b'$' if rest.starts_with(b"$'") => return self.step_ansi_c_quote(rest),
            b'\'' => return self.push_construct(ShellConstruct::SingleQuotes, 1),
            b'"' => return self.push_construct(ShellConstruct::DoubleQuotes, 1),
            b'#' if was_word_start => return self.push_construct(ShellConstruct::Comment, 1),
            b'<' if rest.starts_with(b"<<<") => return 3,
            b'<' if rest.starts_with(b"<<") => {
                let length = if rest.starts_with(b"<<-") { 3 } else { 2 };
                self.has_nested_heredoc |= self.depth() > 0 || self.heredoc_delimiter_start.is_some();
                self.heredoc_delimiter_start = Some(self.offset + length);
                return length;
            }
            b'(' if rest.starts_with(b"((") && !is_plain_arithmetic(&rest[2..]) => {
                self.mark_ambiguous(
                    "the placeholder is in or after a '((', which is ambiguous; use '( (' for nested subshells, or assign \
                     the placeholder to a variable first: v={}",
                );
            }
            b'c' if was_word_start && self.is_case_in_substitution(rest) => {
                self.mark_ambiguous(
                    "the placeholder is in or after a $(…) that contains a case statement; assign the placeholder to a \
                     variable first: v={}",
                );
            }
            b'(' | b')' => return self.step_parenthesis(byte),
            _ => {}
        }
        1
    }

    /// Returns `true` if `rest` starts a `case` statement inside `$(…)`. Its patterns end in an unmatched `)`, so
    /// finding the end of the `$(…)` would require a full parser.
    fn is_case_in_substitution(&self, rest: &[u8]) -> bool {
        let has_delimiter_after_keyword =
            rest.get(4).is_none_or(|byte| WORD_DELIMITERS.contains(byte) || *byte == b'\\');
        rest.starts_with(b"case")
            && has_delimiter_after_keyword
            && self.open_constructs.iter().any(|construct| matches!(construct, ShellConstruct::CommandSubstitution(_)))
    }

    /// Handles a `$'…'` string. Shells disagree on whether an escaped quote terminates the string, so one that contains
    /// `\'` is ambiguous.
    fn step_ansi_c_quote(&mut self, rest: &[u8]) -> usize {
        let text = &rest[2..];
        let end = text.iter().position(|byte| *byte == b'\'');
        match end {
            // The length includes the opening `$'` and the closing `'`.
            Some(end) if !text[..end].ends_with(b"\\") => end + 3,
            _ => {
                self.mark_ambiguous(
                    "the placeholder is in or after a $'…' that shells parse inconsistently; use \"$(printf \
                     …)\" instead",
                );
                2
            }
        }
    }

    /// Handles a backslash that is followed by a newline. The shell removes both, which may join the surrounding text
    /// into one token.
    fn step_line_continuation(&mut self) -> usize {
        let may_continue_token = |byte: &u8| {
            b"$({<`\\".contains(byte)
                || (byte.is_ascii_alphanumeric() && self.current_construct() != ShellConstruct::DoubleQuotes)
        };
        if self.script[..self.offset].last().is_some_and(may_continue_token) {
            self.mark_ambiguous(
                "the placeholder follows a word that is split by a line continuation; write that word on one line",
            );
        }
        2
    }

    fn step_parenthesis(&mut self, byte: u8) -> usize {
        match (self.current_construct(), byte) {
            (ShellConstruct::CommandSubstitution(depth), b'(') => {
                self.replace_construct(ShellConstruct::CommandSubstitution(depth + 1));
            }
            (ShellConstruct::CommandSubstitution(0), _) => return self.pop_construct(1),
            (ShellConstruct::CommandSubstitution(depth), _) => {
                self.replace_construct(ShellConstruct::CommandSubstitution(depth - 1));
            }
            _ => {}
        }
        1
    }

    fn mark_ambiguous(&mut self, reason: &'static str) {
        self.ambiguity_reason.get_or_insert(reason);
    }

    /// If `rest` starts an expansion with `$` or a backtick, returns the construct and the length of its opening token.
    ///
    /// Also marks the script as ambiguous if shells disagree about that kind of expansion.
    fn detect_expansion(&mut self, rest: &[u8]) -> Option<(ShellConstruct, usize)> {
        if rest.starts_with(b"$[") {
            self.mark_ambiguous("the placeholder follows '$['; use '$((…))' for arithmetic instead");
        }
        let openers: [(&[u8], ShellConstruct); 4] = [
            (b"$((", ShellConstruct::Arithmetic(0)),
            (b"$(", ShellConstruct::CommandSubstitution(0)),
            (b"${", ShellConstruct::ParameterExpansion),
            (b"`", ShellConstruct::Backticks),
        ];
        let (opener, construct) = openers.into_iter().find(|(opener, _)| rest.starts_with(opener))?;
        if construct == ShellConstruct::ParameterExpansion && rest.get(2).is_some_and(|byte| b" \t\n|(".contains(byte))
        {
            self.mark_ambiguous(
                "the placeholder follows '${ …; }', which some shells run as a command; write $(…) instead",
            );
        }
        Some((construct, opener.len()))
    }

    fn replace_construct(&mut self, construct: ShellConstruct) {
        self.open_constructs.pop();
        self.open_constructs.push(construct);
    }

    /// Enters `construct`. Returns `length`, the length of its opening token.
    fn push_construct(&mut self, construct: ShellConstruct, length: usize) -> usize {
        self.open_constructs.push(construct);
        self.is_word_start = matches!(construct, ShellConstruct::CommandSubstitution(_));
        length
    }

    /// Leaves the current construct. Returns `length`, the length of its closing token.
    fn pop_construct(&mut self, length: usize) -> usize {
        self.open_constructs.pop();
        self.is_word_start = false;
        length
    }

    /// Handles one byte of a construct whose content is not parsed. Leaves the construct if the byte is `terminator`.
    fn step_literal_byte(&mut self, terminator: u8) -> usize {
        if self.script[self.offset] == terminator {
            self.pop_construct(1);
            self.is_word_start = terminator == b'\n';
        }
        1
    }
}

/// Returns `true` if `text`, which follows `((`, ends at the same `))` as Bash's arithmetic and as nested subshells.
fn is_plain_arithmetic(text: &[u8]) -> bool {
    let Some(end) = memchr::memmem::find(text, b"))") else { return false };
    let expression = String::from_utf8_lossy(&text[..end]).replace("${#", "${").replace("$#", "");
    let count = |character| expression.matches(character).count();
    !expression.contains(['\'', '"', '`', '\\', '#', '(', ')'])
        && !expression.contains("<<")
        && count('{') == count('}')
}

/// Returns `true` if no expansion or line continuation in the `text` of a here-document can hide its last line.
fn is_self_contained(text: &[u8]) -> bool {
    let mut scanner = ShellScanner::new(text);
    while scanner.offset < text.len() {
        if scanner.depth() > 0 || b"$`\\".contains(&text[scanner.offset]) {
            scanner.step(text.len());
        } else {
            scanner.offset += 1;
        }
    }
    scanner.depth() == 0 && scanner.ambiguity_reason.is_none() && memchr::memmem::find(text, b"\\\n").is_none()
}

pub(super) struct Heredoc<'a> {
    /// The body and the line with the delimiter, or else the rest of the script.
    pub(super) text: &'a [u8],
    pub(super) is_expanded: bool,
    /// Whether the delimiter is a name, which may be quoted as a whole.
    has_plain_delimiter: bool,
}

impl<'a> Heredoc<'a> {
    /// `operand_start` is the offset after the `<<` or `<<-`.
    pub(super) fn find(script: &'a [u8], operand_start: usize, body_start: usize) -> Self {
        let operand = script[operand_start..].trim_ascii_start();
        let word = operand.split(|byte| WORD_DELIMITERS.contains(byte)).next().unwrap_or_default();
        let delimiter = match word {
            [b'\'', name @ .., b'\''] | [b'"', name @ .., b'"'] | [b'\\', name @ ..] => name,
            _ => word,
        };
        let strips_tabs = script[operand_start - 1] == b'-';
        let mut end = body_start;
        for line in script[body_start..].split_inclusive(|byte| *byte == b'\n') {
            end += line.len();
            let indentation = if strips_tabs { line.iter().take_while(|byte| **byte == b'\t').count() } else { 0 };
            if line[indentation..].trim_suffix(b"\n") == delimiter {
                break;
            }
        }
        let is_name_byte = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'_';
        Self {
            text: &script[body_start..end],
            is_expanded: delimiter == word,
            has_plain_delimiter: !delimiter.is_empty() && delimiter.iter().all(is_name_byte),
        }
    }
}
