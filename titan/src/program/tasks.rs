//! Submits tasks to a running command and iterates over their results.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, SyncSender};

use titan_config::Error;
use titan_config::values::combine::{ValueRow, ValueRows};
use titan_engine::run::EngineOptions;
use titan_engine::sinks::ResultReporter;
use titan_engine::sinks::record::TaskRecord;
use titan_spec::batch::{Batch as BatchDefinition, Job};
use titan_store::shutdown::ShutdownReason;
use titan_store::spool::Spool;

use super::Value;
use super::batch::Batch;
use super::runner::{BatchRunner, BatchThread, RunResult};
use super::task_result::TaskResult;

/// Capacity of the result channel. When it is full, backpressure pauses the batch.
const MAX_BUFFERED_RESULTS: usize = 64;

/// An iterator over the results of a running [`Command`](crate::Command), in the order in which tasks finish.
///
/// The iterator returns `None` when no unfinished task remains. Dropping it cancels all unfinished tasks and blocks
/// until they have stopped. It also removes the local files that tasks have deleted.
#[derive(Debug)]
pub struct Tasks {
    batch: Batch,
    batch_thread: BatchThread,
    /// Sends the values passed to [`Tasks::add`] to the batch, one row per task. `None` once the batch has exited.
    value_sender: Option<mpsc::Sender<ValueRow>>,
    events: Receiver<CommandBatchEvent>,
    /// Number of submitted tasks whose results have not been returned yet.
    pending_count: u64,
    /// Whether the iterator passed to `Command::map`, which provides the *initial values*, may yield more of them.
    has_more_initial_values: bool,
    /// Whether the batch has started to cancel its tasks because it is stopping. If so, the iterator must wait for the
    /// `BatchExited` event, which has the reason.
    is_stopping: bool,
    /// Whether tasks download files, and the iterator has not reported a conflict between them yet.
    may_conflict: bool,
}

/// An event that the batch thread sends to [`Tasks`].
enum CommandBatchEvent {
    /// The batch took one of the initial values, and creates a task for it.
    InitialValueConsumed,
    /// There are no more initial values.
    InitialValuesExhausted,
    TaskFinished(Box<TaskResult>),
    BatchExited(RunResult),
}

impl Tasks {
    /// Starts a batch that runs one task for each initial value, and then one for each value passed to [`Tasks::add`].
    pub(super) fn start(
        batch: BatchDefinition,
        batch_dir: Option<&Path>,
        initial_values: Box<dyn Iterator<Item = ValueRow> + Send>,
    ) -> Result<Self, Error> {
        let may_conflict = batch.jobs.iter().any(Job::has_output_files);
        let (event_sender, events) = mpsc::sync_channel(MAX_BUFFERED_RESULTS);
        let (value_sender, added_values) = mpsc::channel();
        let consumed_sender = event_sender.clone();
        let exhausted_sender = event_sender.clone();
        let exit_sender = event_sender.clone();
        let initial_values =
            initial_values.inspect(move |_| drop(consumed_sender.send(CommandBatchEvent::InitialValueConsumed)));
        // An empty iterator that sends an event when it is reached, which happens after the last initial value.
        let exhaustion_notifier =
            std::iter::once_with(move || drop(exhausted_sender.send(CommandBatchEvent::InitialValuesExhausted)))
                .filter_map(|()| None);
        let all_values: ValueRows = Box::new(initial_values.chain(exhaustion_notifier).chain(added_values).map(Ok));
        let reporter = Box::new(TaskResultReporter(event_sender));
        let options = EngineOptions { dynamic_values: Some(all_values), ..EngineOptions::default() };
        let runner = BatchRunner::create(batch, batch_dir, options).map_err(Error::from)?;
        let batch = Batch::from_runner(&runner);
        let batch_thread =
            runner.spawn(reporter, move |result| drop(exit_sender.send(CommandBatchEvent::BatchExited(result))))?;
        Ok(Self {
            batch,
            batch_thread,
            value_sender: Some(value_sender),
            events,
            pending_count: 0,
            has_more_initial_values: true,
            is_stopping: false,
            may_conflict,
        })
    }

