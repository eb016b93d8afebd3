//! Shows the line of a file that has a problem, with carets under the place. The line is cut to a readable length, and
//! safe to print.

use std::ops::Range;

use crate::text::{self, columns, is_odd_blank, push_printable};

/// Longest line that is shown whole, in characters. A longer one is cut around the place.
const MOST_LINE_CHARS: usize = 110;
/// Characters that are kept of a cut line: before the place, of the place, and after it.
const KEPT_CHARS: [usize; 3] = [50, 40, 20];
/// Text that is shown for a tab.
const TAB: &str = "    ";

/// A place in a text, ready to be shown.
#[derive(Debug)]
pub(super) struct Excerpt {
    /// The line, counted from 1.
    pub line: usize,
    /// The character in the line, counted from 1.
    pub column: usize,
    shown: String,
    indent: usize,
    carets: usize,
}

impl Excerpt {
    /// Finds the line of a span of bytes. Any span is accepted, even one that is beyond the end or inside a character.
    pub(super) fn of(text: &str, span: &Range<usize>) -> Self {
        let start = char_start(text, span.start);
        let line_start = text[..start].rfind('\n').map_or(0, |newline| newline + 1);
        let line_end = text[start..].find('\n').map_or(text.len(), |newline| start + newline);
        let line = text[line_start..line_end].trim_end_matches('\r');
        let at = (start - line_start).min(line.len());
        let end = char_start(line, span.end.saturating_sub(line_start)).max(at);

        let (before, marked, after) = cut(line, at, end);
        Self {
            line: 1 + text[..line_start].matches('\n').count(),
            column: 1 + line[..at].chars().count(),
            indent: columns(&before),
            carets: columns(&marked).max(1),
            shown: before + &marked + &after,
        }
    }

    /// Returns the place, the line, and the carets with the label beside them.
    pub(super) fn show(&self, file: &str, label: &str) -> String {
        let Self { line, column, shown, indent, carets } = self;
        let margin = " ".repeat(line.to_string().len());
        let marked = " ".repeat(*indent) + &"^".repeat(*carets) + " " + label;
        format!("{margin}--> {file}:{line}:{column}\n{margin} |\n{line} | {shown}\n{margin} | {}", marked.trim_end())
    }
}

/// The start of the character that holds byte `index`, or the end of the text.
fn char_start(text: &str, index: usize) -> usize {
    let index = index.min(text.len());
    (0..=index).rev().find(|at| text.is_char_boundary(*at)).unwrap_or(0)
}

/// Splits a line into the text before, in and after the place. Each is printable, and cut if the line is long.
fn cut(line: &str, at: usize, end: usize) -> (String, String, String) {
    let before = &line[..at];
    let marked = &line[at..end];
    let after = &line[end..];
    if line.chars().nth(MOST_LINE_CHARS).is_none() {
        return (shown(before), shown(marked), shown(after));
    }
    let [before_chars, marked_chars, after_chars] = KEPT_CHARS;
    let before = match before.char_indices().rev().nth(before_chars) {
        Some((start, _)) => format!("…{}", shown(&before[start..])),
        None => shown(before),
    };
    (before, shown(&text::cut(marked, marked_chars)), shown(&text::cut(after, after_chars)))
}

fn shown(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '\t' => out.push_str(TAB),
            // Such blanks are escaped, or nobody would see what is wrong.
            c if is_odd_blank(c) => out.extend(c.escape_unicode()),
            c => push_printable(&mut out, c),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn at(text: &str, place: &str) -> String {
        let start = text.find(place).expect("the text holds the place");
        Excerpt::of(text, &(start..start + place.len())).show("cluster.toml", "here")
    }

    #[test]
    fn the_carets_stand_under_the_place() {
        insta::assert_snapshot!(at("a = 1\n\tb = 大大 x\r\n", "x"), @"
         --> cluster.toml:2:9
          |
        2 |     b = 大大 x
          |              ^ here
        ");
    }

    #[test]
    fn what_a_terminal_would_act_on_is_escaped() {
        insta::assert_snapshot!(at("a = '\x1b[2J' b", "b"), @r"
         --> cluster.toml:1:12
          |
        1 | a = '\u{1b}[2J' b
          |                 ^ here
        ");
    }

    #[test]
    fn a_long_line_is_cut_around_the_place() {
        let long = format!("{}x{}", "ä".repeat(5000), "ö".repeat(5000));
        insta::assert_snapshot!(at(&long, "x"), @"
         --> cluster.toml:1:5001
          |
        1 | …äääääääääääääääääääääääääääääääääääääääääääääääääääxöööööööööööööööööööö…
          |                                                     ^ here
        ");
    }

    #[test]
    fn a_place_of_many_lines_is_shown_by_its_first() {
        insta::assert_snapshot!(at("a = [\n1,\n2]\n", "[\n1,\n2]"), @"
         --> cluster.toml:1:5
          |
        1 | a = [
          |     ^ here
        ");
    }

    proptest! {
        #[test]
        fn any_span_of_any_text_is_borne(text in "[ab\n\r\tä大\u{301}]{0,40}|.*", start in 0..300usize, end in 0..300usize) {
            let shown = Excerpt::of(&text, &(start..end)).show("cluster.toml", "here");
            prop_assert_eq!(shown.lines().count(), 4);
        }
    }
}
