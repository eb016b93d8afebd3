//! Changes the time and memory limits of a stored batch.

use std::collections::HashSet;
use std::time::Duration;

use titan_config::Error;
use titan_manager::TaskLifecycle;
use titan_manager::journal::RecoveredState;
use titan_proto::failure::FailureKind;
use titan_proto::id::JobId;
use titan_spec::batch::{Batch, Job};

use crate::handle::BatchHandle;

/// The ways in which the tasks of each job have failed.
type Failures = HashSet<(JobId, FailureKind)>;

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
        let outcomes = recovered.reported_failures().chain(recovered.unreported_outcomes());
        let failures: Failures = outcomes
            .filter(|outcome| outcome.state == TaskLifecycle::Failed)
            .filter_map(|outcome| Some((outcome.task.job, outcome.reason.as_ref()?.kind())))
            .collect();
        // `batch` also has settings that apply only to this run, so it cannot be stored itself.
        let mut specification = handle.specification()?;
        self.apply(&mut specification.batch.jobs, &failures);
        self.apply(&mut batch.jobs, &failures);
        Ok(specification.rewrite(&handle.stored.path)?)
    }

    /// A limit that suits one job could kill the tasks of another, so the limits of the other jobs only rise.
    /// They therefore keep their placeholders.
    fn apply(self, jobs: &mut [Job], failures: &Failures) {
        for (job, id) in jobs.iter_mut().zip((0..).map(JobId)).filter(|(job, _)| job.service.is_none()) {
            if let Some(timeout) = self.timeout
                && (is_meant(id, FailureKind::TimedOut, failures)
                    || job.limits.timeout.is_some_and(|old| old < timeout))
            {
                job.limits.timeout = Some(timeout);
                job.limits.templates.timeout = None;
            }
            if let Some(bytes) = self.memory_bytes
                && (is_meant(id, FailureKind::MemoryLimitExceeded, failures)
                    || job.limits.max_memory_bytes().is_some_and(|old| old < bytes))
            {
                job.limits.request.memory_bytes = bytes;
                job.limits.templates.memory.clear();
            }
        }
    }
}

/// A new limit is meant for the jobs that have exceeded it, or else for those that have failed, or else for all.
fn is_meant(job: JobId, exceeded: FailureKind, failures: &Failures) -> bool {
    if failures.iter().any(|(_, kind)| *kind == exceeded) {
        return failures.contains(&(job, exceeded));
    }
    failures.is_empty() || failures.iter().any(|(failed_job, _)| *failed_job == job)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_memory_replaces_list_of_other_job_only_if_it_exceeds_all_sizes() {
        let mut jobs = [["1G", "9G"], ["1G", "9G"], ["1G", "2G"]].map(|sizes| {
            let mut job = Job::default();
            job.limits.templates.memory = sizes.map(|size| size.as_bytes().into()).into();
            job
        });
        let failures = Failures::from([(JobId(0), FailureKind::MemoryLimitExceeded)]);
        TaskLimits { timeout: None, memory_bytes: Some(5 << 30) }.apply(&mut jobs, &failures);
        assert_eq!(jobs.map(|job| job.limits.templates.is_empty()), [true, false, true]);
    }

    #[test]
    fn limits_of_other_jobs_than_the_failed_ones_only_rise() {
        use FailureKind::{MemoryLimitExceeded, Other, TimedOut};
        let limit = |amount| ((amount > 0).then(|| Duration::from_secs(amount)), amount);
        for (failures, expected) in [
            (&[(1, TimedOut), (1, MemoryLimitExceeded), (2, Other), (3, Other)][..], [0, 5, 9, 0]),
            (&[(0, Other)], [5, 5, 9, 0]),
            (&[], [5; 4]),
        ] {
            let mut jobs = [0, 1, 9, 0].map(|amount| {
                let mut job = Job::default();
                (job.limits.timeout, job.limits.request.memory_bytes) = limit(amount);
                job
            });
            let failures = failures.iter().map(|(job, kind)| (JobId(*job), *kind)).collect();
            TaskLimits { timeout: limit(5).0, memory_bytes: Some(5) }.apply(&mut jobs, &failures);
            assert_eq!(jobs.map(|job| (job.limits.timeout, job.limits.request.memory_bytes)), expected.map(limit));
        }
    }
}
