//! Delivers the results of tasks.
//!
//! Results first arrive in the [`Spool`], a store in the batch directory. The driver then sends each finished task to
//! the sink thread, which passes it to the job's *sink* ([`JobSink`]) and to the [`ResultReporter`]. The sink reads the
//! result from the spool and writes it to its destination.
//!
//! - `delivery`: the sink thread's main loop.
//! - [`mod@print`]: prints output exactly once.
//! - [`backlog`]: limits the amount of unprinted output.
//! - `command`: the sink for a command's tasks.
//! - `kernel`: the sink for a single kernel run.
//! - `kernel_array`: the sink for a job that runs a kernel once per array element.
//! - `parts`: the sink that passes kernel results to the program that submitted the tasks.
//! - [`deferred`]: the sink that leaves results for `titan attach`.
//! - [`preview`]: the sink that only downscales tiles for the live page.
//! - `retryable`: stores the values of failed tasks.
//! - [`outputs`]: the output files of kernels, which are renamed into place when complete.
//! - [`record`]: a finished task and its output.

pub mod backlog;
pub(crate) mod command;
pub mod deferred;
mod delivery;
pub(crate) mod kernel;
pub(crate) mod kernel_array;
pub mod outputs;
pub(crate) mod parts;
pub mod preview;
pub mod print;
pub mod record;
pub(crate) mod retryable;

use std::collections::BTreeSet;
use std::future;
use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kernels::{PreviewPatch, SinkReport};
use titan_manager::{Backpressure, TaskLifecycle, TaskOutcome};
use titan_platform::sync::lock;
use titan_proto::id::{AttemptId, TaskId};
use titan_store::dir::BatchDir;
use titan_store::spool::Spool;
use tokio::sync::mpsc;
use tokio::time::timeout;

use backlog::{BacklogLimits, OutputBacklog};
use command::CommandSink;
use delivery::DeliveryLoop;
use print::{Console, OutputPrinter};
use record::TaskRecord;

/// How long a stopped sink thread may take to finish an uninterruptible write, such as one to a terminal or a disk.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long [`SinkThread::close`] waits for the reader of Titan's stdout and stderr to consume the remaining output.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Receives the finished tasks of a batch. It is called on the sink thread, so it may block.
pub trait ResultReporter: Send {
    /// Handles a finished task, after its output has been printed. The output stays in the spool until this method
    /// returns. An error aborts the batch.
    fn on_task_finished(&mut self, task: &TaskRecord, spool: &Spool) -> io::Result<()>;

    /// Returns the writer for a kernel output that is sent to stdout.
    fn stdout(&self) -> io::Result<Box<dyn Write + Send>> {
        Err(io::Error::other("stdout is not available for this batch: specify an output file"))
    }

    /// Returns the maximum size in pixels of the preview image that is shown while a kernel runs, or `None` if there is
    /// no preview.
    fn preview_size(&self) -> Option<(u32, u32)> {
        None
    }

    /// Updates a region of the preview image.
    fn show_preview(&mut self, _patch: PreviewPatch) {}

    /// Returns the console that command output is printed to, if any. Called once.
    fn take_console(&mut self) -> Option<(Box<dyn Console>, BacklogLimits)> {
        None
    }

    /// Called before the output of a command's task is printed. If printing is interrupted, the process that resumes
    /// the batch calls it again. May return a line to print instead of the task's stdout.
    fn prepare_output(&mut self, _task: &TaskRecord, _spool: &Spool) -> io::Result<Option<Vec<u8>>> {
        Ok(None)
    }

    /// Returns true if a result that cannot be written is kept until the batch is resumed. Otherwise, its task fails.
    fn can_deliver_later(&self) -> bool {
        true
    }
}

/// The destination for the results of one job.
pub(crate) trait JobSink: Send {
    /// Moves a task's output files to their destinations. Called before [`JobSink::on_task_finished`], and only for
    /// jobs that commit outputs.
    ///
    /// Returns an error message if an output collides with that of another task, which fails this task.
    fn commit(&mut self, _task: TaskId) -> io::Result<Option<String>> {
        Ok(None)
    }

