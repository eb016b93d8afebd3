//! Estimates the time that jobs and the paths through them will take. All times are in seconds.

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

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct JobEstimate {
    /// The duration of one task.
    pub(super) duration_s: f64,
    /// Number of the job's tasks that the idle cluster could run at once; at least 1.
    pub(super) concurrency: u64,
    /// Like `concurrency`, but just above that of the *bottleneck* if the job still fits while the bottleneck takes all
    /// that it can. The bottleneck is the scarce request with the most work left, which should never pause.
    pub(super) ranked_concurrency: f64,
    /// The longest sequence of dependent tasks that starts with one of this job. A job that waits for all of its
    /// predecessor counts with all the rounds in which its tasks use a scarce resource.
    pub(super) chain_s: f64,
    /// Like `chain_s`, but also counts those rounds for the later steps of a pipeline.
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

/// The PENDING tasks that have the same request.
#[derive(Default)]
struct Demand {
    jobs: Vec<JobId>,
    concurrency: u64,
    work_s: f64,
    /// Like `work_s`, plus the tasks on workers.
    unfinished_work_s: f64,
    longest_task_s: f64,
}

impl Demand {
    fn backlog_s(&self) -> f64 {
        self.unfinished_work_s / self.concurrency as f64
    }

    /// Returns the time that the tasks would take on their own, plus a margin. A chain that is longer only through
    /// noise should not take their resources.
    fn time_s(&self) -> f64 {
        (self.work_s / self.concurrency as f64).max(self.longest_task_s) + self.longest_task_s / 4.0
    }
}

impl Estimates {
    pub(super) fn new(view: SchedulerView<'_>) -> Self {
        let slots = concurrency(&ResourceRequest::default(), view);
        let mut demands: BTreeMap<Cow<'_, ResourceRequest>, Demand> = BTreeMap::new();
        let mut jobs = Vec::with_capacity(view.jobs.ids().len());
        for (id, duration_s) in view.jobs.ids().zip(durations_s(view)) {
            let job = &view.jobs[id];
            let request = match view.queue.first_fresh(id) {
                Some(next_task) => view.jobs.request(next_task),
                None => Cow::Borrowed(&job.spec.request),
            };
            let new_demand = |request: &Cow<'_, ResourceRequest>| Demand {
                concurrency: concurrency(request, view),
                ..Demand::default()
            };
            let demand = demands.entry(request).or_insert_with_key(new_demand);
            demand.jobs.push(id);
            demand.unfinished_work_s += duration_s * f64::from(job.spec.task_count - job.finished_count);
            demand.work_s += duration_s * f64::from(job.pending_count);
            if job.pending_count > 0 {
                demand.longest_task_s = demand.longest_task_s.max(duration_s);
            }
            jobs.push(JobEstimate { duration_s, concurrency: demand.concurrency, ..JobEstimate::default() });
        }
        let cores: u64 = view.workers.values().map(|worker| u64::from(worker.capacity.usable_cores())).sum();
        // Each task occupies a slot, or its share of the cores if that is larger.
        let share = |request: &ResourceRequest| (f64::from(request.cpus) / cores.max(1) as f64).max(1.0 / slots as f64);
        let all_requests_s = demands.iter().map(|(request, demand)| demand.work_s * share(request)).sum();
        let scarce_demands = demands.values().filter(|demand| demand.concurrency < slots);
        let remaining_s = scarce_demands.map(Demand::time_s).fold(all_requests_s, f64::max);
        let mut estimates = Self { jobs, remaining_s, request_count: demands.len() };
        estimates.add_ranked_concurrency(&demands, view, slots);
        estimates.add_paths(view, slots);
        estimates
    }

    fn add_ranked_concurrency(
        &mut self,
        demands: &BTreeMap<Cow<'_, ResourceRequest>, Demand>,
        view: SchedulerView<'_>,
        slots: u64,
    ) {
        let scarce_demands = demands.iter().filter(|(_, demand)| demand.concurrency < slots);
        let bottleneck = scarce_demands.max_by(|(_, a), (_, b)| a.backlog_s().total_cmp(&b.backlog_s()));
        for (request, demand) in demands {
            let ranked_concurrency = match bottleneck {
                Some((other_request, other))
                    if demand.concurrency < other.concurrency && fits_beside(request, other_request, view) =>
                {
                    other.concurrency as f64 + 0.5
                }
                _ => demand.concurrency as f64,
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
                let is_scarce = next.concurrency < slots;
                let later_rounds = u64::from(next_job.pending_count.saturating_sub(1)) / next.concurrency;
                let path_rounds = if is_scarce { later_rounds as f64 } else { 0.0 };
                // The next step of a pipeline overlaps with this one.
                let chain_rounds = if dependent.is_per_task { 0.0 } else { path_rounds };
                estimate.chain_s = estimate.chain_s.max(chain_rounds * next.duration_s + next.chain_s);
                estimate.path_s = estimate.path_s.max(path_rounds * next.ranked_duration_s() + next.path_s);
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
