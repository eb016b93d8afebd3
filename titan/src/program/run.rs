//! The results of a batch that this program runs or downloads.

use std::io;
use std::sync::mpsc::{self, Receiver, SyncSender};

use titan_config::Error;
use titan_engine::sinks::Reporter;
use titan_engine::sinks::record::TaskRecord;
use titan_manager::Lifecycle;
use titan_store::ending::Ending;
use titan_store::spool::Spool;

use super::batch::{Batch, BatchStatus};
use super::error::BatchError;
use super::running::{RunResult, Running, Startable};
use super::task_result::TaskResult;

/// How a task ended in a [`Run`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum TaskStatus {
    /// The task succeeded.
    Completed,
    /// All attempts of the task failed.
    Failed,
    /// The task was stopped or never started, for example because a job that it depends on failed. If the whole batch was interrupted,
    /// the task runs when that is resumed.
    Cancelled,
}

/// A finished task of a command, or a replica of a service. A reused task has no output and no exit code.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct FinishedTask {
    /// The name of the task's job.
    pub job: String,
    /// The position of the task in its job, from 0.
    pub index: u32,
    /// How the task ended.
    pub status: TaskStatus,
    /// The task's values, output and files.
    pub result: TaskResult,
}

/// A running batch, and an iterator over the tasks of its commands as they finish.
///
/// The batch waits while a result has not been taken. Dropping a `Run` interrupts the batch like Ctrl-C, and blocks until its tasks
/// have stopped; [`Batch::resume`] then delivers the remaining results. A detached batch keeps running instead.
#[derive(Debug)]
pub struct Run {
    batch: Batch,
    active: Option<Active>,
}

#[derive(Debug)]
struct Active {
    running: Running,
    tasks: Receiver<FinishedTask>,
    end: Receiver<RunResult>,
}

impl Run {
    /// Starts to run a batch. `None` stands for one that has nothing left to do.
    pub(super) fn new(batch: Batch, startable: Option<Startable>) -> Result<Self, BatchError> {
        let Some(startable) = startable else { return Ok(Self { batch, active: None }) };
        // Without a buffer, a result counts as delivered only once the program has it.
        let (sender, tasks) = mpsc::sync_channel(0);
        let (end_sender, end) = mpsc::channel();
        let jobs = startable.open.batch.jobs.iter().map(|job| job.name.clone()).collect();
        let running =
            startable.spawn(Box::new(TaskSender { sender, jobs }), move |result| drop(end_sender.send(result)))?;
        Ok(Self { batch, active: Some(Active { running, tasks, end }) })
    }

    /// Returns the batch, which stays usable after this run.
    pub fn batch(&self) -> &Batch {
        &self.batch
    }

    /// Discards the remaining results, and returns the status of the batch when this run has ended.
    ///
    /// # Errors
    /// Fails like the iterator. Failed tasks are not an error: see [`BatchStatus::state`], which is still
    /// `Running` if another process has detached the batch.
    pub fn wait(mut self) -> Result<BatchStatus, BatchError> {
        self.try_for_each(|task| task.map(drop))?;
        self.batch.status()
    }
}

impl Iterator for Run {
    type Item = Result<FinishedTask, BatchError>;

    /// Blocks until the next task finishes. An error is the last item: no usable host remains, or a local write failed.
    fn next(&mut self) -> Option<Self::Item> {
        if let Ok(task) = self.active.as_ref()?.tasks.recv() {
            return Some(Ok(task));
        }
        match self.active.take()?.end.recv() {
            Ok(result) => result.err().map(|error| Err(BatchError(error))),
            Err(_) => Some(Err(Error::local("the thread running the batch panicked").into())),
        }
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        if let Some(Active { running, tasks, end }) = self.active.take() {
            running.stop(Ending::Interrupt);
            drop(tasks);
            let _ = end.recv();
        }
    }
}

struct TaskSender {
    sender: SyncSender<FinishedTask>,
    /// The name of each job.
    jobs: Vec<String>,
}

impl Reporter for TaskSender {
    fn ended(&mut self, record: &TaskRecord, spool: &Spool) -> io::Result<()> {
        let status = match record.end.state {
            Lifecycle::Completed => TaskStatus::Completed,
            Lifecycle::Failed => TaskStatus::Failed,
            _ => TaskStatus::Cancelled,
        };
        let task = record.end.task;
        let job = self.jobs[task.job.0 as usize].clone();
        match self.sender.send(FinishedTask {
            job,
            index: task.index,
            status,
            result: TaskResult::read(record, spool)?,
        }) {
            // The error leaves the result to the next run. A task that the interruption has stopped runs again anyway.
            Err(_) if status != TaskStatus::Cancelled => Err(io::ErrorKind::BrokenPipe.into()),
            _ => Ok(()),
        }
    }
}
