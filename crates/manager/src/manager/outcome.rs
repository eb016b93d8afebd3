//! Handles what workers say of attempts, and decides what the end of an attempt means for its task.

use std::time::Duration;

use titan_proto::command::ProcessEnd;
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::message::{Fault, GpuStatus, MAX_REASON_CHARS, Outcome, ResultSummary, ToAgent, ToManager};

use super::Manager;
use crate::effect::{Effect, Kept, Record, Report, TaskEnd};
use crate::event::WorkerId;
use crate::task::{TaskState, Tried, Turn};
use crate::worker::{Attempt, Load, Phase};

/// Number of times that the inputs of a task have to move before that counts as its failure.
pub(super) const MAX_MOVES: u32 = 10;

impl Manager {
    pub(super) fn on_message(&mut self, worker: WorkerId, message: ToManager) {
        if self.workers.get(worker).is_none() {
            // The last messages of a lost worker count for nothing.
            if let ToManager::Finished { attempt, .. } = message
                && !self.attempts.contains_key(&attempt)
            {
                self.effects.push(Effect::Discard { attempt });
            }
            return;
        }
        match message {
            ToManager::Started { attempt } => self.on_started(worker, attempt),
            ToManager::Finished { attempt, outcome, process } => self.on_finished(worker, attempt, outcome, process),
            ToManager::Recalled { attempt } => self.on_recalled(worker, attempt),
            ToManager::AlreadyStarted { attempt } => self.on_already_started(worker, attempt),
            // The driver itself handles files, and what people are told.
            ToManager::Want { .. }
            | ToManager::Holds { .. }
            | ToManager::Left { .. }
            | ToManager::Wrote { .. }
            | ToManager::Kept(_)
            | ToManager::Checkpoint { .. }
            | ToManager::Warning { .. } => {}
            ToManager::Gpus(GpuStatus { total, occupied, reason }) => {
                let reason = reason.chars().take(MAX_REASON_CHARS).collect();
                self.workers.change(worker, |worker| {
                    (worker.capacity.gpus, worker.occupied_gpus) = (Some(total), (occupied, reason));
                });
                self.recheck = true;
            }
            ToManager::Ready { attempt, endpoint } => self.on_ready(worker, attempt, endpoint),
            ToManager::Room { tasks, reason } => self.on_room(worker, tasks, reason),
            ToManager::Load { load_hundredths, free_memory_bytes } => {
                self.workers.change(worker, |worker| worker.load = Some(Load { load_hundredths, free_memory_bytes }));
            }
        }
    }

    fn on_started(&mut self, worker: WorkerId, attempt: AttemptId) {
        let now = self.now;
        let Some(held) = self.held_mut(worker, attempt) else { return };
        held.since.get_or_insert(now);
        if held.phase.is_live() {
            let task = held.task;
            self.set_phase(attempt, Phase::Running);
            let host = self.workers[&worker].host;
            self.effects.push(Effect::Report(Report::Started { task, attempt, host }));
            self.save_start(attempt, task.job);
        }
    }

    /// Changes the number of tasks for which a worker has room. Attempts that it holds beyond that wait there, and may be asked back.
    fn on_room(&mut self, worker: WorkerId, tasks: u32, reason: String) {
        let slots = self.workers[&worker].capacity.slots;
        let room = tasks.clamp(1, slots);
        self.workers.change(worker, |worker| worker.room = room);
        if room < slots {
            let host = self.workers[&worker].host;
            self.effects.push(Effect::Report(Report::Crowded { host, room, slots, reason }));
        }
    }

    fn on_already_started(&mut self, worker: WorkerId, attempt: AttemptId) {
        let now = self.now;
        let Some(held) = self.held_mut(worker, attempt) else { return };
        held.since.get_or_insert(now);
        if held.phase == Phase::Recalling {
            self.set_phase(attempt, Phase::Running);
        }
    }

    fn on_recalled(&mut self, worker: WorkerId, attempt: AttemptId) {
        // An agent that has said that the attempt runs can't give it back. That agent is wrong, and the attempt may still run.
        if self.held_mut(worker, attempt).is_none_or(|held| held.since.is_some()) {
            return;
        }
        let held = self.release(attempt);
        self.note_over(attempt);
        self.never_began(held.task, attempt);
        if held.phase.is_live() {
            self.detach(held.task, attempt);
            self.wait_again(held.task);
        } else {
            self.release_leftover(held.task, attempt);
        }
    }

    /// Takes back the count of an attempt that never began. An attempt that an earlier manager started stays counted.
    fn never_began(&mut self, task: TaskId, attempt: AttemptId) {
        if attempt.epoch == self.config.epoch && !self.task(task).state.is_final() {
            self.task_mut(task).tried -= 1;
        }
    }

