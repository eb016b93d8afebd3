//! The handshake with a manager, and the takeover of attempts when the manager changes.
//!
//! In the handshake, each side sends a [`Hello`]. After a takeover, the agent lists the attempts that it still holds,
//! and buffers their output until the new manager *adopts* them.

use bytes::Bytes;
use titan_platform::machine;
use titan_proto::PROTOCOL_VERSION;
use titan_proto::frame::FrameDecoder;
use titan_proto::handshake::{GOODBYE, HandshakeMessage, Hello, PeerRole};
use titan_proto::id::{AttemptId, Epoch, SessionId};
use titan_proto::message::{HeldAttempt, MAX_HELD_ATTEMPTS, ToManager};
use titan_proto::session::Session;

use super::{AgentServer, INITIAL_HEARTBEAT_INTERVAL, encode};
use crate::admission::{AdmissionDecision, ManagerSession, admit};
use crate::core::{AgentEvent, AgentExitReason};
use crate::serve::connection::{ConnectionPhase, ManagerConnection};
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
            kernels: kernels::KERNELS.iter().map(|kernel| kernel.name().to_owned()).collect(),
            batch: None,
            session: self.manager_session.map(|current| current.id),
            epoch: self.manager_session.map_or(Epoch(0), |current| current.epoch),
            last_received: self.session.last_received(),
            // An agent that accepts reconnects has a socket, and holds the lock that excludes other agents from it.
            is_sole_agent: self.accepts_reconnects,
            adopts_attempts: false,
            environment: host_environment::from_env(),
        }
    }

    /// Processes the manager's hello once it has arrived in full, and starts or resumes a session accordingly.
    pub(super) fn process_hello(&mut self) -> Result<(), ServeError> {
        let Some(ManagerConnection { phase: ConnectionPhase::Handshaking { buffer, .. }, .. }) = &mut self.connection
        else {
            return Ok(());
        };
        let decoded = match HandshakeMessage::decode(buffer) {
            Ok(None) => return Ok(()),
            Ok(Some(decoded)) => decoded,
            Err(error) => return self.reject_connection(error.into()),
        };
        let (hello, frame_bytes) = match decoded {
            (HandshakeMessage::Hello(hello), hello_len) => (hello, buffer.split_off(hello_len)),
            (HandshakeMessage::Goodbye, _) => {
                self.exit_reason = Some(AgentExitReason::Goodbye);
                return Ok(());
            }
        };
        if let Err(error) = hello.check_compatibility(&version::build_id()) {
            return self.reject_connection(error.into());
        }
        let requested = ManagerSession { id: hello.session.unwrap_or(SessionId(0)), epoch: hello.epoch };
        match admit(self.manager_session, requested, hello.adopts_attempts) {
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
            let mut decoder = FrameDecoder::default();
            decoder.push(&frame_bytes);
            connection.phase = ConnectionPhase::Established(decoder);
        }
        self.process_frames()
    }

    /// Starts a session with a new manager, and reports the attempts that the agent still holds.
    fn take_over(&mut self, new_manager_session: ManagerSession) -> Result<(), ServeError> {
        self.manager_session = Some(new_manager_session);
        let new_session = Session::new(self.now(), INITIAL_HEARTBEAT_INTERVAL);
        let unacknowledged_streams = std::mem::replace(&mut self.session, new_session).into_unacknowledged();
        self.drive_agent(AgentEvent::TakenOver)?;
        let mut attempts = Vec::new();
        for (attempt, task, state) in self.agent.held_attempts().into_iter().take(MAX_HELD_ATTEMPTS) {
            // After consecutive takeovers, some output may still be buffered from an earlier manager. That output is
            // older, so it comes first.
            let mut buffered_output = self.unadopted_output.remove(&attempt).unwrap_or_default();
            buffered_output.extend(unacknowledged_streams.get(&attempt.stream_id()).into_iter().flatten());
            let streamed_bytes = self.streamed_bytes.get(&attempt).copied().unwrap_or(0);
            attempts.push(HeldAttempt {
                attempt,
                task,
                state,
                first_offset: streamed_bytes.saturating_sub(buffered_output.len() as u64),
            });
            self.unadopted_output.insert(attempt, buffered_output);
        }
        // Discard the thread that fetches input files, and the fetched inputs of attempts that were still queued. The
        // attempts that were passed to an executor already own their inputs.
        self.fetcher = None;
        self.staged_inputs.clear();
        self.send(&ToManager::HeldAttempts { attempts });
        Ok(())
    }

    /// Sends the part of an adopted attempt's output that the manager is missing, followed by the outcome if there is
    /// one.
    pub(super) fn resend_stream(
        &mut self,
        attempt: AttemptId,
        received_bytes: u64,
        result: Bytes,
        outcome: Option<ToManager>,
    ) {
        let buffered_output = self.unadopted_output.remove(&attempt).unwrap_or_default();
        // A kernel's result is available in full. A command has an empty `result`, and only the unacknowledged tail of
        // its output is available.
        let (available_data, start_offset) = match result.is_empty() {
            true => {
                let start_offset = self
                    .streamed_bytes
                    .get(&attempt)
                    .copied()
                    .unwrap_or(0)
                    .saturating_sub(buffered_output.len() as u64);
                (buffered_output.into(), start_offset)
            }
            false => (result, 0),
        };
        let skipped_bytes = usize::try_from(received_bytes.saturating_sub(start_offset))
            .unwrap_or(usize::MAX)
            .min(available_data.len());
        let missing_data = available_data.slice(skipped_bytes..);
        match outcome {
            Some(outcome) => self.session.send_final_chunk(attempt.stream_id(), missing_data, encode(&outcome)),
            None => self.session.send_chunk(attempt.stream_id(), missing_data),
        }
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
            connection.write(GOODBYE.to_vec());
        }
        self.connection = None;
        Ok(())
    }
}
