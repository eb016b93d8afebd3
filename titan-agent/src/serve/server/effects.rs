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
use crate::results::SlowResults;
use crate::serve::error::ServeError;

impl AgentServer {
    pub(super) fn apply_effect(&mut self, effect: AgentEffect) -> Result<(), ServeError> {
        match effect {
            AgentEffect::Configure(config) => self.configure(config)?,
            AgentEffect::SetSlots(slots) => {
                if let Some(executors) = &mut self.executors {
                    executors.set_slots(slots);
                }
                self.check_capacity()?;
            }
            AgentEffect::PrepareJob { job, payload } => {
                if let Some(executors) = &mut self.executors {
                    let may_have_lowered_capacity = executors.register_job(job, payload);
                    if may_have_lowered_capacity {
                        self.check_capacity()?;
                    }
                }
            }
            AgentEffect::StopWorkers { job } => {
                if let Some(executors) = &self.executors {
                    let sender = self.event_sender.clone();
                    executors.commands.workers.finish_job(job, move || {
                        sender.send(ServerEvent::WorkersStopped);
                    });
                }
            }
            // After a manager change, hold back an attempt's outcome and result until the new manager has adopted the
            // attempt. `ResendStream` then sends them.
            AgentEffect::Send(ToManager::Finished { attempt, .. }) if self.streams.is_held(attempt) => {}
            AgentEffect::Send(message) => self.send(&message),
            AgentEffect::SendResult { attempt, .. } if self.streams.is_held(attempt) => {}
            AgentEffect::SendResult { attempt, result, outcome } => {
                self.session.send_final_chunk(attempt.stream_id(), result, encode(&outcome));
            }
            AgentEffect::ResendStream { attempt, received_bytes, result, outcome } => {
                self.streams.resend(&mut self.session, attempt, received_bytes, result, outcome.as_ref());
            }
            AgentEffect::DiscardStream { attempt } => {
                self.streams.discard(attempt);
                // The host's copies of the attempt's output files are no longer needed. The fetcher thread deletes
                // them, because the event loop must not block.
                if let Some(sent_dir) = self.scratch.take_sent_dir(attempt) {
                    self.send_to_fetcher(FetchCommand::Delete(sent_dir));
                }
            }
            AgentEffect::Start { attempt, task, attempt_count, payload, reports_start } => {
                let inputs = self.staged_inputs.remove(&attempt).unwrap_or_default();
                self.start_queue.push(PendingStart { attempt, task, attempt_count, payload, inputs, reports_start });
            }
            AgentEffect::Withdraw { attempt } => {
                let was_withdrawn = self.withdraw(attempt);
                self.drive_agent(AgentEvent::WithdrawReply { attempt, was_withdrawn })?;
            }
            // An attempt that has not started yet is withdrawn instead, and counts as cancelled.
            AgentEffect::Stop { attempt } | AgentEffect::Retire { attempt } if self.withdraw(attempt) => {
                self.drive_agent(AgentEvent::AttemptFinished { attempt, completion: AttemptCompletion::Cancelled })?;
            }
            AgentEffect::Stop { attempt } => {
                if let Some(executors) = &mut self.executors {
                    executors.stop(attempt);
                }
            }
            AgentEffect::Retire { attempt } => {
                if let Some(executors) = &self.executors {
                    executors.commands.retire_replica(attempt);
                }
            }
            AgentEffect::SetEndpoints { service, endpoints } => {
                if let Some(executors) = &self.executors {
                    executors.host_context.services.update(service, endpoints);
                }
            }
            AgentEffect::AddFileEntries { set, entries } => {
                self.send_to_fetcher(FetchCommand::AddEntries { set, entries });
            }
            AgentEffect::StageInputs { attempt, sets } => self.send_to_fetcher(FetchCommand::Stage { attempt, sets }),
            AgentEffect::SetFileList { set, list } => self.send_to_fetcher(FetchCommand::SetList { set, list }),
            AgentEffect::FinishChunk { stream: stream_id, failure } => {
                self.send_to_fetcher(FetchCommand::ChunkFinished { stream_id, failure });
            }
            AgentEffect::ReleaseInputs { attempt } => {
                self.staged_inputs.remove(&attempt);
                self.send_to_fetcher(FetchCommand::Release { attempt });
            }
            AgentEffect::InterruptCommands => {
                if let Some(executors) = &self.executors {
                    executors.commands.interrupt_all();
                }
            }
            AgentEffect::Exit(reason) => self.exit_reason = Some(reason),
        }
        Ok(())
    }

