//! Messages from the manager that may suggest a command to the user.
//!
//! The manager may run on a host, where the user's `--batch-dir` is unknown, so only the user's process can build the
//! command line. In progress snapshots, responses and journals, an explanation is text with `BATCH` in place of the
//! batch, such as `a is drained; undo with: titan host undrain BATCH a`. [`Explanation::decode`] reads that form.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Stands for the batch in the stored form.
const BATCH_PLACEHOLDER: &str = " BATCH";

/// A message for the user.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Explanation {
    /// What is the case. Empty if there is only a suggestion.
    pub text: String,
    suggestion: Option<Box<Suggestion>>,
}

/// A command on the batch that the user can run.
#[derive(Debug, Clone, PartialEq, Eq)]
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

    /// Reads the stored form.
    pub fn decode(stored: &str) -> Self {
        let is_subcommand = |text: &str| text.bytes().all(|byte| byte.is_ascii_lowercase() || b" -".contains(&byte));
        let decoded = stored.match_indices(BATCH_PLACEHOLDER).find_map(|(offset, _)| {
            let (before, subcommand) = stored[..offset].rsplit_once(": titan ")?;
            let (text, introduction) = before.rsplit_once("; ").unwrap_or(("", before));
            let arguments = stored[offset + BATCH_PLACEHOLDER.len()..].to_owned();
            let suggestion = Suggestion { introduction: introduction.into(), subcommand: subcommand.into(), arguments };
            is_subcommand(subcommand).then(|| Self { text: text.to_owned(), suggestion: Some(Box::new(suggestion)) })
        });
        decoded.unwrap_or_else(|| stored.into())
    }
}

impl From<String> for Explanation {
    fn from(text: String) -> Self {
        Self { text, suggestion: None }
    }
}

impl From<&str> for Explanation {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

/// Writes the stored form.
impl fmt::Display for Explanation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.format(&|subcommand| format!("titan {subcommand}{BATCH_PLACEHOLDER}")))
    }
}

impl Serialize for Explanation {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.to_string())
    }
}

impl<'de> Deserialize<'de> for Explanation {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer).map(|stored| Self::decode(&stored))
    }
}

/// Lets tests compare with the stored form.
#[cfg(test)]
impl PartialEq<&str> for Explanation {
    fn eq(&self, stored: &&str) -> bool {
        *self == Self::decode(stored)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_form_round_trips() {
        let drained = Explanation::from("a waits; BATCH is drained");
        for (explanation, stored) in [
            (drained.clone(), "a waits; BATCH is drained"),
            (
                drained.suggesting("undo with", "host undrain", &["BATCH".to_owned(), "'a; b'".to_owned()]),
                "a waits; BATCH is drained; undo with: titan host undrain BATCH BATCH 'a; b'",
            ),
            (Explanation::default().suggesting("run", "resume --detach", &[]), "run: titan resume --detach BATCH"),
        ] {
            assert_eq!(explanation.to_string(), stored);
            assert_eq!(Explanation::decode(stored), explanation);
        }
    }
}
