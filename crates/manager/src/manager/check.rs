//! Checks every cross-reference of the state. Tests call this after each step.

use titan_collections::SortedSet;
use titan_proto::id::{AttemptId, JobId, TaskId};

use super::{Ended, Manager};
use crate::pace::MAX_DEPTH;
use crate::room::Used;
use crate::task::TaskState;
use crate::worker::{Attempt, Health, HostState, Phase, Worker};

impl Manager {
    /// Panics at the first contradiction in the state, and names it.
    pub fn check(&self) {
        self.check_attempts();
        self.check_workers();
        let mut ended = Ended::default();
        for (number, job) in self.jobs.iter().enumerate() {
            for index in 0..job.tasks.len() as u32 {
                self.check_task(TaskId { job: JobId(number as u32), index }, &mut ended);
            }
            let over = job.tasks.iter().filter(|task| task.state.is_final()).count();
            assert_eq!(job.ended as usize, over, "job {number}'s counter of what is over");
        }
        let is_committing = |task: &TaskId| self.task(*task).state == TaskState::Committing;
        assert!(self.commits.keys().all(is_committing), "what is committed is over");
        for host in self.hosts.keys().filter(|host| self.is_quarantined(**host)) {
            assert!(!self.is_needed(*host), "{host:?} is in quarantine, and nobody else can do what waits");
        }
        self.check_counters();
        self.check_services();
        self.check_drain();
        assert!(self.just_ended.is_empty(), "nobody has looked at what ended");
        assert_eq!(self.ended, ended, "the counters of final states");
    }

    /// Checks the counters over all jobs, which keep the cost of an event low when there are many.
    fn check_counters(&self) {
        self.queue.check();
        assert_eq!(self.total, self.jobs.iter().map(|job| job.tasks.len() as u64).sum::<u64>(), "tasks of all jobs");
        let open = self.jobs.iter().filter(|job| !job.spec.closed).count();
        assert_eq!(self.open_jobs as usize, open, "jobs that may grow");
        let deepest = self.jobs.iter().map(|job| job.pace.depth()).max().unwrap_or(1);
        assert_eq!(self.deepest(), deepest, "the longest queue of a slot");
        for (host, jobs) in &self.failed_setups {
            let failing = self.jobs.iter().filter(|job| job.unusable.contains_key(host)).count();
            assert_eq!(*jobs, failing, "jobs whose setup fails on {host:?}");
        }
        assert!(self.delayed.iter().all(|(_, task)| self.is_delayed(*task)), "a task waits that needn't");
    }

    fn check_services(&self) {
        for (&job, service) in &self.services.all {
            for attempt in service.ready.values().map(|ready| &ready.attempt).chain(&service.leaving) {
                assert!(self.is_live(*attempt), "{attempt} is ready or leaving, but not live");
                assert_eq!(self.attempts[attempt].task.job, job, "the service of {attempt}");
            }
            for task in self.replicas_of(job) {
                let staying = self.task(task).state.live().filter(|attempt| self.is_staying(*attempt)).count();
                assert!(staying <= 1, "{task} has a surplus copy on a healthy worker");
            }
        }
        for (task, _) in self.suspended() {
            assert!(!self.task(task).state.is_over(), "{task} is suspended and over");
            assert!(!self.queue.contains(task) && !self.is_delayed(task), "{task} is suspended and waits to start");
        }
    }

    fn check_drain(&self) {
        for (id, held) in &self.attempts {
            let is_queued = held.phase == Phase::Scheduled && !self.is_service(held.task.job);
            assert!(
                !is_queued || !self.is_draining(self.workers[&held.worker].host),
                "{id} is queued on a draining host"
            );
            assert!(!is_queued || !self.controls.is_paused, "{id} is queued although the batch is paused");
            assert!(!is_queued || !self.uses_moving_service(held.task.job), "{id} is queued while its service moves");
        }
    }

    fn check_attempts(&self) {
        for (id, attempt) in &self.attempts {
            let worker = self.workers.get(attempt.worker).unwrap_or_else(|| panic!("{id} is held by nobody"));
            assert!(worker.attempts.contains(id), "{id} is unknown to its worker");
            let counts = self.task(attempt.task).state.live().any(|live| live == *id);
            assert_eq!(counts, attempt.phase.is_live(), "{id} is {:?}, its task disagrees", attempt.phase);
            let is_ours = id.epoch == self.config.epoch;
            assert!(!is_ours || id.number <= self.started, "{id} was never given out");
        }
    }

