//! Estimates how long the rest of a batch will take, and how much of that depends on each job. Times are in seconds.
//!
//! - The *concurrency* of a request is the number of such tasks that the idle cluster could run at once.
//! - A request is *scarce* if its concurrency is below the number of slots, so its tasks take turns.
//! - The *bottleneck* is the scarce request whose unfinished tasks need the most time. It should never pause.
//!
//! # Example
//! A cluster has 8 slots and 2 GPUs. `prepare` has 8 tasks of 10 s. `train` has 6 tasks of 100 s, each of which takes a
//! GPU and waits for one task of `prepare`. `report` has one task of 5 s, which waits for all of `train`.
//!
//! | Job | `concurrency` | `chain_s` | `path_s` | `descendants` |
//! |---|---|---|---|---|
//! | `report` | 8 | 5 | 5 | 0 |
//! | `train` | 2 | 100 + 5 | 100 + 5 | 1 |
//! | `prepare` | 8 | 10 + 105 | 10 + 2 × 100 + 105 | 2 |
//!
//! `train` runs in three rounds. One row gets through in the first, so the chain of `prepare` has no waiting, and its
//! path has the two other rounds. The batch needs 685 s / 8 for its slots, but 600 s / 2 for its GPUs, plus a margin of
//! 25 s. So `remaining_s` is 325.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Index;

use titan_proto::id::JobId;

use super::SchedulerView;
use crate::event::{AGENT_LABELS, HostId, ResourceRequest};
use crate::resources::ResourceUsage;
use crate::worker::Worker;

/// The duration of every task while none is known. Paths then count steps.
const DEFAULT_DURATION_S: f64 = 1.0;
/// Shorter tasks rank as if they took this long, so that noise does not change their order.
pub(super) const MIN_RANKED_DURATION_S: f64 = 0.5;
/// The share of its longest task that is added to the time of a scarce request. A chain that is longer only through
/// noise should not take the request's resources.
const NOISE_MARGIN: f64 = 0.25;
/// Added to a concurrency, this ranks a job after the jobs with that concurrency and before those with the next.
const HALF_RANK: f64 = 0.5;

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct JobEstimate {
    /// The duration of one task.
    pub(super) duration_s: f64,
    /// The concurrency of the job's request; at least 1.
    pub(super) concurrency: u64,
    /// The concurrency by which the job is ranked, lowest first. A job that would rank before the bottleneck, but still
    /// fits beside it, ranks just after it.
    pub(super) ranked_concurrency: f64,
    /// The time that one row needs for this job and its longest sequence of dependent jobs. A job that waits for all
    /// tasks of its predecessor counts with all of its rounds, if its request is scarce.
    pub(super) chain_s: f64,
    /// That time for the row that waits longest. Every dependent job with a scarce request counts with all
    /// of its rounds, and no task counts as shorter than [`MIN_RANKED_DURATION_S`].
    pub(super) path_s: f64,
    /// Number of jobs that wait for this one, directly or not. A job with several dependencies is divided among them,
    /// which favors the tasks that unblock it soonest.
    pub(super) descendants: f64,
}

#[derive(Debug)]
pub(super) struct Estimates {
    jobs: Vec<JobEstimate>,
    /// The time that the PENDING tasks would take if they had no dependencies.
    pub(super) remaining_s: f64,
    /// Number of distinct requests, each of which was compared with every worker.
    pub(super) request_count: usize,
}

/// The work of the jobs whose next tasks have the same request.
#[derive(Default)]
struct Demand {
    jobs: Vec<JobId>,
    concurrency: u64,
    /// The total duration of the PENDING tasks.
    pending_work_s: f64,
    /// The total duration of the PENDING tasks and of those on workers.
    unfinished_work_s: f64,
    longest_pending_task_s: f64,
}

impl Demand {
    /// Returns the time that the unfinished tasks need at the request's concurrency.
    fn backlog_s(&self) -> f64 {
        self.unfinished_work_s / self.concurrency as f64
    }

    /// Returns the time that the PENDING tasks would take if they had the cluster to themselves.
    fn time_alone_s(&self) -> f64 {
        let evenly_divided_s = self.pending_work_s / self.concurrency as f64;
        evenly_divided_s.max(self.longest_pending_task_s) + NOISE_MARGIN * self.longest_pending_task_s
    }
}

