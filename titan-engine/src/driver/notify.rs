//! Tells the observer what happens, and writes the timeline into the journal.

use std::fmt;
use std::time::Instant;

use titan_manager::WorkerId;
use titan_manager::journal::{Aside, Entry};

use super::Driver;
use super::notification::Notification;
use super::timeline::Timeline;
use crate::state::now_ms;

impl Driver<'_> {
    pub(super) fn tell_said(&mut self, worker: WorkerId, is_ours: bool, message: &impl fmt::Debug) {
        if self.observer.wants_sessions()
            && let Some(host) = self.connections.get(&worker).map(|connected| connected.host)
        {
            let message = format!("{message:?}");
            self.notify(&Notification::Said { host, is_ours, message });
        }
    }

    pub(super) fn notify(&mut self, note: &Notification) {
        if let Some(timeline) = &mut self.timeline {
            let asides = timeline.note(Instant::now(), note);
            self.note_asides(asides);
        }
        self.observer.note(note);
    }

    /// Notes now and then what has changed.
    pub(super) fn keep_timeline(&mut self) {
        let Some(timeline) = &mut self.timeline else { return };
        if timeline.is_due(Instant::now()) {
            let asides = timeline.look(&self.manager.counts(), self.manager.waits());
            self.tell_traffic();
            self.note_asides(asides);
        }
    }

    /// Notes what is known of the traffic when no more comes.
    pub(super) fn close_timeline(&mut self) {
        let asides = self.timeline.as_mut().map(Timeline::close).unwrap_or_default();
        self.tell_traffic();
        self.note_asides(asides);
        self.journal.flush();
    }

    fn tell_traffic(&mut self) {
        let news = self.timeline.as_mut().map(Timeline::news).unwrap_or_default();
        news.iter().for_each(|note| self.observer.note(note));
    }

    pub(super) fn note_asides(&mut self, asides: Vec<Aside>) {
        if !asides.is_empty() {
            let at_ms = now_ms();
            self.journal.note_soon(asides.into_iter().map(|aside| Entry::Aside { aside, at_ms }), None);
        }
    }
}
