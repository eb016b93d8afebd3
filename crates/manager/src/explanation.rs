//! Messages from the manager that may suggest a command to the user.
//!
//! The manager may run on a host, where the user's `--batch-dir` is unknown, so only the user's process can build the
//! command line.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A message for the user.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Explanation {
    /// What is the case. Empty if there is only a suggestion.
    pub text: String,
    suggestion: Option<Box<Suggestion>>,
}

/// A command on the batch that the user can run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Suggestion {
    /// The words that introduce the command, such as `undo with`.
    introduction: String,
    subcommand: String,
    /// The arguments after the batch, quoted for the shell, each with a leading space.
    arguments: String,
}

impl Explanation {
    /// Adds the suggestion to run `titan SUBCOMMAND BATCH ARGUMENTS`. The arguments must be quoted for the shell.
    #[must_use]
    pub fn suggesting(self, introduction: &str, subcommand: &str, arguments: &[String]) -> Self {
        let arguments = arguments.iter().map(|argument| format!(" {argument}")).collect();
        let suggestion = Suggestion { introduction: introduction.into(), subcommand: subcommand.into(), arguments };
        Self { suggestion: Some(Box::new(suggestion)), ..self }
    }

    /// Formats the message. `command_line` returns the command line that runs a subcommand on the batch.
    pub fn format(&self, command_line: &dyn Fn(&str) -> String) -> String {
        let Some(Suggestion { introduction, subcommand, arguments }) = self.suggestion.as_deref() else {
            return self.text.clone();
        };
        let separator = if self.text.is_empty() { "" } else { "; " };
        format!("{}{separator}{introduction}: {}{arguments}", self.text, command_line(subcommand))
    }
}

impl<Text: Into<String>> From<Text> for Explanation {
    fn from(text: Text) -> Self {
        Self { text: text.into(), suggestion: None }
    }
}

/// Writes `BATCH` in place of the batch.
impl fmt::Display for Explanation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.format(&|subcommand| format!("titan {subcommand} BATCH")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl PartialEq<&str> for Explanation {
        fn eq(&self, expected: &&str) -> bool {
            self.to_string().as_str() == *expected
        }
    }

    #[test]
    fn suggestion_follows_the_text() {
        let drained = Explanation::from("a is drained").suggesting("undo with", "host undrain", &["a".to_owned()]);
        assert_eq!(drained, "a is drained; undo with: titan host undrain BATCH a");
        assert_eq!(Explanation::default().suggesting("run", "resume", &[]), "run: titan resume BATCH");
    }
}
