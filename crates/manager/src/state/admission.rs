//! The conditions for starting a task that do not depend on its worker.

use std::time::Duration;

use titan_proto::time::Timestamp;

use crate::backpressure::Backpressure;
use crate::journal::recovered::schedule::RecoveredSchedule;

/// Decides whether any task may start.
///
/// Admission *opens* once `min_workers` workers are HEALTHY at the same time, and no task starts before that.
/// Afterward, starts are subject to `--delay` and to backpressure.
#[derive(Debug, Default)]
pub(crate) struct AdmissionControl {
    /// Whether this manager or a previous one has had enough workers. Once set, it stays set.
    is_open: bool,
    last_start: Option<Timestamp>,
    /// Set while a task is waiting for the start delay to elapse.
    delayed_until: Option<Timestamp>,
    backpressure: Backpressure,
}

impl AdmissionControl {
    pub(crate) fn new(is_open: bool) -> Self {
        Self { is_open, ..Self::default() }
    }

    /// Restores the time of the last start. A time in the future, caused by clock skew, is clamped to `now`.
    pub(crate) fn restore(&mut self, schedule: &mut RecoveredSchedule, now: Timestamp) {
        self.last_start = schedule.last_start.take().map(|(_, timestamp)| timestamp.min(now)).or(self.last_start);
    }

    /// Starts a round of assigning tasks to workers. Opens admission if there are enough workers.
    pub(crate) fn start_round(&mut self, has_enough_workers: bool) {
        self.is_open |= has_enough_workers;
        self.delayed_until = None;
    }

    pub(crate) fn is_open(&self) -> bool {
        self.is_open
    }

    /// If less than `delay` has passed since the last start, records when the next task may start.
    pub(crate) fn apply_start_delay(&mut self, delay: Duration, now: Timestamp) {
        self.delayed_until = self.last_start.map(|last_start| last_start + delay).filter(|deadline| *deadline > now);
    }

    pub(crate) fn delayed_until(&self) -> Option<Timestamp> {
        self.delayed_until
    }

    pub(crate) fn record_start(&mut self, now: Timestamp) {
        self.last_start = Some(now);
    }

    pub(crate) fn backpressure(&self) -> Backpressure {
        self.backpressure
    }

    pub(crate) fn set_backpressure(&mut self, backpressure: Backpressure) {
        self.backpressure = backpressure;
    }
}
