//! The main loop of the sink thread, which passes each finished task to its job's [`JobSink`] and prints its output.
//!
//! If the process that reads Titan's output is slow, only printing is delayed. Files are still committed, and the
//! thread can be stopped at any time.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use kernels::SinkReport;
use titan_faults::inject_in_thread;
use titan_platform::sync::lock;
use titan_project::files::TaskFiles;
use titan_proto::id::{AttemptId, TaskId};
use titan_store::journal::clone_io_error;
use titan_store::spool::Spool;
use tokio::sync::mpsc;

use super::backlog::OutputBacklog;
use super::command::{CommandSink, CommitStart, UnreportedTask};
use super::print::{OutputPrinter, PrintStep};
use super::record::TaskRecord;
use super::{FinishOptions, JobSink, ResultReporter, SinkCommand, SinkEvent, SinkThreadShared, is_disk_unwritable};

/// Maximum number of commits that share their syncs.
const MAX_COMMIT_GROUP_TASKS: usize = 1_024;

/// An action that must wait until all earlier output has been printed.
enum QueuedAction {
    /// Print a finished task's output, and pass the task to the reporter.
    Report(UnreportedTask),
    /// Discard the previous result of a task that runs again.
    Reopen(TaskId),
    /// Start tracking a running attempt, whose output is printed as it arrives.
    FollowAttempt(AttemptId, TaskId),
    /// Print the lines that the followed attempts have written since the last poll.
    PrintNewLines,
    /// Print the remaining output of an attempt whose result will not be used, then delete that output.
    DiscardAttempt(AttemptId),
}

pub(super) struct DeliveryLoop {
    sinks: Vec<Box<dyn JobSink>>,
    reporter: Box<dyn ResultReporter>,
    printer: Option<OutputPrinter>,
    spool: Spool,
    shared: Arc<SinkThreadShared>,
    events: mpsc::UnboundedSender<SinkEvent>,
    queue: VecDeque<QueuedAction>,
    /// The commits that wait until no more commands do, so that they can share their syncs.
    commit_group: Vec<(TaskId, TaskFiles)>,
    /// The task that is being printed.
    current_task: Option<TaskRecord>,
    /// A task that an earlier process has partly printed. The queue is blocked until the driver sends this task's
    /// outcome, which it does immediately on recovery.
    partly_printed_task: Option<TaskId>,
    /// Set once the driver has announced that no more tasks follow.
    finish_options: Option<FinishOptions>,
}

impl DeliveryLoop {
    pub(super) fn new(
        sinks: Vec<Box<dyn JobSink>>,
        reporter: Box<dyn ResultReporter>,
        printer: Option<OutputPrinter>,
        spool: Spool,
        shared: Arc<SinkThreadShared>,
        events: mpsc::UnboundedSender<SinkEvent>,
    ) -> Self {
        let partly_printed_task = printer.as_ref().and_then(OutputPrinter::partly_printed_task);
        Self {
            sinks,
            reporter,
            printer,
            spool,
            shared,
            events,
            queue: VecDeque::new(),
            commit_group: Vec::new(),
            current_task: None,
            partly_printed_task,
            finish_options: None,
        }
    }

    pub(super) async fn run(mut self, mut commands: mpsc::UnboundedReceiver<Vec<SinkCommand>>) {
        let result = self.deliver(&mut commands).await;
        let has_printed_all = self.printer.take().is_none_or(OutputPrinter::close);
        let is_output_complete = has_printed_all && self.partly_printed_task.is_none();
        self.shared.is_output_complete.store(is_output_complete, Ordering::Relaxed);
        let events = self.events.clone();
        // Drop the sinks before reporting the exit, because they must stop using the batch directory before its owner
        // releases it.
        drop(self);
        let _ = events.send(SinkEvent::Exited(result));
    }

