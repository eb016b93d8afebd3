//! The running manager's side of a *handover*, in which `titan detach` (the client) passes the batch to a new manager
//! on the hosts. The running manager journals all remaining input values, drains the hosts that the detached batch will
//! not use, and pauses.
//!
//! Every step is reversible. The client commits the handover by writing a [`DetachRecord`]. If the client releases the
//! handover lock without doing so, the batch continues locally.

use std::collections::BTreeSet;
use std::time::Duration;

use titan_manager::{HostId, ManagerEvent};
use titan_store::detached::DetachRecord;
use titan_store::lock;
use titan_store::request::{BatchRequest, BatchResponse, Refusal, RequestEnvelope};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::{BatchDriver, REFRESH_INTERVAL};

/// The handover is rejected if the input is still open and no value has arrived for this long.
const VALUES_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time to read values from a pipe, which may never reach EOF.
const PIPE_TIMEOUT: Duration = Duration::from_secs(60);

type ResponseSender = oneshot::Sender<BatchResponse>;

#[derive(Default)]
pub(super) enum HandoverPhase {
    #[default]
    Inactive,
    /// The manager is reading the remaining input values, and replies once it has them all.
    ReadingValues {
        reply: ResponseSender,
        started_at: Instant,
        /// The number of tasks, and when that number last increased.
        last_growth: (u64, Instant),
    },
    /// The manager is waiting for the attempts on the hosts that are not adopted to finish. It then pauses and replies.
    Draining {
        reply: ResponseSender,
        /// The hosts whose agents the next manager takes over.
        adopted_hosts: BTreeSet<HostId>,
    },
}

