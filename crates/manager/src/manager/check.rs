//! Checks every cross-reference of the state. Tests call this after each step.

use titan_proto::id::TaskId;

use super::Manager;
use crate::pace::MAX_DEPTH;
use crate::room::Used;
use crate::state::hosts::HostState;
use crate::state::jobs::TaskState;
use crate::worker::{Phase, Worker};

impl Manager {
    /// Panics at the first contradiction in the state, and names it.
    pub fn check(&self) {
        self.jobs.check();
        self.queue.check();
        self.workers.check(self.config.epoch);
        self.check_attempts();
        self.check_workers();
        self.jobs.ids().flat_map(|job| self.jobs.tasks(job)).for_each(|task| self.check_task(task));
        for (host, _) in self.quarantines.iter() {
            assert!(!self.is_needed(host), "{host:?} is in quarantine, and nobody else can do what waits");
        }
        for &(_, task) in self.retries.delayed() {
            assert!(self.retries.is_delayed(task), "a task waits that needn't");
        }
        self.check_services();
    }

    fn check_services(&self) {
        for job in self.services.ids() {
            for attempt in self.services.attempts(job) {
                assert!(self.is_live(attempt), "{attempt} is ready or leaving, but not live");
                assert_eq!(self.workers.attempt(attempt).task.job, job, "the service of {attempt}");
            }
            for task in self.jobs.tasks(job) {
                let staying = self.jobs.state(task).live().filter(|attempt| self.is_staying(*attempt)).count();
                assert!(staying <= 1, "{task} has a surplus copy on a healthy worker");
            }
        }
        for (task, _) in self.services.suspended() {
            assert!(!self.jobs.state(task).is_over(), "{task} is suspended and over");
            let waits = self.queue.contains(task) || self.retries.is_delayed(task);
            assert!(!waits, "{task} is suspended and waits to start");
        }
    }

    fn check_attempts(&self) {
        for (id, held) in self.workers.attempts() {
            let counts = self.jobs.state(held.task).live().any(|live| live == *id);
            assert_eq!(counts, held.phase.is_live(), "{id} is {:?}, its task disagrees", held.phase);
            let host = self.workers[&held.worker].host;
            let is_excluded = self.retries.excluded_hosts(held.task).is_some_and(|hosts| hosts.contains_key(&host));
            assert!(!counts || !is_excluded, "{} is on {host:?}, which lacks what it needs", held.task);
            let is_queued = held.phase == Phase::Scheduled && !self.services.contains(held.task.job);
            assert!(!is_queued || !self.is_draining(host), "{id} is queued on a draining host");
            assert!(!is_queued || !self.controls.is_paused, "{id} is queued although the batch is paused");
            assert!(!is_queued || !self.uses_moving_service(held.task.job), "{id} is queued while its service moves");
        }
    }

    fn check_workers(&self) {
        let expected = self.hosts.values().filter(|state| state.is_expected()).count() as u64;
        assert_eq!(self.hosts.expected(), expected, "hosts that are there, or may be");
        for (id, worker) in self.workers.iter() {
            assert_eq!(self.hosts[&worker.host], HostState::Up(id), "{id:?}'s host");
            let most = worker.capacity.slots * (1 + MAX_DEPTH);
            // Adopted attempts don't count here, because they may have ended long ago.
            let held = worker.attempts.iter().filter(|attempt| attempt.epoch == self.config.epoch).count();
            let is_resized = self.controls.slots.contains_key(&worker.host);
            assert!(held <= most as usize || is_resized, "{id:?} holds {held} with {} slots", worker.capacity.slots);
            self.check_capacity(worker);
        }
    }

    fn check_capacity(&self, worker: &Worker) {
        let mut used = Used::default();
        let mut asked = 0;
        let host = worker.host;
        for attempt in worker.attempts.iter().filter(|attempt| !self.workers.attempt(**attempt).has_ended) {
            let task = self.workers.attempt(*attempt).task;
            let request = &self.jobs[task.job].spec.request;
            used.add(request);
            asked += request.cpus;
            assert!(worker.capacity.meets(request), "{host:?} can't have {attempt} of {task}");
        }
        assert_eq!(worker.used, used, "what is taken of {host:?}");
        assert!(used.memory_bytes <= worker.capacity.memory_bytes, "{host:?}'s memory");
        assert!(
            used.resources.iter().all(|(name, &number)| number <= worker.capacity.of(name)),
            "{host:?}'s resources"
        );
        let has_queue = worker.queued() > 0 && used.large == 0;
        assert!(has_queue || asked <= worker.capacity.most_cores(), "{host:?} has fewer cores than {asked}");
    }

    fn check_task(&self, task: TaskId) {
        let state = self.jobs.state(task);
        let waits = self.queue.contains(task);
        match state {
            TaskState::Pending => self.check_pending(task, waits),
            TaskState::Live(_) => {
                assert!(state.live().all(|attempt| self.workers.attempt(attempt).task == task), "{task}'s attempts");
                let running = state.live().filter(|attempt| !self.workers.attempt(*attempt).has_ended).count();
                assert!(running <= 1 || self.jobs.may_run_twice(task), "{task} runs twice");
                assert!(running == 0 || !self.fencing.waits_for_agent(task), "{task} is held though it runs");
                let silent = |attempt| !self.workers.is_heard(attempt);
                assert!(!waits || state.live().all(silent), "{task} waits though a healthy worker has it");
                assert!(self.jobs[task].tried > 0, "{task} was never tried");
            }
            TaskState::Committing => {
                assert!(self.jobs.commits().contains_key(&task), "{task} is committed by nobody");
                assert!(!waits && self.jobs[task.job].spec.commits, "{task} has nothing to commit, or waits");
            }
            TaskState::Completed | TaskState::Failed | TaskState::Cancelled => {}
        }
        let is_forgotten =
            !waits && !self.retries.is_delayed(task) && !self.retries.contains(task) && !self.is_held(task);
        assert!(!state.is_final() || is_forgotten, "{task} is over and still waits");
    }

    /// Checks that a PENDING task waits in exactly one way: in the queue, or until it may be tried again, or for
    /// others. The last means a lost agent's end, another task, or both.
    fn check_pending(&self, task: TaskId, waits: bool) {
        let held = self.is_held(task);
        let waits_for_others = !self.jobs.may_begin(task);
        let is_delayed = self.retries.is_delayed(task);
        assert!(!is_delayed || !held, "{task} waits in two places");
        assert_ne!(waits, held || waits_for_others || is_delayed, "{task} is PENDING and waits {waits}");
        assert!(!self.is_stopping() || self.is_awaited(task), "{task} is PENDING though nothing more starts");
    }
}
