//! Renders the source line of an error, with carets under the error's span. The line is escaped, and truncated if it is
//! long.

use std::ops::Range;

use crate::text::{self, display_width, is_confusable_space, push_printable};

/// Maximum length of a line that is shown in full. Longer lines are truncated around the span.
const MAX_LINE_CHARS: usize = 110;
/// Number of characters that a truncated line retains before, inside and after the span.
const TRUNCATED_PART_CHARS: [usize; 3] = [50, 40, 20];
const TAB_REPLACEMENT: &str = "    ";

/// A source line with a highlighted span.
#[derive(Debug)]
pub(super) struct SourceExcerpt {
    /// One-based line number.
    pub line_number: usize,
    /// One-based column, in characters.
    pub column: usize,
    escaped_line: String,
    /// Number of terminal columns between the start of the line and the first caret.
    caret_indent: usize,
    caret_count: usize,
}

impl SourceExcerpt {
    /// Creates the excerpt for a byte range of `text`. The range may be out of bounds or split a character.
    pub(super) fn new(text: &str, span: &Range<usize>) -> Self {
        let start_in_text = floor_char_boundary(text, span.start);
        let line_start = text[..start_in_text].rfind('\n').map_or(0, |newline| newline + 1);
        let line_end = text[start_in_text..].find('\n').map_or(text.len(), |newline| start_in_text + newline);
        let line = text[line_start..line_end].trim_end_matches('\r');
        let start_in_line = (start_in_text - line_start).min(line.len());
        let end_in_line = floor_char_boundary(line, span.end.saturating_sub(line_start)).max(start_in_line);

        let (before, highlight, after) = split_line(line, start_in_line, end_in_line);
        Self {
            line_number: 1 + text[..line_start].matches('\n').count(),
            column: 1 + line[..start_in_line].chars().count(),
            caret_indent: display_width(&before),
            caret_count: display_width(&highlight).max(1),
            escaped_line: before + &highlight + &after,
        }
    }

    /// Formats the location, the source line, and the carets followed by `hint`.
    pub(super) fn render(&self, file_name: &str, hint: &str) -> String {
        let Self { line_number, column, escaped_line, caret_indent, caret_count } = self;
        let margin = " ".repeat(line_number.to_string().len());
        let underline = " ".repeat(*caret_indent) + &"^".repeat(*caret_count) + " " + hint;
        format!(
            "{margin}--> {file_name}:{line_number}:{column}\n{margin} |\n{line_number} | {escaped_line}\n{margin} | {}",
            underline.trim_end()
        )
    }
}

/// Rounds `index` down to a character boundary, clamping it to the length of `text`.
fn floor_char_boundary(text: &str, index: usize) -> usize {
    let index = index.min(text.len());
    (0..=index).rev().find(|offset| text.is_char_boundary(*offset)).unwrap_or(0)
}

/// Splits a line into the parts before, inside and after the span. Each part is escaped, and truncated if the line is
/// long.
fn split_line(line: &str, span_start: usize, span_end: usize) -> (String, String, String) {
    let before = &line[..span_start];
    let highlight = &line[span_start..span_end];
    let after = &line[span_end..];
    if line.chars().nth(MAX_LINE_CHARS).is_none() {
        return (escape(before), escape(highlight), escape(after));
    }
    let [before_chars, highlight_chars, after_chars] = TRUNCATED_PART_CHARS;
    let before = match before.char_indices().rev().nth(before_chars) {
        Some((start, _)) => format!("…{}", escape(&before[start..])),
        None => escape(before),
    };
    (
        before,
        escape(&text::truncate_chars(highlight, highlight_chars)),
        escape(&text::truncate_chars(after, after_chars)),
    )
}

fn escape(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '\t' => out.push_str(TAB_REPLACEMENT),
            // Unescaped, these characters would look like a regular space or be invisible.
            c if is_confusable_space(c) => out.extend(c.escape_unicode()),
            c => push_printable(&mut out, c),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn render_excerpt(text: &str, needle: &str) -> String {
        let start = text.find(needle).expect("text should contain the needle");
        SourceExcerpt::new(text, &(start..start + needle.len())).render("cluster.toml", "here")
    }

    #[test]
    fn carets_align_with_span() {
        insta::assert_snapshot!(render_excerpt("a = 1\n\tb = 大大 x\r\n", "x"), @"
         --> cluster.toml:2:9
          |
        2 |     b = 大大 x
          |              ^ here
        ");
    }

    #[test]
    fn control_characters_are_escaped() {
        insta::assert_snapshot!(render_excerpt("a = '\x1b[2J' b", "b"), @r"
         --> cluster.toml:1:12
          |
        1 | a = '\u{1b}[2J' b
          |                 ^ here
        ");
    }

    #[test]
    fn long_line_is_truncated_around_span() {
        let long_line = format!("{}x{}", "ä".repeat(5000), "ö".repeat(5000));
        insta::assert_snapshot!(render_excerpt(&long_line, "x"), @"
         --> cluster.toml:1:5001
          |
        1 | …äääääääääääääääääääääääääääääääääääääääääääääääääääxöööööööööööööööööööö…
          |                                                     ^ here
        ");
    }

    #[test]
    fn multiline_span_shows_first_line() {
        insta::assert_snapshot!(render_excerpt("a = [\n1,\n2]\n", "[\n1,\n2]"), @"
         --> cluster.toml:1:5
          |
        1 | a = [
          |     ^ here
        ");
    }

    proptest! {
        #[test]
        fn arbitrary_span_renders_four_lines(text in "[ab\n\r\tä大\u{301}]{0,40}|.*", start in 0..300usize, end in 0..300usize) {
            let rendered = SourceExcerpt::new(&text, &(start..end)).render("cluster.toml", "here");
            prop_assert_eq!(rendered.lines().count(), 4);
        }
    }
}
