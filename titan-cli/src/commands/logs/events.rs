//! Lists the events in the journal of a batch.

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use serde_json::{Value, json};
use titan_collections::SortedMap;
use titan_config::text::printable;
use titan_config::units::human_duration;
use titan_engine::json::format_line;
use titan_manager::journal::{BootId, JobDisplayInfo, JournalEntry};
use titan_manager::{ManagerRecord, TaskLifecycle, TaskOutcome};
use titan_proto::id::{AttemptId, TaskId};
use titan_store::view;
use titan_store::view::task_label;

use super::{LogSource, LogsArgs};
use crate::commands::status::timestamp_json;
use crate::exit::{self, CliError};
use crate::progress::describe_control;
use crate::signals::SignalListener;

/// Prints the batch's events. With `--follow`, keeps printing until the batch finishes.
pub(super) async fn print_events(args: &LogsArgs, mut source: LogSource) -> Result<u8, CliError> {
    let mut signals = SignalListener::install()?;
    // Each poll rereads the entire journal, so skip the events that were already printed. Identify them by content
    // rather than by position, because `titan attach` replaces a detached batch's journal with a local one that has
    // different entries.
    let hasher = RandomState::new();
    let mut printed_keys = HashSet::<u64>::new();
    let mut was_running = true;
    loop {
        let is_running = source.is_running();
        let batch = source.readable_batch();
        let mut decoder = EventDecoder::default();
        let mut lines = String::new();
        let mut new_keys = Vec::new();
        let mut has_batch_finished = false;
        view::read_journal(&batch.path, |entry| {
            let event = decoder.decode(&entry);
            decoder.apply(&entry);
            if let Some(event) = event {
                has_batch_finished = matches!(entry, JournalEntry::ManagerExited { is_final: true, .. });
                let key = match &entry {
                    // For a task with output files, the finish time may differ between the remote and the local
                    // journal, so leave that time out of the key.
                    JournalEntry::Manager { record: ManagerRecord::TaskFinished { outcome, .. }, .. }
                        if outcome.has_result =>
                    {
                        hasher.hash_one((event.legacy_kind, outcome.task, outcome.attempt))
                    }
                    _ => hasher.hash_one((
                        event.at_ms,
                        event.legacy_kind,
                        &event.task_label,
                        &event.host,
                        &event.description,
                    )),
                };
                if !printed_keys.contains(&key) {
                    new_keys.push(key);
                    lines.push_str(&if args.json { format_line("event", event.to_json()) } else { event.to_text() });
                    lines.push('\n');
                }
            }
        })?;
        printed_keys.extend(new_keys);
        crate::stdio::print(lines)?;
        // The status and the journal of a detached batch are fetched separately, so either one may show that the batch
        // has finished one poll before the other.
        let expects_more =
            if source.snapshot.is_some() { !has_batch_finished && (is_running || was_running) } else { is_running };
        was_running = is_running;
        if !args.follow || !expects_more {
            return Ok(exit::SUCCESS);
        }
        if !source.wait_and_refresh(&mut signals).await? {
            return Ok(exit::SUCCESS);
        }
    }
}

/// Converts journal entries to events, using the job names, host names and assignments from earlier entries.
#[derive(Default)]
pub(super) struct EventDecoder {
    jobs: Vec<JobDisplayInfo>,
    host_names: Vec<String>,
    /// Boot ID of the most recent manager, or `None` before the first one. [`BootId::Replicated`] means that the
    /// manager ran on the hosts of a detached batch.
    boot_id: Option<BootId>,
    /// The task and host index of each assigned attempt.
    assignments: SortedMap<AttemptId, (TaskId, u32)>,
}

/// One line of the event log.
#[derive(Default)]
struct BatchEvent {
    at_ms: u64,
    task: Option<TaskId>,
    task_label: Option<String>,
    /// The value of the JSON key `event`. [`Self::to_json`] maps it to the current name.
    legacy_kind: &'static str,
    host: Option<String>,
    reason: Option<String>,
    /// Run time of a completed task.
    wall_seconds: Option<f64>,
    description: String,
}

impl EventDecoder {
    /// Updates the decoder's state with `entry`.
    pub(super) fn apply(&mut self, entry: &JournalEntry) {
        if let JournalEntry::ManagerStarted { host_names, jobs, boot, .. } = entry {
            self.host_names = host_names.clone();
            self.jobs = jobs.clone();
            self.boot_id = Some(boot.clone());
        }
        if let JournalEntry::HostAdded(host) = entry {
            host.add_to(&mut self.host_names);
        }
        if let JournalEntry::Manager { record: ManagerRecord::AttemptAssigned { task, attempt, host }, .. } = entry {
            self.assignments.insert(*attempt, (*task, host.0));
        }
    }

    pub(super) fn host_name(&self, index: u32) -> Option<String> {
        self.host_names.get(index as usize).cloned()
    }

