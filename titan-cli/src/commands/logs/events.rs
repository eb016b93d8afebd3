//! Lists the events in the journal of a batch.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use serde_json::{Value, json};
use titan_config::text::printable;
use titan_config::units::human_duration;
use titan_lifecycle::BatchReader;
use titan_manager::journal::{BootId, JournalEntry};
use titan_manager::{HostId, ManagerRecord, SavedState, TaskLifecycle, TaskOutcome};
use titan_proto::failure::FailureReason;
use titan_proto::id::{AttemptId, TaskId};
use titan_store::history::BatchHistory;
use titan_store::json::{format_line, format_timestamp};
use titan_store::naming::legacy_label;
use titan_store::view;

use super::{LogsArgs, wait_and_refresh};
use crate::exit::{self, CliError};
use crate::progress::describe_control;
use crate::signals::SignalListener;
use crate::stdio::print_buffered;

/// Prints the batch's events. With `--follow`, keeps printing until the batch finishes.
pub(super) async fn print_events(
    args: &LogsArgs,
    reader: &mut BatchReader,
    signals: &mut SignalListener,
) -> Result<u8, CliError> {
    // Each poll rereads the entire journal, so skip the events that were already printed. Identify them by content
    // rather than by position, because `titan attach` replaces a detached batch's journal with a local one that has
    // different entries.
    let hasher = RandomState::new();
    let mut printed_keys = HashSet::<u64>::new();
    let mut was_running = true;
    loop {
        let history = reader.history();
        let mut decoder =
            EventDecoder { history, boot_id: None, assignments: BTreeMap::new(), cancellations: HashMap::new() };
        let mut run_count = 0;
        let mut new_events = Vec::new();
        view::read_journal(reader.journal_dir(), |entry| {
            run_count += u32::from(matches!(entry, JournalEntry::ManagerStarted { .. }));
            if let Some(event) = decoder.decode(&entry) {
                let key = event.identity(&entry, &hasher);
                new_events.extend((!printed_keys.contains(&key)).then_some((run_count, key, event)));
            }
            decoder.apply(&entry);
        })?;
        // A download journals the end of a task only once its files are in place. Clocks differ between manager runs.
        new_events.sort_by_key(|(run, _, event)| (*run, event.at_ms));
        printed_keys.extend(new_events.iter().map(|(_, key, _)| key));
        print_buffered(&mut |output| {
            for (.., event) in &new_events {
                if args.json {
                    writeln!(output, "{}", format_line("event", event.to_json(history)))?;
                } else {
                    writeln!(output, "{}", event.to_text(history))?;
                }
            }
            Ok(())
        })?;
        // The status and the journal of a detached batch are fetched separately, so either one may show that the batch
        // has finished one poll before the other.
        let is_running = reader.is_running();
        let expects_more =
            if reader.is_detached() { history.outcome().is_none() && (is_running || was_running) } else { is_running };
        was_running = is_running;
        if !args.follow || !expects_more || !wait_and_refresh(reader, signals).await? {
            return Ok(exit::SUCCESS);
        }
    }
}

/// Converts journal entries to events.
struct EventDecoder<'a> {
    history: &'a BatchHistory,
    /// Boot ID of the most recent manager, or `None` before the first one. [`BootId::Replicated`] means that the
    /// manager ran on the hosts of a detached batch.
    boot_id: Option<BootId>,
    /// The task and host of each assigned attempt.
    assignments: BTreeMap<AttemptId, (TaskId, HostId)>,
    /// The tasks that have been CANCELLED and not reopened, each with the reason.
    cancellations: HashMap<TaskId, Option<FailureReason>>,
}

/// What a line of the event log reports.
#[derive(Clone, Copy, PartialEq, Eq)]
enum EventKind {
    BatchStarted,
    BatchStopped,
    Control,
    Assigned,
    Reverted,
    AttemptFailed,
    TaskFinished(TaskLifecycle),
}

impl EventKind {
    /// Returns the value of the JSON key `kind`.
    fn name(self) -> &'static str {
        match self {
            Self::BatchStarted => "STARTED",
            Self::BatchStopped => "STOPPED",
            Self::Control => "CONTROL",
            Self::Assigned => "ASSIGNED",
            Self::Reverted => "REVERTED",
            Self::AttemptFailed => "ATTEMPT_FAILED",
            Self::TaskFinished(state) => state.as_str(),
        }
    }
}

/// One line of the event log.
struct BatchEvent {
    at_ms: u64,
    task: Option<TaskId>,
    kind: EventKind,
    host: Option<HostId>,
    reason: Option<String>,
    /// Run time of a completed task.
    wall_seconds: Option<f64>,
    is_reused: bool,
    description: String,
}

