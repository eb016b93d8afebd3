//! The event loop's periodic work: checking timeouts, measuring the host's load and capacity, and passing the lease's
//! expiry to the executors and to the watcher (the parent process that enforces the lease).

use std::time::{Duration, Instant};

use titan_platform::machine::{available_memory_bytes, load_average};
use titan_platform::tree;
use titan_proto::message::{ToManager, TransferSample};
use titan_proto::time::Timestamp;

use super::AgentServer;
use super::executors::Executors;
use crate::attempt_events::AttemptEvent;
use crate::core::{AgentEvent, AttemptCompletion};
use crate::serve::connection::ConnectionPhase;
use crate::serve::error::ServeError;

const LOAD_REPORT_INTERVAL: Duration = Duration::from_secs(1);
const CAPACITY_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const FILE_PROTECTION_INTERVAL: Duration = Duration::from_secs(1);

impl AgentServer {
    /// Performs the periodic checks. Called on every tick.
    pub(super) fn run_housekeeping(&mut self) -> Result<(), ServeError> {
        crate::suspension::tick();
        tree::reap_orphans();
        if let Some(executors) = &mut self.executors {
            executors.run_maintenance();
            let exited_attempts = executors.commands.exited_attempts().chain(self.agent.unacknowledged_ids());
            let attempts = executors.slow_results.poll(exited_attempts);
            if !attempts.is_empty() {
                self.send(&ToManager::SendingResults { attempts });
            }
        }
        if self.now().since(self.capacity_checked_at) >= CAPACITY_CHECK_INTERVAL {
            self.check_capacity()?;
        }
        if self.now().since(self.files_protected_at) >= FILE_PROTECTION_INTERVAL {
            self.protect_files();
        }
        self.report_lease();
        self.update_start_deadline();
        if rustix::process::getppid() != self.watcher_pid {
            return Err(ServeError::WatcherExited);
        }
        if self.reports_load && self.now().since(self.load_reported_at) >= LOAD_REPORT_INTERVAL {
            self.report_load();
        }
        if self.connection.is_some() && self.transfer_reporter.is_due(self.now()) {
            self.report_transfers();
        }
        let handshake_timed_out = |phase: &ConnectionPhase| match phase {
            ConnectionPhase::Handshaking { deadline } => Instant::now() > *deadline,
            ConnectionPhase::Established => false,
        };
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

    /// Locks the agent's directories against cleaners, and recreates its socket if one has removed it nevertheless.
    fn protect_files(&mut self) {
        self.files_protected_at = self.now();
        self.scratch.lock_dirs();
        let Some(socket) = &self.socket else { return };
        // A failure is retried at the next check. Until then, no other agent starts, because this one is still running.
        if !socket.is_listening()
            && let Ok(listener) = socket.listen()
        {
            let _ = super::accept_connections(listener, self.event_sender.clone());
        }
        self.scratch.dir_locks.hold(socket.dir());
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

    /// Re-estimates how many tasks the host can run at once, which depends on everything else that runs on the host.
    pub(super) fn check_capacity(&mut self) -> Result<(), ServeError> {
        self.capacity_checked_at = self.now();
        let running_tasks = self.agent.running_count() as u32;
        let Some(executors) = &mut self.executors else { return Ok(()) };
        let (capacity, reason) = executors.update_capacity(running_tasks);
        self.drive_agent(AgentEvent::CapacityMeasured { capacity, reason })
    }

    /// Reports the remaining lease to the watcher if the lease has changed since the last report.
    ///
    /// A lease duration of zero means that the lease never expires.
    pub(super) fn report_lease(&mut self) {
        let (renewed_at, lease_duration) = self.agent.lease();
        let now = self.now();
        if let Some(reporter) = &mut self.lease_reporter
            && (renewed_at, lease_duration) != self.reported_lease
        {
            reporter.report((!lease_duration.is_zero()).then(|| lease_duration.saturating_sub(now.since(renewed_at))));
            self.reported_lease = (renewed_at, lease_duration);
        }
    }

    /// Passes the lease's expiry to the executors, so that no waiting attempt starts after the expiry even if the event
    /// loop is delayed.
    pub(super) fn update_start_deadline(&self) {
        let (renewed_at, lease_duration) = self.agent.lease();
        let expiry_uptime = self.start_uptime + (renewed_at + lease_duration).since(Timestamp::default());
        let deadline = (!lease_duration.is_zero()).then_some(expiry_uptime);
        if let Some(executors) = &self.executors {
            executors.set_start_deadline(deadline);
        }
    }

    fn report_transfers(&mut self) {
        let results = TransferSample {
            transferred_bytes: self.session.take_delivered_bulk_bytes(),
            remaining_bytes: self.session.unacked_bulk_bytes() + self.output_budget.spilled_bytes(),
        };
        if let Some(report) = self.transfer_reporter.report(self.now(), results) {
            self.send(&ToManager::Transfers(report));
        }
    }

    pub(super) fn report_load(&mut self) {
        self.load_reported_at = self.now();
        let measurement = load_average().and_then(|average| Ok(((average * 100.0) as u32, available_memory_bytes()?)));
        let (load_hundredths, free_memory_bytes) = measurement.unwrap_or_else(|error| {
            self.reports_load = false;
            let text = format!("limits on load and free memory are not enforced: cannot measure them: {error}");
            self.send(&ToManager::Warning { text });
            // Report an idle host with unlimited memory, so that no limit applies.
            (0, u64::MAX)
        });
        self.send(&ToManager::Load { load_hundredths, free_memory_bytes });
    }
}
