//! Finds the parts of a script that hide an error. These are heuristics, so use them only for messages.

use std::sync::LazyLock;

use regex::Regex;

use super::scanner::{ShellConstruct, ShellScanner, WORD_DELIMITERS};

/// Matches the text before the name of a command.
const COMMAND_START: &str = r"(?:^|[\n;&|({!]|\b(?:if|then|elif|else|while|until|do)\s)\s*";

/// Unquoted Bash syntax after which dash continues, with another meaning or with a command that is not found. Syntax
/// errors are left out, because they fail the task. The group that matches is the text to show.
static BASH_SYNTAX: LazyLock<Regex> = LazyLock::new(|| {
    compile(&format!(
        r#"(?x)
        (&>>? | \[\^ | \$['"\[])
        | [^$] (\{{ [^\s{{}}]* (?:,|\.\.) [^\s{{}}]* \}})
        | {COMMAND_START} (?:
            (\[\[ | source | pushd | popd | shopt | declare | typeset | let | mapfile | readarray) \s
            | (echo \s+ -n?en? | printf \s+ -v | wait \s+ -n | read \s+ (?:-r\s+)? -r?[adnstu]) \b
            | (\(\( | \w+\+=)
            | (?:\[|test) \s [^\]\n;]* \s (==) \s
        )"#
    ))
});

/// Variables that only Bash sets.
static BASH_VARIABLE: LazyLock<Regex> =
    LazyLock::new(|| compile(r"\$[{( ]*(RANDOM|SECONDS|PIPESTATUS|BASHPID|HOSTNAME|OSTYPE|E?UID)\b"));

fn compile(pattern: &str) -> Regex {
    Regex::new(pattern).expect("the pattern is valid")
}

/// Returns a piece of Bash syntax in `script` that another `sh` misreads without failing.
pub fn find_bash_syntax(script: &[u8]) -> Option<String> {
    if let Some(captures) = BASH_SYNTAX.captures(&mask(script, is_unquoted)) {
        let group = captures.iter().skip(1).flatten().next()?;
        return Some(String::from_utf8_lossy(&script[group.range()]).into_owned());
    }
    let expanded_text = mask(script, |construct| construct != ShellConstruct::SingleQuotes);
    let mut names = BASH_VARIABLE.captures_iter(&expanded_text).map(|captures| captures[1].to_owned());
    names.find(|name| !expanded_text.contains(&format!("{name}="))).map(|name| format!("${name}"))
}

/// Returns `true` if the script has several commands, and continues after one has failed. `options` are the shell's.
pub fn continues_after_errors(script: &[u8], options: &[String]) -> bool {
    static EXIT_ON_ERROR: LazyLock<Regex> = LazyLock::new(|| compile(r"\bset\b[^\n;]*\s(?:-[a-zA-Z]*e|errexit)"));
    static SEQUENCE: LazyLock<Regex> = LazyLock::new(|| compile(r"[^\s&|]\s*[;\n]\s*\S"));
    let text = mask(script, is_unquoted);
    SEQUENCE.is_match(&text) && !EXIT_ON_ERROR.is_match(&format!("set {}\n{text}", options.join(" ")))
}

fn is_unquoted(construct: ShellConstruct) -> bool {
    matches!(construct, ShellConstruct::TopLevel | ShellConstruct::CommandSubstitution(_))
}

/// Returns ASCII text of the script's length, in which only the constructs that `is_visible` selects are left.
///
/// Comments, here-documents and line continuations become spaces. Other hidden bytes become `_`, to remain a word.
fn mask(script: &[u8], is_visible: fn(ShellConstruct) -> bool) -> String {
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
            _ if token[0] == b'\\' || !token[0].is_ascii() || !is_visible(construct) => (&[][..], '_'),
            [b'$', b'\'', ..] => (&token[..2], '_'),
            _ => (token, '_'),
        };
        text.extend(visible_bytes.iter().copied().map(char::from));
        if ends_line && let Some(start) = scanner.heredoc_delimiter_start.take() {
            scanner.offset += heredoc_len(&script[start..], &script[scanner.offset..]);
            filler = ' ';
        }
        text.extend(std::iter::repeat_n(filler, scanner.offset - text.len()));
    }
    text
}

/// Returns the length of the here-document at the start of `body`. `operand` is the text after its `<<`.
fn heredoc_len(operand: &[u8], body: &[u8]) -> usize {
    let word = operand.trim_ascii_start().iter().copied().take_while(|byte| !WORD_DELIMITERS.contains(byte));
    let delimiter: Vec<u8> = word.filter(|byte| !b"'\"\\".contains(byte)).collect();
    let mut length = 0;
    for line in body.split_inclusive(|byte| *byte == b'\n') {
        length += line.len();
        if line.trim_ascii() == delimiter {
            break;
        }
    }
    length
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use proptest::prelude::*;

    use super::*;

    /// Scripts, each with the syntax to report.
    const SCRIPTS: [(&str, Option<&str>); 26] = [
        ("case b in [^a]) echo a;; esac", Some("[^")),
        ("echo a &> /dev/null; wait", Some("&>")),
        ("for n in {1..3}; do echo $n; done", Some("{1..3}")),
        ("echo é.{a,'b'}", Some("{a,'b'}")),
        ("if [[ -d . ]]; then echo a; fi", Some("[[")),
        ("if [ \"a\" == a ]; then echo a; fi", Some("==")),
        ("n=1; ((n++)); echo $n", Some("((")),
        ("a=x\na+=y\necho $a", Some("a+=")),
        ("echo $'a'", Some("$'")),
        ("echo $[1+1]", Some("$[")),
        ("echo \"$(echo -e a)\"", Some("echo -e")),
        ("pushd /; pwd", Some("pushd")),
        ("source /dev/null && echo a; true", Some("source")),
        ("echo a | while read -r -d a x; do echo b; done", Some("read -r -d")),
        ("echo \"seed $RANDOM\"", Some("$RANDOM")),
        ("cat <<EOF\nit's\nEOF\necho {a,b}", Some("{a,b}")),
        ("echo 'a &> b' \"{1..3}\" '$RANDOM' \\$UID", None),
        ("echo a # &> b, it's $RANDOM", None),
        ("cat <<'EOF'\nsource {a,b}\nEOF", None),
        ("echo source let \\\n declare a", None),
        ("echo $(((1 + 2) * 3)) ${a:-x,y} \\{a,b}", None),
        ("echo a >&2; { echo a,b; } 2>&1", None),
        ("echo a | grep \"a$\" | grep 'a$'", None),
        ("[ a = a ] && echo a == a", None),
        ("HOSTNAME=a; echo $HOSTNAME $RANDOM_SEED", None),
        ("", None),
    ];

    #[test]
    fn syntax_is_reported_only_if_dash_silently_differs_from_bash() {
        let has_shells = titan_prerequisites::require_programs(&["dash", "bash"]);
        for (script, expected) in SCRIPTS {
            assert_eq!(find_bash_syntax(script.as_bytes()).as_deref(), expected, "{script}");
            if has_shells {
                let [dash, bash] =
                    ["dash", "bash"].map(|shell| Command::new(shell).args(["-c", script]).output().unwrap());
                assert!(dash.status.success(), "{script}");
                assert_eq!(dash.stdout != bash.stdout, expected.is_some(), "{script}");
            }
        }
    }

    #[test]
    fn only_sequences_without_errexit_continue_after_errors() {
        for script in ["a; b", "a # set -e\nb", "set -u\na -e\nb"] {
            assert!(continues_after_errors(script.as_bytes(), &["-o".into(), "pipefail".into()]), "{script}");
            assert!(!continues_after_errors(script.as_bytes(), &["-ue".into()]), "{script}");
        }
        for script in ["# a\nb;\n", "a &&\n b |\n c \\\n d", "a 'b;\nc'", "a <<E\nb\nE\n", "set -o errexit; a; b"] {
            assert!(!continues_after_errors(script.as_bytes(), &[]), "{script}");
        }
    }

    proptest! {
        #[test]
        fn mask_keeps_offsets_of_any_script(script in "[é$'\"`(){}<#\\\\ a\n]{0,30}") {
            prop_assert_eq!(mask(script.as_bytes(), is_unquoted).len(), script.len());
        }
    }
}