    fn on_finished(&mut self, worker: WorkerId, attempt: AttemptId, outcome: Outcome, process: Option<ProcessEnd>) {
        let host = self.workers[&worker].host;
        let held = self.held_mut(worker, attempt).map(|held| *held);
        let was_leaving = held.is_some_and(|held| self.is_leaving(held.task.job, attempt));
        if held.is_some() {
            self.release(attempt);
        }
        if let Some(Attempt { task, phase, since, .. }) = held.filter(|held| held.phase.is_live()) {
            if let (Outcome::Completed(_), Some(since)) = (&outcome, since) {
                self.note_pace(task.job, self.now.since(since));
            }
            if outcome == Outcome::Cancelled && phase != Phase::Running {
                self.never_began(task, attempt);
            }
            // A replica is stopped only when nothing needs it, or when another one takes its place.
            let was_stopped = self.is_stopping() || phase == Phase::Stopping || self.is_service(task.job);
            let tried = Tried { task, attempt, host, process };
            if let Outcome::Failed { fault: Fault::Preempted, .. } = outcome {
                // Any other task would be preempted there too.
                let now = self.now;
                self.workers.change(worker, |worker| worker.until = worker.until.map(|until| until.min(now)));
            }
            if was_leaving && !self.is_retired(task.job) {
                // The exit status of a replica that was told to make way is not a failure of the service.
                self.give_back(tried);
            } else {
                self.on_live_outcome(tried, outcome, was_stopped);
            }
        } else {
            if let Some(Attempt { task, since: None, .. }) = held
                && outcome == Outcome::Cancelled
            {
                self.never_began(task, attempt);
            }
            // The result stays if another worker holds that attempt, because it is that worker's.
            if !self.attempts.contains_key(&attempt) {
                self.effects.push(Effect::Discard { attempt });
            }
            self.effects.push(Effect::Report(Report::Late { attempt, host }));
            if let Some(Attempt { task, .. }) = held {
                self.release_leftover(task, attempt);
            }
        }
        self.effects.push(Effect::Send { worker, message: ToAgent::Acknowledge { attempt } });
    }

    fn on_live_outcome(&mut self, tried: Tried, outcome: Outcome, was_stopped: bool) {
        let is_replaced = self.is_service(tried.task.job) && !self.is_retired(tried.task.job);
        match outcome {
            Outcome::Completed(_) if is_replaced => self.give_back(tried),
            Outcome::Completed(summary) => self.on_success(tried, summary),
            Outcome::Failed { fault: Fault::Inputs, .. } if self.may_look_again(tried.task) => self.give_back(tried),
            Outcome::Failed { fault: fault @ (Fault::Busy | Fault::Preempted), .. } => {
                let (Tried { task, attempt, host, .. }, is_preempted) = (tried, fault == Fault::Preempted);
                if !is_preempted {
                    self.never_began(task, attempt);
                }
                self.effects.push(Effect::Report(Report::Requeued { task, host, is_preempted }));
                self.give_back(tried);
            }
            Outcome::Failed { reason, fault, result } => {
                self.on_attempt_failed(tried, fault, &reason, result.is_some());
            }
            Outcome::Cancelled if was_stopped => self.give_back(tried),
            Outcome::Cancelled => {
                self.on_attempt_failed(tried, Fault::Task, "the agent cancelled the task unexpectedly", false);
            }
        }
    }

    /// Drops an attempt whose end says nothing of its task. The task waits again.
    fn give_back(&mut self, Tried { task, attempt, .. }: Tried) {
        self.effects.push(Effect::Discard { attempt });
        self.note_over(attempt);
        self.detach(task, attempt);
        self.wait_again(task);
        self.save_retries(task);
    }

    /// Counts that the inputs of a task had moved. Returns true if they are listed again. The number is bounded, so
    /// that a task doesn't wait for ever when somebody writes there all the time.
    fn may_look_again(&mut self, task: TaskId) -> bool {
        let trouble = self.troubles.entry(task).or_default();
        trouble.moves += 1;
        trouble.moves < MAX_MOVES
    }

    fn on_success(&mut self, tried: Tried, summary: ResultSummary) {
        let Tried { task, attempt, host, process } = tried;
        self.jobs[task.job.0 as usize].lacks.remove(&host);
        self.clear_host_faults(host);
        self.effects.push(Effect::Keep { attempt, task, is_empty: summary.bytes == 0 });
        let kept = Kept { task, attempt, host, process, summary };
        match self.job(task.job).spec.commits {
            true => self.commit(kept),
            false => self.complete(kept),
        }
    }

    pub(super) fn complete(&mut self, kept: Kept) {
        let Kept { task, attempt, host, process, summary } = kept;
        self.end_task(task, TaskState::Completed, Some(kept.into()), None, Some(summary));
        let compute = Duration::from_micros(summary.compute_us);
        self.effects.push(Effect::Report(Report::Completed { task, attempt, host, compute, process }));
    }

    pub(super) fn fail_task(&mut self, task: TaskId, reason: String, kept: Option<Tried>) {
        self.end_task(task, TaskState::Failed, kept, Some(reason), None);
    }

    /// Ends a replica of a service that isn't needed any more and doesn't run.
    pub(super) fn end_unrun(&mut self, task: TaskId) {
        self.end_task(task, TaskState::Completed, None, None, None);
    }

