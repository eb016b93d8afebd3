//! Decides which attempts start, what the manager is told, and when the agent ends, without a thread, a clock or a stream.

mod event;
mod starts;

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use titan_collections::{SortedMap, SortedSet};
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::message::{Configure, HeldState, MAX_SLOTS, Outcome, Part, ResultSummary, ToAgent, ToManager, Work};
use titan_proto::service::Endpoint;
use titan_proto::time::Timestamp;

pub use event::{Computed, Effect, Event, Exit, ProtocolError};

/// Most bytes of results that the manager hasn't acknowledged. Beyond that nothing new starts, so that a slow link doesn't fill the memory.
pub const MAX_UNACKNOWLEDGED_BYTES: u64 = 64 << 20;
/// Longest queue of attempts. A manager that sends more starts ahead is broken.
const MAX_QUEUED: usize = 1 << 20;
/// Number of waiting attempts for each slot that are enough for a while.
const PLENTY: usize = 8;
/// Longest regular time between two ticks. After a gap of more than twice as much the agent assumes that it slept.
pub const MAX_TICK: Duration = Duration::from_secs(1);
/// The lease until a manager sets one.
pub(crate) const INITIAL_LEASE: Duration = Duration::from_secs(60);
/// Longest time of a quick computation.
const QUICK: Duration = Duration::from_micros(100);
/// Longest time of a short command.
const SHORT: Duration = Duration::from_millis(20);

/// An outcome that the manager hasn't acknowledged.
#[derive(Debug)]
struct Unacknowledged {
    task: TaskId,
    /// The result, as far as it is kept here.
    result: Bytes,
    outcome: ToManager,
}

/// An attempt that hasn't begun.
#[derive(Debug)]
struct Queued {
    attempt: AttemptId,
    task: TaskId,
    tried: u32,
    part: Part,
    /// The attempt waits for its files.
    waits: bool,
}

/// Kind of an attempt, which decides how many run at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// A command. It begins at once, so no more of them run than there are slots.
    Command,
    /// A computation, which may be one of many quick ones that are begun together.
    Computation,
    /// A computation that was tried before and may take the agent down. It isn't begun together with many others,
    /// so that the cause is known.
    Suspect,
    /// A replica of a service. It takes no slot.
    Replica,
}

/// An attempt that runs.
#[derive(Debug, Clone, Copy)]
struct Run {
    task: TaskId,
    kind: Kind,
}

/// The agent's state. Changed only by [`Agent::handle`].
#[derive(Debug, Default)]
pub struct Agent {
    slots: u32,
    /// Number of attempts for which there is room at once: as many as slots, or fewer.
    room: u32,
    lease: Duration,
    ends_with_channel: bool,
    jobs: SortedSet<JobId>,
    /// Jobs that are services.
    services: SortedSet<JobId>,
    /// Replicas that are ready.
    ready: SortedMap<AttemptId, Endpoint>,
    queue: VecDeque<Queued>,
    running: SortedMap<AttemptId, Run>,
    /// Number of running attempts of each kind.
    kinds: [usize; 4],
    /// Commands that wait for the next free slots.
    ahead: SortedMap<AttemptId, TaskId>,
    /// Commands of `ahead` that the manager has asked back.
    recalled: SortedSet<AttemptId>,
    /// Attempts that have files and aren't over.
    with_files: SortedSet<AttemptId>,
    unacknowledged: SortedMap<AttemptId, Unacknowledged>,
    /// The notices of attempts whose outcomes are not acknowledged. A manager that dies may not have logged them.
    notices: SortedMap<AttemptId, Vec<ToManager>>,
    /// Size of the results in `unacknowledged`, in bytes.
    unacknowledged_bytes: u64,
    /// Moving average of the time that computations take; the last one counts most.
    compute: Duration,
    /// Moving average of the time that commands take.
    command: Duration,
    /// Running attempts that were told to stop.
    stopped: SortedSet<AttemptId>,
    /// Attempts of an earlier manager whose end isn't reported.
    forgotten: SortedSet<AttemptId>,
    /// Beginning of the lease.
    last_heard: Timestamp,
    last_tick: Timestamp,
    exited: bool,
}

