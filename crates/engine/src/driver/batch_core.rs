//! Runs a manager together with its journal and its sinks, which deliver results to stdout and to files. The manager's
//! records are journaled, and each effect is released once the preceding records are committed.
//!
//! The [`BatchDriver`](super::BatchDriver), which controls agents, shares this code with the
//! [`JournalFollower`](super::follower::JournalFollower), which replays another manager's journal.

use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use titan_manager::journal::{AddedHost, DurabilityGate, JournalEntry, RecoveredState, TimelineEvent};
use titan_manager::{
    AttemptEnd, EndCause, FinishReason, HostId, Manager, ManagerConfig, ManagerEffect, ManagerEvent, ManagerRecord,
    StartedAttempt,
};
use titan_proto::failure::{FailureKind, FailureReason};
use titan_proto::id::TaskId;
use titan_proto::message::ResultSummary;
use titan_proto::time::Timestamp;
use titan_store::dir::BatchDir;
use titan_store::journal::{BatchJournal, CommitStatus, RecoveryScope, clone_io_error};
use titan_store::shutdown::{ShutdownReason, ShutdownReceiver};
use titan_store::spool::Spool;
use titan_system::now_ms;
use tokio::sync::watch;
use tokio::time::{Instant, interval};

use super::clock::DriverClock;
use super::notification::Notification;
use super::{BatchDisposition, BatchObserver, BatchTotals, ManagerView, REFRESH_INTERVAL, RunReport};
use crate::sinks::{FinishOptions, SinkCommand, SinkEvent, SinkThread, is_disk_unwritable};

/// A kernel result is not synced to disk if computing it took less than this, because recomputing it after a power
/// failure is cheaper.
const MIN_COMPUTE_TIME_TO_SYNC: Duration = Duration::from_secs(1);

/// The state that the driver and the follower have in common.
pub(crate) struct BatchCore<'a> {
    pub(super) manager: Manager,
    pub(super) clock: DriverClock,
    pub(super) journal: BatchJournal,
    pub(super) sinks: SinkThread,
    pub(super) observer: &'a mut dyn BatchObserver,
    pub(super) report: RunReport,
    /// Names of all hosts that the batch has ever had, indexed by host ID.
    pub(super) host_names: Vec<String>,
    /// The attempts that the leader last listed as running, if `manager` only follows it.
    pub(super) leader_attempts: Vec<StartedAttempt>,
    /// The first error that deferred the delivery of a result until the batch is resumed.
    pub(super) delivery_error: Option<io::Error>,
    /// Number of tasks whose output files the sinks are currently committing, that is, extracting to their
    /// destinations.
    pub(super) pending_output_commits: usize,
    /// The size of the result that was accepted last, with its outputs.
    last_result_bytes: u64,
    /// The on-disk store in which results wait for the sinks.
    spool: Spool,
    /// Holds effects back until the records that precede them are committed.
    pub(super) durability_gate: DurabilityGate,
    /// The journal position after the latest entry that effects must wait for.
    pub(super) appended_position: u64,
    commit_status: watch::Receiver<CommitStatus>,
    queued_events: VecDeque<ManagerEvent>,
    /// Effects that the manager has produced, and that have not been submitted to `durability_gate` yet.
    queued_effects: VecDeque<ManagerEffect>,
}

/// A wakeup from the journal or the sinks.
pub(super) enum IoProgress {
    JournalCommitted,
    Sink(SinkEvent),
}

impl<'a> BatchCore<'a> {
    pub(crate) fn new(
        config: ManagerConfig,
        mut recovered: RecoveredState,
        host_names: &[String],
        directory: &BatchDir,
        sinks: SinkThread,
        observer: &'a mut dyn BatchObserver,
    ) -> Self {
        let journal = directory.journal().clone();
        let appended_position = journal.committed_position();
        let durability_gate = match journal.recovery_scope() {
            RecoveryScope::SameMachine => DurabilityGate::new(appended_position),
            // Other replicas see only committed entries, so an attempt may start only once its entry is committed.
            RecoveryScope::AnyReplica { .. } => DurabilityGate::new(appended_position).holding_starts(),
        };
        let totals = BatchTotals::take_from(&mut recovered);
        Self {
            manager: Manager::resumed(config, recovered),
            clock: DriverClock::start(now_ms()),
            commit_status: journal.commit_status(),
            journal,
            sinks,
            observer,
            report: RunReport { totals, ..RunReport::default() },
            host_names: host_names.to_vec(),
            leader_attempts: Vec::new(),
            delivery_error: None,
            pending_output_commits: 0,
            last_result_bytes: 0,
            spool: directory.spool(),
            durability_gate,
            appended_position,
            queued_events: VecDeque::new(),
            queued_effects: VecDeque::new(),
        }
    }

