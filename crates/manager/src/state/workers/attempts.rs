//! The attempts that workers hold.

use titan_collections::{SortedMap, SortedSet};
use titan_proto::id::{AttemptId, Epoch, TaskId};
use titan_proto::message::ToAgent;
use titan_proto::time::Timestamp;

use super::Workers;
use crate::effect::Effect;
use crate::event::{Request, WorkerId};
use crate::state::jobs::Jobs;
use crate::worker::{Attempt, Phase, Worker};

impl Workers {
    pub(crate) fn attempts(&self) -> &SortedMap<AttemptId, Attempt> {
        &self.attempts
    }

    pub(crate) fn attempt(&self, attempt: AttemptId) -> &Attempt {
        &self.attempts[&attempt]
    }

    /// Returns an attempt if this worker holds it.
    pub(crate) fn attempt_on(&self, worker: WorkerId, attempt: AttemptId) -> Option<Attempt> {
        self.attempts.get(&attempt).copied().filter(|held| held.worker == worker)
    }

    pub(crate) fn attempts_where(&self, is_wanted: impl Fn(&Attempt) -> bool) -> Vec<AttemptId> {
        self.attempts.iter().filter(|(_, held)| is_wanted(held)).map(|(attempt, _)| *attempt).collect()
    }

    pub(crate) fn attempts_of(&self, worker: &Worker) -> impl Iterator<Item = &Attempt> {
        worker.attempts.iter().map(|attempt| &self.attempts[attempt])
    }

    /// Returns the attempts that have started since the last tick, each with its start time.
    pub(crate) fn started_since_tick(&self) -> impl Iterator<Item = (AttemptId, Timestamp)> {
        let starts = self.attempts.iter().filter_map(|(attempt, held)| Some((*attempt, held.since?)));
        starts.filter(|(_, since)| Some(*since) >= self.last_tick)
    }

    /// Returns the worker of an attempt, unless it is just being removed.
    pub(crate) fn holder(&self, attempt: AttemptId) -> Option<&Worker> {
        self.get(self.attempts.get(&attempt)?.worker)
    }

    /// Returns true if the worker of an attempt is HEALTHY.
    pub(crate) fn is_heard(&self, attempt: AttemptId) -> bool {
        self.holder(attempt).is_some_and(Worker::is_healthy)
    }

    pub(crate) fn newest_attempt(&self, epoch: Epoch) -> AttemptId {
        AttemptId { epoch, number: self.started }
    }

    pub(crate) fn recalling(&self) -> u32 {
        self.recalling
    }

    /// Gives a worker a new attempt. Also returns true if the worker does not know the job yet.
    pub(crate) fn start(
        &mut self,
        epoch: Epoch,
        task: TaskId,
        worker: WorkerId,
        request: &Request,
    ) -> (AttemptId, bool) {
        self.started += 1;
        let attempt = self.newest_attempt(epoch);
        self.picked(worker);
        self.attempts.insert(attempt, Attempt { task, worker, phase: Phase::Scheduled, since: None, has_ended: false });
        let is_new_job = self.change(worker, |holder| {
            holder.attempts.insert(attempt);
            holder.used.add(request);
            holder.jobs.insert(task.job)
        });
        (attempt, is_new_job.expect("the worker is connected"))
    }

    /// Adds an attempt of an earlier manager.
    pub(crate) fn adopt(&mut self, attempt: AttemptId, held: Attempt, request: &Request) {
        self.attempts.insert(attempt, held);
        self.change(held.worker, |holder| {
            holder.attempts.insert(attempt);
            if !held.has_ended {
                holder.used.add(request);
            }
        });
    }

    /// Forgets an attempt that its worker doesn't hold any more.
    pub(crate) fn release(&mut self, attempt: AttemptId, jobs: &Jobs) -> Attempt {
        let held = self.attempts.remove(&attempt).expect("only held attempts are released");
        let was_recalled = u32::from(held.phase == Phase::Recalling);
        self.recalling -= was_recalled;
        self.change(held.worker, |worker| {
            worker.attempts.remove(&attempt);
            worker.recalled -= was_recalled;
            if !held.has_ended {
                worker.used.remove(&jobs[held.task.job].spec.request);
            }
        });
        held
    }

    /// Records a worker's report that an attempt has started. Returns the attempt if this worker holds it.
    pub(crate) fn note_started(&mut self, worker: WorkerId, attempt: AttemptId, now: Timestamp) -> Option<Attempt> {
        let held = self.attempts.get_mut(&attempt).filter(|held| held.worker == worker)?;
        held.since.get_or_insert(now);
        Some(*held)
    }

    /// Asks for those of these attempts back that haven't begun.
    pub(crate) fn recall(&mut self, attempts: impl IntoIterator<Item = AttemptId>, effects: &mut Vec<Effect>) {
        for attempt in attempts {
            let Attempt { phase, worker, .. } = self.attempts[&attempt];
            if phase == Phase::Scheduled {
                self.set_phase(attempt, Phase::Recalling);
                effects.push(Effect::Send { worker, message: ToAgent::Recall { attempt } });
            }
        }
    }

    /// Stops an attempt whose outcome no longer counts.
    pub(crate) fn cancel(&mut self, attempt: AttemptId, effects: &mut Vec<Effect>) {
        self.set_phase(attempt, Phase::Cancelling);
        effects.push(Effect::Send { worker: self.attempts[&attempt].worker, message: ToAgent::Cancel { attempt } });
    }

    pub(crate) fn set_phase(&mut self, attempt: AttemptId, phase: Phase) {
        let held = self.attempts.get_mut(&attempt).expect("only held attempts have a phase");
        let before = std::mem::replace(&mut held.phase, phase);
        let was = u32::from(before == Phase::Recalling);
        let is = u32::from(phase == Phase::Recalling);
        if was != is {
            self.recalling = self.recalling + is - was;
            let id = held.worker;
            self.change(id, |worker| worker.recalled = worker.recalled + is - was);
        }
    }

    /// Panics if the workers and the attempts contradict each other.
    pub(crate) fn check(&self, epoch: Epoch) {
        self.check_order();
        for (id, attempt) in &self.attempts {
            let worker = self.get(attempt.worker).unwrap_or_else(|| panic!("{id} is held by nobody"));
            assert!(worker.attempts.contains(id), "{id} is unknown to its worker");
            assert!(id.epoch != epoch || id.number <= self.started, "{id} was never given out");
        }
        let is_recalled = |attempt: &&Attempt| attempt.phase == Phase::Recalling;
        let recalling = self.attempts.values().filter(is_recalled).count();
        assert_eq!(self.recalling as usize, recalling, "attempts that were asked back");
        let mut seen: SortedSet<AttemptId> = SortedSet::new();
        for (id, worker) in self.iter() {
            let recalled = self.attempts_of(worker).filter(is_recalled).count();
            assert_eq!(worker.recalled as usize, recalled, "what {id:?} was asked for");
            for attempt in &worker.attempts {
                assert!(seen.insert(*attempt), "{attempt} is held twice");
                assert_eq!(self.attempts[attempt].worker, id, "{attempt}");
            }
        }
        assert_eq!(seen.len(), self.attempts.len(), "attempts without a worker");
    }
}
