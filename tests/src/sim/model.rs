//! A second and simpler account of what must be true. The model gets the same events as the manager, and judges each effect. It
//! knows only what titan has been told; what agents really do is judged by the world.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use titan_manager::{Capacity, Config, Dependency, Event, HaltWhy, HostId, JobSpec, Lifecycle, Verdict, WorkerId};
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::message::{Held, HeldState, Outcome, ToManager};
use titan_proto::time::Timestamp;

use super::spool::Spool;
use super::tasks::Manners;

/// Time for which a replica has to be ready so that its failures are forgotten.
const STEADY_SPAN: Duration = Duration::from_secs(60);

/// The state that the rules in `rules` judge by.
#[derive(Debug, Default)]
pub(super) struct Model {
    pub(super) config: Config,
    /// True if the condition of the config's halt has been met.
    pub(super) is_halted: bool,
    pub(super) manners: Manners,
    pub(super) jobs: Vec<JobSpec>,
    /// Jobs whose setup fails on a host, as far as titan has been told.
    pub(super) setups: BTreeSet<(JobId, HostId)>,
    pub(super) tasks: BTreeMap<TaskId, Known>,
    /// Facts that an earlier titan has noted of tasks, until their job has them.
    pub(super) past: BTreeMap<TaskId, Known>,
    /// True if a titan died before this one.
    pub(super) is_resumed: bool,
    pub(super) attempts: BTreeMap<AttemptId, Tried>,
    pub(super) workers: BTreeMap<WorkerId, Agent>,
    pub(super) hosts: BTreeMap<HostId, Place>,
    pub(super) begun: bool,
    /// Hosts that get no tasks because of their faults.
    pub(super) quarantined: BTreeSet<HostId>,
    /// Hosts that are away, and since when. This clock also counts the time that titan slept.
    away: BTreeMap<HostId, Timestamp>,
    pub(super) now: Timestamp,
    pub(super) cancelled: bool,
    /// True if the batch is being ended because it can't go on.
    pub(super) given_up: bool,
    pub(super) spool: Spool,
    pub(super) verdict: Option<Verdict>,
    /// The outcome that is being handled, and whether it counts.
    pub(super) outcome: Option<Answer>,
    pub(super) acknowledged: Vec<AttemptId>,
}

/// A task, as far as titan has recorded and told it.
#[derive(Debug, Default)]
pub(super) struct Known {
    /// COMPLETED, FAILED or CANCELLED.
    pub(super) end: Option<Lifecycle>,
    /// True if the sink was told of its end.
    pub(super) is_told: bool,
    /// True if the journal says that the task's result is kept and its files are to get their places.
    pub(super) is_kept: bool,
    pub(super) commit: Option<Commit>,
    pub(super) failures: u32,
    /// Earliest time of the next try.
    pub(super) retried_at: Timestamp,
    pub(super) losses: u32,
    /// Hosts that lack what it needs.
    pub(super) lacks: BTreeSet<HostId>,
}

impl Known {
    /// Lets the task run again, because its result is gone.
    pub(super) fn reopen(&mut self) {
        (self.end, self.is_told, self.is_kept) = (None, false, false);
    }

    /// True if an attempt at the task still counts.
    fn is_open(&self) -> bool {
        self.end.is_none() && self.commit.is_none()
    }
}

/// Progress of a task's files on the way to their places.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Commit {
    UnderWay,
    Done,
    Failed,
}

/// An attempt, as far as titan has been told of it.
#[derive(Debug, Clone)]
pub(super) struct Tried {
    pub(super) task: TaskId,
    pub(super) worker: WorkerId,
    pub(super) has_started: bool,
    /// True if it may still run or begin: its worker lives and has neither ended it nor given it back.
    pub(super) is_open: bool,
    /// True if it was given back, or cancelled before it began.
    pub(super) never_began: bool,
    /// True if it is from an earlier titan. It may have ended already.
    pub(super) is_adopted: bool,
    /// True if its end may be that of its task. False if it was taken over only to be cancelled.
    pub(super) counts: bool,
    /// True if only its outcome is missing.
    pub(super) has_ended: bool,
    /// True if it is a replica of a service as this was before a change.
    pub(super) is_outdated: bool,
    /// Time since which it is a ready replica of a service.
    pub(super) ready_since: Option<Timestamp>,
}