    /// Alternates between printing and handling commands, until the batch has finished or the thread is stopped.
    async fn deliver(
        &mut self,
        commands: &mut mpsc::UnboundedReceiver<Vec<SinkCommand>>,
    ) -> io::Result<Vec<SinkReport>> {
        let aborted_error = || io::Error::other("the batch was aborted");
        let mut pending_commands = VecDeque::new();
        // Set once the disk is unwritable. Printing then stops, but commands are still handled.
        let mut stall_error = None;
        while !self.shared.is_stopped.load(Ordering::Relaxed) {
            let step = match if stall_error.is_some() { Ok(PrintStep::Idle) } else { self.step() } {
                Err(error) if is_disk_unwritable(&error) && self.reporter.can_deliver_later() => {
                    let _ = self.events.send(SinkEvent::Stalled(clone_io_error(stall_error.insert(error))));
                    PrintStep::Idle
                }
                step => step?,
            };
            if step == PrintStep::Progressed && self.printer.is_none() {
                continue;
            }
            if let Some(command) = pending_commands.pop_front() {
                if let Some(rest) = self.handle_command(command)? {
                    pending_commands.push_front(rest);
                }
                continue;
            }
            let new_commands = commands.try_recv();
            if new_commands.is_err() && !self.commit_group.is_empty() {
                self.commit_waiting_tasks();
                continue;
            }
            pending_commands = match (new_commands, step, self.finish_options) {
                (Ok(new_commands), ..) => new_commands.into(),
                (_, PrintStep::Progressed, _) => continue,
                (_, PrintStep::Blocked(channel), _) => {
                    self.printer.as_mut().expect("only a printer blocks").console.wait_writable(channel).await;
                    continue;
                }
                (_, PrintStep::Idle, None) => commands.recv().await.ok_or_else(aborted_error)?.into(),
                (_, PrintStep::Idle, Some(FinishOptions { is_complete, .. })) => {
                    stall_error.map_or(Ok(()), Err)?;
                    let reports = self.sinks.iter_mut().map(|sink| sink.finish(is_complete, &mut *self.reporter));
                    return reports.filter_map(Result::transpose).collect();
                }
            };
            // A fault injection point for tests.
            inject_in_thread();
        }
        Err(aborted_error())
    }

    /// Handles a command, or its first task if it has several. Returns the rest of the command, if any.
    fn handle_command(&mut self, command: SinkCommand) -> io::Result<Option<SinkCommand>> {
        if self.must_commit_before(&command) {
            self.commit_waiting_tasks();
        }
        match command {
            SinkCommand::AttemptStarted(attempt, task) => {
                self.queue.push_back(QueuedAction::FollowAttempt(attempt, task));
            }
            SinkCommand::AttemptDiscarded(attempt) => self.queue.push_back(QueuedAction::DiscardAttempt(attempt)),
            SinkCommand::PollLiveOutput => self.poll_live_output(),
            SinkCommand::Commit(task) => self.start_commit(task),
            SinkCommand::CommitFailure(task) => {
                let result = self.sinks[task.job.0 as usize].commit_failure(task);
                let _ = self.events.send(SinkEvent::FailureCommitted { task, result });
            }
            SinkCommand::TaskFinished(outcome, at_ms) => {
                let task = outcome.task;
                self.sinks[task.job.0 as usize].on_task_finished(outcome, at_ms, &mut *self.reporter)?;
                self.queue_reports(task);
            }
            SinkCommand::TasksUnstarted(mut tasks, at_ms) => {
                if let Some(outcome) = tasks.next() {
                    self.handle_command(SinkCommand::TaskFinished(outcome, at_ms))?;
                    return Ok(Some(SinkCommand::TasksUnstarted(tasks, at_ms)));
                }
            }
            SinkCommand::Reopen(task) if self.is_report_pending(task) => {
                self.queue.push_back(QueuedAction::Reopen(task));
            }
            SinkCommand::Reopen(task) => self.reopen(task),
            SinkCommand::SetHostNames(host_names) => {
                for sink in &mut self.sinks {
                    sink.set_host_names(&host_names);
                }
            }
            SinkCommand::Finish(options) => {
                let should_defer_to_resume = options.is_resumable && self.printer.is_some();
                for sink in self.sinks.iter_mut().filter_map(|sink| sink.as_command()) {
                    self.queue.extend(sink.take_remaining(should_defer_to_resume).map(QueuedAction::Report));
                }
                if !options.is_resumable {
                    self.partly_printed_task = None;
                }
                self.finish_options = Some(options);
            }
        }
        Ok(None)
    }

