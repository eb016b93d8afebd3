//! Names and numbers of batches, sessions, jobs, tasks and attempts.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Name of a batch: 4 to 32 lower-case letters and digits.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BatchId(String);

impl BatchId {
    /// Returns the text as a batch name, or None if it isn't a valid one.
    pub fn parse(text: &str) -> Option<Self> {
        let fits = (4..=32).contains(&text.len());
        let plain = text.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit());
        (fits && plain).then(|| Self(text.to_owned()))
    }

    /// Makes a name of four characters from a random number. Letters and digits that look alike are left out.
    pub fn from_random(random: u64) -> Self {
        const ALPHABET: &[u8; 32] = b"abcdefghjkmnpqrstuvwxyz23456789z";
        let character = |place: u32| char::from(ALPHABET[(random >> (place * 5)) as usize % ALPHABET.len()]);
        Self((0..4).map(character).collect())
    }

    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for BatchId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Number of a session: the conversation between one manager and one agent, over one or more connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionId(pub u64);

/// Number of a manager among those that have run the same batch, one after another. The manager with the higher epoch takes over.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Epoch(pub u32);

/// A job of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct JobId(pub u32);

/// A task of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TaskId {
    /// The job.
    pub job: JobId,
    /// The task's place in the job, from 0.
    pub index: u32,
}

impl TaskId {
    /// Returns this task and the later ones of its job.
    pub fn onwards(self) -> impl Iterator<Item = Self> {
        (self.index..=u32::MAX).map(move |index| Self { index, ..self })
    }

    /// Parses the form in which a task is displayed.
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

/// One try at a task. An outcome counts only if it names a live attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct AttemptId {
    /// Epoch of the manager that started the attempt.
    pub epoch: Epoch,
    /// Number of the attempt. It is unique within the epoch and never used again.
    pub number: u32,
}

/// The bit that distinguishes the stream of an attempt's checkpoints from that of its result.
const CHECKPOINT_STREAM: u64 = 1 << 63;

impl AttemptId {
    /// Returns the number of the bulk stream on which this attempt's checkpoints are sent.
    pub fn checkpoint_stream(self) -> u64 {
        self.stream() | CHECKPOINT_STREAM
    }

    /// Returns the attempt whose checkpoints a bulk stream carries, or `None` if it carries a result.
    pub fn from_checkpoint_stream(stream: u64) -> Option<Self> {
        (stream & CHECKPOINT_STREAM != 0).then(|| Self::from_stream(stream & !CHECKPOINT_STREAM))
    }

    /// Returns the number that names this attempt's bulk stream on a session.
    pub fn stream(self) -> u64 {
        u64::from(self.epoch.0) << 32 | u64::from(self.number)
    }

    /// Returns the attempt whose bulk stream has this number.
    pub fn from_stream(stream: u64) -> Self {
        Self { epoch: Epoch((stream >> 32) as u32), number: stream as u32 }
    }

    /// Reads an attempt as it is written for people.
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
    fn an_attempt_and_its_stream_name_each_other() {
        let attempt = AttemptId { epoch: Epoch(7), number: u32::MAX };
        assert_eq!(AttemptId::from_stream(attempt.stream()), attempt);
    }

    #[test]
    fn an_attempt_is_read_as_it_was_written() {
        let attempt = AttemptId { epoch: Epoch(7), number: 12 };
        assert_eq!(AttemptId::parse(&attempt.to_string()), Some(attempt));
        assert_eq!(["", "7", "7-", "a-b"].map(AttemptId::parse), [None; 4]);
    }

    #[test]
    fn a_batch_id_is_four_or_more_letters_and_digits() {
        assert!(BatchId::parse("k3f9").is_some());
        for wrong in ["k3f", "K3F9", "k3f9/", "../x", ""] {
            assert_eq!(BatchId::parse(wrong), None, "{wrong}");
        }
        assert!(BatchId::parse(BatchId::from_random(u64::MAX).as_str()).is_some());
    }
}
