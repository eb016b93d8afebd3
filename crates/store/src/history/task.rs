//! What is known about one task. This is the only place that decides the state of a stored task.

use std::borrow::Cow;
use std::collections::BTreeSet;

use titan_config::text::push_printable_str;
use titan_manager::TaskLifecycle;
use titan_manager::journal::{
    CommittedFile, NamedFilesCheck, OutputNote, OutputNoteKind, ResultOrigin, StoredSignature, TaskIdentity,
};
use titan_proto::command::ProcessExit;
use titan_proto::failure::FailureReason;
use titan_proto::id::TaskId;
use titan_spec::batch::{Job, JobValues};

use super::BatchHistory;
use super::attempts::{AttemptIndex, AttemptRecord, AttemptStatus};
use super::task_table::FinishedTask;
use crate::naming::DisplayId;

/// The reason of a task that was cancelled only because its batch stopped.
pub const STOPPED_REASON: &str = "the batch was stopped";

/// A task of a [`BatchHistory`].
#[derive(Clone, Copy)]
pub struct TaskView<'a> {
    pub task: TaskId,
    pub state: TaskLifecycle,
    /// The attempt that `state` refers to: the live one, the accepted one, or else the last one that started.
    pub attempt: Option<&'a AttemptRecord>,
    outcome: Option<&'a FinishedTask>,
    history: &'a BatchHistory,
}

impl<'a> TaskView<'a> {
    pub(super) fn new(history: &'a BatchHistory, task: TaskId) -> Self {
        // A task that was stopped together with its batch runs again under the next manager.
        let is_current = |outcome: &&FinishedTask| {
            outcome.state != TaskLifecycle::Cancelled || outcome.reason.is_some() || history.exit.is_some()
        };
        let outcome = history.tasks.outcome(task).filter(is_current);
        let find_attempt = |status| history.attempts.of_task(task).find(|attempt| attempt.status == status);
        let (state, attempt) = match outcome {
            Some(outcome) => (outcome.state, outcome.attempt.map(|index| history.attempts.get(index))),
            // The manager's exit stands for the outcomes of the tasks that never started.
            None if history.exit.is_some() => (TaskLifecycle::Cancelled, None),
            None => match (find_attempt(AttemptStatus::Running), find_attempt(AttemptStatus::Scheduled)) {
                (Some(attempt), _) => (TaskLifecycle::Running, Some(attempt)),
                (None, Some(attempt)) => (TaskLifecycle::Scheduled, Some(attempt)),
                (None, None) => (TaskLifecycle::Pending, None),
            },
        };
        // An outcome does not name the attempt that a cancellation has stopped.
        let stopped_attempt = || history.attempts.of_task(task).find(|attempt| attempt.has_started());
        let attempt = if state == TaskLifecycle::Cancelled { stopped_attempt() } else { attempt };
        Self { task, state, attempt, outcome, history }
    }

