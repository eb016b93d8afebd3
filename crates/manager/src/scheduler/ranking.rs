//! The order in which jobs get the free resources. [`SortKey`] lists its rules.
//!
//! A ranking takes time in proportion to the number of jobs and dependencies, so a large batch is ranked less often.

use std::cmp::Reverse;
use std::ops::Index;
use std::time::Duration;

use titan_proto::id::JobId;
use titan_proto::time::Timestamp;

use super::SchedulerView;
use super::estimates::{Estimates, JobEstimate, MIN_RANKED_DURATION_S, concurrency};
use crate::event::ResourceRequest;
use crate::state::jobs::JobTable;

/// Each change of a task's state pays for this many steps of the next ranking.
const STEPS_PER_CHANGE: u64 = 16;
/// So does each millisecond, which keeps a batch with long tasks current at a negligible cost.
const STEPS_PER_MS: u64 = 10;
/// An urgent task may be delayed by this fraction of its duration.
const MAX_URGENT_DELAY: f64 = 1.0 / 16.0;

/// The rules of the order, from the strongest to the weakest. The lowest key starts first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct SortKey {
    priority: Reverse<i32>,
    /// One row runs through a pipeline at once, which shows mistakes early and gives each step an estimate.
    continues_first_row: Reverse<bool>,
    /// A chain that is longer than the remaining work determines when the batch ends.
    is_critical: Reverse<bool>,
    /// Tasks that need a scarce resource run while there are others to fill the rest of the cluster.
    concurrency_thousandths: u64,
    path: Reverse<PathRank>,
}

/// How much waits for a job. The steps of a pipeline share the length and the descendants of the first, so that rows
/// that have started finish before new ones start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct PathRank {
    length_ms: u64,
    descendant_thousandths: u64,
    /// Number of earlier steps in a row.
    step: u32,
}

/// Whether a job's tasks would delay better ones if they waited in a worker's queue, where nothing can overtake them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Contention {
    /// No better task can become ready while this job has tasks to start.
    #[default]
    None,
    /// Better tasks will become ready, but delaying them does not delay the batch.
    Tolerable,
    /// Better tasks will become ready, and should not wait for longer than this.
    Urgent { max_delay: Duration },
}

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct JobRank {
    pub(super) position: u32,
    pub(super) estimate: JobEstimate,
    pub(super) contention: Contention,
    /// The best position of a job that the completion of one of this job's tasks may unblock.
    pub(super) successor_position: Option<u32>,
}

#[derive(Debug, Default)]
pub(crate) struct Ranking {
    jobs: Vec<JobRank>,
    /// The versions of the inputs from which the ranking was computed.
    task_version: u64,
    cluster_version: (u64, u64),
    computed_at: Timestamp,
    step_count: u64,
}

impl Ranking {
    pub(super) fn new(view: SchedulerView<'_>) -> Self {
        let estimates = Estimates::new(view);
        let keys = sort_keys(view, &estimates);
        let mut order: Vec<JobId> = view.jobs.ids().collect();
        // The sort is stable, so the order of submission decides ties.
        order.sort_by_key(|job| &keys[job.0 as usize]);
        let mut jobs = vec![JobRank::default(); order.len()];
        for (position, job) in (0..).zip(&order) {
            jobs[job.0 as usize] = JobRank { position, estimate: estimates[*job], ..JobRank::default() };
        }
        let graph_size: usize = view.jobs.ids().map(|job| 1 + view.jobs[job].dependents.len()).sum();
        let mut ranking = Self {
            jobs,
            task_version: view.jobs.version(),
            cluster_version: cluster_version(view),
            computed_at: view.now,
            step_count: (graph_size + estimates.request_count * view.workers.len()) as u64,
        };
        let blocked_jobs = ranking.blocked_jobs(view);
        ranking.set_successor_positions(&blocked_jobs, view.jobs);
        ranking.set_contention(&order, &blocked_jobs, &keys, estimates.remaining_s);
        ranking
    }

    pub(super) fn is_outdated(&self, view: SchedulerView<'_>) -> bool {
        if self.jobs.len() != view.jobs.ids().len() {
            return true;
        }
        let change_count = view.jobs.version() - self.task_version;
        let budget =
            change_count * STEPS_PER_CHANGE + view.now.since(self.computed_at).as_millis() as u64 * STEPS_PER_MS;
        let is_due = change_count > 0 && budget >= self.step_count;
        self.jobs.len() > 1 && (is_due || self.cluster_version != cluster_version(view))
    }

