//! Decides whether the agent accepts a manager that connects to it.
//!
//! A manager with a lower epoch than the current manager is rejected. Any other manager that starts a new session
//! either adopts (takes over) the running attempts, or makes the agent stop them and exit.

use titan_proto::id::{Epoch, SessionId};

/// Identifies a session between the agent and a manager. A session can span several connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ManagerSession {
    /// The session's ID.
    pub id: SessionId,
    /// The manager's epoch. Each successive manager of a batch has a higher epoch.
    pub epoch: Epoch,
}

/// How the agent responds to a manager's handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AdmissionDecision {
    /// Start the agent's first session.
    NewSession,
    /// Resume the current session on the new connection.
    Resume,
    /// Start a new session, in which the manager can adopt the running attempts.
    ///
    /// The epoch need not be higher: a manager repeats its takeover if it did not receive the agent's list of attempts
    /// the first time.
    TakeOver,
    /// Reject the manager, because its epoch is lower than the current one.
    RejectStale,
    /// Exit, because the new manager does not adopt the attempts of the current session.
    Shutdown,
}

/// Decides how to respond to a manager that requests the session `requested`.
///
/// `adopts_attempts` is true if the manager wants to take over the attempts that are still running.
pub fn admit(current: Option<ManagerSession>, requested: ManagerSession, adopts_attempts: bool) -> AdmissionDecision {
    match current {
        None => AdmissionDecision::NewSession,
        Some(current) if current == requested => AdmissionDecision::Resume,
        Some(current) if requested.epoch < current.epoch => AdmissionDecision::RejectStale,
        Some(_) if adopts_attempts => AdmissionDecision::TakeOver,
        Some(_) => AdmissionDecision::Shutdown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADOPTS: bool = true;
    const DISCARDS: bool = false;

    #[test]
    fn newer_manager_takes_over_and_stale_manager_is_rejected() {
        let manager_session = |id, epoch| ManagerSession { id: SessionId(id), epoch: Epoch(epoch) };
        let current = Some(manager_session(7, 3));
        for (requested, adopts_attempts, expected) in [
            (manager_session(7, 3), DISCARDS, AdmissionDecision::Resume),
            (manager_session(8, 3), ADOPTS, AdmissionDecision::TakeOver),
            (manager_session(8, 3), DISCARDS, AdmissionDecision::Shutdown),
            (manager_session(7, 2), ADOPTS, AdmissionDecision::RejectStale),
            (manager_session(8, 4), ADOPTS, AdmissionDecision::TakeOver),
            (manager_session(8, 4), DISCARDS, AdmissionDecision::Shutdown),
        ] {
            assert_eq!(admit(current, requested, adopts_attempts), expected, "{requested:?}");
        }
        assert_eq!(admit(None, manager_session(1, 1), ADOPTS), AdmissionDecision::NewSession);
    }
}
