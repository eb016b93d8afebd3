//! The work of the sink thread. Only output waits for a slow reader: files are committed meanwhile, and the thread can be
//! stopped at any time.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use kernels::SinkReport;
use titan_agent::faults::checkpoint;
use titan_platform::sync::lock;
use titan_proto::id::{AttemptId, TaskId};
use titan_store::journal::copy_of;
use titan_store::spool::Spool;
use tokio::sync::mpsc;

use super::backlog::Backlog;
use super::command::{CommandSink, Unreported};
use super::print::{Printer, Step};
use super::record::TaskRecord;
use super::{Announcement, Finish, JobSink, Reporter, Shared, SinkEvent, is_disk_unwritable};

/// Work that must wait for the output before it.
enum Queued {
    Report(Unreported),
    Reopen(TaskId),
    Follow(AttemptId, TaskId),
    NewLines,
    Discard(AttemptId),
}

pub(super) struct Delivery {
    sinks: Vec<Box<dyn JobSink>>,
    reporter: Box<dyn Reporter>,
    printer: Option<Printer>,
    spool: Spool,
    shared: Arc<Shared>,
    events: mpsc::UnboundedSender<SinkEvent>,
    queue: VecDeque<Queued>,
    /// The task that is being printed.
    current: Option<TaskRecord>,
    /// The queue waits for this task, which an earlier process has printed in part. Recovery announces it at once.
    torn: Option<TaskId>,
    finish: Option<Finish>,
}

impl Delivery {
    pub(super) fn new(
        sinks: Vec<Box<dyn JobSink>>,
        reporter: Box<dyn Reporter>,
        printer: Option<Printer>,
        spool: Spool,
        shared: Arc<Shared>,
        events: mpsc::UnboundedSender<SinkEvent>,
    ) -> Self {
        let torn = printer.as_ref().and_then(Printer::torn_task);
        Self {
            sinks,
            reporter,
            printer,
            spool,
            shared,
            events,
            queue: VecDeque::new(),
            current: None,
            torn,
            finish: None,
        }
    }

    pub(super) async fn run(mut self, mut announced: mpsc::UnboundedReceiver<Vec<Announcement>>) {
        let end = self.deliver(&mut announced).await;
        let is_whole = self.printer.take().is_none_or(Printer::close) && self.torn.is_none();
        self.shared.is_output_whole.store(is_whole, Ordering::Relaxed);
        let events = self.events.clone();
        // The sinks must have let go of the batch directory before its owner does.
        drop(self);
        let _ = events.send(SinkEvent::Ended(end));
    }

    async fn deliver(
        &mut self,
        announced: &mut mpsc::UnboundedReceiver<Vec<Announcement>>,
    ) -> io::Result<Vec<SinkReport>> {
        let aborted = || io::Error::other("the batch was aborted");
        let mut received = VecDeque::new();
        let mut stalled = None;
        while !self.shared.is_stopped.load(Ordering::Relaxed) {
            let step = match if stalled.is_some() { Ok(Step::Idle) } else { self.step() } {
                Err(error) if is_disk_unwritable(&error) && self.reporter.can_deliver_later() => {
                    let _ = self.events.send(SinkEvent::Stalled(copy_of(stalled.insert(error))));
                    Step::Idle
                }
                step => step?,
            };
            if step == Step::Progressed && self.printer.is_none() {
                continue;
            }
            if let Some(announcement) = received.pop_front() {
                self.handle(announcement)?;
                continue;
            }
            received = match (announced.try_recv(), step, self.finish) {
                (Ok(announcements), ..) => announcements.into(),
                (_, Step::Progressed, _) => continue,
                (_, Step::Blocked(channel), _) => {
                    self.printer.as_mut().expect("only a printer blocks").console.wait(channel).await;
                    continue;
                }
                (_, Step::Idle, None) => announced.recv().await.ok_or_else(aborted)?.into(),
                (_, Step::Idle, Some(Finish { is_complete, .. })) => {
                    stalled.map_or(Ok(()), Err)?;
                    let reports = self.sinks.iter_mut().map(|sink| sink.finish(is_complete, &mut *self.reporter));
                    return reports.filter_map(Result::transpose).collect();
                }
            };
            checkpoint();
        }
        Err(aborted())
    }

    fn handle(&mut self, announcement: Announcement) -> io::Result<()> {
        match announcement {
            Announcement::Begun(attempt, task) => self.queue.push_back(Queued::Follow(attempt, task)),
            Announcement::Discarded(attempt) => self.queue.push_back(Queued::Discard(attempt)),
            Announcement::Poll => self.poll(),
            Announcement::Commit(task) => {
                let outcome = self.sinks[task.job.0 as usize].commit(task);
                self.update_backlog(|backlog| backlog.remove(task));
                let _ = self.events.send(SinkEvent::Committed { task, outcome });
            }
            Announcement::Ended(end, at_ms) => {
                let task = end.task;
                self.sinks[task.job.0 as usize].ended(end, at_ms, &mut *self.reporter)?;
                self.queue_reports(task);
            }
            Announcement::Reopen(task) if self.is_queued(task) => self.queue.push_back(Queued::Reopen(task)),
            Announcement::Reopen(task) => self.reopen(task),
            Announcement::Hosts(hosts) => self.sinks.iter_mut().for_each(|sink| sink.set_hosts(&hosts)),
            Announcement::Finish(finish) => {
                let keeps_gaps = finish.is_resumable && self.printer.is_some();
                for sink in self.sinks.iter_mut().filter_map(|sink| sink.as_command()) {
                    self.queue.extend(sink.take_held(keeps_gaps).map(Queued::Report));
                }
                self.torn = self.torn.filter(|_| finish.is_resumable);
                self.finish = Some(finish);
            }
        }
        Ok(())
    }

