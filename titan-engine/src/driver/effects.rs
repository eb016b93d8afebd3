//! Carries out the manager's effects: sends messages to workers, writes records, keeps results and tells the sink.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use titan_manager::journal::{Entry, Identity};
use titan_manager::{Effect, Event, Lifecycle, Record, WorkerId};
use titan_proto::files::BlobId;
use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::{Outcome, Part, ResultSummary, ToAgent, ToManager};

use super::Driver;
use super::messages::WorkerCommand;
use super::notification::Notification;
use super::staging::{StagedStart, Start};
use crate::sinks::Announcement;
use crate::state::now_ms;

/// Shortest computation whose result is synced to the disk at once. The system writes shorter ones within half a
/// minute, and after a power cut those that it hasn't written are computed again.
const WORTH_A_SYNC: Duration = Duration::from_secs(1);

/// Times at which things have happened elsewhere, in ms since 1970.
#[derive(Debug, Default)]
pub(super) struct Times {
    /// Ends of tasks, until they are told here.
    pub(super) ended: BTreeMap<TaskId, u64>,
    /// Time of the record that is being taken over.
    pub(super) of_record: Option<u64>,
}

impl Times {
    /// Returns when something has happened elsewhere that is recorded here.
    fn time_of(&self, record: &Record) -> Option<u64> {
        let task = match record {
            Record::Kept(kept) => kept.task,
            Record::Ended { end, .. } => end.task,
            _ => return self.of_record,
        };
        self.ended.get(&task).copied()
    }
}