impl Agent {
    /// Makes an agent that has just said hello.
    pub fn new(now: Timestamp) -> Self {
        Self {
            lease: INITIAL_LEASE,
            compute: QUICK,
            command: SHORT,
            last_heard: now,
            last_tick: now,
            ..Self::default()
        }
    }

    /// Handles an event and appends the effects that follow from it. After [`Effect::Exit`] nothing changes.
    pub fn handle(&mut self, now: Timestamp, event: Event, effects: &mut Vec<Effect>) {
        if self.exited {
            return;
        }
        match event {
            Event::Message(message) => self.on_message(message, effects),
            Event::Heard { at } => self.last_heard = self.last_heard.max(at),
            Event::Staged { attempt, failure } => self.on_staged(attempt, failure, effects),
            Event::Begun { attempt } => {
                if let Some(task) = self.ahead.remove(&attempt) {
                    self.begin(attempt, task, Kind::Command, effects);
                }
            }
            Event::Withdrawn { attempt, had_waited } => self.on_withdrawn(attempt, had_waited, effects),
            Event::Ready { attempt, endpoint } => {
                self.ready.insert(attempt, endpoint.clone());
                effects.push(Effect::Send(ToManager::Ready { attempt, endpoint }));
            }
            Event::Notice { attempt, message } => {
                if self.has_begun(attempt) && !self.forgotten.contains(&attempt) {
                    self.notices.entry(attempt).or_default().push(message.clone());
                }
                effects.push(Effect::Send(message));
            }
            Event::Computed { attempt, end } => self.on_computed(attempt, end, effects),
            Event::Room { tasks, reason } => self.on_room(tasks, reason, effects),
            // An agent that was never configured ends with its channel too.
            Event::ChannelClosed if self.ends_with_channel || self.slots == 0 => {
                self.exit(Exit::ChannelClosed, effects);
            }
            Event::ChannelClosed => {}
            Event::TakenOver => self.on_taken_over(effects),
            Event::Goodbye => self.exit(Exit::Goodbye, effects),
            Event::Tick => self.on_tick(now, effects),
        }
        self.start_what_fits(now, effects);
    }

    fn exit(&mut self, exit: Exit, effects: &mut Vec<Effect>) {
        self.exited = true;
        self.queue.clear();
        effects.push(Effect::Exit(exit));
    }

    fn on_message(&mut self, message: ToAgent, effects: &mut Vec<Effect>) {
        match message {
            ToAgent::Configure(configure) => self.on_configure(configure, effects),
            ToAgent::Job { job, work } => {
                self.jobs.insert(job);
                if matches!(&work, Work::Command(command) if command.service.is_some()) {
                    self.services.insert(job);
                }
                effects.push(Effect::Prepare { job, work });
            }
            ToAgent::Start { attempt, task, tried, part } => {
                self.on_start(Queued { attempt, task, tried, part, waits: false }, effects);
            }
            ToAgent::Files { set, entries } => effects.push(Effect::Files { set, entries }),
            ToAgent::Piece { stream, failure } => effects.push(Effect::Piece { stream, failure }),
            ToAgent::Recall { attempt } => self.on_recall(attempt, effects),
            ToAgent::Cancel { attempt } => self.on_cancel(attempt, effects),
            ToAgent::Acknowledge { attempt } => {
                self.forget_outcome(attempt);
                effects.push(Effect::Drop { attempt });
            }
            ToAgent::Adopt { attempt, have, .. } => self.on_adopt(attempt, have, effects),
            ToAgent::Forget { attempt } => self.on_forget(attempt, effects),
            ToAgent::Serving { service, endpoints } => effects.push(Effect::Serving { service, endpoints }),
            ToAgent::Retire { attempt } => self.on_retire(attempt, effects),
            ToAgent::Slots { slots } => self.on_slots(slots, effects),
        }
    }

