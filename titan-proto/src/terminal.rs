//! Reduces a program's output to the text that it leaves on a terminal, so that a message or a page can quote it.
//!
//! The terminal has no colors, and never wraps a line. The output is untrusted, so the result has no control
//! characters, and its size is proportional to that of the output.

use std::str::Chars;

const BELL: char = '\x07';
const BACKSPACE: char = '\x08';
const ESCAPE: char = '\x1b';
const TAB_COLUMNS: usize = 8;
/// An escape sequence cannot move the cursor beyond this column.
const MAX_ADDRESSABLE_COLUMN: usize = 200;
/// Number of lines at the end of the output in which an absolute cursor position counts.
const SCREEN_ROWS: usize = 24;

/// Returns the text that a terminal would show, without trailing whitespace.
pub fn visible_text(output: &[u8]) -> String {
    let mut screen = Screen::default();
    screen.write(&String::from_utf8_lossy(output));
    let mut text = String::new();
    for line in &screen.lines {
        text.extend(line);
        text.truncate(text.trim_end_matches(' ').len());
        text.push('\n');
    }
    text.truncate(text.trim_end().len());
    text
}

/// Joins the last `count` lines of [`visible_text`] that are not blank.
pub fn last_visible_lines(output: &[u8], count: usize, separator: &str) -> String {
    let text = visible_text(output);
    let lines: Vec<&str> = text.lines().filter(|line| !line.is_empty()).collect();
    lines[lines.len().saturating_sub(count)..].join(separator)
}

#[derive(Default)]
struct Screen {
    lines: Vec<Vec<char>>,
    cursor: Cursor,
    saved_cursor: Option<Cursor>,
}

#[derive(Clone, Copy, Default)]
struct Cursor {
    row: usize,
    column: usize,
}

impl Screen {
    fn write(&mut self, output: &str) {
        let mut chars = output.chars();
        while let Some(c) = chars.next() {
            let Cursor { row, column } = self.cursor;
            match c {
                '\n' => self.move_to(row + 1, 0),
                '\r' => self.cursor.column = 0,
                '\t' => self.cursor.column = (column + 1).next_multiple_of(TAB_COLUMNS),
                BACKSPACE => self.cursor.column = column.saturating_sub(1),
                ESCAPE => self.apply_escape_sequence(&mut chars),
                _ if c.is_control() => {}
                _ => {
                    let line = self.current_line();
                    line.resize(line.len().max(column + 1), ' ');
                    line[column] = c;
                    self.cursor.column += 1;
                }
            }
        }
    }

    fn current_line(&mut self) -> &mut Vec<char> {
        self.lines.resize_with(self.lines.len().max(self.cursor.row + 1), Vec::new);
        &mut self.lines[self.cursor.row]
    }

    fn move_to(&mut self, row: usize, column: usize) {
        self.cursor = Cursor { row, column: column.min(MAX_ADDRESSABLE_COLUMN) };
    }

    /// Consumes what follows an escape character, by the syntax of ECMA-48.
    fn apply_escape_sequence(&mut self, chars: &mut Chars<'_>) {
        let intermediates = take_prefix(chars, |c| matches!(c, ' '..='/'));
        let final_char = chars.next();
        if !intermediates.is_empty() {
            return;
        }
        match final_char {
            Some('[') => {
                let parameters = take_prefix(chars, |c| matches!(c, ' '..='?'));
                self.apply_control_sequence(parameters, chars.next().unwrap_or_default());
            }
            // A window title or a link's target. If it is unterminated, it must not hide the following lines.
            Some(']' | 'P' | 'X' | '^' | '_') => {
                take_prefix(chars, |c| !matches!(c, BELL | ESCAPE | '\n'));
            }
            Some('7') => self.apply_control_sequence("", 's'),
            Some('8') => self.apply_control_sequence("", 'u'),
            _ => {}
        }
    }