impl Driver<'_> {
    pub(super) fn carry_out(&mut self, effect: Effect) {
        match effect {
            Effect::Send { worker, message } => {
                self.tell_said(worker, true, &message);
                self.send(worker, message);
            }
            Effect::Keep { is_empty: true, .. } => {}
            Effect::Keep { attempt, task, .. } => {
                if let Err(error) = self.spool.keep(attempt, task) {
                    self.ended.write_error = Some(error);
                }
            }
            Effect::Discard { attempt } => self.sink.discard(attempt, &self.spool),
            Effect::Commit { task } => self.sink.announce(Announcement::Commit(task)),
            // The job stays open in the journal, so that `titan resume` looks for the tasks that couldn't be made.
            Effect::Record(Record::Closed { .. }) if self.ended.feed_error.is_some() => {}
            Effect::Record(_) if self.is_fleeting => {}
            Effect::Record(record) => {
                let rests_on = self.result_of(&record);
                let at_ms = self.times.time_of(&record).unwrap_or_else(now_ms);
                let entry = Entry::Manager { record, at_ms };
                self.noted = self.journal.note_soon([entry], rests_on);
            }
            Effect::Deliver(end) => {
                match end.state {
                    Lifecycle::Completed if end.has_result => self.unkept = 0,
                    Lifecycle::Completed => {}
                    _ => self.notify(&Notification::Missed(end.clone())),
                }
                let at_ms = self.times.ended.remove(&end.task).unwrap_or_else(now_ms);
                self.sink.announce(Announcement::Ended(end, at_ms));
            }
            Effect::EndSession { worker } => {
                if let Some(mut connected) = self.connections.remove(&worker) {
                    connected.outbox.push(WorkerCommand::GiveUp);
                    let _ = connected.commands.send(connected.outbox);
                }
            }
            Effect::Report(report) => self.notify(&Notification::Manager(report)),
            Effect::Finished(verdict) => self.ended.verdict = Some(verdict),
        }
    }

    /// Returns the result file that has to be on the disk before the record. There is none if the result is empty, or
    /// computed again sooner than a sync would take.
    fn result_of(&self, record: &Record) -> Option<PathBuf> {
        match record {
            Record::Ended { end, summary: Some(summary) } if end.process.is_none() && !is_worth_a_sync(summary) => None,
            Record::Kept(kept) if kept.summary.bytes > 0 => Some(self.spool.path(kept.task)),
            Record::Ended { end, summary } if end.has_result && summary.is_none_or(|summary| summary.bytes > 0) => {
                Some(self.spool.path(end.task))
            }
            _ => None,
        }
    }

    /// Handles a command's task that staging has prepared, unless its attempt was stopped meanwhile.
    pub(super) fn on_staged(&mut self, staged: StagedStart) {
        if self.staging.withdraw(staged.attempt) {
            self.on_ready(staged);
            self.handle_all(self.clock.now());
        }
    }

    fn on_ready(&mut self, staged: StagedStart) {
        let StagedStart { worker, attempt, task, identity, start } = staged;
        match start {
            Ok(_) if self.needs_not_run(task, identity) => self.answer_done(worker, attempt),
            Ok(start) => self.pass_on(worker, WorkerCommand::Start(start)),
            Err(reason) => self.answer_ended(worker, attempt, Outcome::failed(reason)),
        }
    }

    /// True if the task's outputs are there already. Records the task's identity.
    fn needs_not_run(&mut self, task: TaskId, identity: Option<BlobId>) -> bool {
        let identity = identity.map(Identity::of);
        self.journal.note_soon(identity.map(|identity| Entry::Identified { task, identity }), None);
        self.reuse.take(task, identity, self.sources[task.job.0 as usize].follows())
    }

    /// Reports a task as completed without running it.
    fn answer_done(&mut self, worker: WorkerId, attempt: AttemptId) {
        let nothing = ResultSummary { bytes: 0, crc: crc32fast::hash(b""), compute_us: 0 };
        self.answer_ended(worker, attempt, Outcome::Completed(nothing));
    }

    fn answer_ended(&mut self, worker: WorkerId, attempt: AttemptId, outcome: Outcome) {
        self.answer(worker, ToManager::Finished { attempt, outcome, process: None });
    }

    /// Answers the manager in place of a worker that hasn't heard of the attempt yet.
    fn answer(&mut self, worker: WorkerId, message: ToManager) {
        self.events.push_back(Event::Message { worker, message });
    }

    /// Sends a message to a worker. An attempt that its worker hasn't heard of yet is stopped here instead.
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
                self.sink.begun(attempt, task);
                let files = self.sources[task.job.0 as usize].files(task.index).unwrap_or_default();
                let check = self.staging.check(task, files.outputs);
                self.pass_on(worker, WorkerCommand::Adopt { attempt, task, check });
            }
            message => self.pass_on(worker, WorkerCommand::Send(message)),
        }
    }

    fn pass_on(&mut self, worker: WorkerId, command: WorkerCommand) {
        if let Some(connected) = self.connections.get_mut(&worker) {
            connected.outbox.push(command);
        }
    }

    /// Writes the records of the last events, then sends the messages that follow from them. If the records can't be
    /// written, nothing is sent. Sending fails only if a connection has just ended, and then `HostEvent::Lost` is on its
    /// way.
    pub(super) fn send_out(&mut self) {
        self.sink.send_out();
        if !self.journal.flush() {
            return;
        }
        for connected in self.connections.values_mut().filter(|connected| !connected.outbox.is_empty()) {
            let _ = connected.commands.send(std::mem::take(&mut connected.outbox));
        }
    }

    /// Prepares a task, and tells its worker to start it.
    fn start(&mut self, worker: WorkerId, attempt: AttemptId, task: TaskId, tried: u32) {
        let Some(is_local) = self.connections.get(&worker).map(|connected| connected.is_local) else { return };
        self.sink.begun(attempt, task);
        let source = &self.sources[task.job.0 as usize];
        let (identity, files) = (source.identity(task.index), source.files(task.index));
        match source.part(task.index) {
            Part::Command(command) => {
                let start = Start { worker, is_local, attempt, task, tried, command, files, identity };
                if let Some(staged) = self.staging.begin(start, source.base()) {
                    self.on_ready(staged);
                }
            }
            _ if files.is_ok() && self.needs_not_run(task, identity) => self.answer_done(worker, attempt),
            part => match files {
                Ok(_) => self.pass_on(worker, WorkerCommand::Send(ToAgent::Start { attempt, task, tried, part })),
                Err(reason) => self.answer_ended(worker, attempt, Outcome::failed(reason)),
            },
        }
    }
}

fn is_worth_a_sync(summary: &ResultSummary) -> bool {
    Duration::from_micros(summary.compute_us) >= WORTH_A_SYNC
}
