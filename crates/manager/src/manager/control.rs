//! Applies the user's changes to a running batch.

use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::message::ToAgent;

use super::Manager;
use crate::control::{ControlCommand, ControlState, ParameterValues, RequestId};
use crate::effect::{ManagerEffect, ManagerRecord, ManagerReport};
use crate::event::{HostId, JobSpec, WorkerId};

pub(super) const CANCELLED_BY_USER: &str = "cancelled by 'titan cancel'";
/// The job that receives added parameter values. Values can be added only to a batch with a single job.
const ONLY_JOB: JobId = JobId(0);

impl Manager {
    /// Returns the cumulative effect of the user's control commands, including those sent to previous managers.
    pub fn controls(&self) -> &ControlState {
        &self.controls
    }

    /// Returns the jobs, with their current number of tasks.
    pub fn jobs(&self) -> impl Iterator<Item = &JobSpec> {
        self.jobs.ids().map(|job| &self.jobs[job].spec)
    }

    /// Returns true if a task can still be cancelled, because it has neither finished nor started to commit its
    /// outputs.
    pub fn can_cancel(&self, task: TaskId) -> bool {
        !self.jobs.state(task).is_done_running()
    }

    pub(super) fn on_control(&mut self, request: RequestId, control: ControlCommand) {
        self.controls.apply(request, &control);
        self.effects.push(ManagerEffect::Record(ManagerRecord::Control { request, control: control.clone() }));
        self.effects.push(ManagerEffect::Report(ManagerReport::Control(control.clone())));
        match control {
            ControlCommand::Retry(tasks) => self.retry_failed_tasks(&tasks),
            // A follower replays the records of the leading manager, and learns the effects of the other commands from
            // the records that come next.
            _ if self.config.is_follower => {}
            ControlCommand::Cancel(tasks) => {
                for task in tasks {
                    self.on_cancel_task(task, Some(CANCELLED_BY_USER));
                }
            }
            ControlCommand::Pause => self.recall_queued_attempts(|_, _| true),
            ControlCommand::Unpause => {}
            ControlCommand::AddValues(_) if self.jobs[ONLY_JOB].spec.is_closed => self.append_pending_values(),
            // The job is still reading its own input. The values stay pending until it is closed.
            ControlCommand::AddValues(_) => {}
            ControlCommand::Drain(_) | ControlCommand::Undrain(_) => self.apply_drain_change(),
            ControlCommand::DeclareDead(hosts) => {
                for host in hosts {
                    self.declare_dead(host);
                }
                self.apply_drain_change();
            }
            ControlCommand::SetSlots(hosts, _) => {
                for worker in self.workers.ids_where(|worker| hosts.contains(&worker.host)) {
                    self.apply_slot_override(worker);
                }
                self.recall_queued_attempts(|_, host| hosts.contains(&host));
            }
        }
    }

    /// Creates tasks from the parameter values that the user has added.
    pub(super) fn append_pending_values(&mut self) {
        while !self.config.is_follower
            && let Some((request, values)) = self.controls.pending_additions.pop_front()
        {
            let first_task = TaskId { job: ONLY_JOB, index: self.jobs[ONLY_JOB].spec.task_count };
            self.append_values(request, first_task, values);
        }
    }

    /// Appends one task per set of values to a job, even if the job is closed. Does nothing unless `first_task` is the
    /// job's next task, so a repeated call adds no duplicates.
    pub(super) fn append_values(&mut self, request: RequestId, first_task: TaskId, values: Vec<ParameterValues>) {
        if self.jobs.get(first_task.job).is_none_or(|job| job.spec.task_count != first_task.index) {
            return;
        }
        if self.jobs[first_task.job].is_finished() && !values.is_empty() {
            // The job becomes unfinished again, so the services that it needs must keep running.
            self.services.add_unfinished_job(first_task.job, &self.jobs[first_task.job].spec.dependencies);
        }
        let task_count = values.len() as u32;
        self.controls.remove_pending_addition(request);
        self.jobs.read_added_rows(first_task.job, &values);
        self.effects.push(ManagerEffect::Record(ManagerRecord::ValuesAppended { request, first_task, values }));
        self.grow_job(first_task.job, task_count);
    }

    /// Asks the workers on the matching hosts to give back their attempts that have not started yet. Service replicas
    /// are not recalled.
    pub(super) fn recall_queued_attempts(&mut self, matches_host: impl Fn(&Self, HostId) -> bool) {
        let workers = self.workers.values().filter(|worker| matches_host(self, worker.host));
        let attempts = workers.flat_map(|worker| worker.attempts.iter().copied());
        let is_non_service_attempt =
            |attempt: &AttemptId| !self.services.contains(self.workers.attempt(*attempt).task.job);
        self.workers.recall(attempts.filter(is_non_service_attempt).collect::<Vec<_>>(), &mut self.effects);
    }

    fn declare_dead(&mut self, host: HostId) {
        for worker in self.workers.ids_where(|worker| worker.host == host) {
            self.on_session_lost(worker, /* is_dead */ true);
            self.effects.push(ManagerEffect::CloseSession { worker });
        }
        // The user guarantees that nothing runs on the host, so its tasks need not wait for the lease to expire.
        self.mark_host_clean(host);
    }

    /// Applies the slot count that the user has set for a worker's host, if any.
    pub(super) fn apply_slot_override(&mut self, worker_id: WorkerId) {
        let Some(&slots) = self.controls.slot_overrides.get(&self.workers[&worker_id].host) else { return };
        self.workers.set_slots(worker_id, slots);
        self.workers.update_slot_limit(worker_id, &mut self.effects);
        self.queue.request_schedulability_check();
        self.effects.push(ManagerEffect::Send { worker: worker_id, message: ToAgent::SetSlots { slots } });
    }
}
