//! Identifiers of batches, sessions, jobs, tasks and attempts.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Identifies a batch. Consists of 4 to 32 lowercase ASCII letters and digits.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BatchId(String);

impl BatchId {
    /// Parses a batch ID. Returns `None` if the text is not a valid ID.
    pub fn parse(text: &str) -> Option<Self> {
        let has_valid_length = (4..=32).contains(&text.len());
        let has_valid_chars = text.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit());
        (has_valid_length && has_valid_chars).then(|| Self(text.to_owned()))
    }

    /// Derives a four-character ID from a random number, avoiding easily confused characters such as `0` and `o`.
    ///
    /// The ID starts with a letter, so that no prefix of it can be mistaken for the number of a task.
    pub fn from_random(random: u64) -> Self {
        const ALPHABET: &[u8; 31] = b"abcdefghjkmnpqrstuvwxyz23456789";
        const LETTER_COUNT: usize = 23;
        let char_at = |position: u32| {
            let choice_count = if position == 0 { LETTER_COUNT } else { ALPHABET.len() };
            char::from(ALPHABET[usize::from((random >> (position * 16)) as u16) % choice_count])
        };
        Self((0..4).map(char_at).collect())
    }

    /// Returns the ID as a string slice.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for BatchId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Identifies a session between one manager and one agent. A session can span several connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionId(pub u64);

/// The generation number of a batch's manager. A manager with a higher epoch supersedes all earlier ones.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Epoch(pub u32);

/// Identifies a job within a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct JobId(pub u32);

/// Identifies a task within a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TaskId {
    /// The job that the task belongs to.
    pub job: JobId,
    /// The task's zero-based index within the job.
    pub index: u32,
}

impl TaskId {
    /// Iterates over this ID and all following task IDs of the same job.
    pub fn and_following(self) -> impl Iterator<Item = Self> {
        (self.index..=u32::MAX).map(move |index| Self { index, ..self })
    }

    /// Parses the `Display` format, `<job>.<index>`.
    pub fn parse(text: &str) -> Option<Self> {
        let (job, index) = text.split_once('.')?;
        Some(Self { job: JobId(job.parse().ok()?), index: index.parse().ok()? })
    }
}

impl fmt::Display for TaskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.job.0, self.index)
    }
}

/// Identifies one execution of a task. The manager ignores the outcome of an attempt that it has already given up on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct AttemptId {
    /// Epoch of the manager that started the attempt.
    pub epoch: Epoch,
    /// Unique within the epoch, and never reused.
    pub number: u32,
}

/// The stream ID bit that distinguishes an attempt's checkpoint stream from its result stream. Both are bulk data
/// streams within a session.
const CHECKPOINT_STREAM_BIT: u64 = 1 << 63;

impl AttemptId {
    /// Returns the ID of the stream that carries this attempt's checkpoints.
    pub fn checkpoint_stream_id(self) -> u64 {
        self.stream_id() | CHECKPOINT_STREAM_BIT
    }

    /// Inverse of [`Self::checkpoint_stream_id`]. Returns `None` if the ID belongs to a result stream.
    pub fn from_checkpoint_stream_id(stream_id: u64) -> Option<Self> {
        (stream_id & CHECKPOINT_STREAM_BIT != 0).then(|| Self::from_stream_id(stream_id & !CHECKPOINT_STREAM_BIT))
    }

    /// Returns the ID of the stream that carries this attempt's result.
    pub fn stream_id(self) -> u64 {
        u64::from(self.epoch.0) << 32 | u64::from(self.number)
    }

    /// Inverse of [`Self::stream_id`].
    pub fn from_stream_id(stream_id: u64) -> Self {
        Self { epoch: Epoch((stream_id >> 32) as u32), number: stream_id as u32 }
    }

    /// Parses the `Display` format, `<epoch>-<number>`.
    pub fn parse(text: &str) -> Option<Self> {
        let (epoch, number) = text.split_once('-')?;
        Some(Self { epoch: Epoch(epoch.parse().ok()?), number: number.parse().ok()? })
    }
}

impl fmt::Display for AttemptId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.epoch.0, self.number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempt_id_round_trips_through_stream_id() {
        let attempt = AttemptId { epoch: Epoch(7), number: u32::MAX };
        assert_eq!(AttemptId::from_stream_id(attempt.stream_id()), attempt);
    }

    #[test]
    fn attempt_id_round_trips_through_display() {
        let attempt = AttemptId { epoch: Epoch(7), number: 12 };
        assert_eq!(AttemptId::parse(&attempt.to_string()), Some(attempt));
        assert_eq!(["", "7", "7-", "a-b"].map(AttemptId::parse), [None; 4]);
    }

    #[test]
    fn batch_id_requires_four_lowercase_alphanumerics() {
        // Four characters is the minimum length; longer IDs are valid too.
        assert!(BatchId::parse("k3f9").is_some());
        for invalid in ["k3f", "K3F9", "k3f9/", "../x", ""] {
            assert_eq!(BatchId::parse(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn random_batch_id_is_valid_and_starts_with_letter() {
        for id in (0..100).chain([u64::MAX]).map(BatchId::from_random) {
            assert!(BatchId::parse(id.as_str()).is_some() && id.as_str().as_bytes()[0].is_ascii_lowercase(), "{id}");
        }
    }
}
