//! Replays the log of a detached batch into its local directory, so that the usual sinks deliver its results.
//!
//! A follower owns nothing: it has no agents, takes no requests, and can be stopped at any time.

use std::io;
use std::sync::Arc;

use titan_collections::SortedMap;
use titan_manager::journal::{AddedHost, Aside, Entry, NoteKind, Remark};
use titan_manager::{Backpressure, Effect, End, Event, Kept, Record, Report, TaskEnd};
use titan_project::files::Committed;
use titan_proto::id::TaskId;
use titan_store::ending::Endings;
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval};

use super::notification::Notification;
use super::recorder::Recorder;
use super::{Disposition, Ended, REFRESH_INTERVAL};
use crate::sinks::is_disk_unwritable;
use crate::tasks::JobTasks;

/// Something that a download has received.
#[derive(Debug)]
pub enum Downloaded {
    /// Log entries, whose results are in the spool, and where the download would continue after them.
    Entries {
        entries: Vec<Entry>,
        cursor: Cursor,
    },
    Notification(Notification),
    /// No host has the batch any more.
    Lost,
    /// The spool cannot be written.
    Failed(io::Error),
}

/// How much of the replicated log has been downloaded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cursor {
    /// Position of the first record that is still needed, because it is part of an unfinished result.
    pub from: u64,
    /// Position of the first record whose entries have not been applied.
    pub until: u64,
}

pub(crate) struct Follower<'a> {
    recorder: Recorder<'a>,
    sources: Vec<Arc<dyn JobTasks>>,
    committed: Committed,
    /// When each task ended on its host, until the end is delivered.
    ended_at_ms: SortedMap<TaskId, u64>,
    /// When the record that is being replayed was written.
    record_at_ms: Option<u64>,
    /// True once the leader has logged the end. Only then has it stopped the agents, and may the daemons be removed.
    has_leader_finished: bool,
}

impl<'a> Follower<'a> {
    pub(crate) fn new(recorder: Recorder<'a>, sources: Vec<Arc<dyn JobTasks>>, committed: Committed) -> Self {
        Self {
            recorder,
            sources,
            committed,
            ended_at_ms: SortedMap::new(),
            record_at_ms: None,
            has_leader_finished: false,
        }
    }

    /// Runs until all results are delivered, or a signal arrives. `setup` tells the manager of hosts and jobs.
    pub(crate) async fn run(
        mut self,
        setup: Vec<Event>,
        mut download: mpsc::Receiver<Downloaded>,
        endings: &mut Endings,
    ) -> Ended {
        setup.into_iter().for_each(|event| self.handle(event));
        let mut refreshes = interval(REFRESH_INTERVAL);
        refreshes.set_missed_tick_behavior(MissedTickBehavior::Skip);
        while !self.is_over() {
            self.recorder.flush();
            // Output that waits for an earlier task must not stop the download: that task comes later in the log.
            let has_room =
                self.recorder.manager.backpressure() != Backpressure::All || self.recorder.manager.has_finished();
            tokio::select! {
                downloaded = download.recv(), if has_room && !self.has_leader_finished && !self.recorder.manager.is_reopening() => match downloaded {
                    Some(Downloaded::Entries { entries, cursor }) => self.replay(entries, cursor).await,
                    Some(Downloaded::Notification(notification)) => self.forward(&notification),
                    Some(Downloaded::Failed(error)) => self.recorder.fail(error),
                    Some(Downloaded::Lost) | None => self.recorder.ended.disposition = Disposition::Lost,
                },
                progress = self.recorder.progress() => {
                    self.recorder.on_progress(progress);
                    self.apply_due();
                }
                _ = refreshes.tick() => self.recorder.refresh(),
                _ = endings.next() => return self.recorder.leave().await,
            }
        }
        drop(download);
        if let Some(error) = self.recorder.undelivered.take().or(self.recorder.ended.write_error.take()) {
            return Ended { write_error: Some(error), ..self.recorder.leave().await };
        }
        self.recorder.abandon().into_iter().for_each(|effect| self.apply(effect));
        self.recorder.flush();
        self.recorder.finish_sinks(endings).await;
        self.recorder.stop_sinks().await;
        self.recorder.ended
    }

    fn is_over(&self) -> bool {
        let ended = &self.recorder.ended;
        (ended.verdict.is_some() && self.has_leader_finished)
            || ended.write_error.is_some()
            || ended.disposition == Disposition::Lost
            || self.is_stuck()
    }