    fn configure(&mut self, config: SessionConfig) -> Result<(), ServeError> {
        let SessionConfig { slots, heartbeat_ms, max_cache_bytes, reports_load, declared_gpus, reports_gpus, .. } =
            config;
        self.session.set_heartbeat_interval(Duration::from_millis(heartbeat_ms.max(1)));
        if config.compresses {
            self.session.enable_compression();
        }
        let resources = config.resources.clone();
        self.reports_load = reports_load;
        if reports_load {
            // The manager waits for the first report.
            self.report_load();
        }
        for text in self.streams.take_warnings() {
            self.send(&ToManager::Warning { text });
        }
        let sender = self.event_sender.clone();
        let notify = move |events| {
            sender.send(ServerEvent::Fetcher(events));
        };
        let scratch_dirs =
            [&*self.scratch.primary_dir].into_iter().chain(self.scratch.fallback_dir()).map(Path::to_owned).collect();
        let progress = std::sync::Arc::clone(&self.transfer_reporter.inputs);
        let spare_dirs = Arc::clone(&self.scratch.spare_dirs);
        let evictor = Arc::clone(&self.scratch.evictor);
        let fetcher = files::spawn_fetch_thread(
            config.host.clone(),
            max_cache_bytes,
            scratch_dirs,
            evictor,
            spare_dirs,
            progress,
            notify,
        );
        self.fetcher = Some(fetcher.map_err(ServeError::ThreadSpawn)?);
        match &mut self.executors {
            // A new manager has taken over. Keep the executors, which still run the previous manager's attempts.
            Some(executors) => {
                executors.set_slots(slots);
                executors.commands.workers.set_resources(resources);
                executors.slow_results = SlowResults::default();
                executors.host_context.manager_generation.fetch_add(1, Ordering::Relaxed);
                if let Some(status) = self.gpu_status.clone() {
                    self.send(&ToManager::Gpus(status));
                }
            }
            None => {
                let host_context = HostContext::new(config, Arc::clone(&self.scratch), Arc::clone(&self.is_terminated));
                host_context.gpus().set_declared_count(declared_gpus);
                if reports_gpus {
                    let sender = self.event_sender.clone();
                    let notify = move |status| sender.send(ServerEvent::Gpus(status));
                    host_context.gpus().spawn_monitor(notify).map_err(ServeError::ThreadSpawn)?;
                }
                let listener = Arc::new(self.event_sender.clone());
                let executors = Executors::new(host_context, slots, Arc::clone(&self.output_budget), listener);
                self.executors.insert(executors).commands.workers.set_resources(resources);
            }
        }
        self.check_capacity()
    }

    /// Submits the attempts that the start queue has released to their executors. Stops at the first one that fails.
    pub(super) fn start_ready_attempts(&mut self) -> Result<(), ServeError> {
        let mut failure = None;
        if let Some(executors) = &mut self.executors {
            let mut has_submitted_kernel_task = false;
            while failure.is_none()
                && let Some(pending_start) = self.start_queue.pop_ready()
            {
                has_submitted_kernel_task |= !pending_start.is_command();
                let attempt = pending_start.attempt;
                failure = executors.start(pending_start).err().map(|outcome| (attempt, outcome));
            }
            if has_submitted_kernel_task {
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
    pub(super) fn withdraw(&mut self, attempt: AttemptId) -> bool {
        self.start_queue.withdraw(attempt)
            || self.executors.as_mut().is_some_and(|executors| executors.withdraw(attempt))
    }
}
