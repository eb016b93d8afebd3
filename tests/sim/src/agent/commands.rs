//! The simulated commands that an agent runs. Each command is a timeline of writes, followed by an exit.

use std::collections::BTreeMap;
use std::time::Duration;

use titan_agent::core::AttemptCompletion;
use titan_proto::capture::{self, CaptureChannel, MAX_RECORD_BYTES};
use titan_proto::command::ProcessExit;
use titan_proto::failure::{FailureKind, FailureReason};
use titan_proto::files::{ContentSource, FileEntry, FileEntryKind, encode_entry};
use titan_proto::id::AttemptId;
use titan_proto::message::{AttemptOutcome, FailureCause, ResultSummary};
use tokio::time::Instant;

use crate::oracle::{CommandBehavior, CommandExit};
use crate::scenario::{StartBarrier, TaskPlan};

/// An action of a command that the agent must handle.
pub(super) enum CommandAction {
    /// Captured output, already framed as records of the [`capture`] format.
    Write(Vec<u8>),
    BecomeReady,
    Exit(CommandExit, AttemptCompletion),
}

/// An entry in a command's timeline.
enum PlannedAction {
    /// Writes output that is already framed as capture records.
    Write(Vec<u8>),
    BecomeReady,
    Exit(CommandExit),
}

struct SimCommand {
    started_at: Instant,
    /// Remaining actions in reverse order, so that the next one can be popped.
    timeline: Vec<(Instant, PlannedAction)>,
    /// A condition that suspends the timeline. `None` once the condition is met.
    barrier: Option<StartBarrier>,
    /// The output file, already framed as capture records.
    output_file: Option<Vec<u8>>,
    /// Number of output bytes sent so far, including their framing.
    sent_bytes: u64,
    /// Checksum of the bytes sent so far.
    crc: crc32fast::Hasher,
}

/// The running commands of one agent.
#[derive(Default)]
pub(super) struct CommandTable(BTreeMap<AttemptId, SimCommand>);

impl CommandTable {
    pub(super) fn start_task(&mut self, attempt: AttemptId, plan: TaskPlan, behavior: &CommandBehavior) {
        let now = Instant::now();
        let CommandBehavior { exit, output, .. } = behavior;
        let chunks = output.chunks(output.len().div_ceil(plan.write_count as usize).max(1));
        let writes = chunks.zip(1..).map(|(bytes, write_number)| {
            (
                now + plan.duration * write_number / plan.write_count,
                PlannedAction::Write(frame_output(CaptureChannel::Stdout, bytes)),
            )
        });
        self.start(
            attempt,
            plan,
            behavior,
            writes.chain([(now + plan.duration, PlannedAction::Exit(*exit))]).collect(),
        );
    }

    pub(super) fn start_replica(&mut self, attempt: AttemptId, plan: TaskPlan, behavior: &CommandBehavior) {
        self.start(attempt, plan, behavior, vec![(Instant::now() + plan.duration, PlannedAction::BecomeReady)]);
    }

    fn start(
        &mut self,
        attempt: AttemptId,
        plan: TaskPlan,
        behavior: &CommandBehavior,
        mut timeline: Vec<(Instant, PlannedAction)>,
    ) {
        timeline.reverse();
        let output_file = behavior.output_file.as_ref().map(|(path, content)| frame_file(path, content));
        self.0.insert(
            attempt,
            SimCommand {
                started_at: Instant::now(),
                barrier: plan.barrier,
                timeline,
                output_file,
                sent_bytes: 0,
                crc: crc32fast::Hasher::new(),
            },
        );
    }

    /// Starts the timelines of the commands whose barriers have opened.
    pub(super) fn release_barriers(&mut self, is_open: impl Fn(StartBarrier) -> bool) {
        for SimCommand { started_at, barrier, timeline, .. } in self.0.values_mut() {
            if barrier.take_if(|barrier| is_open(*barrier)).is_some() {
                for (due_at, _) in timeline.iter_mut() {
                    *due_at += started_at.elapsed();
                }
            }
        }
    }

