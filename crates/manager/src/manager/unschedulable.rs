//! Fails tasks whose requirements no host can meet, with an error that explains what is missing.

use std::collections::BTreeMap;

use titan_proto::command::THOUSANDTHS_PER_GPU;
use titan_proto::failure::{FailureKind, FailureReason};
use titan_proto::id::TaskId;
use titan_proto::message::MAX_REASON_CHARS;

use super::Manager;
use crate::event::{HostId, LabelConstraint, ResourceRequest, WorkerCapacity};
use crate::worker::{AssignedAttempt, Worker};

/// Maximum number of hosts to list in an error message.
const MAX_LISTED_HOSTS: usize = 8;
/// Maximum number of a job's tasks that are queued individually to let later rows pass. Placement examines each one.
const MAX_PASSED_ROWS: usize = 100;

impl Manager {
    /// Fails the queued tasks that no host can run. Returns true if there were any.
    ///
    /// The queue is checked only after a change that may have made a task unschedulable.
    pub(super) fn fail_unschedulable_tasks(&mut self) -> bool {
        let is_check_requested = self.queue.take_schedulability_check_request();
        if !is_check_requested || self.is_stopping() {
            return false;
        }
        let (next_rows, mut unschedulable_tasks): (Vec<TaskId>, Vec<TaskId>) =
            self.queue.heads().partition(|task| self.is_next_row(*task));
        for task in next_rows {
            self.jobs.request_row_check(task.job);
        }
        // Each other head of the queue represents a class of tasks with the same requirements, which all fail together.
        unschedulable_tasks.retain(|task| self.is_unschedulable(*task));
        for &representative in &unschedulable_tasks {
            let reason = self.unschedulable_reason(representative);
            for task in self.queue.take_class(representative) {
                self.fail_or_suspend(task, reason.clone());
            }
        }
        !unschedulable_tasks.is_empty()
    }

    /// Fails a task that waits for the resources of services, if these can only stop after it. Returns true if it did.
    pub(super) fn fail_task_blocked_by_services(&mut self) -> bool {
        // A batch of services alone runs until it is stopped, and the user may add hosts.
        if self.services.is_empty() || !self.services.has_non_service_jobs() || !self.is_deadlocked_by_services() {
            return false;
        }
        // Without a task that keeps a service running, the others may be able to run.
        let Some(task) = self.awaited_tasks().min_by_key(|task| !self.jobs[task.job].involves_service) else {
            return false;
        };
        let request = format_request(&self.jobs.request(task));
        self.queue.remove(task);
        let reason = format!("no host meets the task's requirements ({request}) while the services are running");
        self.fail_or_suspend(task, FailureReason::new(FailureKind::NoSuitableHost, reason));
        true
    }

    /// Returns the heads of the queue, except those that wait for a service, and the replicas that none waits for.
    fn awaited_tasks(&self) -> impl Iterator<Item = TaskId> {
        let has_its_services = |task: &TaskId| self.services_of(task.job).all(|service| self.services.is_up(service));
        self.queue.heads().filter(has_its_services).filter(|task| !self.services.is_up(task.job))
    }

    fn is_deadlocked_by_services(&self) -> bool {
        let is_stopping_replica = |attempt: &AssignedAttempt| !self.services.is_running(attempt.task.job);
        let may_change = self.has_work_in_progress()
            || self.controls.is_paused
            || !self.jobs.commits().is_empty()
            || self.fencing.is_reopening()
            || self.workers.healthy_count() < self.workers.len()
            || self.workers.attempts().values().any(is_stopping_replica);
        let waits_for_replicas = |task: TaskId| {
            self.is_blocked_by_replicas(task) && self.unreachable_host_for(&self.jobs.request(task)).is_none()
        };
        let is_reading_rows = || self.jobs.possibly_unfinished().any(|(job, _)| self.needs_rows(job));
        !may_change && self.awaited_tasks().all(waits_for_replicas) && !is_reading_rows()
    }

    /// Returns true if some workers could run a task, but replicas leave too little on each of them.
    pub(super) fn is_blocked_by_replicas(&self, task: TaskId) -> bool {
        let request = self.jobs.request(task);
        let mut workers = self.workers.values().filter(|worker| self.cluster().can_run(task, worker)).peekable();
        workers.peek().is_some() && workers.all(|worker| self.planner().is_blocked_by_replicas(worker, &request))
    }

    /// Returns true if a task heads the queue of a job whose rows differ.
    fn is_next_row(&self, task: TaskId) -> bool {
        self.jobs.rows_differ(task.job) && self.queue.first_fresh(task.job) == Some(task)
    }