/// The demands of all jobs, and the size of the cluster that they share.
struct Demands<'a> {
    by_request: BTreeMap<Cow<'a, ResourceRequest>, Demand>,
    slots: u64,
    cores: u64,
}

impl<'a> Demands<'a> {
    fn new(view: SchedulerView<'a>) -> Self {
        Self {
            by_request: BTreeMap::new(),
            slots: concurrency(&ResourceRequest::default(), view),
            cores: view.workers.values().map(|worker| u64::from(worker.capacity.usable_cores())).sum(),
        }
    }

    /// Adds the work of a job whose tasks take `duration_s`, and returns the concurrency of its request.
    fn add(&mut self, id: JobId, duration_s: f64, view: SchedulerView<'a>) -> u64 {
        let job = &view.jobs[id];
        let request = match view.queue.first_fresh(id) {
            Some(next_task) => view.jobs.request(next_task),
            None => Cow::Borrowed(&job.spec.request),
        };
        let demand = self
            .by_request
            .entry(request)
            .or_insert_with_key(|request| Demand { concurrency: concurrency(request, view), ..Demand::default() });
        demand.jobs.push(id);
        demand.unfinished_work_s += duration_s * f64::from(job.spec.task_count - job.finished_count);
        demand.pending_work_s += duration_s * f64::from(job.pending_count);
        if job.pending_count > 0 {
            demand.longest_pending_task_s = demand.longest_pending_task_s.max(duration_s);
        }
        demand.concurrency
    }

    fn scarce(&self) -> impl Iterator<Item = (&ResourceRequest, &Demand)> {
        let demands = self.by_request.iter().map(|(request, demand)| (&**request, demand));
        demands.filter(|(_, demand)| demand.concurrency < self.slots)
    }

    fn bottleneck(&self) -> Option<(&ResourceRequest, &Demand)> {
        self.scarce().max_by(|(_, a), (_, b)| a.backlog_s().total_cmp(&b.backlog_s()))
    }

    /// Returns the share of the cluster that one task occupies: a slot, or its cores if they are more.
    fn cluster_share(&self, request: &ResourceRequest) -> f64 {
        (f64::from(request.cpus) / self.cores.max(1) as f64).max(1.0 / self.slots as f64)
    }

    /// Returns the time that all PENDING tasks need of the whole cluster, or that of a scarce request if it is longer.
    fn remaining_s(&self) -> f64 {
        let cluster_time_s =
            self.by_request.iter().map(|(request, demand)| demand.pending_work_s * self.cluster_share(request)).sum();
        self.scarce().map(|(_, demand)| demand.time_alone_s()).fold(cluster_time_s, f64::max)
    }
}

impl Estimates {
    pub(super) fn new(view: SchedulerView<'_>) -> Self {
        let mut demands = Demands::new(view);
        let jobs = view.jobs.ids().zip(durations_s(view)).map(|(id, duration_s)| JobEstimate {
            duration_s,
            concurrency: demands.add(id, duration_s, view),
            ..JobEstimate::default()
        });
        let jobs = jobs.collect();
        let mut estimates = Self { jobs, remaining_s: demands.remaining_s(), request_count: demands.by_request.len() };
        estimates.add_ranked_concurrency(&demands, view);
        estimates.add_paths(view, demands.slots);
        estimates
    }

    fn add_ranked_concurrency(&mut self, demands: &Demands<'_>, view: SchedulerView<'_>) {
        let bottleneck = demands.bottleneck();
        for (request, demand) in &demands.by_request {
            let yields_to = |(bottleneck_request, bottleneck): &(&ResourceRequest, &Demand)| {
                demand.concurrency < bottleneck.concurrency && fits_beside(request, bottleneck_request, view)
            };
            let ranked_concurrency = match bottleneck.filter(yields_to) {
                Some((_, bottleneck)) => bottleneck.concurrency as f64 + HALF_RANK,
                None => demand.concurrency as f64,
            };
            for job in &demand.jobs {
                self.jobs[job.0 as usize].ranked_concurrency = ranked_concurrency;
            }
        }
    }