/// A worker.
#[derive(Debug, Clone)]
pub(super) struct Agent {
    pub(super) host: HostId,
    pub(super) capacity: Capacity,
    pub(super) is_lost: bool,
    pub(super) has_lied: bool,
    last_heard: Timestamp,
    pub(super) jobs: BTreeSet<JobId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    Starting,
    Up(WorkerId),
    Down,
}

/// An outcome that a worker reports.
#[derive(Debug)]
pub(super) struct Answer {
    pub(super) attempt: AttemptId,
    pub(super) outcome: Outcome,
    pub(super) counts: bool,
}

impl Model {
    pub(super) fn new(config: Config, manners: Manners) -> Self {
        Self { config, manners, ..Self::default() }
    }

    /// Begins the life of another titan, which knows what the journal says. Agents and their attempts may live on.
    pub(super) fn begin_life(&mut self, now: Timestamp, past: BTreeMap<TaskId, Known>) {
        let Self { config, manners, workers, attempts, spool, .. } = std::mem::take(self);
        *self = Self { now, past, is_resumed: true, workers, attempts, spool, ..Self::new(config, manners) };
        self.workers.values_mut().for_each(|agent| (agent.is_lost, agent.jobs) = (true, BTreeSet::new()));
        self.attempts.values_mut().for_each(|tried| tried.is_open = false);
    }

    /// Takes in what another titan knows of all agents and their attempts.
    pub(super) fn learn_all(&mut self, other: &Self) {
        for (worker, agent) in &other.workers {
            let has_lied = self.workers.get(worker).is_some_and(|known| known.has_lied);
            self.workers.insert(*worker, Agent { has_lied: has_lied || agent.has_lied, ..agent.clone() });
        }
        self.attempts.extend(other.attempts.iter().map(|(attempt, tried)| (*attempt, tried.clone())));
    }

    /// Takes in what another titan knows of an agent and its attempts, unless it is known.
    pub(super) fn learn(&mut self, worker: WorkerId, held: &[Held], other: &Self) {
        if let Some(agent) = other.workers.get(&worker) {
            let unknown = || Agent { is_lost: true, jobs: BTreeSet::new(), ..agent.clone() };
            self.workers.entry(worker).or_insert_with(unknown).has_lied |= agent.has_lied;
        }
        for attempt in held
            .iter()
            .map(|held| held.attempt)
            .filter(|attempt| !self.attempts.contains_key(attempt))
            .collect::<Vec<_>>()
        {
            let tried = other.attempts.get(&attempt).map(|tried| Tried { is_open: false, ..tried.clone() });
            self.attempts.extend(tried.map(|tried| (attempt, tried)));
        }
    }

