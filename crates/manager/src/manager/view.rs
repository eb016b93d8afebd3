//! Questions that the manager answers, for progress and for tests.

use titan_collections::SortedSet;
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::service::Endpoint;
use titan_proto::time::Timestamp;

use super::Manager;
use super::requests::what_is_asked;
use crate::backpressure::Backpressure;
use crate::event::HostId;
use crate::state::jobs::{Gate, TaskState};
use crate::status::{Counts, Lifecycle};
use crate::worker::{Health, Phase};

/// Most jobs that are looked at, of those that aren't over. There may be any number, and the question comes ten times a second.
const MOST_LOOKED_AT: usize = 1_000;
/// Most jobs whose waiting is told.
const MOST_TOLD: usize = 10;
/// Most jobs that are named where one job waits for several.
const MOST_NAMED: usize = 5;

/// Facts about a worker, for people.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WorkerView {
    /// Its host.
    pub host: HostId,
    /// Its health, which decides whether it gets new work.
    pub health: Health,
    /// Its slots.
    pub slots: u32,
    /// Number of attempts that it says it runs.
    pub running: u32,
    /// Number of attempts that it holds beyond those.
    pub waiting: u32,
    /// True if it gets no tasks because of its host's faults.
    pub is_quarantined: bool,
}

/// Facts about a replica of a service, for people.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaView {
    /// Its task.
    pub task: TaskId,
    /// Its state.
    pub state: Lifecycle,
    /// Host on which it runs.
    pub host: Option<HostId>,
    /// Place where it is reached. None: it isn't ready.
    pub endpoint: Option<Endpoint>,
    /// Number of times that it was started again.
    pub restarts: u32,
    /// Reason of its last failure, unless it is ready.
    pub failure: Option<String>,
}

impl Manager {
    /// Returns all replicas of services.
    pub fn replicas(&self) -> Vec<ReplicaView> {
        let replica = |task: TaskId| {
            // A replacement is shown instead of the copy on the silent host.
            let live = self.jobs.state(task).live().max_by_key(|attempt| self.is_staying(*attempt));
            let worker = live.and_then(|attempt| self.workers.holder(attempt));
            let is_silent = worker.is_some_and(|worker| !worker.is_healthy());
            let ready = self.services.ready(task).filter(|ready| !is_silent && Some(ready.attempt) == live);
            let failure = is_silent.then_some("no heartbeat from the replica's host");
            ReplicaView {
                task,
                state: self.lifecycle(task),
                host: worker.map(|worker| worker.host),
                endpoint: ready.map(|ready| ready.endpoint.clone()),
                restarts: self.jobs[task].tried.saturating_sub(1),
                failure: failure.or(self.services.last_failure(task)).map(str::to_owned),
            }
        };
        self.services.ids().flat_map(|job| self.jobs.tasks(job)).map(replica).collect()
    }

    /// Returns true if the outcome of an attempt counts.
    pub fn is_live(&self, attempt: AttemptId) -> bool {
        self.workers.attempts().get(&attempt).is_some_and(|held| held.phase.is_live())
    }

    /// Returns the next time at which something changes without an event, so that a tick then finds something to do.
    pub fn next_wake(&self) -> Option<Timestamp> {
        let released = self.fencing.holds().map(|hold| hold.until).min();
        let retried = self.retries.delayed().first().map(|(at, _)| *at);
        let admitted = self.quarantines.iter().map(|(_, until)| until).min();
        let wakes = [released, retried, self.admission.delayed_until(), admitted];
        wakes.into_iter().flatten().min().filter(|_| !self.has_finished())
    }

    /// Returns true if files of a task are being put in their places.
    pub fn is_committing(&self) -> bool {
        !self.jobs.commits().is_empty()
    }

    /// Returns the state of a task.
    pub fn lifecycle(&self, task: TaskId) -> Lifecycle {
        let state = self.jobs.state(task);
        let runs = |attempt: AttemptId| self.workers.attempt(attempt).phase == Phase::Running;
        match state {
            TaskState::Pending => Lifecycle::Pending,
            TaskState::Live(_) if !state.live().any(runs) => Lifecycle::Scheduled,
            TaskState::Live(_) | TaskState::Committing => Lifecycle::Running,
            TaskState::Completed => Lifecycle::Completed,
            TaskState::Failed => Lifecycle::Failed,
            TaskState::Cancelled => Lifecycle::Cancelled,
        }
    }

