//! Rate-limits the log output of service replicas.
//!
//! Logs must never delay other messages, so excess output is dropped and only its size is reported.

use std::collections::BTreeMap;

use titan_proto::id::TaskId;
use titan_proto::message::ToManager;
use titan_proto::time::Timestamp;

/// Capacity of the token bucket.
const MAX_BURST_BYTES: u64 = 1 << 20;
/// The sustained rate of log output.
const REFILL_BYTES_PER_SEC: u64 = 256 << 10;

/// A token bucket that all replicas on the host share.
#[derive(Debug)]
pub(super) struct ServiceLogLimiter {
    available_bytes: u64,
    refilled_at: Timestamp,
    /// Number of bytes that were dropped for each replica since its last forwarded message. A replica is identified by
    /// its task.
    dropped_bytes: BTreeMap<TaskId, u64>,
}

impl Default for ServiceLogLimiter {
    fn default() -> Self {
        Self { available_bytes: MAX_BURST_BYTES, refilled_at: Timestamp::default(), dropped_bytes: BTreeMap::new() }
    }
}

impl ServiceLogLimiter {
    /// Returns the message that forwards a replica's output, or `None` if the output exceeds the limit and is dropped.
    ///
    /// The bucket is not refilled while the agent is disconnected.
    pub(super) fn admit(
        &mut self,
        now: Timestamp,
        is_connected: bool,
        task: TaskId,
        text: Vec<u8>,
    ) -> Option<ToManager> {
        if is_connected {
            let elapsed_ms = u64::try_from(now.since(self.refilled_at).as_millis()).unwrap_or(u64::MAX);
            self.available_bytes = self
                .available_bytes
                .saturating_add(elapsed_ms.saturating_mul(REFILL_BYTES_PER_SEC) / 1_000)
                .min(MAX_BURST_BYTES);
        }
        self.refilled_at = now;
        let text_len = text.len() as u64;
        let Some(remaining_bytes) = self.available_bytes.checked_sub(text_len) else {
            *self.dropped_bytes.entry(task).or_default() += text_len;
            return None;
        };
        self.available_bytes = remaining_bytes;
        Some(ToManager::ReplicaOutput { task, text, dropped_bytes: self.dropped_bytes.remove(&task).unwrap_or(0) })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use titan_proto::id::JobId;

    use super::*;

    const CONNECTED: bool = true;
    const DISCONNECTED: bool = false;

    #[test]
    fn excess_output_is_dropped_and_counted() {
        let mut limiter = ServiceLogLimiter::default();
        let mut now = Timestamp::default();
        let task = TaskId { job: JobId(0), index: 1 };
        let mut log_64_kib = |now, is_connected| limiter.admit(now, is_connected, task, vec![0; 64 << 10]);
        // Sixteen messages empty the 1 MiB bucket.
        for _ in 0..16 {
            assert!(matches!(log_64_kib(now, CONNECTED), Some(ToManager::ReplicaOutput { dropped_bytes: 0, .. })));
        }
        assert_eq!((log_64_kib(now, CONNECTED), log_64_kib(now, CONNECTED)), (None, None));
        now = now + Duration::from_secs(9);
        assert_eq!(log_64_kib(now, DISCONNECTED), None, "no refill while disconnected");
        now = now + Duration::from_secs(1);
        assert!(
            matches!(log_64_kib(now, CONNECTED), Some(ToManager::ReplicaOutput { dropped_bytes, .. }) if dropped_bytes == 3 * (64 << 10))
        );
    }
}
