//! Sums the bytes exchanged with each host, from a batch's journal.

use std::collections::BTreeMap;

use titan_manager::ManagerRecord;
use titan_manager::journal::{HostTraffic, JournalEntry, TimelineEvent};

/// Traffic totals, keyed by host ID.
#[derive(Debug, Default)]
pub struct TrafficTotals {
    /// Sum of each host's `BytesTransferred` events.
    recorded_traffic: BTreeMap<u32, HostTraffic>,
    /// Total size of the results of the tasks that completed on each host.
    result_bytes: BTreeMap<u32, u64>,
}

impl TrafficTotals {
    pub fn add(&mut self, entry: &JournalEntry) {
        match entry {
            JournalEntry::Timeline { event: TimelineEvent::BytesTransferred { host, traffic }, .. } => {
                *self.recorded_traffic.entry(host.0).or_default() += *traffic;
            }
            JournalEntry::Manager {
                record: ManagerRecord::TaskFinished { outcome, summary: Some(summary) }, ..
            } => {
                if let Some(host) = outcome.host {
                    *self.result_bytes.entry(host.0).or_default() += summary.size_bytes;
                }
            }
            _ => {}
        }
    }

    /// Returns the bytes sent to a host, or `None` if the journal has no traffic entries. Titan 0.1.0 did not write
    /// any.
    pub fn sent_bytes(&self, host_id: u32) -> Option<u64> {
        if self.recorded_traffic.is_empty() {
            return None;
        }
        Some(self.recorded_traffic.get(&host_id).map_or(0, |traffic| traffic.sent_bytes))
    }

    /// Returns the bytes received from a host.
    ///
    /// The recorded traffic is too low if the journal has no traffic entries, or if the process was killed before it
    /// recorded the latest traffic. The total size of the host's results is therefore used as a lower bound.
    pub fn received_bytes(&self, host_id: u32) -> u64 {
        let recorded_bytes = self.recorded_traffic.get(&host_id).map_or(0, |traffic| traffic.received_bytes);
        recorded_bytes.max(self.result_bytes.get(&host_id).copied().unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use titan_manager::HostId;
    use titan_manager::journal::HostTraffic;

    use super::*;

    #[test]
    fn sent_bytes_are_unknown_only_without_traffic_entries() {
        let mut totals = TrafficTotals::default();
        assert_eq!((totals.sent_bytes(0), totals.received_bytes(0)), (None, 0));
        for sent_bytes in [5, 7] {
            let traffic = HostTraffic { sent_bytes, received_bytes: 1 };
            totals.add(&JournalEntry::Timeline {
                event: TimelineEvent::BytesTransferred { host: HostId(1), traffic },
                at_ms: 0,
            });
        }
        assert_eq!((totals.sent_bytes(0), totals.sent_bytes(1), totals.received_bytes(1)), (Some(0), Some(12), 2));
    }
}