    /// Makes ready for a new manager: it starts again what hasn't begun, and is told of what has.
    fn on_taken_over(&mut self, effects: &mut Vec<Effect>) {
        self.jobs.clear();
        // A cancelled attempt can't go on.
        let is_cancelled = |outcome: &_| matches!(outcome, ToManager::Finished { outcome: Outcome::Cancelled, .. });
        // Cancelled attempts have no result, so `unacknowledged_bytes` stays the same.
        self.unacknowledged.retain(|_, ended| !is_cancelled(&ended.outcome));
        for Queued { attempt, .. } in std::mem::take(&mut self.queue) {
            self.release(attempt, effects);
        }
        // The answer tells whether a command that waited for a slot has just got one.
        effects.extend(self.ahead.keys().map(|attempt| Effect::Withdraw { attempt: *attempt }));
    }

    /// Returns the attempts that the agent holds for a manager that takes over, with their tasks and states.
    pub fn held(&self) -> Vec<(AttemptId, TaskId, HeldState)> {
        let running = self.running.iter().map(|(attempt, run)| match self.stopped.contains(attempt) {
            true => (*attempt, run.task, HeldState::Stops),
            false => (*attempt, run.task, HeldState::Runs),
        });
        let ended = self.unacknowledged.iter().map(|(attempt, ended)| (*attempt, ended.task, HeldState::Ended));
        running.chain(ended).collect()
    }

    fn on_adopt(&mut self, attempt: AttemptId, have: u64, effects: &mut Vec<Effect>) {
        // An attempt that an earlier manager wanted forgotten still ends, but this manager is told of it.
        self.forgotten.remove(&attempt);
        let notices = self.notices.get(&attempt).into_iter().flatten();
        effects.extend(notices.filter(|notice| needs_adoption(notice)).cloned().map(Effect::Send));
        let ended = self.unacknowledged.get(&attempt);
        let (result, then) = ended.map(|ended| (ended.result.clone(), ended.outcome.clone())).unzip();
        effects.push(Effect::SayAgain { attempt, have, result: result.unwrap_or_default(), then });
        if let Some(endpoint) = self.ready.get(&attempt).cloned() {
            effects.push(Effect::Send(ToManager::Ready { attempt, endpoint }));
        }
    }

    fn on_retire(&mut self, attempt: AttemptId, effects: &mut Vec<Effect>) {
        if let Some(task) = self.unqueue(attempt) {
            self.end(attempt, task, Computed::Cancelled, effects);
        } else if self.running.contains_key(&attempt) {
            effects.push(Effect::Retire { attempt });
        }
    }

    fn on_forget(&mut self, attempt: AttemptId, effects: &mut Vec<Effect>) {
        self.forget_outcome(attempt);
        if self.has_begun(attempt) {
            self.forgotten.insert(attempt);
            self.stop(attempt, effects);
        }
        effects.push(Effect::Drop { attempt });
    }

    fn on_configure(&mut self, configure: Configure, effects: &mut Vec<Effect>) {
        self.slots = configure.slots.clamp(1, MAX_SLOTS);
        self.room = self.slots;
        self.lease = Duration::from_millis(configure.lease_ms);
        self.ends_with_channel = configure.ends_with_channel;
        effects.push(Effect::Configure(Configure { slots: self.slots, ..configure }));
        self.repeat_notices(effects);
    }

    /// Sends a new manager the notices that the previous one may have missed.
    fn repeat_notices(&mut self, effects: &mut Vec<Effect>) {
        for (attempt, notices) in std::mem::take(&mut self.notices) {
            effects.extend(notices.iter().filter(|notice| !needs_adoption(notice)).cloned().map(Effect::Send));
            if self.has_begun(attempt) || self.unacknowledged.contains_key(&attempt) {
                self.notices.insert(attempt, notices);
            }
        }
    }

    fn on_slots(&mut self, slots: u32, effects: &mut Vec<Effect>) {
        let was_crowded = self.room < self.slots;
        self.slots = slots.clamp(1, MAX_SLOTS);
        self.room = self.slots;
        // A report of less room may have crossed this message.
        effects.extend(was_crowded.then(|| Effect::Send(ToManager::Room { tasks: self.room, reason: String::new() })));
        effects.push(Effect::Slots(self.slots));
    }

