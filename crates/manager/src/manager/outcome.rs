//! Handles what workers say of attempts, and decides what the end of an attempt means for its task.

use std::time::Duration;

use titan_proto::command::ProcessEnd;
use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::{Fault, Outcome, ResultSummary, ToAgent, ToManager};

use super::Manager;
use crate::effect::{Effect, Kept, Record, Report, TaskEnd};
use crate::event::WorkerId;
use crate::saved::{Saved, Tried};
use crate::state::jobs::TaskState;
use crate::worker::{Attempt, Load, Phase};

impl Manager {
    pub(super) fn on_message(&mut self, worker: WorkerId, message: ToManager) {
        if self.workers.get(worker).is_none() {
            // The last messages of a lost worker count for nothing.
            if let ToManager::Finished { attempt, .. } = message
                && !self.workers.attempts().contains_key(&attempt)
            {
                self.effects.push(Effect::Discard { attempt });
            }
            return;
        }
        match message {
            ToManager::Started { attempt } => self.on_started(worker, attempt),
            ToManager::Finished { attempt, outcome, process } => self.on_finished(worker, attempt, outcome, process),
            ToManager::Recalled { attempt } => self.on_recalled(worker, attempt),
            ToManager::AlreadyStarted { attempt } => {
                if self.workers.note_started(worker, attempt, self.now).is_some_and(|it| it.phase == Phase::Recalling) {
                    self.workers.set_phase(attempt, Phase::Running);
                }
            }
            // The driver itself handles files, and what people are told.
            ToManager::Want { .. }
            | ToManager::Holds { .. }
            | ToManager::Left { .. }
            | ToManager::Wrote { .. }
            | ToManager::Kept(_)
            | ToManager::Checkpoint { .. }
            | ToManager::Warning { .. } => {}
            ToManager::Gpus(status) => {
                self.workers.set_gpus(worker, &status);
                self.queue.request_review();
            }
            ToManager::Ready { attempt, endpoint } => self.on_ready(worker, attempt, endpoint),
            ToManager::Room { tasks, reason } => self.on_room(worker, tasks, reason),
            ToManager::Load { load_hundredths, free_memory_bytes } => {
                self.workers.set_load(worker, Load { load_hundredths, free_memory_bytes });
            }
        }
    }

    fn on_started(&mut self, worker: WorkerId, attempt: AttemptId) {
        let held = self.workers.note_started(worker, attempt, self.now);
        let Some(Attempt { task, .. }) = held.filter(|held| held.phase.is_live()) else { return };
        self.workers.set_phase(attempt, Phase::Running);
        self.effects.push(Effect::Report(Report::Started { task, attempt, host: self.workers[&worker].host }));
        // This record would slow down short tasks.
        if !self.jobs[task.job].pace.is_short() {
            self.save(Saved::Running { attempt, elapsed: Duration::ZERO });
        }
    }

    /// Changes the number of tasks for which a worker has room. Attempts that it holds beyond that wait there, and may be asked back.
    fn on_room(&mut self, worker: WorkerId, tasks: u32, reason: String) {
        let slots = self.workers[&worker].capacity.slots;
        let room = tasks.clamp(1, slots);
        self.workers.set_room(worker, room);
        if room < slots {
            let host = self.workers[&worker].host;
            self.effects.push(Effect::Report(Report::Crowded { host, room, slots, reason }));
        }
    }

    fn on_recalled(&mut self, worker: WorkerId, attempt: AttemptId) {
        // An agent that has said that the attempt runs can't give it back. That agent is wrong, and the attempt may still run.
        if self.workers.attempt_on(worker, attempt).is_none_or(|held| held.since.is_some()) {
            return;
        }
        let held = self.release(attempt);
        self.note_over(attempt);
        self.never_began(held.task, attempt);
        if held.phase.is_live() {
            self.jobs.remove_attempt(held.task, attempt);
            self.wait_again(held.task);
        } else {
            self.release_leftover(held.task, attempt);
        }
    }

    /// Takes back the count of an attempt that never began. An attempt that an earlier manager started stays counted.
    fn never_began(&mut self, task: TaskId, attempt: AttemptId) {
        if attempt.epoch == self.config.epoch && !self.jobs.state(task).is_final() {
            self.jobs[task].tried -= 1;
        }
    }