    fn check_workers(&self) {
        self.workers.check();
        let expected = self.hosts.values().filter(|state| state.is_expected()).count() as u64;
        assert_eq!(self.hosts.expected(), expected, "hosts that are there, or may be");
        let recalling = self.attempts.values().filter(|attempt| attempt.phase == Phase::Recalling).count();
        assert_eq!(self.recalling as usize, recalling, "attempts that were asked back");
        let mut seen: SortedSet<AttemptId> = SortedSet::new();
        for (id, worker) in self.workers.iter() {
            assert_eq!(self.hosts[&worker.host], HostState::Up(id), "{id:?}'s host");
            let is_recalled = |attempt: &&AttemptId| self.attempts[attempt].phase == Phase::Recalling;
            let recalled = worker.attempts.iter().filter(is_recalled).count();
            assert_eq!(worker.recalled as usize, recalled, "what {id:?} was asked for");
            for attempt in &worker.attempts {
                assert!(seen.insert(*attempt), "{attempt} is held twice");
                assert_eq!(self.attempts[attempt].worker, id, "{attempt}");
            }
            let most = worker.capacity.slots * (1 + MAX_DEPTH);
            // Adopted attempts don't count here, because they may have ended long ago.
            let held = worker.attempts.iter().filter(|attempt| attempt.epoch == self.config.epoch).count();
            let is_resized = self.controls.slots.contains_key(&worker.host);
            assert!(held <= most as usize || is_resized, "{id:?} holds {held} with {} slots", worker.capacity.slots);
            self.check_capacity(worker);
        }
        assert_eq!(seen.len(), self.attempts.len(), "attempts without a worker");
    }

    fn check_capacity(&self, worker: &Worker) {
        let mut used = Used::default();
        let (mut asked, host) = (0, worker.host);
        for attempt in &worker.attempts {
            let Attempt { task, has_ended, .. } = self.attempts[attempt];
            if has_ended {
                continue;
            }
            let request = &self.job(task.job).spec.request;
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

    fn check_task(&self, task: TaskId, ended: &mut Ended) {
        let state = self.task(task).state;
        let waits = self.queue.contains(task);
        match state {
            TaskState::Pending => self.check_pending(task, waits),
            TaskState::Live(_) => {
                assert!(state.live().all(|attempt| self.attempts[&attempt].task == task), "{task}'s attempts");
                let running = state.live().filter(|attempt| !self.attempts[attempt].has_ended).count();
                assert!(running <= 1 || self.may_run_twice(task), "{task} runs twice");
                assert!(running == 0 || !self.waits_for_agent(task), "{task} is held though it runs");
                let silent =
                    |attempt: AttemptId| self.workers[&self.attempts[&attempt].worker].health == Health::Unhealthy;
                assert!(!waits || state.live().all(silent), "{task} waits though a healthy worker has it");
                assert!(self.task(task).tried > 0, "{task} was never tried");
                self.check_troubles(task);
            }
            TaskState::Committing => {
                assert!(self.commits.contains_key(&task), "{task} is committed by nobody");
                assert!(!waits && self.job(task.job).spec.commits, "{task} has nothing to commit, or waits");
            }
            TaskState::Completed => ended.completed += 1,
            TaskState::Failed => ended.failed += 1,
            TaskState::Cancelled => ended.cancelled += 1,
        }
        let is_forgotten =
            !waits && !self.is_delayed(task) && !self.troubles.contains_key(&task) && !self.is_held(task);
        assert!(!state.is_final() || is_forgotten, "{task} is over and still waits");
    }

    /// Checks that a PENDING task waits in exactly one way: in the queue, or until it may be tried again, or for
    /// others. The last means a lost agent's end, another task, or both.
    fn check_pending(&self, task: TaskId, waits: bool) {
        let held = self.is_held(task);
        let waits_for_others = !self.may_begin(task);
        let is_delayed = self.is_delayed(task);
        assert!(!is_delayed || !held, "{task} waits in two places");
        assert_ne!(waits, held || waits_for_others || is_delayed, "{task} is PENDING and waits {waits}");
        assert!(!self.is_stopping() || self.is_awaited(task), "{task} is PENDING though nothing more starts");
    }

    /// Checks that no task is on a host that lacks what it needs.
    fn check_troubles(&self, task: TaskId) {
        let Some(trouble) = self.troubles.get(&task) else { return };
        for attempt in self.task(task).state.live() {
            let host = self.workers[&self.attempts[&attempt].worker].host;
            assert!(!trouble.lacks.contains_key(&host), "{task} is on {host:?}, which lacks what it needs");
        }
    }
}
