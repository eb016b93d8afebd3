//! Injects faults, and heals each on a thread of its own, so that a blocked titan command cannot prolong a fault.

use std::collections::BTreeMap;
use std::thread::{self, Scope, ScopedJoinHandle};
use std::time::Duration;

use titan_tests::scene::daemons::SERVE;
use titan_tests::testbed::{Host, Signal};

use super::oracle::Outage;
use super::schedule::Fault;
use super::tasks::now;

/// The faults of a run. A host has at most one at a time.
pub(super) struct Faults<'scope, 'env> {
    scope: &'scope Scope<'scope, 'env>,
    active: BTreeMap<&'env str, ScopedJoinHandle<'scope, Outage>>,
    healed: Vec<Outage>,
}

impl<'scope, 'env> Faults<'scope, 'env> {
    pub(super) fn new(scope: &'scope Scope<'scope, 'env>) -> Self {
        Self { scope, active: BTreeMap::new(), healed: Vec::new() }
    }

    /// Waits until the host's previous fault is healed, and injects this one.
    pub(super) fn inject(&mut self, host: &'env Host, fault: Fault, duration: Duration) {
        self.healed.extend(self.active.remove(host.name()).map(join));
        let from = now();
        match fault {
            Fault::KillDaemon => drop(host.signal(SERVE, Signal::KILL)),
            Fault::FreezeDaemon => drop(host.freeze(SERVE)),
            Fault::Cut => host.cut(),
            Fault::PowerOff => host.power_off(),
            Fault::FillDisk => host.fill_state_disk(),
        }
        let healer = self.scope.spawn(move || {
            thread::sleep(duration);
            match fault {
                // The supervisor restarts the daemon.
                Fault::KillDaemon => {}
                Fault::FreezeDaemon => drop(host.thaw(SERVE)),
                Fault::Cut => host.heal(),
                Fault::PowerOff => host.power_on(),
                Fault::FillDisk => host.free_state_disk(),
            }
            Outage { host: host.name().to_owned(), fault, from, until: now() }
        });
        self.active.insert(host.name(), healer);
    }

    /// Records a fault that the caller has injected and healed.
    pub(super) fn record(&mut self, outage: Outage) {
        self.healed.push(outage);
    }

    pub(super) fn are_healed(&self) -> bool {
        self.active.values().all(ScopedJoinHandle::is_finished)
    }

    /// True if any fault has been injected so far.
    pub(super) fn have_occurred(&self) -> bool {
        !self.active.is_empty() || !self.healed.is_empty()
    }

    /// Waits until all faults are healed, and returns every outage so far.
    pub(super) fn wait_until_healed(&mut self) -> &[Outage] {
        self.healed.extend(std::mem::take(&mut self.active).into_values().map(join));
        &self.healed
    }
}

fn join(healer: ScopedJoinHandle<'_, Outage>) -> Outage {
    healer.join().expect("the fault can be healed")
}