    fn poll(&mut self) {
        let mut live_bytes = self.printer.as_ref().map_or(0, Printer::unprinted_live_bytes);
        let mut is_queued = false;
        for queued in &self.queue {
            match queued {
                Queued::Follow(attempt, _) => live_bytes += self.spool.part_bytes(*attempt),
                Queued::NewLines => is_queued = true,
                _ => {}
            }
        }
        // Unless the last poll still waits, the reader keeps up.
        self.update_backlog(|backlog| {
            backlog.live_bytes = if is_queued || backlog.live_bytes > 0 { live_bytes } else { 0 }
        });
        self.queue.extend((!is_queued).then_some(Queued::NewLines));
    }

    /// Queues the reports that the end of a task has made due.
    fn queue_reports(&mut self, ended: TaskId) {
        let Some(sink) = self.sinks[ended.job.0 as usize].as_command() else {
            return self.update_backlog(|backlog| backlog.remove(ended));
        };
        let mut due = Vec::new();
        if let Some(torn) = self.torn.take_if(|torn| *torn == ended).and_then(|_| sink.take_out_of_turn(ended.index)) {
            due.push(ended);
            self.queue.push_front(Queued::Report(torn));
        }
        while let Some(unreported) = sink.next_due() {
            due.push(unreported.end.task);
            self.queue.push_back(Queued::Report(unreported));
        }
        self.update_backlog(|backlog| {
            backlog.set_held(ended, !due.contains(&ended));
            due.into_iter().for_each(|task| backlog.set_held(task, false));
        });
    }

    fn is_queued(&self, task: TaskId) -> bool {
        self.current.as_ref().is_some_and(|record| record.end.task == task)
            || self.queue.iter().any(|queued| matches!(queued, Queued::Report(it) if it.end.task == task))
    }

    fn reopen(&mut self, task: TaskId) {
        self.sinks[task.job.0 as usize].reopen(task);
        self.printer.iter_mut().for_each(|printer| printer.forget(task));
        self.update_backlog(|backlog| backlog.remove(task));
        let _ = self.events.send(SinkEvent::Reopened(task));
    }

    fn step(&mut self) -> io::Result<Step> {
        let printed = self.printer.as_mut().map_or(Ok(Step::Idle), Printer::step)?;
        if printed != Step::Idle || self.torn.is_some() {
            return Ok(printed);
        }
        if let Some(record) = self.current.take() {
            self.finish_report(&record)?;
        }
        match (self.queue.pop_front(), &mut self.printer) {
            (None, _) => return Ok(Step::Idle),
            (Some(Queued::Report(unreported)), _) => self.start_report(unreported)?,
            (Some(Queued::Reopen(task)), _) => self.reopen(task),
            (Some(Queued::Follow(attempt, task)), Some(printer)) => {
                printer.follow(attempt, task, &self.sinks[task.job.0 as usize].values(task.index))?;
            }
            (Some(Queued::NewLines), Some(printer)) => printer.start_new_lines()?,
            (Some(Queued::Discard(attempt)), Some(printer)) => printer.start_discarded(attempt)?,
            (Some(_), None) => unreachable!("only a printer follows attempts"),
        }
        Ok(Step::Progressed)
    }

    fn start_report(&mut self, unreported: Unreported) -> io::Result<()> {
        let mut record = self.command_sink(unreported.end.task).start_report(unreported);
        record.ended = self.printer.as_ref().and_then(|it| it.printed_end_time(&record.end)).unwrap_or(record.ended);
        let line = self.reporter.prepare(&record, &self.spool)?;
        self.printer.as_mut().map_or(Ok(()), |printer| printer.start(&record, line))?;
        self.current = Some(record);
        Ok(())
    }

    fn finish_report(&mut self, record: &TaskRecord) -> io::Result<()> {
        let task = record.end.task;
        self.reporter.ended(record, &self.spool)?;
        self.command_sink(task).finish_report(record)?;
        self.printer.as_mut().map_or(Ok(()), |printer| printer.finish(&record.end))?;
        self.update_backlog(|backlog| backlog.remove(task));
        Ok(())
    }

    fn command_sink(&mut self, task: TaskId) -> &mut CommandSink {
        self.sinks[task.job.0 as usize].as_command().expect("only commands are queued")
    }

    /// Changes the backlog, and wakes the driver if that may change the backpressure.
    fn update_backlog(&self, change: impl FnOnce(&mut Backlog)) {
        let Some(mut backlog) = self.shared.backlog.as_ref().map(lock) else { return };
        let was_large = backlog.is_large();
        change(&mut backlog);
        if was_large || backlog.is_large() {
            let _ = self.events.send(SinkEvent::BacklogChanged);
        }
    }
}
