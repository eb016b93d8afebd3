//! Applies the manager's effects that involve agents, and forwards the others to the recorder.

use titan_manager::journal::{Entry, Identity};
use titan_manager::{Effect, Event, Lifecycle, Record, TaskEnd, WorkerId};
use titan_project::files::check::OutputCheck;
use titan_proto::files::BlobId;
use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::{Outcome, Part, ResultSummary, ToAgent, ToManager};

use super::Driver;
use super::messages::WorkerCommand;
use super::staging::{StagedStart, Start};

impl Driver<'_> {
    pub(super) fn apply(&mut self, effect: Effect) {
        match effect {
            Effect::Send { worker, message } => {
                self.notify_message(worker, true, &message);
                self.send(worker, message);
            }
            Effect::EndSession { worker } => {
                if let Some(mut connected) = self.connections.remove(&worker) {
                    connected.outbox.push(WorkerCommand::GiveUp);
                    let _ = connected.commands.send(connected.outbox);
                }
            }
            // The job stays open in the log, so that `titan resume` looks for the tasks that could not be created.
            Effect::Record(Record::Closed { .. }) if self.recorder.ended.feed_error.is_some() => {}
            effect => {
                if let Effect::Record(Record::Appended { first, values, .. }) = &effect {
                    self.sources[first.job.0 as usize].append(values);
                }
                if let Effect::Deliver(TaskEnd { task, state: Lifecycle::Completed, has_result: true, .. }) = effect {
                    self.unstored = 0;
                    if self.settings.has_checkpoints {
                        self.staging.checkpoints().remove(task);
                    }
                }
                if let Some(notification) = self.recorder.apply(effect, None) {
                    self.notify(&notification);
                }
            }
        }
    }

    /// Handles a command's task that staging has prepared, unless its attempt was stopped meanwhile.
    pub(super) fn on_staged(&mut self, staged: StagedStart) {
        if self.staging.withdraw(staged.attempt) {
            self.on_ready(staged);
            self.apply_due(self.recorder.clock.now());
        }
    }

    fn on_ready(&mut self, staged: StagedStart) {
        let StagedStart { worker, attempt, task, identities, start } = staged;
        match start {
            Ok(_) if self.is_up_to_date(task, &identities) => self.answer_done(worker, attempt),
            Ok(start) => self.pass_on(worker, WorkerCommand::Start(start)),
            Err(error) => self.answer_ended(worker, attempt, Outcome::failed(error.to_string())),
        }
    }

    /// Returns true if the task's outputs already exist. Records the first of its identities.
    fn is_up_to_date(&mut self, task: TaskId, identities: &[BlobId]) -> bool {
        let identity = identities.first().copied().map(Identity::of);
        self.recorder.journal.append(identity.map(|identity| Entry::Identified { task, identity }), None);
        self.settings.reuse.take(task, identities, self.sources[task.job.0 as usize].follows())
    }

    /// Reports a task as completed without running it.
    fn answer_done(&mut self, worker: WorkerId, attempt: AttemptId) {
        let nothing = ResultSummary { bytes: 0, crc: crc32fast::hash(b""), compute_us: 0 };
        self.answer_ended(worker, attempt, Outcome::Completed(nothing));
    }

    fn answer_ended(&mut self, worker: WorkerId, attempt: AttemptId, outcome: Outcome) {
        self.answer(worker, ToManager::Finished { attempt, outcome, process: None });
    }

    /// Answers the manager on behalf of a worker that has not received the attempt yet.
    fn answer(&mut self, worker: WorkerId, message: ToManager) {
        self.recorder.push(Event::Message { worker, message });
    }

    /// Sends a message to a worker. An attempt that the worker has not received yet is stopped locally instead.
    fn send(&mut self, worker: WorkerId, message: ToAgent) {
        match message {
            ToAgent::Start { attempt, task, tried, part: Part::OfJob } => self.start(worker, attempt, task, tried),
            ToAgent::Recall { attempt } if self.staging.withdraw(attempt) => {
                self.answer(worker, ToManager::Recalled { attempt });
            }
            ToAgent::Cancel { attempt } | ToAgent::Retire { attempt } if self.staging.withdraw(attempt) => {
                self.answer_ended(worker, attempt, Outcome::Cancelled);
            }
            ToAgent::Adopt { attempt, task, .. } => {
                self.recorder.sink.begun(attempt, task);
                let files = self.sources[task.job.0 as usize].files(task.index).unwrap_or_default();
                let check = OutputCheck::new(&files);
                self.pass_on(worker, WorkerCommand::Adopt { attempt, task, check });
            }
            ToAgent::Slots { slots } => {
                self.connections.get_mut(&worker).into_iter().for_each(|connected| connected.slots = slots);
                self.reserve_descriptors();
                self.pass_on(worker, WorkerCommand::Send(ToAgent::Slots { slots }));
            }
            message => self.pass_on(worker, WorkerCommand::Send(message)),
        }
    }

    fn pass_on(&mut self, worker: WorkerId, command: WorkerCommand) {
        if let Some(connected) = self.connections.get_mut(&worker) {
            connected.outbox.push(command);
        }
    }

    /// Writes the records of the last events, then sends the messages that follow from them. If the write fails,
    /// nothing is sent. Sending fails only if a connection has just ended, and then `HostEvent::Lost` follows.
    pub(super) fn send_out(&mut self) {
        // Until a request is committed, the next manager might not know about the messages that it caused.
        if !self.recorder.flush() || !self.uncommitted.is_empty() {
            return;
        }
        for connected in self.connections.values_mut().filter(|connected| !connected.outbox.is_empty()) {
            let _ = connected.commands.send(std::mem::take(&mut connected.outbox));
        }
    }

    /// Stages a task and sends its start to the worker.
    fn start(&mut self, worker: WorkerId, attempt: AttemptId, task: TaskId, tried: u32) {
        let superseded = self.services.superseded.remove(&attempt);
        let Some(connected) = self.connections.get(&worker) else { return };
        let is_local = connected.is_local;
        let is_serial = connected.slots == 1;
        self.recorder.sink.begun(attempt, task);
        let source = superseded.as_ref().unwrap_or(&self.sources[task.job.0 as usize]);
        let identity = source.identity(task.index);
        let files = source.files(task.index);
        match source.part(task.index) {
            Part::Command(command) => {
                let has_shared_inputs = source.has_shared_inputs();
                let start = Start {
                    worker,
                    is_local,
                    is_serial,
                    attempt,
                    task,
                    tried,
                    command,
                    files,
                    has_shared_inputs,
                    identity,
                };
                if let Some(staged) = self.staging.begin(start) {
                    self.on_ready(staged);
                }
            }
            _ if files.is_ok() && self.is_up_to_date(task, identity.as_slice()) => self.answer_done(worker, attempt),
            part => match files {
                Ok(_) => self.pass_on(worker, WorkerCommand::Send(ToAgent::Start { attempt, task, tried, part })),
                Err(error) => self.answer_ended(worker, attempt, Outcome::failed(error.to_string())),
            },
        }
    }
}
