//! Hosts that are away. They are tried again as long as the batch goes on, but the batch waits for them only for a
//! limited time. When nobody is left to wait for, the batch ends and can be resumed.

use std::time::Duration;

use titan_proto::time::Timestamp;

use super::Manager;
use crate::effect::{Effect, Report};
use crate::event::HostId;
use crate::worker::{Health, HostState, Worker};

/// Time within which an agent that has ended is usually started afresh. A shorter absence isn't reported.
const SHORT: Duration = Duration::from_secs(10);

/// A host that is away.
#[derive(Debug, Clone, Copy)]
pub(super) struct Away {
    /// Its last sign of life, or the batch's beginning.
    since: Timestamp,
    /// True if a start has failed since. A start that is under way is waited for, however long it takes.
    has_failed: bool,
}

impl Manager {
    /// Notes that a host isn't there. The batch waits for it, but not for ever.
    pub(super) fn wait_for_host(&mut self, host: HostId, since: Timestamp) {
        self.away.insert(host, Away { since, has_failed: false });
    }

    /// True if a host is away and isn't expected back at any moment.
    pub(super) fn is_long_away(&self, host: HostId) -> bool {
        self.away.get(&host).is_some_and(|away| away.has_failed || self.now.since(away.since) >= SHORT)
    }

    pub(super) fn on_start_failed(&mut self, host: HostId) {
        if let Some(away) = self.away.get_mut(&host) {
            away.has_failed = true;
        }
    }

    /// Leaves out the time in which this side itself slept.
    pub(super) fn forgive_absences(&mut self, span: Duration) {
        self.away.values_mut().for_each(|away| away.since = self.now.min(away.since + span));
    }

    /// Finds hosts that have been away for too long, and checks whether any host is up. Called at each tick.
    pub(super) fn review_absences(&mut self) {
        if self.config.follows {
            return;
        }
        let patience = self.config.wait_for_hosts;
        let is_late = |worker: &Worker| {
            worker.health == Health::Unhealthy && !worker.is_absent && self.now.since(worker.last_heard) >= patience
        };
        for worker in self.workers.which(is_late) {
            self.workers.change(worker, |worker| worker.is_absent = true);
        }
        for (&host, away) in &self.away {
            if self.hosts[&host] == HostState::Starting && away.has_failed && self.now.since(away.since) >= patience {
                self.hosts.set(host, HostState::Absent);
                self.recheck = true;
            }
        }
        self.notice_absence();
    }

    /// Reports once that no host is up, and how long the batch still waits for one.
    fn notice_absence(&mut self) {
        let is_up = self.workers.healthy() > 0;
        let heard = self.workers.values().map(|worker| worker.last_heard);
        let last = heard.chain(self.away.values().map(|away| away.since)).max();
        let Some(absent) = last.filter(|_| !is_up).map(|last| self.now.since(last)) else {
            self.is_absence_told = false;
            return;
        };
        let is_silent = self.workers.values().any(|worker| worker.health == Health::Unhealthy);
        let is_short = absent < SHORT && !is_silent;
        if self.is_absence_told || is_short || absent >= self.config.wait_for_hosts {
            return;
        }
        self.is_absence_told = true;
        self.effects.push(Effect::Report(Report::NoneUp { span: self.config.wait_for_hosts - absent }));
    }

    /// Gives up everything that workers hold, because the batch doesn't wait for it any more. Workers that are there
    /// still get their goodbye.
    pub(super) fn give_up_workers(&mut self) {
        for worker in self.workers.which(|worker| worker.held() > 0) {
            let is_silent = self.workers[&worker].health == Health::Unhealthy;
            self.on_session_lost(worker, false);
            self.effects.extend(is_silent.then_some(Effect::EndSession { worker }));
        }
    }
}