    /// Keeps rows that fit no worker from blocking the rows behind them. Returns true if there were any.
    ///
    /// Such a row fails, unless a host that is not connected may fit it. It then waits in the queue individually.
    pub(super) fn skip_oversized_rows(&mut self) -> bool {
        let mut has_skipped = false;
        while let Some(job) = self.jobs.pop_row_check() {
            while let Some(task) = self.queue.first_fresh(job) {
                if self.is_unschedulable(task) {
                    self.queue.remove(task);
                    self.fail_task(task, self.unschedulable_reason(task), None);
                } else if self.should_let_later_rows_pass(task) {
                    self.queue.remove(task);
                    self.queue.requeue(task);
                } else {
                    break;
                }
                has_skipped = true;
            }
        }
        has_skipped
    }

    fn should_let_later_rows_pass(&self, task: TaskId) -> bool {
        let fits_a_worker = self.workers.values().any(|worker| self.cluster().can_run(task, worker));
        if fits_a_worker {
            return false;
        }
        let job_fits_a_worker = self.workers.values().any(|worker| self.cluster().can_run_job(task.job, worker));
        job_fits_a_worker && self.queue.heads().filter(|other| other.job == task.job).count() <= MAX_PASSED_ROWS
    }

    /// Returns true if no connected worker can run a task, and no starting host might be able to.
    ///
    /// Returns false if there is no usable host at all, if the task only lacks memory per slot, or if an unreachable
    /// host may meet its requirements. In these cases the batch finishes for lack of workers instead, and can be
    /// resumed.
    pub(super) fn is_unschedulable(&self, task: TaskId) -> bool {
        let request = &self.jobs.request(task);
        let has_exclusions = !self.exclusions(task).is_empty();
        let is_too_small = |host: HostId| self.hosts.is_too_small(host, request);
        let has_usable_host = self.usable_hosts().any(|host| !self.jobs.fails_all_setups(host));
        let knows_a_capacity = !self.workers.is_empty() || self.hosts.starting().any(is_too_small);
        if !has_usable_host || !knows_a_capacity {
            return false;
        }
        if self.workers.values().any(|worker| self.cluster().can_run(task, worker)) {
            return false;
        }
        let lacks_only_slot_memory =
            !has_exclusions && self.workers.values().any(|worker| worker.capacity.satisfies(request));
        let may_fit_starting_host =
            self.hosts.starting().any(|host| !self.cluster().is_excluded(task, host) && !is_too_small(host));
        let may_fit_unreachable_host = !has_exclusions
            && !self.config.host_bound_jobs.contains(&task.job)
            && self.unreachable_host_for(request).is_some();
        !lacks_only_slot_memory && !may_fit_starting_host && !may_fit_unreachable_host
    }

    /// Returns what the remaining tasks need, if the batch has stopped because no reachable host has it.
    pub fn unmet_requirements(&self) -> Option<&str> {
        self.shutdown.unmet_requirements.as_deref()
    }

    /// Describes the request of the first queued task that no connected worker can satisfy.
    pub(super) fn describe_unmet_requirements(&self) -> Option<String> {
        let mut requests = self.queue.heads().map(|task| self.jobs.request(task));
        let request =
            requests.find(|request| !self.workers.values().any(|worker| worker.capacity.satisfies(request)))?;
        Some(self.describe_unsatisfiable_request(&request))
    }

    /// Returns an unreachable host that is not known to lack anything that `request` needs.
    fn unreachable_host_for(&self, request: &ResourceRequest) -> Option<HostId> {
        let may_satisfy = |(host, capacity): &(HostId, Option<&WorkerCapacity>)| match capacity {
            _ if self.controls.dead_hosts.contains(host) => false,
            Some(capacity) => capacity.satisfies(request),
            None => self.config.labels_may_match(*host, &request.constraints),
        };
        self.hosts.unreachable().find(may_satisfy).map(|(host, _)| host)
    }

    /// Returns the hosts that are excluded for a task, each with the reported reason.
    fn exclusions(&self, task: TaskId) -> BTreeMap<HostId, &FailureReason> {
        let task_exclusions = self.retries.excluded_hosts(task).into_iter().flatten();
        task_exclusions.chain(&self.jobs[task.job].excluded_hosts).map(|(host, reason)| (*host, reason)).collect()
    }

