//! Hides the parts of a script that are data, so that regular expressions can search its syntax.

use regex::Regex;

use super::scanner::{Heredoc, ShellConstruct, ShellScanner};

/// Matches the text before the name of a command.
pub(super) const COMMAND_START: &str = r"(?:^|[\n;&|({!]|\b(?:if|then|elif|else|while|until|do)\s)\s*";

/// The parts of a script that stay visible.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum MaskedText {
    Unquoted,
    /// The text in which the shell expands variables.
    Expanded,
}

/// Compiles a pattern with ASCII classes. Those of Unicode take milliseconds to compile, at every start of Titan.
pub(super) fn compile(pattern: &str) -> Regex {
    let ascii_classes = [(r"\w", "[[:word:]]"), (r"\d", "[0-9]"), (r"\s", "[[:space:]]"), (r"\b", r"(?-u:\b)")];
    let pattern =
        ascii_classes.iter().fold(pattern.to_owned(), |pattern, (class, ascii)| pattern.replace(class, ascii));
    Regex::new(&pattern).expect("the pattern is valid")
}

fn is_unquoted(construct: ShellConstruct) -> bool {
    matches!(construct, ShellConstruct::TopLevel | ShellConstruct::CommandSubstitution(_))
}

/// Returns ASCII text of the script's length, in which only the `visible` parts are left.
///
/// Comments, here-documents and line continuations become spaces. Other hidden bytes become `%`, to remain a word.
pub(super) fn mask(script: &[u8], visible: MaskedText) -> String {
    let is_visible = |construct| match visible {
        MaskedText::Unquoted => is_unquoted(construct),
        MaskedText::Expanded => construct != ShellConstruct::SingleQuotes,
    };
    let mut scanner = ShellScanner::new(script);
    let mut text = String::with_capacity(script.len());
    while scanner.offset < script.len() {
        let construct = scanner.current_construct();
        scanner.step(script.len());
        let token = &script[text.len()..scanner.offset];
        let ends_line = token == b"\n" && is_unquoted(scanner.current_construct());
        let (visible_bytes, mut filler) = match token {
            _ if ends_line || token == b"$(" => (token, ' '),
            _ if token == b"\\\n" || scanner.current_construct() == ShellConstruct::Comment => (&[][..], ' '),
            _ if token[0] == b'\\' || !token[0].is_ascii() || !is_visible(construct) => (&[][..], '%'),
            [b'$', b'\'', ..] => (&token[..2], '%'),
            _ => (token, '%'),
        };
        text.extend(visible_bytes.iter().copied().map(char::from));
        if ends_line && let Some(start) = scanner.heredoc_delimiter_start.take() {
            let heredoc = Heredoc::find(script, start, scanner.offset);
            if heredoc.is_expanded && visible == MaskedText::Expanded {
                text += &String::from_iter(heredoc.text.iter().map(to_ascii)).replace("\\$", "%%");
            }
            scanner.offset += heredoc.text.len();
            filler = ' ';
        }
        text.extend(std::iter::repeat_n(filler, scanner.offset - text.len()));
    }
    text
}

fn to_ascii(byte: &u8) -> char {
    if byte.is_ascii() { char::from(*byte) } else { '%' }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn mask_keeps_offsets_of_any_script(script in "[é$'\"`(){}<#\\\\ a\n]{0,30}") {
            for visible in [MaskedText::Unquoted, MaskedText::Expanded] {
                prop_assert_eq!(mask(script.as_bytes(), visible).len(), script.len());
            }
        }
    }
}
