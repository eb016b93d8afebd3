//! Delivers results. The driver reports completed and ended tasks to a thread, which passes each to the reporter and to
//! its job's sink. The sink reads the result from the spool.
//!
//! # Layout
//! - this file: the thread, and the traits of sinks and reporters.
//! - `command`: the sink of a command's tasks; `commit`: moves their output files into place;
//!   `conflicts`: decides what happens if a file is already there.
//! - `kernel`: the combined output of a kernel's tasks; `runs`: the outputs of an array of kernel runs.
//! - `parts`: passes results to a program.
//! - `deferred`: leaves results for `titan attach`. `retryable`: keeps the values of failed tasks.
//! - [`outputs`]: files that are renamed when complete; [`video`]: those that ffmpeg encodes.
//! - [`record`]: an ended task and its output.

pub(crate) mod command;
pub(crate) mod commit;
mod conflicts;
pub(crate) mod deferred;
pub(crate) mod kernel;
pub mod outputs;
pub(crate) mod parts;
pub mod record;
pub(crate) mod retryable;
pub(crate) mod runs;
pub mod video;

use std::future;
use std::io::{self, Write};
use std::sync::Arc;

use kernels::{Piece, SinkReport};
use titan_manager::TaskEnd;
use titan_proto::id::{AttemptId, TaskId};
use tokio::sync::mpsc;

use crate::state::dir::BatchDir;
use crate::state::spool::Spool;
use record::TaskRecord;

/// Hears of the tasks of a batch that have ended, on a thread of its own: it may take its time.
pub trait Reporter: Send {
    /// Takes a task that has ended. What it has written can be read from the spool until this returns. An error ends the batch.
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

    /// True if the reporter follows what attempts write while they run. Otherwise none of the methods below is called.
    fn follows(&self) -> bool {
        false
    }

    /// Notes that an attempt at a task with these values begins.
    fn begun(&mut self, _attempt: AttemptId, _task: TaskId, _values: &[Vec<u8>]) {}

    /// Notes that an attempt doesn't count. What it wrote is deleted after this.
    fn discarded(&mut self, _attempt: AttemptId, _spool: &Spool) -> io::Result<()> {
        Ok(())
    }

    /// Looks at what running attempts have written since the last look.
    fn look(&mut self, _spool: &Spool) -> io::Result<()> {
        Ok(())
    }
}

/// Place where the results of one job go.
pub(crate) trait JobSink: Send {
    /// Puts the files that a task has left in their places. Only for jobs that commit; `ended` follows. An error fails that task, and the
    /// others go on. So does a collision with another task, whose description is returned.
    fn commit(&mut self, _task: TaskId) -> io::Result<Option<String>> {
        Ok(None)
    }

    /// Takes a task that has ended at that time, in ms since 1970. An error ends the batch.
    fn ended(&mut self, end: TaskEnd, at_ms: u64, reporter: &mut dyn Reporter) -> io::Result<()>;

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
    Finish {
        complete: bool,
    },
}

/// Message from the thread.
#[derive(Debug)]
pub(crate) enum SinkEvent {
    /// Files of a task were put in their places, or couldn't be.
    Committed {
        task: TaskId,
        /// Reason why the files aren't in their places.
        problem: Option<String>,
        /// True if the disk takes nothing, so that the files of other tasks will fare no better.
        is_full: bool,
    },
    /// The previous result of a task that runs again is gone.
    Reopened(TaskId),
    /// The thread has ended. If nothing can be written any more, this comes early, with the error.
    Ended(io::Result<Written>),
}

/// Summary of what the sinks have written.
#[derive(Debug, Default)]
pub(crate) struct Written {
    pub(crate) reports: Vec<SinkReport>,
    /// The first file that couldn't be put in its place; its task has FAILED.
    pub(crate) unwritten: Option<io::Error>,
}

/// Handle of the running thread.
pub(crate) struct SinkThread {
    announcements: mpsc::UnboundedSender<Vec<Announcement>>,
    /// Announcements that are sent next, together: waking the thread costs more than an announcement.
    outbox: Vec<Announcement>,
    events: mpsc::UnboundedReceiver<SinkEvent>,
    /// True if the reporter follows what attempts write while they run.
    follows: bool,
}