    /// Counts the tasks in each state.
    pub fn counts(&self) -> Counts {
        let mut counts = self.jobs.counts();
        for (&id, attempt) in self.workers.attempts() {
            let TaskState::Live(live) = self.jobs.state(attempt.task) else { continue };
            if live.first == id {
                match self.lifecycle(attempt.task) {
                    Lifecycle::Running => counts.running += 1,
                    _ => counts.scheduled += 1,
                }
            }
        }
        counts
    }

    /// Returns the reasons why tasks wait that could otherwise run, a clause for each: other jobs, requests, hosts. Waits for a
    /// lease are reported by [`Manager::lease_wait`] instead.
    pub fn waits(&self) -> Vec<String> {
        let mut waits: Vec<String> = self.obstacle().into_iter().collect();
        waits.extend(self.admission.backpressure().reason().filter(|_| !self.queue.is_empty()).map(str::to_owned));
        waits.extend(self.waits_for_jobs());
        self.add_waits_for_room(&mut waits);
        waits.extend(self.stopped_updates().take(MOST_NAMED));
        self.add_waits_for_time(&mut waits);
        self.add_waits_for_hosts(&mut waits);
        waits.extend(self.wait_of_added_values());
        waits
    }

    fn wait_of_added_values(&self) -> Option<String> {
        let added: usize = self.controls.added.iter().map(|(_, values)| values.len()).sum();
        let tasks = if added == 1 { "task is" } else { "tasks are" };
        (added > 0).then(|| format!("{added} added {tasks} waiting until the map has read all of its own input"))
    }

    /// Returns the hosts on which other processes occupy GPUs that a waiting task could use, each with a description of them.
    pub fn gpu_waits(&self) -> Vec<(HostId, &str)> {
        let mut waiting = self.queue.heads().take(MOST_LOOKED_AT);
        let Some(task) = waiting.find(|task| self.jobs[task.job].spec.request.gpu_thousandths > 0) else {
            return Vec::new();
        };
        let occupied =
            self.workers.values().filter(|worker| worker.occupied_gpus.0 > 0 && self.could_take(task, worker));
        let full = occupied.filter(|worker| !worker.has_free_gpus(&self.jobs[task.job].spec.request));
        full.map(|worker| (worker.host, worker.occupied_gpus.1.as_str())).take(MOST_NAMED).collect()
    }

    fn waits_for_jobs(&self) -> Vec<String> {
        let mut waits = Vec::new();
        for (id, job) in self.jobs.unfinished().take(MOST_LOOKED_AT).filter(|(_, job)| !job.is_over()) {
            if waits.len() == MOST_TOLD {
                waits.push("more jobs are waiting for dependencies".to_owned());
                break;
            }
            let names = |each: bool| -> Vec<&str> {
                let first = if each { 0 } else { job.passed };
                let after = job.spec.after[first..].iter();
                let after = after.filter(|after| after.each == each && !self.jobs[after.job].is_over());
                let mut names: Vec<&str> =
                    after.map(|after| self.jobs[after.job].spec.name.as_str()).take(MOST_NAMED + 1).collect();
                if names.len() > MOST_NAMED {
                    names[MOST_NAMED] = "others";
                }
                names
            };
            let whole = names(false);
            let each = names(true);
            let down = self.services.first_down(&job.spec.after);
            // A job whose tasks all run waits for nothing.
            let has_waiting = || self.queue.heads().any(|task| task.job == id);
            if let Some(down) = down.filter(|_| job.gate == Gate::Open && has_waiting()) {
                waits.push(format!("{} is waiting for {}, which is down", job.spec.name, self.jobs[down].spec.name));
            } else if job.gate == Gate::Waiting && !whole.is_empty() {
                waits.push(format!("{} is waiting for {}", job.spec.name, whole.join(", ")));
            } else if !each.is_empty() {
                waits.push(format!("{} is waiting for the corresponding tasks of {}", job.spec.name, each.join(", ")));
            }
        }
        waits
    }

    fn add_waits_for_room(&self, waits: &mut Vec<String>) {
        if let Some(reservation) = self.queue.reservation() {
            let job = &self.jobs[reservation.task.job].spec;
            let asked = what_is_asked(&job.request);
            let number = u64::from(reservation.task.index) + 1;
            if !asked.is_empty() {
                waits.push(format!(
                    "task {number} of {} is waiting for a host with enough free resources ({asked})",
                    job.name
                ));
            }
        }
        for task in self.queue.heads().filter(|task| self.services.contains(task.job) && self.is_served(task.job)) {
            let job = &self.jobs[task.job].spec;
            let asked = what_is_asked(&self.jobs[task.job].spec.request);
            if !asked.is_empty() && waits.len() < MOST_TOLD && self.find_replica_worker(task).is_none() {
                waits.push(format!("{} is waiting for a host with enough free resources ({asked})", job.name));
            }
        }
    }

