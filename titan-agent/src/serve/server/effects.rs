//! Applies the state machine's effects: starts, stops and withdraws attempts, sends messages and fetches files.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use titan_proto::id::AttemptId;
use titan_proto::message::{SessionConfig, ToManager};

use super::executors::Executors;
use super::start_queue::PendingStart;
use super::{AgentServer, ServerEvent, encode};
use crate::core::{AgentEffect, AgentEvent, AttemptCompletion};
use crate::files::{self, FetchCommand};
use crate::process::HostContext;
use crate::serve::error::ServeError;

impl AgentServer {
    pub(super) fn apply_effect(&mut self, effect: AgentEffect) -> Result<(), ServeError> {
        match effect {
            AgentEffect::Configure(config) => self.configure(config)?,
            AgentEffect::SetSlots(slots) => {
                self.executors.iter_mut().for_each(|executors| executors.set_slots(slots));
                self.check_capacity()?;
            }
            AgentEffect::PrepareJob { job, payload } => {
                if self.executors.as_mut().is_some_and(|executors| executors.register_job(job, payload)) {
                    self.check_capacity()?;
                }
            }
            // The outcome of an unadopted attempt is sent once the manager adopts the attempt.
            AgentEffect::Send(ToManager::Finished { attempt, .. }) if self.unadopted_output.contains_key(&attempt) => {}
            AgentEffect::Send(message) => self.send(&message),
            AgentEffect::SendResult { attempt, .. } if self.unadopted_output.contains_key(&attempt) => {}
            AgentEffect::SendResult { attempt, result, outcome } => {
                self.session.send_bulk(attempt.stream_id(), result, encode(&outcome));
            }
            AgentEffect::ResendStream { attempt, received_bytes, result, outcome } => {
                self.resend_stream(attempt, received_bytes, result, outcome);
            }
            AgentEffect::DiscardStream { attempt } => {
                self.unadopted_output.remove(&attempt);
                self.streamed_bytes.remove(&attempt);
                self.scratch
                    .take_sent_dir(attempt)
                    .into_iter()
                    .for_each(|sent_dir| self.send_to_fetcher(FetchCommand::Delete(sent_dir)));
            }
            AgentEffect::Start { attempt, task, attempt_count, payload, waits_for_slot } => {
                let inputs = self.staged_inputs.remove(&attempt).unwrap_or_default();
                self.start_queue.push(PendingStart { attempt, task, attempt_count, payload, inputs, waits_for_slot });
            }
            AgentEffect::Withdraw { attempt } => {
                let was_withdrawn = self.withdraw(attempt);
                self.drive_agent(AgentEvent::WithdrawReply { attempt, was_withdrawn })?;
            }
            AgentEffect::Stop { attempt } | AgentEffect::Retire { attempt } if self.withdraw(attempt) => {
                self.drive_agent(AgentEvent::AttemptFinished { attempt, completion: AttemptCompletion::Cancelled })?;
            }
            AgentEffect::Stop { attempt } => self.executors.iter_mut().for_each(|executors| executors.stop(attempt)),
            AgentEffect::Retire { attempt } => {
                self.executors.iter().for_each(|executors| executors.commands.retire(attempt));
            }
            AgentEffect::SetEndpoints { service, endpoints } => {
                if let Some(executors) = &self.executors {
                    executors.host.services.update(service, endpoints);
                }
            }
            AgentEffect::AddFileEntries { set, entries } => {
                self.send_to_fetcher(FetchCommand::AddEntries { set, entries });
            }
            AgentEffect::StageInputs { attempt, sets } => self.send_to_fetcher(FetchCommand::Stage { attempt, sets }),
            AgentEffect::FinishChunk { stream, failure } => {
                self.send_to_fetcher(FetchCommand::ChunkFinished { stream, failure });
            }
            AgentEffect::ReleaseInputs { attempt } => {
                self.staged_inputs.remove(&attempt);
                self.send_to_fetcher(FetchCommand::Release { attempt });
            }
            AgentEffect::Exit(reason) => self.exit_reason = Some(reason),
        }
        Ok(())
    }

    fn configure(&mut self, config: SessionConfig) -> Result<(), ServeError> {
        let SessionConfig { slots, heartbeat_ms, cache_bytes, reports_load, declared_gpus, reports_gpus, .. } = config;
        self.session.set_heartbeat_interval(Duration::from_millis(heartbeat_ms.max(1)));
        self.reports_load = reports_load;
        if reports_load {
            // The manager waits for the first report.
            self.report_load();
        }
        let sender = self.event_sender.clone();
        let notify = move |event| {
            sender.send(ServerEvent::Fetcher(event));
        };
        let scratch_dirs =
            [&*self.scratch.path].into_iter().chain(self.scratch.fallback_dir()).map(Path::to_owned).collect();
        let fetcher = files::spawn_fetch_thread(config.host.clone(), cache_bytes, scratch_dirs, notify);
        self.fetcher = Some(fetcher.map_err(ServeError::Thread)?);
        match &mut self.executors {
            // After a takeover, keep the executors, which still run the previous manager's attempts.
            Some(executors) => {
                executors.set_slots(slots);
                executors.host.manager_generation.fetch_add(1, Ordering::Relaxed);
                if let Some(status) = self.gpu_status.clone() {
                    self.send(&ToManager::Gpus(status));
                }
            }
            None => {
                let host = HostContext::new(config, Arc::clone(&self.scratch));
                host.gpus().set_declared_count(declared_gpus);
                if reports_gpus {
                    let sender = self.event_sender.clone();
                    let report = move |status| sender.send(ServerEvent::Gpus(status));
                    host.gpus().spawn_monitor(report).map_err(ServeError::Thread)?;
                }
                let listener = Arc::new(self.event_sender.clone());
                self.executors = Some(Executors::new(host, slots, Arc::clone(&self.output_budget), listener));
            }
        }
        self.check_capacity()
    }

    /// Submits all attempts that the start queue has released to their executors.
    pub(super) fn start_ready_attempts(&mut self) -> Result<(), ServeError> {
        let mut failure = None;
        if let Some(executors) = &mut self.executors {
            let mut submitted_kernel = false;
            while failure.is_none()
                && let Some(start) = self.start_queue.pop_ready()
            {
                submitted_kernel |= !start.is_command();
                let attempt = start.attempt;
                failure = executors.start(start).err().map(|outcome| (attempt, outcome));
            }
            if submitted_kernel {
                executors.kernels.slot_pool.wake_all();
            }
        }
        // Handle the failure directly. Sending it to the inbox could deadlock, because this thread is the inbox's only
        // receiver.
        let Some((attempt, outcome)) = failure else { return Ok(()) };
        self.drive_agent(AgentEvent::AttemptFinished {
            attempt,
            completion: AttemptCompletion::without_process(outcome),
        })
    }

    /// Withdraws a command. Returns true if it had not started, in which case no events follow for it.
    fn withdraw(&mut self, attempt: AttemptId) -> bool {
        self.start_queue.withdraw(attempt)
            || self.executors.as_mut().is_some_and(|executors| executors.withdraw(attempt))
    }
}
