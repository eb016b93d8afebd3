//! Why a task did not complete: a kind for programs, and a message for the user.
//!
//! The code that detects a failure chooses its kind. Batch formats up to 6 store only the message, and
//! [`FailureReason::from_old_message`] derives the kind when they are read. No other code examines the text.

use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Deref;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The kinds of failure that Titan treats differently. They are stored by position, so add new ones at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum FailureKind {
    /// A failure that no other kind describes, such as a nonzero exit code.
    Other,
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
    /// A service has been lost, and its batch file does not say whether it is stateful.
    UndeclaredServiceState,
    /// The task failed in the batch that this one continues.
    Inherited,
    /// The task's script reads a variable that is set on the user's machine, but not on its host.
    UnsetVariable,
}

/// Identifies the failures whose reasons differ only in the names of files and tasks. It is valid within one process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct FailureClass {
    kind: FailureKind,
    pattern_hash: u64,
}

/// Why a task is FAILED or CANCELLED. It dereferences to its message, which clones share.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FailureReason {
    kind: FailureKind,
    message: Arc<str>,
}

impl FailureReason {
    /// Creates a reason of the given kind.
    pub fn new(kind: FailureKind, message: impl AsRef<str>) -> Self {
        Self { kind, message: message.as_ref().into() }
    }

    /// Classifies a message that a release up to 0.6.0 has stored.
    pub fn from_old_message(message: &str) -> Self {
        let is_service_too_large =
            message.starts_with("service ") && message.contains(" failed permanently: no host meets ");
        let kind = if message.ends_with("or stateful = false if a restart is harmless") {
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
        Self::new(kind, message)
    }

    /// Returns the kind of the failure.
    pub fn kind(&self) -> FailureKind {
        self.kind
    }

    /// Returns the key by which similar failures are grouped.
    pub fn class(&self) -> FailureClass {
        let mut hasher = DefaultHasher::new();
        words_without_names(&self.message).hash(&mut hasher);
        FailureClass { kind: self.kind, pattern_hash: hasher.finish() }
    }
}

impl<Message: AsRef<str>> From<Message> for FailureReason {
    fn from(message: Message) -> Self {
        Self::new(FailureKind::Other, message)
    }
}

/// The reason in a journaled outcome. The first two variants are encoded like the `Option<String>` of formats up to 6.
#[derive(Serialize, Deserialize)]
enum StoredReason {
    None,
    OldMessage(String),
    Typed(FailureReason),
}

/// Serializes the reason of a journaled outcome.
pub fn serialize_stored<S: Serializer>(reason: &Option<FailureReason>, serializer: S) -> Result<S::Ok, S::Error> {
    reason.clone().map_or(StoredReason::None, StoredReason::Typed).serialize(serializer)
}

/// Deserializes the reason of a journaled outcome of any batch format.
pub fn deserialize_stored<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<FailureReason>, D::Error> {
    Ok(match StoredReason::deserialize(deserializer)? {
        StoredReason::None => None,
        StoredReason::OldMessage(message) => Some(FailureReason::from_old_message(&message)),
        StoredReason::Typed(reason) => Some(reason),
    })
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
            assert_eq!(FailureReason::from(reason).class(), FailureReason::from(other_reason).class());
        }
        for (reason, other_reason) in [
            ("exit 3", "exit 4"),
            ("can't open 'a' here", "can't open 'a' there"),
            ("task 1 of a", "task 1 of b"),
            ("task a:1 FAILED", "task b:1 FAILED"),
            ("task a1 FAILED", "task a2 FAILED"),
        ] {
            assert_ne!(FailureReason::from(reason).class(), FailureReason::from(other_reason).class());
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
            assert_eq!(FailureReason::from_old_message(text).kind(), kind, "{text}");
        }
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Journaled(
        #[serde(serialize_with = "serialize_stored", deserialize_with = "deserialize_stored")] Option<FailureReason>,
    );

    #[test]
    fn stored_kind_does_not_depend_on_the_message() {
        for (kind, message) in [(FailureKind::TimedOut, "too slow"), (FailureKind::Other, "exit 1: x not found on y")] {
            let reason = Journaled(Some(FailureReason::new(kind, message)));
            assert_eq!(postcard::from_bytes::<Journaled>(&postcard::to_vec(&reason).unwrap()).unwrap(), reason);
        }
    }

    #[test]
    fn optional_message_of_old_journal_is_classified() {
        for message in [None, Some("timed out after 2s")] {
            let reason = Journaled(message.map(|message| FailureReason::new(FailureKind::TimedOut, message)));
            assert_eq!(postcard::from_bytes::<Journaled>(&postcard::to_vec(&message).unwrap()).unwrap(), reason);
        }
    }
}
