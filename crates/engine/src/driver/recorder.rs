//! Runs a manager against its log: appends its records, and releases each effect when the records before it are committed.
//!
//! This is the part that the [`Driver`](super::Driver), which has agents, shares with the
//! [`Follower`](super::follower::Follower), which replays another manager's log.

use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use titan_manager::journal::{AddedHost, Entry, Gate};
use titan_manager::{Effect, End, Event, HostId, Lifecycle, Manager, Record};
use titan_proto::id::TaskId;
use titan_proto::message::ResultSummary;
use titan_proto::time::Timestamp;
use titan_store::dir::BatchDir;
use titan_store::ending::{Ending, Endings};
use titan_store::journal::{Committed, Journal, Recovery, copy_of};
use titan_store::now_ms;
use titan_store::spool::Spool;
use tokio::sync::watch;
use tokio::time::interval;

use super::clock::Clock;
use super::notification::Notification;
use super::{Disposition, Ended, Observer, REFRESH_INTERVAL};
use crate::sinks::{Announcement, Finish, SinkEvent, SinkThread, is_disk_unwritable};

/// The result of a shorter computation is not synced: after a power failure it is cheaper to compute it again.
const MIN_SYNCED_COMPUTE: Duration = Duration::from_secs(1);

pub(crate) struct Recorder<'a> {
    pub(super) manager: Manager,
    pub(super) clock: Clock,
    pub(super) journal: Journal,
    pub(super) sink: SinkThread,
    pub(super) observer: &'a mut dyn Observer,
    pub(super) ended: Ended,
    /// Names of all hosts that the batch has ever had, by ID.
    pub(super) host_names: Vec<String>,
    /// The first error that left a result to the next process.
    pub(super) undelivered: Option<io::Error>,
    /// Number of tasks whose files the sinks are committing.
    pub(super) open_commits: usize,
    spool: Spool,
    pub(super) gate: Gate,
    /// Log position of the manager's last record.
    pub(super) appended: u64,
    committed: watch::Receiver<Committed>,
    events: VecDeque<Event>,
    effects: VecDeque<Effect>,
}

/// Progress of the log or of the sinks.
pub(super) enum Progress {
    Committed,
    Sink(SinkEvent),
}

impl<'a> Recorder<'a> {
    pub(crate) fn new(
        manager: Manager,
        host_names: &[String],
        directory: &BatchDir,
        sink: SinkThread,
        observer: &'a mut dyn Observer,
    ) -> Self {
        let journal = directory.journal().clone();
        let appended = journal.committed_now();
        let gate = match journal.recovery() {
            Recovery::SameMachine => Gate::new(appended),
            Recovery::AnyReplica { .. } => Gate::new(appended).holding_starts(),
        };
        Self {
            manager,
            clock: Clock::start(now_ms()),
            committed: journal.committed(),
            journal,
            sink,
            observer,
            ended: Ended::default(),
            host_names: host_names.to_vec(),
            undelivered: None,
            open_commits: 0,
            spool: directory.spool(),
            gate,
            appended,
            events: VecDeque::new(),
            effects: VecDeque::new(),
        }
    }

    pub(crate) fn clock(&self) -> Clock {
        self.clock
    }

    /// Queues an event for the manager.
    pub(super) fn push(&mut self, event: Event) {
        self.events.push_back(event);
    }

    /// Appends an entry that is not the manager's own. Later effects wait for it as they do for records.
    pub(super) fn append(&mut self, entry: Entry) {
        self.appended = self.journal.append([entry], None);
    }

    /// Logs a new host, and names it to the sinks and the observer.
    pub(super) fn add_host(&mut self, added: AddedHost) -> HostId {
        let host = added.add_to(&mut self.host_names);
        self.observer.note(&Notification::HostAdded { host, name: added.name.clone() });
        self.sink.announce(Announcement::Hosts(self.host_names.as_slice().into()));
        self.append(Entry::HostAdded(added));
        host
    }