    /// Submits a task. An array or a vector creates a single task with multiple values.
    pub fn add(&mut self, value: impl Value) {
        // Sending fails only if the batch has exited, in which case `next` returns the reason.
        if let Some(value_sender) = &self.value_sender {
            let _ = value_sender.send(value.into_values());
            self.pending_count += 1;
        }
    }

    /// Downloads the files that finished tasks left on their hosts, like `titan fetch`.
    ///
    /// Returns the new subdirectories of `destination_dir`, one per attempt. If a task eventually succeeded, its failed
    /// attempts are skipped, unless the command has a checkpoint.
    ///
    /// # Errors
    /// Fails if a host cannot be reached or a file cannot be written. The other files are still downloaded.
    pub fn fetch(&self, destination_dir: impl AsRef<Path>) -> Result<Vec<PathBuf>, Error> {
        self.batch.fetch(destination_dir.as_ref())
    }

    /// Returns the warnings that `titan map` would print for the results so far.
    ///
    /// They cover conflicting writes to a file, files that were not downloaded, and
    /// problems with hosts or the Python environment. Tasks are numbered from 1 in submission order. The text is meant
    /// for people, and may change between versions.
    ///
    /// # Errors
    /// Fails if the batch directory cannot be read.
    pub fn warnings(&self) -> Result<Vec<String>, Error> {
        let is_idle = self.pending_count == 0 && !self.has_more_initial_values;
        self.batch.all_warnings(is_idle)
    }
}

impl Iterator for Tasks {
    type Item = Result<TaskResult, Error>;

    /// Blocks until the next task finishes.
    ///
    /// # Errors
    /// Fails if the batch cannot continue: no usable host remains, or results cannot be stored on the local machine.
    /// Also fails once after the last result if outputs conflict, as `titan map` would.
    fn next(&mut self) -> Option<Self::Item> {
        while self.pending_count > 0 || self.has_more_initial_values || self.is_stopping {
            match self.events.recv().ok()? {
                CommandBatchEvent::InitialValueConsumed => self.pending_count += 1,
                CommandBatchEvent::InitialValuesExhausted => self.has_more_initial_values = false,
                CommandBatchEvent::TaskFinished(result) => {
                    self.pending_count -= 1;
                    // An unsuccessful task that has no failure reason was cancelled because the batch is stopping.
                    self.is_stopping |= !result.is_completed && result.reason.is_none();
                    return Some(Ok(*result));
                }
                CommandBatchEvent::BatchExited(result) => {
                    self.pending_count = 0;
                    self.has_more_initial_values = false;
                    self.value_sender = None;
                    self.is_stopping = false;
                    return result.err().map(|error| Err(error.into()));
                }
            }
        }
        if self.may_conflict
            && let Err(error) = self.batch.check_results()
        {
            self.may_conflict = false;
            return Some(Err(error));
        }
        None
    }
}

impl Drop for Tasks {
    fn drop(&mut self) {
        // Closing the value channel lets a batch without unfinished tasks exit normally.
        self.value_sender = None;
        if self.pending_count > 0 || self.has_more_initial_values {
            self.batch_thread.stop(ShutdownReason::Dropped);
        }
        // Drain the channel so that the batch thread does not block on sending.
        while !matches!(self.events.recv(), Err(_) | Ok(CommandBatchEvent::BatchExited(_))) {}
    }
}

/// Sends task results to [`Tasks`].
struct TaskResultReporter(SyncSender<CommandBatchEvent>);

impl ResultReporter for TaskResultReporter {
    fn can_deliver_later(&self) -> bool {
        false
    }

    /// Reads the task's output from `spool`, the on-disk store of task results, and sends the result to the program.
    fn on_task_finished(&mut self, record: &TaskRecord, spool: &Spool) -> io::Result<()> {
        let result = TaskResult::read(record, spool)?;
        // Sending fails only if the program has dropped its `Tasks`.
        let _ = self.0.send(CommandBatchEvent::TaskFinished(Box::new(result)));
        Ok(())
    }
}
