//! Formats untrusted text for the terminal. Escaped text cannot move the cursor or change the text direction.

use std::fmt::Write as _;

use unicode_width::UnicodeWidthStr;

/// Maximum number of characters of a name or value that a message quotes.
const MAX_QUOTED_CHARS: usize = 60;
/// Maximum number of paths that a message lists.
const MAX_LISTED_PATHS: usize = 6;

/// Escapes control characters, including newlines, and invisible formatting characters.
pub fn printable(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    push_printable_str(&mut out, text);
    out
}

/// Like [`printable`], but keeps newlines.
pub fn printable_lines(text: &str) -> String {
    text.split('\n').map(printable).collect::<Vec<_>>().join("\n")
}

/// Appends the text of [`printable`] to `out`.
pub fn push_printable_str(out: &mut String, text: &str) {
    if text.bytes().all(|byte| matches!(byte, b' '..=b'~')) {
        out.push_str(text);
    } else {
        for c in text.chars() {
            push_printable(out, c);
        }
    }
}

/// Formats a count with its noun: `1 task`, `2 tasks`.
pub fn pluralize(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Formats the first few paths as a comma-separated list, shallowest first, followed by the number of omitted paths.
pub fn format_path_list<'p>(paths: impl IntoIterator<Item = &'p Vec<u8>>) -> String {
    let mut paths: Vec<&Vec<u8>> = paths.into_iter().collect();
    paths.sort_by_cached_key(|path| path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()).count());
    let listed_paths: Vec<String> =
        paths.iter().take(MAX_LISTED_PATHS).map(|path| printable(&String::from_utf8_lossy(path))).collect();
    match paths.len() - listed_paths.len() {
        0 => listed_paths.join(", "),
        omitted_count => format!("{} and {omitted_count} more", listed_paths.join(", ")),
    }
}

/// Truncates `text` to `max_chars` characters, and appends an ellipsis if anything was removed.
pub fn truncate_chars(text: &str, max_chars: usize) -> String {
    match text.char_indices().nth(max_chars) {
        Some((end, _)) => text[..end].to_owned() + "…",
        None => text.to_owned(),
    }
}

/// Escapes `text` like [`printable`], and truncates it so that it can be quoted in a message.
pub fn shorten(text: &str) -> String {
    printable(&truncate_chars(text, MAX_QUOTED_CHARS))
}

/// Appends `c` to `out`, escaping it if it is a control character or invisible.
pub fn push_printable(out: &mut String, c: char) {
    if c.is_control() {
        let _ = write!(out, "{}", c.escape_default());
    } else if is_invisible(c) {
        let _ = write!(out, "{}", c.escape_unicode());
    } else {
        out.push(c);
    }
}

/// Returns `true` for non-ASCII whitespace and zero-width characters, which are common in text copied from web pages.
pub fn is_confusable_space(c: char) -> bool {
    !c.is_ascii() && (c.is_whitespace() || matches!(c, '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}'))
}

/// Returns the width of printable text in terminal columns.
#[inline]
pub fn display_width(text: &str) -> usize {
    if text.is_ascii() { text.len() } else { text.width() }
}

/// Shortens printable text to `max_width` terminal columns, including the ellipsis that marks the cut.
pub fn truncate_to_width(text: &str, max_width: usize) -> String {
    if display_width(text) <= max_width {
        return text.to_owned();
    }
    // A character can change the width of the one before it, so measure whole prefixes.
    let prefixes = text.char_indices().map(|(end, _)| &text[..end]);
    prefixes.take_while(|prefix| display_width(prefix) < max_width).last().unwrap_or_default().to_owned() + "…"
}

/// Appends spaces to printable text until it takes `width` terminal columns.
pub fn pad_to_width(text: &str, width: usize) -> String {
    text.to_owned() + &" ".repeat(width.saturating_sub(display_width(text)))
}

/// Returns `true` for invisible characters that affect layout, such as bidi marks, joiners and line separators.
fn is_invisible(c: char) -> bool {
    matches!(c, '\u{ad}' | '\u{61c}' | '\u{180e}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}'
        | '\u{2060}'..='\u{206f}' | '\u{feff}' | '\u{fff9}'..='\u{fffb}' | '\u{e0000}'..='\u{e0fff}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_and_bidi_characters_are_escaped() {
        assert_eq!(printable("a\x1b[2Jb\nc\td\u{202e}e"), r"a\u{1b}[2Jb\nc\td\u{202e}e");
        assert_eq!(printable("größe 大"), "größe 大");
    }

    #[test]
    fn long_text_is_truncated() {
        assert_eq!(shorten(&"ä".repeat(100)), "ä".repeat(60) + "…");
        assert_eq!(shorten("render1"), "render1");
    }

    #[test]
    fn wide_characters_take_two_columns() {
        assert_eq!(display_width("a大é"), 4);
        assert_eq!(pad_to_width("大", 3), "大 ");
        assert_eq!(["e\u{301}", "✅", "❤\u{fe0f}", "ที่"].map(display_width), [1, 2, 2, 1]);
        assert_eq!([5, 4, 3].map(|max_width| truncate_to_width("a大大", max_width)), ["a大大", "a大…", "a…"]);
    }
}
