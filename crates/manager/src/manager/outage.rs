//! Keeps the manager's own outages from causing reruns.
//!
//! When the manager's machine sleeps or loses its network, all hosts fall silent together, but they time out and return
//! one by one. The silence of a host therefore proves nothing while no other host responds either, nor for
//! [`crate::ManagerConfig::unhealthy_after`] after the first one is back. Its tasks do not run again until a launch
//! there has failed after that time.

use std::collections::BTreeSet;
use std::time::Duration;

use titan_proto::id::TaskId;

use super::Manager;
use crate::event::HostId;
use crate::state::fencing::AwaitedAgent;
use crate::state::hosts::HostAvailability;

/// Time within which the next launch on a disconnected host has succeeded or failed. It covers the longest pause between
/// launches. The limit matters only for a host that is not launched again.
const MAX_RELAUNCH_WAIT: Duration = Duration::from_secs(120);

impl Manager {
    /// Returns true if all hosts have been silent for so long that the manager is probably cut off. This is the case
    /// before any of them becomes UNHEALTHY.
    fn has_lost_contact(&self) -> bool {
        self.lost_attempts.silence(self.now) > self.max_silence()
    }

    fn max_silence(&self) -> Duration {
        (self.config.unhealthy_after / 2).max(self.config.heartbeat_interval * 3 / 2)
    }

    /// Returns true if a host that connects now has been out of reach. A host that was just added has not.
    pub(super) fn is_returning(&self, host: HostId) -> bool {
        let launch_time = self.hosts.first_launch_start(host).map(|started_at| self.now.since(started_at));
        self.hosts.was_tried(host) || launch_time.is_some_and(|launch_time| launch_time > self.max_silence())
    }

    /// Returns true if no host is known to be reachable.
    pub(super) fn is_cut_off(&self) -> bool {
        self.workers.healthy_count() == 0 || self.has_lost_contact()
    }

    /// Returns true if the manager has lost contact, or has regained it so recently that hosts may still be reconnecting.
    pub(super) fn is_in_outage(&self) -> bool {
        self.has_lost_contact() || self.lost_attempts.expects_hosts_back(self.now)
    }

    /// Records contact with a host. `ends_outage` is true if the host is the first to return.
    pub(super) fn record_host_contact(&mut self, host: HostId, ends_outage: bool) {
        if ends_outage {
            self.wait_for_other_hosts(host);
        }
        self.lost_attempts.record_contact(self.now);
    }

    /// Gives the hosts other than `first_host` time to report before their tasks run again.
    fn wait_for_other_hosts(&mut self, first_host: HostId) {
        let is_expected = |host: HostId| host != first_host && self.hosts.get(&host) != Some(&HostAvailability::Down);
        let mut released_tasks = self.lost_attempts.take_cut_off();
        released_tasks.retain(|host, _| is_expected(*host));
        // These holds may be about to expire.
        let holds =
            self.fencing.holds().filter(|hold| is_expected(hold.host) && self.hosts.worker_on(hold.host).is_none());
        let held_tasks: Vec<_> = holds.map(|hold| (hold.host, hold.tasks.clone())).collect();
        let has_other_workers = self.workers.values().any(|worker| worker.host != first_host);
        if has_other_workers || !released_tasks.is_empty() || !held_tasks.is_empty() {
            self.lost_attempts.expect_hosts_until(self.now + self.config.unhealthy_after);
        }
        // A host's next launch may be some time away. Its failure ends the wait.
        let max_wait = self.config.unhealthy_after + MAX_RELAUNCH_WAIT;
        for (host, tasks) in held_tasks {
            self.hold_for_returning_host(host, tasks, max_wait);
        }
        for (host, tasks) in released_tasks {
            self.hold_for_returning_host(host, tasks, max_wait.max(self.config.lease));
        }
    }

    /// Holds back the pending ones among the tasks of a host that is expected back after an outage.
    pub(super) fn hold_for_returning_host(&mut self, host: HostId, mut tasks: BTreeSet<TaskId>, max_wait: Duration) {
        tasks.retain(|task| self.jobs.is_pending(*task) && !self.is_stopping());
        self.hold_until_reconnected(host, tasks, max_wait);
    }

    /// Holds back tasks, which may already be queued for a rerun, until their host reports or a launch there fails.
    pub(super) fn hold_until_reconnected(&mut self, host: HostId, tasks: BTreeSet<TaskId>, max_wait: Duration) {
        for &task in &tasks {
            self.cancel_requeue(task);
            self.queue.remove(task);
        }
        self.hold_tasks(AwaitedAgent::Reconnecting(host), host, tasks, max_wait);
    }

    /// Stops waiting for the results on a host whose launch has failed, unless the host has more time to reconnect.
    pub(super) fn stop_waiting_after_failed_launch(&mut self, host: HostId) {
        let is_adopting_from_host = self.recovery.awaits(host) && self.recovery.is_adopting();
        if is_adopting_from_host || self.lost_attempts.expects_hosts_back(self.now) {
            return;
        }
        let agent = AwaitedAgent::Reconnecting(host);
        if self.is_cut_off() {
            self.lost_attempts.record_cut_off(host, self.fencing.held_tasks(agent));
        }
        self.release_hold(agent);
    }
}
