//! Read-only queries of the manager's state, for the progress display and for tests.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use titan_proto::command::AttemptLimits;
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::service::ServiceEndpoint;
use titan_proto::time::Timestamp;
use titan_wal::SyncUrgency;

use super::Manager;
use super::unschedulable::format_request;
use crate::backpressure::Backpressure;
use crate::effect::{AcceptedResult, StartedAttempt};
use crate::event::{HostId, JobDependency, ResourceRequest};
use crate::explanation::Explanation;
use crate::scheduler::Eligibility;
use crate::state::jobs::{DependencyGate, TaskState};
use crate::status::{TaskCounts, TaskLifecycle};
use crate::worker::{AttemptPhase, WorkerHealth};

/// Maximum number of unfinished jobs or queue entries that a query scans. A batch can have any number of jobs, and
/// queries run ten times per second.
const MAX_SCANNED_JOBS: usize = 1_000;
/// Maximum number of wait reasons that are reported for individual jobs.
const MAX_WAIT_REASONS: usize = 10;
/// Maximum number of jobs or hosts in one list.
const MAX_LISTED_ITEMS: usize = 5;

/// A snapshot of a worker's state, for display.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WorkerView {
    /// The worker's host.
    pub host: HostId,
    /// The worker's health. Only HEALTHY workers get new tasks.
    pub health: WorkerHealth,
    /// Number of slots.
    pub slots: u32,
    /// Number of attempts that the worker has reported as started, excluding replicas.
    pub running_count: u32,
    /// Whether the worker's host is quarantined.
    pub is_quarantined: bool,
}

/// The tasks of a job that wait for other jobs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DependencyWait {
    /// The first few of those jobs: one more than a message names.
    pub jobs: BTreeSet<JobId>,
    /// Number of tasks that wait.
    pub task_count: u64,
    /// Whether each task waits only for the corresponding tasks.
    pub is_per_task: bool,
}

/// A snapshot of a service replica's state, for display.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaView {
    /// The replica's task.
    pub task: TaskId,
    /// The state of the replica's task.
    pub state: TaskLifecycle,
    /// The host on which the replica is running, if any.
    pub host: Option<HostId>,
    /// The replica's endpoint, or `None` if it is not ready.
    pub endpoint: Option<ServiceEndpoint>,
    /// Number of times that the replica was restarted.
    pub restarts: u32,
    /// The reason for the replica's last failure, or a note that its host is unresponsive. `None` if the replica is
    /// ready or has never failed.
    pub failure: Option<String>,
}

impl Manager {
    /// Returns the replicas of all services.
    pub fn replicas(&self) -> Vec<ReplicaView> {
        let replica_view = |task: TaskId| {
            // Prefer a replacement over the original attempt on an unresponsive host.
            let live_attempt =
                self.jobs.state(task).live_attempts().max_by_key(|attempt| self.is_healthy_attempt(*attempt));
            let worker = live_attempt.and_then(|attempt| self.workers.worker_of(attempt));
            let is_unresponsive = worker.is_some_and(|worker| !worker.is_healthy());
            let ready_replica = self
                .services
                .ready_replica(task)
                .filter(|replica| !is_unresponsive && Some(replica.attempt) == live_attempt);
            let heartbeat_failure = is_unresponsive.then_some("no heartbeat from the replica's host");
            ReplicaView {
                task,
                state: self.lifecycle(task),
                host: worker.map(|worker| worker.host),
                endpoint: ready_replica.map(|replica| replica.endpoint.clone()),
                restarts: self.jobs[task].attempt_count.saturating_sub(1),
                failure: heartbeat_failure.or(self.services.last_failure(task)).map(str::to_owned),
            }
        };
        self.services.ids().flat_map(|job| self.jobs.tasks(job)).map(replica_view).collect()
    }

    /// Returns the attempts that have exited, and whose results are still being downloaded.
    pub fn downloading_attempts(&self) -> Vec<AttemptId> {
        self.workers.attempts_where(|assignment| assignment.is_sending_result)
    }

    /// Returns the memory of the largest connected host. Returns `None` if there is none, or if any is a Slurm node or a
    /// Kubernetes pod, whose size can follow the request.
    pub fn max_host_memory_bytes(&self) -> Option<u64> {
        if self.workers.values().any(|worker| worker.capacity.allocation.is_some()) {
            return None;
        }
        self.workers.values().map(|worker| worker.capacity.memory_bytes).max()
    }

    /// Returns true if all tasks of a job have finished, and it awaits no more.
    pub fn is_job_finished(&self, job: JobId) -> bool {
        self.jobs[job].is_finished()
    }

