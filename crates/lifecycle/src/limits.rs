//! Changes the time and memory limits of a stored batch.

use std::time::Duration;

use titan_config::Error;
use titan_manager::TaskLifecycle;
use titan_manager::journal::RecoveredState;
use titan_proto::id::{JobId, TaskId};
use titan_spec::batch::{Batch, Job};

use crate::handle::BatchHandle;

/// New limits for each task. `None` keeps a limit as it is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TaskLimits {
    pub timeout: Option<Duration>,
    pub memory_bytes: Option<u64>,
}

impl TaskLimits {
    /// Applies the limits to `batch`, and stores them for later resumes and for a detach.
    pub(crate) fn store(
        self,
        handle: &BatchHandle,
        batch: &mut Batch,
        recovered: &RecoveredState,
    ) -> Result<(), Error> {
        if self == Self::default() {
            return Ok(());
        }
        let has_failed_task = |job: JobId| {
            (0..recovered.task_count(job))
                .any(|index| recovered.final_state(TaskId { job, index }) == Some(TaskLifecycle::Failed))
        };
        let has_failed: Vec<bool> = (0..).map(JobId).take(batch.jobs.len()).map(has_failed_task).collect();
        // `batch` also has settings that apply only to this run, so it cannot be stored itself.
        let mut specification = handle.specification()?;
        self.apply(&mut specification.batch.jobs, &has_failed);
        self.apply(&mut batch.jobs, &has_failed);
        Ok(specification.rewrite(&handle.stored.path)?)
    }

    /// A limit that suits a failed job could kill the tasks of another one, so the limits of the others only rise.
    fn apply(self, jobs: &mut [Job], has_failed: &[bool]) {
        let has_any_failed = has_failed.contains(&true);
        for (job, has_failed) in jobs.iter_mut().zip(has_failed).filter(|(job, _)| job.service.is_none()) {
            let is_target = *has_failed || !has_any_failed;
            if let Some(timeout) = self.timeout.filter(|new| is_target || job.timeout.is_some_and(|old| old < *new)) {
                job.timeout = Some(timeout);
            }
            if let Some(bytes) =
                self.memory_bytes.filter(|new| is_target || (1..*new).contains(&job.request.memory_bytes))
            {
                job.request.memory_bytes = bytes;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_of_other_jobs_than_the_failed_ones_only_rise() {
        let limit = |amount| (Some(Duration::from_secs(amount)).filter(|_| amount > 0), amount);
        for (has_failed, expected) in [([true, false, false, false], [5, 5, 9, 0]), ([false; 4], [5; 4])] {
            let mut jobs = [0, 1, 9, 0].map(|amount| {
                let mut job = Job::default();
                (job.timeout, job.request.memory_bytes) = limit(amount);
                job
            });
            TaskLimits { timeout: limit(5).0, memory_bytes: Some(5) }.apply(&mut jobs, &has_failed);
            assert_eq!(jobs.map(|job| (job.timeout, job.request.memory_bytes)), expected.map(limit));
        }
    }
}
