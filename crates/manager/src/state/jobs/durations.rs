//! The durations of each job's tasks, and the depth of the workers' queues that follows from them.

use std::time::Duration;

use titan_proto::id::JobId;

use super::{JobTable, ManagedJob};

impl ManagedJob {
    /// Returns the mean run time of the completed tasks, or else that of an earlier run. A service has none.
    pub(crate) fn estimated_duration(&self) -> Option<Duration> {
        if self.spec.service.is_some() {
            return None;
        }
        let (total, count) = self.run_times;
        total.checked_div(count).or(self.spec.expected_duration)
    }
}

impl JobTable {
    /// Records for how long a completed task has run, which is zero if it was reused.
    pub(crate) fn record_run_time(&mut self, job: JobId, run_time: Duration) {
        let (total, count) = &mut self.job_mut(job).run_times;
        *total = total.saturating_add(run_time);
        *count = count.saturating_add(u32::from(!run_time.is_zero()));
    }

    /// Records the time from a task's start to the arrival of its result.
    pub(crate) fn record_duration(&mut self, job: JobId, duration: Duration) {
        let round_trip = self.max_round_trip;
        let durations = &mut self.job_mut(job).durations;
        let old_depth = durations.queue_depth(round_trip);
        durations.record(duration);
        let new_depth = durations.queue_depth(round_trip);
        if new_depth != old_depth {
            *self.job_count_by_queue_depth.entry(new_depth).or_default() += 1;
            if let Some(job_count @ 2..) = self.job_count_by_queue_depth.get_mut(&old_depth) {
                *job_count -= 1;
            } else {
                self.job_count_by_queue_depth.remove(&old_depth);
            }
        }
    }

    pub(crate) fn set_max_round_trip(&mut self, round_trip: Duration) {
        self.max_round_trip = round_trip;
        self.job_count_by_queue_depth.clear();
        for job in &self.jobs {
            let depth = job.durations.queue_depth(round_trip);
            if depth > 1 {
                *self.job_count_by_queue_depth.entry(depth).or_default() += 1;
            }
        }
    }

    /// Returns the largest number of queued attempts per slot that any job allows on any worker.
    pub(crate) fn max_queue_depth(&self) -> u32 {
        self.job_count_by_queue_depth.last_key_value().map_or(1, |(depth, _)| *depth)
    }
}