    fn on_finished(&mut self, worker: WorkerId, attempt: AttemptId, outcome: Outcome, process: Option<ProcessEnd>) {
        let host = self.workers[&worker].host;
        let held = self.workers.attempt_on(worker, attempt);
        let was_leaving = held.is_some_and(|held| self.services.is_leaving(held.task.job, attempt));
        if held.is_some() {
            self.release(attempt);
        }
        if let Some(Attempt { task, phase, since, .. }) = held.filter(|held| held.phase.is_live()) {
            if let (Outcome::Completed(_), Some(since)) = (&outcome, since) {
                self.jobs.note_pace(task.job, self.now.since(since));
            }
            if outcome == Outcome::Cancelled && phase != Phase::Running {
                self.never_began(task, attempt);
            }
            // A replica is stopped only when nothing needs it, or when another one takes its place.
            let was_stopped = self.is_stopping() || phase == Phase::Stopping || self.services.contains(task.job);
            let tried = Tried { task, attempt, host, process };
            if let Outcome::Failed { fault: Fault::Preempted, .. } = outcome {
                // Any other task would be preempted there too.
                self.workers.end_allocation(worker, self.now);
            }
            if was_leaving && !self.services.is_retired(task.job) {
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
            if !self.workers.attempts().contains_key(&attempt) {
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
        let is_replaced = self.services.contains(tried.task.job) && !self.services.is_retired(tried.task.job);
        match outcome {
            Outcome::Completed(_) if is_replaced => self.give_back(tried),
            Outcome::Completed(summary) => self.on_success(tried, summary),
            Outcome::Failed { fault: Fault::Inputs, .. } if self.retries.count_move(tried.task) => {
                self.give_back(tried);
            }
            Outcome::Failed { fault: fault @ (Fault::Busy | Fault::Preempted), .. } => {
                let Tried { task, attempt, host, .. } = tried;
                let is_preempted = fault == Fault::Preempted;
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
        self.jobs.remove_attempt(task, attempt);
        self.wait_again(task);
        self.save_retries(task);
    }

    fn on_success(&mut self, tried: Tried, summary: ResultSummary) {
        let Tried { task, attempt, host, process } = tried;
        self.jobs.clear_lacks(task.job, host);
        if self.quarantines.clear(host) {
            self.save(self.quarantines.saved(host, self.now));
        }
        self.effects.push(Effect::Keep { attempt, task, is_empty: summary.bytes == 0 });
        let kept = Kept { task, attempt, host, process, summary };
        match self.jobs[task.job].spec.commits {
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
        let before = self.finish_task(task, state);
        self.leave_workers(task, before, kept.map(|tried| tried.attempt));
        let last = kept.or(self.retries.remove(task));
        let end = TaskEnd {
            task,
            state: self.lifecycle(task),
            attempt: last.map(|tried| tried.attempt),
            attempts: self.jobs[task].tried,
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

    /// Puts a task into a final state, and releases the services of its job if it was the last. Returns its previous state.
    pub(super) fn finish_task(&mut self, task: TaskId, state: TaskState) -> TaskState {
        let before = self.jobs.finish(task, state);
        if self.jobs[task.job].is_over() {
            self.services.remove_user(task.job, &self.jobs[task.job].spec.after);
        }
        before
    }

    /// Withdraws a task that needs no worker any more, and stops all attempts that it had other than the one that counted.
    pub(super) fn leave_workers(&mut self, task: TaskId, before: TaskState, counted: Option<AttemptId>) {
        self.withdraw(task);
        self.release_from_holds(task);
        for attempt in before.live().filter(|&attempt| Some(attempt) != counted) {
            self.workers.cancel(attempt, &mut self.effects);
            self.note_unready(task, attempt);
        }
    }

    /// Notes that an attempt is over, so that a manager that resumes the batch needn't wait for it.
    pub(super) fn note_over(&mut self, attempt: AttemptId) {
        self.effects.push(Effect::Record(Record::Over { attempt }));
    }

    /// Forgets an attempt that its worker doesn't hold any more.
    pub(super) fn release(&mut self, attempt: AttemptId) -> Attempt {
        let held = self.workers.release(attempt, &self.jobs);
        self.note_unready(held.task, attempt);
        held
    }
}
