//! The commands that an agent runs. Each is a timeline of writes followed by an exit.

use std::collections::BTreeMap;
use std::time::Duration;

use titan_agent::core::Computed;
use titan_proto::capture::{self, Channel, MAX_RECORD_BYTES};
use titan_proto::command::ProcessEnd;
use titan_proto::id::AttemptId;
use titan_proto::message::{Fault, Outcome, ResultSummary};
use tokio::time::Instant;

use crate::oracle::{Exit, output_of};
use crate::scenario::TaskPlan;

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
    sent_bytes: u64,
    crc: crc32fast::Hasher,
}

#[derive(Default)]
pub(super) struct Commands(BTreeMap<AttemptId, Running>);

impl Commands {
    pub(super) fn start_task(&mut self, attempt: AttemptId, task: TaskPlan, exit: Exit) {
        let (now, output) = (Instant::now(), output_of(attempt, task.output_bytes));
        let writes = output.chunks(output.len().div_ceil(task.writes as usize).max(1)).zip(1..);
        let writes =
            writes.map(|(bytes, number)| (now + task.duration * number / task.writes, Planned::Write(frame(bytes))));
        self.start(attempt, writes.chain([(now + task.duration, Planned::Exit(exit))]).collect());
    }

    pub(super) fn start_replica(&mut self, attempt: AttemptId, task: TaskPlan) {
        self.start(attempt, vec![(Instant::now() + task.duration, Planned::BecomeReady)]);
    }

    fn start(&mut self, attempt: AttemptId, mut plan: Vec<(Instant, Planned)>) {
        plan.reverse();
        self.0.insert(attempt, Running { started: Instant::now(), plan, sent_bytes: 0, crc: crc32fast::Hasher::new() });
    }

    /// Signals a command, which exits after `delay` unless it exits earlier by itself.
    pub(super) fn signal(&mut self, attempt: AttemptId, exit: Exit, delay: Duration) {
        let Some(running) = self.0.get_mut(&attempt) else { return };
        let deadline = Instant::now() + delay;
        running.plan.retain(|(at, _)| *at <= deadline);
        running.plan.insert(0, (deadline, Planned::Exit(exit)));
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.0.values().filter_map(|running| Some(running.plan.last()?.0)).min()
    }

    pub(super) fn next_due(&mut self) -> Option<(AttemptId, Action)> {
        let now = Instant::now();
        let (attempt, planned) = self
            .0
            .iter_mut()
            .find_map(|(attempt, running)| Some((*attempt, running.plan.pop_if(|(at, _)| *at <= now)?.1)))?;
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

fn frame(output: &[u8]) -> Vec<u8> {
    let mut framed = Vec::new();
    for record in output.chunks(MAX_RECORD_BYTES) {
        framed.extend(capture::header(Channel::Stdout, record.len() as u32));
        framed.extend_from_slice(record);
    }
    framed
}
