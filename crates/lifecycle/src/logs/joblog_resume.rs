//! `--resume` and `--resume-failed`: skips the tasks that are already in the job log.
//!
//! As in GNU parallel, tasks are matched by number only, so a log can be continued after its list of values has grown.
//! A different command for the same number is a warning, and different values are an error.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use titan_config::Error;
use titan_config::text::{pluralize, printable, truncate_chars};
use titan_config::values::ignore_warnings;
use titan_manager::journal::{JournalEntry, RecoveredState};
use titan_manager::{ManagerRecord, SavedState, TaskLifecycle, TaskOutcome};
use titan_proto::failure::{FailureKind, FailureReason};
use titan_proto::id::{JobId, TaskId};
use titan_spec::batch::command_line::command_line;
use titan_spec::batch::{Batch, Job, JobValues};
use titan_store::dir::BatchDir;
use titan_store::history::{BatchHistory, HistoryReader};
use titan_store::{StoredBatch, values};
use titan_system::now_ms;

use super::joblog::{self, JobLogEntry};
use super::unlogged_results::UnloggedResults;

/// ID of the only job in a `titan map` batch.
const MAP_JOB_ID: JobId = JobId(0);
/// Maximum length of a command in a warning.
const MAX_COMMAND_CHARS: usize = 80;

/// The tasks to skip, as a map from task index to the task's last entry in the job log.
pub type LoggedTasks = BTreeMap<u32, JobLogEntry>;

/// Reads the tasks to skip from the job log at `path`. With `retry_failed`, these are only the successful ones.
pub fn read_logged_tasks(path: &Path, retry_failed: bool) -> Result<LoggedTasks, Error> {
    let log_entries = joblog::read(path).map_err(|error| {
        Error::usage(format!("--joblog {error}")).with_hint("specify a file written by --joblog, or a new file")
    })?;
    let mut logged_tasks = LoggedTasks::new();
    for entry in log_entries {
        // The job log numbers tasks from 1.
        let index = entry.task_number.checked_sub(1).and_then(|index| u32::try_from(index).ok());
        logged_tasks.extend(index.map(|index| (index, entry)));
    }
    logged_tasks.retain(|_, entry| entry.succeeded || !retry_failed);
    Ok(logged_tasks)
}

/// Records `logged_tasks` as finished in the journal of a new batch, as if an earlier run had executed them.
///
/// `unlogged_results` holds the tasks that the previous batch finished, but neither printed nor logged. They are
/// recorded as finished but not yet reported, so that the new batch prints their output.
///
/// Returns a warning if the log lists any of the tasks as failed, or with a different command. Fails if a logged task
/// had other values, as far as the log or `previous_batch` shows them.
pub fn skip_finished_tasks(
    logged_tasks: &LoggedTasks,
    previous_batch: Option<&StoredBatch>,
    unlogged_results: Option<&UnloggedResults>,
    batch: &Batch,
    directory: &BatchDir,
    recovered: &mut RecoveredState,
) -> Result<Option<String>, Error> {
    let last_index = logged_tasks
        .last_key_value()
        .map(|(index, _)| *index)
        .max(unlogged_results.and_then(UnloggedResults::last_index));
    let (Some(last_index), Some(Job { values: JobValues::Lists(lists), .. })) = (last_index, batch.jobs.first()) else {
        return Ok(None);
    };
    // The batch shows any warnings about the values when it reads them itself.
    let value_rows = values::open(lists, &batch.working_dir, directory.saved_pipe(), &ignore_warnings())?.values;
    // Without that history, the logged commands are the only evidence.
    let history = previous_batch.and_then(|previous| HistoryReader::read_stopped(&previous.path, None).ok());
    let mut previous_tasks = history.iter().flat_map(BatchHistory::tasks);
    let mut task_count = 0;
    let mut journal_entries = Vec::new();
    let mut failed_numbers: Vec<u64> = Vec::new();
    let mut command_mismatches: Vec<(u32, &Vec<u8>, Vec<u8>)> = Vec::new();
    for (index, task_values) in (0..=last_index).zip(value_rows) {
        let task_values = task_values.map_err(Error::usage)?;
        let task = TaskId { job: MAP_JOB_ID, index };
        let command = command_line(&batch.jobs[0], &task_values, u64::from(index) + 1);
        let previous_values = previous_tasks.next().map(|task| task.values()).filter(|values| !values.is_empty());
        if let Some(logged) = logged_tasks.get(&index) {
            let has_same_values = match previous_values {
                Some(previous_values) => previous_values == task_values,
                None => could_have_values(&logged.command, &command, &task_values),
            };
            if !has_same_values {
                directory.discard();
                return Err(moved_values_error(logged, &command));
            }
        }
        journal_entries.push(JournalEntry::ValuesRead { task, values: task_values });
        if let Some(JobLogEntry { task_number, succeeded, command: logged_command }) = logged_tasks.get(&index) {
            if !succeeded {
                failed_numbers.push(*task_number);
                // As in GNU parallel, a skipped failure does not fail the new batch.
                let record = ManagerRecord::Saved(SavedState::FailureInherited { task });
                journal_entries.push(JournalEntry::Manager { record, at_ms: now_ms() });
            }
            if !eq_ignoring_quoting(logged_command, &command) {
                command_mismatches.push((index, logged_command, command));
            }
            journal_entries.extend([
                JournalEntry::Manager { record: skipped_record(task, *succeeded), at_ms: now_ms() },
                JournalEntry::TaskReported { task },
            ]);
        } else if let Some(unlogged_results) = unlogged_results
            && let Some(outcome) = unlogged_results.copy_result(index, &command, directory)?
        {
            journal_entries.push(JournalEntry::Manager {
                record: ManagerRecord::TaskFinished { outcome, summary: None },
                at_ms: now_ms(),
            });
        }
        task_count = index + 1;
    }
    let job_grown = ManagerRecord::JobGrown { job: MAP_JOB_ID, task_count };
    journal_entries.push(JournalEntry::Manager { record: job_grown, at_ms: now_ms() });
    directory.journal().append_and_flush(journal_entries.iter().cloned(), None);
    for entry in journal_entries {
        recovered.apply(entry, /* is_synced */ true);
    }
    let failure_warning = failed_numbers.first().map(|first_number| {
        format!(
            "skipped {} that the job log lists as failed (first: task {first_number}); to run failed tasks again, \
             use --resume-failed",
            pluralize(failed_numbers.len() as u64, "task")
        )
    });
    let mismatch_warning = command_mismatches.first().map(|(index, logged_command, command)| {
        format!(
            "skipped {} that the job log lists with a different command (task {} was '{}' and is now \
             '{}'); --resume matches tasks by number only",
            pluralize(command_mismatches.len() as u64, "task"),
            index + 1,
            format_command(logged_command),
            format_command(command),
        )
    });
    Ok(mismatch_warning.into_iter().chain(failure_warning).reduce(|first, second| format!("{first}\n  {second}")))
}

