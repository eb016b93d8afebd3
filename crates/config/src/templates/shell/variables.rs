//! Finds the environment variables that a script needs, from its text alone.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use regex::Regex;

use super::mask::{COMMAND_START, MaskedText, compile, mask};

/// The variables that a shell sets itself.
const SHELL_VARIABLES: [&str; 11] =
    ["_", "EUID", "HOSTNAME", "HOSTTYPE", "IFS", "MACHTYPE", "OLDPWD", "OSTYPE", "PWD", "SHLVL", "UID"];

/// The offset of a read that may happen after the whole script has been read.
const DELAYED: usize = usize::MAX;

/// Matches each way in which a script mentions a variable.
static MENTION: LazyLock<Regex> = LazyLock::new(|| {
    compile(&format!(
        r#"(?x)
        (?<unknown_effect> {COMMAND_START} (?:source | \. | eval | module | conda) \s)
        | (?:\[|\btest) \s+ (?:!\s+)? -[nz] \s+ "? \$\{{? (?<tested>\w+)
        | \b (?:for | read) [\ \t] (?<bound>[\w\ \t-]*)
        | \b (?<assigned>\w+) \+?=
        | \$\(\( (?<arithmetic>[\w\s+*/%-]*)
        | \$ (?: \{{\#? (?<braced>\w+) (?<operator>:?[-+=?])? | (?<plain>\w+) )"#
    ))
});

/// Matches the definition of a function, and a script in single quotes that `trap` or another shell runs.
static DELAYED_CODE: LazyLock<Regex> = LazyLock::new(|| {
    compile(r"\w\s*\(\)|\bfunction\s|\b(?:trap|(?:ba|da)?sh(?:\s+-\w+)*\s+-\w*c)\s+'(?<script>[^']*)'")
});

/// Matches the commands that may replace the shell or its `EXIT` trap.
static EXEC_OR_TRAP: LazyLock<Regex> =
    LazyLock::new(|| compile(&format!(r"{COMMAND_START}(?:exec|trap)\s+[^\s<>0-9]")));

#[derive(Debug, Default)]
pub struct RequiredVariables {
    pub at_start: BTreeSet<String>,
    /// Those that a command such as `source` may set before they are read.
    pub at_exit: BTreeSet<String>,
}

impl RequiredVariables {
    pub fn all(self) -> impl Iterator<Item = String> {
        self.at_start.into_iter().chain(self.at_exit)
    }
}

/// Returns the variables that `script` reads without a default, before it can have set them.
///
/// A search path that the script extends, as in `PATHS=src:$PATHS`, may be unset.
pub fn required_variables(script: &[u8]) -> RequiredVariables {
    if !script.contains(&b'$') {
        return RequiredVariables::default();
    }
    let VariableUses { early_reads, assigned, first_unknown_effect } = VariableUses::find(script);
    let mut first_function = usize::MAX;
    let mut inner_reads = Vec::new();
    for captures in DELAYED_CODE.captures_iter(&String::from_utf8_lossy(script)) {
        match captures.name("script") {
            Some(inner) => inner_reads.extend(required_variables(inner.as_str().as_bytes()).all()),
            None => first_function = first_function.min(captures.get_match().start()),
        }
    }
    // Delayed code may run after any other part of the script.
    let to_read = |(name, offset)| (name, if offset > first_function { DELAYED } else { offset });
    let reads = early_reads.into_iter().map(to_read).chain(inner_reads.into_iter().map(|name| (name, DELAYED)));
    let skips_exit_check = EXEC_OR_TRAP.is_match(&mask(script, MaskedText::Unquoted));
    let mut required = RequiredVariables::default();
    for (name, offset) in reads {
        if offset == DELAYED && assigned.contains(&name) {
            continue;
        }
        let may_be_set = first_unknown_effect.is_some_and(|start| offset > start);
        let names = if may_be_set && !skips_exit_check { &mut required.at_exit } else { &mut required.at_start };
        names.insert(name);
    }
    required
}

#[derive(Default)]
struct VariableUses {
    /// The offset of each variable's first read that no assignment or test precedes.
    early_reads: BTreeMap<String, usize>,
    /// The variables that are set or tested anywhere, if only for one command.
    assigned: BTreeSet<String>,
    /// The offset of the first command that may set any variable.
    first_unknown_effect: Option<usize>,
}

impl VariableUses {
    fn find(script: &[u8]) -> Self {
        let mut uses = Self::default();
        let (text, unquoted_text) = (mask(script, MaskedText::Expanded), mask(script, MaskedText::Unquoted));
        // The offset from which the script has set or tested each variable.
        let mut handled_from: BTreeMap<&str, usize> = SHELL_VARIABLES.into_iter().map(|name| (name, 0)).collect();
        for captures in MENTION.captures_iter(&text) {
            let range = captures.get_match().range();
            let group = |name| captures.name(name).map(|group| group.as_str());
            let is_unquoted = unquoted_text[range.clone()] == text[range.clone()];
            if group("unknown_effect").is_some() && is_unquoted {
                uses.first_unknown_effect.get_or_insert(range.start);
            }
            if is_unquoted && let Some(name) = group("assigned") {
                uses.assigned.insert(name.to_owned());
                if let Some(delay) = find_assignment_delay(&text[range.end..], &unquoted_text[range.end..]) {
                    handled_from.entry(name).or_insert(range.end + delay);
                }
            }
            let (read_names, defaulted_name) = match group("operator") {
                Some("=" | ":=") => (None, group("braced")),
                Some("-" | ":-" | "+" | ":+") => (None, None),
                _ => (group("braced").or(group("plain")).or(group("arithmetic")), None),
            };
            let bound_names = if is_unquoted { group("bound") } else { None };
            for name in names_in(group("tested").or(bound_names).or(defaulted_name)) {
                handled_from.entry(name).or_insert(range.end);
            }
            for name in names_in(read_names) {
                if handled_from.get(name).is_none_or(|offset| *offset > range.start) {
                    uses.early_reads.entry(name.to_owned()).or_insert(range.start);
                }
            }
        }
        uses.assigned.extend(handled_from.into_keys().map(str::to_owned));
        uses
    }
}

/// Returns how many bytes after its `=` an assignment takes effect, or `None` if it is only for the following command.
/// The arguments are the two masks of the script from there.
fn find_assignment_delay(text: &str, unquoted_text: &str) -> Option<usize> {
    static BEFORE_COMMAND: LazyLock<Regex> = LazyLock::new(|| compile(r"^[^\s;&|(`]*[ \t]+[\w./-]+(?:[\s;]|$)"));
    let value_len = unquoted_text.find([' ', '\t', '\n', ';']).unwrap_or(text.len());
    let is_search_path = text[..value_len].contains(':');
    if is_search_path {
        return Some(0);
    }
    (!BEFORE_COMMAND.is_match(unquoted_text)).then_some(value_len)
}

fn names_in(text: Option<&str>) -> impl Iterator<Item = &str> {
    let words = text.unwrap_or_default().split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with(|c: char| !c.is_ascii_digit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_that_a_sourced_file_may_set_are_required_at_exit() {
        let required = required_variables(b"echo $A; f() { echo $B; }; module load x; C=1; f $C $D ${E:-}");
        assert_eq!([required.at_start, required.at_exit].map(|names| Vec::from_iter(names).join(" ")), ["A", "B D"]);
    }

    #[test]
    fn variables_are_required_unless_they_have_a_default_or_are_set_first() {
        for (script, expected) in [
            (r#"echo $A "${B}" ${C%.gz} ${#D} $((E * 2)); printf "$F\n" $1 $PWD"#, "A B C D E F"),
            ("echo -n $A; head -n \"$B\"; C=$C run; echo \"D= $D\" E=$E", "A B C D E"),
            ("cat <<EOF\nit's $A\nEOF\ncat <<'EOF'\n$B\nEOF\necho $C", "A C"),
            ("echo ${A:-1} ${B-1} ${C:+x} ${D:=1} $D '$E' \\$F # $G", ""),
            ("echo ${A:-1} $A ${B:-$C}", "A C"),
            ("A=1; echo $A; for B in x; do read -r C; echo $B $C; done; export D=\"x y\"; echo $D", ""),
            ("PATHS=src:$PATHS run; export LIBS=\"$LIBS:lib\"", ""),
            ("if [ -z \"$A\" ]; then echo none; else echo $A; fi", ""),
            ("A=1 true; B=$(which b) C=2; export D=1 E=2; echo $A $B $C $D $E ${F:?}", "A F"),
            ("echo $A; f() { echo $A $B $C; }; A=1; B=2; f", "A C"),
            ("trap 'echo $A' EXIT; xargs sh -ec 'echo $B ${C:-}'; D=1 bash -c 'echo $D'; awk '$E'", "A B"),
            (". ./env.sh; exec run $A", "A"),
            (". ./env.sh; exec 2> log; run $A", ""),
            ("echo $A; . ./env.sh; echo $B", "A"),
            ("echo \"read A; source B\" $A", "A"),
        ] {
            assert_eq!(Vec::from_iter(required_variables(script.as_bytes()).at_start).join(" "), expected, "{script}");
        }
    }
}