impl EventDecoder<'_> {
    /// Updates the decoder's state with `entry`.
    fn apply(&mut self, entry: &JournalEntry) {
        match entry {
            JournalEntry::ManagerStarted { boot, .. } => self.boot_id = Some(boot.clone()),
            JournalEntry::Manager { record, .. } => self.apply_record(record),
            JournalEntry::Reopened { task } => {
                self.cancellations.remove(task);
            }
            _ => {}
        }
    }

    fn apply_record(&mut self, record: &ManagerRecord) {
        match record {
            ManagerRecord::AttemptAssigned { task, attempt, host } => {
                self.assignments.insert(*attempt, (*task, *host));
                self.cancellations.remove(task);
            }
            ManagerRecord::TaskFinished { outcome, .. } if outcome.state == TaskLifecycle::Cancelled => {
                self.cancellations.insert(outcome.task, outcome.reason.clone());
            }
            ManagerRecord::Saved(SavedState::DependentReopened { task }) => {
                self.cancellations.remove(task);
            }
            _ => {}
        }
    }

    /// Returns true if an outcome only repeats a task's cancellation, which each new manager journals again.
    fn is_repeated_cancellation(&self, outcome: &TaskOutcome) -> bool {
        outcome.state == TaskLifecycle::Cancelled && self.cancellations.get(&outcome.task) == Some(&outcome.reason)
    }

    /// Returns the event for `entry`, or `None` if the entry is not shown. Call this before [`Self::apply`].
    fn decode(&self, entry: &JournalEntry) -> Option<BatchEvent> {
        match entry {
            JournalEntry::ManagerStarted { host_names, boot, at_ms, .. } => {
                let status = match (&self.boot_id, boot) {
                    (None, _) => "STARTED",
                    (Some(BootId::Replicated), BootId::Replicated) => "STARTED (new leader)",
                    (Some(_), BootId::Replicated) => "STARTED (detached)",
                    (Some(_), _) => "STARTED (resumed)",
                };
                let description = format!("batch {status} on {}", printable(&host_names.join(", ")));
                Some(BatchEvent::new(*at_ms, EventKind::BatchStarted, description))
            }
            JournalEntry::Manager { record, at_ms } => self.decode_record(record, *at_ms),
            JournalEntry::ManagerExited { completion, is_final, at_ms, .. } => {
                let status = if *is_final { "FINISHED" } else { "STOPPED (resumable)" };
                let description = format!(
                    "batch {status}: {} completed, {} failed, {} cancelled",
                    completion.completed, completion.failed, completion.cancelled
                );
                Some(BatchEvent::new(*at_ms, EventKind::BatchStopped, description))
            }
            JournalEntry::HostAdded(host) => {
                let description = format!("added host {}", printable(&host.name));
                Some(BatchEvent {
                    reason: Some(description.clone()),
                    ..BatchEvent::new(host.at_ms, EventKind::Control, description)
                })
            }
            JournalEntry::ValuesRead { .. }
            | JournalEntry::TaskIdentified { .. }
            | JournalEntry::TaskFingerprinted { .. }
            | JournalEntry::TaskSigned { .. }
            | JournalEntry::TaskReused { .. }
            | JournalEntry::NamedFilesChecked { .. }
            | JournalEntry::LocaleChosen { .. }
            | JournalEntry::OutputsWithdrawn { .. }
            | JournalEntry::RowsRead(_)
            | JournalEntry::Reopened { .. }
            | JournalEntry::FilesCommitted { .. }
            | JournalEntry::TaskReported { .. }
            | JournalEntry::Downloaded { .. }
            | JournalEntry::MoreJobs(_)
            | JournalEntry::Output(_)
            | JournalEntry::ServiceUpdated { .. }
            | JournalEntry::CancelRequested
            | JournalEntry::EntriesLost
            | JournalEntry::ServiceFilesChanged { .. }
            | JournalEntry::Timeline { .. } => None,
        }
    }

    fn decode_record(&self, record: &ManagerRecord, at_ms: u64) -> Option<BatchEvent> {
        let new_task_event =
            |task: TaskId, kind, host: Option<HostId>, reason: Option<&str>, description: String| BatchEvent {
                task: Some(task),
                host,
                reason: reason.map(str::to_owned),
                ..BatchEvent::new(at_ms, kind, description)
            };
        match record {
            // The attempt of a task that was reused at run time never reached its host.
            ManagerRecord::AttemptAssigned { task, .. } if self.history.counters.is_reused(*task) => None,
            ManagerRecord::AttemptAssigned { task, attempt, host } => {
                let description =
                    if self.assignments.contains_key(attempt) { "ADOPTED by the new manager" } else { "ASSIGNED" };
                Some(new_task_event(*task, EventKind::Assigned, Some(*host), None, description.to_owned()))
            }
            ManagerRecord::AttemptDropped { attempt } => {
                let (task, host) = *self.assignments.get(attempt)?;
                if self.cancellations.contains_key(&task) {
                    return None;
                }
                let description =
                    "REVERTED to pending: the attempt was interrupted or never started; the task can be assigned again"
                        .to_owned();
                Some(new_task_event(task, EventKind::Reverted, Some(host), None, description))
            }
            ManagerRecord::AttemptFailed { task, host, reason, .. }
            | ManagerRecord::MemoryRaised { task, host, reason, .. } => {
                let description = format!("attempt failed: {}", printable(reason));
                Some(new_task_event(*task, EventKind::AttemptFailed, Some(*host), Some(&**reason), description))
            }
            ManagerRecord::TaskFinished { outcome, .. } if self.is_repeated_cancellation(outcome) => None,
            ManagerRecord::TaskFinished {
                outcome: TaskOutcome { task, state: state @ TaskLifecycle::Completed, .. },
                ..
            } if self.history.counters.is_reused(*task) => {
                let remark = self.history.task(*task).remark().unwrap_or_default();
                let description = format!("{}: {}", state.as_str(), printable(&remark));
                let event = new_task_event(*task, EventKind::TaskFinished(*state), None, None, description);
                Some(BatchEvent { is_reused: true, ..event })
            }
            ManagerRecord::TaskFinished {
                outcome: TaskOutcome { task, state, host, reason, process, .. },
                summary,
            } => {
                let wall_us = process.map(|process| process.wall_us).or(summary.map(|summary| summary.run_time_us));
                let wall_time =
                    if *state == TaskLifecycle::Completed { wall_us } else { None }.map(Duration::from_micros);
                let mut description = state.as_str().to_owned();
                if let Some(reason) = reason {
                    description.push_str(&format!(": {}", printable(reason)));
                }
                if let Some(wall_time) = wall_time {
                    description.push_str(&format!(" in {}", human_duration(wall_time)));
                }
                let event =
                    new_task_event(*task, EventKind::TaskFinished(*state), *host, reason.as_deref(), description);
                Some(BatchEvent { wall_seconds: wall_time.map(|wall_time| wall_time.as_secs_f64()), ..event })
            }
            ManagerRecord::Control { control, .. } => {
                let description = describe_control(control, |host| self.history.host_name(host).to_owned());
                Some(BatchEvent {
                    reason: Some(description.clone()),
                    ..BatchEvent::new(at_ms, EventKind::Control, description)
                })
            }
            ManagerRecord::JobGrown { .. }
            | ManagerRecord::JobClosed { .. }
            | ManagerRecord::ValuesAppended { .. }
            | ManagerRecord::ResultAccepted(_)
            | ManagerRecord::Saved(_)
            | ManagerRecord::HostFault { .. } => None,
        }
    }
}

