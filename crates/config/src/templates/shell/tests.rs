use std::ffi::OsStr;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::process::{Command, Stdio};

use proptest::prelude::*;
use titan_prerequisites::{quick_or_exhaustive, sample};

use super::*;

fn placeholder_ranges(script: &str) -> Vec<Range<usize>> {
    script.match_indices("{}").map(|(offset, _)| offset..offset + 2).collect()
}

/// Returns the quoting context of the first `{}` in `script`.
fn first_context(script: &str) -> Result<QuoteContext, &'static str> {
    quote_contexts(script.as_bytes(), &placeholder_ranges(script)[..1])
        .map(|contexts| contexts[0])
        .map_err(|error| error.reason)
}

/// Replaces every `{}` in `script` with the quoted `value`. Returns `None` if a placeholder is rejected.
fn expand(script: &str, value: &[u8]) -> Option<Vec<u8>> {
    let ranges = placeholder_ranges(script);
    let contexts = quote_contexts(script.as_bytes(), &ranges).ok()?;
    let mut expanded_script = Vec::new();
    let mut start = 0;
    for (range, context) in ranges.iter().zip(contexts) {
        expanded_script.extend_from_slice(&script.as_bytes()[start..range.start]);
        expanded_script.extend(quote(&[value.to_vec()], context));
        start = range.end;
    }
    expanded_script.extend_from_slice(&script.as_bytes()[start..]);
    Some(expanded_script)
}

#[test]
fn detects_quote_context() {
    use QuoteContext::{AfterPunctuation, DoubleQuoted, SingleQuoted, Unquoted, Word};
    for (script, expected) in [
        ("echo {}", Word),
        ("echo a{}b", Unquoted),
        ("echo x={}", Unquoted),
        ("echo >&{}", Unquoted),
        ("echo a.{}", AfterPunctuation),
        ("echo {}>x", Unquoted),
        ("echo \"a {} b\"", DoubleQuoted),
        ("echo 'a {} b'", SingleQuoted),
        ("echo \"it's {}\"", DoubleQuoted),
        ("echo '\"' {}", Word),
        ("echo \\' {}", Word),
        ("echo \"\\\"{}\"", DoubleQuoted),
        ("echo \"$(echo {})\"", Word),
        ("echo \"$(echo \"{}\")\"", DoubleQuoted),
        ("echo \"$(echo x) {}\"", DoubleQuoted),
        ("echo \"$( (echo x) ) {}\"", DoubleQuoted),
        ("echo ${x:-\"a\"} {}", Word),
        ("echo $((1 + (2))) {}", Word),
        ("echo \"$((1 + (2)))\" '{}'", SingleQuoted),
        ("echo a#b {}", Word),
        ("echo $(x)#'\n' {}", Word),
        ("# comment\necho {}", Word),
        ("echo `date` {}", Word),
        ("case x in x) echo {};; esac", Word),
        ("case x in x) echo \"$(echo d)\" '{}';; esac", SingleQuoted),
        ("p casey; p \"$(echo casey)\" '{}'", SingleQuoted),
        ("IFS=$'\\t' read a; echo {}", Word),
        ("cat <<< {}", Word),
        ("echo \"$$( {} )\"", DoubleQuoted),
        ("cat <<EOF\nit's \"$(date)\nEOF\necho {}", Word),
        ("cat <<-'A' # one\n\t$(\n\tA\ncat << \"B\"\nA\nB\necho \"{}\"", DoubleQuoted),
        ("cat <<EOF > {}.txt\nhello\nEOF", Unquoted),
        ("echo \\\\{}", Unquoted),
        ("echo a \\\n {}", Word),
        ("ls file[0-9]{}", Unquoted),
        ("[ -f {} ]", Word),
        ("for ((i = 0; i < ${#a[@]}; i++)); do echo {}; done", Word),
    ] {
        assert_eq!(first_context(script), Ok(expected), "{script}");
    }
}

#[test]
fn rejects_unquotable_placeholders() {
    for script in [
        "echo `echo {}`",
        "echo # {}",
        "echo \\\n# {}",
        "cat <<EOF\n{}\nEOF",
        "cat <<EOF\n EOF\n{}\nEOF",
        "cat <<EOF\nEOF{}\nEOF",
        "cat <<EOF\na \\\nEOF\n{}\nEOF",
        "cat <<EOF\n$(\nEOF\n{})\nEOF",
        "cat <<A <<B\nB\n{}\nA\nB",
        "cat <<'A B'\nA\n{}\nA B",
        "cat <<{}\nx\nEOF",
        "cat <<E{}\nx\nEOF",
        "echo ${x:-{}}",
        "echo $((1 + {}))",
        "echo ${}",
        "echo $x$ ; echo ${}",
        "echo \\{}",
        "echo \"\\{}\"",
        "echo $(case x in x) echo {};; esac)",
        "p \"$(case x in x) echo d;; esac)\" '{}'",
        "p \"${x:-it's} {}\"",
        "p $'it\\'s' {}",
        "p $'{}'",
        "p `echo '`'` {}",
        "p $((echo a) | cat) {}",
        "p \"$[1]\" {}",
        "((x = {}))",
        "((x << 1))\necho {}",
        "a[{}]=1",
        "p $\\\n(echo {})",
    ] {
        assert!(first_context(script).is_err(), "{script}");
    }
}

