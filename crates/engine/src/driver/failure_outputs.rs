//! Holds back the successors of a failed task until its `always` outputs are committed.
//!
//! The manager starts a task with `when = "finished"` as soon as its predecessor has failed. It does not wait for the
//! commit, as it does after a success, because the commit cannot change that outcome.

use std::sync::Arc;

use titan_proto::id::JobId;

use super::BatchDriver;
use super::staging::StagingRequest;
use crate::tasks::JobTasks;

/// The work that would read the outputs of other tasks.
#[derive(Default)]
pub(super) struct HeldReads {
    starts: Vec<(StagingRequest, Arc<dyn JobTasks>)>,
    pub(super) fan_outs: Vec<JobId>,
}

impl BatchDriver<'_> {
    pub(super) fn stage_or_hold(&mut self, request: StagingRequest, tasks: Arc<dyn JobTasks>) {
        if self.core.sinks.has_uncommitted_failures()
            && self.staging.versions().lock().order.has_dependencies(request.task.job)
        {
            self.staging.reserve(&request);
            self.staging.held.starts.push((request, tasks));
        } else if let Some(staged) = self.staging.stage(request, &tasks) {
            self.dispatch_staged(staged);
        }
    }

    pub(super) fn release_held_reads(&mut self) {
        if self.core.sinks.has_uncommitted_failures() {
            return;
        }
        let HeldReads { starts, fan_outs } = std::mem::take(&mut self.staging.held);
        for (request, tasks) in starts {
            let is_still_wanted = self.staging.withdraw(request.attempt);
            if is_still_wanted {
                self.stage_or_hold(request, tasks);
            }
        }
        for job in fan_outs {
            self.start_reading_rows(job);
        }
    }
}
