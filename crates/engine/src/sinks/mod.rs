//! Delivers results. The driver reports completed and ended tasks to a thread, which passes each to the reporter and to
//! its job's sink. The sink reads the result from the spool.
//!
//! # Layout
//! - this file: the thread's handle, and the traits of sinks and reporters; `delivery`: the thread's work.
//! - [`mod@print`]: prints output exactly once; [`backlog`]: limits unprinted output.
//! - `command`: the sink of a command's tasks.
//! - `kernel`: the combined output of a kernel's tasks; `runs`: the outputs of an array of kernel runs.
//! - `parts`: passes results to a program.
//! - `deferred`: leaves results for `titan attach`. `retryable`: keeps the values of failed tasks.
//! - [`outputs`]: files that are renamed when complete; [`video`]: those that ffmpeg encodes.
//! - [`record`]: an ended task and its output.

pub mod backlog;
pub(crate) mod command;
pub mod deferred;
mod delivery;
pub(crate) mod kernel;
pub mod outputs;
pub(crate) mod parts;
pub mod print;
pub mod record;
pub(crate) mod retryable;
pub(crate) mod runs;
pub mod video;

use std::future;
use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kernels::{Piece, SinkReport};
use titan_manager::{Backpressure, TaskEnd};
use titan_platform::sync::lock;
use titan_proto::id::{AttemptId, TaskId};
use titan_store::dir::BatchDir;
use titan_store::spool::Spool;
use tokio::sync::mpsc;
use tokio::time::timeout;

use backlog::{Backlog, BacklogLimits};
use command::CommandSink;
use delivery::Delivery;
use print::{Console, Printer};
use record::TaskRecord;

/// Time that a stopped thread gets to finish a write that cannot be interrupted, such as one to a terminal or a disk.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);
/// Time that a reader gets to take the remaining output of a batch that keeps running elsewhere.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Hears of the tasks of a batch that have ended, on a thread of its own: it may take its time.
pub trait Reporter: Send {
    /// Takes a task that has ended, once it is printed. Its output can be read from the spool until this returns. An error ends the batch.
    fn ended(&mut self, task: &TaskRecord, spool: &Spool) -> io::Result<()>;

    /// Returns where a kernel's output goes that isn't to be a file.
    fn stdout(&self) -> io::Result<Box<dyn Write + Send>> {
        Err(io::Error::other("stdout is not available for this batch: specify an output file"))
    }

    /// Returns the size of the small picture that the reporter shows while a kernel's parts come, in pixels. None: it shows none.
    fn room_for_picture(&self) -> Option<(u32, u32)> {
        None
    }

    /// Shows a part of that picture.
    fn show(&mut self, _piece: Piece) {}

    /// Returns where the output of commands is printed, if anywhere. Called once.
    fn console(&mut self) -> Option<(Box<dyn Console>, BacklogLimits)> {
        None
    }

    /// Takes a command's task before it is printed, and again in the next process if that is interrupted. Returns a line to
    /// print instead of its stdout.
    fn prepare(&mut self, _task: &TaskRecord, _spool: &Spool) -> io::Result<Option<Vec<u8>>> {
        Ok(None)
    }

    /// Returns true if a result that cannot be written is left to a later process. Otherwise its task fails.
    fn can_deliver_later(&self) -> bool {
        true
    }
}

/// Place where the results of one job go.
pub(crate) trait JobSink: Send {
    /// Puts the files that a task has left in their places. Only for jobs that commit; `ended` follows. Returns the
    /// description of a collision with another task, which fails this one.
    fn commit(&mut self, _task: TaskId) -> io::Result<Option<String>> {
        Ok(None)
    }

    /// Takes a task that has ended at that time, in ms since 1970. An error ends the batch.
    fn ended(&mut self, end: TaskEnd, at_ms: u64, reporter: &mut dyn Reporter) -> io::Result<()>;

    /// Returns the sink of a command, whose tasks are reported when it is their turn to be printed.
    fn as_command(&mut self) -> Option<&mut CommandSink> {
        None
    }

    /// Returns the values of a task that is under way.
    fn values(&self, _index: u32) -> Vec<Vec<u8>> {
        Vec::new()
    }

