//! Passes notifications to the observer, and appends the timeline that reports are made from to the log.

use std::fmt;

use titan_manager::WorkerId;
use titan_manager::journal::{Aside, Entry};
use titan_store::now_ms;
use tokio::time::Instant;

use super::Driver;
use super::notification::Notification;

impl Driver<'_> {
    /// Reports a message of a session. `is_ours` is true if it goes to the agent.
    pub(super) fn notify_message(&mut self, worker: WorkerId, is_ours: bool, message: &impl fmt::Debug) {
        if self.recorder.observer.wants_sessions()
            && let Some(host) = self.connections.get(&worker).map(|connected| connected.host)
        {
            let message = format!("{message:?}");
            self.notify(&Notification::Said { host, is_ours, message });
        }
    }

    pub(super) fn notify(&mut self, notification: &Notification) {
        tracing::debug!(?notification);
        let asides = self.timeline.on_notification(Instant::now(), notification);
        self.append_asides(asides);
        self.recorder.observer.note(notification);
    }

    pub(super) fn update_timeline(&mut self) {
        if self.timeline.is_due(Instant::now()) {
            let manager = &self.recorder.manager;
            let mut waits = manager.waits();
            waits.extend(
                manager.lease_wait().map(|_| "tasks are waiting for an unresponsive host's lease to expire".to_owned()),
            );
            let asides = self.timeline.sample(&manager.counts(), waits);
            self.notify_traffic();
            self.append_asides(asides);
        }
    }

    pub(super) fn close_timeline(&mut self) {
        let asides = self.timeline.close();
        self.notify_traffic();
        self.append_asides(asides);
        self.recorder.journal.flush();
    }

    fn notify_traffic(&mut self) {
        self.timeline.take_traffic().iter().for_each(|notification| self.recorder.observer.note(notification));
    }

    pub(super) fn append_asides(&mut self, asides: Vec<Aside>) {
        if !asides.is_empty() {
            let at_ms = now_ms();
            self.recorder.journal.append(asides.into_iter().map(|aside| Entry::Aside { aside, at_ms }), None);
        }
    }
}
