//! Injects faults into hosts, and later heals (reverts) them. Each fault is healed by its own thread, so that a blocked
//! titan command cannot prolong the fault.

use std::collections::BTreeMap;
use std::thread::{self, Scope, ScopedJoinHandle};
use std::time::Duration;

use titan_tests::test_cluster::daemons::SERVE_PATTERN;
use titan_tests::testbed::{Signal, TestHost};

use super::oracle::Outage;
use super::schedule::HostFault;
use super::tasks::now;

/// Tracks the faults of a run. Each host has at most one fault at a time.
pub(super) struct FaultInjector<'scope, 'env> {
    scope: &'scope Scope<'scope, 'env>,
    /// The thread that heals the latest fault of each host, keyed by host name.
    healers: BTreeMap<&'env str, ScopedJoinHandle<'scope, Outage>>,
    /// The periods during which hosts had faults. A fault is added once its healer thread has been joined.
    outages: Vec<Outage>,
}

impl<'scope, 'env> FaultInjector<'scope, 'env> {
    pub(super) fn new(scope: &'scope Scope<'scope, 'env>) -> Self {
        Self { scope, healers: BTreeMap::new(), outages: Vec::new() }
    }

    /// Waits until the host's previous fault is healed, then injects `fault` and schedules its healing after
    /// `duration`.
    pub(super) fn inject(&mut self, host: &'env TestHost, fault: HostFault, duration: Duration) {
        self.outages.extend(self.healers.remove(host.name()).map(join_healer));
        let start = now();
        match fault {
            HostFault::KillDaemon => {
                host.signal_matching(SERVE_PATTERN, Signal::KILL);
            }
            HostFault::FreezeDaemon => {
                host.freeze_matching(SERVE_PATTERN);
            }
            HostFault::Partition => host.partition(),
            HostFault::PowerOff => host.power_off(),
            HostFault::FillDisk => host.fill_state_disk(),
        }
        let healer = self.scope.spawn(move || {
            thread::sleep(duration);
            match fault {
                // Nothing to heal: the daemon's supervisor process restarts the daemon.
                HostFault::KillDaemon => {}
                HostFault::FreezeDaemon => {
                    host.thaw_matching(SERVE_PATTERN);
                }
                HostFault::Partition => host.heal_partition(),
                HostFault::PowerOff => host.power_on(),
                HostFault::FillDisk => host.free_state_disk(),
            }
            Outage { host: host.name().to_owned(), fault, start, end: now() }
        });
        self.healers.insert(host.name(), healer);
    }

    /// Records the outage of a fault that the caller injected and healed without this injector.
    pub(super) fn record_outage(&mut self, outage: Outage) {
        self.outages.push(outage);
    }

    pub(super) fn all_healed(&self) -> bool {
        self.healers.values().all(ScopedJoinHandle::is_finished)
    }

    /// Returns `true` if any fault has been injected so far.
    pub(super) fn any_injected(&self) -> bool {
        !self.healers.is_empty() || !self.outages.is_empty()
    }

    /// Waits until all faults are healed, and returns every outage so far.
    pub(super) fn wait_until_healed(&mut self) -> &[Outage] {
        self.outages.extend(std::mem::take(&mut self.healers).into_values().map(join_healer));
        &self.outages
    }
}

fn join_healer(healer: ScopedJoinHandle<'_, Outage>) -> Outage {
    healer.join().expect("failed to heal a fault")
}