    pub(super) fn cancel_task(&mut self, task: TaskId, reason: Option<String>) {
        self.end_task(task, TaskState::Cancelled, None, reason, None);
    }

    /// Puts a task into a final state, records that if the journal gets an entry for it, and tells the job's sink. `kept`
    /// is the attempt whose result is kept.
    fn end_task(
        &mut self,
        task: TaskId,
        state: TaskState,
        kept: Option<Tried>,
        reason: Option<String>,
        summary: Option<ResultSummary>,
    ) {
        assert!(state.is_final(), "{task} ends as {state:?}");
        self.leave_workers(task, state, kept.map(|tried| tried.attempt));
        self.count_ended(task, state);
        let last_failed = self.troubles.remove(&task).and_then(|trouble| trouble.last_failed);
        let last = kept.or(last_failed);
        let end = TaskEnd {
            task,
            state: self.lifecycle(task),
            attempt: last.map(|tried| tried.attempt),
            attempts: self.task(task).tried,
            host: last.map(|tried| tried.host),
            has_result: kept.is_some(),
            process: last.and_then(|tried| tried.process),
            reason,
        };
        if end.is_noted() {
            self.effects.push(Effect::Record(Record::Ended { end: end.clone(), summary }));
        }
        self.effects.push(Effect::Deliver(end));
    }

    /// Puts a task into a state in which it needs no worker, and stops all attempts other than the one that counted.
    pub(super) fn leave_workers(&mut self, task: TaskId, state: TaskState, counted: Option<AttemptId>) {
        let before = std::mem::replace(&mut self.task_mut(task).state, state);
        assert!(!before.is_final(), "{task} goes from {before:?} to {state:?}");
        self.withdraw(task);
        self.release_from_holds(task);
        for attempt in before.live().filter(|&attempt| Some(attempt) != counted) {
            self.set_phase(attempt, Phase::Cancelling);
            let worker = self.attempts[&attempt].worker;
            self.effects.push(Effect::Send { worker, message: ToAgent::Cancel { attempt } });
            self.note_unready(task, attempt);
        }
    }

    pub(super) fn count_ended(&mut self, task: TaskId, state: TaskState) {
        match state {
            TaskState::Completed => self.ended.completed += 1,
            TaskState::Failed => self.ended.failed += 1,
            _ => self.ended.cancelled += 1,
        }
        let job = &mut self.jobs[task.job.0 as usize];
        job.ended += 1;
        let is_bad = state != TaskState::Completed;
        // A service is spoiled only when too few replicas are left, so each of them is looked at.
        let is_first_bad = is_bad && (job.spoiled.is_none() || job.spec.service.is_some());
        if is_first_bad {
            job.spoiled = Some(task.index);
        }
        let is_over = job.is_over();
        if !job.dependents.is_empty() {
            self.just_ended.push(Turn::Task(task));
            self.just_ended.extend((is_first_bad || is_over).then_some(Turn::Job(task.job)));
        }
        if is_over {
            self.note_job_over(task.job);
        }
    }

    /// Notes that an attempt is over, so that a manager that resumes the batch needn't wait for it.
    pub(super) fn note_over(&mut self, attempt: AttemptId) {
        self.effects.push(Effect::Record(Record::Over { attempt }));
    }

    pub(super) fn detach(&mut self, task: TaskId, attempt: AttemptId) {
        let state = self.task(task).state.without(attempt);
        self.task_mut(task).state = state;
    }

    /// Returns the attempt, if that worker holds it.
    fn held_mut(&mut self, worker: WorkerId, attempt: AttemptId) -> Option<&mut Attempt> {
        self.attempts.get_mut(&attempt).filter(|held| held.worker == worker)
    }

    /// Notes how long a task of that job took.
    pub(super) fn note_pace(&mut self, job: JobId, span: Duration) {
        let pace = &mut self.jobs[job.0 as usize].pace;
        let before = pace.depth();
        pace.add(span);
        let after = pace.depth();
        if after != before {
            *self.depths.entry(after).or_default() += 1;
            if let Some(jobs) = self.depths.get_mut(&before).filter(|jobs| **jobs > 1) {
                *jobs -= 1;
            } else {
                self.depths.remove(&before);
            }
        }
    }

    /// Forgets an attempt that its worker doesn't hold any more.
    pub(super) fn release(&mut self, attempt: AttemptId) -> Attempt {
        let held = self.attempts.remove(&attempt).expect("only held attempts are released");
        self.note_unready(held.task, attempt);
        let was_recalled = u32::from(held.phase == Phase::Recalling);
        self.recalling -= was_recalled;
        let request = &self.jobs[held.task.job.0 as usize].spec.request;
        self.workers.change(held.worker, |worker| {
            worker.attempts.remove(&attempt);
            worker.recalled -= was_recalled;
            if !held.has_ended {
                worker.used.remove(request);
            }
        });
        held
    }
}
