//! Iterates over the results of a batch that this program runs, or of a detached batch whose results it downloads.

use std::io;
use std::sync::mpsc::{self, Receiver, SyncSender};

use titan_config::Error;
use titan_engine::sinks::ResultReporter;
use titan_engine::sinks::record::TaskRecord;
use titan_manager::TaskLifecycle;
use titan_store::shutdown::ShutdownReason;
use titan_store::spool::Spool;

use super::batch::{Batch, BatchStatus};
use super::error::BatchError;
use super::runner::{BatchRunner, BatchThread, RunResult};
use super::task_result::TaskResult;

/// How a task ended in a [`Run`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum TaskStatus {
    /// The task succeeded.
    Completed,
    /// All attempts of the task failed.
    Failed,
    /// The task was stopped or never started, for example because a dependency failed. If the batch was interrupted,
    /// the task runs again when the batch is resumed.
    Cancelled,
}

/// A finished task of a command. Each copy (replica) of a long-running service also counts as a task.
///
/// A task that was skipped because of [`BatchFile::reuse`](crate::BatchFile::reuse) has no output and no exit code.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct FinishedTask {
    /// The name of the task's job.
    pub job: String,
    /// The zero-based index of the task in its job.
    pub index: u32,
    /// How the task ended.
    pub status: TaskStatus,
    /// The task's input values, exit code, captured output and downloaded files.
    pub result: TaskResult,
}

/// A running batch, and an iterator that yields its tasks as they finish. The tasks of kernels are not yielded.
///
/// The batch waits until each result has been consumed. Dropping a `Run` interrupts the batch like Ctrl-C, and blocks
/// until its tasks have stopped; [`Batch::resume`] then delivers the remaining results. A detached batch keeps running
/// when its `Run` is dropped.
#[derive(Debug)]
pub struct Run {
    batch: Batch,
    /// `None` if the batch had no remaining work, or once its thread has exited.
    active: Option<ActiveRun>,
}

/// The thread that runs the batch, and the channels on which that thread reports.
#[derive(Debug)]
struct ActiveRun {
    batch_thread: BatchThread,
    task_receiver: Receiver<FinishedTask>,
    /// Receives a single message when the batch thread exits.
    exit_receiver: Receiver<RunResult>,
}

impl Run {
    /// Starts running a batch. If `runner` is `None`, the batch has no remaining work and the iterator is empty.
    pub(super) fn new(batch: Batch, runner: Option<BatchRunner>) -> Result<Self, BatchError> {
        let Some(runner) = runner else { return Ok(Self { batch, active: None }) };
        // Use an unbuffered channel, so that a result counts as delivered only once the program has received it.
        let (task_sender, task_receiver) = mpsc::sync_channel(0);
        let (exit_sender, exit_receiver) = mpsc::channel();
        let job_names = runner.open_batch.batch.jobs.iter().map(|job| job.name.clone()).collect();
        let batch_thread = runner.spawn(Box::new(FinishedTaskReporter { task_sender, job_names }), move |result| {
            drop(exit_sender.send(result));
        })?;
        Ok(Self { batch, active: Some(ActiveRun { batch_thread, task_receiver, exit_receiver }) })
    }

    /// Returns the batch, which remains usable after this run has ended.
    pub fn batch(&self) -> &Batch {
        &self.batch
    }

    /// Waits for this run to end, discarding the remaining results, and returns the status of the batch.
    ///
    /// If another process detaches the batch, this run ends but the batch continues on its hosts. In that case, the
    /// returned state is [`BatchState::Running`](crate::BatchState::Running).
    ///
    /// # Errors
    /// Fails if the iterator would return an error. Failed tasks are not an error; check [`BatchStatus::state`].
    pub fn wait(mut self) -> Result<BatchStatus, BatchError> {
        for task in &mut self {
            task?;
        }
        self.batch.status()
    }
}

impl Iterator for Run {
    type Item = Result<FinishedTask, BatchError>;

    /// Blocks until the next task finishes.
    ///
    /// If no usable host remains, a local write fails or outputs conflict, the error is returned as the last item.
    fn next(&mut self) -> Option<Self::Item> {
        if let Ok(task) = self.active.as_ref()?.task_receiver.recv() {
            return Some(Ok(task));
        }
        match self.active.take()?.exit_receiver.recv() {
            Ok(result) => result.err().map(|error| Err(BatchError(error))),
            Err(_) => Some(Err(Error::local("the thread running the batch panicked").into())),
        }
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        if let Some(ActiveRun { batch_thread, task_receiver, exit_receiver }) = self.active.take() {
            batch_thread.stop(ShutdownReason::Interrupt);
            // Close the channel, so that the batch thread does not block on sending a result.
            drop(task_receiver);
            let _ = exit_receiver.recv();
        }
    }
}

/// Sends finished tasks to a [`Run`].
struct FinishedTaskReporter {
    task_sender: SyncSender<FinishedTask>,
    /// The name of each job, indexed by job ID.
    job_names: Vec<String>,
}

impl ResultReporter for FinishedTaskReporter {
    /// Reads the task's output from `spool`, the on-disk store of task results, and sends the task to the [`Run`].
    fn on_task_finished(&mut self, record: &TaskRecord, spool: &Spool) -> io::Result<()> {
        let status = match record.outcome.state {
            TaskLifecycle::Completed => TaskStatus::Completed,
            TaskLifecycle::Failed => TaskStatus::Failed,
            _ => TaskStatus::Cancelled,
        };
        let task_id = record.outcome.task;
        let finished_task = FinishedTask {
            job: self.job_names[task_id.job.0 as usize].clone(),
            index: task_id.index,
            status,
            result: TaskResult::read(record, spool)?,
        };
        match self.task_sender.send(finished_task) {
            // The `Run` was dropped. Returning an error leaves the result undelivered, so the next run delivers it. A
            // cancelled task needs no error, because the resumed batch runs that task again anyway.
            Err(_) if status != TaskStatus::Cancelled => Err(io::ErrorKind::BrokenPipe.into()),
            _ => Ok(()),
        }
    }
}