    /// Returns the event for `entry`, or `None` if the entry is not shown. Call this before [`Self::apply`].
    fn decode(&self, entry: &JournalEntry) -> Option<BatchEvent> {
        let new_event = |at_ms: u64, legacy_kind, description: String| BatchEvent {
            at_ms,
            legacy_kind,
            description,
            ..BatchEvent::default()
        };
        match entry {
            JournalEntry::ManagerStarted { host_names, boot, at_ms, .. } => {
                let status = match (&self.boot_id, boot) {
                    (None, _) => "STARTED",
                    (Some(BootId::Replicated), BootId::Replicated) => "STARTED (new leader)",
                    (Some(_), BootId::Replicated) => "STARTED (detached)",
                    (Some(_), _) => "STARTED (resumed)",
                };
                Some(new_event(*at_ms, "BEGAN", format!("batch {status} on {}", printable(&host_names.join(", ")))))
            }
            JournalEntry::Manager { record, at_ms } => self.decode_record(record, *at_ms),
            JournalEntry::ManagerExited { completion, is_final, at_ms, .. } => {
                let status = if *is_final { "FINISHED" } else { "STOPPED (resumable)" };
                let description = format!(
                    "batch {status}: {} completed, {} failed, {} cancelled",
                    completion.completed, completion.failed, completion.cancelled
                );
                Some(new_event(*at_ms, "ENDED", description))
            }
            JournalEntry::HostAdded(host) => {
                let description = format!("added host {}", printable(&host.name));
                Some(BatchEvent { reason: Some(description.clone()), ..new_event(host.at_ms, "CONTROL", description) })
            }
            JournalEntry::ValuesRead { .. }
            | JournalEntry::TaskIdentified { .. }
            | JournalEntry::Reopened { .. }
            | JournalEntry::FilesCommitted { .. }
            | JournalEntry::TaskReported { .. }
            | JournalEntry::Downloaded { .. }
            | JournalEntry::MoreJobs(_)
            | JournalEntry::Output(_)
            | JournalEntry::ServiceUpdated { .. }
            | JournalEntry::CancelRequested
            | JournalEntry::ServiceFilesChanged { .. }
            | JournalEntry::Timeline { .. } => None,
        }
    }

    fn decode_record(&self, record: &ManagerRecord, at_ms: u64) -> Option<BatchEvent> {
        let new_task_event =
            |task: TaskId, legacy_kind, host_index: Option<u32>, reason: Option<&String>, description: String| {
                BatchEvent {
                    at_ms,
                    task: Some(task),
                    task_label: Some(task_label(&self.jobs, task)),
                    legacy_kind,
                    host: host_index.and_then(|host| self.host_name(host)),
                    reason: reason.cloned(),
                    wall_seconds: None,
                    description,
                }
            };
        match record {
            ManagerRecord::AttemptAssigned { task, attempt, host } => {
                let description =
                    if self.assignments.contains_key(attempt) { "ADOPTED by the new manager" } else { "ASSIGNED" };
                Some(new_task_event(*task, "GIVEN", Some(host.0), None, description.to_owned()))
            }
            ManagerRecord::AttemptDropped { attempt } => {
                let (task, host_index) = *self.assignments.get(attempt)?;
                let description =
                    "REVERTED to pending: the attempt was interrupted or never started; the task runs again \
                            when the batch continues or is resumed"
                        .to_owned();
                Some(new_task_event(task, "TAKEN_BACK", Some(host_index), None, description))
            }
            ManagerRecord::AttemptFailed { task, host, reason, .. } => {
                let description = format!("attempt failed: {}", printable(reason));
                Some(new_task_event(*task, "ATTEMPT_FAILED", Some(host.0), Some(reason), description))
            }
            ManagerRecord::TaskFinished {
                outcome: TaskOutcome { task, state, host, reason, process, .. },
                summary,
            } => {
                let wall_us = process.map(|process| process.wall_us).or(summary.map(|summary| summary.run_time_us));
                let wall_time = wall_us.filter(|_| *state == TaskLifecycle::Completed).map(Duration::from_micros);
                let (legacy_kind, mut description) = match state {
                    TaskLifecycle::Completed => ("COMPLETED", "COMPLETED".to_owned()),
                    TaskLifecycle::Failed => ("FAILED", "FAILED".to_owned()),
                    _ => ("CANCELLED", "CANCELLED".to_owned()),
                };
                if let Some(reason) = reason {
                    description.push_str(&format!(": {}", printable(reason)));
                }
                if let Some(wall_time) = wall_time {
                    description.push_str(&format!(" in {}", human_duration(wall_time)));
                }
                let event = new_task_event(*task, legacy_kind, host.map(|host| host.0), reason.as_ref(), description);
                Some(BatchEvent { wall_seconds: wall_time.map(|wall_time| wall_time.as_secs_f64()), ..event })
            }
            ManagerRecord::Control { control, .. } => {
                let description = describe_control(control, |host| self.host_name(host.0).unwrap_or_default());
                Some(BatchEvent {
                    at_ms,
                    legacy_kind: "CONTROL",
                    reason: Some(description.clone()),
                    description,
                    ..BatchEvent::default()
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
    fn to_text(&self) -> String {
        let timestamp = timestamp_json(self.at_ms);
        let timestamp = timestamp.as_str().unwrap_or("?");
        let task_prefix =
            self.task_label.as_ref().map(|label| format!("task {}  ", printable(label))).unwrap_or_default();
        let host_suffix = self.host.as_ref().map(|host| format!("  (host {})", printable(host))).unwrap_or_default();
        format!("{timestamp}  {task_prefix}{}{host_suffix}", self.description)
    }

    fn to_json(&self) -> Value {
        // The `event` key keeps its legacy values for compatibility, and the `kind` key has the current names.
        let kind = match self.legacy_kind {
            "BEGAN" => "STARTED",
            "GIVEN" => "ASSIGNED",
            "ENDED" => "STOPPED",
            "TAKEN_BACK" => "REVERTED",
            other => other,
        };
        json!({
            "at": timestamp_json(self.at_ms),
            "kind": kind,
            "event": self.legacy_kind,
            "job": self.task.map(|task| task.job.0),
            "task": self.task.map(|task| task.index),
            "label": self.task_label,
            "host": self.host,
            "reason": self.reason,
            "seconds": self.wall_seconds,
        })
    }
}
