//! Why a task did not complete: a kind for programs, and a message for the user.
//!
//! The agent protocol and the batch formats carry only the message. [`FailureReason::decode`] derives the kind
//! when a reason is received or read. No other code examines the text.

use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Deref;
use std::sync::Arc;

use serde::{Deserialize, Serialize, Serializer};

/// Why a service fails whose batch file does not say whether it is stateful. Its dependents repeat this reason.
pub const UNDECLARED_STATE_REASON: &str = "the service would restart without any data that tasks have stored in it; \
    set stateful = true to rerun those tasks after a loss, or stateful = false if a restart is harmless";

/// The kinds of failure that Titan treats differently.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum FailureKind {
    /// The task exceeded its timeout.
    TimedOut,
    /// The task exceeded its memory limit.
    MemoryLimitExceeded,
    /// A host does not have the task's program.
    CommandNotFound,
    /// The program exists, but cannot be executed.
    CannotStart,
    /// No host has the resources or labels that the task, or a service that it needs, requests.
    NoSuitableHost,
    /// Another task has written the same output.
    OutputCollision,
    /// Two of the task's inputs have the same path in its directory.
    InputCollision,
    /// The task did not write a declared output.
    MissingOutput,
    /// See [`UNDECLARED_STATE_REASON`].
    UndeclaredServiceState,
    /// The task failed in the batch that this one continues.
    Inherited,
    /// Any other failure, such as a nonzero exit code.
    Other,
}

/// Identifies the failures whose reasons differ only in the names of files and tasks. It is valid within one process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct FailureClass {
    kind: FailureKind,
    pattern_hash: u64,
}

/// Why a task is FAILED or CANCELLED. It dereferences to its message, which clones share.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Deserialize)]
#[serde(from = "String")]
pub struct FailureReason {
    message: Arc<str>,
    class: FailureClass,
}

impl FailureReason {
    /// Classifies a reason that was sent or stored as text.
    pub fn decode(message: &str) -> Self {
        let is_service_too_large =
            message.starts_with("service ") && message.contains(" failed permanently: no host meets ");
        let kind = if message.ends_with(UNDECLARED_STATE_REASON) {
            FailureKind::UndeclaredServiceState
        } else if message.starts_with("timed out") {
            FailureKind::TimedOut
        } else if message.starts_with("killed: memory limit exceeded") {
            FailureKind::MemoryLimitExceeded
        } else if message.contains("not found on") || message.contains("isn't found on") {
            FailureKind::CommandNotFound
        } else if message.starts_with("the task did not create output ") {
            FailureKind::MissingOutput
        } else if message.contains("cannot start ") {
            FailureKind::CannotStart
        } else if message.starts_with("no host meets ") || is_service_too_large {
            FailureKind::NoSuitableHost
        } else if message.contains(" was already written by task ") {
            FailureKind::OutputCollision
        } else if message.starts_with("inputs '") && message.contains("' would both be '") {
            FailureKind::InputCollision
        } else if message.starts_with("skipped: ") {
            FailureKind::Inherited
        } else {
            FailureKind::Other
        };
        let mut hasher = DefaultHasher::new();
        words_without_names(message).hash(&mut hasher);
        Self { message: message.into(), class: FailureClass { kind, pattern_hash: hasher.finish() } }
    }

    /// Returns the kind of the failure.
    pub fn kind(&self) -> FailureKind {
        self.class.kind
    }

    /// Returns the key by which similar failures are grouped.
    pub fn class(&self) -> FailureClass {
        self.class
    }
}

impl From<String> for FailureReason {
    fn from(message: String) -> Self {
        Self::decode(&message)
    }
}

impl Serialize for FailureReason {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.message)
    }
}

impl Deref for FailureReason {
    type Target = str;

    fn deref(&self) -> &str {
        &self.message
    }
}

impl fmt::Display for FailureReason {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.message.fmt(formatter)
    }
}

/// Splits a message into words, and blanks the names among them.
///
/// A name is quoted text, the word after "output", or the number of the task after a leading "task".
fn words_without_names(message: &str) -> Vec<&str> {
    let mut words: Vec<&str> = Vec::new();
    let mut is_in_quotes = false;
    for word in message.split(' ') {
        let trimmed = word.trim_end_matches([':', ',', ';', '.']);
        let opens_quote = !is_in_quotes && word.starts_with('\'');
        if is_in_quotes || opens_quote {
            is_in_quotes = !trimmed.ends_with('\'') || (opens_quote && trimmed.len() == 1);
            words.extend(opens_quote.then_some("''"));
        } else if words.last() == Some(&"output") {
            words.push("''");
        } else if words == ["task"] {
            let is_number = word.bytes().all(|byte| byte.is_ascii_digit());
            words.push(if is_number { "''" } else { word.split_once(':').map_or(word, |(job_name, _)| job_name) });
        } else {
            words.push(word);
        }
    }
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reasons_that_differ_only_in_names_have_one_class() {
        for (reason, other_reason) in [
            ("its input 'a b' isn't there", "its input 'c' isn't there"),
            ("it made no output o/7", "it made no output o/8"),
            ("cannot write its output a: No space left", "cannot write its output b: No space left"),
            ("task 1 of a FAILED", "task 22 of a FAILED"),
            ("task a:1 FAILED", "task a:22 FAILED"),
        ] {
            assert_eq!(FailureReason::decode(reason).class(), FailureReason::decode(other_reason).class());
        }
        for (reason, other_reason) in [
            ("exit 3", "exit 4"),
            ("can't open 'a' here", "can't open 'a' there"),
            ("task 1 of a", "task 1 of b"),
            ("task a:1 FAILED", "task b:1 FAILED"),
            ("task a1 FAILED", "task a2 FAILED"),
        ] {
            assert_ne!(FailureReason::decode(reason).class(), FailureReason::decode(other_reason).class());
        }
    }

    #[test]
    fn kind_is_decoded_from_wording_of_every_release() {
        for (text, kind) in [
            ("timed out after 2s", FailureKind::TimedOut),
            (
                "ffmpeg: command not found on a (PATH=/bin); ffmpeg: command not found on b",
                FailureKind::CommandNotFound,
            ),
            ("ffmpeg isn't found on a", FailureKind::CommandNotFound),
            ("cannot start ./run on a: Exec format error", FailureKind::CannotStart),
            ("setup failed on a: timed out after 600 s", FailureKind::Other),
            ("service db failed permanently: no host meets the task's requirements", FailureKind::NoSuitableHost),
            ("service db failed permanently: exit 3", FailureKind::Other),
            ("exit 3", FailureKind::Other),
        ] {
            assert_eq!(FailureReason::decode(text).kind(), kind, "{text}");
        }
    }

    #[test]
    fn stored_form_is_the_message() {
        let reason = FailureReason::decode("timed out after 2s");
        let bytes = postcard::to_vec(&reason).unwrap();
        assert_eq!(bytes, postcard::to_vec("timed out after 2s").unwrap());
        assert_eq!(postcard::from_bytes::<FailureReason>(&bytes).unwrap(), reason);
    }
}