#[test]
fn only_standalone_placeholder_yields_separate_words() {
    let values = [b"a".to_vec(), b"b c".to_vec()];
    assert_eq!(quote(&values, QuoteContext::Word), b"a 'b c'");
    assert_eq!(quote(&values, QuoteContext::Unquoted), b"'a b c'");
    assert_eq!(quote(&values, QuoteContext::DoubleQuoted), b"\"'a b c'\"");
}

#[test]
fn join_quoted_quotes_only_unsafe_args() {
    let args = ["echo", "a b", "it's", "", "x=1", "if"].map(|arg| arg.as_bytes().to_vec());
    assert_eq!(String::from_utf8(join_quoted(&args)).unwrap(), r"echo 'a b' 'it'\''s' '' 'x=1' 'if'");
}

/// The shells to test with. A shell that is not installed is omitted, and reported as a skipped prerequisite.
static SHELLS: std::sync::LazyLock<Vec<&str>> = std::sync::LazyLock::new(|| {
    ["sh", "dash", "bash"].into_iter().filter(|shell| titan_prerequisites::require_programs(&[shell])).collect()
});

/// Runs `script` in a temporary directory. Returns its stdout, and whether an injected command created the file
/// `PWNED`.
fn run_in_shell(shell: &str, script: &[u8]) -> (Vec<u8>, bool) {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(shell);
    command.arg("-c").arg(OsStr::from_bytes(script)).stdin(Stdio::null()).current_dir(dir.path());
    // In the script `p $a{}`, an unquoted value `bc` would extend the variable name to `abc`. Define both variables.
    let output = command.env("a", "VARIABLE").env("abc", "VARIABLE").output().unwrap();
    let was_injected = dir.path().join("PWNED").exists();
    (output.stdout, was_injected)
}

/// Returns values that would be misinterpreted, most of them as a command, if they were quoted for the wrong context.
fn injection_payloads() -> Vec<Vec<u8>> {
    let payloads = [
        "; >PWNED; ",
        "$(>PWNED)",
        "`>PWNED`",
        "'; >PWNED; '",
        "\"; >PWNED; \"",
        "'$(>PWNED)'",
        "\"$(>PWNED)\"",
        ") ; >PWNED; (",
        ")\"; >PWNED; \"",
        "'\n>PWNED\n'",
        "\n>PWNED\n",
        "}; >PWNED; {",
        "a[$(>PWNED)]",
        "bc",
        "root",
        "x\\",
        "\\'; >PWNED; '",
        "EOF\n>PWNED\n",
        "",
        "a b",
        "*",
        "é\u{7f}\t",
    ];
    payloads.iter().map(|payload| payload.as_bytes().to_vec()).filter(|value| is_preserved_by_shell(value)).collect()
}

/// Returns `false` if the system's shell would corrupt `value` however it is quoted. macOS ships bash 3.2, which uses
/// 0x01 and 0x7f as internal escape bytes in command substitutions.
fn is_preserved_by_shell(value: &[u8]) -> bool {
    !cfg!(target_vendor = "apple") || !value.iter().any(|byte| matches!(byte, 0x01 | 0x7f))
}

fn trim_trailing_newlines(value: &[u8]) -> &[u8] {
    let newline_count = value.iter().rev().take_while(|byte| **byte == b'\n').count();
    &value[..value.len() - newline_count]
}

/// Scripts with tricky syntax. Most pass the value to the function `p`, which prints each argument between `<` and `>`.
const SCRIPTS: [&str; 41] = [
    "((n += 1))#'\np {}",
    "p {}",
    "p \"{}\"",
    "p '{}'",
    "case x in x) p \"$(echo d)\" '{}';; esac",
    "p casey; p \"$(echo d)\" '{}'",
    "p \"$(case x in x) echo d;; esac)\" '{}'",
    "p \"$(case x in (x) echo d;; esac)\" '{}'",
    "p \"$(printf %s $((1+(2))) '{}')\"",
    "p \"$(printf %s $((1+(2))))\" '{}'",
    "p \"${x:-it's} {}\"",
    "p ${x:-\"it's\"} {}",
    "p ${x:-'}'} {}",
    "p \\ #'\n{}'",
    "p $'it\\'s' {}",
    "p $'a\\tb' {}",
    "p $'{}'",
    "p $\"a\" {}",
    "p $a{}",
    "p \"$a{}\"",
    "p ~{}",
    "x=~{}; p \"$x\"",
    "cat <<{}\nx\nEOF",
    "cat <<EOF {}\nx\nEOF",
    "p {} <<EOF\nx\nEOF",
    "cat <<EOF\nit's \"$(echo a)\nEOF\np {}",
    "cat <<-'EOF'\n\t$(\n\tEOF\np \"{}\"",
    "p $(echo a # it's )\necho b) {}",
    "p $(echo x)#'\n' {}",
    "p `echo '`'` {}",
    "p `echo a` \"{}\"",
    "p \"$( (echo a) )\" \"{}\"",
    "p $((1 << 2)) {}",
    "p \"$(cat <<EOF\nx)\nEOF\n)\" {}",
    "p $( echo \\) ) '{}'",
    "p $((echo a) | cat) '{}'",
    "(p {})",
    "{ p {}; }",
    "p \"a\"'b'{}\"c\"",
    "x={}; p \"$x\"",
    "p \"`echo \\\"`\" {}",
];

