//! What a batch's chronicle tells beside its tasks: why these waited, and when hosts took no part. Batches of titan 0.1.0 have none.

use titan_collections::SortedMap;
use titan_manager::HostId;
use titan_manager::journal::Aside;

/// Times are in milliseconds since 1970.
#[derive(Debug, Default)]
pub(super) struct Chronicle {
    /// Reasons for which tasks waited, each list with the time from which on it holds.
    pub(super) waits: Vec<(u64, Vec<String>)>,
    pub(super) outages: Vec<Outage>,
    /// Hosts that tried a task which took long elsewhere, and when.
    pub(super) helps: Vec<(HostId, u64)>,
    /// Most tasks that each host was to run at once.
    pub(super) slots: SortedMap<HostId, u32>,
    /// Hosts that take no part, why, and since when.
    out: SortedMap<HostId, (&'static str, u64)>,
}

/// A time in which a host took no part.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Outage {
    pub(super) host: HostId,
    pub(super) why: &'static str,
    pub(super) from_ms: u64,
    pub(super) to_ms: u64,
}

impl Chronicle {
    pub(super) fn add(&mut self, aside: Aside, at_ms: u64) {
        match aside {
            Aside::Waits(why) => self.waits.push((at_ms, why)),
            Aside::Away(host) => drop(self.out.insert(host, ("was disconnected", at_ms))),
            Aside::Quarantined(host) => {
                self.out.insert(host, ("was quarantined", at_ms));
            }
            Aside::Back(host) => {
                let ended = self.out.remove(&host);
                self.outages.extend(ended.map(|(why, from_ms)| Outage { host, why, from_ms, to_ms: at_ms }));
            }
            Aside::Helps(host) => self.helps.push((host, at_ms)),
            Aside::Slots { host, slots } => {
                let most = self.slots.entry(host).or_default();
                *most = slots.max(*most);
            }
            Aside::Moved { .. }
            | Aside::InVain { .. }
            | Aside::LeftRunning { .. }
            | Aside::KeptFiles { .. }
            | Aside::StrayProcesses { .. }
            | Aside::Warning { .. } => {}
        }
    }

    /// Ends all that lasts: the titan that noted it has ended, or nothing later is known.
    pub(super) fn close(&mut self, at_ms: u64) {
        if self.waits.last().is_some_and(|(_, why)| !why.is_empty()) {
            self.waits.push((at_ms, Vec::new()));
        }
        let out = std::mem::take(&mut self.out);
        self.outages.extend(out.into_iter().map(|(host, (why, from_ms))| Outage {
            host,
            why,
            from_ms,
            to_ms: at_ms.max(from_ms),
        }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_lasts_ends_with_the_titan_that_noted_it() {
        let mut chronicle = Chronicle::default();
        let host = HostId(1);
        let waits = vec!["b waits for a".to_owned()];
        chronicle.add(Aside::Waits(waits.clone()), 10);
        chronicle.add(Aside::Away(host), 20);
        chronicle.close(30);
        chronicle.add(Aside::Quarantined(host), 50);
        chronicle.add(Aside::Back(host), 60);
        chronicle.close(70);
        assert_eq!(chronicle.waits, [(10, waits), (30, vec![])]);
        let spans: Vec<(u64, u64)> = chronicle.outages.iter().map(|outage| (outage.from_ms, outage.to_ms)).collect();
        assert_eq!(spans, [(20, 30), (50, 60)]);
    }
}