    /// A job depends only on earlier ones, so one pass from the last job to the first finds all paths.
    fn add_paths(&mut self, view: SchedulerView<'_>, slots: u64) {
        for id in view.jobs.ids().rev() {
            let mut estimate = self[id];
            for dependent in &view.jobs[id].dependents {
                let (next_job, next) = (&view.jobs[dependent.job], self[dependent.job]);
                let last_row_waits = next.rounds_before_last_task(next_job.pending_count, slots);
                // In a pipeline, the first row goes on to the next step at once.
                let first_row_waits = if dependent.is_per_task { 0.0 } else { last_row_waits };
                estimate.chain_s = estimate.chain_s.max(first_row_waits * next.duration_s + next.chain_s);
                estimate.path_s = estimate.path_s.max(last_row_waits * next.ranked_duration_s() + next.path_s);
                estimate.descendants += (1.0 + next.descendants) / next_job.spec.dependencies.len() as f64;
            }
            estimate.chain_s += estimate.duration_s;
            estimate.path_s += estimate.ranked_duration_s();
            self.jobs[id.0 as usize] = estimate;
        }
    }
}

impl JobEstimate {
    pub(super) fn ranked_duration_s(&self) -> f64 {
        self.duration_s.max(MIN_RANKED_DURATION_S)
    }

    /// Returns for how many rounds the last of `task_count` tasks waits for a scarce resource.
    fn rounds_before_last_task(&self, task_count: u32, slots: u64) -> f64 {
        let is_scarce = self.concurrency < slots;
        if is_scarce { (u64::from(task_count.saturating_sub(1)) / self.concurrency) as f64 } else { 0.0 }
    }
}

impl Index<JobId> for Estimates {
    type Output = JobEstimate;

    fn index(&self, job: JobId) -> &JobEstimate {
        &self.jobs[job.0 as usize]
    }
}

/// Returns the duration of each job's tasks. A job without an estimate gets the mean of the others.
fn durations_s(view: SchedulerView<'_>) -> impl Iterator<Item = f64> {
    let known_s = move |job: JobId| Some(view.jobs[job].estimated_duration()?.as_secs_f64());
    let known_count = view.jobs.ids().filter_map(known_s).count();
    let total_s: f64 = view.jobs.ids().filter_map(known_s).sum();
    let mean_s = if known_count == 0 { DEFAULT_DURATION_S } else { total_s / known_count as f64 };
    view.jobs.ids().map(move |job| known_s(job).unwrap_or(mean_s))
}

/// Returns how many tasks with this request the idle cluster could run at once, but at least 1.
pub(super) fn concurrency(request: &ResourceRequest, view: SchedulerView<'_>) -> u64 {
    let on_workers: u64 = view.workers.values().map(|worker| worker.capacity.concurrency(request)).sum();
    (on_workers + starting_hosts_for(request, view)).max(1)
}

/// Returns true if a request fits on some host that runs as many tasks with the `other` request as it can.
fn fits_beside(request: &ResourceRequest, other: &ResourceRequest, view: SchedulerView<'_>) -> bool {
    let has_room = |worker: &Worker| {
        let mut usage = ResourceUsage::default();
        for _ in 0..worker.capacity.concurrency(other) {
            usage.add(other);
        }
        worker.capacity.satisfies(request) && worker.has_room(&usage, request)
    };
    starting_hosts_for(request, view) > starting_hosts_for(other, view) || view.workers.values().any(has_room)
}

/// Returns the number of starting hosts that can probably run a request. Hosts connect one by one, and the first should
/// not fill up with tasks that the others can run too.
fn starting_hosts_for(request: &ResourceRequest, view: SchedulerView<'_>) -> u64 {
    let starting_count = view.host_count.saturating_sub(view.workers.len() as u64);
    let needs_unknown_feature = !request.resources.is_empty()
        || request.gpu_thousandths > 0
        || request.constraints.iter().any(|constraint| AGENT_LABELS.contains(&constraint.label.as_str()));
    if needs_unknown_feature {
        0
    } else if starting_count == 0 || request.constraints.is_empty() {
        starting_count
    } else {
        let has_labels = |host: &HostId| {
            view.config.configured_labels.contains_key(host)
                && view.config.labels_may_match(*host, &request.constraints)
        };
        view.hosts.starting().filter(has_labels).count() as u64
    }
}
