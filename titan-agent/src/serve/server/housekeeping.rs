//! The server's periodic work: checking timeouts, measuring the host's load and capacity, and propagating the lease to
//! the watcher and the executors.

use std::time::{Duration, Instant};

use titan_platform::machine::{available_memory_bytes, load_average};
use titan_platform::tree;
use titan_proto::message::ToManager;
use titan_proto::time::Timestamp;

use super::AgentServer;
use super::executors::Executors;
use crate::core::{AgentEvent, AttemptCompletion};
use crate::executor::AttemptEvent;
use crate::serve::connection::ConnectionPhase;
use crate::serve::error::ServeError;

const LOAD_REPORT_INTERVAL: Duration = Duration::from_secs(1);
const CAPACITY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl AgentServer {
    /// Performs the periodic checks. Called on every tick.
    pub(super) fn run_housekeeping(&mut self) -> Result<(), ServeError> {
        crate::suspension::tick();
        tree::reap_orphans();
        if let Some(executors) = &self.executors {
            executors.run_maintenance();
        }
        if self.now().since(self.capacity_checked_at) >= CAPACITY_CHECK_INTERVAL {
            self.check_capacity()?;
        }
        self.report_lease();
        self.update_start_deadline();
        if rustix::process::getppid() != self.watcher_pid {
            return Err(ServeError::WatcherExited);
        }
        if self.reports_load && self.now().since(self.load_reported_at) >= LOAD_REPORT_INTERVAL {
            self.report_load();
        }
        let handshake_timed_out = |phase: &ConnectionPhase| matches!(phase, ConnectionPhase::Handshaking { deadline, .. } if Instant::now() > *deadline);
        if self.connection.as_ref().is_some_and(|connection| handshake_timed_out(&connection.phase)) {
            return self.reject_connection(ServeError::HandshakeTimeout);
        }
        if self.manager_session.is_none()
            && self.connection.is_none()
            && Instant::now() > self.first_connection_deadline
        {
            return Err(ServeError::ConnectTimeout);
        }
        Ok(())
    }

    /// Fails the attempts that have waited too long for system resources. Returns true if there were any.
    pub(super) fn fail_starved_attempts(&mut self) -> Result<bool, ServeError> {
        let starved = self.executors.as_ref().map(Executors::take_starved).unwrap_or_default();
        let any_starved = !starved.is_empty();
        for (attempt, outcome) in starved {
            self.on_attempt_event(attempt, AttemptEvent::Finished(AttemptCompletion::without_process(outcome)))?;
        }
        Ok(any_starved)
    }

    /// Re-estimates the host's capacity, which depends on everything else that runs on the host.
    pub(super) fn check_capacity(&mut self) -> Result<(), ServeError> {
        self.capacity_checked_at = self.now();
        let running = self.agent.running_count() as u32;
        let Some(executors) = &mut self.executors else { return Ok(()) };
        let (capacity, reason) = executors.update_capacity(running);
        self.drive_agent(AgentEvent::CapacityMeasured { capacity, reason })
    }

    /// Reports the lease to the watcher if it has changed since the last report.
    pub(super) fn report_lease(&mut self) {
        let (renewed_at, lease) = self.agent.lease();
        let now = self.now();
        if let Some(reporter) = &mut self.lease_reporter
            && (renewed_at, lease) != self.reported_lease
        {
            reporter.report((!lease.is_zero()).then(|| lease.saturating_sub(now.since(renewed_at))));
            self.reported_lease = (renewed_at, lease);
        }
    }

    /// Passes the lease's expiry to the executors, so that no waiting attempt starts after it even if the event loop is
    /// delayed.
    pub(super) fn update_start_deadline(&self) {
        let (renewed_at, lease) = self.agent.lease();
        let expiry = self.start_uptime + (renewed_at + lease).since(Timestamp::default());
        let deadline = (!lease.is_zero()).then_some(expiry);
        if let Some(executors) = &self.executors {
            executors.set_start_deadline(deadline);
        }
    }

    pub(super) fn report_load(&mut self) {
        self.load_reported_at = self.now();
        let measurement = load_average().and_then(|average| Ok(((average * 100.0) as u32, available_memory_bytes()?)));
        let (load_hundredths, free_memory_bytes) = measurement.unwrap_or_else(|error| {
            self.reports_load = false;
            let text = format!("limits on load and free memory are not enforced: cannot measure them: {error}");
            self.send(&ToManager::Warning { text });
            (0, u64::MAX)
        });
        self.send(&ToManager::Load { load_hundredths, free_memory_bytes });
    }
}