    pub(crate) fn clock(&self) -> DriverClock {
        self.clock
    }

    /// Queues an event for the manager.
    pub(super) fn push_event(&mut self, event: ManagerEvent) {
        self.queued_events.push_back(event);
    }

    /// Journals an entry, and counts what it describes. Later effects wait until it is committed.
    pub(super) fn append_entry(&mut self, entry: JournalEntry, file_to_sync: Option<PathBuf>) {
        self.report.totals.counters.apply(&entry);
        self.appended_position = self.journal.append([entry], file_to_sync);
    }

    /// Like [`Self::append_entry`], for entries on which no effect depends.
    pub(super) fn append_notes(&mut self, entries: impl IntoIterator<Item = JournalEntry>) {
        let counters = &mut self.report.totals.counters;
        self.journal.append(entries.into_iter().inspect(|entry| counters.apply(entry)), None);
    }

    /// Journals a new host, and announces it to the sinks and the observer.
    pub(super) fn add_host(&mut self, added_host: AddedHost) -> HostId {
        let host = added_host.add_to(&mut self.host_names);
        self.observer.on_notification(&Notification::HostAdded { host, name: added_host.name.clone() });
        self.sinks.enqueue(SinkCommand::SetHostNames(self.host_names.as_slice().into()));
        self.append_entry(JournalEntry::HostAdded(added_host), None);
        host
    }

    /// Passes queued events to the manager until an effect is ready. The caller must perform that effect before calling
    /// this method again.
    pub(super) fn next_effect(&mut self, now: Timestamp) -> Option<ManagerEffect> {
        loop {
            if let Some(effect) = self.durability_gate.pop_ready() {
                return Some(effect);
            }
            while let Some(effect) = self.queued_effects.pop_front() {
                self.report.totals.on_effect(&effect);
                if let Some(effect) = self.durability_gate.submit(self.appended_position, effect) {
                    return Some(effect);
                }
            }
            let event = self.queued_events.pop_front().or_else(|| self.backpressure_event())?;
            let mut effects = Vec::from(std::mem::take(&mut self.queued_effects));
            self.manager.handle(now, event, &mut effects);
            // A successor's start does not wait for the journal, so it would overtake the delivery of a failure.
            for effect in &effects {
                if let ManagerEffect::Deliver(outcome) = effect {
                    self.sinks.announce(outcome);
                }
            }
            self.queued_effects = effects.into();
        }
    }

    /// Returns an event for the manager if the backpressure from unprinted results has changed.
    fn backpressure_event(&self) -> Option<ManagerEvent> {
        let backpressure = self.sinks.backpressure(&|| self.manager.total_slots());
        let has_changed = backpressure != self.manager.backpressure() && !self.manager.has_finished();
        has_changed.then_some(ManagerEvent::Backpressure(backpressure))
    }

    /// Performs an effect that does not involve an agent, and returns the notifications for the observer.
    ///
    /// `at_ms` is the original Unix timestamp if the effect is replayed from another machine.
    pub(super) fn apply_effect(
        &mut self,
        effect: ManagerEffect,
        at_ms: Option<u64>,
    ) -> impl Iterator<Item = Notification> + use<> {
        let notifications = Notification::from_effect(&effect);
        match effect {
            ManagerEffect::Send { .. }
            | ManagerEffect::Start { .. }
            | ManagerEffect::Report(_)
            | ManagerEffect::CloseSession { .. }
            | ManagerEffect::ReadRows { .. }
            | ManagerEffect::AttemptEnded(AttemptEnd { cause: EndCause::Succeeded, .. })
            | ManagerEffect::AcceptResult { is_empty: true, .. } => {}
            ManagerEffect::AcceptResult { attempt, task, .. } => {
                self.spool.assign(attempt, task).unwrap_or_else(|error| self.stop_with_write_error(error));
                // Count the result toward the backlog of unprinted output now. The sinks receive it only after a
                // journal sync, and any number of tasks could start in the meantime.
                self.sinks.add_to_backlog(task);
            }
            ManagerEffect::DiscardResult { attempt } => self.sinks.discard_attempt(attempt),
            ManagerEffect::Commit { task } => {
                self.pending_output_commits += 1;
                self.sinks.enqueue(SinkCommand::Commit(task));
            }
            ManagerEffect::Reopen { task } => self.sinks.enqueue(SinkCommand::Reopen(task)),
            ManagerEffect::Record(record) => {
                if let ManagerRecord::ResultAccepted(result) = &record {
                    self.sinks.add_uncommitted_to_backlog(result.task, result.summary.size_bytes);
                    self.last_result_bytes = result.summary.size_bytes;
                }
                let result_file = self.result_file_to_sync(&record);
                let entry = JournalEntry::Manager { record, at_ms: at_ms.unwrap_or_else(now_ms) };
                self.append_entry(entry, result_file);
            }
            ManagerEffect::AttemptEnded(AttemptEnd { started, run_time, cause: EndCause::Wasted(reason) }) => {
                let StartedAttempt { task, attempt, host, elapsed } = started;
                let ran_ms = run_time.unwrap_or(elapsed).as_millis() as u64;
                let event = TimelineEvent::AttemptWasted { task, attempt, host, ran_ms, reason };
                self.append_notes([JournalEntry::Timeline { event, at_ms: now_ms() }]);
            }
            ManagerEffect::Deliver(outcome) => {
                self.sinks.enqueue(SinkCommand::TaskFinished(outcome, at_ms.unwrap_or_else(now_ms)));
            }
            ManagerEffect::DeliverUnstarted(tasks) => {
                self.sinks.enqueue(SinkCommand::TasksUnstarted(tasks, at_ms.unwrap_or_else(now_ms)));
            }
            ManagerEffect::Finished(completion) => self.report.completion = Some(completion),
        }
        notifications
    }

