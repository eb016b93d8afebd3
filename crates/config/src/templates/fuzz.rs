//! Fuzz target for parsing and expanding argument templates and shell templates.

use titan_fuzz::{check, draw, with_memory_limit};

use super::ShellTemplate;
use super::parser::{Dialect, Syntax};
use super::value_scope::ValueScope;

const PLACEHOLDERS: [&str; 15] = [
    "{w:04}", "{1:.2f}", "{}", "{.}", "{/}", "{//}", "{/.}", "{#}", "{%}", "{1}", "{2.}", "{-1/}", "{0}", "{w}",
    "{h//}",
];
/// Tokens that are significant to the template parser or to the shell.
const SPECIAL_TOKENS: [&str; 19] =
    ["{", "}", "_", "'", "\"", "\\", "$(", ")", "${", "`", "#", "\n", " ", "a", "$((", "<<EOF\n", ";;", "$'", "ä"];
/// A position that overflows an integer, and a `case` pattern with its unmatched parenthesis.
const EDGE_CASE_TOKENS: [&str; 2] = ["{99999999999999999999}", "case x in x)"];
const TASK_NUMBER: u64 = 7;

fn random_values() -> Vec<Vec<u8>> {
    (0..draw::below(4)).map(|_| draw::text(&["a", "/", ".", "'", " ", "\u{e4}", "{}"], 8).into_bytes()).collect()
}

#[test]
fn parse_and_expand_templates() {
    let tokens = [&PLACEHOLDERS[..], &SPECIAL_TOKENS, &EDGE_CASE_TOKENS].concat();
    let column_names = [b"w".to_vec(), b"h".to_vec()];
    check!(|| {
        let input = if draw::one_in(4) { draw::bytes(30) } else { draw::text(&tokens, 30).into_bytes() };
        let values = random_values();
        let column_names = if draw::one_in(2) { &column_names[..] } else { &[] };
        with_memory_limit((64 + values.concat().len()) * (64 + input.len()) * 8, || {
            for default_placeholder in [&b"{}"[..], b"_", b""] {
                let dialect = if draw::one_in(2) { Dialect::CommandLine } else { Dialect::BatchFile };
                let syntax = Syntax { dialect, default_placeholder, ..ValueScope::STANDARD.syntax };
                let parser =
                    ValueScope { syntax, column_names, value_count: Some(values.len()), ..ValueScope::STANDARD };
                let Ok(template) = parser.parse(&input) else { continue };
                for arg in template.expand_args(&values, TASK_NUMBER) {
                    arg.preview();
                }
                if let Ok(script) = ShellTemplate::new(template) {
                    script.expand(&values, TASK_NUMBER);
                }
            }
        });
    });
}