    /// Signals a command, so that it exits after `delay` at the latest.
    pub(super) fn signal(&mut self, attempt: AttemptId, exit: CommandExit, delay: Duration) {
        let Some(command) = self.0.get_mut(&attempt) else { return };
        let deadline = Instant::now() + delay;
        let was_blocked = command.barrier.take().is_some();
        command.timeline.retain(|(due_at, _)| *due_at <= deadline && !was_blocked);
        command.timeline.insert(0, (deadline, PlannedAction::Exit(exit)));
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.0.values().filter_map(SimCommand::next_deadline).min()
    }

    /// Removes and returns an action that is due, if any. A command is removed from the table when it exits.
    pub(super) fn next_due_action(&mut self) -> Option<(AttemptId, CommandAction)> {
        let now = Instant::now();
        let (attempt, planned_action) =
            self.0.iter_mut().find_map(|(attempt, command)| Some((*attempt, command.pop_due(now)?)))?;
        let action = match planned_action {
            PlannedAction::Write(bytes) => {
                let command = self.0.get_mut(&attempt)?;
                command.sent_bytes += bytes.len() as u64;
                command.crc.update(&bytes);
                CommandAction::Write(bytes)
            }
            PlannedAction::BecomeReady => CommandAction::BecomeReady,
            PlannedAction::Exit(exit) => CommandAction::Exit(exit, self.0.remove(&attempt)?.into_completion(exit)),
        };
        Some((attempt, action))
    }
}

impl SimCommand {
    fn next_deadline(&self) -> Option<Instant> {
        if self.barrier.is_some() {
            return None;
        }
        self.timeline.last().map(|(due_at, _)| *due_at)
    }

    fn pop_due(&mut self, now: Instant) -> Option<PlannedAction> {
        self.next_deadline().filter(|due_at| *due_at <= now)?;
        // A successful command sends its output file just before it exits.
        let succeeds = matches!(self.timeline.last(), Some((_, PlannedAction::Exit(CommandExit::Success))));
        if succeeds && let Some(output_file) = self.output_file.take() {
            return Some(PlannedAction::Write(output_file));
        }
        self.timeline.pop().map(|(_, action)| action)
    }

    fn into_completion(self, exit: CommandExit) -> AttemptCompletion {
        let wall_us = (self.started_at.elapsed().as_micros() as u64).max(1);
        let summary = ResultSummary { size_bytes: self.sent_bytes, crc: self.crc.finalize(), run_time_us: wall_us };
        let (outcome, exit_code) = match exit {
            CommandExit::Success => (AttemptOutcome::Completed(summary), Some(0)),
            CommandExit::Failure => (
                AttemptOutcome::Failed {
                    reason: "exit code 1".into(),
                    cause: FailureCause::Task,
                    result: Some(summary),
                },
                Some(1),
            ),
            CommandExit::OutOfMemory => {
                let reason = FailureReason::new(FailureKind::MemoryLimitExceeded, "out of memory");
                (AttemptOutcome::Failed { reason, cause: FailureCause::Task, result: Some(summary) }, None)
            }
            CommandExit::Stopped => (AttemptOutcome::Cancelled, None),
        };
        let process = Some(ProcessExit { exit_code, wall_us, ..ProcessExit::default() });
        AttemptCompletion::CommandFinished { outcome, process, streamed_bytes: self.sent_bytes }
    }
}

/// Encodes an output file as capture records: its metadata, followed by its content.
fn frame_file(path: &str, content: &[u8]) -> Vec<u8> {
    let kind = FileEntryKind::File { size_bytes: content.len() as u64, content: ContentSource::Inline };
    let entry =
        encode_entry(&FileEntry { path: path.into(), mode: 0o644, mtime_ns: 0, kind }).expect("the path is short");
    [frame_output(CaptureChannel::Entry, &entry), frame_output(CaptureChannel::Content, content)].concat()
}

/// Encodes `output` as capture records on `channel`, each with a header.
fn frame_output(channel: CaptureChannel, output: &[u8]) -> Vec<u8> {
    let mut framed = Vec::new();
    for record in output.chunks(MAX_RECORD_BYTES) {
        framed.extend(capture::encode_header(channel, record.len() as u32));
        framed.extend_from_slice(record);
    }
    framed
}