    /// Forgets the end and the result of a task that runs again. Only for commands.
    fn reopen(&mut self, _task: TaskId) {}

    /// Replaces the names of the batch's hosts, after one was added.
    fn set_hosts(&mut self, _hosts: &Arc<[String]>) {}

    /// Ends the output: no more tasks come. `complete` is true if every task was told, and false if the batch was given up before.
    fn finish(&mut self, complete: bool, reporter: &mut dyn Reporter) -> io::Result<Option<SinkReport>>;
}

/// Message to the thread.
pub(crate) enum Announcement {
    Begun(AttemptId, TaskId),
    Discarded(AttemptId),
    /// Time to show what running attempts have written.
    Poll,
    /// A task has run well, so that its files are put in their places.
    Commit(TaskId),
    /// A task has ended at that time, in ms since 1970. Its result is in the spool.
    Ended(TaskEnd, u64),
    /// A task that had ended runs again.
    Reopen(TaskId),
    /// The batch has these hosts now.
    Hosts(Arc<[String]>),
    /// No more tasks follow, so that the outputs are ended.
    Finish(Finish),
}

#[derive(Clone, Copy)]
pub(crate) struct Finish {
    /// False if the batch was stopped early.
    pub(crate) is_complete: bool,
    /// True if a resume would run the tasks that were cancelled with the batch.
    pub(crate) is_resumable: bool,
}

/// Message from the thread.
#[derive(Debug)]
pub(crate) enum SinkEvent {
    /// The outcome of [`JobSink::commit`].
    Committed { task: TaskId, outcome: io::Result<Option<String>> },
    /// The previous result of a task that runs again is gone.
    Reopened(TaskId),
    /// [`SinkThread::backpressure`] may have changed.
    BacklogChanged,
    /// Output cannot be written, and is left to the next process. Files are still committed.
    Stalled(io::Error),
    /// The thread has ended. If nothing can be written any more, this comes early, with the error.
    Ended(io::Result<Vec<SinkReport>>),
}

/// State of the thread that its handle can use even while the thread is blocked.
struct Shared {
    /// `None` if nothing is printed.
    backlog: Option<Mutex<Backlog>>,
    is_stopped: AtomicBool,
    /// True once the thread has exited, unless it was in the middle of some output.
    is_output_whole: AtomicBool,
}

/// The unprinted output of running attempts.
#[derive(Clone)]
pub(crate) struct LiveBacklog(Arc<Shared>);

impl LiveBacklog {
    /// Returns true if no more should be received for now.
    pub(crate) fn is_full(&self) -> bool {
        self.0.backlog.as_ref().is_some_and(|backlog| lock(backlog).has_too_many_lines())
    }
}

/// Handle of the running thread.
pub(crate) struct SinkThread {
    announcements: mpsc::UnboundedSender<Vec<Announcement>>,
    /// Announcements that are sent next, together: waking the thread costs more than an announcement.
    outbox: Vec<Announcement>,
    events: mpsc::UnboundedReceiver<SinkEvent>,
    /// True if the output of attempts is printed while they run.
    follows: bool,
    spool: Spool,
    shared: Arc<Shared>,
    /// See [`Reporter::can_deliver_later`].
    pub(crate) can_deliver_later: bool,
}

impl SinkThread {
    /// Starts the thread with a sink for each job, in the jobs' order.
    pub(crate) fn start(
        sinks: Vec<Box<dyn JobSink>>,
        reporter: Box<dyn Reporter>,
        printer: Option<(Printer, BacklogLimits)>,
        directory: &BatchDir,
    ) -> io::Result<Self> {
        // Both queues are bounded by the number of open tasks.
        let (announcements, announced) = mpsc::unbounded_channel();
        let (sender, events) = mpsc::unbounded_channel();
        let (printer, limits) = printer.unzip();
        let follows = printer.as_ref().is_some_and(Printer::is_live);
        let can_deliver_later = reporter.can_deliver_later();
        let backlog = limits.map(|limits| Mutex::new(Backlog::new(limits)));
        let shared = Arc::new(Shared { backlog, is_stopped: false.into(), is_output_whole: false.into() });
        let delivery = Delivery::new(sinks, reporter, printer, directory.spool(), Arc::clone(&shared), sender);
        directory.system().spawn_thread("sink", Box::pin(delivery.run(announced)))?;
        Ok(Self {
            announcements,
            outbox: Vec::new(),
            events,
            follows,
            spool: directory.spool(),
            shared,
            can_deliver_later,
        })
    }

