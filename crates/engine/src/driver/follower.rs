//! Replays the journal of a detached batch into the local batch directory, so that the same sinks as in a foreground
//! run deliver its results to stdout and to files.
//!
//! The leader, which manages the detached batch, writes its journal entries and the tasks' results to a replicated log.
//! The download stores the results in the local spool, where the sinks read them, and passes the entries to the
//! [`JournalFollower`]. The follower controls no agents and accepts no requests, so it can be stopped at any time.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use titan_manager::journal::{
    AddedHost, CommittedContent, CommittedFile, JournalEntry, JournaledRows, OutputNote, OutputNoteKind, RowChunk,
    TimelineEvent,
};
use titan_manager::{Backpressure, FinishReason, ManagerEffect, ManagerEvent, ManagerRecord, ManagerReport};
use titan_project::files::SharedVersionIndex;
use titan_proto::id::{JobId, TaskId};
use titan_store::progress::BatchProgress;
use titan_store::shutdown::ShutdownReceiver;
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval};

use super::batch_core::BatchCore;
use super::notification::Notification;
use super::{BatchDisposition, REFRESH_INTERVAL, RunReport};
use crate::sinks::is_disk_unwritable;
use crate::tasks::{JobTasks, rows};

/// An event from the download of a detached batch.
#[derive(Debug)]
pub enum DownloadEvent {
    /// Journal entries whose results are already in the spool, and the cursor from which to resume the download after
    /// them.
    Entries {
        entries: Vec<JournalEntry>,
        cursor: DownloadCursor,
    },
    Notification(Notification),
    /// The leader has published its progress.
    Progress(Box<BatchProgress>),
    /// No host has the batch anymore.
    BatchLost,
    /// Writing to the spool failed.
    WriteFailed(io::Error),
}

/// The position from which a download of the replicated log resumes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DownloadCursor {
    /// Position of the first record that must be downloaded again, because it holds part of an incomplete result.
    pub results_position: u64,
    /// Position of the first record whose entries have not been applied.
    pub entries_position: u64,
}

pub(crate) struct JournalFollower<'a> {
    core: BatchCore<'a>,
    job_tasks: Vec<Arc<dyn JobTasks>>,
    /// The versions of the output files that tasks have committed, with the notes on them.
    committed_outputs: SharedVersionIndex,
    /// The jobs whose temporary outputs are not downloaded.
    skipped_jobs: BTreeSet<JobId>,
    rows: JournaledRows,
    /// When each task finished on its host. A task is removed once its outcome is delivered.
    task_finished_at_ms: BTreeMap<TaskId, u64>,
    /// When the leader wrote the latest entry that has been replayed.
    leader_time_ms: Option<u64>,
    /// Whether the current effects follow directly from that entry, and not from local progress such as a commit.
    is_replaying: bool,
    /// Whether the leader has journaled its exit. That entry proves that the agents have stopped, so the host daemons
    /// may not be removed before it arrives.
    has_leader_finished: bool,
}

impl<'a> JournalFollower<'a> {
    pub(crate) fn new(
        core: BatchCore<'a>,
        job_tasks: Vec<Arc<dyn JobTasks>>,
        committed_outputs: SharedVersionIndex,
        skipped_jobs: BTreeSet<JobId>,
        rows: JournaledRows,
        task_finished_at_ms: BTreeMap<TaskId, u64>,
    ) -> Self {
        Self {
            core,
            job_tasks,
            committed_outputs,
            skipped_jobs,
            rows,
            leader_time_ms: task_finished_at_ms.values().copied().max(),
            task_finished_at_ms,
            is_replaying: false,
            has_leader_finished: false,
        }
    }

    /// Runs until all results are delivered or a signal arrives. `initial_events` announces the hosts and jobs to the
    /// manager.
    pub(crate) async fn run(
        mut self,
        initial_events: Vec<ManagerEvent>,
        mut download_events: mpsc::Receiver<DownloadEvent>,
        shutdown: &mut ShutdownReceiver,
    ) -> RunReport {
        for event in initial_events {
            self.handle_event(event);
        }
        let mut refreshes = interval(REFRESH_INTERVAL);
        refreshes.set_missed_tick_behavior(MissedTickBehavior::Skip);
        while !self.is_finished() {
            self.core.flush();
            // Stop downloading only if the reader of stdout is behind. If the output is instead waiting for an earlier
            // task, that task's result comes later in the log, so stopping would deadlock.
            let has_room = self.core.manager.backpressure() != Backpressure::All || self.core.manager.has_finished();
            let can_receive = has_room && self.core.report.disposition != BatchDisposition::Lost;
            let wants_event = can_receive && !self.has_leader_finished && !self.core.manager.is_reopening();
            tokio::select! {
                event = download_events.recv(), if wants_event => match event {
                    Some(DownloadEvent::Entries { entries, cursor }) => self.replay(entries, cursor).await,
                    Some(DownloadEvent::Notification(notification)) => self.forward_notification(&notification),
                    Some(DownloadEvent::Progress(progress)) => self.on_leader_progress(&progress),
                    Some(DownloadEvent::WriteFailed(error)) => self.core.stop_with_write_error(error),
                    Some(DownloadEvent::BatchLost) | None => self.core.report.disposition = BatchDisposition::Lost,
                },
                progress = self.core.next_progress() => {
                    self.core.on_progress(progress);
                    self.apply_ready_effects();
                }
                _ = refreshes.tick() => self.core.refresh(),
                _ = shutdown.next() => return self.core.detach().await,
            }
        }
        drop(download_events);
        if let Some(error) = self.core.delivery_error.take().or(self.core.report.write_error.take()) {
            return RunReport { write_error: Some(error), ..self.core.detach().await };
        }
        for effect in self.core.abandon() {
            self.apply_effect(effect);
        }
        self.core.flush();
        self.core.finish_sinks(shutdown).await;
        self.core.stop_sinks().await;
        self.core.into_report()
    }

