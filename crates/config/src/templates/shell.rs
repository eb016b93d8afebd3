//! Quotes values for insertion into a shell script, so that the task receives their exact bytes.
//!
//! A value is wrapped in its own single quotes, which is safe as long as the surrounding syntax ([`QuoteContext`]) is
//! known. The quotes are omitted only if the value has no special characters and cannot combine with the adjacent text.

pub mod appends;
mod interpreter;
pub mod lint;
mod mask;
mod messages;
pub mod operators;
mod scanner;
pub mod variables;
pub mod words;

use serde::{Deserialize, Serialize};
use titan_proto::shell::{escape_single_quotes, is_safe_unquoted, quote_bytes};

pub use interpreter::Interpreter;
pub use messages::{quote_for_message, quote_path_for_message};
pub use scanner::quote_contexts;

/// The syntactic context of a placeholder in a shell script, which determines how its value is quoted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum QuoteContext {
    /// A standalone, unquoted word.
    Word,
    /// Part of an unquoted word, directly after punctuation that cannot combine with the value, such as `.` or `/`.
    #[serde(rename = "after_mark")]
    AfterPunctuation,
    /// Any other part of an unquoted word.
    #[serde(rename = "plain")]
    Unquoted,
    DoubleQuoted,
    SingleQuoted,
    /// The value is the whole script, and is not quoted.
    Script,
}

/// The error for a placeholder whose value cannot be quoted safely.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuoteError {
    /// Byte offset of the placeholder in the script.
    pub offset: usize,
    pub reason: &'static str,
}

/// Quotes values for `context`. They become separate words in [`QuoteContext::Word`], and are otherwise joined by
/// spaces.
pub fn quote(values: &[Vec<u8>], context: QuoteContext) -> Vec<u8> {
    let escaped_text = || escape_single_quotes(&values.join(&b' '));
    match context {
        QuoteContext::Word => values.iter().map(|value| quote_word(value)).collect::<Vec<_>>().join(&b' '),
        QuoteContext::AfterPunctuation => quote_word(&values.join(&b' ')),
        QuoteContext::Unquoted => [b"'", &escaped_text()[..], b"'"].concat(),
        // Close the script's double quotes before the value and reopen them after it, so that the value cannot combine
        // with the adjacent text.
        QuoteContext::DoubleQuoted => [b"\"'", &escaped_text()[..], b"'\""].concat(),
        QuoteContext::SingleQuoted => escaped_text(),
        QuoteContext::Script => values.join(&b' '),
    }
}

/// Quotes and joins arguments into a command line that can be pasted into a shell.
pub fn join_quoted(args: &[Vec<u8>]) -> Vec<u8> {
    args.iter().map(|arg| quote_word(arg)).collect::<Vec<_>>().join(&b' ')
}

/// Quotes a word if necessary. To keep the result on one line, a word with newlines becomes a `$(printf %b …)` command
/// substitution.
///
/// A word that ends in a newline is single-quoted instead, because command substitution strips trailing newlines.
fn quote_word(word: &[u8]) -> Vec<u8> {
    match word {
        _ if is_safe_unquoted(word) => word.to_vec(),
        [.., b'\n'] => quote_bytes(word),
        _ if word.contains(&b'\n') => {
            let escaped = word.iter().flat_map(|byte| match byte {
                b'\n' => b"\\n".to_vec(),
                b'\\' => b"\\\\".to_vec(),
                other => vec![*other],
            });
            let escaped: Vec<u8> = escaped.collect();
            [b"\"$(printf %b ", &quote_bytes(&escaped)[..], b")\""].concat()
        }
        _ => quote_bytes(word),
    }
}

/// Formats a script for pasting into a shell. A one-line script is returned as is, and a longer one is wrapped in
/// `sh -c`.
pub fn format_script(script: &[u8]) -> Vec<u8> {
    let script = script.trim_ascii_end();
    if script.contains(&b'\n') {
        join_quoted(&[b"sh".to_vec(), b"-c".to_vec(), script.to_vec()])
    } else {
        script.to_vec()
    }
}

#[cfg(test)]
mod tests;
