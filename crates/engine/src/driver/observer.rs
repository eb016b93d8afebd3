//! The interface through which a front end follows a running batch.

use titan_manager::Manager;
use titan_manager::journal::DurabilityGate;

use super::notification::Notification;

/// Receives the notifications and status updates of a running batch.
pub trait BatchObserver {
    /// Called for each event. An event of the manager is held until the entries that precede it are committed.
    fn on_notification(&mut self, notification: &Notification);

    /// Returns true if the observer wants a notification for every protocol message.
    fn traces_messages(&self) -> bool;

    /// Called ten times per second to display the manager's current state.
    fn on_refresh(&mut self, view: ManagerView<'_>);

    /// Updates the status that other processes read. Called before a request is acknowledged, so that the client never
    /// reads a stale status afterward.
    fn publish_status(&mut self, _view: ManagerView<'_>) {}
}

/// The current state of a manager, which can be ahead of the notifications that the observer has received.
#[derive(Clone, Copy)]
pub struct ManagerView<'a> {
    pub manager: &'a Manager,
    durability_gate: &'a DurabilityGate,
}

impl<'a> ManagerView<'a> {
    pub(super) fn new(manager: &'a Manager, durability_gate: &'a DurabilityGate) -> Self {
        Self { manager, durability_gate }
    }

    /// Returns the notifications by which the observer is behind the manager, oldest first.
    pub(crate) fn held_notifications(self) -> impl Iterator<Item = Notification> {
        self.durability_gate.held_effects().flat_map(Notification::from_effect)
    }
}
