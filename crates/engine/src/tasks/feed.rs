//! The thread that reads values from their sources when there is room for more tasks, and sends these tasks to the
//! driver.

use std::sync::Arc;

use titan_agent::faults;
use titan_config::Diagnostic;
use titan_config::text::cut;
use titan_config::values::ValuesError;
use titan_config::values::combine::Rows;
use titan_manager::journal::past::ValuesMark;
use titan_manager::journal::{Entry, Past};
use titan_proto::id::{JobId, TaskId};
use titan_store::dir::BatchDir;
use titan_store::journal::Journal;
use tokio::sync::mpsc;

use super::command::CommandTasks;
use super::table::Table;

/// Most tasks of a job: a task is numbered in 32 bits.
pub(crate) const MAX_TASKS: u32 = u32::MAX - 1;
/// Most bytes of all values of one task: four times the longest single argument that Linux accepts.
const MAX_TASK_BYTES: usize = 512 << 10;
/// Most characters of a value that an error shows.
const MAX_SHOWN_CHARS: usize = 80;

/// News from where tasks are made, while the batch runs.
#[derive(Debug)]
pub(crate) enum Fed {
    /// A job has more tasks.
    More { job: JobId, tasks: u32 },
    /// Nobody wants a task any more.
    Unwanted { task: TaskId },
    /// A job has all its tasks.
    Closed { job: JobId },
    /// No more tasks can be made.
    Failed { job: JobId, error: FeedError },
}

/// Why no more tasks can be made of a job's values.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FeedError {
    #[error(transparent)]
    Values(#[from] ValuesError),
    #[error("a batch cannot have more than {MAX_TASKS} tasks")]
    TooManyTasks,
    #[error("the values of task {number} are too long for a command line")]
    TooLong { number: u32 },
    #[error("the input has changed: the number of values is now {count}, but Titan had already read {read}")]
    Truncated { count: usize, read: usize },
    #[error("the input has changed: value {number} is now '{}'", cut(&String::from_utf8_lossy(value), MAX_SHOWN_CHARS))]
    Changed { number: usize, value: Vec<u8> },
}

impl Diagnostic for FeedError {}

/// Values that are still to be taken.
pub(crate) enum Remaining {
    /// A list, which begins with the values that an earlier titan process has taken.
    Whole(Rows),
    /// Values that a program gives, which come after those.
    Rest(Rows),
    /// There are no more.
    Closed,
}

/// Restores the tasks of a job from the log, and returns their number.
///
/// This is synchronous because the manager must know these tasks before any agent connects: it stops attempts of unknown tasks.
pub(crate) fn restore(job: JobId, tasks: &CommandTasks, past: &mut Past) -> u32 {
    let restored = past.taken(job);
    for task in (0..restored).map(|index| TaskId { job, index }) {
        table_of(tasks).add(if past.is_told(task) { None } else { past.values(task) });
    }
    restored
}

/// Starts the thread that reads the remaining values of a job. `marks` stand for the values that the log has.
pub(crate) fn start(
    job: JobId,
    tasks: Arc<CommandTasks>,
    source: Remaining,
    marks: Vec<ValuesMark>,
    directory: &BatchDir,
    fed: mpsc::Sender<Fed>,
) -> std::io::Result<()> {
    let journal = directory.journal().clone();
    let feed = async move {
        faults::checkpoint();
        let last = match feed(job, table_of(&tasks), source, &marks, &journal, &fed).await {
            Ok(true) => Fed::Closed { job },
            Ok(false) => return,
            Err(error) => Fed::Failed { job, error },
        };
        // Sending fails only when the batch is over.
        let _ = fed.send(last).await;
    };
    directory.system().spawn_thread("values", Box::pin(feed))
}

impl Remaining {
    /// Returns the values that come after those in the log, for which `marks` stand.
    pub(crate) fn after(self, marks: &[ValuesMark]) -> Result<Rows, FeedError> {
        match self {
            Self::Closed => Ok(Box::new(std::iter::empty())),
            Self::Rest(values) => Ok(values),
            Self::Whole(mut values) => skip_taken(&mut values, marks).map(|()| values),
        }
    }
}

/// Checks that a task can be made of these values.
pub(crate) fn check(index: u32, values: &[Vec<u8>]) -> Result<(), FeedError> {
    if index >= MAX_TASKS {
        return Err(FeedError::TooManyTasks);
    }
    if values.iter().map(Vec::len).sum::<usize>() > MAX_TASK_BYTES {
        return Err(FeedError::TooLong { number: index + 1 });
    }
    Ok(())
}

fn table_of(tasks: &CommandTasks) -> &Table {
    tasks.table().expect("only such jobs grow")
}

/// Passes on all values. Returns false if the batch was over before.
async fn feed(
    job: JobId,
    table: &Table,
    source: Remaining,
    marks: &[ValuesMark],
    journal: &Journal,
    fed: &mpsc::Sender<Fed>,
) -> Result<bool, FeedError> {
    for values in source.after(marks)? {
        faults::checkpoint();
        let values = values?;
        let task = TaskId { job, index: table.added() };
        check(task.index, &values)?;
        journal.write([Entry::Taken { task, values: values.clone() }], None);
        tokio::select! {
            biased;
            () = table.room() => table.add_waiting(values),
            () = fed.closed() => return Ok(false),
        }
        if fed.send(Fed::More { job, tasks: 1 }).await.is_err() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Skips the values that an earlier titan process has taken. If the sources have other values in their place, this is an error: nobody can
/// say then which values weren't taken.
fn skip_taken(values: &mut Rows, marks: &[ValuesMark]) -> Result<(), FeedError> {
    for (index, mark) in marks.iter().enumerate() {
        let now = values.next().ok_or(FeedError::Truncated { count: index, read: marks.len() })??;
        if ValuesMark::of(&now) != *mark {
            return Err(FeedError::Changed { number: index + 1, value: now.join(&b' ') });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn skip(taken: &[&str], now: &'static [&str]) -> Result<Vec<String>, String> {
        let marks: Vec<ValuesMark> = taken.iter().map(|value| ValuesMark::of(&[value.as_bytes().to_vec()])).collect();
        let mut now: Rows = Box::new(now.iter().map(|value| Ok(vec![value.as_bytes().to_vec()])));
        skip_taken(&mut now, &marks).map_err(|error| error.to_string())?;
        Ok(now.map(|values| String::from_utf8(values.unwrap().concat()).unwrap()).collect())
    }

    #[test]
    fn a_list_goes_on_after_what_was_taken_of_it_unless_that_has_changed() {
        assert_eq!(skip(&["a", "b"], &["a", "b", "c"]).unwrap(), ["c"]);
        assert_eq!(skip(&["a", "b"], &["a", "b"]).unwrap(), [""; 0]);
        assert_eq!(skip(&["a", "b"], &["a", "x", "b"]).unwrap_err(), "the input has changed: value 2 is now 'x'");
        assert_eq!(
            skip(&["a", "b"], &["a"]).unwrap_err(),
            "the input has changed: the number of values is now 1, but Titan had already read 2"
        );
    }
}
