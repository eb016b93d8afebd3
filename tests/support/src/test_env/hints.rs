//! Finds the commands that titan's messages suggest, and runs them as a user would.
//!
//! A suggested command follows a colon. It ends with the line, or at an unquoted semicolon or closing parenthesis.

use std::process::Command;

use super::{ProcessOutput, TestEnv, TestProcess};

/// The programs with which a suggested command can start.
const PROGRAMS: [&str; 4] = ["titan ", "cd ", "tail ", "mkdir "];

/// Returns all commands that `text` suggests.
pub fn hinted_commands(text: &str) -> Vec<&str> {
    let after_colons = text.match_indices(": ").map(|(offset, _)| text[offset + 1..].trim_start_matches(' '));
    after_colons.filter(|rest| PROGRAMS.iter().any(|program| rest.starts_with(program))).map(leading_command).collect()
}

fn leading_command(text: &str) -> &str {
    let (mut is_quoted, mut is_escaped) = (false, false);
    let is_end = |c: char| {
        let is_literal = is_quoted || is_escaped;
        is_quoted ^= c == '\'' && !is_escaped;
        is_escaped = c == '\\' && !is_literal;
        c == '\n' || (!is_literal && ";)".contains(c))
    };
    &text[..text.find(is_end).unwrap_or(text.len())]
}

/// Returns the first command that `text` suggests and that contains `part`, such as `titan resume`.
#[track_caller]
pub fn find_hint(text: &str, part: &str) -> String {
    let command = hinted_commands(text).into_iter().find(|command| command.contains(part));
    command.unwrap_or_else(|| panic!("no hint suggests '{part}': {text}")).to_owned()
}

impl ProcessOutput {
    /// Like [`find_hint`], for stdout and stderr.
    #[track_caller]
    pub fn hint(&self, part: &str) -> String {
        find_hint(&format!("{}\n{}", self.stdout_text(), self.stderr), part)
    }
}

impl TestEnv {
    /// Returns a command that runs a suggested command line in a shell, where `titan` is the program under test.
    pub fn hint_command(&self, command_line: &str) -> Command {
        self.sh_command(&format!("titan() {{ \"$titan\" \"$@\"; }}\n{command_line}"))
    }

    /// Runs a suggested command line and waits for it to exit.
    #[track_caller]
    pub fn run_hint(&self, command_line: &str) -> ProcessOutput {
        TestProcess::spawn(&mut self.hint_command(command_line)).wait()
    }
}