    /// Returns true if an attempt's outcome can still affect its task.
    pub fn is_live(&self, attempt: AttemptId) -> bool {
        self.workers.attempts().get(&attempt).is_some_and(|assignment| assignment.phase.is_live())
    }

    /// Returns the earliest deadline at which the manager needs a tick: the end of a wait for a disconnected agent, a
    /// preferred host or a successor, or of a retry delay, start delay or quarantine.
    pub fn next_wakeup(&self) -> Option<Timestamp> {
        if self.has_finished() {
            return None;
        }
        let hold_expiry = self.fencing.holds().map(|hold| hold.expires_at).min();
        let retry_time = self.retries.delayed().first().map(|(retry_at, _)| *retry_at);
        let quarantine_expiry = self.host_health.quarantined_hosts().map(|(_, expires_at)| expires_at).min();
        let deadlines = [
            hold_expiry,
            retry_time,
            self.admission.delayed_until(),
            quarantine_expiry,
            self.locality.next_deadline(self.now),
            self.scheduler.successor_waits.next_deadline(&self.jobs),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Returns true if any task's output files are being committed.
    pub fn is_committing(&self) -> bool {
        !self.jobs.commits().is_empty()
    }

    /// The journal's next sync is urgent if a slot may be waiting for it. It can be put off if all slots have enough to
    /// do, so that more small outputs are committed together. `result_bytes` is the size of a recent result.
    pub fn sync_urgency(&self, result_bytes: u64) -> SyncUrgency {
        /// Larger results gain little from a group, and a disk that they fill must be noticed early.
        const MAX_GROUPED_RESULT_BYTES: u64 = 64 << 10;
        let has_small_outputs = self.is_committing() && result_bytes <= MAX_GROUPED_RESULT_BYTES;
        let has_next_tasks = self.workers.attempts().len() > self.total_slots();
        let has_blocked_tasks = || self.jobs.possibly_unfinished().any(|(_, job)| job.pending_count > 0);
        if self.queue.is_empty() && !has_next_tasks && (self.is_committing() || has_blocked_tasks()) {
            SyncUrgency::High
        } else if !self.queue.is_empty() && has_next_tasks && has_small_outputs {
            SyncUrgency::Low
        } else {
            SyncUrgency::Normal
        }
    }

    /// Returns the user-facing state of a task.
    pub fn lifecycle(&self, task: TaskId) -> TaskLifecycle {
        let state = self.jobs.state(task);
        let is_running = |attempt: AttemptId| self.workers.attempt(attempt).phase == AttemptPhase::Running;
        match state {
            TaskState::Pending => TaskLifecycle::Pending,
            TaskState::Live(_) if !state.live_attempts().any(is_running) => TaskLifecycle::Scheduled,
            TaskState::Live(_) | TaskState::Committing => TaskLifecycle::Running,
            TaskState::Completed => TaskLifecycle::Completed,
            TaskState::Failed => TaskLifecycle::Failed,
            TaskState::Cancelled => TaskLifecycle::Cancelled,
        }
    }

    /// Counts the tasks in each state.
    pub fn counts(&self) -> TaskCounts {
        let mut counts = self.jobs.counts();
        for task in self.active_tasks() {
            counts.add(self.lifecycle(task));
        }
        counts
    }

    /// Like [`Self::counts`], for each job.
    pub fn job_counts(&self) -> Vec<TaskCounts> {
        let mut counts: Vec<TaskCounts> = self.jobs.ids().map(|job| self.jobs[job].counts()).collect();
        for task in self.active_tasks() {
            counts[task.job.0 as usize].add(self.lifecycle(task));
        }
        counts
    }

    /// Returns the tasks that are SCHEDULED or RUNNING.
    fn active_tasks(&self) -> impl Iterator<Item = TaskId> {
        // A task can have two live attempts, but must be listed only once.
        let first_attempts =
            self.workers.attempts().iter().filter(|(attempt, assignment)| {
                self.jobs.state(assignment.task).live_attempts().next() == Some(**attempt)
            });
        first_attempts.map(|(_, assignment)| assignment.task).chain(self.jobs.commits().keys().copied())
    }

    /// Returns the attempts that are running as of `now`, or whose output files are being committed.
    pub fn running_attempts(&self, now: Timestamp) -> impl Iterator<Item = StartedAttempt> {
        let running = self.workers.attempts().iter().filter_map(move |(attempt, assignment)| {
            assignment.as_running(*attempt, self.workers[&assignment.worker].host, now)
        });
        let committing = self.jobs.commits().values().filter(|result| !result.is_reused());
        running.chain(committing.map(|&AcceptedResult { task, attempt, host, summary, .. }| StartedAttempt {
            task,
            attempt,
            host,
            elapsed: Duration::from_micros(summary.run_time_us),
        }))
    }

    /// Returns the reasons why tasks are waiting, such as resources or hosts, each as a clause for display.
    ///
    /// Waiting for a lease is reported by [`Manager::lease_wait`] instead, and waiting for another job by
    /// [`Manager::dependency_wait_reasons`].
    pub fn wait_reasons(&self) -> Vec<Explanation> {
        let mut reasons = Vec::new();
        if !self.queue.is_empty() {
            reasons.extend(self.admission.backpressure().reason().map(str::to_owned));
        }
        reasons.extend(self.service_outage_reasons());
        self.add_resource_wait_reasons(&mut reasons);
        reasons.extend(self.describe_stopped_updates().take(MAX_LISTED_ITEMS));
        self.add_retry_wait_reasons(&mut reasons);
        self.add_host_wait_reasons(&mut reasons);
        reasons.extend(self.added_values_wait_reason());
        self.blocked_reason().into_iter().chain(reasons.into_iter().map(Explanation::from)).collect()
    }

    fn added_values_wait_reason(&self) -> Option<String> {
        let added_count: usize = self.controls.pending_additions.iter().map(|(_, values)| values.len()).sum();
        let subject = if added_count == 1 { "task is" } else { "tasks are" };
        (added_count > 0)
            .then(|| format!("{added_count} added {subject} waiting until the map has read all of its own input"))
    }

    /// Returns the limits of an assigned attempt, unless it has those of its job.
    pub fn attempt_limits(&self, task: TaskId, attempt: AttemptId) -> Option<AttemptLimits> {
        self.jobs.limits(task, Some(attempt))
    }

    /// Returns the hosts on which processes outside the batch occupy GPUs that a queued task needs, each with a
    /// description of those processes.
    pub fn hosts_with_occupied_gpus(&self) -> Vec<(HostId, &str)> {
        let mut queued_tasks = self.queue.heads().take(MAX_SCANNED_JOBS);
        let Some(task) = queued_tasks.find(|task| self.jobs[task.job].spec.request.gpu_thousandths > 0) else {
            return Vec::new();
        };
        let request = &self.jobs[task.job].spec.request;
        let blocked_hosts = self.workers.values().filter_map(|worker| {
            let (occupied_count, description) = &worker.occupied_gpus;
            let is_blocked = *occupied_count > 0
                && self.cluster().can_run(task, worker)
                && !worker.has_free_gpus(&worker.usage, request);
            is_blocked.then_some((worker.host, description.as_str()))
        });
        blocked_hosts.take(MAX_LISTED_ITEMS).collect()
    }

    /// Returns the jobs for which some of a job's tasks wait, or `None` if no task does.
    pub fn dependency_wait(&self, id: JobId) -> Option<DependencyWait> {
        let job = &self.jobs[id];
        let is_awaited = |dependency: &&JobDependency| {
            !self.jobs[dependency.job].is_finished() && !self.services.is_up(dependency.job)
        };
        let awaited: Vec<&JobDependency> =
            job.spec.dependencies.iter().filter(is_awaited).take(MAX_LISTED_ITEMS + 1).collect();
        if awaited.is_empty() {
            return None;
        }
        // The other PENDING tasks wait for a slot, or for their retry.
        let delayed_count = self.retries.delayed().iter().filter(|(_, task)| task.job == id).count() as u64;
        let task_count = u64::from(job.pending_count).saturating_sub(self.queue.len_of(id) + delayed_count);
        (task_count > 0).then(|| DependencyWait {
            jobs: awaited.iter().map(|dependency| dependency.job).collect(),
            task_count,
            is_per_task: awaited.iter().all(|dependency| dependency.is_per_task),
        })
    }

    /// Describes the [`Self::dependency_wait`] of the first jobs that have one.
    pub fn dependency_wait_reasons(&self) -> Vec<String> {
        let mut reasons = Vec::new();
        for (id, job) in self.jobs.possibly_unfinished().take(MAX_SCANNED_JOBS) {
            let Some(wait) = self.dependency_wait(id) else { continue };
            if reasons.len() == MAX_WAIT_REASONS {
                reasons.push("more jobs are waiting for dependencies".to_owned());
                break;
            }
            let mut names: Vec<&str> = wait.jobs.iter().map(|job| self.jobs[*job].spec.name.as_str()).collect();
            if let Some(unlisted_name) = names.get_mut(MAX_LISTED_ITEMS) {
                *unlisted_name = "others";
            }
            let part = if wait.is_per_task { "the corresponding tasks of " } else { "" };
            reasons.push(format!("{} is waiting for {part}{}", job.spec.name, names.join(", ")));
        }
        reasons
    }

    /// Names the services that are down while tasks that need them are queued.
    fn service_outage_reasons(&self) -> impl Iterator<Item = String> {
        let jobs = self.jobs.possibly_unfinished().take(MAX_SCANNED_JOBS);
        let reasons = jobs.filter(|(_, job)| job.gate == DependencyGate::Open).filter_map(|(id, job)| {
            let down_service = self.services_of(id).find(|service| !self.is_service_reachable(*service))?;
            let has_queued_tasks = self.queue.heads().any(|task| task.job == id);
            let service_name = &self.jobs[down_service].spec.name;
            has_queued_tasks.then(|| format!("{} is waiting for {service_name}, which is down", job.spec.name))
        });
        reasons.take(MAX_WAIT_REASONS)
    }

    fn add_resource_wait_reasons(&self, reasons: &mut Vec<String>) {
        let lacks_resources = |task: &TaskId| {
            let is_suitable = self.suitability_filter(*task);
            let mut workers = self.workers.values().filter(|worker| is_suitable(worker)).peekable();
            workers.peek().is_some() && workers.all(|worker| !worker.has_room(&worker.usage, &self.jobs.request(*task)))
        };
        let first_task = self.queue.heads().take(MAX_SCANNED_JOBS).find(|task| self.may_start(*task));
        if let Some(task) = first_task.filter(lacks_resources) {
            let request_text = format_request(&self.jobs.request(task));
            let id = self.jobs.display_id(task);
            if self.is_blocked_by_replicas(task) {
                reasons.push(format!("task {id} ({request_text}) fits on no host while the services are running"));
            } else if !request_text.is_empty() {
                let (is_suitable, request) = (self.suitability_filter(task), self.jobs.request(task));
                let mut suitable_workers = self.workers.values().filter(|worker| is_suitable(worker));
                let lacks_only_slot = suitable_workers.any(|worker| worker.has_free_resources(&worker.usage, &request));
                let cause = if lacks_only_slot { "a free slot" } else { "a host with enough free resources" };
                reasons.push(format!("task {id} is waiting for {cause} ({request_text})"));
            }
        }
        for task in
            self.queue.heads().filter(|task| self.services.contains(task.job) && self.are_services_available(task.job))
        {
            let spec = &self.jobs[task.job].spec;
            let request_text = format_request(&spec.request);
            if request_text.is_empty() || reasons.len() >= MAX_WAIT_REASONS || self.find_replica_worker(task).is_some()
            {
                continue;
            }
            let yields_to_task = self.workers.iter().any(|(id, worker)| {
                self.cluster().can_run(task, worker) && self.planner().would_block_task(&spec.request, id)
            });
            let cause =
                if yields_to_task { "tasks that cannot run beside it" } else { "a host with enough free resources" };
            reasons.push(format!("{} is waiting for {cause} ({request_text})", spec.name));
        }
    }

    /// Adds the reasons for failed tasks and replicas that are waiting for their retry delay, or for another host.
    fn add_retry_wait_reasons(&self, reasons: &mut Vec<String>) {
        let replicas = self.services.ids().flat_map(|job| self.jobs.tasks(job));
        // One entry per delayed replica, so a service can occur several times.
        let delayed_replica_jobs: Vec<JobId> =
            replicas.filter(|task| self.retries.is_delayed(*task)).map(|task| task.job).collect();
        for service in delayed_replica_jobs.iter().collect::<BTreeSet<_>>().into_iter().take(MAX_LISTED_ITEMS) {
            let name = &self.jobs[*service].spec.name;
            reasons.push(format!("{name} failed and is waiting to be restarted (see the service's 'restart' setting)"));
        }
        let delayed_task_count = self.retries.delayed().len() - delayed_replica_jobs.len();
        if delayed_task_count > 0 {
            let subject = if delayed_task_count == 1 { "task is" } else { "tasks are" };
            reasons.push(format!("{delayed_task_count} failed {subject} waiting to be retried (--retry-wait)"));
        }
        let avoids_free_host = |task: TaskId| {
            let avoided_worker = self.retries.avoided_host(task).and_then(|host| self.hosts.worker_on(host));
            avoided_worker.and_then(|id| self.workers.get(id)).is_some_and(|worker| {
                let accepts_host = self.host_health.host_filter(task, self.cluster());
                worker.has_room(&worker.usage, &self.jobs.request(task)) && !accepts_host(worker.host)
            })
        };
        if let Some(task) = self.queue.heads().take(MAX_SCANNED_JOBS).find(|task| avoids_free_host(*task)) {
            reasons.push(format!("task {} is waiting to be retried on another host", self.jobs.display_id(task)));
        }
    }

    /// Returns why no queued task can start on any healthy worker, even if slots are free.
    pub fn blocked_reason(&self) -> Option<Explanation> {
        if self.controls.is_paused && !self.is_stopping() {
            return Some(Explanation::from("the batch is paused").suggesting("continue it with", "unpause", &[]));
        }
        let healthy_workers = || self.workers.values().filter(|worker| worker.is_healthy());
        let usable_workers = || healthy_workers().filter(|worker| !self.cluster().is_draining(worker.host));
        if self.queue.is_empty() || healthy_workers().next().is_none() {
            None
        } else if usable_workers().next().is_none() {
            Some("every host is being drained".into())
        } else if usable_workers().all(|worker| worker.load.is_some() && self.config.should_throttle(worker)) {
            let reason = match (self.config.max_load, self.config.min_free_memory_bytes) {
                (Some(_), None) => "overloaded (--load)",
                (None, _) => "low on memory (--memfree)",
                _ => "either overloaded or low on memory (--load, --memfree)",
            };
            Some(format!("every host is {reason}").into())
        } else if usable_workers().all(|worker| self.queue.heads().all(|task| !self.has_time_for_task(task, worker))) {
            Some(
                "no host has enough time left in its allocation for another task (Titan estimates the time needed from \
                 the task's timeout or the duration of similar tasks)"
                    .into(),
            )
        } else {
            None
        }
    }

    /// Returns the hosts that get no tasks because of their load or free memory. The list is empty if no tasks are
    /// queued.
    pub fn throttled_hosts(&self) -> Vec<HostId> {
        let candidates = self.workers.values().filter(|worker| !self.queue.is_empty() && self.accepts_tasks(worker));
        candidates
            .filter(|worker| worker.load.is_some() && self.config.should_throttle(worker))
            .map(|worker| worker.host)
            .collect()
    }

    fn add_host_wait_reasons(&self, reasons: &mut Vec<String>) {
        if self.queue.is_empty() {
            return;
        }
        // Admission opens once `min_workers` hosts are up, and no task starts before that.
        let awaits_initial_hosts = !self.admission.is_open() && self.hosts.starting().next().is_some();
        match self.workers.healthy_count() {
            0 if awaits_initial_hosts => {}
            0 => reasons.push("no host is up; waiting for one to connect".to_owned()),
            healthy_count if !self.admission.is_open() => {
                reasons.push(format!(
                    "{healthy_count} of {} required hosts are up (min_workers)",
                    self.config.min_workers
                ));
            }
            _ if self.admission.delayed_until().is_some() => {
                reasons.push("task starts are spaced out (--delay)".to_owned());
            }
            _ => {}
        }
    }

    /// Returns the workers, in the order in which they joined.
    pub fn workers(&self) -> impl Iterator<Item = WorkerView> + '_ {
        self.workers.values().map(|worker| {
            let attempts =
                self.workers.attempts_of(worker).filter(|assignment| !self.services.contains(assignment.task.job));
            let running_count = attempts.filter(|assignment| assignment.phase == AttemptPhase::Running).count() as u32;
            WorkerView {
                host: worker.host,
                health: if worker.is_healthy() { WorkerHealth::Healthy } else { WorkerHealth::Unhealthy },
                slots: worker.capacity.slots,
                running_count,
                is_quarantined: self.host_health.is_quarantined(worker.host),
            }
        })
    }

    /// Returns how many tasks with this request each connected host can run at once.
    pub fn concurrency_by_host(&self, request: &ResourceRequest) -> BTreeMap<HostId, u64> {
        self.workers.values().map(|worker| (worker.host, worker.capacity.concurrency(request))).collect()
    }

    /// Returns the name of each job whose tasks have a known duration, with that duration.
    pub fn job_durations(&self) -> impl Iterator<Item = (&str, Duration)> {
        let jobs = self.jobs.ids().map(|job| &self.jobs[job]);
        jobs.filter_map(|job| Some((job.spec.name.as_str(), job.estimated_duration()?)))
    }

    /// Returns the current backpressure.
    pub fn backpressure(&self) -> Backpressure {
        self.admission.backpressure()
    }

    /// Returns the total number of slots across all workers.
    pub fn total_slots(&self) -> usize {
        self.workers.values().map(|worker| worker.capacity.slots as usize).sum()
    }
}