    fn apply_control_sequence(&mut self, parameters: &str, command: char) {
        let parse = |number: &str| usize::from(number.parse::<u16>().unwrap_or(0));
        let (first, second) = parameters.split_once(';').unwrap_or((parameters, ""));
        let count = parse(first).max(1);
        let Cursor { row, column } = self.cursor;
        let bottom_row = self.lines.len().max(row);
        match (command, parse(first)) {
            // Up, down, right and left.
            ('A', _) => self.move_to(row.saturating_sub(count), column),
            ('B', _) => self.move_to(bottom_row.min(row + count), column),
            ('C', _) => self.move_to(row, column + count),
            ('D', _) => self.move_to(row, column.saturating_sub(count)),
            // To a later line, an earlier line, a column and a position.
            ('E', _) => self.move_to(bottom_row.min(row + count), 0),
            ('F', _) => self.move_to(row.saturating_sub(count), 0),
            ('G', _) => self.move_to(row, count - 1),
            ('H' | 'f', _) => {
                let top_row = bottom_row.saturating_sub(SCREEN_ROWS);
                self.move_to(bottom_row.min(top_row + count - 1), parse(second).saturating_sub(1));
            }
            // Erase the rest of the screen, or all of it.
            ('J', 0) => {
                self.current_line().truncate(column);
                self.lines.truncate(row + 1);
            }
            ('J', 2) => *self = Self::default(),
            // Erase the end of the line, its start, or all of it.
            ('K', 0) => self.current_line().truncate(column),
            ('K', 1) => {
                for cell in self.current_line().iter_mut().take(column + 1) {
                    *cell = ' ';
                }
            }
            ('K', 2) => self.current_line().clear(),
            ('s', _) => self.saved_cursor = Some(self.cursor),
            ('u', _) => self.cursor = self.saved_cursor.unwrap_or(self.cursor),
            _ => {}
        }
    }
}

/// Consumes and returns the leading characters that match.
fn take_prefix<'a>(chars: &mut Chars<'a>, is_match: fn(char) -> bool) -> &'a str {
    let text = chars.as_str();
    *chars = text.trim_start_matches(is_match).chars();
    &text[..text.len() - chars.as_str().len()]
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn redrawn_meter_leaves_its_last_state() {
        for (output, expected) in [
            ("\r 10%\r 20%\r", " 20%"),
            ("10% done\r20", "20% done"),
            ("downloading\r\x1b[Kfailed\r\n", "failed"),
            ("downloading\x1b[2K\x1b[1Gfailed", "failed"),
            ("step 19\x08\x0820", "step 20"),
            ("a 1\nb 1\n\x1b[2Aa 2\nb 2\n", "a 2\nb 2"),
            ("log\na 1\nb 1\n\x1b[2F\x1b[Jfailed", "log\nfailed"),
            ("step \x1b71\x1b82", "step 2"),
            ("old\nscreen\x1b[H\x1b[2Jnew", "new"),
        ] {
            assert_eq!(visible_text(output.as_bytes()), expected, "{output:?}");
        }
    }

    #[test]
    fn styles_links_and_titles_are_dropped() {
        for output in [
            "\x1b[?25l\x1b[1;38;5;9merror\x1b(B\x1b[m\x07",
            "\x1b]8;;file:///a\x1b\\error\x1b]8;;\x1b\\",
            "\x1b]0;title\x07error\x1b[3",
            "\x1b]0;unterminated\nerror",
        ] {
            assert_eq!(last_visible_lines(output.as_bytes(), 3, " / "), "error", "{output:?}");
        }
    }

    #[test]
    fn last_lines_skip_blank_ones_and_expand_tabs() {
        assert_eq!(last_visible_lines(b"a\nb\tc\n \n\xff\n\x1b[0m\n", 2, " / "), "b       c / \u{fffd}");
    }

    proptest! {
        #[test]
        fn any_output_gives_bounded_text_without_controls(
            output in r"(\x1b\[[0-9;]{0,6}[A-Ksu]|[\x00-\x1f]|[\x1b\n\]78x]|.){0,60}"
        ) {
            let text = visible_text(output.as_bytes());
            prop_assert!(text.len() <= output.len() * MAX_ADDRESSABLE_COLUMN);
            prop_assert!(text.chars().all(|c| c == '\n' || !c.is_control()));
        }
    }
}