    /// Returns the spool file that must be synced before `record` is committed, if any.
    fn result_file_to_sync(&self, record: &ManagerRecord) -> Option<PathBuf> {
        let is_cheap_to_recompute =
            |summary: &ResultSummary| Duration::from_micros(summary.run_time_us) < MIN_COMPUTE_TIME_TO_SYNC;
        match record {
            // An outcome without a process belongs to a kernel task.
            ManagerRecord::TaskFinished { outcome, summary: Some(summary) }
                if outcome.process.is_none() && is_cheap_to_recompute(summary) =>
            {
                None
            }
            ManagerRecord::ResultAccepted(accepted) if accepted.summary.size_bytes > 0 => {
                Some(self.spool.path(accepted.task))
            }
            ManagerRecord::TaskFinished { outcome, summary }
                if outcome.has_result && summary.is_none_or(|summary| summary.size_bytes > 0) =>
            {
                Some(self.spool.path(outcome.task))
            }
            _ => None,
        }
    }

    /// Flushes queued work to the sinks and the journal. Returns false if the journal has failed.
    pub(super) fn flush(&mut self) -> bool {
        self.sinks.flush();
        self.journal.set_urgency(self.manager.sync_urgency(self.last_result_bytes));
        self.journal.flush()
    }

    /// Waits for progress from the journal or the sinks. Pass the result to [`BatchCore::on_progress`].
    pub(super) async fn next_progress(&mut self) -> IoProgress {
        tokio::select! {
            Ok(()) = self.commit_status.changed() => IoProgress::JournalCommitted,
            event = self.sinks.next_event() => IoProgress::Sink(event),
        }
    }

    pub(super) fn on_progress(&mut self, progress: IoProgress) {
        match progress {
            IoProgress::JournalCommitted => {
                let status = self.commit_status.borrow_and_update().clone();
                match status {
                    Ok(position) => self.durability_gate.mark_durable(position),
                    Err(error) => self.stop_with_write_error(clone_io_error(&error)),
                }
            }
            IoProgress::Sink(SinkEvent::Committed { task, result }) => self.on_outputs_committed(task, result),
            IoProgress::Sink(SinkEvent::FailureCommitted { result: Err(error), .. }) => {
                self.report.task_write_error.get_or_insert(error);
            }
            IoProgress::Sink(SinkEvent::BacklogChanged | SinkEvent::FailureCommitted { .. }) => {}
            IoProgress::Sink(SinkEvent::Stalled(error)) => self.record_delivery_error(error),
            IoProgress::Sink(SinkEvent::Reopened(task)) => self.push_event(ManagerEvent::Reopened { task }),
            IoProgress::Sink(SinkEvent::Exited(result)) => {
                result.map_or_else(|error| self.stop_with_write_error(error), drop);
            }
        }
    }

    /// Handles the result of committing a task's output files. `Ok(Some(message))` reports a collision between outputs.
    fn on_outputs_committed(&mut self, task: TaskId, result: io::Result<Option<String>>) {
        self.pending_output_commits -= 1;
        let error = match result {
            Ok(collision) => {
                let error = collision.map(|message| FailureReason::new(FailureKind::OutputCollision, message));
                return self.push_event(ManagerEvent::Committed { task, error });
            }
            Err(error) => error,
        };
        if is_disk_unwritable(&error) {
            self.journal.report_storage_failure(&error);
        }
        if !self.sinks.can_deliver_later {
            self.push_event(ManagerEvent::Committed {
                task,
                error: Some(format!("cannot write output {error}").into()),
            });
        }
        self.record_delivery_error(error);
    }

    /// Records why a task's result cannot be written. Only the first error is retained.
    pub(super) fn record_delivery_error(&mut self, error: io::Error) {
        let first_error =
            if self.sinks.can_deliver_later { &mut self.delivery_error } else { &mut self.report.task_write_error };
        first_error.get_or_insert(error);
    }

