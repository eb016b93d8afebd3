//! Scheduling cases in a few lines each: a cluster of workers that answer as told.

use std::time::Duration;

use titan_collections::{SortedMap, SortedSet};
use titan_proto::id::{AttemptId, Epoch, JobId, TaskId};
use titan_proto::message::{Fault, Held, HeldState, Outcome, Part, ResultSummary, ToAgent, ToManager, Work};
use titan_proto::time::Timestamp;

use super::*;
use crate::backpressure::Backpressure;
use crate::effect::{End, Kept, Record, Report, TaskEnd, Verdict};
use crate::event::{Capacity, Dependency, HostId, JobSpec, Request, Rerun, WorkerId};
use crate::journal::Entry;
use crate::journal::tests::began;
use crate::policy::PolicyKind;
use crate::state::jobs::Task;
use crate::status::Lifecycle;
use crate::worker::Health;

mod commits;
mod controls;
mod delivery;
mod dependencies;
mod drains;
mod fuzz;
mod holds;
mod hosts;
mod lacks;
mod loans;
mod quarantines;
mod replacements;
mod requests;
mod resumes;
mod retries;
mod services;
mod stops;
mod stragglers;
mod takeovers;
mod tasks;
mod updates;

/// The lease of these cases is a minute.
fn config() -> Config {
    Config { lease: Duration::from_secs(60), ..Config::default() }
}

struct Cluster {
    manager: Manager,
    now: Timestamp,
    effects: Vec<Effect>,
    /// All records so far.
    journal: Vec<Entry>,
}

impl Cluster {
    fn new() -> Self {
        Self::with(config())
    }

    fn with(config: Config) -> Self {
        let journal = vec![began(config.epoch.0, false)];
        Self { manager: Manager::new(config), now: Timestamp::default(), effects: Vec::new(), journal }
    }

    fn on(&mut self, event: Event) -> &mut Self {
        self.effects.clear();
        self.handle(event);
        self
    }

    fn handle(&mut self, event: Event) {
        let earlier = self.effects.len();
        let at_ms = self.now.as_micros() / 1_000;
        self.manager.handle(self.now, event, &mut self.effects);
        self.manager.check();
        let records = self.effects[earlier..].iter().filter_map(|effect| match effect {
            Effect::Record(record) => Some(Entry::Manager { record: record.clone(), at_ms }),
            _ => None,
        });
        self.journal.extend(records);
    }

    fn later(&mut self, seconds: u64) -> &mut Self {
        for _ in 0..seconds / 5 {
            self.now = self.now + Duration::from_secs(5);
            self.handle(Event::Tick);
        }
        self
    }

    fn submit(&mut self, tasks: u32) -> &mut Self {
        self.on(Event::Submit(vec![spec(tasks)]))
    }

    fn join(&mut self, number: u32, slots: u32) -> &mut Self {
        self.join_with(number, capacity(slots))
    }

    fn join_with(&mut self, number: u32, capacity: Capacity) -> &mut Self {
        self.on(joins(number, number, capacity, false, vec![]))
    }

    fn starting(&mut self, number: u32) -> &mut Self {
        self.on(Event::HostStarting { host: HostId(number) })
    }

    fn down(&mut self, number: u32) -> &mut Self {
        self.on(Event::HostDown { host: HostId(number) })
    }

    fn fails_to_start(&mut self, number: u32) -> &mut Self {
        self.on(Event::StartFailed { host: HostId(number) })
    }

    fn loses(&mut self, worker: u32, is_dead: bool) -> &mut Self {
        self.on(Event::SessionLost { worker: WorkerId(worker), is_dead })
    }

    fn hears(&mut self, worker: u32) -> &mut Self {
        self.on(Event::Heard { worker: WorkerId(worker) })
    }

    /// Lets so many seconds pass, in which these workers give signs of life.
    fn later_hearing(&mut self, workers: &[u32], seconds: u64) -> &mut Self {
        for _ in 0..seconds / 5 {
            for &worker in workers {
                self.hears(worker);
            }
            self.later(5);
        }
        self
    }

