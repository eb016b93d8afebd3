//! Stops the persistent workers of finished jobs. The manager does not know of such workers, and an agent does not know
//! when a job has finished.

use std::time::Duration;

use titan_config::text::truncate_chars;
use titan_manager::WorkerId;
use titan_manager::journal::TimelineEvent;
use titan_proto::command::WORKER_EXIT_TIMEOUT;
use titan_proto::id::JobId;
use titan_proto::message::{MAX_REASON_CHARS, ToAgent, ToManager};
use titan_store::shutdown::ShutdownReceiver;
use tokio::time::{Instant, sleep_until};

use super::messages::{HostEvent, WorkerCommand};
use super::{BatchDriver, WorkerHandle};

/// Time for an agent's reply, in addition to the time that its workers may take to exit.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

impl WorkerHandle {
    /// Records a [`ToManager::WorkersStopped`].
    pub(super) fn confirm_stop_request(&mut self) {
        self.pending_stop_requests = self.pending_stop_requests.saturating_sub(1);
    }
}

impl BatchDriver<'_> {
    /// Records that a job has an attempt, and may therefore have persistent workers.
    pub(super) fn track_persistent_job(&mut self, job: JobId) {
        if self.job_tasks[job.0 as usize].is_persistent() {
            self.persistent_jobs.insert(job);
        }
    }

    /// Asks the agents to stop the workers of the jobs that have finished since the last call.
    pub(super) fn stop_persistent_workers(&mut self) {
        for job in self.persistent_jobs.extract_if(.., |job| self.core.manager.is_job_finished(*job)) {
            for handle in self.workers.values_mut() {
                handle.outbox.push(WorkerCommand::Send(ToAgent::StopWorkers { job }));
                handle.pending_stop_requests += 1;
            }
        }
    }

    /// Waits for the replies to those requests at the end of a run, so that the workers can exit in their own time, and
    /// the user sees the warnings about them. A signal ends the wait.
    pub(super) async fn wait_for_persistent_workers(&mut self, shutdown: &mut ShutdownReceiver) {
        let deadline = Instant::now() + WORKER_EXIT_TIMEOUT + REPLY_TIMEOUT;
        while self.workers.values().any(|handle| handle.pending_stop_requests > 0 && !handle.is_disconnected) {
            tokio::select! {
                Some(event) = self.inputs.host_events.recv() => self.on_late_host_event(event),
                () = sleep_until(deadline) => return,
                _ = shutdown.next() => return,
            }
        }
    }

    /// Handles an event that arrives after the run has finished, when only the exit of persistent workers matters.
    pub(super) fn on_late_host_event(&mut self, event: HostEvent) {
        match event {
            HostEvent::Messages { worker, messages, .. } => {
                for message in messages {
                    self.on_late_message(worker, message);
                }
            }
            HostEvent::SessionLost { worker, .. } => {
                self.workers.remove(&worker);
            }
            _ => {}
        }
    }

    pub(super) fn on_late_message(&mut self, worker: WorkerId, message: ToManager) {
        match (message, self.workers.get_mut(&worker)) {
            (ToManager::WorkersStopped, Some(handle)) => handle.confirm_stop_request(),
            (ToManager::Warning { text }, Some(&mut WorkerHandle { host, pending_stop_requests: 1.., .. })) => {
                self.warn(TimelineEvent::Warning { host, text: truncate_chars(&text, MAX_REASON_CHARS) });
            }
            (ToManager::ResultsLost { text }, Some(&mut WorkerHandle { host, pending_stop_requests: 1.., .. })) => {
                self.record_lost_results(host, &text);
            }
            _ => {}
        }
    }
}