    pub fn id(&self) -> DisplayId<'a> {
        self.history.naming.id(self.task)
    }

    pub fn job_name(&self) -> &'a str {
        self.history.naming.job_name(self.task.job)
    }

    pub fn host_name(&self) -> Option<&'a str> {
        self.attempt.map(|attempt| self.history.host_name(attempt.host))
    }

    pub fn has_finished(&self) -> bool {
        matches!(self.state, TaskLifecycle::Completed | TaskLifecycle::Failed | TaskLifecycle::Cancelled)
    }

    /// Returns the number of attempts that have started, including lost ones.
    pub fn attempt_count(&self) -> u32 {
        let count_started = || self.history.attempts.of_task(self.task).filter(|attempt| attempt.has_started()).count();
        self.outcome.map_or_else(|| count_started() as u32, |outcome| outcome.attempt_count)
    }

    /// Returns all attempts that were assigned to a host, oldest first.
    pub fn attempts(&self) -> Vec<&'a AttemptRecord> {
        let mut attempts: Vec<&AttemptRecord> = self.history.attempts.of_task(self.task).collect();
        attempts.reverse();
        attempts
    }

    /// Returns why the task is FAILED or CANCELLED.
    pub fn reason(&self) -> Option<&'a str> {
        self.own_reason().map(|reason| &**reason).or((self.state == TaskLifecycle::Cancelled).then_some(STOPPED_REASON))
    }

    /// Explains the task's state to a reader: its [`Self::reason`], or why it is COMPLETED although it did not run.
    pub fn remark(&self) -> Option<Cow<'a, str>> {
        if self.is_reused() {
            let origin = self.reused_from();
            Some(origin.map_or("reused".into(), |origin| format!("reused from {}", origin.batch.id).into()))
        } else if self.is_unneeded_replica() {
            Some("not started: no task needed the service".into())
        } else {
            self.reason().map(Cow::Borrowed)
        }
    }

    fn is_unneeded_replica(&self) -> bool {
        let is_replica = || self.history.job(self.task.job).is_some_and(|job| job.service.is_some());
        self.state == TaskLifecycle::Completed && self.attempt_count() == 0 && is_replica()
    }

    /// Like [`Self::reason`], but returns `None` for a task that was only stopped together with its batch.
    pub fn own_reason(&self) -> Option<&'a FailureReason> {
        self.outcome?.reason.as_deref()
    }

    /// Returns when the outcome was recorded.
    pub fn finished_at_ms(&self) -> Option<u64> {
        self.outcome.map(|outcome| outcome.at_ms).or(self.history.exit.map(|exit| exit.at_ms))
    }

    pub fn process(&self) -> Option<ProcessExit> {
        self.attempt?.process
    }

    /// Returns how long the attempt ran, or has been running.
    pub fn run_time_us(&self) -> Option<u64> {
        let attempt = self.attempt?;
        let is_unmeasured = matches!(attempt.status, AttemptStatus::Running | AttemptStatus::Stopped);
        attempt.run_time_us.or(is_unmeasured.then(|| attempt.duration_ms() * 1_000))
    }

    /// Returns the values that the task was created from. The value of a task of `--each-host` is its host.
    pub fn values(&self) -> Vec<Cow<'a, [u8]>> {
        match self.history.job(self.task.job).map(|job| &job.values) {
            Some(JobValues::Array(array)) => {
                let group_size = self.history.jobs.get(self.task.job.0 as usize).map_or(1, |job| job.group_size.max(1));
                array.values(self.task.index / group_size).into_iter().map(Cow::Owned).collect()
            }
            Some(JobValues::Deferred(_)) => {
                let row = self.history.rows.get(self.task.job).and_then(|rows| rows.get(self.task.index as usize));
                row.into_iter().flatten().map(|value| Cow::Borrowed(&value[..])).collect()
            }
            Some(JobValues::OnHost(host)) => vec![host.as_bytes().into()],
            _ => {
                let max_values = self.history.job(self.task.job).map_or(usize::MAX, Job::max_displayed_values);
                self.history.tasks.values(self.task).take(max_values).map(Cow::Borrowed).collect()
            }
        }
    }

    /// Appends the values to `text`, separated by spaces and with control characters escaped. The value of a column
    /// that has a name is written as `name=value`.
    pub fn write_values(&self, text: &mut String) {
        let job = self.history.job(self.task.job);
        for (position, value) in self.values().iter().enumerate() {
            if position > 0 {
                text.push(' ');
            }
            let name = job.and_then(|job| job.column_name(position));
            if let Some(name) = name {
                push_printable_bytes(text, name);
                text.push('=');
            }
            let quote = if name.is_some() && value.contains(&b' ') { "'" } else { "" };
            text.push_str(quote);
            push_printable_bytes(text, value);
            text.push_str(quote);
        }
    }

    /// Returns the text of [`Self::write_values`].
    pub fn values_text(&self) -> String {
        let mut text = String::new();
        self.write_values(&mut text);
        text
    }

    /// Returns the local paths of the output files and symlinks.
    pub fn outputs(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let absent_notes = self.output_notes().iter().filter(|note| note.kind == OutputNoteKind::Absent);
        let absent_paths: BTreeSet<&[u8]> = absent_notes.map(|note| &note.path[..]).collect();
        // Only files and symlinks have a content hash.
        let files = self.committed_files().iter().filter(|file| file.content.blob().is_some());
        files.map(|file| &file.path[..]).filter(move |path| !absent_paths.contains(path))
    }

    /// Returns everything that the current result has committed, including directories and deletions.
    pub fn committed_files(&self) -> &'a [CommittedFile] {
        self.history.files.outputs.get(&self.task).map_or(&[], |outputs| &outputs.files)
    }

    /// Returns the notes on the outputs of the current result.
    pub fn output_notes(&self) -> &'a [OutputNote] {
        self.history.files.outputs.get(&self.task).map_or(&[], |outputs| &outputs.notes)
    }

    /// Returns what `--reuse` recognizes the task by, if it has started and its result can be reused.
    pub fn signature(&self) -> Option<&'a StoredSignature> {
        self.history.files.signatures.get(&self.task).map(|signature| &**signature)
    }

    /// Returns what a batch of format 5 or earlier has instead of a signature. Only format 5 has the key.
    pub fn legacy_identity_and_key(&self) -> Option<(TaskIdentity, Option<u64>)> {
        let key = self.history.files.fingerprints.get(&self.task).map(|(fingerprint, _)| fingerprint.key);
        Some((*self.history.files.identities.get(&self.task)?, key))
    }

    pub fn named_files(&self) -> Option<&'a NamedFilesCheck> {
        self.history.files.named_files.get(&self.task)
    }

    pub fn is_reused(&self) -> bool {
        self.history.counters.is_reused(self.task)
    }

    /// Returns where the task's result comes from, if it was reused.
    pub fn reused_from(&self) -> Option<&'a ResultOrigin> {
        self.history.files.origins.get(&self.task).map(|origin| &**origin)
    }

    /// Returns when the result was made, if a batch of format 5 has reused it.
    pub fn legacy_reused_at_ms(&self) -> Option<u64> {
        self.history.files.fingerprints.get(&self.task)?.1
    }

    /// Returns the position of the task's latest attempt among those of all tasks.
    pub fn latest_attempt_index(&self) -> Option<AttemptIndex> {
        self.history.attempts.indexes_of_task(self.task).next()
    }

    /// Returns `true` if the task has ever been FAILED or CANCELLED, even if it has completed since.
    pub fn was_unsuccessful(&self) -> bool {
        self.history.tasks.was_unsuccessful(self.task)
    }
}

fn push_printable_bytes(text: &mut String, bytes: &[u8]) {
    for chunk in bytes.utf8_chunks() {
        push_printable_str(text, chunk.valid());
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
}