    fn begins(&mut self, worker: u32, number: u32) -> &mut Self {
        self.says(worker, ToManager::Started { attempt: attempt(number) })
    }

    fn says(&mut self, worker: u32, message: ToManager) -> &mut Self {
        self.on(Event::Message { worker: WorkerId(worker), message })
    }

    fn ends(&mut self, worker: u32, number: u32, outcome: Outcome) -> &mut Self {
        self.says(worker, ToManager::Finished { attempt: attempt(number), outcome, process: None })
    }

    /// (worker, attempt, task) of each start in the last effects.
    fn starts(&self) -> Vec<(u32, u32, u32)> {
        self.effects
            .iter()
            .filter_map(|effect| match effect {
                Effect::Send { worker, message: ToAgent::Start { attempt, task, .. } } => {
                    Some((worker.0, attempt.number, task.index))
                }
                _ => None,
            })
            .collect()
    }

    /// (job, task) of each start in the last effects.
    fn tasks_started(&self) -> Vec<(u32, u32)> {
        let start = |effect: &Effect| match effect {
            Effect::Send { message: ToAgent::Start { task, .. }, .. } => Some((task.job.0, task.index)),
            _ => None,
        };
        self.effects.iter().filter_map(start).collect()
    }

    /// Returns the first attempt that a worker holds.
    fn first_of(&self, worker: u32) -> Option<u32> {
        let held = self.manager.workers.attempts().iter().find(|(_, held)| held.worker == WorkerId(worker));
        held.map(|(attempt, _)| attempt.number)
    }

    fn sent(&self, wanted: &ToAgent) -> bool {
        self.effects.iter().any(|effect| matches!(effect, Effect::Send { message, .. } if message == wanted))
    }

    fn reported(&self, wanted: &Report) -> bool {
        self.effects.iter().any(|effect| matches!(effect, Effect::Report(report) if report == wanted))
    }

    /// Returns the ends of tasks that the sink was told in the last effects.
    fn delivered(&self) -> Vec<&TaskEnd> {
        let told = self.effects.iter().filter_map(|effect| match effect {
            Effect::Deliver(end) => Some(end),
            _ => None,
        });
        told.collect()
    }

    fn verdict(&self) -> Option<Verdict> {
        self.effects.iter().find_map(|effect| match effect {
            Effect::Finished(verdict) => Some(*verdict),
            _ => None,
        })
    }
}

/// An agent on that host joins as that worker. `held` are attempts from an earlier manager.
fn joins(host: u32, worker: u32, capacity: Capacity, is_alone: bool, held: Vec<Held>) -> Event {
    Event::WorkerJoined { host: HostId(host), worker: WorkerId(worker), capacity, is_alone, held }
}

fn after(job: u32, each: bool, any_end: bool) -> Vec<Dependency> {
    vec![Dependency { job: JobId(job), each, any_end }]
}

fn spec(tasks: u32) -> JobSpec {
    let work = Work::Kernel { name: "test".into(), params: vec![], timeout_ms: 0 };
    JobSpec { retries: 2, ..JobSpec::new("job", work, tasks) }
}

fn capacity(slots: u32) -> Capacity {
    Capacity { slots, cores: slots, memory_bytes: u64::from(slots) << 30, ..Capacity::default() }
}

fn verdict(end: End, completed: u64, failed: u64, cancelled: u64) -> Option<Verdict> {
    Some(Verdict { end, completed, failed, cancelled })
}

fn attempt(number: u32) -> AttemptId {
    AttemptId { epoch: Epoch(1), number }
}

fn task(index: u32) -> TaskId {
    TaskId { job: JobId(0), index }
}

fn completed() -> Outcome {
    Outcome::Completed(ResultSummary { bytes: 1, crc: 2, compute_us: 3 })
}
