//! Lets a worker's lease grow with the work at stake, so that long tasks survive when the manager's machine sleeps.
//!
//! The lease doubles until it covers the age of the worker's oldest running attempt, and returns to the configured one
//! when that attempt has ended. A dead host thus delays a task by about as long as the task had run.
//!
//! An increase is journaled before it is sent, and a decrease only after the agent has confirmed it. The journal
//! therefore always has the longest lease that may hold on each host, and every later manager waits for that long.

use std::collections::BTreeMap;
use std::time::Duration;

use titan_proto::message::ToAgent;

use super::Manager;
use crate::effect::ManagerEffect;
use crate::event::{HostId, WorkerId};
use crate::saved_state::SavedState;
use crate::state::leases::AgentLease;
use crate::worker::Worker;

impl Manager {
    /// Returns the hosts that have not confirmed the end of their attempts, each with the time for which the attempts
    /// may keep running if the host cannot be reached again.
    pub fn unconfirmed_hosts(&self) -> BTreeMap<HostId, Duration> {
        let busy_workers = self.workers.values().filter(|worker| !worker.attempts.is_empty());
        let expiries = busy_workers.map(|worker| (worker.host, worker.last_seen + self.lease(worker.host)));
        let remaining_times =
            self.leases.unconfirmed().chain(expiries).map(|(host, expires_at)| (host, expires_at.since(self.now)));
        remaining_times.filter(|(_, remaining_time)| !remaining_time.is_zero()).collect()
    }

    /// Returns how long an agent on this host may keep running without contact with a manager.
    pub(super) fn lease(&self, host: HostId) -> Duration {
        self.config.lease.max(self.leases.longest(host))
    }

    /// Returns the time without contact after which the session with this host is closed.
    pub(super) fn session_timeout(&self, host: HostId) -> Duration {
        self.config.session_timeout().max(self.lease(host))
    }

    /// Returns how long the batch waits for disconnected hosts.
    pub(super) fn host_wait_timeout(&self) -> Duration {
        let grown_lease = self.config.waits_for_grown_leases.then(|| self.leases.longest_overall());
        self.config.host_wait_timeout.max(grown_lease.unwrap_or_default())
    }

    /// Grants a new worker the lease that its adopted attempts need.
    pub(super) fn start_lease(&mut self, worker: WorkerId, is_sole_agent: bool) {
        self.leases.add_agent(self.workers[&worker].host, self.config.lease, is_sole_agent);
        self.adjust_lease(worker);
    }

    pub(super) fn adjust_leases(&mut self) {
        // A grant to an unresponsive worker would not arrive, but the manager would have to wait for it to expire.
        for worker in self.workers.ids_where(Worker::is_healthy) {
            self.adjust_lease(worker);
        }
    }

    fn adjust_lease(&mut self, worker: WorkerId) {
        let host = self.workers[&worker].host;
        let lease = self.needed_lease(&self.workers[&worker]);
        match self.leases.agent_lease(host) {
            Some(AgentLease::Confirmed(current_lease)) if current_lease == lease => return,
            Some(AgentLease::Requested(_)) | None => return,
            Some(AgentLease::Confirmed(_) | AgentLease::Unknown) => {}
        }
        if self.leases.request(host, lease) {
            self.save_state(SavedState::Lease { host, lease });
        }
        let lease_ms = u64::try_from(lease.as_millis()).unwrap_or(u64::MAX);
        self.effects.push(ManagerEffect::Send { worker, message: ToAgent::SetLease { lease_ms } });
    }

    pub(super) fn on_lease_set(&mut self, worker: WorkerId) {
        let host = self.workers[&worker].host;
        if self.leases.confirm(host) {
            self.save_state(SavedState::Lease { host, lease: self.leases.longest(host) });
        }
        self.adjust_lease(worker);
    }

    fn needed_lease(&self, worker: &Worker) -> Duration {
        // A Slurm node or a pod costs its owner for as long as an abandoned agent runs.
        if worker.capacity.allocation.is_some() {
            return self.config.lease;
        }
        let Some(max_lease) = self.config.max_lease else { return self.config.lease };
        let live_attempts = self.workers.attempts_of(worker).filter(|assignment| assignment.phase.is_live());
        let ages = live_attempts
            .filter_map(|assignment| Some(self.now.since(assignment.started_at?) + assignment.uncounted_time));
        // The lease must suffice until the next tick has had the chance to extend it.
        let age = ages.max().map_or(Duration::ZERO, |age| age + self.config.tick_interval * 2);
        let mut lease = self.config.lease;
        while !lease.is_zero() && lease < age.min(max_lease) {
            lease = lease.saturating_mul(2).min(max_lease);
        }
        lease
    }
}
