//! Targets for fuzzing: words with replacement strings, and lines of `sh`.

use titan_fuzz::{Chance, run};

use super::ShellLine;
use super::language::Language;

/// Replacement strings.
const HOLES: [&str; 13] =
    ["{}", "{.}", "{/}", "{//}", "{/.}", "{#}", "{%}", "{1}", "{2.}", "{-1/}", "{0}", "{w}", "{h//}"];
/// Signs that have a meaning beside them, or to `sh`.
const SIGNS: [&str; 19] =
    ["{", "}", "_", "'", "\"", "\\", "$(", ")", "${", "`", "#", "\n", " ", "a", "$((", "<<EOF\n", ";;", "$'", "ä"];
const LONG: [&str; 2] = ["{99999999999999999999}", "case x in x)"];

fn values(chance: &mut Chance) -> Vec<Vec<u8>> {
    (0..chance.below(4)).map(|_| chance.text(&["a", "/", ".", "'", " ", "\u{e4}", "{}"], 8).into_bytes()).collect()
}

#[test]
fn words_with_replacement_strings() {
    let pieces = [&HOLES[..], &SIGNS, &LONG].concat();
    let make = |chance: &mut Chance| {
        let bytes = chance.bytes(30);
        let text = chance.text(&pieces, 30).into_bytes();
        (if chance.once_in(4) { bytes } else { text }, values(chance), chance.once_in(2))
    };
    let bound =
        |(word, values, _): &(Vec<u8>, Vec<Vec<u8>>, bool)| (64 + values.concat().len()) * (64 + word.len()) * 8;
    run("words with replacement strings", make, bound, |(word, values, has_names)| {
        let names = [b"w".to_vec(), b"h".to_vec()];
        let names = if has_names { &names[..] } else { &[] };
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
}