    /// Returns true if the job has outputs that are committed even if a task fails.
    fn has_failure_outputs(&self) -> bool {
        false
    }

    /// Moves those outputs of a failed task to their destinations. Called before [`JobSink::on_task_finished`].
    fn commit_failure(&mut self, _task: TaskId) -> io::Result<()> {
        Ok(())
    }

    /// Handles a task that finished at `at_ms`, in milliseconds since the Unix epoch. An error aborts the batch.
    fn on_task_finished(
        &mut self,
        outcome: TaskOutcome,
        at_ms: u64,
        reporter: &mut dyn ResultReporter,
    ) -> io::Result<()>;

    /// Downcasts to a [`CommandSink`], whose tasks are reported only when their output is printed.
    fn as_command(&mut self) -> Option<&mut CommandSink> {
        None
    }

    /// Returns the values of a task that has not been reported yet.
    fn task_values(&self, _index: u32) -> Vec<Vec<u8>> {
        Vec::new()
    }

    /// Discards the outcome and the result of a task that runs again. Applies only to commands.
    fn reopen(&mut self, _task: TaskId) {}

    /// Updates the batch's host names after a host was added.
    fn set_host_names(&mut self, _host_names: &Arc<[String]>) {}

    /// Finalizes the job's output. `is_complete` is false if the batch was stopped before all tasks had finished.
    fn finish(&mut self, is_complete: bool, reporter: &mut dyn ResultReporter) -> io::Result<Option<SinkReport>>;
}

/// A message from the driver to the sink thread.
pub(crate) enum SinkCommand {
    /// An attempt has started, so its output can be printed as it arrives.
    AttemptStarted(AttemptId, TaskId),
    /// An attempt's result will not be used. Print its remaining output, then delete it from the spool.
    AttemptDiscarded(AttemptId),
    /// Print the new output of running attempts.
    PollLiveOutput,
    /// Commit the output files of a task that has succeeded.
    Commit(TaskId),
    /// Commit the `always` outputs of a task that has failed.
    CommitFailure(TaskId),
    /// A task finished at the given time, in milliseconds since the Unix epoch. Its result is in the spool.
    TaskFinished(TaskOutcome, u64),
    /// Like [`Self::TaskFinished`], for each of these tasks.
    TasksUnstarted(titan_manager::UnstartedTasks, u64),
    /// A finished task runs again.
    Reopen(TaskId),
    /// The batch's list of hosts has changed.
    SetHostNames(Arc<[String]>),
    /// No more tasks follow, so finalize the outputs.
    Finish(FinishOptions),
}

#[derive(Clone, Copy)]
pub(crate) struct FinishOptions {
    /// False if the batch was stopped early.
    pub(crate) is_complete: bool,
    /// True if a resume would run the tasks that were cancelled with the batch.
    pub(crate) is_resumable: bool,
}

/// A message from the sink thread to the driver.
#[derive(Debug)]
pub(crate) enum SinkEvent {
    /// The result of [`JobSink::commit`].
    Committed { task: TaskId, result: io::Result<Option<String>> },
    /// The result of [`JobSink::commit_failure`].
    FailureCommitted { task: TaskId, result: io::Result<()> },
    /// The previous result of a reopened task has been removed.
    Reopened(TaskId),
    /// [`SinkThread::backpressure`] may have changed.
    BacklogChanged,
    /// Task output cannot be written because the disk is unwritable, so it is kept until the batch is resumed. The
    /// thread still handles [`SinkCommand::Commit`].
    Stalled(io::Error),
    /// The thread has exited, either after finalizing the outputs or because an error prevents further writes.
    Exited(io::Result<Vec<SinkReport>>),
}

/// State that [`SinkThread`] can access even while the sink thread is blocked.
struct SinkThreadShared {
    /// `None` if nothing is printed.
    backlog: Option<Mutex<OutputBacklog>>,
    /// Set to make the thread exit without printing the remaining output.
    is_stopped: AtomicBool,
    /// Set when the thread exits, unless it stopped in the middle of a task's output.
    is_output_complete: AtomicBool,
}

