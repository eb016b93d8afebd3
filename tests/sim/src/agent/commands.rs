//! The commands that an agent runs. Each is a timeline of writes followed by an exit.

use std::collections::BTreeMap;
use std::time::Duration;

use titan_agent::core::Computed;
use titan_proto::capture::{self, Channel, MAX_RECORD_BYTES};
use titan_proto::command::ProcessEnd;
use titan_proto::files::{Content, Entry, EntryKind, encode_entry};
use titan_proto::id::AttemptId;
use titan_proto::message::{Fault, Outcome, ResultSummary};
use tokio::time::Instant;

use crate::oracle::{Behavior, Exit};
use crate::scenario::{Barrier, TaskPlan};

/// What a command does next.
pub(super) enum Action {
    /// Captured output, already framed.
    Write(Vec<u8>),
    BecomeReady,
    Exit(Exit, Computed),
}

enum Planned {
    Write(Vec<u8>),
    BecomeReady,
    Exit(Exit),
}

struct Running {
    started: Instant,
    /// Remaining actions, the last one first.
    plan: Vec<(Instant, Planned)>,
    barrier: Option<Barrier>,
    /// The output file, already framed.
    file: Option<Vec<u8>>,
    sent_bytes: u64,
    crc: crc32fast::Hasher,
}

#[derive(Default)]
pub(super) struct Commands(BTreeMap<AttemptId, Running>);

impl Commands {
    pub(super) fn start_task(&mut self, attempt: AttemptId, task: TaskPlan, behavior: &Behavior) {
        let now = Instant::now();
        let Behavior { exit, output, .. } = behavior;
        let writes = output.chunks(output.len().div_ceil(task.writes as usize).max(1)).zip(1..);
        let writes = writes.map(|(bytes, number)| {
            (now + task.duration * number / task.writes, Planned::Write(frame(Channel::Stdout, bytes)))
        });
        self.start(attempt, task, behavior, writes.chain([(now + task.duration, Planned::Exit(*exit))]).collect());
    }

    pub(super) fn start_replica(&mut self, attempt: AttemptId, task: TaskPlan, behavior: &Behavior) {
        self.start(attempt, task, behavior, vec![(Instant::now() + task.duration, Planned::BecomeReady)]);
    }

    fn start(&mut self, attempt: AttemptId, task: TaskPlan, behavior: &Behavior, mut plan: Vec<(Instant, Planned)>) {
        plan.reverse();
        let barrier = task.barrier;
        let file = behavior.file.as_ref().map(|(path, content)| frame_file(path, content));
        self.0.insert(
            attempt,
            Running { started: Instant::now(), barrier, plan, file, sent_bytes: 0, crc: crc32fast::Hasher::new() },
        );
    }

    /// Starts the timelines of the commands whose barriers have opened.
    pub(super) fn pass_barriers(&mut self, is_open: impl Fn(Barrier) -> bool) {
        for Running { started, barrier, plan, .. } in self.0.values_mut() {
            if barrier.take_if(|barrier| is_open(*barrier)).is_some() {
                plan.iter_mut().for_each(|(at, _)| *at += started.elapsed());
            }
        }
    }

    /// Signals a command, which exits after `delay` unless it exits earlier by itself.
    pub(super) fn signal(&mut self, attempt: AttemptId, exit: Exit, delay: Duration) {
        let Some(running) = self.0.get_mut(&attempt) else { return };
        let deadline = Instant::now() + delay;
        let was_blocked = running.barrier.take().is_some();
        running.plan.retain(|(at, _)| *at <= deadline && !was_blocked);
        running.plan.insert(0, (deadline, Planned::Exit(exit)));
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.0.values().filter_map(Running::next_deadline).min()
    }

    pub(super) fn next_due(&mut self) -> Option<(AttemptId, Action)> {
        let now = Instant::now();
        let (attempt, planned) =
            self.0.iter_mut().find_map(|(attempt, running)| Some((*attempt, running.pop_due(now)?)))?;
        let action = match planned {
            Planned::Write(bytes) => {
                let running = self.0.get_mut(&attempt)?;
                running.sent_bytes += bytes.len() as u64;
                running.crc.update(&bytes);
                Action::Write(bytes)
            }
            Planned::BecomeReady => Action::BecomeReady,
            Planned::Exit(exit) => Action::Exit(exit, self.0.remove(&attempt)?.finish(exit)),
        };
        Some((attempt, action))
    }
}

impl Running {
    fn next_deadline(&self) -> Option<Instant> {
        self.plan.last().filter(|_| self.barrier.is_none()).map(|(at, _)| *at)
    }

    fn pop_due(&mut self, now: Instant) -> Option<Planned> {
        self.next_deadline().filter(|at| *at <= now)?;
        let succeeds = matches!(self.plan.last(), Some((_, Planned::Exit(Exit::Success))));
        self.file.take_if(|_| succeeds).map(Planned::Write).or_else(|| Some(self.plan.pop()?.1))
    }

    fn finish(self, exit: Exit) -> Computed {
        let wall_us = (self.started.elapsed().as_micros() as u64).max(1);
        let summary = ResultSummary { bytes: self.sent_bytes, crc: self.crc.finalize(), compute_us: wall_us };
        let (outcome, code) = match exit {
            Exit::Success => (Outcome::Completed(summary), Some(0)),
            Exit::Failure => (
                Outcome::Failed { reason: "exit code 1".to_owned(), fault: Fault::Task, result: Some(summary) },
                Some(1),
            ),
            Exit::Stopped => (Outcome::Cancelled, None),
        };
        let process = Some(ProcessEnd { exit: code, wall_us, ..ProcessEnd::default() });
        Computed::Ended { outcome, process, bytes: self.sent_bytes }
    }
}

fn frame_file(path: &str, content: &[u8]) -> Vec<u8> {
    let kind = EntryKind::File { bytes: content.len() as u64, content: Content::Follows };
    let entry = encode_entry(&Entry { place: path.into(), mode: 0o644, mtime_ns: 0, kind }).expect("the path is short");
    [frame(Channel::Entry, &entry), frame(Channel::Content, content)].concat()
}

fn frame(channel: Channel, output: &[u8]) -> Vec<u8> {
    let mut framed = Vec::new();
    for record in output.chunks(MAX_RECORD_BYTES) {
        framed.extend(capture::header(channel, record.len() as u32));
        framed.extend_from_slice(record);
    }
    framed
}