    /// Takes in an event, before the manager does.
    pub(super) fn observe(&mut self, now: Timestamp, event: &Event) {
        self.now = now;
        if let Event::Heard { worker } | Event::Message { worker, .. } = event
            && let Some(agent) = self.workers.get_mut(worker)
        {
            agent.last_heard = now;
        }
        self.outcome = None;
        self.acknowledged.clear();
        match event {
            Event::Submit(specs) => {
                for spec in specs {
                    self.jobs.push(spec.clone());
                    self.add_tasks(self.jobs.len() - 1, 0, spec.tasks);
                }
                self.is_halted |= self.is_resumed && self.must_halt();
            }
            Event::Grow { job, tasks } => {
                let job = job.0 as usize;
                let before = self.jobs[job].tasks;
                self.jobs[job].tasks += tasks;
                self.add_tasks(job, before, before + tasks);
                self.is_halted |= self.is_resumed && self.must_halt();
            }
            Event::Change { job, .. } => {
                let replicas = self.tasks.iter_mut().filter(|(task, known)| task.job == *job && known.end.is_none());
                replicas.for_each(|(_, known)| (known.failures, known.retried_at) = (0, Timestamp::default()));
                let running = self.attempts.values_mut().filter(|tried| tried.task.job == *job && tried.is_open);
                running.for_each(|tried| tried.is_outdated = true);
            }
            Event::Close { job } => self.jobs[job.0 as usize].closed = true,
            Event::HostStarting { host } => {
                self.hosts.insert(*host, Place::Starting);
                if self.is_resumed {
                    self.away.insert(*host, now);
                }
            }
            Event::HostLater { .. } | Event::HostEmptied { .. } | Event::LetGo { .. } | Event::StartFailed { .. } => {}
            Event::HostDown { host } => {
                if let Some(Place::Up(worker)) = self.hosts.insert(*host, Place::Down) {
                    self.lose(worker);
                }
            }
            Event::WorkerJoined { host, worker, capacity, held, .. } => {
                self.away.remove(host);
                self.join(*host, *worker, capacity.clone());
                for held in held {
                    if let Some(tried) = self.attempts.get_mut(&held.attempt) {
                        tried.has_ended = held.state == HeldState::Ended;
                    }
                }
            }
            Event::Message { worker, message } => self.hear(*worker, message),
            Event::SessionLost { worker, .. } => self.on_session_lost(*worker),
            Event::Cancel | Event::Halt | Event::Abandon => self.cancelled = true,
            Event::Committed { task, problem } => {
                let known = self.tasks.get_mut(task).expect("only tasks are committed");
                known.commit = Some(match problem {
                    None => Commit::Done,
                    Some(_) => Commit::Failed,
                });
            }
            Event::Noted(_) | Event::Followed(_) => unreachable!("no manager of these runs follows another"),
            Event::CancelTask { .. } => unreachable!("nobody cancels single tasks of these runs"),
            Event::Heard { .. } | Event::Tick => {}
        }
    }

    fn add_tasks(&mut self, job: usize, from: u32, to: u32) {
        let job = JobId(job as u32);
        for task in (from..to).map(|index| TaskId { job, index }) {
            let known = self.past.remove(&task).unwrap_or_default();
            self.tasks.insert(task, known);
        }
    }

    fn join(&mut self, host: HostId, worker: WorkerId, capacity: Capacity) {
        if let Some(Place::Up(before)) = self.hosts.insert(host, Place::Up(worker)) {
            self.lose(before);
        }
        // An agent that lives on keeps its name under the next titan.
        let before = self.workers.remove(&worker);
        assert!(before.as_ref().is_none_or(|before| before.is_lost), "a worker's name is used twice");
        let has_lied = before.is_some_and(|before| before.has_lied);
        let (last_heard, jobs) = (self.now, BTreeSet::new());
        self.workers.insert(worker, Agent { host, capacity, is_lost: false, has_lied, last_heard, jobs });
    }

    fn hear(&mut self, worker: WorkerId, message: &ToManager) {
        match message {
            ToManager::Started { attempt } | ToManager::AlreadyStarted { attempt } => {
                if let Some(tried) = self.held(worker, *attempt) {
                    tried.has_started = true;
                }
            }
            ToManager::Recalled { attempt } => {
                // A worker that has said that the attempt runs can't give it back. That is a lie, and the attempt may still
                // run.
                if let Some(tried) = self.held(worker, *attempt).filter(|tried| !tried.has_started) {
                    (tried.is_open, tried.never_began) = (false, true);
                }
            }
            ToManager::Load { .. } | ToManager::Want { .. } | ToManager::Holds { .. } => {}
            ToManager::Room { .. } | ToManager::Left { .. } | ToManager::Wrote { .. } => {}
            ToManager::Ready { attempt, .. } => {
                let now = self.now;
                if let Some(tried) = self.held(worker, *attempt).filter(|tried| tried.counts) {
                    tried.ready_since = Some(now);
                }
            }
            ToManager::Finished { attempt, outcome, .. } => {
                self.forgive_steady(worker, *attempt);
                let ended = self.held(worker, *attempt).map(|tried| {
                    tried.is_open = false;
                    tried.never_began = *outcome == Outcome::Cancelled && !tried.has_started;
                    (tried.task, tried.counts)
                });
                let counts = ended.is_some_and(|(task, counts)| counts && self.tasks[&task].is_open());
                self.outcome = Some(Answer { attempt: *attempt, outcome: outcome.clone(), counts });
            }
        }
    }

