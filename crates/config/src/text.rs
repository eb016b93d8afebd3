//! Text from people and files, made fit to be printed: nothing in it can move the cursor or turn the reading direction.

use std::fmt::Write as _;

/// Longest part of a name or a value that a message repeats, in characters.
const SHOWN_CHARS: usize = 60;
/// Maximum number of paths that one message names.
const MAX_LISTED_PATHS: usize = 6;

/// Puts a text on one line and escapes everything that a terminal would act on.
pub fn printable(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        push_printable(&mut out, c);
    }
    out
}

/// Formats a count with its noun: `1 task`, `2 tasks`.
pub fn counted(count: u64, thing: &str) -> String {
    format!("{count} {thing}{}", if count == 1 { "" } else { "s" })
}

/// Names the first few paths, the outermost first.
pub fn path_list<'p>(paths: impl IntoIterator<Item = &'p Vec<u8>>) -> String {
    let mut paths: Vec<&Vec<u8>> = paths.into_iter().collect();
    titan_collections::sort_by_key(&mut paths, |path| {
        path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()).count()
    });
    let names: Vec<String> =
        paths.iter().take(MAX_LISTED_PATHS).map(|path| printable(&String::from_utf8_lossy(path))).collect();
    match paths.len() - names.len() {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

/// Returns the first characters of a text, with an ellipsis if there are more.
pub fn cut(text: &str, chars: usize) -> String {
    match text.char_indices().nth(chars) {
        Some((end, _)) => text[..end].to_owned() + "…",
        None => text.to_owned(),
    }
}

/// Like [`printable`], but cut to a length that fits a message.
pub fn shorten(text: &str) -> String {
    printable(&cut(text, SHOWN_CHARS))
}

/// Appends a character, escaped if a terminal would act on it.
pub fn push_printable(out: &mut String, c: char) {
    if c.is_control() {
        let _ = write!(out, "{}", c.escape_default());
    } else if is_invisible(c) {
        let _ = write!(out, "{}", c.escape_unicode());
    } else {
        out.push(c);
    }
}

/// True if a character prints as a gap or as nothing, and isn't a plain blank. Such characters come along with text from web pages.
pub fn is_odd_blank(c: char) -> bool {
    !c.is_ascii() && (c.is_whitespace() || matches!(c, '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}'))
}

/// Counts the columns that a printable text takes on a terminal, as far as blocks of characters tell.
pub fn columns(text: &str) -> usize {
    text.chars().map(char_columns).sum()
}

/// True for marks of direction, joiners, line separators and the like: they change a line without being seen.
fn is_invisible(c: char) -> bool {
    matches!(c, '\u{ad}' | '\u{61c}' | '\u{180e}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}'
        | '\u{2060}'..='\u{206f}' | '\u{feff}' | '\u{fff9}'..='\u{fffb}' | '\u{e0000}'..='\u{e0fff}')
}

fn char_columns(c: char) -> usize {
    match c {
        '\u{300}'..='\u{36f}' | '\u{fe00}'..='\u{fe0f}' => 0,
        '\u{1100}'..='\u{115f}'
        | '\u{2e80}'..='\u{a4cf}'
        | '\u{ac00}'..='\u{d7a3}'
        | '\u{f900}'..='\u{faff}'
        | '\u{fe30}'..='\u{fe6f}'
        | '\u{ff00}'..='\u{ff60}'
        | '\u{ffe0}'..='\u{ffe6}'
        | '\u{1f300}'..='\u{1faff}'
        | '\u{20000}'..='\u{3fffd}' => 2,
        _ => 1,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_reaches_the_terminal_that_it_would_act_on() {
        assert_eq!(printable("a\x1b[2Jb\nc\td\u{202e}e"), r"a\u{1b}[2Jb\nc\td\u{202e}e");
        assert_eq!(printable("größe 大"), "größe 大");
    }

    #[test]
    fn a_long_name_is_cut() {
        assert_eq!(shorten(&"ä".repeat(100)), "ä".repeat(60) + "…");
        assert_eq!(shorten("render1"), "render1");
    }

    #[test]
    fn wide_characters_take_two_columns() {
        assert_eq!(columns("a大é"), 4);
        assert_eq!(columns("e\u{301}"), 1);
    }
}