/// A handle for checking how much output of running attempts is still unprinted.
#[derive(Clone)]
pub(crate) struct LiveBacklog(Arc<SinkThreadShared>);

impl LiveBacklog {
    /// Returns true if the driver should slow down receiving output.
    pub(crate) fn is_full(&self) -> bool {
        self.0.backlog.as_ref().is_some_and(|backlog| lock(backlog).exceeds_live_limit())
    }
}

/// The driver's handle to the sink thread.
pub(crate) struct SinkThread {
    commands: mpsc::UnboundedSender<Vec<SinkCommand>>,
    /// Commands that the next flush sends together, because waking the thread costs more than handling a command.
    outbox: Vec<SinkCommand>,
    events: mpsc::UnboundedReceiver<SinkEvent>,
    /// True if output is printed live, that is, while the attempts are still running.
    is_live: bool,
    /// For each job, [`JobSink::has_failure_outputs`].
    has_failure_outputs: Vec<bool>,
    /// The failed tasks whose `always` outputs are yet to be committed.
    uncommitted_failures: BTreeSet<TaskId>,
    spool: Spool,
    shared: Arc<SinkThreadShared>,
    /// See [`ResultReporter::can_deliver_later`].
    pub(crate) can_deliver_later: bool,
}

impl SinkThread {
    /// Starts the sink thread. `sinks` has one sink per job, in job order.
    pub(crate) fn start(
        sinks: Vec<Box<dyn JobSink>>,
        reporter: Box<dyn ResultReporter>,
        printer: Option<(OutputPrinter, BacklogLimits)>,
        directory: &BatchDir,
    ) -> io::Result<Self> {
        // The number of unreported tasks bounds both queues.
        let (commands, command_receiver) = mpsc::unbounded_channel();
        let (event_sender, events) = mpsc::unbounded_channel();
        let (printer, limits) = printer.unzip();
        let is_live = printer.as_ref().is_some_and(OutputPrinter::is_live);
        let can_deliver_later = reporter.can_deliver_later();
        let backlog = limits.map(|limits| Mutex::new(OutputBacklog::new(limits)));
        let shared = Arc::new(SinkThreadShared { backlog, is_stopped: false.into(), is_output_complete: false.into() });
        let has_failure_outputs = sinks.iter().map(|sink| sink.has_failure_outputs()).collect();
        let delivery =
            DeliveryLoop::new(sinks, reporter, printer, directory.spool(), Arc::clone(&shared), event_sender);
        directory.system().spawn_thread("sink", Box::pin(delivery.run(command_receiver)))?;
        Ok(Self {
            commands,
            outbox: Vec::new(),
            events,
            is_live,
            has_failure_outputs,
            uncommitted_failures: BTreeSet::new(),
            spool: directory.spool(),
            shared,
            can_deliver_later,
        })
    }

    /// Returns true if the output of tasks is printed.
    pub(crate) fn has_printer(&self) -> bool {
        self.shared.backlog.is_some()
    }

    /// Returns which tasks must not start until more output is printed. `total_slots` counts the slots of all workers.
    pub(crate) fn backpressure(&self, total_slots: &dyn Fn() -> usize) -> Backpressure {
        self.shared.backlog.as_ref().map_or(Backpressure::Off, |backlog| lock(backlog).backpressure(total_slots))
    }

    /// Returns `None` unless the output of running attempts is printed.
    pub(crate) fn live_backlog(&self) -> Option<LiveBacklog> {
        self.is_live.then(|| LiveBacklog(Arc::clone(&self.shared)))
    }

    /// Disables backpressure, so that the outcomes of stopped tasks arrive in time.
    pub(crate) fn lift_backlog_limits(&self) {
        if let Some(backlog) = &self.shared.backlog {
            lock(backlog).lift_limits();
        }
    }

    pub(crate) fn on_attempt_started(&mut self, attempt: AttemptId, task: TaskId) {
        if self.is_live {
            self.enqueue(SinkCommand::AttemptStarted(attempt, task));
        }
    }