    fn is_finished(&self) -> bool {
        let report = &self.core.report;
        let is_complete = report.completion.is_some() && self.has_leader_finished;
        // The tasks that were downloaded before the loss still get their output files.
        let is_lost = report.disposition == BatchDisposition::Lost && self.core.is_idle();
        is_complete || is_lost || report.write_error.is_some() || self.is_delivery_stuck()
    }

    /// Returns true if a result could not be delivered, and no further result can be delivered either.
    fn is_delivery_stuck(&self) -> bool {
        let BatchCore { delivery_error, durability_gate, pending_output_commits, .. } = &self.core;
        let has_tried_all_output_commits =
            self.has_leader_finished && durability_gate.is_empty() && *pending_output_commits == 0;
        delivery_error.as_ref().is_some_and(|error| has_tried_all_output_commits || is_disk_unwritable(error))
    }

    async fn replay(
        &mut self,
        entries: Vec<JournalEntry>,
        DownloadCursor { results_position, entries_position }: DownloadCursor,
    ) {
        for entry in entries {
            match entry {
                JournalEntry::Manager { record, at_ms } => {
                    self.task_finished_at_ms.extend(record.finished_task().map(|task| (task, at_ms)));
                    if let ManagerRecord::AttemptAssigned { task, attempt, .. } = record {
                        self.core.sinks.on_attempt_started(attempt, task);
                    }
                    self.replay_event(ManagerEvent::Replicated(record), at_ms);
                    if !self.wait_until_old_results_dropped().await {
                        return;
                    }
                }
                JournalEntry::HostAdded(added_host) => {
                    // Omit the details of the host's daemon. They would be stale if the batch were downloaded and then
                    // detached again.
                    let host = self.core.add_host(AddedHost { daemon: Vec::new(), ..added_host });
                    self.handle_event(ManagerEvent::HostStarting { host });
                }
                JournalEntry::ManagerExited { completion, at_ms, .. } => {
                    self.core.report.finished_at_ms = Some(at_ms);
                    self.has_leader_finished = true;
                    if completion.reason == FinishReason::Cancelled {
                        self.core.report.disposition = BatchDisposition::Cancelled;
                    }
                    self.replay_event(ManagerEvent::LeaderFinished(completion.reason), at_ms);
                }
                JournalEntry::Timeline { ref event, .. } => {
                    self.core.report.has_retained_files |= matches!(event, TimelineEvent::FilesRetained { .. });
                    self.core.report.has_repeated_tasks |= matches!(event, TimelineEvent::RunsAgain { .. });
                    if let TimelineEvent::ResultsLost { host, text } = event {
                        self.core.report.lost_results.get_or_insert((*host, text.clone()));
                    }
                    if let Some(warning) = &Notification::from_warning(event) {
                        self.core.observer.on_notification(warning);
                    }
                    self.core.append_notes([entry]);
                }
                JournalEntry::ManagerStarted { .. }
                | JournalEntry::MoreJobs(_)
                | JournalEntry::LocaleChosen { .. }
                | JournalEntry::TaskIdentified { .. }
                | JournalEntry::TaskFingerprinted { .. }
                | JournalEntry::TaskSigned { .. }
                | JournalEntry::ServiceUpdated { .. }
                | JournalEntry::CancelRequested => {
                    self.core.append_notes([entry]);
                }
                JournalEntry::RowsRead(chunk) => self.replay_rows(chunk),
                JournalEntry::Output(ref note)
                    if note.kind.is_about_input()
                        || (self.skipped_jobs.contains(&note.task.job)
                            && matches!(note.kind, OutputNoteKind::Attributes(_))) =>
                {
                    self.committed_outputs.lock().add_note(note);
                    self.core.append_notes([entry]);
                }
                JournalEntry::FilesCommitted { task, files } if self.skipped_jobs.contains(&task.job) => {
                    self.add_absent_outputs(task, files);
                }
                // The remaining entries describe the leader's own files.
                _ => {}
            }
        }
        // Do not advance the cursor past the leader's exit. If this process dies before it records the outcome, the
        // next download must replay that entry.
        if !self.has_leader_finished {
            self.core.append_notes([JournalEntry::Downloaded { results_position, entries_position }]);
        }
    }