    /// Returns true if the output of tasks is printed.
    pub(crate) fn prints(&self) -> bool {
        self.shared.backlog.is_some()
    }

    /// Returns the tasks that must wait for unprinted output. `slots` counts the slots of all workers.
    pub(crate) fn backpressure(&self, slots: &dyn Fn() -> usize) -> Backpressure {
        self.shared.backlog.as_ref().map_or(Backpressure::Off, |backlog| lock(backlog).backpressure(slots))
    }

    /// Returns `None` unless the output of running attempts is printed.
    pub(crate) fn live_backlog(&self) -> Option<LiveBacklog> {
        self.follows.then(|| LiveBacklog(Arc::clone(&self.shared)))
    }

    /// Ends all backpressure, so that the outcomes of stopped tasks arrive in time.
    pub(crate) fn lift_limits(&self) {
        self.shared.backlog.iter().for_each(|backlog| lock(backlog).lift_limits());
    }

    /// Announces that an attempt at a task begins.
    pub(crate) fn begun(&mut self, attempt: AttemptId, task: TaskId) {
        if self.follows {
            self.announce(Announcement::Begun(attempt, task));
        }
    }

    /// Deletes what an attempt wrote. If running attempts are printed, the rest of it is printed first.
    pub(crate) fn discard(&mut self, attempt: AttemptId) {
        match self.follows {
            true => self.announce(Announcement::Discarded(attempt)),
            false => self.spool.discard(attempt),
        }
    }

    /// Prints the new lines of running attempts, if they are followed.
    pub(crate) fn poll(&mut self) {
        if self.follows {
            self.announce(Announcement::Poll);
        }
    }

    /// Counts a result in the spool as unprinted. Counting it again changes nothing.
    pub(crate) fn count_result(&self, task: TaskId) {
        if let Some(backlog) = &self.shared.backlog {
            let bytes = self.spool.result_bytes(task);
            lock(backlog).add(task, bytes);
        }
    }

    /// Queues an announcement until [`SinkThread::send_out`] is called.
    pub(crate) fn announce(&mut self, announcement: Announcement) {
        if let Announcement::Commit(task) | Announcement::Ended(TaskEnd { task, has_result: true, .. }, _) =
            announcement
        {
            self.count_result(task);
        }
        self.outbox.push(announcement);
    }

    /// Sends the queued announcements to the thread.
    pub(crate) fn send_out(&mut self) {
        if !self.outbox.is_empty() {
            // Sending fails only if the thread has failed, and it has reported that.
            let _ = self.announcements.send(std::mem::take(&mut self.outbox));
        }
    }

    /// Ends the thread without finishing the outputs. What a slow reader does not take is left to the next process.
    pub(crate) async fn close(&mut self) {
        self.send_out();
        if timeout(CLOSE_TIMEOUT, self.join()).await.is_err() {
            self.shared.is_stopped.store(true, Ordering::Relaxed);
            self.join().await;
        }
    }

    /// Stops printing, so that the cursors are exact. Returns false if that was in the middle of some output.
    pub(crate) async fn stop_printing(&mut self) -> bool {
        if !self.prints() {
            return true;
        }
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        timeout(STOP_TIMEOUT, self.join()).await.is_ok() && self.shared.is_output_whole.load(Ordering::Relaxed)
    }

    /// Closes the channel to the thread, and waits until the thread has exited.
    async fn join(&mut self) {
        self.announcements = mpsc::unbounded_channel().0;
        while self.events.recv().await.is_some() {}
    }

    /// Waits for the thread's next message. If the thread has panicked there is none, and the bug ends titan.
    pub(crate) async fn next(&mut self) -> SinkEvent {
        match self.events.recv().await {
            Some(event) => event,
            None => future::pending().await,
        }
    }
}

/// Returns true if other files will fare no better than the one that had this error.
pub(crate) fn is_disk_unwritable(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::ReadOnlyFilesystem
    )
}
