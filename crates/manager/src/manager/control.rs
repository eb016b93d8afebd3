//! Applies the user's changes to a running batch.

use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::message::ToAgent;

use super::Manager;
use crate::control::{Control, Controls, RequestId, Values};
use crate::effect::{Effect, Record, Report};
use crate::event::{HostId, JobSpec, WorkerId};

pub(super) const CANCELLED_BY_USER: &str = "cancelled by 'titan cancel'";
/// Values can be added only to a batch with one job.
const ONLY_JOB: JobId = JobId(0);

impl Manager {
    /// Returns the user's changes so far, including those made under earlier managers.
    pub fn controls(&self) -> &Controls {
        &self.controls
    }

    /// Returns the jobs, with their current number of tasks.
    pub fn jobs(&self) -> impl Iterator<Item = &JobSpec> {
        self.jobs.ids().map(|job| &self.jobs[job].spec)
    }

    /// Returns true if a task has not finished running.
    pub fn can_cancel(&self, task: TaskId) -> bool {
        !self.jobs.state(task).is_over()
    }

    pub(super) fn on_control(&mut self, request: RequestId, control: Control) {
        self.controls.apply(request, &control);
        self.effects.push(Effect::Record(Record::Control { request, control: control.clone() }));
        self.effects.push(Effect::Report(Report::Control(control.clone())));
        match control {
            Control::Retry(tasks) => self.retry(&tasks),
            // The records that follow say what became of the tasks.
            _ if self.config.follows => {}
            Control::Cancel(tasks) => {
                tasks.into_iter().for_each(|task| self.on_cancel_task(task, Some(CANCELLED_BY_USER)));
            }
            Control::Pause => self.recall_queued(|_, _| true),
            Control::Unpause => {}
            Control::Add(_) if self.jobs[ONLY_JOB].spec.closed => self.append_added(),
            Control::Add(_) => {}
            Control::Drain(_) | Control::Undrain(_) => self.review_drain(),
            Control::Down(hosts) => {
                hosts.into_iter().for_each(|host| self.declare_dead(host));
                self.review_drain();
            }
            Control::Slots(hosts, _) => {
                self.workers.which(|worker| hosts.contains(&worker.host)).into_iter().for_each(|it| self.set_slots(it));
                self.recall_queued(|_, host| hosts.contains(&host));
            }
        }
    }

    /// Makes tasks of the values that the user has added.
    pub(super) fn append_added(&mut self) {
        while !self.config.follows
            && let Some((request, values)) = self.controls.added.pop_front()
        {
            let first = TaskId { job: ONLY_JOB, index: self.jobs[ONLY_JOB].spec.tasks };
            self.append(request, first, values);
        }
    }

    /// Grows a job by added values, even if it is closed. Does nothing if it has these tasks already.
    pub(super) fn append(&mut self, request: RequestId, first: TaskId, values: Vec<Values>) {
        if self.jobs.get(first.job).is_none_or(|job| job.spec.tasks != first.index) {
            return;
        }
        if self.jobs[first.job].is_over() && !values.is_empty() {
            self.services.add_user(first.job, &self.jobs[first.job].spec.after);
        }
        let tasks = values.len() as u32;
        self.controls.note_appended(request);
        self.effects.push(Effect::Record(Record::Appended { request, first, values }));
        self.grow(first.job, tasks);
    }

    /// Asks for the attempts that have not started and that meet a condition. Replicas of services stay.
    pub(super) fn recall_queued(&mut self, is_wanted: impl Fn(&Self, HostId) -> bool) {
        let workers = self.workers.values().filter(|worker| is_wanted(self, worker.host));
        let attempts = workers.flat_map(|worker| worker.attempts.iter().copied());
        let is_task = |attempt: &AttemptId| !self.services.contains(self.workers.attempt(*attempt).task.job);
        self.workers.recall(attempts.filter(is_task).collect::<Vec<_>>(), &mut self.effects);
    }

    fn declare_dead(&mut self, host: HostId) {
        for worker in self.workers.which(|worker| worker.host == host) {
            self.on_session_lost(worker, true);
            self.effects.push(Effect::EndSession { worker });
        }
        self.release_host(host);
    }

    /// Gives a worker the slots that the user has set for its host, if any.
    pub(super) fn set_slots(&mut self, id: WorkerId) {
        let Some(&slots) = self.controls.slots.get(&self.workers[&id].host) else { return };
        self.workers.set_slots(id, slots);
        self.queue.request_review();
        self.effects.push(Effect::Send { worker: id, message: ToAgent::Slots { slots } });
    }
}