    /// Forgets the failures of a replica that was ready for a minute, since it is about to end.
    fn forgive_steady(&mut self, worker: WorkerId, attempt: AttemptId) {
        let now = self.now;
        let Some(tried) = self.held(worker, attempt) else { return };
        let (task, is_steady) = (tried.task, tried.ready_since.is_some_and(|since| now.since(since) >= STEADY_SPAN));
        if let Some(known) = self.tasks.get_mut(&task).filter(|_| is_steady) {
            (known.failures, known.losses) = (0, 0);
        }
    }

    /// The attempt, if that worker has it.
    fn held(&mut self, worker: WorkerId, attempt: AttemptId) -> Option<&mut Tried> {
        self.attempts.get_mut(&attempt).filter(|tried| tried.worker == worker && tried.is_open)
    }

    /// Notes that a worker's session is over.
    pub(super) fn on_session_lost(&mut self, worker: WorkerId) {
        let host = self.workers[&worker].host;
        if self.hosts[&host] == Place::Up(worker) {
            self.hosts.insert(host, Place::Starting);
            self.away.insert(host, self.workers[&worker].last_heard);
        }
        self.lose(worker);
    }

    fn lose(&mut self, worker: WorkerId) {
        let agent = self.workers.get_mut(&worker).expect("only workers are lost");
        if std::mem::replace(&mut agent.is_lost, true) {
            return;
        }
        let of_worker = self.attempts.iter().filter(|(_, tried)| tried.worker == worker && tried.is_open);
        for attempt in of_worker.map(|(attempt, _)| *attempt).collect::<Vec<_>>() {
            self.forgive_steady(worker, attempt);
        }
        for tried in self.attempts.values_mut().filter(|tried| tried.worker == worker && tried.is_open) {
            tried.is_open = false;
            let task = self.tasks.get_mut(&tried.task).expect("attempts are of tasks");
            task.losses += u32::from(tried.has_started && tried.counts && task.is_open());
        }
    }

    /// True if that worker is large enough for a task that isn't over.
    fn is_useful(&self, worker: WorkerId) -> bool {
        let fits = |job: JobId| {
            let (spec, capacity) = (&self.jobs[job.0 as usize], &self.workers[&worker].capacity);
            spec.slot_memory_bytes <= capacity.memory_bytes / u64::from(capacity.slots) && meets(spec, capacity)
        };
        let may_grow = (0..self.jobs.len() as u32).any(|job| !self.jobs[job as usize].closed && fits(JobId(job)));
        // Tasks that wait for others needn't be looked at, because those others are.
        let is_work = |job: JobId| self.jobs[job.0 as usize].service.is_none();
        let has_use = |task: TaskId, known: &Known| {
            known.end.is_none() && fits(task.job) && is_work(task.job) && self.is_free_of_jobs(task)
        };
        may_grow || self.tasks.iter().any(|(task, known)| has_use(*task, known))
    }

    /// True if the batch can't go on: no host that is there or coming could do anything, too few were there from the beginning,
    /// or no host has been there for too long.
    pub(super) fn is_hopeless(&self) -> bool {
        let useful = |(host, place): &(&HostId, &Place)| match **place {
            _ if self.is_absent(**host) => false,
            Place::Starting => !self.fails_all_setups(**host),
            Place::Up(worker) => self.is_useful(worker) && (self.holds_some(worker) || !self.fails_all_setups(**host)),
            Place::Down => false,
        };
        let useful = self.hosts.iter().filter(useful).count();
        useful == 0 || (!self.begun && useful < self.config.min_workers as usize)
    }

    /// True if a host has been away or silent for so long that nobody needs to wait for it.
    fn is_absent(&self, host: HostId) -> bool {
        let last = match self.hosts[&host] {
            Place::Up(worker) => Some(self.workers[&worker].last_heard),
            Place::Starting | Place::Down => self.away.get(&host).copied(),
        };
        last.is_some_and(|last| self.now.since(last) >= self.config.wait_for_hosts)
    }

