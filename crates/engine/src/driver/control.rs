//! Validates the user's changes to a running batch, and passes them to the manager.

use titan_collections::SortedSet;
use titan_config::suggest::nearest;
use titan_config::text::printable;
use titan_manager::control::MAX_CONTROL_TASKS;
use titan_manager::journal::{Aside, JobName};
use titan_manager::{Control, Event, Health, HostId, Lifecycle, RequestId};
use titan_proto::id::{JobId, TaskId};
use titan_proto::message::{MAX_SLOTS, Work};
use titan_store::request::{Action, Refusal, Response};
use titan_store::view::{find_task, label};

use super::Driver;

/// Maximum number of hosts that a hint lists.
const MAX_LISTED_HOSTS: usize = 10;

impl Driver<'_> {
    pub(super) fn control(&mut self, request: RequestId, action: Action) -> Response {
        if self.recorder.manager.controls().has_applied(request) || self.additions.has_applied(request) {
            return Ok(());
        }
        if self.recorder.manager.is_stopping() || self.recorder.manager.has_finished() || self.is_over() {
            return Err(Refusal::new("the batch is stopping"));
        }
        let control = match action {
            Action::CancelTasks(tasks) => Control::Cancel(self.cancellable(&tasks)?),
            Action::Retry(tasks) => Control::Retry(self.retryable(&tasks)?),
            Action::Pause => Control::Pause,
            Action::Unpause => Control::Unpause,
            Action::Drain(hosts) => Control::Drain(self.drainable(&hosts)?),
            Action::Undrain(hosts) => Control::Undrain(self.find_hosts(&hosts)?),
            Action::Down(hosts) => Control::Down(self.unresponsive(&hosts)?),
            Action::Slots { hosts, slots } => {
                if !(1..=MAX_SLOTS).contains(&slots) {
                    return Err(Refusal::new(format!("a host must have 1 to {MAX_SLOTS} slots")));
                }
                let hosts = self.find_hosts(&hosts)?;
                self.append_asides(hosts.iter().map(|&host| Aside::Slots { host, slots }).collect());
                Control::Slots(hosts, slots)
            }
            Action::AddValues(values) => Control::Add(self.addable(values)?),
            Action::AddHost { host, daemon } => return self.add_host(request, &host, daemon),
        };
        match &control {
            Control::Add(values) => tracing::info!(tasks = values.len(), "the user has added values"),
            _ => tracing::info!(?control, "the user has changed the batch"),
        }
        self.handle(Event::Control { request, control });
        Ok(())
    }

    /// Returns those of the named tasks that have not finished.
    fn cancellable(&self, names: &[String]) -> Result<Vec<TaskId>, Refusal> {
        let manager = &self.recorder.manager;
        if self.settings.has_single_output {
            let refusal = Refusal::new("its tasks compute one output together, which needs all of them");
            return Err(refusal.with_hint("to cancel the whole batch, name no task"));
        }
        let tasks = self.find_tasks(names)?;
        let services: Vec<_> = manager.jobs().map(|job| job.service.as_ref().map(|_| &job.name)).collect();
        if let Some(service) = tasks.iter().find_map(|task| services[task.job.0 as usize]) {
            let refusal = Refusal::new(format!("'{}' is a service", printable(service)));
            return Err(refusal.with_hint("a service stops when no task needs it, or when the batch is cancelled"));
        }
        self.select(&tasks, |task| manager.can_cancel(task), "has already finished")
    }

    /// Returns those of the named tasks that have failed, or all failed tasks.
    fn retryable(&self, names: &[String]) -> Result<Vec<TaskId>, Refusal> {
        let manager = &self.recorder.manager;
        // A kernel's output and a service that has stopped cannot take a task back.
        if manager.jobs().any(|job| job.service.is_some() || !matches!(job.work, Work::Command(_))) {
            let refusal = Refusal::new("the batch has kernels or services, so tasks cannot be retried while it runs");
            return Err(refusal.with_hint("when it has finished, run 'titan resume --retry-failed'"));
        }
        let tasks = if names.is_empty() { manager.failed_tasks().collect() } else { self.find_tasks(names)? };
        if tasks.is_empty() {
            return Err(Refusal::new("no task has failed"));
        }
        let selected = self.select(&tasks, |task| manager.lifecycle(task) == Lifecycle::Failed, "has not failed");
        selected.map_err(|refusal| match manager.lifecycle(tasks[0]) {
            Lifecycle::Cancelled if refusal.hint.is_none() => refusal
                .with_hint("to run cancelled tasks, use 'titan resume --retry-failed' when the batch has finished"),
            _ => refusal,
        })
    }

    /// Returns the tasks that an action applies to. Others may have changed since the user looked, so only none at all is an error.
    fn select(
        &self,
        tasks: &[TaskId],
        applies: impl Fn(TaskId) -> bool,
        problem: &str,
    ) -> Result<Vec<TaskId>, Refusal> {
        let selected: Vec<TaskId> = tasks.iter().copied().filter(|task| applies(*task)).collect();
        match (selected.len(), tasks.first()) {
            (0, None) => Err(Refusal::new("no task is named")),
            (0, Some(&task)) => {
                Err(Refusal::new(format!("task {} {problem}", printable(&label(&self.job_names(), task)))))
            }
            (count, _) if count > MAX_CONTROL_TASKS => {
                let refusal = Refusal::new(format!("one request cannot change {count} tasks"));
                Err(refusal.with_hint(format!("name at most {MAX_CONTROL_TASKS} tasks at a time")))
            }
            _ => Ok(selected),
        }
    }

    fn job_names(&self) -> Vec<JobName> {
        self.recorder.manager.jobs().map(|job| JobName { name: job.name.clone(), group: job.group }).collect()
    }

    fn find_tasks(&self, names: &[String]) -> Result<Vec<TaskId>, Refusal> {
        let jobs = self.job_names();
        let counts: Vec<u32> = self.recorder.manager.jobs().map(|job| job.tasks).collect();
        let tasks_of = |job: JobId| counts[job.0 as usize];
        let mut tasks = SortedSet::new();
        for name in names {
            let TaskId { job, index } = find_task(&jobs, tasks_of, name)?;
            let JobName { name: job_name, group } = &jobs[job.0 as usize];
            let is_whole_job = name == job_name && name.parse::<u32>().is_err();
            let end = if is_whole_job { tasks_of(job) } else { index.saturating_add(*group).min(tasks_of(job)) };
            tasks.extend((index..end).map(|index| TaskId { job, index }));
        }
        Ok(tasks.into_iter().collect())
    }

    fn find_hosts(&self, names: &[String]) -> Result<Vec<HostId>, Refusal> {
        let known = || self.recorder.host_names.iter().map(String::as_str);
        let find = |name: &String| {
            known().position(|known| known == name).map(|id| HostId(id as u32)).ok_or_else(|| {
                let more = if self.recorder.host_names.len() > MAX_LISTED_HOSTS { ", …" } else { "" };
                let hint = match nearest(name, known()) {
                    Some(nearest) => format!("did you mean '{nearest}'?"),
                    None => format!(
                        "its hosts are: {}{more}",
                        known().take(MAX_LISTED_HOSTS).collect::<Vec<_>>().join(", ")
                    ),
                };
                Refusal::new(format!("the batch has no host '{}'", printable(name))).with_hint(printable(&hint))
            })
        };
        Ok(names.iter().map(find).collect::<Result<SortedSet<_>, _>>()?.into_iter().collect())
    }

    fn drainable(&self, names: &[String]) -> Result<Vec<HostId>, Refusal> {
        let hosts = self.find_hosts(names)?;
        match self.recorder.manager.stateful_service_on(&hosts.iter().copied().collect()) {
            Some(service) => Err(Refusal::new(format!(
                "the stateful service '{}' runs there, and would lose its data if it moved",
                printable(service)
            ))),
            None => Ok(hosts),
        }
    }

    /// Refuses a host that is connected: its tasks are certainly running, and would run twice.
    fn unresponsive(&self, names: &[String]) -> Result<Vec<HostId>, Refusal> {
        let hosts = self.find_hosts(names)?;
        let is_connected = |host| self.connections.values().any(|it| it.host == host && !it.is_away);
        let mut healthy = self.recorder.manager.workers().filter(|worker| worker.health == Health::Healthy);
        match healthy.find(|worker| hosts.contains(&worker.host) && is_connected(worker.host)) {
            Some(worker) => {
                let name = printable(&self.recorder.host_names[worker.host.0 as usize]);
                let hint =
                    "use 'titan host drain', or try again when 'titan status' shows it as unhealthy or disconnected";
                Err(Refusal::new(format!("{name} is still connected")).with_hint(hint))
            }
            None => Ok(hosts),
        }
    }
}