impl BatchEvent {
    fn new(at_ms: u64, kind: EventKind, description: String) -> Self {
        Self { at_ms, task: None, kind, host: None, reason: None, wall_seconds: None, is_reused: false, description }
    }

    /// Returns a hash that is the same in the remote and the local journal of a detached batch.
    fn identity(&self, entry: &JournalEntry, hasher: &RandomState) -> u64 {
        match entry {
            // For a task with output files, the finish time may differ between the journals.
            JournalEntry::Manager { record: ManagerRecord::TaskFinished { outcome, .. }, .. } if outcome.has_result => {
                hasher.hash_one((self.kind.name(), outcome.task, outcome.attempt))
            }
            _ => hasher.hash_one((
                self.at_ms,
                self.kind.name(),
                self.task,
                self.host.map(|host| host.0),
                &self.description,
            )),
        }
    }

    fn to_text(&self, history: &BatchHistory) -> String {
        let timestamp = format_timestamp(self.at_ms).unwrap_or_else(|| "?".to_owned());
        let task_prefix = self.task.map(|task| format!("task {}  ", history.naming.id(task))).unwrap_or_default();
        let host_suffix =
            self.host.map(|host| format!("  (host {})", printable(history.host_name(host)))).unwrap_or_default();
        let has_failed = self.kind == EventKind::TaskFinished(TaskLifecycle::Failed);
        let failed_task = if has_failed { self.task } else { None };
        let values = failed_task.map(|task| history.task(task).values_text()).filter(|values| !values.is_empty());
        let values_suffix = values.map(|values| format!("  (values {values})")).unwrap_or_default();
        format!("{timestamp}  {task_prefix}{}{host_suffix}{values_suffix}", self.description)
    }

    fn to_json(&self, history: &BatchHistory) -> Value {
        json!({
            "at": format_timestamp(self.at_ms),
            "kind": self.kind.name(),
            "job": self.task.map(|task| task.job.0),
            "task": self.task.map(|task| task.index),
            "id": self.task.map(|task| history.naming.id(task).to_string()),
            "label": self.task.map(|task| legacy_label(&history.jobs, task)),
            "host": self.host.map(|host| history.host_name(host)),
            "reason": self.reason,
            "seconds": self.wall_seconds,
            "reused": self.is_reused,
        })
    }
}