    /// Stops the batch because of a local write error.
    pub(super) fn stop_with_write_error(&mut self, error: io::Error) {
        self.journal.report_storage_failure(&error);
        self.report.write_error = Some(error);
    }

    /// Updates the progress display, and prints new output of running tasks.
    pub(super) fn refresh(&mut self) {
        self.refresh_observer();
        self.sinks.poll_live_output();
    }

    fn refresh_observer(&mut self) {
        let (observer, view) = self.observer_and_view();
        observer.on_refresh(view);
    }

    pub(super) fn publish_status(&mut self) {
        let (observer, view) = self.observer_and_view();
        observer.publish_status(view);
    }

    fn observer_and_view(&mut self) -> (&mut dyn BatchObserver, ManagerView<'_>) {
        let Self { observer, manager, report, clock, leader_attempts, .. } = self;
        (&mut **observer, ManagerView { manager, totals: &report.totals, now: clock.now(), leader_attempts })
    }

    /// Returns true if no effect is waiting for the journal, and the manager is not waiting for the sinks to commit a
    /// task's output files or to drop the old result of a retried task.
    pub(super) fn is_idle(&self) -> bool {
        self.durability_gate.is_empty() && !self.manager.is_committing() && !self.manager.is_reopening()
    }

    /// Cancels all unfinished tasks without journaling the cancellation, so that the batch can be resumed. Returns the
    /// effects that report the cancellation.
    pub(super) fn abandon(&mut self) -> Vec<ManagerEffect> {
        let mut effects = Vec::new();
        self.manager.handle(self.clock.now(), ManagerEvent::Abandon, &mut effects);
        effects.retain(|effect| {
            matches!(
                effect,
                ManagerEffect::Deliver(_)
                    | ManagerEffect::DeliverUnstarted(_)
                    | ManagerEffect::Report(_)
                    | ManagerEffect::AttemptEnded(_)
                    | ManagerEffect::Finished(_)
            )
        });
        for effect in &effects {
            self.report.totals.on_effect(effect);
        }
        effects
    }

    /// Waits until the sinks have written all results or a signal arrives. Returns true if a second signal ended the
    /// wait.
    pub(super) async fn finish_sinks(&mut self, shutdown: &mut ShutdownReceiver) -> bool {
        if self.report.write_error.is_some() {
            return false;
        }
        let finish_reason = self.report.completion.map(|completion| completion.reason);
        let is_complete = finish_reason.is_some_and(FinishReason::is_done);
        let is_interrupted = self.report.shutdown_reason.is_some()
            || !(is_complete || matches!(finish_reason, Some(FinishReason::Halted(_))));
        let is_resumable = self.delivery_error.is_some() || (is_interrupted && !self.report.is_cancelled());
        self.sinks.enqueue(SinkCommand::Finish(FinishOptions { is_complete, is_resumable }));
        self.sinks.flush();
        let started_at = Instant::now();
        let mut refreshes = interval(REFRESH_INTERVAL);
        loop {
            let event = tokio::select! {
                event = self.sinks.next_event() => event,
                _ = refreshes.tick() => {
                    self.refresh_observer();
                    continue;
                }
                reason = shutdown.next() => {
                    let is_second_signal = self.report.shutdown_reason.replace(reason).is_some();
                    return is_second_signal && reason != ShutdownReason::Hangup;
                }
            };
            let SinkEvent::Exited(result) = event else { continue };
            match result {
                Ok(reports) => {
                    self.report.sink_reports = Some(reports);
                    self.report.output_finish_time = started_at.elapsed();
                }
                Err(error) => self.stop_with_write_error(error),
            }
            return false;
        }
    }

    /// Stops the sinks. Any results that they have not delivered are deferred until the batch is resumed.
    pub(super) async fn stop_sinks(&mut self) {
        self.report.is_output_partial = !self.sinks.stop_printing().await;
        self.report.write_error = self.report.write_error.take().or(self.delivery_error.take());
    }

    /// Returns the report of a run that has ended on this machine.
    pub(super) fn into_report(mut self) -> RunReport {
        self.report.totals.final_job_counts = self.manager.job_counts();
        if let Some(completion) = self.report.completion {
            completion.settle_totals(&mut self.report.totals.final_job_counts);
        }
        let durations =
            self.manager.job_durations().map(|(job, duration)| (job.to_owned(), duration.as_micros() as u64));
        RunReport { job_durations_us: durations.collect(), ..self.report }
    }

    /// Closes the sinks without finishing their outputs, because the batch continues on its hosts.
    pub(super) async fn detach(mut self) -> RunReport {
        self.report.disposition = BatchDisposition::Detached;
        self.sinks.close().await;
        self.journal.flush();
        self.report
    }
}
