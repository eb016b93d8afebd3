//! The value feed: a thread that reads a job's values whenever there is capacity for more tasks, and notifies the
//! driver of the new tasks. Each row of values becomes one task.

use std::sync::Arc;

use titan_config::Diagnostic;
use titan_config::Error;
use titan_config::text::truncate_chars;
use titan_config::values::ValuesError;
use titan_config::values::combine::ValueRows;
use titan_manager::journal::recovered::ValuesFingerprint;
use titan_manager::journal::{JournalEntry, RecoveredState};
use titan_proto::id::{JobId, TaskId};
use titan_store::dir::BatchDir;
use titan_store::journal::BatchJournal;
use tokio::sync::{mpsc, oneshot};

use super::command::CommandTasks;
use super::rows::{FanOutError, NewRows};
use super::table::ValueTable;

/// Maximum number of tasks in a job, because task indexes have 32 bits.
pub(crate) const MAX_TASKS: u32 = u32::MAX - 1;
/// Maximum total size of one task's values: four times the longest single argument that Linux accepts.
const MAX_TASK_VALUES_BYTES: usize = 512 << 10;
/// Maximum number of characters of a value to show in an error message.
const MAX_DISPLAYED_CHARS: usize = 80;

/// Is called with the values of each task when they are read. An error stops the reading.
pub type ValueObserver = Box<dyn FnMut(&[Vec<u8>]) -> Result<(), ValuesError> + Send>;

/// An event from a producer of tasks to the driver.
#[derive(Debug)]
pub(crate) enum FeedEvent {
    /// Tasks were added to a job.
    TasksAdded { job: JobId, count: u32 },
    /// The values will produce this many tasks, most of which may not have been added yet.
    Counted { task_count: u64 },
    /// The program that submitted a task no longer needs it.
    TaskCancelled { task: TaskId },
    /// The rows of a job that fans out were read.
    RowsRead { job: JobId, rows: Result<NewRows, FanOutError> },
    /// No more tasks will be added to a job.
    Closed { job: JobId },
    /// An error prevents the creation of more tasks.
    Failed { job: JobId, error: FeedError },
}

/// Why no more tasks can be created from a job's values.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FeedError {
    #[error(transparent)]
    Values(#[from] ValuesError),
    #[error("a batch cannot have more than {MAX_TASKS} tasks")]
    TooManyTasks,
    #[error("the values of task {number} are too long for a command line")]
    TooLong { number: u32 },
    #[error("the input has changed: the number of values is now {count}, but Titan had already read {previous_count}")]
    Truncated { count: usize, previous_count: usize },
    #[error("the input has changed: value {number} is now '{}'", truncate_chars(&String::from_utf8_lossy(value), MAX_DISPLAYED_CHARS))]
    Changed { number: usize, value: Vec<u8> },
}

impl Diagnostic for FeedError {}

/// The source of a job's remaining values.
pub(crate) enum ValueFeedSource {
    /// The complete list, which starts with the values that are already in the journal.
    FromStart(ValueRows),
    /// Only the values that follow those in the journal.
    Continued(ValueRows),
    /// No values remain.
    Closed,
}

/// Restores the tasks of a job from the journal, and returns their number.
///
/// This is synchronous because the manager stops the attempts of unknown tasks, so it must know these tasks before any
/// agent connects.
pub(crate) fn restore_tasks(job: JobId, tasks: &CommandTasks, recovered: &mut RecoveredState) -> u32 {
    let task_count = recovered.count_tasks_with_values(job);
    for task in (0..task_count).map(|index| TaskId { job, index }) {
        // A task no longer needs its values once its outcome has been reported to the user (printed and logged).
        value_table(tasks).add(if recovered.is_reported(task) { None } else { recovered.take_values(task) });
    }
    task_count
}

/// Spawns the thread that reads the remaining values of a job. `fingerprints` identify the values that are already in
/// the journal.
pub(crate) fn spawn(
    job: JobId,
    tasks: Arc<CommandTasks>,
    source: ValueFeedSource,
    fingerprints: Vec<ValuesFingerprint>,
    directory: &BatchDir,
    events: mpsc::Sender<FeedEvent>,
) -> std::io::Result<()> {
    let journal = directory.journal().clone();
    let future = async move {
        // A fault injection point for tests.
        titan_faults::inject_in_thread();
        let final_event = match feed_values(job, value_table(&tasks), source, &fingerprints, &journal, &events).await {
            Ok(true) => FeedEvent::Closed { job },
            // The batch finished before all values were read.
            Ok(false) => return,
            Err(error) => FeedEvent::Failed { job, error },
        };
        // Sending fails only if the batch has already finished.
        let _ = events.send(final_event).await;
    };
    directory.system().spawn_thread("values", Box::pin(future))
}

/// Appends the remaining values of a job to the journal without creating tasks, and returns the job's number of tasks.
///
/// A thread reads the values, because a pipe may block indefinitely, and the caller must still react to signals.
pub(crate) async fn journal_all(
    job: JobId,
    source: ValueFeedSource,
    recovered: &RecoveredState,
    directory: &BatchDir,
) -> Result<u32, Error> {
    let journal = directory.journal().clone();
    let fingerprints = recovered.fingerprints(job).to_vec();
    let mut task_count = recovered.count_tasks_with_values(job);
    let append_values = move || -> Result<u32, FeedError> {
        for values in source.skip_journaled(&fingerprints)? {
            let values = values?;
            check_task(task_count, &values)?;
            journal.append([JournalEntry::ValuesRead { task: TaskId { job, index: task_count }, values }], None);
            task_count += 1;
        }
        Ok(task_count)
    };
    let (sender, receiver) = oneshot::channel();
    let future = async move {
        // Sending fails only if the caller was interrupted.
        let _ = sender.send(append_values());
    };
    directory.system().spawn_thread("values", Box::pin(future))?;
    Ok(receiver.await.map_err(Error::local)??)
}