    /// Returns `true` if a command may depend on the commits in the group, or if the group is full.
    fn must_commit_before(&mut self, command: &SinkCommand) -> bool {
        let Some(&(first_task, _)) = self.commit_group.first() else { return false };
        match command {
            SinkCommand::Commit(task) => {
                // On the hosts, a task may have run before the results of its predecessors were downloaded.
                let is_download = self.command_sink(first_task).committer.project.is_detached_download;
                self.commit_group.len() >= MAX_COMMIT_GROUP_TASKS || (is_download && task.job != first_task.job)
            }
            SinkCommand::TaskFinished(outcome, _) => self.commit_group.iter().any(|(task, _)| *task == outcome.task),
            SinkCommand::AttemptStarted(..) | SinkCommand::AttemptDiscarded(_) | SinkCommand::PollLiveOutput => false,
            SinkCommand::CommitFailure(_)
            | SinkCommand::TasksUnstarted(..)
            | SinkCommand::Reopen(_)
            | SinkCommand::SetHostNames(_)
            | SinkCommand::Finish(_) => true,
        }
    }

    fn start_commit(&mut self, task: TaskId) {
        let Some(sink) = self.sinks[task.job.0 as usize].as_command() else {
            self.commit_waiting_tasks();
            let result = self.sinks[task.job.0 as usize].commit(task);
            return self.report_commit(task, result);
        };
        match sink.start_commit(task) {
            Ok(CommitStart::NeedsResult(files)) => self.commit_group.push((task, files)),
            Ok(CommitStart::Finished(collision_message)) => self.report_commit(task, Ok(collision_message)),
            Err(error) => self.report_commit(task, Err(error)),
        }
    }

    fn commit_waiting_tasks(&mut self) {
        let group = std::mem::take(&mut self.commit_group);
        let Some(&(first_task, _)) = group.first() else { return };
        let outcomes = self.command_sink(first_task).committer.commit_stored_results(&group);
        for ((task, files), outcome) in group.iter().zip(outcomes) {
            let result = outcome.map(|outcome| self.command_sink(*task).finish_commit(*task, files, &outcome));
            self.report_commit(*task, result);
        }
    }

    fn report_commit(&self, task: TaskId, result: io::Result<Option<String>>) {
        self.update_backlog(|backlog| backlog.remove(task));
        let _ = self.events.send(SinkEvent::Committed { task, result });
    }

    /// Updates the amount of unprinted output of running attempts, and queues the printing of their new lines.
    fn poll_live_output(&mut self) {
        let mut live_bytes = self.printer.as_ref().map_or(0, OutputPrinter::unprinted_live_bytes);
        let mut is_poll_pending = false;
        for action in &self.queue {
            match action {
                QueuedAction::FollowAttempt(attempt, _) => live_bytes += self.spool.attempt_result_bytes(*attempt),
                QueuedAction::PrintNewLines => is_poll_pending = true,
                _ => {}
            }
        }
        // If the previous poll has been handled and there was no backlog, the reader is keeping up.
        self.update_backlog(|backlog| {
            backlog.live_bytes = if is_poll_pending || backlog.live_bytes > 0 { live_bytes } else { 0 }
        });
        self.queue.extend((!is_poll_pending).then_some(QueuedAction::PrintNewLines));
    }

    /// Queues the reports that became ready when a task finished.
    fn queue_reports(&mut self, finished_task: TaskId) {
        let Some(sink) = self.sinks[finished_task.job.0 as usize].as_command() else {
            return self.update_backlog(|backlog| backlog.remove(finished_task));
        };
        let mut ready_tasks = Vec::new();
        if let Some(task) = self
            .partly_printed_task
            .take_if(|task| *task == finished_task)
            .and_then(|_| sink.take_out_of_order(finished_task.index))
        {
            ready_tasks.push(finished_task);
            self.queue.push_front(QueuedAction::Report(task));
        }
        while let Some(unreported) = sink.pop_ready() {
            ready_tasks.push(unreported.outcome.task);
            self.queue.push_back(QueuedAction::Report(unreported));
        }
        self.update_backlog(|backlog| {
            backlog.set_held(finished_task, !ready_tasks.contains(&finished_task));
            for task in ready_tasks {
                backlog.set_held(task, false);
            }
        });
    }