    fn on_room(&mut self, tasks: u32, reason: String, effects: &mut Vec<Effect>) {
        let room = tasks.clamp(1, self.slots.max(1));
        if self.slots > 0 && room != self.room {
            self.room = room;
            effects.push(Effect::Send(ToManager::Room { tasks: room, reason }));
        }
    }

    fn on_start(&mut self, mut queued: Queued, effects: &mut Vec<Effect>) {
        let reason = if self.slots == 0 {
            ProtocolError::NotConfigured
        } else if !self.jobs.contains(&queued.task.job) {
            ProtocolError::UnknownJob
        } else if self.queue.len() >= MAX_QUEUED {
            ProtocolError::QueueFull
        } else {
            if let Part::Command(command) = &queued.part
                && !command.inputs.is_empty()
            {
                effects.push(Effect::Stage { attempt: queued.attempt, sets: command.inputs.clone() });
                self.with_files.insert(queued.attempt);
                queued.waits = true;
            }
            self.queue.push_back(queued);
            return;
        };
        self.exit(Exit::Protocol { reason }, effects);
    }

    fn on_staged(&mut self, attempt: AttemptId, failure: Option<Outcome>, effects: &mut Vec<Effect>) {
        if let Some(outcome) = failure {
            if let Some(task) = self.unqueue(attempt) {
                self.end(attempt, task, Computed::ended(outcome), effects);
            }
        } else if let Some(queued) = self.queue.iter_mut().find(|queued| queued.attempt == attempt) {
            queued.waits = false;
        } else {
            // The attempt was cancelled or given back meanwhile.
            effects.push(Effect::Release { attempt });
        }
    }

    fn release(&mut self, attempt: AttemptId, effects: &mut Vec<Effect>) {
        if self.with_files.remove(&attempt) {
            effects.push(Effect::Release { attempt });
        }
    }

    fn on_recall(&mut self, attempt: AttemptId, effects: &mut Vec<Effect>) {
        if self.ahead.contains_key(&attempt) {
            self.recalled.insert(attempt);
            return effects.push(Effect::Withdraw { attempt });
        }
        let had_waited = self.unqueue(attempt).is_some();
        if had_waited {
            self.release(attempt, effects);
        }
        effects.push(answer_to_recall(attempt, had_waited));
    }

    fn on_withdrawn(&mut self, attempt: AttemptId, had_waited: bool, effects: &mut Vec<Effect>) {
        if had_waited {
            self.ahead.remove(&attempt);
            self.release(attempt, effects);
        }
        if self.recalled.remove(&attempt) {
            effects.push(answer_to_recall(attempt, had_waited));
        } else if let Some(task) = self.ahead.remove(&attempt) {
            // A manager that takes over is told that this command runs. It starts again what hadn't begun.
            self.add_running(attempt, task, Kind::Command);
        }
    }

    fn on_cancel(&mut self, attempt: AttemptId, effects: &mut Vec<Effect>) {
        if let Some(task) = self.unqueue(attempt) {
            self.end(attempt, task, Computed::Cancelled, effects);
        } else if self.has_begun(attempt) {
            self.stop(attempt, effects);
        }
    }

    /// Returns true if an attempt runs or may begin at any moment.
    fn has_begun(&self, attempt: AttemptId) -> bool {
        self.running.contains_key(&attempt) || self.ahead.contains_key(&attempt)
    }

    fn stop(&mut self, attempt: AttemptId, effects: &mut Vec<Effect>) {
        if self.stopped.insert(attempt) {
            effects.push(Effect::Stop { attempt });
        }
    }

    /// Removes an attempt that hasn't begun from the queue and returns its task.
    fn unqueue(&mut self, attempt: AttemptId) -> Option<TaskId> {
        let place = self.queue.iter().position(|queued| queued.attempt == attempt)?;
        self.queue.remove(place).map(|queued| queued.task)
    }

