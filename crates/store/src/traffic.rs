//! Bytes exchanged with each host, according to a batch's journal.

use titan_collections::SortedMap;
use titan_manager::Record;
use titan_manager::journal::{Aside, Entry, Traffic};

#[derive(Debug, Default)]
pub struct Traffics {
    counted: SortedMap<u32, Traffic>,
    /// Bytes of the results of COMPLETED tasks.
    results: SortedMap<u32, u64>,
}

impl Traffics {
    pub fn add(&mut self, entry: &Entry) {
        match entry {
            Entry::Aside { aside: Aside::Moved { host, traffic }, .. } => {
                *self.counted.entry(host.0).or_default() += *traffic;
            }
            Entry::Manager { record: Record::Ended { end, summary: Some(summary) }, .. } => {
                if let Some(host) = end.host {
                    *self.results.entry(host.0).or_default() += summary.bytes;
                }
            }
            _ => {}
        }
    }

    /// Returns the bytes that went to a host. None: titan 0.1.0 ran the batch, and didn't count them.
    pub fn sent_bytes(&self, host: u32) -> Option<u64> {
        (!self.counted.is_empty()).then(|| self.counted.get(&host).map_or(0, |traffic| traffic.sent_bytes))
    }

    /// Returns the bytes that came from a host: at least its results, also if nobody counted or a titan was killed before it noted the last.
    pub fn received_bytes(&self, host: u32) -> u64 {
        let counted = self.counted.get(&host).map_or(0, |traffic| traffic.received_bytes);
        counted.max(self.results.get(&host).copied().unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use titan_manager::HostId;
    use titan_manager::journal::Traffic;

    use super::*;

    #[test]
    fn what_went_to_hosts_is_unknown_only_where_nobody_counted() {
        let mut traffics = Traffics::default();
        assert_eq!((traffics.sent_bytes(0), traffics.received_bytes(0)), (None, 0));
        for sent_bytes in [5, 7] {
            let traffic = Traffic { sent_bytes, received_bytes: 1 };
            traffics.add(&Entry::Aside { aside: Aside::Moved { host: HostId(1), traffic }, at_ms: 0 });
        }
        assert_eq!(
            (traffics.sent_bytes(0), traffics.sent_bytes(1), traffics.received_bytes(1)),
            (Some(0), Some(12), 2)
        );
    }
}