fn format_command(command: &[u8]) -> String {
    truncate_chars(&printable(&String::from_utf8_lossy(command)), MAX_COMMAND_CHARS)
}

fn moved_values_error(logged: &JobLogEntry, command: &[u8]) -> Error {
    let message = format!(
        "cannot resume from the job log, because task {} has other values: it was '{}' and is now '{}'",
        logged.task_number,
        format_command(&logged.command),
        format_command(command)
    );
    Error::usage(message)
        .with_hint("keep the earlier values in their order, and add new ones after them; or use a new job log")
}

/// Returns true if `logged_command` has each word that `command` gets from `values`.
fn could_have_values(logged_command: &[u8], command: &[u8], values: &[Vec<u8>]) -> bool {
    fn words(text: &[u8]) -> BTreeSet<&[u8]> {
        text.split(|byte| byte.is_ascii() && !byte.is_ascii_alphanumeric()).filter(|word| !word.is_empty()).collect()
    }
    let (logged_words, current_words) = (words(logged_command), words(command));
    let mut value_words = values.iter().flat_map(|value| words(value));
    eq_ignoring_quoting(logged_command, command)
        || value_words.all(|word| logged_words.contains(word) || !current_words.contains(word))
}

fn skipped_record(task: TaskId, has_succeeded: bool) -> ManagerRecord {
    let state = if has_succeeded { TaskLifecycle::Completed } else { TaskLifecycle::Failed };
    let reason =
        (!has_succeeded).then(|| FailureReason::new(FailureKind::Inherited, "skipped: the job log lists it as failed"));
    let outcome = TaskOutcome { reason, ..TaskOutcome::without_attempt(task, state) };
    ManagerRecord::TaskFinished { outcome, summary: None }
}

/// Compares two shell command lines, ignoring quoting and whitespace. GNU parallel quotes differently from Titan.
fn eq_ignoring_quoting(a: &[u8], b: &[u8]) -> bool {
    let strip_quoting = |line: &[u8]| {
        let is_quoting = |byte: &u8| b"'\"\\$".contains(byte) || byte.is_ascii_whitespace() || *byte == 0;
        line.iter().copied().filter(|byte| !is_quoting(byte)).collect::<Vec<u8>>()
    };
    strip_quoting(a) == strip_quoting(b)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_tasks_are_skipped_unless_they_are_retried() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let header = "Seq\tHost\tStarttime\tJobRuntime\tSend\tReceive\tExitval\tSignal\tCommand\n";
        std::fs::write(&path, format!("{header}1\t:\t1\t1\t0\t0\t0\t0\ttrue\n3\t:\t1\t1\t0\t0\t1\t0\tfalse\n"))
            .unwrap();
        let indexes = |retry_failed| read_logged_tasks(&path, retry_failed).unwrap().into_keys().collect::<Vec<_>>();
        assert_eq!([indexes(false), indexes(true)], [vec![0, 2], vec![0]]);
    }

    #[test]
    fn other_file_is_not_taken_for_job_log() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notes");
        assert!(read_logged_tasks(&path, false).unwrap().is_empty());
        std::fs::write(&path, "my notes\n").unwrap();
        assert_eq!(read_logged_tasks(&path, false).unwrap_err().kind, titan_config::ErrorKind::Usage);
    }

    #[test]
    fn logged_command_shows_other_values_but_tolerates_a_correction() {
        let is_same = |logged: &str, current: &str, value: &str| {
            could_have_values(logged.as_bytes(), current.as_bytes(), &[value.into()])
        };
        assert!(is_same("gzip in/a.dat", "gzip -9 in/a.dat", "in/a.dat") && is_same("cat a", "wc a", "in/a.dat"));
        assert!(!is_same("gzip c.dat", "gzip b.dat", "b.dat") && !is_same("echo 10", "printf 1", "1"));
    }

    #[test]
    fn command_comparison_ignores_quoting() {
        assert!(eq_ignoring_quoting(b"echo a\\ b", b"echo 'a b'") && eq_ignoring_quoting(b"echo a\0b", b"echo 'a\nb'"));
        assert!(!eq_ignoring_quoting(b"echo a", b"echo b"));
    }
}