    fn is_report_pending(&self, task: TaskId) -> bool {
        let is_current_task = self.current_task.as_ref().is_some_and(|record| record.outcome.task == task);
        let reports_task =
            |action: &QueuedAction| matches!(action, QueuedAction::Report(record) if record.outcome.task == task);
        is_current_task || self.queue.iter().any(reports_task)
    }

    fn reopen(&mut self, task: TaskId) {
        self.sinks[task.job.0 as usize].reopen(task);
        if let Some(printer) = &mut self.printer {
            printer.release_cursors(task);
        }
        self.update_backlog(|backlog| backlog.remove(task));
        let _ = self.events.send(SinkEvent::Reopened(task));
    }

    /// Advances the printer by one step. If the printer is idle, finishes the current report and starts the next queued
    /// action instead.
    fn step(&mut self) -> io::Result<PrintStep> {
        let print_step = self.printer.as_mut().map_or(Ok(PrintStep::Idle), OutputPrinter::step)?;
        if print_step != PrintStep::Idle || self.partly_printed_task.is_some() {
            return Ok(print_step);
        }
        if let Some(record) = self.current_task.take() {
            self.finish_report(&record)?;
        }
        match (self.queue.pop_front(), &mut self.printer) {
            (None, _) => return Ok(PrintStep::Idle),
            (Some(QueuedAction::Report(unreported)), _) => self.start_report(unreported)?,
            (Some(QueuedAction::Reopen(task)), _) => self.reopen(task),
            (Some(QueuedAction::FollowAttempt(attempt, task)), Some(printer)) => {
                printer.follow(attempt, task, &self.sinks[task.job.0 as usize].task_values(task.index))?;
            }
            (Some(QueuedAction::PrintNewLines), Some(printer)) => printer.start_new_lines()?,
            (Some(QueuedAction::DiscardAttempt(attempt)), Some(printer)) => printer.start_discarded(attempt)?,
            (Some(_), None) => unreachable!("only a printer follows attempts"),
        }
        Ok(PrintStep::Progressed)
    }

    fn start_report(&mut self, unreported: UnreportedTask) -> io::Result<()> {
        let mut record = self.command_sink(unreported.outcome.task).start_report(unreported);
        record.finished_at = self
            .printer
            .as_ref()
            .and_then(|printer| printer.recorded_finish_time(&record.outcome))
            .unwrap_or(record.finished_at);
        let stdout_override = self.reporter.prepare_output(&record, &self.spool)?;
        self.printer.as_mut().map_or(Ok(()), |printer| printer.start_task(&record, stdout_override))?;
        self.current_task = Some(record);
        Ok(())
    }

    fn finish_report(&mut self, record: &TaskRecord) -> io::Result<()> {
        let task = record.outcome.task;
        self.reporter.on_task_finished(record, &self.spool)?;
        self.command_sink(task).finish_report(record)?;
        self.printer.as_mut().map_or(Ok(()), |printer| printer.finish_task(&record.outcome))?;
        self.update_backlog(|backlog| backlog.remove(task));
        Ok(())
    }

    fn command_sink(&mut self, task: TaskId) -> &mut CommandSink {
        self.sinks[task.job.0 as usize].as_command().expect("only tasks of command jobs are queued")
    }

    /// Updates the backlog, and wakes the driver if the backpressure may have changed.
    fn update_backlog(&self, update: impl FnOnce(&mut OutputBacklog)) {
        let Some(mut backlog) = self.shared.backlog.as_ref().map(lock) else { return };
        let could_cause_backpressure = backlog.may_cause_backpressure();
        update(&mut backlog);
        if could_cause_backpressure || backlog.may_cause_backpressure() {
            let _ = self.events.send(SinkEvent::BacklogChanged);
        }
    }
}
