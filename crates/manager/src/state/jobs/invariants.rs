//! Checks the counters of the job table against the tasks that they count.

use super::joins::JoinProgress;
use super::{JobTable, ManagedJob, TaskState};
use crate::status::TaskCounts;

impl JobTable {
    /// Panics if the totals do not match the jobs.
    pub(crate) fn check_invariants(&self) {
        for ManagedJob { spec, tasks, pending_count, finished_count, joins, .. } in &self.jobs {
            for (index, progress) in joins {
                let expected = JoinProgress::new(progress.join.clone(), &self[spec.dependencies[*index].job]);
                assert_eq!(*progress, expected, "a join of {}", spec.name);
            }
            let pending_tasks = tasks.iter().filter(|task| task.state == TaskState::Pending);
            assert_eq!(*pending_count as usize, pending_tasks.count(), "PENDING tasks of {}", spec.name);
            let final_count = tasks.iter().filter(|task| task.state.is_final()).count();
            assert_eq!(
                (*finished_count as usize, spec.task_count as usize),
                (final_count, tasks.len()),
                "the counters of {}",
                spec.name
            );
        }
        let tasks = || self.jobs.iter().flat_map(|job| job.tasks.iter());
        let count = |state| tasks().filter(|task| task.state == state).count() as u64;
        let TaskCounts { total, completed, failed, cancelled, .. } = self.counts;
        assert_eq!(total, tasks().count() as u64, "tasks of all jobs");
        let final_counts = [TaskState::Completed, TaskState::Failed, TaskState::Cancelled].map(count);
        assert_eq!([completed, failed, cancelled], final_counts, "the counters of final states");
        let job_sums: TaskCounts = self.jobs.iter().map(ManagedJob::counts).sum();
        assert_eq!([job_sums.completed, job_sums.failed, job_sums.cancelled], final_counts, "the counters of the jobs");
        assert!(self.commits.keys().all(|task| self.state(*task) == TaskState::Committing), "tasks being committed");
        assert_eq!(
            self.open_job_count,
            self.jobs.iter().filter(|job| !job.spec.is_closed).count(),
            "jobs that may grow"
        );
        let max_queue_depth =
            self.jobs.iter().map(|job| job.durations.queue_depth(self.max_round_trip)).max().unwrap_or(1);
        assert_eq!(self.max_queue_depth(), max_queue_depth, "the maximum queue depth");
        for (host, job_count) in &self.failed_setup_counts {
            let has_failed = |job: &&ManagedJob| {
                job.excluded_hosts.contains_key(host) && !job.spec.excluded_hosts.contains_key(host)
            };
            let failing_count = self.jobs.iter().filter(has_failed).count();
            assert_eq!(*job_count, failing_count, "jobs whose setup fails on {host:?}");
        }
        assert!(self.finish_events.is_empty(), "unprocessed finish events");
    }
}
