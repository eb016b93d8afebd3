//! The conditions for starting a task that do not depend on its worker.

use std::time::Duration;

use titan_proto::time::Timestamp;

use crate::backpressure::Backpressure;
use crate::journal::past::schedule::PastSchedule;

/// No task starts before `min_workers` were HEALTHY at once, sooner than `--delay` after another, or against backpressure.
#[derive(Debug, Default)]
pub(crate) struct Admission {
    /// True if this manager or an earlier one had enough workers; stays true.
    is_open: bool,
    last_start: Option<Timestamp>,
    /// Set while a task waits for the delay after the last start.
    delayed_until: Option<Timestamp>,
    backpressure: Backpressure,
}

impl Admission {
    pub(crate) fn new(is_open: bool) -> Self {
        Self { is_open, ..Self::default() }
    }

    pub(crate) fn restore(&mut self, log: &mut PastSchedule, now: Timestamp) {
        self.last_start = log.last_start.take().map(|(_, at)| at.min(now)).or(self.last_start);
    }

    /// Starts a round of placement.
    pub(crate) fn review(&mut self, has_enough_workers: bool) {
        self.is_open |= has_enough_workers;
        self.delayed_until = None;
    }

    pub(crate) fn is_open(&self) -> bool {
        self.is_open
    }

    /// Returns true if the next start has to wait, and remembers until when.
    pub(crate) fn must_wait(&mut self, delay: Duration, now: Timestamp) -> bool {
        self.delayed_until = self.last_start.map(|last| last + delay).filter(|at| *at > now);
        self.delayed_until.is_some()
    }

    pub(crate) fn delayed_until(&self) -> Option<Timestamp> {
        self.delayed_until
    }

    pub(crate) fn note_start(&mut self, now: Timestamp) {
        self.last_start = Some(now);
    }

    pub(crate) fn backpressure(&self) -> Backpressure {
        self.backpressure
    }

    pub(crate) fn set_backpressure(&mut self, backpressure: Backpressure) {
        self.backpressure = backpressure;
    }
}