#[test]
fn values_cannot_inject_commands_in_any_shell() {
    for script in sample(4, SCRIPTS) {
        for value in injection_payloads() {
            let Some(expanded_script) = expand(&format!("p() {{ printf '<%s>' \"$@\"; }}\n{script}"), &value) else {
                continue;
            };
            for shell in &*SHELLS {
                let (stdout, was_injected) = run_in_shell(shell, &expanded_script);
                let printable_script = String::from_utf8_lossy(&expanded_script);
                assert!(!was_injected, "{shell} ran a value: {printable_script}");
                // Command substitution strips trailing newlines.
                let expected = trim_trailing_newlines(&value);
                let was_printed =
                    expected.is_empty() || stdout.windows(expected.len()).any(|window| window == expected);
                // The scripts that start with `cat` do not print the value.
                assert!(was_printed || script.starts_with("cat"), "{shell} lost a value: {printable_script}");
                // With the value `root`, `~{}` must not expand to that user's home directory.
                assert!(!String::from_utf8_lossy(&stdout).contains("/root"), "{shell}: {printable_script}");
            }
        }
    }
}

/// Fragments that could mislead the scanner. Random scripts are built from these and [`CASE_FRAGMENT`].
const SCRIPT_FRAGMENTS: [&str; 35] = [
    "cat <<EOF\n",
    "\nEOF\n",
    "{}",
    "{}",
    " {} ",
    "'",
    "'",
    "\"",
    "\"",
    "`",
    "$(",
    ")",
    "$((",
    "))",
    "${x:-",
    "}",
    "(",
    ")",
    ";; esac",
    "\\",
    "\n",
    " ",
    "#",
    "<<EOF",
    "EOF",
    "$",
    "$'",
    "a",
    ";",
    "|",
    "<",
    "((",
    "[",
    "=",
    "echo ",
];
const CASE_FRAGMENT: &str = "case x in x) ";

proptest! {
    #![proptest_config(ProptestConfig::with_cases(quick_or_exhaustive(12, 100)))]

    #[test]
    fn quoted_values_round_trip_through_shell(
        values in proptest::collection::vec(proptest::collection::vec(1_u8.., 0..12), 1..20),
        ascii_values in proptest::collection::vec("[ -~\n\t'\"\\\\$`!*?~#;&|(){}\\[\\]=]{0,12}", 1..20),
    ) {
        let values: Vec<Vec<u8>> = values.into_iter().chain(ascii_values.into_iter().map(String::into_bytes)).filter(|value| is_preserved_by_shell(value)).collect();
        let mut expected = Vec::new();
        let mut script = Vec::new();
        for value in &values {
            script.extend(expand("printf '%s\\0' {} x{}y \"{}\" '{}' \"a$(printf %s '{}')\"\n", value).unwrap());
            for (prefix, suffix) in [("", ""), ("x", "y"), ("", ""), ("", "")] {
                expected.extend([prefix.as_bytes(), value, suffix.as_bytes(), b"\0"].concat());
            }
            expected.extend([b"a", trim_trailing_newlines(value), b"\0"].concat());
        }
        prop_assert_eq!(run_in_shell("sh", &script).0, expected);
    }

    #[test]
    fn values_cannot_inject_commands_in_random_scripts(
        fragments in proptest::collection::vec(proptest::sample::select([&SCRIPT_FRAGMENTS[..], &[CASE_FRAGMENT]].concat()), 1..14),
    ) {
        let script = fragments.concat();
        if let Some(benign_script) = expand(&script, b"x") {
            // Skip any shell in which the script creates `PWNED` even with a harmless value.
            for shell in SHELLS.iter().filter(|shell| **shell != "sh" && !run_in_shell(shell, &benign_script).1) {
                for value in injection_payloads() {
                    let malicious_script = expand(&script, &value).unwrap();
                    prop_assert!(!run_in_shell(shell, &malicious_script).1, "{} ran a value: {}", shell, String::from_utf8_lossy(&malicious_script));
                }
            }
        }
    }
}