    /// Deletes the output of an attempt. If output is printed live, the remaining output is printed first.
    pub(crate) fn discard_attempt(&mut self, attempt: AttemptId) {
        if self.is_live { self.enqueue(SinkCommand::AttemptDiscarded(attempt)) } else { self.spool.discard(attempt) }
    }

    /// Prints the new lines of running attempts, if output is printed live.
    pub(crate) fn poll_live_output(&mut self) {
        if self.is_live {
            self.enqueue(SinkCommand::PollLiveOutput);
        }
    }

    /// Counts a result in the spool as unprinted. This is idempotent.
    pub(crate) fn add_to_backlog(&self, task: TaskId) {
        if let Some(backlog) = &self.shared.backlog {
            let result_bytes = self.spool.task_result_bytes(task);
            lock(backlog).add(task, result_bytes);
        }
    }

    /// Counts a result with its content files, until it is committed.
    pub(crate) fn add_uncommitted_to_backlog(&self, task: TaskId, result_bytes: u64) {
        if let Some(backlog) = &self.shared.backlog {
            lock(backlog).add(task, result_bytes);
        }
    }

    /// Queues a command until [`SinkThread::flush`] is called.
    pub(crate) fn enqueue(&mut self, command: SinkCommand) {
        if let SinkCommand::TaskFinished(TaskOutcome { task, has_result: true, .. }, _) = command {
            self.add_to_backlog(task);
        }
        if let SinkCommand::TaskFinished(outcome, _) = &command
            && self.uncommitted_failures.contains(&outcome.task)
        {
            self.outbox.push(SinkCommand::CommitFailure(outcome.task));
        }
        self.outbox.push(command);
    }

    /// Takes note of an outcome that will be queued once it is journaled.
    pub(crate) fn announce(&mut self, outcome: &TaskOutcome) {
        let TaskOutcome { task, state, has_result, .. } = *outcome;
        if state == TaskLifecycle::Failed && has_result && self.has_failure_outputs[task.job.0 as usize] {
            self.uncommitted_failures.insert(task);
        }
    }

    /// Returns true from the failure of a task until its `always` outputs are committed.
    pub(crate) fn has_uncommitted_failures(&self) -> bool {
        !self.uncommitted_failures.is_empty()
    }

    /// Sends the queued commands to the sink thread.
    pub(crate) fn flush(&mut self) {
        if !self.outbox.is_empty() {
            // Sending fails only if the thread has failed, in which case it has already reported its error.
            let _ = self.commands.send(std::mem::take(&mut self.outbox));
        }
    }

    /// Shuts down the thread without finalizing the outputs. Output that a slow reader does not consume in time is kept
    /// for the next process that runs or downloads the batch.
    pub(crate) async fn close(&mut self) {
        self.flush();
        if timeout(CLOSE_TIMEOUT, self.join()).await.is_err() {
            self.shared.is_stopped.store(true, Ordering::Relaxed);
            self.join().await;
        }
    }

    /// Stops the thread, so that the stored record of how much has been printed is final. Returns false if the thread
    /// stopped in the middle of a task's output, or did not stop in time.
    pub(crate) async fn stop_printing(&mut self) -> bool {
        if !self.has_printer() {
            return true;
        }
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        timeout(STOP_TIMEOUT, self.join()).await.is_ok() && self.shared.is_output_complete.load(Ordering::Relaxed)
    }

    /// Closes the channel to the thread, and waits until the thread has exited.
    async fn join(&mut self) {
        // Replacing the sender drops it, which closes the channel.
        self.commands = mpsc::unbounded_channel().0;
        while self.events.recv().await.is_some() {}
    }

    /// Waits for the thread's next event. Never returns if the thread has panicked, because the panic terminates the
    /// process.
    pub(crate) async fn next_event(&mut self) -> SinkEvent {
        let Some(event) = self.events.recv().await else { return future::pending().await };
        if let SinkEvent::FailureCommitted { task, .. } = &event {
            self.uncommitted_failures.remove(task);
        }
        event
    }
}

/// Returns true if the error affects the whole disk, so that writing other files would fail too.
pub(crate) fn is_disk_unwritable(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::ReadOnlyFilesystem
    )
}
