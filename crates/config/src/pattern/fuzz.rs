//! Targets for fuzzing: words with replacement strings, and lines of `sh`.

use titan_fuzz::{check, draw, with_memory_limit};

use super::ShellLine;
use super::language::Language;

/// Replacement strings.
const HOLES: [&str; 13] =
    ["{}", "{.}", "{/}", "{//}", "{/.}", "{#}", "{%}", "{1}", "{2.}", "{-1/}", "{0}", "{w}", "{h//}"];
/// Signs that have a meaning beside them, or to `sh`.
const SIGNS: [&str; 19] =
    ["{", "}", "_", "'", "\"", "\\", "$(", ")", "${", "`", "#", "\n", " ", "a", "$((", "<<EOF\n", ";;", "$'", "ä"];
const LONG: [&str; 2] = ["{99999999999999999999}", "case x in x)"];

fn values() -> Vec<Vec<u8>> {
    (0..draw::below(4)).map(|_| draw::text(&["a", "/", ".", "'", " ", "\u{e4}", "{}"], 8).into_bytes()).collect()
}

#[test]
fn words_with_replacement_strings() {
    let pieces = [&HOLES[..], &SIGNS, &LONG].concat();
    let names = [b"w".to_vec(), b"h".to_vec()];
    check!(|| {
        let word = if draw::one_in(4) { draw::bytes(30) } else { draw::text(&pieces, 30).into_bytes() };
        let values = values();
        let names = if draw::one_in(2) { &names[..] } else { &[] };
        with_memory_limit((64 + values.concat().len()) * (64 + word.len()) * 8, || {
            for whole in [&b"{}"[..], b"_", b""] {
                let language =
                    Language { whole, names, values: Some(values.len()), headers: &[], renamed: &[], plus: None };
                let Ok(pattern) = language.parse(&word) else { continue };
                for word in pattern.words(&values, 7) {
                    word.shown();
                }
                if let Ok(line) = ShellLine::new(pattern) {
                    line.word(&values, 7);
                }
            }
        });
    });
}
