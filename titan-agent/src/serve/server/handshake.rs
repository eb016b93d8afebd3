//! The handshake with a manager, and the takeover of attempts when the manager changes.
//!
//! In the handshake, each side sends a [`Hello`]. After a takeover, the agent lists the attempts that it still holds,
//! and buffers their output until the new manager *adopts* them.

use titan_platform::machine;
use titan_proto::PROTOCOL_VERSION;
use titan_proto::handshake::{GOODBYE, HandshakeMessage, Hello, PeerRole};
use titan_proto::id::{Epoch, SessionId};
use titan_proto::message::ToManager;
use titan_proto::session::Session;

use super::transfer_reports::TransferReporter;
use super::{AgentServer, INITIAL_HEARTBEAT_INTERVAL};
use crate::admission::{AdmissionDecision, ManagerSession, admit};
use crate::core::{AgentEvent, AgentExitReason};
use crate::serve::connection::{ConnectionPhase, PendingWrite};
use crate::serve::error::ServeError;
use crate::serve::host_environment;
use crate::version;

impl AgentServer {
    pub(super) fn build_hello(&self) -> Hello {
        Hello {
            version: PROTOCOL_VERSION,
            role: PeerRole::Agent,
            build: version::build_id(),
            target: machine::target(),
            cores: machine::cores(),
            memory_bytes: machine::memory_bytes(),
            batch: None,
            session: self.manager_session.map(|current| current.id),
            epoch: self.manager_session.map_or(Epoch(0), |current| current.epoch),
            last_received: self.session.last_received(),
            // An agent that accepts reconnects has a socket, and holds the lock that excludes other agents from it.
            is_sole_agent: self.accepts_reconnects(),
            has_stored_results: self.streams.has_stored_results(),
            adopts_attempts: false,
            environment: host_environment::from_env(),
        }
    }

    /// Processes the manager's first message, and starts or resumes a session accordingly.
    pub(super) fn on_handshake(&mut self, message: HandshakeMessage) -> Result<(), ServeError> {
        let HandshakeMessage::Hello(hello) = message else {
            self.exit_reason = Some(AgentExitReason::Goodbye);
            return Ok(());
        };
        if let Err(error) = hello.check_compatibility(&version::build_id()) {
            return self.reject_connection(error.into());
        }
        let requested = ManagerSession { id: hello.session.unwrap_or(SessionId(0)), epoch: hello.epoch };
        match admit(self.manager_session, requested, hello.adopts_attempts) {
            // The manager asks for the results that a previous agent has stored.
            AdmissionDecision::NewSession if hello.adopts_attempts => self.take_over(requested)?,
            AdmissionDecision::NewSession => self.manager_session = Some(requested),
            AdmissionDecision::Resume => {
                self.session.resume(self.now(), hello.last_received)?;
            }
            AdmissionDecision::TakeOver => self.take_over(requested)?,
            AdmissionDecision::RejectStale => return self.reject_connection(ServeError::StaleEpoch),
            AdmissionDecision::Shutdown => {
                self.exit_reason = Some(AgentExitReason::Superseded);
                return Ok(());
            }
        }
        if let Some(connection) = &mut self.connection {
            connection.phase = ConnectionPhase::Established;
        }
        self.update_lease()
    }

    /// Starts a session with a new manager, and reports the attempts that the agent still holds.
    fn take_over(&mut self, new_manager_session: ManagerSession) -> Result<(), ServeError> {
        self.manager_session = Some(new_manager_session);
        let new_session = Session::new(self.now(), INITIAL_HEARTBEAT_INTERVAL);
        let previous_session = std::mem::replace(&mut self.session, new_session);
        self.drive_agent(AgentEvent::TakenOver)?;
        let attempts = self.streams.take_over(previous_session, &self.agent);
        // Discard the thread that fetches input files, and the fetched inputs of attempts that were still queued. The
        // attempts that were passed to an executor already own their inputs.
        self.fetcher = None;
        self.transfer_reporter = TransferReporter::default();
        self.staged_inputs.clear();
        self.send(&ToManager::HeldAttempts { attempts });
        Ok(())
    }

    /// Rejects the current connection because of `reason`.
    ///
    /// If the agent has a session, this closes the connection, and the agent waits for that session's manager to
    /// reconnect. Otherwise, this returns `reason` as an error, which makes the agent exit.
    pub(super) fn reject_connection(&mut self, reason: ServeError) -> Result<(), ServeError> {
        if self.manager_session.is_none() {
            return Err(reason);
        }
        if let Some(connection) = self.connection.as_mut().filter(|connection| !connection.is_writing) {
            connection.write(PendingWrite::Plain(GOODBYE.to_vec()));
        }
        self.connection = None;
        Ok(())
    }
}
