//! Finds the parts of a script that mean one thing to Bash and another to `sh`, and the scripts that hide errors.

use std::sync::LazyLock;

use regex::Regex;

use super::mask::{COMMAND_START, MaskedText, compile, mask};
use super::scanner::{ShellConstruct, ShellScanner};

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

/// Expansions that only Bash has. Inside `$(…)` or a pipe, dash's error does not fail the script.
static BASH_EXPANSION: LazyLock<Regex> = LazyLock::new(|| compile(r"\$\{(?:!\w|\w+(?:[\^,/\[]|:[\d $(]))[^}]*\}"));

/// Variables that only Bash sets.
static BASH_VARIABLE: LazyLock<Regex> =
    LazyLock::new(|| compile(r"\$[{( ]*(RANDOM|SECONDS|PIPESTATUS|BASHPID|HOSTNAME|OSTYPE|E?UID)\b"));

/// Returns a piece of Bash syntax in `script` that another `sh` misreads without failing. `is_set` selects the variables
/// that the script gets from its job.
pub fn find_bash_syntax(script: &[u8], is_set: &dyn Fn(&str) -> bool) -> Option<String> {
    if let Some(captures) = BASH_SYNTAX.captures(&mask(script, MaskedText::Unquoted)) {
        let group = captures.iter().skip(1).flatten().next()?;
        return Some(String::from_utf8_lossy(&script[group.range()]).into_owned());
    }
    let expanded_text = mask(script, MaskedText::Expanded);
    if let Some(expansion) = BASH_EXPANSION.find(&expanded_text) {
        return Some(String::from_utf8_lossy(&script[expansion.range()]).into_owned());
    }
    let mut names = BASH_VARIABLE.captures_iter(&expanded_text).map(|captures| captures[1].to_owned());
    names.find(|name| !is_set(name) && !expanded_text.contains(&format!("{name}="))).map(|name| format!("${name}"))
}

/// Returns a backslash escape that dash's `echo` would replace in `script`, and Bash's would not.
pub fn find_echo_escape(script: &[u8]) -> Option<String> {
    static ECHO: LazyLock<Regex> =
        LazyLock::new(|| compile(&format!(r"(?:{COMMAND_START}|\)\s*)echo[ \t]+(-n?[eE]n?\s)?")));
    let text = mask(script, MaskedText::Unquoted);
    let commands = ECHO.captures_iter(&text).filter(|captures| captures.get(1).is_none());
    commands.map(|captures| literal_arguments(&script[captures.get_match().end()..])).find_map(|arguments| {
        let escape = arguments.windows(2).find(|pair| pair[0] == b'\\' && b"abcefnrtv01234567\\".contains(&pair[1]))?;
        Some(String::from_utf8_lossy(escape).into_owned())
    })
}

/// Returns the text that a command gets from the `arguments` at the start of a script, without any expansions.
fn literal_arguments(arguments: &[u8]) -> Vec<u8> {
    let mut scanner = ShellScanner::new(arguments);
    let mut text = Vec::new();
    while scanner.offset < arguments.len() {
        let (start, construct, depth) = (scanner.offset, scanner.current_construct(), scanner.depth());
        scanner.step(arguments.len());
        match (construct, &arguments[start..scanner.offset]) {
            (ShellConstruct::TopLevel, b"&") if arguments[..start].ends_with(b">") => {}
            (ShellConstruct::TopLevel | ShellConstruct::Comment, [b'\n' | b';' | b'&' | b'|' | b')']) => break,
            _ if depth > 1 => {}
            (ShellConstruct::TopLevel, [b'\\', byte])
            | (ShellConstruct::DoubleQuotes, [b'\\', byte @ (b'\\' | b'"' | b'$' | b'`' | b'\n')]) => {
                text.push(*byte);
            }
            (ShellConstruct::TopLevel, [byte]) => text.push(*byte),
            (ShellConstruct::SingleQuotes | ShellConstruct::DoubleQuotes, token) => text.extend(token),
            _ => {}
        }
    }
    text
}

/// Returns the plain words with which the commands of a script start.
pub fn command_names(script: &[u8]) -> Vec<String> {
    static COMMAND: LazyLock<Regex> =
        LazyLock::new(|| compile(r"(?:^|[\n;&|({!`])\s*(?:(?:if|then|elif|else|while|until|do|time)\s+)*([\w.:-]+)"));
    COMMAND.captures_iter(&String::from_utf8_lossy(script)).map(|captures| captures[1].to_owned()).collect()
}

/// Returns `true` if the script has several commands, and continues after one has failed. `options` are the shell's.
pub fn continues_after_errors(script: &[u8], options: &[String]) -> bool {
    static EXIT_ON_ERROR: LazyLock<Regex> = LazyLock::new(|| compile(r"\bset\b[^\n;]*\s(?:-[a-zA-Z]*e|errexit)"));
    static SEQUENCE: LazyLock<Regex> = LazyLock::new(|| compile(r"[^\s&|]\s*[;\n]\s*\S"));
    let text = mask(script, MaskedText::Unquoted);
    SEQUENCE.is_match(&text) && !EXIT_ON_ERROR.is_match(&format!("set {}\n{text}", options.join(" ")))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// Scripts, each with the syntax to report.
    const SCRIPTS: [(&str, Option<&str>); 29] = [
        ("v=a; echo \"$(echo ${v^^})\"", Some("${v^^}")),
        ("v=ab; echo ${v:1} | cat", Some("${v:1}")),
        ("v=a/b; echo ${v%/*} ${v:-1} ${v:+,} '${v/a/b}'", None),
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
            assert_eq!(find_bash_syntax(script.as_bytes(), &|_| false).as_deref(), expected, "{script}");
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

    #[test]
    fn echo_escape_is_reported_only_if_dash_and_bash_print_different_text() {
        let has_shells = titan_prerequisites::require_programs(&["dash", "bash"]);
        for (script, expected) in [
            (r#"echo "a\tb""#, Some(r"\t")),
            (r"true; echo -n 'a\nb' | cat", Some(r"\n")),
            (r"echo a\\nb", Some(r"\n")),
            (r#"v=$(echo "a\\n"); printf %s "$v""#, Some(r"\n")),
            (r"case a in a) echo 'a\0101';; esac", Some(r"\0")),
            (r#"echo "\"a\" \$b" a\nb '\.'"#, None),
            (r#"echo "$(printf 'a\tb')" $(printf "a\n") | tr '\n' ' '"#, None),
            (r"echo a # \n", None),
            (r"printf 'echo a\n'", None),
        ] {
            assert_eq!(find_echo_escape(script.as_bytes()).as_deref(), expected, "{script}");
            if has_shells {
                let [dash, bash] =
                    ["dash", "bash"].map(|shell| Command::new(shell).args(["-c", script]).output().unwrap());
                assert_eq!(dash.stdout != bash.stdout, expected.is_some(), "{script}");
            }
        }
        assert_eq!(find_echo_escape(br"echo -e 'a\n'; echo -ne 'a\n'; echo $'a\n'"), None);
    }
}