    /// Adds the tasks and replicas that have failed and wait to be retried.
    fn add_waits_for_time(&self, waits: &mut Vec<String>) {
        let replicas = self.services.ids().flat_map(|job| self.jobs.tasks(job));
        let replicas: Vec<JobId> =
            replicas.filter(|task| self.retries.is_delayed(*task)).map(|task| task.job).collect();
        for service in replicas.iter().collect::<SortedSet<_>>().into_iter().take(MOST_NAMED) {
            let name = &self.jobs[*service].spec.name;
            waits.push(format!("{name} failed and is waiting to be restarted (see the service's 'restart' setting)"));
        }
        let delayed = self.retries.delayed().len() - replicas.len();
        if delayed > 0 {
            let tasks = if delayed == 1 { "task is" } else { "tasks are" };
            waits.push(format!("{delayed} failed {tasks} waiting to be retried (--retry-wait)"));
        }
    }

    /// Returns why no waiting task can start on any host that is up, however many slots are free.
    pub fn obstacle(&self) -> Option<String> {
        if self.controls.is_paused && !self.is_stopping() {
            return Some("the batch is paused (continue it with 'titan unpause')".to_owned());
        }
        let up = || self.workers.values().filter(|worker| worker.is_healthy());
        let usable = || up().filter(|worker| !self.is_draining(worker.host));
        if self.queue.is_empty() || up().next().is_none() {
            None
        } else if usable().next().is_none() {
            Some("every host is being drained".to_owned())
        } else if usable().all(|worker| worker.load.is_some() && self.config.throttles(worker)) {
            let reason = match (self.config.max_load, self.config.min_free_memory_bytes) {
                (Some(_), None) => "overloaded (--load)",
                (None, _) => "low on memory (--memfree)",
                _ => "either overloaded or low on memory (--load, --memfree)",
            };
            Some(format!("every host is {reason}"))
        } else if usable().all(|worker| self.queue.heads().all(|task| !self.has_time(task.job, worker))) {
            Some(
                "no host has enough time left in its allocation for another task (Titan estimates the time needed from \
                 --timeout or the duration of similar tasks)"
                    .to_owned(),
            )
        } else {
            None
        }
    }

    /// Returns the hosts that are up but get no tasks because of their load or free memory, while tasks wait.
    pub fn throttled_hosts(&self) -> Vec<HostId> {
        let up = self.workers.values().filter(|worker| !self.queue.is_empty() && self.gets_tasks(worker));
        up.filter(|worker| worker.load.is_some() && self.config.throttles(worker)).map(|worker| worker.host).collect()
    }

    fn add_waits_for_hosts(&self, waits: &mut Vec<String>) {
        if self.queue.is_empty() {
            return;
        }
        let is_starting = !self.admission.is_open() && self.hosts.starting().next().is_some();
        match self.workers.healthy() {
            0 if is_starting => {}
            0 => waits.push("no host is up; waiting for one to connect".to_owned()),
            up if !self.admission.is_open() => {
                waits.push(format!("{up} of {} required hosts are up (min_workers)", self.config.min_workers));
            }
            _ if self.admission.delayed_until().is_some() => {
                waits.push("task starts are spaced out (--delay)".to_owned());
            }
            _ => {}
        }
    }

    /// Returns the workers, in the order in which they joined.
    pub fn workers(&self) -> impl Iterator<Item = WorkerView> + '_ {
        self.workers.values().map(|worker| {
            let tasks = self.workers.attempts_of(worker).filter(|held| !self.services.contains(held.task.job));
            let running = tasks.filter(|held| held.phase == Phase::Running).count() as u32;
            let waiting = worker.held().saturating_sub(running);
            WorkerView {
                host: worker.host,
                health: if worker.is_healthy() { Health::Healthy } else { Health::Unhealthy },
                slots: worker.capacity.slots,
                running,
                waiting,
                is_quarantined: self.quarantines.contains(worker.host),
            }
        })
    }

    /// Returns the tasks that are held back.
    pub fn backpressure(&self) -> Backpressure {
        self.admission.backpressure()
    }

    /// Returns the number of slots of all workers.
    pub fn total_slots(&self) -> usize {
        self.workers.values().map(|worker| worker.capacity.slots as usize).sum()
    }
}