    /// Explains why a task is unschedulable: the reasons that its excluded hosts reported, or else the request that no
    /// host satisfies.
    pub(super) fn unschedulable_reason(&self, task: TaskId) -> FailureReason {
        let request = &self.jobs.request(task);
        let exclusions = self.exclusions(task);
        let Some(kind) = exclusions.values().next().map(|reason| reason.kind()) else {
            let host_name = self
                .unreachable_host_for(request)
                .and_then(|host| self.config.configured_labels.get(&host)?.get("name"));
            return host_name.map_or_else(
                || FailureReason::new(FailureKind::NoSuitableHost, self.describe_unsatisfiable_request(request)),
                |name| format!("host {name} is unreachable").into(),
            );
        };
        let mut reasons: Vec<&str> = exclusions.values().map(|reason| &reason[..]).take(MAX_LISTED_HOSTS).collect();
        let omitted_hosts_note = format!("and on {} more hosts", exclusions.len() - reasons.len());
        if exclusions.len() > reasons.len() {
            reasons.push(&omitted_hosts_note);
        }
        let has_other_hosts = self.workers.values().any(|worker| !exclusions.contains_key(&worker.host));
        if has_other_hosts {
            reasons.push("no other host meets the task's requirements");
        }
        FailureReason::new(kind, reasons.join("; ").chars().take(MAX_REASON_CHARS).collect::<String>())
    }

    fn describe_unsatisfiable_request(&self, request: &ResourceRequest) -> String {
        let cores_then_memory = |worker: &&Worker| (worker.capacity.usable_cores(), worker.capacity.memory_bytes);
        let constraints_only =
            ResourceRequest { constraints: request.constraints.clone(), ..ResourceRequest::default() };
        let largest_matching_worker = self
            .workers
            .values()
            .filter(|worker| worker.capacity.satisfies(&constraints_only))
            .max_by_key(cores_then_memory);
        let largest_worker = largest_matching_worker.or_else(|| self.workers.values().max_by_key(cores_then_memory));
        let detail = largest_worker.map_or_else(String::new, |worker| {
            if *request == constraints_only {
                format!("; for example, one host has the labels {}", format_labels(&worker.capacity))
            } else {
                let name_clause =
                    worker.capacity.labels.get("name").map_or_else(String::new, |name| format!(", {name},"));
                format!("; the largest host{name_clause} has {}", format_capacity(&worker.capacity, request))
            }
        });
        format!("no host meets the task's requirements ({}){detail}", format_request(request))
    }
}

fn format_cores(count: u32) -> String {
    format!("{count} {}", if count == 1 { "core" } else { "cores" })
}

fn format_gpus(count: f64) -> String {
    format!("{count} {}", if count > 0.0 && count <= 1.0 { "GPU" } else { "GPUs" })
}

pub(super) fn format_request(request: &ResourceRequest) -> String {
    let cores = (request.cpus > 0).then(|| format_cores(request.cpus));
    let memory = (request.memory_bytes > 0).then(|| format!("{} of memory", format_memory(request.memory_bytes)));
    let gpus = (request.gpu_thousandths > 0)
        .then(|| format_gpus(f64::from(request.gpu_thousandths) / f64::from(THOUSANDTHS_PER_GPU)));
    // A service's fixed port is a custom resource named "port <number>", whose quantity is not shown.
    let resources = request
        .resources
        .iter()
        .map(|(name, quantity)| if name.starts_with("port ") { name.clone() } else { format!("{name}={quantity}") });
    let constraints = (!request.constraints.is_empty()).then(|| {
        let clauses: Vec<String> = request.constraints.iter().map(format_constraint).collect();
        format!("where {}", clauses.join(","))
    });
    cores.into_iter().chain(memory).chain(gpus).chain(resources).chain(constraints).collect::<Vec<_>>().join(", ")
}

fn format_labels(capacity: &WorkerCapacity) -> String {
    let format_label =
        |(label, value): (&String, &String)| if value.is_empty() { label.clone() } else { format!("{label}={value}") };
    capacity.labels.iter().map(format_label).collect::<Vec<_>>().join(",")
}

fn format_capacity(capacity: &WorkerCapacity, request: &ResourceRequest) -> String {
    let cores_and_memory =
        [format_cores(capacity.usable_cores()), format!("{} of memory", format_memory(capacity.memory_bytes))];
    let resources = request.resources.keys().map(|name| format!("{name}={}", capacity.resource_quantity(name)));
    let gpus = (request.gpu_thousandths > 0).then(|| format_gpus(capacity.gpus.unwrap_or(0).into()));
    cores_and_memory.into_iter().chain(gpus).chain(resources).collect::<Vec<_>>().join(", ")
}

fn format_constraint(constraint: &LabelConstraint) -> String {
    let negation = if constraint.negated { "!" } else { "" };
    let value = constraint.value.as_ref().map_or_else(String::new, |value| format!("={value}"));
    format!("{negation}{}{value}", constraint.label)
}

/// Formats a size in GiB if it is a nonzero multiple of 1 GiB, as requests usually are. Other sizes are rounded up to
/// MiB.
fn format_memory(size_bytes: u64) -> String {
    match size_bytes {
        1.. if size_bytes.is_multiple_of(1 << 30) => format!("{} GiB", size_bytes >> 30),
        _ => format!("{} MiB", size_bytes.div_ceil(1 << 20)),
    }
}
