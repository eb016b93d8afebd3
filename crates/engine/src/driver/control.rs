//! Validates the user's control commands for a running batch, and passes them to the manager.

use std::collections::BTreeSet;

use titan_config::suggest::closest_match;
use titan_config::templates::shell::quote_for_message;
use titan_config::text::printable;
use titan_manager::control::MAX_CONTROL_TASKS;
use titan_manager::journal::TimelineEvent;
use titan_manager::{ControlCommand, HostId, ManagerEvent, RequestId, TaskLifecycle, WorkerHealth};
use titan_proto::id::{JobId, TaskId};
use titan_proto::message::{JobPayload, MAX_SLOTS};
use titan_store::request::{BatchResponse, ControlAction, Refusal};

use super::BatchDriver;

/// Maximum number of hosts to list in a hint.
const MAX_LISTED_HOSTS: usize = 10;

impl BatchDriver<'_> {
    pub(super) fn handle_control(&mut self, request: RequestId, action: ControlAction) -> BatchResponse {
        if self.core.manager.controls().has_applied(request) || self.host_additions.has_applied(request) {
            return Ok(());
        }
        if self.core.manager.is_stopping() || self.core.manager.has_finished() || self.is_finished() {
            return Err(Refusal::new("the batch is stopping"));
        }
        let command = match action {
            ControlAction::CancelTasks(tasks) => ControlCommand::Cancel(self.cancellable_tasks(&tasks)?),
            ControlAction::Retry(tasks) => ControlCommand::Retry(self.retryable_tasks(&tasks)?),
            ControlAction::Pause => ControlCommand::Pause,
            ControlAction::Unpause => ControlCommand::Unpause,
            ControlAction::Drain(hosts) => ControlCommand::Drain(self.drainable_hosts(&hosts)?),
            ControlAction::Undrain(hosts) => ControlCommand::Undrain(self.find_hosts(&hosts)?),
            ControlAction::Down(hosts) => ControlCommand::DeclareDead(self.unresponsive_hosts(&hosts)?),
            ControlAction::Slots { hosts, slots } => {
                if !(1..=MAX_SLOTS).contains(&slots) {
                    return Err(Refusal::new(format!("a host must have 1 to {MAX_SLOTS} slots")));
                }
                let hosts = self.find_hosts(&hosts)?;
                self.record_timeline_events(
                    hosts.iter().map(|&host| TimelineEvent::HostJoined { host, slots }).collect(),
                );
                ControlCommand::SetSlots(hosts, slots)
            }
            ControlAction::AddValues(values) => ControlCommand::AddValues(self.validate_added_values(values)?),
            ControlAction::AddHost { host, daemon } => return self.add_host(request, &host, daemon),
        };
        match &command {
            ControlCommand::AddValues(values) => tracing::info!(tasks = values.len(), "the user has added values"),
            _ => tracing::info!(control = ?command, "the user has changed the batch"),
        }
        let changes_total = matches!(command, ControlCommand::AddValues(_)) && self.core.manager.counts().is_growing;
        self.handle_event(ManagerEvent::Control { request, control: command });
        if changes_total {
            self.publish_task_count();
        }
        Ok(())
    }

    /// Resolves task names, and returns the tasks that have not finished.
    fn cancellable_tasks(&self, names: &[String]) -> Result<Vec<TaskId>, Refusal> {
        let manager = &self.core.manager;
        if self.settings.has_single_output {
            let rejection = Refusal::new("its tasks compute one output together, which needs all of them");
            return Err(rejection.with_hint("to cancel the whole batch, name no task"));
        }
        let tasks = self.find_tasks(names)?;
        // Indexed by job ID, with `None` for each job that is not a service.
        let service_names: Vec<_> = manager.jobs().map(|job| job.service.as_ref().map(|_| &job.name)).collect();
        if let Some(service_name) = tasks.iter().find_map(|task| service_names[task.job.0 as usize]) {
            let rejection = Refusal::new(format!("'{}' is a service", printable(service_name)));
            return Err(rejection.with_hint("a service stops when no task needs it, or when the batch is cancelled"));
        }
        self.select_eligible_tasks(&tasks, |task| manager.can_cancel(task), "has already finished")
    }

    /// Resolves task names, and returns the tasks that have failed. Returns all failed tasks if `names` is empty.
    fn retryable_tasks(&self, names: &[String]) -> Result<Vec<TaskId>, Refusal> {
        let manager = &self.core.manager;
        // A running batch cannot reopen a kernel's output or restart a service that has stopped.
        if manager.jobs().any(|job| job.service.is_some() || !matches!(job.work, JobPayload::Command(_))) {
            let rejection = Refusal::new("the batch has kernels or services, so tasks cannot be retried while it runs");
            return Err(rejection.suggesting("when it has finished, run", "resume --retry-failed", &[]));
        }
        let tasks = if names.is_empty() { manager.failed_tasks().collect() } else { self.find_tasks(names)? };
        if tasks.is_empty() {
            return Err(Refusal::new("no task has failed"));
        }
        let result = self.select_eligible_tasks(
            &tasks,
            |task| manager.lifecycle(task) == TaskLifecycle::Failed,
            "has not failed",
        );
        result.map_err(|rejection| match manager.lifecycle(tasks[0]) {
            TaskLifecycle::Cancelled if rejection.hint.is_none() => rejection.suggesting(
                "cancelled tasks can run when the batch has finished",
                "resume --retry-failed",
                &[],
            ),
            _ => rejection,
        })
    }

    /// Returns the tasks that are eligible for an action.
    ///
    /// Tasks may have changed state since the user checked them, so ineligible tasks are skipped. Fails if no task is
    /// eligible, or if too many are.
    fn select_eligible_tasks(
        &self,
        tasks: &[TaskId],
        is_eligible: impl Fn(TaskId) -> bool,
        ineligible_reason: &str,
    ) -> Result<Vec<TaskId>, Refusal> {
        let eligible_tasks: Vec<TaskId> = tasks.iter().copied().filter(|task| is_eligible(*task)).collect();
        match (eligible_tasks.len(), tasks.first()) {
            (0, None) => Err(Refusal::new("no task is named")),
            (0, Some(&task)) => {
                Err(Refusal::new(format!("task {} {ineligible_reason}", self.settings.naming.id(task))))
            }
            (count, _) if count > MAX_CONTROL_TASKS => {
                let rejection = Refusal::new(format!("one request cannot change {count} tasks"));
                Err(rejection.with_hint(format!("name at most {MAX_CONTROL_TASKS} tasks at a time")))
            }
            _ => Ok(eligible_tasks),
        }
    }

    /// Resolves selectors to task IDs, sorted and without duplicates.
    fn find_tasks(&self, selectors: &[String]) -> Result<Vec<TaskId>, Refusal> {
        let task_counts: Vec<u32> = self.core.manager.jobs().map(|job| job.task_count).collect();
        let task_count = |job: JobId| task_counts.get(job.0 as usize).copied().unwrap_or(0);
        let mut tasks = BTreeSet::new();
        for selector in selectors {
            tasks.extend(self.settings.naming.select(selector, &task_count, self.core.manager.counts().is_growing)?);
        }
        Ok(tasks.into_iter().collect())
    }

    fn find_hosts(&self, names: &[String]) -> Result<Vec<HostId>, Refusal> {
        let host_names = || self.core.host_names.iter().map(String::as_str);
        let find_host = |name: &String| {
            host_names().position(|candidate| candidate == name).map(|id| HostId(id as u32)).ok_or_else(|| {
                let ellipsis = if self.core.host_names.len() > MAX_LISTED_HOSTS { ", …" } else { "" };
                let hint = match closest_match(name, host_names()) {
                    Some(suggestion) => format!("did you mean '{suggestion}'?"),
                    None => format!(
                        "its hosts are: {}{ellipsis}",
                        host_names().take(MAX_LISTED_HOSTS).collect::<Vec<_>>().join(", ")
                    ),
                };
                Refusal::new(format!("the batch has no host '{}'", printable(name))).with_hint(printable(&hint))
            })
        };
        Ok(names.iter().map(find_host).collect::<Result<BTreeSet<_>, _>>()?.into_iter().collect())
    }

    /// Resolves the names of hosts to drain. Fails if any of them runs a service that may hold data.
    fn drainable_hosts(&self, names: &[String]) -> Result<Vec<HostId>, Refusal> {
        let hosts = self.find_hosts(names)?;
        match self.core.manager.stateful_service_on(&hosts.iter().copied().collect()) {
            Some(service_name) => Err(Refusal::new(format!(
                "service '{}' runs there, and would lose its data if it moved, because it lacks stateful = false",
                printable(service_name)
            ))),
            None => Ok(hosts),
        }
    }

    /// Resolves the names of hosts to declare dead. Rejects a connected host, because its tasks are still running and
    /// would run twice.
    fn unresponsive_hosts(&self, names: &[String]) -> Result<Vec<HostId>, Refusal> {
        let hosts = self.find_hosts(names)?;
        let is_connected = |host| self.workers.values().any(|handle| handle.host == host && !handle.is_disconnected);
        let mut healthy_workers = self.core.manager.workers().filter(|worker| worker.health == WorkerHealth::Healthy);
        match healthy_workers.find(|worker| hosts.contains(&worker.host) && is_connected(worker.host)) {
            Some(worker) => {
                let name = &self.core.host_names[worker.host.0 as usize];
                Err(Refusal::new(format!("{} is still connected", printable(name))).suggesting(
                    "try again when it is unhealthy or disconnected, or drain it with",
                    "host drain",
                    &[quote_for_message(name.as_bytes())],
                ))
            }
            None => Ok(hosts),
        }
    }
}