    /// Returns the jobs with tasks that are not ready yet, sorted by their *effective position*. That is a job's own
    /// position, or that of a worse job whose tasks must all start before this one can.
    fn blocked_jobs(&self, view: SchedulerView<'_>) -> Vec<(u32, JobId)> {
        let mut barriers: Vec<u32> = Vec::with_capacity(self.jobs.len());
        let mut blocked_jobs = Vec::new();
        for id in view.jobs.ids() {
            let job = &view.jobs[id];
            let mut barrier = 0;
            for dependency in
                job.spec.dependencies.iter().filter(|dependency| view.jobs[dependency.job].pending_count > 0)
            {
                barrier = barrier.max(barriers[dependency.job.0 as usize]);
                if !dependency.is_per_task {
                    barrier = barrier.max(self[dependency.job].position);
                }
            }
            barriers.push(barrier);
            let has_blocked_tasks =
                !job.spec.dependencies.is_empty() && u64::from(job.pending_count) > view.queue.fresh_len(id);
            if has_blocked_tasks && job.spec.service.is_none() {
                blocked_jobs.push((barrier.max(self[id].position), id));
            }
        }
        blocked_jobs.sort_unstable();
        blocked_jobs
    }

    fn set_successor_positions(&mut self, blocked_jobs: &[(u32, JobId)], jobs: &JobTable) {
        for &(position, job) in blocked_jobs {
            for dependency in &jobs[job].spec.dependencies {
                self.jobs[dependency.job.0 as usize].successor_position.get_or_insert(position);
            }
        }
    }

    /// Compares each job with the blocked jobs before it.
    fn set_contention(&mut self, order: &[JobId], blocked_jobs: &[(u32, JobId)], keys: &[SortKey], remaining_s: f64) {
        let mut blocked_jobs = blocked_jobs.iter().peekable();
        let mut highest_priority = None;
        let mut shortest_s = f64::MAX;
        let mut is_urgent = false;
        for (position, job) in (0..).zip(order) {
            while let Some((_, better_job)) = blocked_jobs.next_if(|(other_position, _)| *other_position < position) {
                let (key, estimate) = (keys[better_job.0 as usize], self[*better_job].estimate);
                highest_priority = highest_priority.max(Some(key.priority.0));
                shortest_s = shortest_s.min(estimate.ranked_duration_s());
                // A chain takes about twice as long if each of its tasks waits behind a queued one.
                is_urgent |= key.continues_first_row.0 || 2.0 * estimate.chain_s >= remaining_s;
            }
            self.jobs[job.0 as usize].contention = match highest_priority {
                None => Contention::None,
                Some(priority) if is_urgent || priority > keys[job.0 as usize].priority.0 => {
                    Contention::Urgent { max_delay: Duration::from_secs_f64(shortest_s * MAX_URGENT_DELAY) }
                }
                Some(_) => Contention::Tolerable,
            };
        }
    }
}

impl Index<JobId> for Ranking {
    type Output = JobRank;

    fn index(&self, job: JobId) -> &JobRank {
        &self.jobs[job.0 as usize]
    }
}

fn cluster_version(view: SchedulerView<'_>) -> (u64, u64) {
    (view.workers.capacity_version(), view.host_count)
}

fn sort_keys(view: SchedulerView<'_>, estimates: &Estimates) -> Vec<SortKey> {
    // Every order takes equally long in a single slot, so it should not depend on estimates.
    let is_sequential = concurrency(&ResourceRequest::default(), view) == 1;
    let mut row_paths: Vec<PathRank> = Vec::with_capacity(view.jobs.ids().len());
    let mut keys = Vec::with_capacity(view.jobs.ids().len());
    for (job, continues_first_row) in view.jobs.ids().zip(first_row_steps(view.jobs)) {
        let JobEstimate { ranked_concurrency, chain_s, path_s, descendants, .. } = estimates[job];
        let own_path = if is_sequential {
            PathRank::default()
        } else {
            PathRank { length_ms: thousandths(path_s), descendant_thousandths: thousandths(descendants), step: 0 }
        };
        let previous_step =
            view.jobs[job].per_task_dependencies().map(|(_, upstream)| row_paths[upstream.job.0 as usize]).max();
        let row_path = previous_step.map_or(own_path, |previous| PathRank { step: previous.step + 1, ..previous });
        row_paths.push(row_path);
        let is_critical = !is_sequential && chain_s > estimates.remaining_s.max(MIN_RANKED_DURATION_S);
        keys.push(SortKey {
            priority: Reverse(view.jobs[job].spec.priority),
            continues_first_row: Reverse(continues_first_row),
            is_critical: Reverse(is_critical),
            concurrency_thousandths: thousandths(ranked_concurrency),
            path: Reverse(if is_critical { own_path } else { row_path }),
        });
    }
    keys
}

/// Returns for each job whether it has not started, although another step of the same pipeline has.
fn first_row_steps(jobs: &JobTable) -> Vec<bool> {
    let has_started = |job: JobId| jobs[job].pending_count < jobs[job].spec.task_count;
    let mut is_step = vec![false; jobs.ids().len()];
    for job in jobs.ids().rev().filter(|job| jobs[*job].spec.task_count > 1 && !has_started(*job)) {
        let follows_started_job = jobs[job].per_task_dependencies().any(|(_, upstream)| has_started(upstream.job));
        let precedes_step = jobs[job].dependents.iter().any(|next| next.is_per_task && is_step[next.job.0 as usize]);
        is_step[job.0 as usize] = follows_started_job || precedes_step;
    }
    is_step
}

fn thousandths(value: f64) -> u64 {
    (value * 1_000.0).round() as u64
}
