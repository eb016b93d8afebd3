//! The shell that runs a job's scripts, such as `bash -euo pipefail`.

use serde::{Deserialize, Serialize};

use crate::ValueError;

/// The shells whose quoting rules the scanner knows. Others differ: zsh, for example, applies the value in `$dir:{}` as
/// a modifier.
const KNOWN_SHELLS: [&str; 3] = ["sh", "bash", "dash"];
/// The long options of Bash that take no argument and still run the script.
const LONG_OPTIONS: [&str; 5] = ["--login", "--noprofile", "--norc", "--posix", "--verbose"];

/// A shell and its options, which `-c SCRIPT` follows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Interpreter {
    /// A name to look up in the task's `PATH`, or a path on the host.
    pub program: String,
    pub options: Vec<String>,
}

impl Interpreter {
    pub fn system_sh() -> Self {
        Self { program: "/bin/sh".to_owned(), options: Vec::new() }
    }

    /// Returns `bash -euo pipefail`, in which a failed command or an unset variable stops the script.
    pub fn strict_bash() -> Self {
        Self { program: "bash".to_owned(), options: vec!["-euo".to_owned(), "pipefail".to_owned()] }
    }

    /// Returns a command that sets the options in a running shell. The long options apply only when a shell starts.
    pub fn set_command(&self) -> Option<String> {
        let options: Vec<&str> =
            self.options.iter().map(String::as_str).filter(|option| !option.starts_with("--")).collect();
        (!options.is_empty()).then(|| format!("set {}", options.join(" ")))
    }

    /// Parses a command line. A leading `env`, as in a `#!` line, and a final `-c` are redundant.
    pub fn parse(text: &str) -> Result<Self, ValueError> {
        let syntax_error = || ValueError::new("expected a shell and its options", "for example: bash -euo pipefail");
        if text.contains('\0') {
            return Err(syntax_error());
        }
        let words = shlex::split(text).ok_or_else(syntax_error)?;
        let mut words = words.into_iter().skip_while(|word| base_name(word) == "env" || word == "-S");
        let mut interpreter = Self { program: words.next().ok_or_else(syntax_error)?, options: words.collect() };
        if !KNOWN_SHELLS.contains(&interpreter.name()) {
            return Err(ValueError::new(
                "Titan can quote values only for sh, bash and dash",
                "run any other interpreter as the command, and pass the values as its arguments",
            ));
        }
        interpreter.options.pop_if(|option| option == "-c");
        if interpreter.has_only_options() { Ok(interpreter) } else { Err(syntax_error()) }
    }

    /// Returns the shell's name without its directory.
    pub fn name(&self) -> &str {
        base_name(&self.program)
    }

    pub fn is_bash(&self) -> bool {
        self.name() == "bash"
    }

    /// Returns `false` if the shell would take an argument for a file to run, or `-c` for the value of an option.
    fn has_only_options(&self) -> bool {
        let is_word = |text: &str| text.starts_with(|c: char| c.is_ascii_alphabetic());
        let mut args = self.options.iter().skip_while(|option| LONG_OPTIONS.contains(&option.as_str()));
        while let Some(arg) = args.next() {
            let Some(letters) = arg.strip_prefix(['-', '+']).filter(|letters| is_word(letters)) else { return false };
            // Each `-o` or `-O` takes the next argument as the name of an option.
            for _ in letters.matches(['o', 'O']) {
                let name = args.next();
                if !name.is_some_and(|name| is_word(name)) {
                    return false;
                }
            }
        }
        true
    }
}

fn base_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usual_spellings_are_accepted() {
        let expected = Interpreter { program: "bash".into(), options: vec!["-euo".into(), "pipefail".into()] };
        for text in ["bash -euo pipefail", " bash -euo 'pipefail' -c", "/usr/bin/env -S bash -euo pipefail"] {
            assert_eq!(Interpreter::parse(text).unwrap(), expected, "{text}");
        }
        for text in ["sh", "'/my tools/bash' --norc -O globstar +o history", "dash -ec"] {
            assert!(Interpreter::parse(text).is_ok(), "{text}");
        }
    }

    #[test]
    fn unknown_shells_and_stray_arguments_are_refused() {
        for text in
            ["", "zsh", "fish", "python3", "bash job.sh", "bash -euo", "bash --", "bash -", "bash --help", "'sh"]
        {
            assert!(Interpreter::parse(text).is_err(), "{text}");
        }
    }
}
