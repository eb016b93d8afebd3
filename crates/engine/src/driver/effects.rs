//! Performs the manager's effects that involve agents, and forwards all others to the
//! [`BatchCore`](super::batch_core::BatchCore).
//!
//! Before an attempt of a command is sent to its agent, it is *staged*: its input files are listed and hashed.

use std::sync::Arc;
use std::time::Duration;

use titan_manager::journal::TimelineEvent;
use titan_manager::{ManagerEffect, ManagerEvent, ManagerRecord, ManagerReport, TaskLifecycle, TaskOutcome, WorkerId};
use titan_project::files::check::OutputCheck;
use titan_project::reuse::{RerunReason, TaskSignature};
use titan_proto::command::CommandJob;
use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::{JobPayload, TaskPayload, ToAgent};
use tokio::time::Instant;

use super::messages::WorkerCommand;
use super::notification::Notification;
use super::staging::{PreparedStart, StagedAttempt, StagingRequest};
use super::{BatchDriver, WorkerHandle};

/// How long staged attempts are dispatched before the event loop attends to its other inputs.
const MAX_DISPATCH_TIME: Duration = Duration::from_millis(2);

impl BatchDriver<'_> {
    pub(super) fn apply_effect(&mut self, effect: ManagerEffect) {
        match effect {
            ManagerEffect::Send { worker, message } => {
                self.trace_message(worker, /* is_outgoing */ true, &message);
                self.send_to_worker(worker, message);
            }
            ManagerEffect::Start { worker, attempt, task, attempt_count } => {
                self.trace_message(worker, /* is_outgoing */ true, &effect);
                self.start_attempt(worker, attempt, task, attempt_count);
            }
            ManagerEffect::ReadRows { job } => self.start_reading_rows(job),
            ManagerEffect::CloseSession { worker } => {
                if let Some(mut handle) = self.workers.remove(&worker) {
                    handle.outbox.push(WorkerCommand::CloseSession);
                    let _ = handle.commands.send(handle.outbox);
                }
            }
            // If reading the job's input values has failed, leave the job open in the journal, so that `titan resume`
            // tries to create the remaining tasks.
            ManagerEffect::Record(ManagerRecord::JobClosed { .. }) if self.core.report.feed_error.is_some() => {}
            ManagerEffect::Report(ManagerReport::HostAvoided { job, host, failure_count, reason }) => {
                let job_name = self.core.manager.jobs().nth(job.0 as usize).map_or("", |job| &job.name);
                let of_job = if self.job_tasks.len() > 1 { format!(" of job '{job_name}'") } else { String::new() };
                let text = format!(
                    "avoiding this host, because {failure_count} tasks{of_job} have failed here while others run \
                     elsewhere (last error: {reason}); it gets a task from time to time as a probe"
                );
                self.warn(TimelineEvent::Warning { host, text });
            }
            ManagerEffect::Report(ManagerReport::RunsAgain { task }) => {
                self.core.report.has_repeated_tasks = true;
                self.record_timeline_events(vec![TimelineEvent::RunsAgain { task }]);
            }
            effect => {
                if let ManagerEffect::Record(ManagerRecord::ValuesAppended { first_task, values, .. }) = &effect {
                    self.job_tasks[first_task.job.0 as usize].append(values);
                }
                // Unlike the delivery, this record precedes the start of the task's successors.
                if let ManagerEffect::Record(ManagerRecord::TaskFinished { outcome, .. }) = &effect {
                    self.record_output_locations(outcome);
                    self.job_tasks[outcome.task.job.0 as usize].on_finished(outcome.task.index);
                }
                if let ManagerEffect::Deliver(TaskOutcome {
                    task,
                    state: TaskLifecycle::Completed,
                    has_result: true,
                    ..
                }) = effect
                {
                    self.consecutive_store_failures = 0;
                    if self.settings.has_checkpoints {
                        self.staging.checkpoints().remove(task);
                    }
                }
                for notification in self.core.apply_effect(effect, None) {
                    self.notify(&notification);
                }
            }
        }
    }

    /// Dispatches `first` and the other attempts whose staging has finished, unless they were withdrawn in the meantime.
    /// They then share one write to the journal.
    pub(super) fn on_staged(&mut self, first: StagedAttempt) {
        let started_at = Instant::now();
        let mut next = Some(first);
        while let Some(staged) = next {
            let was_staging = self.staging.withdraw(staged.attempt);
            if was_staging {
                self.dispatch_staged(staged);
                self.apply_ready_effects(self.core.clock.now());
            }
            next = if started_at.elapsed() < MAX_DISPATCH_TIME { self.staging.try_next() } else { None };
        }
    }

    pub(super) fn dispatch_staged(&mut self, staged: StagedAttempt) {
        let StagedAttempt { worker, attempt, task, signature, prepared_start } = staged;
        match prepared_start {
            Ok(prepared) => {
                let is_reused = self.try_reuse_outputs(task, signature.as_ref());
                if is_reused {
                    self.core.push_event(ManagerEvent::Reused { worker, attempt });
                } else {
                    self.send_or_return(worker, attempt, prepared);
                }
            }

            Err(error) => {
                self.core.push_event(ManagerEvent::StagingFailed { worker, attempt, reason: error.into() });
            }
        }
    }

    /// Sends a staged attempt to its worker, or returns it to the manager if that prefers a host that has its inputs.
    fn send_or_return(&mut self, worker: WorkerId, attempt: AttemptId, prepared: Box<PreparedStart>) {
        let outputs = self.output_locations.outputs_read_by(&prepared);
        if !outputs.is_empty()
            && let Some(handle) = self.workers.get(&worker).filter(|handle| !handle.is_local)
        {
            let local_hosts = self.workers.values().filter(|handle| handle.is_local).map(|handle| handle.host);
            let cached_bytes = self.output_locations.cached_bytes(&outputs, local_hosts);
            if self.core.manager.prefers_other_host(attempt, &cached_bytes) {
                return self.core.push_event(ManagerEvent::InputsElsewhere { worker, attempt, cached_bytes });
            }
            self.output_locations.record_copies(&outputs, handle.host);
        }
        self.queue_command(worker, WorkerCommand::Start(prepared));
    }

    /// Records where the outputs of a completed task are, if other tasks may read them.
    fn record_output_locations(&mut self, outcome: &TaskOutcome) {
        if outcome.state == TaskLifecycle::Completed && self.output_locations.is_consumed(outcome.task.job) {
            let handle = self.workers.values().find(|handle| Some(handle.host) == outcome.host);
            // Without a process, the task was reused or ran a kernel, whose files are written by the manager.
            let caching_handle = handle.filter(|handle| handle.can_cache_outputs() && outcome.process.is_some());
            self.output_locations.record_outputs(outcome.task, caching_handle.map(|handle| handle.host));
        }
    }

    /// Returns true if the outputs of an earlier batch are reused, so that the task need not run. Journals the task's
    /// signature, so that later batches can reuse its result.
    fn try_reuse_outputs(&mut self, task: TaskId, signature: Option<&TaskSignature>) -> bool {
        let Some(signature) = signature else { return false };
        let cache = self.settings.reuse_cache.clone();
        if cache.is_undecided(task) {
            match cache.find(
                task,
                signature,
                self.staging.versions(),
                self.staging.hasher(),
                /* may_be_absent */ false,
            ) {
                Ok(reuse) => {
                    self.core.append_notes(cache.accept(task, reuse));
                    return true;
                }
                Err(reason) => self.explain_rerun(task, &reason),
            }
        }
        self.core.append_notes([cache.decline(task, signature)]);
        false
    }

    /// Returns true if the plan has chosen a result for the task, and its outputs are still intact.
    fn try_reuse_as_planned(&mut self, task: TaskId) -> bool {
        let cache = self.settings.reuse_cache.clone();
        let Some(mut reuse) = cache.take_planned(task) else { return false };
        if let Err(reason) = cache.refresh(&mut reuse, self.staging.hasher()) {
            self.explain_rerun(task, &reason);
            return false;
        }
        self.core.append_notes(cache.accept(task, reuse));
        true
    }

    fn explain_rerun(&mut self, task: TaskId, reason: &RerunReason) {
        if self.settings.reuse_cache.mark_explained(task.job) {
            let text = reason.announce(&self.settings.naming, task, 0);
            self.notify(&Notification::RerunExplained { text });
        }
    }

    /// Sends a message to a worker. A message that stops an attempt is handled locally if the attempt is still being
    /// staged.
    fn send_to_worker(&mut self, worker: WorkerId, message: ToAgent) {
        match message {
            ToAgent::Recall { attempt } => {
                let was_staging = self.staging.withdraw(attempt);
                if was_staging {
                    self.core.push_event(ManagerEvent::StagingRecalled { worker, attempt });
                } else {
                    self.queue_command(worker, WorkerCommand::Send(message));
                }
            }
            ToAgent::Cancel { attempt } | ToAgent::Retire { attempt } => {
                let was_staging = self.staging.withdraw(attempt);
                if was_staging {
                    self.core.push_event(ManagerEvent::StagingCancelled { worker, attempt });
                } else {
                    self.queue_command(worker, WorkerCommand::Send(message));
                }
            }
            ToAgent::Adopt { attempt, task, received_bytes: 0 } => {
                self.core.sinks.on_attempt_started(attempt, task);
                self.track_persistent_job(task.job);
                let files = self.job_tasks[task.job.0 as usize].files(task.index).unwrap_or_default();
                let output_check = OutputCheck::new(&files);
                self.queue_command(worker, WorkerCommand::Adopt { attempt, task, output_check });
            }
            ToAgent::DefineJob { job, payload: JobPayload::Command(command) } => {
                let caches_outputs = self.output_locations.is_consumed(job)
                    && self.workers.get(&worker).is_some_and(WorkerHandle::can_cache_outputs);
                let payload = JobPayload::Command(CommandJob { caches_outputs, ..command });
                self.queue_command(worker, WorkerCommand::Send(ToAgent::DefineJob { job, payload }));
            }
            ToAgent::SetSlots { slots } => {
                if let Some(handle) = self.workers.get_mut(&worker) {
                    handle.slots = slots;
                }
                self.raise_fd_limit();
                self.queue_command(worker, WorkerCommand::Send(ToAgent::SetSlots { slots }));
            }
            message => self.queue_command(worker, WorkerCommand::Send(message)),
        }
    }

    fn queue_command(&mut self, worker: WorkerId, command: WorkerCommand) {
        if let Some(handle) = self.workers.get_mut(&worker) {
            handle.outbox.push(command);
        }
    }

    /// Flushes the journal, then sends the queued commands to the workers. Sends nothing if the flush fails.
    ///
    /// Send errors are ignored: they occur only if a connection has just ended, and `HostEvent::SessionLost` then
    /// follows.
    pub(super) fn flush_outboxes(&mut self) {
        // Hold the commands until all client requests are committed. Otherwise the next manager might not know about
        // the request that caused them.
        if !self.core.flush() || !self.uncommitted_requests.is_empty() {
            return;
        }
        for handle in self.workers.values_mut().filter(|handle| !handle.outbox.is_empty()) {
            let _ = handle.commands.send(std::mem::take(&mut handle.outbox));
        }
    }

    /// Stages an attempt, and sends its start message to the worker.
    fn start_attempt(&mut self, worker: WorkerId, attempt: AttemptId, task: TaskId, attempt_count: u32) {
        // A successor may need the memory of those workers without having requested it.
        self.stop_persistent_workers();
        self.track_persistent_job(task.job);
        // If the job is a service that was updated while this start was waiting, the attempt runs the old definition.
        let superseded_job_tasks = self.services.superseded_starts.remove(&attempt);
        let Some(handle) = self.workers.get(&worker) else { return };
        let is_local = handle.is_local;
        let has_single_slot = handle.slots == 1;
        self.core.sinks.on_attempt_started(attempt, task);
        if self.try_reuse_as_planned(task) {
            return self.core.push_event(ManagerEvent::Reused { worker, attempt });
        }
        if self.settings.has_checkpoints && self.staging.checkpoints().find(task).is_some() {
            self.record_timeline_events(vec![TimelineEvent::CheckpointRestored { task, attempt }]);
        }
        let job_tasks = superseded_job_tasks.as_ref().unwrap_or(&self.job_tasks[task.job.0 as usize]);
        match job_tasks.payload(task.index) {
            TaskPayload::Command(mut command) => {
                command.limits = self.core.manager.attempt_limits(task, attempt);
                command.is_unbuffered = self.staging.is_line_buffered;
                let request =
                    StagingRequest { worker, is_local, has_single_slot, attempt, task, attempt_count, command };
                self.stage_or_hold(request, Arc::clone(job_tasks));
            }
            payload => match job_tasks.files(task.index).map(|_| job_tasks.signature(task.index)) {
                Ok(signature) => {
                    let is_reused = self.try_reuse_outputs(task, signature.as_ref());
                    if is_reused {
                        self.core.push_event(ManagerEvent::Reused { worker, attempt });
                    } else {
                        let start = ToAgent::Start { attempt, task, attempt_count, payload };
                        self.queue_command(worker, WorkerCommand::Send(start));
                    }
                }

                Err(error) => {
                    self.core.push_event(ManagerEvent::StagingFailed { worker, attempt, reason: error.into() });
                }
            },
        }
    }
}