    fn fails_all_setups(&self, host: HostId) -> bool {
        (0..self.jobs.len() as u32).all(|job| self.setups.contains(&(JobId(job), host)))
    }

    fn holds_some(&self, worker: WorkerId) -> bool {
        self.attempts.values().any(|tried| tried.worker == worker && tried.is_open)
    }

    /// True if the batch is to be halted now.
    pub(super) fn must_halt(&self) -> bool {
        let count = |end| self.tasks.values().filter(|known| known.end == Some(end)).count() as u64;
        let (completed, failed) = (count(Lifecycle::Completed), count(Lifecycle::Failed));
        self.config.halt.is_some_and(|halt| match halt.why {
            HaltWhy::Failed(least) => failed >= least,
            HaltWhy::FailedPercent(percent) => {
                completed + failed >= 3 && failed * 100 >= (completed + failed) * u64::from(percent)
            }
            HaltWhy::Completed(least) => completed >= least,
            HaltWhy::Ended(least) => completed + failed >= least,
        })
    }

    /// Dependencies of a task. With each come the ends of the tasks that it names, and whether all of these tasks are known.
    fn dependencies(&self, task: TaskId) -> impl Iterator<Item = (Dependency, Vec<Option<Lifecycle>>, bool)> + '_ {
        self.jobs[task.job.0 as usize].after.iter().map(move |dependency| {
            let other = &self.jobs[dependency.job.0 as usize];
            let of_job = self.tasks.range(TaskId { job: dependency.job, index: 0 }..);
            let of_job = of_job.take_while(|(id, _)| id.job == dependency.job);
            let wanted = of_job.filter(|(id, _)| !dependency.each || id.index == task.index);
            let ends: Vec<Option<Lifecycle>> = wanted.map(|(_, known)| known.end).collect();
            let has_all = if dependency.each { !ends.is_empty() } else { other.closed };
            (*dependency, ends, has_all)
        })
    }

    /// Returns how many replicas of a service have to be ready. None: it is no service.
    fn enough(&self, job: JobId) -> Option<usize> {
        self.jobs[job.0 as usize].service.as_ref().map(|serves| serves.enough as usize)
    }

    /// True if enough replicas of a service are ready.
    fn is_up(&self, service: JobId, enough: usize) -> bool {
        let ready = |tried: &&Tried| tried.task.job == service && tried.is_open && tried.ready_since.is_some();
        self.attempts.values().filter(ready).count() >= enough
    }

    /// True if all replicas of a service but this one are ready, as far as they aren't over.
    pub(super) fn has_all_others_ready(&self, replica: TaskId) -> bool {
        let others = self
            .tasks
            .iter()
            .filter(|(task, known)| task.job == replica.job && **task != replica && known.end.is_none());
        let is_ready = |task| {
            self.attempts.values().any(|tried| tried.task == task && tried.is_open && tried.ready_since.is_some())
        };
        others.map(|(task, _)| *task).all(is_ready)
    }

    /// True if nothing needs a service any more.
    pub(super) fn is_unneeded(&self, service: JobId) -> bool {
        let is_over = |job: usize| {
            let of_job = self.tasks.range(TaskId { job: JobId(job as u32), index: 0 }..);
            self.jobs[job].closed
                && of_job.take_while(|(task, _)| task.job.0 as usize == job).all(|(_, known)| known.end.is_some())
        };
        let names = |job: &usize| self.jobs[*job].after.iter().any(|after| after.job == service);
        let all = || (0..self.jobs.len()).filter(|job| self.jobs[*job].service.is_none());
        match all().any(|job| names(&job)) {
            true => all().filter(names).all(is_over),
            false => all().all(is_over),
        }
    }

    /// True if all tasks that this one waits for have ended as they should, and the services that it needs are up.
    pub(super) fn may_begin(&self, task: TaskId) -> bool {
        let is_served = |(dependency, ..): (Dependency, _, _)| {
            self.enough(dependency.job).is_none_or(|enough| self.is_up(dependency.job, enough))
        };
        self.is_free_of_jobs(task) && self.dependencies(task).all(is_served)
    }

    /// True if all tasks that this one waits for have ended as they should.
    fn is_free_of_jobs(&self, task: TaskId) -> bool {
        self.dependencies(task).all(|(dependency, ends, has_all)| {
            if self.enough(dependency.job).is_some() {
                return true;
            }
            let is_good =
                |end: &Option<Lifecycle>| end.is_some_and(|end| dependency.any_end || end == Lifecycle::Completed);
            has_all && ends.iter().all(is_good)
        })
    }

    /// True if a task that this one waits for can't end as it should.
    pub(super) fn is_doomed(&self, task: TaskId) -> bool {
        self.dependencies(task).any(|(dependency, ends, _)| {
            if let Some(enough) = self.enough(dependency.job) {
                let is_lost = |end: &&Option<Lifecycle>| **end == Some(Lifecycle::Failed);
                return ends.len() < enough + ends.iter().filter(is_lost).count();
            }
            let is_bad = |end: &Option<Lifecycle>| {
                matches!(end, Some(Lifecycle::Failed | Lifecycle::Cancelled)) && !dependency.any_end
            };
            let other = &self.jobs[dependency.job.0 as usize];
            let is_missing = dependency.each && ends.is_empty() && other.closed;
            is_missing || ends.iter().any(is_bad)
        })
    }

    /// True if a host has said that it lacks what a task needs, or fails its job's setup.
    pub(super) fn is_excluded(&self, task: TaskId, host: HostId) -> bool {
        self.tasks[&task].lacks.contains(&host) || self.setups.contains(&(task.job, host))
    }

    /// True if no host that is up or coming can ever run the task.
    pub(super) fn is_for_nobody(&self, task: TaskId) -> bool {
        let spec = &self.jobs[task.job.0 as usize];
        !self.hosts.iter().filter(|(host, _)| !self.is_excluded(task, **host)).any(|(host, place)| match place {
            Place::Starting => !self.is_absent(*host),
            Place::Up(worker) => {
                let capacity = &self.workers[worker].capacity;
                let has_slot = spec.slot_memory_bytes <= capacity.memory_bytes / u64::from(capacity.slots);
                meets(spec, capacity) && (has_slot || !self.hosts.keys().any(|host| self.is_excluded(task, *host)))
            }
            Place::Down => false,
        })
    }

    /// Checks that the attempts of a worker need no more than it has.
    pub(super) fn check_capacity(&self, worker: WorkerId) {
        let capacity = &self.workers[&worker].capacity;
        let held = self.attempts.values().filter(|tried| tried.worker == worker && tried.is_open && !tried.is_adopted);
        let requests: Vec<_> = held.map(|tried| &self.jobs[tried.task.job.0 as usize].request).collect();
        let memory_bytes: u64 = requests.iter().map(|request| request.memory_bytes).sum();
        assert!(memory_bytes <= capacity.memory_bytes, "{worker:?} is given more than its memory");
        for (name, number) in &capacity.resources {
            let given: u32 = requests.iter().filter_map(|request| request.resources.get(name)).sum();
            assert!(given <= *number, "{worker:?} is given {given} {name}");
        }
        let large: u32 = requests.iter().filter(|request| request.cpus > 1).map(|request| request.cpus).sum();
        assert!(large <= capacity.cores.max(capacity.slots), "{worker:?} is given {large} cores");
    }
}

/// True if a worker has all that tasks of a job ask for.
pub(super) fn meets(spec: &JobSpec, capacity: &Capacity) -> bool {
    let request = &spec.request;
    let has = |(name, number): (&String, &u32)| capacity.resources.get(name).is_some_and(|have| have >= number);
    let holds = |label: &String| capacity.labels.contains_key(label);
    request.cpus <= capacity.cores.max(capacity.slots)
        && request.memory_bytes <= capacity.memory_bytes
        && request.resources.iter().all(has)
        && request.wanted.iter().all(|condition| holds(&condition.label) != condition.negated)
}