    fn on_computed(&mut self, attempt: AttemptId, end: Computed, effects: &mut Vec<Effect>) {
        let run = self.running.remove(&attempt);
        if let Some(run) = run {
            self.kinds[run.kind as usize] -= 1;
        }
        let task = run.map(|run| run.task).or_else(|| self.ahead.remove(&attempt));
        let Some(task) = task else { return };
        self.stopped.remove(&attempt);
        self.ready.remove(&attempt);
        match &end {
            Computed::Completed { compute, .. } => self.compute = (self.compute * 3 + *compute) / 4,
            Computed::Ended { process: Some(process), .. } if !self.services.contains(&task.job) => {
                self.command = (self.command * 3 + Duration::from_micros(process.wall_us)) / 4;
            }
            _ => {}
        }
        if self.forgotten.remove(&attempt) {
            return self.release(attempt, effects);
        }
        self.end(attempt, task, end, effects);
    }

    fn end(&mut self, attempt: AttemptId, task: TaskId, end: Computed, effects: &mut Vec<Effect>) {
        let finished = |outcome| ToManager::Finished { attempt, outcome, process: None };
        let (result, outcome, follows) = match end {
            Computed::Completed { result, crc, compute } => {
                let bytes = result.len() as u64;
                let compute_us = (compute.as_micros() as u64).max(1);
                (result, finished(Outcome::Completed(ResultSummary { bytes, crc, compute_us })), true)
            }
            Computed::Failed { reason } => (Bytes::new(), finished(Outcome::failed(reason)), false),
            // The outcome follows the last byte of the output, if there was any.
            Computed::Ended { outcome, process, bytes } => {
                (Bytes::new(), ToManager::Finished { attempt, outcome, process }, bytes > 0)
            }
            Computed::Cancelled => (Bytes::new(), finished(Outcome::Cancelled), false),
        };
        effects.push(match follows {
            true => Effect::SendResult { attempt, result: result.clone(), then: outcome.clone() },
            false => Effect::Send(outcome.clone()),
        });
        self.unacknowledged_bytes += result.len() as u64;
        self.unacknowledged.insert(attempt, Unacknowledged { task, result, outcome });
        self.release(attempt, effects);
    }

    fn forget_outcome(&mut self, attempt: AttemptId) {
        self.notices.remove(&attempt);
        if let Some(ended) = self.unacknowledged.remove(&attempt) {
            self.unacknowledged_bytes -= ended.result.len() as u64;
        }
    }

    fn on_tick(&mut self, now: Timestamp, effects: &mut Vec<Effect>) {
        let slept = now.since(self.last_tick) > MAX_TICK * 2;
        self.last_tick = now;
        // After a sleep of its own the agent first reads what arrived meanwhile: the next tick judges.
        if !slept && !self.lease.is_zero() && now.since(self.last_heard) >= self.lease {
            self.exit(Exit::LeaseOver, effects);
        }
    }

    /// Returns when the lease began anew, and how long the agent works on from then. 0: as long as its channel is there.
    pub fn lease(&self) -> (Timestamp, Duration) {
        (self.last_heard, self.lease)
    }

    /// Returns true if commands run or are about to run in all slots and more wait for each. News of those that end can wait then.
    pub fn has_plenty(&self) -> bool {
        let slots = self.room as usize;
        self.kinds[Kind::Command as usize] + self.ahead.len() >= slots && self.queue.len() >= slots * PLENTY
    }

    /// Returns the number of running attempts that take a slot.
    pub fn running(&self) -> usize {
        self.running.len() - self.kinds[Kind::Replica as usize]
    }

    /// Returns the number of outcomes that the manager hasn't acknowledged.
    pub fn unacknowledged(&self) -> usize {
        self.unacknowledged.len()
    }
}

/// Returns true if a manager ignores this notice until it has adopted the attempt.
fn needs_adoption(notice: &ToManager) -> bool {
    matches!(notice, ToManager::Kept(_))
}

fn answer_to_recall(attempt: AttemptId, had_waited: bool) -> Effect {
    Effect::Send(if had_waited { ToManager::Recalled { attempt } } else { ToManager::AlreadyStarted { attempt } })
}

#[cfg(test)]
mod tests;