/// Spawns a thread that counts `rows`. It reports nothing if a row is invalid.
pub(crate) fn spawn_counter(
    rows: ValueRows,
    directory: &BatchDir,
    events: mpsc::Sender<FeedEvent>,
) -> std::io::Result<()> {
    let future = async move {
        let mut rows = rows.take_while(|_| !events.is_closed());
        if let Ok(task_count) = rows.try_fold(0, |count, row| row.map(|_| count + 1)) {
            let _ = events.send(FeedEvent::Counted { task_count }).await;
        }
    };
    directory.system().spawn_thread("count", Box::pin(future))
}

impl ValueFeedSource {
    /// Makes the source call `observer` with each valid row.
    pub(crate) fn inspect(self, mut observer: ValueObserver) -> Self {
        let observe =
            move |row: Result<Vec<Vec<u8>>, ValuesError>| row.and_then(|values| observer(&values).map(|()| values));
        match self {
            Self::FromStart(rows) => Self::FromStart(Box::new(rows.map(observe))),
            Self::Continued(rows) => Self::Continued(Box::new(rows.map(observe))),
            Self::Closed => Self::Closed,
        }
    }

    /// Returns the values that follow those in the journal, which `fingerprints` identify.
    fn skip_journaled(self, fingerprints: &[ValuesFingerprint]) -> Result<ValueRows, FeedError> {
        match self {
            Self::Closed => Ok(Box::new(std::iter::empty())),
            Self::Continued(values) => Ok(values),
            Self::FromStart(mut values) => skip_verified(&mut values, fingerprints).map(|()| values),
        }
    }
}

/// Checks that a task with this index and these values is within the limits.
pub(super) fn check_task(index: u32, values: &[Vec<u8>]) -> Result<(), FeedError> {
    if index >= MAX_TASKS {
        return Err(FeedError::TooManyTasks);
    }
    if values.iter().map(Vec::len).sum::<usize>() > MAX_TASK_VALUES_BYTES {
        return Err(FeedError::TooLong { number: index + 1 });
    }
    Ok(())
}

fn value_table(tasks: &CommandTasks) -> &ValueTable {
    tasks.table().expect("a job with a value feed has a value table")
}

/// Creates a task for each remaining row of values. Returns true once all rows are read, and false if the batch
/// finishes first.
async fn feed_values(
    job: JobId,
    table: &ValueTable,
    source: ValueFeedSource,
    fingerprints: &[ValuesFingerprint],
    journal: &BatchJournal,
    events: &mpsc::Sender<FeedEvent>,
) -> Result<bool, FeedError> {
    for values in source.skip_journaled(fingerprints)? {
        titan_faults::inject_in_thread();
        let values = values?;
        let task = TaskId { job, index: table.added_count() };
        check_task(task.index, &values)?;
        journal.append_and_flush([JournalEntry::ValuesRead { task, values: values.clone() }], None);
        tokio::select! {
            biased;
            () = table.wait_for_capacity() => table.add_waiting(values),
            () = events.closed() => return Ok(false),
        }
        if events.send(FeedEvent::TasksAdded { job, count: 1 }).await.is_err() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Skips the values that an earlier titan process has read.
///
/// Fails if they do not match their fingerprints, because it is then impossible to determine which values remain.
fn skip_verified(values: &mut ValueRows, fingerprints: &[ValuesFingerprint]) -> Result<(), FeedError> {
    for (index, fingerprint) in fingerprints.iter().enumerate() {
        let row = values.next().ok_or(FeedError::Truncated { count: index, previous_count: fingerprints.len() })??;
        if ValuesFingerprint::new(&row) != *fingerprint {
            return Err(FeedError::Changed { number: index + 1, value: row.join(&b' ') });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn remaining_values(journaled_values: &[&str], current_values: &'static [&str]) -> Result<Vec<String>, String> {
        let fingerprints: Vec<ValuesFingerprint> =
            journaled_values.iter().map(|value| ValuesFingerprint::new(&[value.as_bytes().to_vec()])).collect();
        let mut current_values: ValueRows =
            Box::new(current_values.iter().map(|value| Ok(vec![value.as_bytes().to_vec()])));
        skip_verified(&mut current_values, &fingerprints).map_err(|error| error.to_string())?;
        Ok(current_values.map(|values| String::from_utf8(values.unwrap().concat()).unwrap()).collect())
    }

    #[test]
    fn resume_skips_journaled_values_unless_input_changed() {
        assert_eq!(remaining_values(&["a", "b"], &["a", "b", "c"]).unwrap(), ["c"]);
        assert_eq!(remaining_values(&["a", "b"], &["a", "b"]).unwrap(), [""; 0]);
        assert_eq!(
            remaining_values(&["a", "b"], &["a", "x", "b"]).unwrap_err(),
            "the input has changed: value 2 is now 'x'"
        );
        assert_eq!(
            remaining_values(&["a", "b"], &["a"]).unwrap_err(),
            "the input has changed: the number of values is now 1, but Titan had already read 2"
        );
    }
}
