//! Takes over the attempts that an agent holds from an earlier manager, and resumes the download of their results.

use titan_manager::worker_session::FrameContent;
use titan_project::files::check::OutputCheck;
use titan_proto::frame::WireItem;
use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::{HeldAttempt, HeldAttemptState, MAX_HELD_ATTEMPTS, ToAgent, ToManager};
use tokio::io::{AsyncRead, AsyncReadExt};

use super::{AgentConnection, DisconnectReason, READ_BUFFER_BYTES, protocol_violation, transferred_byte_count};

impl AgentConnection {
    /// Adopts an attempt that an earlier manager started, and sends the agent the number of result bytes already
    /// stored. Cancels the attempt if its result is unrecoverable.
    pub(super) async fn adopt(&mut self, attempt: AttemptId, task: TaskId, output_check: Option<OutputCheck>) {
        let Some(stored_bytes) = self.stored_result_bytes.remove(&attempt).unwrap_or(Some(0)) else {
            // Claim to have received every byte, so that the agent sends no more of the result.
            self.send(ToAgent::Adopt { attempt, task, received_bytes: u64::MAX });
            self.worker_session.discard_result(attempt);
            return self.send(ToAgent::Cancel { attempt });
        };
        match self.result_writer.adopt(attempt, stored_bytes, output_check) {
            Ok(()) => self.send(ToAgent::Adopt { attempt, task, received_bytes: stored_bytes }),
            Err(error) => {
                self.send(ToAgent::Forget { attempt });
                self.emit_failed(attempt, format!("cannot read the task's downloaded output: {error}")).await;
            }
        }
    }

    /// Reads the first message of an agent that was taken over from an earlier manager. The message lists the attempts
    /// that the agent holds.
    pub(crate) async fn read_held_attempts(
        &mut self,
        reader: &mut (dyn AsyncRead + Send + Unpin),
    ) -> Result<Vec<HeldAttempt>, DisconnectReason> {
        let mut held_attempts = loop {
            match self.next_item().await? {
                Some(WireItem::Frame(frame)) => {
                    let content = self
                        .worker_session
                        .on_frame(self.clock.now(), frame, &mut self.result_writer)
                        .map_err(protocol_violation)?;
                    match content {
                        FrameContent::Message(ToManager::HeldAttempts { attempts: held_attempts }) => {
                            break held_attempts;
                        }
                        FrameContent::Message(other) => {
                            return Err(protocol_violation(format!("unexpected first message {other:?}")));
                        }
                        FrameContent::NoMessage => {}
                    }
                }
                Some(WireItem::Goodbye) => {
                    return Err(DisconnectReason::SessionFailed("the agent closed the session".to_owned()));
                }
                None => {
                    transferred_byte_count(reader.read_buf(self.decoder.read_buffer(READ_BUFFER_BYTES)).await)?;
                }
            }
        };
        if held_attempts.len() > MAX_HELD_ATTEMPTS {
            return Err(protocol_violation(format!("the agent reported too many attempts ({})", held_attempts.len())));
        }
        for HeldAttempt { attempt, state, first_offset, .. } in &mut held_attempts {
            // The agent can resend only from `first_offset`, so the result has a gap if fewer bytes are stored.
            let stored_bytes =
                Some(self.result_writer.prepare_adoption(*attempt)).filter(|stored_bytes| stored_bytes >= first_offset);
            self.stored_result_bytes.insert(*attempt, stored_bytes);
            // A running attempt with an unrecoverable result will be cancelled, so report it as stopping. A finished
            // attempt keeps its state, because its complete result may already be stored under its task.
            if stored_bytes.is_none() && *state == HeldAttemptState::Running {
                *state = HeldAttemptState::Stopping;
            }
        }
        Ok(held_attempts)
    }
}
