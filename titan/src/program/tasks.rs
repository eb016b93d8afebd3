//! The tasks of a running command, and their results.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, SyncSender};

use titan_config::Error;
use titan_config::values::combine::{Rows, Values};
use titan_engine::run::Options;
use titan_engine::sinks::Reporter;
use titan_engine::sinks::record::TaskRecord;
use titan_spec::batch::Batch as BatchSpec;
use titan_store::ending::Ending;
use titan_store::spool::Spool;

use super::Value;
use super::batch::Batch;
use super::running::{RunResult, Running, Startable, to_error};
use super::task_result::TaskResult;

/// Results that may wait for the program. Beyond them tasks wait.
const MAX_WAITING: usize = 64;

/// An iterator over the results of a running [`Command`](crate::Command), in the order in which tasks finish.
///
/// The iterator returns `None` when no unfinished task remains. Dropping it cancels all unfinished tasks and blocks
/// until they have stopped.
#[derive(Debug)]
pub struct Tasks {
    batch: Batch,
    running: Running,
    /// Takes the values of further tasks.
    more: Option<mpsc::Sender<Values>>,
    news: Receiver<News>,
    /// Number of tasks that were added and haven't come back.
    open: u64,
    /// True if the values that the command began with aren't all taken.
    is_growing: bool,
    /// True if the batch has stopped a task, so that its end, and the reason for it, will follow.
    is_stopping: bool,
}

/// News for the program.
enum News {
    /// A task was made of one of the values that the command began with.
    Taken,
    /// There are no more such values.
    AllTaken,
    Done(Box<TaskResult>),
    Ended(RunResult),
}

impl Tasks {
    pub(super) fn start(
        batch: BatchSpec,
        store: Option<&Path>,
        values: Box<dyn Iterator<Item = Values> + Send>,
    ) -> Result<Self, Error> {
        let (reports, news) = mpsc::sync_channel(MAX_WAITING);
        let (more, added) = mpsc::channel();
        let taken = reports.clone();
        let all_taken = reports.clone();
        let ended = reports.clone();
        let values = values.inspect(move |_| drop(taken.send(News::Taken)));
        let last = std::iter::once_with(move || drop(all_taken.send(News::AllTaken))).filter_map(|()| None);
        let given: Rows = Box::new(values.chain(last).chain(added).map(Ok));
        let reporter = Box::new(ToProgram(reports));
        let options = Options { given: Some(given), ..Options::default() };
        let startable = Startable::create(batch, store, options).map_err(to_error)?;
        let batch = Batch::of(&startable);
        let running = startable.spawn(reporter, move |end| drop(ended.send(News::Ended(end))))?;
        Ok(Self { batch, running, more: Some(more), news, open: 0, is_growing: true, is_stopping: false })
    }

    /// Submits a task. An array or a vector creates a single task with multiple values.
    pub fn add(&mut self, value: impl Value) {
        // Sending fails only when the batch is over, and then the next result is the reason.
        if let Some(more) = &self.more {
            let _ = more.send(value.into_values());
            self.open += 1;
        }
    }

    /// Downloads the files that finished tasks have written and that were not downloaded, like `titan fetch`. Returns
    /// the new subdirectories of `directory`, one per attempt. The failed attempts of completed tasks are left out,
    /// unless the command has a checkpoint.
    ///
    /// # Errors
    /// Fails if a host cannot be reached or a file cannot be written. The other files are still downloaded.
    pub fn fetch(&self, directory: impl AsRef<Path>) -> Result<Vec<PathBuf>, Error> {
        self.batch.fetch(directory.as_ref())
    }

    /// Describes how the results so far differ from those of a local run, as `titan map` does: conflicts, outputs that
    /// were not written, files that were not downloaded, and problems of hosts or of the Python environment. Tasks are
    /// numbered from 1 in the order of their submission. The text is meant for people, and may change.
    ///
    /// Older files among the outputs are reported only once the iterator has returned all results.
    ///
    /// # Errors
    /// Fails if the batch directory cannot be read.
    pub fn warnings(&self) -> Result<Vec<String>, Error> {
        self.batch.all_warnings(self.open == 0 && !self.is_growing)
    }
}

impl Iterator for Tasks {
    type Item = Result<TaskResult, Error>;

    /// Blocks until the next task finishes.
    ///
    /// # Errors
    /// Fails if the batch cannot continue: no usable host remains, or results cannot be stored on the local machine.
    fn next(&mut self) -> Option<Self::Item> {
        while self.open > 0 || self.is_growing || self.is_stopping {
            match self.news.recv().ok()? {
                News::Taken => self.open += 1,
                News::AllTaken => self.is_growing = false,
                News::Done(done) => {
                    self.open -= 1;
                    self.is_stopping |= !done.is_completed && done.reason.is_none();
                    return Some(Ok(*done));
                }
                News::Ended(ended) => {
                    self.open = 0;
                    self.is_growing = false;
                    self.more = None;
                    self.is_stopping = false;
                    return ended.err().map(|error| Err(to_error(error)));
                }
            }
        }
        None
    }
}

impl Drop for Tasks {
    fn drop(&mut self) {
        self.more = None;
        if self.open > 0 || self.is_growing {
            self.running.stop(Ending::Dropped);
        }
        // Takes the news that still comes, so that nobody waits for room.
        while !matches!(self.news.recv(), Err(_) | Ok(News::Ended(_))) {}
    }
}

/// Passes ended tasks on to the program.
struct ToProgram(SyncSender<News>);

impl Reporter for ToProgram {
    fn can_deliver_later(&self) -> bool {
        false
    }

    fn ended(&mut self, record: &TaskRecord, spool: &Spool) -> io::Result<()> {
        let done = TaskResult::read(record, spool)?;
        // Sending fails only if the program has dropped its tasks.
        let _ = self.0.send(News::Done(Box::new(done)));
        Ok(())
    }
}
