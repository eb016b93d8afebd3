//! What services write, on its way to their logs. It must never keep anything else waiting, so what is too much is left out and counted.

use titan_collections::SortedMap;
use titan_proto::id::TaskId;
use titan_proto::message::ToManager;
use titan_proto::time::Timestamp;

/// Most bytes that are sent at once, and in the long run in a second.
const MOST_BYTES: u64 = 1 << 20;
const BYTES_PER_S: u64 = 256 << 10;

/// Bound on what services may write to their logs.
#[derive(Debug)]
pub(super) struct Said {
    /// Number of bytes that may be sent now.
    left: u64,
    counted_at: Timestamp,
    /// Number of bytes of each replica that were left out since the last message.
    missing: SortedMap<TaskId, u64>,
}

impl Default for Said {
    fn default() -> Self {
        Self { left: MOST_BYTES, counted_at: Timestamp::default(), missing: SortedMap::new() }
    }
}

impl Said {
    /// Returns the message for what a replica has written. None: it is left out. While nobody hears the agent, nothing is added to what
    /// may be sent.
    pub(super) fn take(&mut self, now: Timestamp, is_heard: bool, task: TaskId, text: Vec<u8>) -> Option<ToManager> {
        if is_heard {
            let since = u64::try_from(now.since(self.counted_at).as_millis()).unwrap_or(u64::MAX);
            self.left = self.left.saturating_add(since.saturating_mul(BYTES_PER_S) / 1_000).min(MOST_BYTES);
        }
        self.counted_at = now;
        let bytes = text.len() as u64;
        let Some(left) = self.left.checked_sub(bytes) else {
            *self.missing.entry(task).or_default() += bytes;
            return None;
        };
        self.left = left;
        Some(ToManager::Wrote { task, text, missing: self.missing.remove(&task).unwrap_or(0) })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use titan_proto::id::JobId;

    use super::*;

    #[test]
    fn what_is_too_much_is_left_out_and_counted() {
        let mut said = Said::default();
        let mut now = Timestamp::default();
        let task = TaskId { job: JobId(0), index: 1 };
        let mut write = |now, is_heard| said.take(now, is_heard, task, vec![0; 64 << 10]);
        for _ in 0..16 {
            assert!(matches!(write(now, true), Some(ToManager::Wrote { missing: 0, .. })));
        }
        assert_eq!((write(now, true), write(now, true)), (None, None));
        now = now + Duration::from_secs(9);
        assert_eq!(write(now, false), None, "nobody hears it");
        now = now + Duration::from_secs(1);
        assert!(matches!(write(now, true), Some(ToManager::Wrote { missing, .. }) if missing == 3 * (64 << 10)));
    }
}