    /// Passes queued events to the manager until an effect is due. The caller must carry it out before it calls again.
    pub(super) fn next_effect(&mut self, now: Timestamp) -> Option<Effect> {
        loop {
            if let Some(effect) = self.gate.next_due() {
                return Some(effect);
            }
            while let Some(effect) = self.effects.pop_front() {
                if let Some(effect) = self.gate.pass(self.appended, effect) {
                    return Some(effect);
                }
            }
            let event = self.events.pop_front().or_else(|| self.changed_backpressure())?;
            let mut effects = Vec::from(std::mem::take(&mut self.effects));
            self.manager.handle(now, event, &mut effects);
            self.effects = effects.into();
        }
    }

    fn changed_backpressure(&self) -> Option<Event> {
        let backpressure = self.sink.backpressure(&|| self.manager.total_slots());
        let has_changed = backpressure != self.manager.backpressure() && !self.manager.has_finished();
        has_changed.then_some(Event::Backpressure(backpressure))
    }

    /// Carries out an effect that involves no agent. `at_ms` is when it happened, if that was on another machine.
    pub(super) fn apply(&mut self, effect: Effect, at_ms: Option<u64>) -> Option<Notification> {
        match effect {
            Effect::Send { .. } | Effect::EndSession { .. } | Effect::Keep { is_empty: true, .. } => {}
            Effect::Keep { attempt, task, .. } => {
                self.spool.keep(attempt, task).unwrap_or_else(|error| self.fail(error));
                // The sink hears of it only after a sync, during which any number of tasks could start.
                self.sink.count_result(task);
            }
            Effect::Discard { attempt } => self.sink.discard(attempt),
            Effect::Commit { task } => {
                self.open_commits += 1;
                self.sink.announce(Announcement::Commit(task));
            }
            Effect::Reopen { task } => self.sink.announce(Announcement::Reopen(task)),
            Effect::Record(record) => {
                let result = self.result_file(&record);
                let entry = Entry::Manager { record, at_ms: at_ms.unwrap_or_else(now_ms) };
                self.appended = self.journal.append([entry], result);
            }
            Effect::Deliver(end) => {
                let missed = (end.state != Lifecycle::Completed).then(|| Notification::Missed(end.clone()));
                self.sink.announce(Announcement::Ended(end, at_ms.unwrap_or_else(now_ms)));
                return missed;
            }
            Effect::Report(report) => return Some(Notification::Manager(report)),
            Effect::Finished(verdict) => self.ended.verdict = Some(verdict),
        }
        None
    }

    /// Returns the spool file that must be durable before a record is.
    fn result_file(&self, record: &Record) -> Option<PathBuf> {
        let is_cheap = |summary: &ResultSummary| Duration::from_micros(summary.compute_us) < MIN_SYNCED_COMPUTE;
        match record {
            Record::Ended { end, summary: Some(summary) } if end.process.is_none() && is_cheap(summary) => None,
            Record::Kept(kept) if kept.summary.bytes > 0 => Some(self.spool.path(kept.task)),
            Record::Ended { end, summary } if end.has_result && summary.is_none_or(|summary| summary.bytes > 0) => {
                Some(self.spool.path(end.task))
            }
            _ => None,
        }
    }

    /// Hands queued work to the sinks and the log. Returns false if the log has failed.
    pub(super) fn flush(&mut self) -> bool {
        self.sink.send_out();
        self.journal.flush()
    }

    /// Waits for the log or the sinks. Pass the result to [`Recorder::on_progress`].
    pub(super) async fn progress(&mut self) -> Progress {
        tokio::select! {
            Ok(()) = self.committed.changed() => Progress::Committed,
            event = self.sink.next() => Progress::Sink(event),
        }
    }

    pub(super) fn on_progress(&mut self, progress: Progress) {
        match progress {
            Progress::Committed => {
                let committed = self.committed.borrow_and_update().clone();
                match committed {
                    Ok(position) => self.gate.note_durable(position),
                    Err(error) => self.fail(copy_of(&error)),
                }
            }
            Progress::Sink(SinkEvent::Committed { task, outcome }) => self.on_committed(task, outcome),
            Progress::Sink(SinkEvent::BacklogChanged) => {}
            Progress::Sink(SinkEvent::Stalled(error)) => self.note_undelivered(error),
            Progress::Sink(SinkEvent::Reopened(task)) => self.push(Event::Reopened { task }),
            Progress::Sink(SinkEvent::Ended(end)) => end.map_or_else(|error| self.fail(error), drop),
        }
    }