impl SinkThread {
    /// Starts the thread with a sink for each job, in the jobs' order.
    pub(crate) fn start(
        sinks: Vec<Box<dyn JobSink>>,
        reporter: Box<dyn Reporter>,
        directory: &BatchDir,
    ) -> io::Result<Self> {
        // Both queues are bounded by the number of open tasks.
        let (announcements, mut announced) = mpsc::unbounded_channel();
        let (told, events) = mpsc::unbounded_channel();
        let follows = reporter.follows();
        let spool = directory.spool();
        let work = async move {
            let end = write(sinks, reporter, &spool, &mut announced, &told).await;
            // Sending fails only if the batch was given up.
            let _ = told.send(SinkEvent::Ended(end));
        };
        directory.system().spawn_thread("sink", Box::pin(work))?;
        Ok(Self { announcements, outbox: Vec::new(), events, follows })
    }

    /// Announces that an attempt at a task begins.
    pub(crate) fn begun(&mut self, attempt: AttemptId, task: TaskId) {
        if self.follows {
            self.announce(Announcement::Begun(attempt, task));
        }
    }

    /// Deletes what an attempt wrote. If the reporter follows running attempts, it sees the rest first.
    pub(crate) fn discard(&mut self, attempt: AttemptId, spool: &Spool) {
        match self.follows {
            true => self.announce(Announcement::Discarded(attempt)),
            false => spool.discard(attempt),
        }
    }

    /// Lets a reporter that follows running attempts show their new output.
    pub(crate) fn poll(&mut self) {
        if self.follows {
            self.announce(Announcement::Poll);
        }
    }

    /// Queues an announcement until [`SinkThread::send_out`] is called.
    pub(crate) fn announce(&mut self, announcement: Announcement) {
        self.outbox.push(announcement);
    }

    /// Sends the queued announcements to the thread.
    pub(crate) fn send_out(&mut self) {
        if !self.outbox.is_empty() {
            // Sending fails only if the thread has failed, and it has reported that.
            let _ = self.announcements.send(std::mem::take(&mut self.outbox));
        }
    }

    /// Ends the thread when it has handled all announcements. Outputs that aren't complete are given up.
    pub(crate) async fn close(self) {
        let Self { announcements, outbox, mut events, .. } = self;
        let _ = announcements.send(outbox);
        drop(announcements);
        while let Some(SinkEvent::Committed { .. } | SinkEvent::Reopened(_)) = events.recv().await {}
    }

    /// Waits for the thread's next message. If the thread has panicked there is none, and the bug ends titan.
    pub(crate) async fn next(&mut self) -> SinkEvent {
        match self.events.recv().await {
            Some(event) => event,
            None => future::pending().await,
        }
    }
}

fn takes_nothing(problem: io::ErrorKind) -> bool {
    matches!(problem, io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::ReadOnlyFilesystem)
}

async fn write(
    mut sinks: Vec<Box<dyn JobSink>>,
    mut reporter: Box<dyn Reporter>,
    spool: &Spool,
    announced: &mut mpsc::UnboundedReceiver<Vec<Announcement>>,
    told: &mpsc::UnboundedSender<SinkEvent>,
) -> io::Result<Written> {
    let mut unwritten: Option<io::Error> = None;
    loop {
        let announcements = announced.recv().await.ok_or_else(|| io::Error::other("the batch was aborted"))?;
        crate::faults::checkpoint();
        for announcement in announcements {
            match announcement {
                Announcement::Begun(attempt, task) => {
                    reporter.begun(attempt, task, &sinks[task.job.0 as usize].values(task.index));
                }
                Announcement::Discarded(attempt) => {
                    reporter.discarded(attempt, spool)?;
                    spool.discard(attempt);
                }
                Announcement::Poll => reporter.look(spool)?,
                Announcement::Commit(task) => {
                    let (problem, error) = match sinks[task.job.0 as usize].commit(task) {
                        Ok(collision) => (collision, None),
                        Err(error) => (Some(format!("cannot write output {error}")), Some(error)),
                    };
                    let is_full = error.as_ref().is_some_and(|error| takes_nothing(error.kind()));
                    unwritten = unwritten.or(error);
                    let _ = told.send(SinkEvent::Committed { task, problem, is_full });
                }
                Announcement::Ended(end, at_ms) => sinks[end.task.job.0 as usize].ended(end, at_ms, &mut *reporter)?,
                Announcement::Reopen(task) => {
                    sinks[task.job.0 as usize].reopen(task);
                    let _ = told.send(SinkEvent::Reopened(task));
                }
                Announcement::Hosts(hosts) => sinks.iter_mut().for_each(|sink| sink.set_hosts(&hosts)),
                Announcement::Finish { complete } => {
                    let reports = sinks.iter_mut().map(|sink| sink.finish(complete, &mut *reporter));
                    let reports = reports.collect::<io::Result<Vec<_>>>()?;
                    return Ok(Written { reports: reports.into_iter().flatten().collect(), unwritten });
                }
            }
        }
    }
}