    /// Journals the leader's list of a task's outputs, so that later batches know their hashes.
    fn add_absent_outputs(&mut self, task: TaskId, files: Vec<CommittedFile>) {
        let mut versions = self.committed_outputs.lock();
        for file in
            files.iter().filter(|file| !file.content.is_unchanged() && file.content != CommittedContent::Deleted)
        {
            let note = OutputNote { task, path: file.path.clone(), kind: OutputNoteKind::Absent };
            versions.add_note(&note);
            self.core.append_notes([JournalEntry::Output(note)]);
        }
        versions.add_files(task, &files);
        self.core.append_notes([JournalEntry::FilesCommitted { task, files }]);
    }

    fn replay_rows(&mut self, chunk: RowChunk) {
        let job = chunk.job;
        self.core.append_entry(JournalEntry::RowsRead(chunk.clone()), None);
        if let Some(rows) = self.rows.add(chunk) {
            let event = rows::install(job, rows.to_vec(), &*self.job_tasks[job.0 as usize], &self.committed_outputs);
            self.handle_event(event.expect("the leader has joined the same rows"));
        }
    }

    /// Waits until the sinks have dropped the old results of reopened (retried) tasks, because the next records may
    /// bring new results for those tasks. Returns false after a write error.
    async fn wait_until_old_results_dropped(&mut self) -> bool {
        while self.core.manager.is_reopening() && self.core.report.write_error.is_none() && !self.is_delivery_stuck() {
            self.core.flush();
            let progress = self.core.next_progress().await;
            self.core.on_progress(progress);
            self.apply_ready_effects();
        }
        self.core.report.write_error.is_none() && !self.core.manager.is_reopening()
    }

    fn on_leader_progress(&mut self, progress: &BatchProgress) {
        self.core.leader_attempts = progress.running_attempts(&self.core.host_names);
        if let Some(reason) = &progress.blocked_reason {
            self.core.observer.on_notification(&Notification::Blocked { reason: reason.to_string() });
        }
    }

    fn forward_notification(&mut self, notification: &Notification) {
        match notification {
            // These are reported when their records are replayed.
            Notification::TaskNotCompleted(_)
            | Notification::Manager(
                ManagerReport::Completed { .. }
                | ManagerReport::AttemptFailed { .. }
                | ManagerReport::MemoryRaised { .. }
                | ManagerReport::Control(_)
                | ManagerReport::Reopened { .. },
            ) => return,
            Notification::Manager(
                ManagerReport::Started { task, attempt, .. } | ManagerReport::Adopted { task, attempt, .. },
            ) => {
                self.core.sinks.on_attempt_started(*attempt, *task);
            }
            _ => {}
        }
        self.core.observer.on_notification(notification);
    }

    fn replay_event(&mut self, event: ManagerEvent, at_ms: u64) {
        self.leader_time_ms = Some(at_ms);
        self.is_replaying = true;
        self.handle_event(event);
        self.is_replaying = false;
    }

    /// Returns when an effect happened on the leader. The local time would be that of the download.
    ///
    /// The follower derives some outcomes before it sees the leader's record of them, such as the cancellation of a
    /// FAILED task's dependents. These get the time of their cause.
    fn leader_time_of(&mut self, effect: &ManagerEffect) -> Option<u64> {
        let task_time_ms = match effect {
            ManagerEffect::Record(record) => {
                let (Some(task), Some(leader_time_ms)) = (record.finished_task(), self.leader_time_ms) else {
                    return self.leader_time_ms;
                };
                if self.is_replaying {
                    self.task_finished_at_ms.insert(task, leader_time_ms);
                }
                Some(*self.task_finished_at_ms.entry(task).or_insert(leader_time_ms))
            }
            ManagerEffect::Deliver(outcome) => self.task_finished_at_ms.remove(&outcome.task),
            ManagerEffect::Reopen { task } => self.task_finished_at_ms.remove(task),
            _ => None,
        };
        task_time_ms.or(self.leader_time_ms)
    }

    fn handle_event(&mut self, event: ManagerEvent) {
        self.core.push_event(event);
        self.apply_ready_effects();
    }

    fn apply_ready_effects(&mut self) {
        while let Some(effect) = self.core.next_effect(self.core.clock.now()) {
            self.apply_effect(effect);
        }
    }

    fn apply_effect(&mut self, effect: ManagerEffect) {
        if let ManagerEffect::Record(ManagerRecord::ValuesAppended { first_task, values, .. }) = &effect {
            self.job_tasks[first_task.job.0 as usize].append(values);
        }
        let at_ms = self.leader_time_of(&effect);
        for notification in self.core.apply_effect(effect, at_ms) {
            self.core.observer.on_notification(&notification);
        }
    }
}