    fn on_committed(&mut self, task: TaskId, outcome: io::Result<Option<String>>) {
        self.open_commits -= 1;
        let error = match outcome {
            Ok(collision) => return self.push(Event::Committed { task, problem: collision }),
            Err(error) => error,
        };
        if is_disk_unwritable(&error) {
            self.journal.storage_failed(&error);
        }
        if !self.sink.can_deliver_later {
            self.push(Event::Committed { task, problem: Some(format!("cannot write output {error}")) });
        }
        self.note_undelivered(error);
    }

    /// Remembers why the result of one task cannot be written.
    pub(super) fn note_undelivered(&mut self, error: io::Error) {
        let first = if self.sink.can_deliver_later { &mut self.undelivered } else { &mut self.ended.unwritten };
        first.get_or_insert(error);
    }

    /// Ends the batch because this machine cannot write.
    pub(super) fn fail(&mut self, error: io::Error) {
        self.journal.storage_failed(&error);
        self.ended.write_error = Some(error);
    }

    /// Shows the current state.
    pub(super) fn refresh(&mut self) {
        self.observer.tick(&self.manager);
        self.sink.poll();
    }

    /// Returns true if no effect waits for the log, and no output files are being moved into place.
    pub(super) fn is_idle(&self) -> bool {
        self.gate.is_empty() && !self.manager.is_committing() && !self.manager.is_reopening()
    }

    /// Cancels all unfinished tasks without recording it, so that the batch can be resumed. Returns the effects that
    /// report this.
    pub(super) fn abandon(&mut self) -> Vec<Effect> {
        let mut effects = Vec::new();
        self.manager.handle(self.clock.now(), Event::Abandon, &mut effects);
        effects.retain(|effect| matches!(effect, Effect::Deliver(_) | Effect::Report(_) | Effect::Finished(_)));
        effects
    }

    /// Waits until the sinks have written all results, or a signal arrives. Returns true if it was not the first signal.
    pub(super) async fn finish_sinks(&mut self, endings: &mut Endings) -> bool {
        if self.ended.write_error.is_some() {
            return false;
        }
        let end = self.ended.verdict.map(|verdict| verdict.end);
        let is_interrupted = self.ended.ending.is_some() || !matches!(end, Some(End::Done | End::Halted(_)));
        let is_resumable =
            self.undelivered.is_some() || (is_interrupted && self.ended.disposition != Disposition::Cancelled);
        self.sink.announce(Announcement::Finish(Finish { is_complete: end == Some(End::Done), is_resumable }));
        self.sink.send_out();
        let mut refreshes = interval(REFRESH_INTERVAL);
        loop {
            tokio::select! {
                event = self.sink.next() => match event {
                    SinkEvent::Committed { .. } | SinkEvent::Reopened(_) | SinkEvent::BacklogChanged | SinkEvent::Stalled(_) => {}
                    SinkEvent::Ended(Ok(reports)) => {
                        self.ended.written = Some(reports);
                        return false;
                    }
                    SinkEvent::Ended(Err(error)) => {
                        self.fail(error);
                        return false;
                    }
                },
                _ = refreshes.tick() => self.observer.tick(&self.manager),
                ending = endings.next() => return self.ended.ending.replace(ending).is_some() && ending != Ending::Hangup,
            }
        }
    }

    /// Leaves to the next process whatever the sinks have not delivered by now.
    pub(super) async fn stop_sinks(&mut self) {
        self.ended.is_output_torn = !self.sink.stop_printing().await;
        self.ended.write_error = self.ended.write_error.take().or(self.undelivered.take());
    }

    /// Stops without finishing, because the batch keeps running on its hosts.
    pub(super) async fn leave(mut self) -> Ended {
        self.ended.disposition = Disposition::Detached;
        self.sink.close().await;
        self.journal.flush();
        self.ended
    }
}