    /// Returns true if some files cannot be delivered, and there are no others that can.
    fn is_stuck(&self) -> bool {
        let Recorder { undelivered, gate, open_commits, .. } = &self.recorder;
        let has_tried_all = self.has_leader_finished && gate.is_empty() && *open_commits == 0;
        undelivered.as_ref().is_some_and(|error| has_tried_all || is_disk_unwritable(error))
    }

    async fn replay(&mut self, entries: Vec<Entry>, Cursor { from, until }: Cursor) {
        for entry in entries {
            match entry {
                Entry::Manager { record, at_ms } => {
                    if let Record::Kept(Kept { task, .. }) | Record::Ended { end: TaskEnd { task, .. }, .. } = &record {
                        self.ended_at_ms.insert(*task, at_ms);
                    }
                    if let Record::Given { task, attempt, .. } = record {
                        self.recorder.sink.begun(attempt, task);
                    }
                    self.record_at_ms = Some(at_ms);
                    self.handle(Event::Noted(record));
                    self.record_at_ms = None;
                    if !self.wait_for_reopened().await {
                        return;
                    }
                }
                Entry::HostAdded(added) => {
                    // The daemon belongs to this handover, and another one may follow.
                    let host = self.recorder.add_host(AddedHost { daemon: Vec::new(), ..added });
                    self.handle(Event::HostStarting { host });
                }
                Entry::Ended { verdict, at_ms, .. } => {
                    self.recorder.ended.at_ms = Some(at_ms);
                    self.has_leader_finished = true;
                    if verdict.end == End::Cancelled {
                        self.recorder.ended.disposition = Disposition::Cancelled;
                    }
                    self.handle(Event::Followed(verdict.end));
                }
                Entry::Aside { ref aside, .. } => {
                    self.recorder.ended.has_kept_files |= matches!(aside, Aside::KeptFiles { .. });
                    Notification::of_warning(aside).iter().for_each(|warning| self.recorder.observer.note(warning));
                    self.recorder.journal.append([entry], None);
                }
                Entry::Began { .. } | Entry::Jobs(_) | Entry::Changed { .. } | Entry::CancelRequested => {
                    self.recorder.journal.append([entry], None);
                }
                // Only the leader knows which inputs it has given to tasks.
                Entry::Output(ref note)
                    if matches!(note.kind, NoteKind::Remark(Remark::Edited | Remark::ContestedCache)) =>
                {
                    self.committed.lock().add_note(note);
                    self.recorder.journal.append([entry], None);
                }
                // The rest describes the leader's own files.
                _ => {}
            }
        }
        // If this process dies before it has concluded the batch, the next download must see the end again.
        if !self.has_leader_finished {
            self.recorder.journal.append([Entry::Downloaded { from, until }], None);
        }
    }

    /// Waits until the sinks have let go of the results of retried tasks, which the next records may replace. Returns false
    /// after a write error.
    async fn wait_for_reopened(&mut self) -> bool {
        while self.recorder.manager.is_reopening() && self.recorder.ended.write_error.is_none() && !self.is_stuck() {
            self.recorder.flush();
            let progress = self.recorder.progress().await;
            self.recorder.on_progress(progress);
            self.apply_due();
        }
        self.recorder.ended.write_error.is_none() && !self.recorder.manager.is_reopening()
    }

    fn forward(&mut self, notification: &Notification) {
        match notification {
            // These are reported when their records are replayed.
            Notification::Missed(_)
            | Notification::Manager(
                Report::Completed { .. } | Report::AttemptFailed { .. } | Report::Control(_) | Report::Reopened { .. },
            ) => return,
            Notification::Manager(Report::Started { task, attempt, .. } | Report::Adopted { task, attempt, .. }) => {
                self.recorder.sink.begun(*attempt, *task);
            }
            _ => {}
        }
        self.recorder.observer.note(notification);
    }

    fn handle(&mut self, event: Event) {
        self.recorder.push(event);
        self.apply_due();
    }

    fn apply_due(&mut self) {
        while let Some(effect) = self.recorder.next_effect(self.recorder.clock.now()) {
            self.apply(effect);
        }
    }

    fn apply(&mut self, effect: Effect) {
        if let Effect::Record(Record::Appended { first, values, .. }) = &effect {
            self.sources[first.job.0 as usize].append(values);
        }
        let at_ms = match &effect {
            Effect::Record(Record::Kept(Kept { task, .. }) | Record::Ended { end: TaskEnd { task, .. }, .. }) => {
                self.ended_at_ms.get(task).copied()
            }
            Effect::Deliver(end) => self.ended_at_ms.remove(&end.task),
            _ => self.record_at_ms,
        };
        if let Some(notification) = self.recorder.apply(effect, at_ms) {
            self.recorder.observer.note(&notification);
        }
    }
}
