//! Passes notifications to the batch's observer, such as the progress display. Also journals timeline events, from
//! which reports on a batch's history are built.

use std::fmt;

use titan_manager::TaskCounts;
use titan_manager::WorkerId;
use titan_manager::journal::{JournalEntry, TimelineEvent};
use titan_system::now_ms;
use tokio::time::Instant;

use super::BatchDriver;
use super::notification::Notification;

impl BatchDriver<'_> {
    /// Notifies the observer of a protocol message, if the observer traces messages.
    pub(super) fn trace_message(&mut self, worker: WorkerId, is_outgoing: bool, message: &impl fmt::Debug) {
        if self.core.observer.traces_messages()
            && let Some(host) = self.workers.get(&worker).map(|handle| handle.host)
        {
            let message = format!("{message:?}");
            self.notify(&Notification::ProtocolMessage { host, is_outgoing, message });
        }
    }

    pub(super) fn notify(&mut self, notification: &Notification) {
        tracing::debug!(?notification);
        let events = self.timeline.on_notification(notification);
        self.record_timeline_events(events);
        self.core.observer.on_notification(notification);
    }

    /// Announces the batch's final number of tasks, if it is known. Values from `titan add` become tasks only after
    /// all values in the lists, so those that are still waiting count too.
    pub(super) fn publish_task_count(&mut self) {
        if let Some(counted_task_count) = self.counted_task_count {
            let task_count = counted_task_count + self.core.manager.controls().pending_values().count() as u64;
            titan_store::task_count::write(self.directory.path(), task_count);
            self.notify(&Notification::TasksCounted { task_count });
        }
    }

    /// If a sample is due, journals why tasks are waiting and how much traffic the hosts have had.
    pub(super) fn update_timeline(&mut self) {
        if self.timeline.advance_sample_timer_if_due(Instant::now()) {
            let manager = &self.core.manager;
            // A suggested command is of no use in a record of the past.
            let mut wait_reasons: Vec<String> = manager.wait_reasons().into_iter().map(|reason| reason.text).collect();
            wait_reasons.extend(manager.dependency_wait_reasons());
            wait_reasons.extend(
                manager.lease_wait().map(|_| "tasks are waiting for an unresponsive host's lease to expire".to_owned()),
            );
            // A job that fans out waits for its dependencies, not for input values.
            let counts = TaskCounts { is_growing: manager.has_open_jobs(), ..manager.counts() };
            let events = self.timeline.sample(&counts, wait_reasons);
            self.notify_traffic();
            self.record_timeline_events(events);
        }
    }

    /// Journals the remaining traffic at the end of the run.
    pub(super) fn close_timeline(&mut self) {
        let events = self.timeline.close();
        self.notify_traffic();
        self.record_timeline_events(events);
        self.core.journal.flush();
    }

    pub(super) fn notify_executable_uploads(&mut self) {
        if let Some(context) = self.running_supervisors.iter().find_map(|supervisor| supervisor.context.upgrade())
            && let Some(sample) = context.launch_context.upload_queue.progress.take_sample()
        {
            self.core.observer.on_notification(&Notification::ExecutableUploads(sample));
        }
    }

    fn notify_traffic(&mut self) {
        for notification in &self.timeline.take_traffic_notifications() {
            self.core.observer.on_notification(notification);
        }
    }

    pub(super) fn record_timeline_events(&mut self, events: Vec<TimelineEvent>) {
        if !events.is_empty() {
            let at_ms = now_ms();
            self.core.append_notes(events.into_iter().map(|event| JournalEntry::Timeline { event, at_ms }));
        }
    }
}