impl BatchDriver<'_> {
    pub(super) fn start_reading_values(&mut self, reply: ResponseSender) {
        self.abandon_handover();
        // Lift the limit on how far values are read ahead of the running tasks.
        for job in &self.job_tasks {
            job.set_read_ahead_unbounded(true);
        }
        let now = Instant::now();
        self.handover = HandoverPhase::ReadingValues { reply, started_at: now, last_growth: (0, now) };
    }

    pub(super) fn start_draining(&mut self, adopted_host_names: &[String], reply: ResponseSender) {
        self.abandon_handover();
        let hosts = (0..).map(HostId).zip(self.core.host_names.iter());
        let adopted_hosts: BTreeSet<HostId> =
            hosts.clone().filter(|(_, name)| adopted_host_names.contains(name)).map(|(id, _)| id).collect();
        let drained_hosts: BTreeSet<HostId> =
            hosts.map(|(id, _)| id).filter(|id| !adopted_hosts.contains(id)).collect();
        if let Some(service) = self.core.manager.stateful_service_on(&drained_hosts) {
            let message = format!(
                "service '{service}' runs on a host that a detached batch cannot use, and would lose its data if it \
                 moved, because it lacks stateful = false"
            );
            return drop(reply.send(Err(Refusal::new(message))));
        }
        tracing::info!(drained = ?drained_hosts, "draining hosts for a handover");
        self.handle_event(ManagerEvent::Drain { hosts: drained_hosts });
        self.handover = HandoverPhase::Draining { reply, adopted_hosts };
    }

    /// Advances the handover, if one is in progress. Once it is committed, returns the hosts whose agents the next
    /// manager adopts.
    pub(super) async fn advance_handover(&mut self) -> Option<BTreeSet<HostId>> {
        if matches!(self.handover, HandoverPhase::Inactive) {
            return None;
        }
        let rejection = self.rejection_reason();
        let manager = &self.core.manager;
        let is_done_draining = match self.handover {
            HandoverPhase::Draining { .. } => {
                manager.draining_attempt_count() == 0 && self.uncommitted_requests.is_empty()
            }
            _ => true,
        };
        if rejection.is_none() && (!is_done_draining || manager.has_open_jobs()) {
            return None;
        }
        match (std::mem::take(&mut self.handover), rejection) {
            (HandoverPhase::ReadingValues { reply, .. } | HandoverPhase::Draining { reply, .. }, Some(rejection)) => {
                let _ = reply.send(Err(rejection));
            }
            (HandoverPhase::ReadingValues { reply, .. }, None) => {
                self.core.flush();
                let _ = reply.send(Ok(()));
            }
            (HandoverPhase::Draining { reply, adopted_hosts }, None) => {
                return self.pause_for_handover(reply).await.then_some(adopted_hosts);
            }
            (HandoverPhase::Inactive, _) => {}
        }
        self.abandon_handover();
        None
    }

    /// Returns the reason why the handover must be rejected, if any.
    fn rejection_reason(&mut self) -> Option<Refusal> {
        if lock::handover_holder(self.directory.path()).is_none() {
            return Some(Refusal::new("no process is detaching the batch"));
        }
        if self.stop_requested_at.is_some() {
            return Some(Refusal::new("the batch is stopping"));
        }
        if let Some(reason) = &self.core.report.feed_error {
            return Some(Refusal::new(format!("not all values can be read: {reason}")));
        }
        if self.settings.reuse_cache.has_planned_results() && self.staging.versions().lock().has_absent_outputs() {
            let message = "its hosts would have to run reused tasks, whose temporary inputs no longer exist";
            return Some(Refusal::new(message).with_hint("interrupt the batch, then detach it"));
        }
        let HandoverPhase::ReadingValues { started_at, last_growth, .. } = &mut self.handover else { return None };
        let counts = self.core.manager.counts();
        // `last_growth` holds the number of tasks, and the time at which that number last increased.
        if counts.total > last_growth.0 {
            *last_growth = (counts.total, Instant::now());
        }
        let has_pipe_timed_out = self.directory.saved_pipe().is_some() && started_at.elapsed() > PIPE_TIMEOUT;
        let has_stalled = has_pipe_timed_out || last_growth.1.elapsed() > VALUES_IDLE_TIMEOUT;
        if !self.core.manager.has_open_jobs() || !has_stalled {
            return None;
        }
        Some(Refusal::new("it is still waiting for more input values").with_hint("detach it once its input has ended"))
    }

    /// Undoes the steps of a handover: restores the read-ahead limit on values, and stops draining hosts. A request
    /// that is still waiting for its reply is rejected.
    fn abandon_handover(&mut self) {
        if let HandoverPhase::ReadingValues { reply, .. } | HandoverPhase::Draining { reply, .. } =
            std::mem::take(&mut self.handover)
        {
            let _ = reply.send(Err(Refusal::new("another handover has started")));
        }
        for job in &self.job_tasks {
            job.set_read_ahead_unbounded(false);
        }
        self.handle_event(ManagerEvent::Drain { hosts: BTreeSet::new() });
    }

    /// Stops scheduling tasks and acknowledging the agents' output, so that the batch directory holds all state that
    /// the next manager needs. Signals and requests are deferred during the pause.
    ///
    /// Returns true if the client committed the handover.
    async fn pause_for_handover(&mut self, reply: ResponseSender) -> bool {
        self.pause_tx.send_replace(true);
        while self.core.flush() && !self.core.is_idle() && !self.is_finished() {
            let progress = self.core.next_progress().await;
            self.on_progress(progress);
        }
        let mut deferred_requests = Vec::new();
        let can_pause = self.core.flush() && !self.is_finished();
        if can_pause && reply.send(Ok(())).is_ok() {
            tracing::info!("paused for a handover");
            if self.wait_for_client_commit(&mut deferred_requests).await {
                return true;
            }
        }
        tracing::info!("the handover was abandoned");
        self.pause_tx.send_replace(false);
        self.abandon_handover();
        for envelope in deferred_requests {
            self.on_request(envelope);
        }
        false
    }

    /// Waits until the client commits the handover or exits. Returns true if it committed.
    ///
    /// An I/O error does not end the wait, because two managers must never run at once. Requests that arrive in the
    /// meantime are added to `deferred_requests`.
    async fn wait_for_client_commit(&mut self, deferred_requests: &mut Vec<RequestEnvelope>) -> bool {
        // Another client may acquire the lock between two polls. Its requests are then the only sign that the first
        // client has exited.
        let is_from_next_client = |envelope: &RequestEnvelope| {
            matches!(envelope.request, BatchRequest::ReadAllValues | BatchRequest::Pause { .. })
        };
        loop {
            let has_client_exited =
                lock::is_handover_released(self.directory.path()) || deferred_requests.iter().any(is_from_next_client);
            match DetachRecord::exists(self.directory.path()) {
                Ok(is_committed) if is_committed || has_client_exited => return is_committed,
                _ => sleep(REFRESH_INTERVAL / 4).await,
            }
            deferred_requests.extend(self.inputs.requests.try_recv());
        }
    }
}
