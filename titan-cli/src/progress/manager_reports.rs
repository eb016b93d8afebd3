//! Formats the manager's reports as messages for the user.

use titan_config::templates::shell::quote_for_message;
use titan_config::text::{pluralize, printable, truncate_chars};
use titan_config::units::{human_duration, human_size};
use titan_manager::{ControlCommand, Explanation, HostId, ManagerReport};
use titan_store::hints::{batch_command, format_explanation};

use super::{MAX_DISPLAYED_ATTEMPT_LIMIT, MAX_REASON_CHARS, MAX_REPORTED_FAILURES, ProgressDisplay};
use crate::background;

/// Describes a control command that the user has issued, such as a pause or a drain.
pub(crate) fn describe_control(command: &ControlCommand, host_name: impl Fn(HostId) -> String) -> String {
    let host_names =
        |hosts: &[HostId]| printable(&hosts.iter().map(|host| host_name(*host)).collect::<Vec<_>>().join(", "));
    match command {
        ControlCommand::Cancel(tasks) => format!("cancelling {}", pluralize(tasks.len() as u64, "task")),
        ControlCommand::Retry(tasks) => format!("retrying {}", pluralize(tasks.len() as u64, "failed task")),
        ControlCommand::AddValues(values) => format!("adding {}", pluralize(values.len() as u64, "task")),
        ControlCommand::Pause => "paused; running tasks will finish".to_owned(),
        ControlCommand::Unpause => "continuing after a pause".to_owned(),
        ControlCommand::Drain(hosts) => format!("draining {}", host_names(hosts)),
        ControlCommand::DeclareDead(hosts) => format!("declared dead: {}", host_names(hosts)),
        ControlCommand::Undrain(hosts) => format!("back in use: {}", host_names(hosts)),
        ControlCommand::SetSlots(hosts, slots) => {
            format!("{} on {}", pluralize((*slots).into(), "slot"), host_names(hosts))
        }
    }
}

impl ProgressDisplay {
    pub(super) fn format_report(&mut self, report: &ManagerReport) -> Option<String> {
        self.format_host_report(report).or_else(|| self.format_task_report(report))
    }

    fn format_host_report(&self, report: &ManagerReport) -> Option<String> {
        let host_name = |host: &HostId| printable(self.monitor.tally.host_name(*host));
        let batch_dir = &self.monitor.batch_dir;
        match report {
            ManagerReport::Control(control) => {
                Some(describe_control(control, |host| self.monitor.tally.host_name(host).to_owned()))
            }
            ManagerReport::SlotsReduced { host, usable_slots, slots, reason } => Some(format!(
                "{}: can run only {usable_slots} of {slots} tasks at a time: {}",
                host_name(host),
                printable(reason)
            )),
            ManagerReport::TasksHeld { host, task_count, max_delay } => {
                let hint = self.monitor.tally.idempotence_hint().map(|hint| format!("; {hint}")).unwrap_or_default();
                let text = format!(
                    "{}: {} may still be running and must not run twice; waiting up to {} more (until 10 s after the \
                     lease expires{hint})",
                    host_name(host),
                    pluralize(u64::from(*task_count), "task"),
                    human_duration(*max_delay)
                );
                let dead_host = quote_for_message(self.monitor.tally.host_name(*host).as_bytes());
                let explanation =
                    Explanation::from(text).suggesting("if the host is dead, run", "host down", &[dead_host]);
                Some(format_explanation(batch_dir, &explanation))
            }
            ManagerReport::Quarantined { host, consecutive_faults, reason, duration } => Some(format!(
                "{}: {consecutive_faults} consecutive host failures (last: {}); quarantined for {}",
                host_name(host),
                format_explanation(batch_dir, &shorten(reason)),
                human_duration(*duration)
            )),
            ManagerReport::QuarantineLifted { host, is_early } => {
                let suffix = if *is_early { " early: the pending tasks have no better host" } else { "" };
                Some(format!("{}: quarantine lifted{suffix}", host_name(host)))
            }
            ManagerReport::NoHostsUp { timeout } => {
                // The user sees a background process through `titan attach`, where Ctrl-C does not stop the batch.
                let hint = if background::is_background_process() || self.is_embedded() {
                    String::new()
                } else {
                    format!("; you can also stop now, and resume later with: {}", batch_command(batch_dir, "resume"))
                };
                Some(format!(
                    "no host is available; waiting up to {} (--wait-for-hosts){hint}",
                    human_duration(*timeout)
                ))
            }
            ManagerReport::Unhealthy { host, since_last_contact, requeued_count: 0 } => {
                Some(format!("{}: no heartbeat for {}", host_name(host), human_duration(*since_last_contact)))
            }
            ManagerReport::Unhealthy { host, since_last_contact, requeued_count } => Some(format!(
                "{}: no heartbeat for {}; also scheduling {requeued_count} of its tasks on other hosts",
                host_name(host),
                human_duration(*since_last_contact)
            )),
            ManagerReport::HealthyAgain { host } => Some(format!("{}: responding again", host_name(host))),
            ManagerReport::InsufficientMemory { host, .. } => {
                let last_error = self.monitor.tally.hosts[host.0 as usize].last_error.as_ref();
                last_error.map(|(reason, _)| format!("{}: not used: {reason}", host_name(host)))
            }
            ManagerReport::WorkerLost { host, requeued_count } if self.verbosity > 1 => {
                Some(format!("{}: {} requeued", host_name(host), pluralize(u64::from(*requeued_count), "task")))
            }
            _ => None,
        }
    }

    fn format_task_report(&mut self, report: &ManagerReport) -> Option<String> {
        if let Some(task) = report.reused_task() {
            return (self.verbosity > 0).then(|| format!("task {}: reused", self.monitor.task_names.id(task)));
        }
        let host_name = |host: &HostId| printable(self.monitor.tally.host_name(*host));
        match report {
            ManagerReport::AttemptFailed { task, host, reason, attempt_number, max_attempts, retry_after, .. } => {
                self.failure_count += 1;
                self.last_failed_task = Some(*task);
                if self.failure_count > MAX_REPORTED_FAILURES {
                    return None;
                }
                let id = self.monitor.task_names.id(*task);
                let host = host_name(host);
                let command_suffix = self.command_suffix(*task);
                let retry_suffix = if retry_after.is_zero() {
                    String::new()
                } else {
                    format!(", retrying in {}", human_duration(*retry_after))
                };
                // Omit a huge limit, such as that of a service, which may be restarted indefinitely.
                let limit_suffix = if *max_attempts > MAX_DISPLAYED_ATTEMPT_LIMIT {
                    String::new()
                } else {
                    format!(" of {max_attempts}")
                };
                let reason = truncate_chars(&printable(reason), MAX_REASON_CHARS);
                let attempt = format!("attempt {attempt_number}{limit_suffix}{retry_suffix}");
                Some(format!("task {id} on {host}: {reason} ({attempt}){command_suffix}"))
            }
            ManagerReport::MemoryRaised { task, host, reason, memory_bytes } => {
                let id = self.monitor.task_names.id(*task);
                let reason = truncate_chars(&printable(reason), MAX_REASON_CHARS);
                let size = human_size(*memory_bytes);
                Some(format!("task {id} on {}: {reason}; running it again with {size}", host_name(host)))
            }
            ManagerReport::ReplicaReady { task, host, endpoint, .. } => {
                let id = self.monitor.task_names.id(*task);
                let host = host_name(host);
                Some(format!("{} is ready on {host}: {endpoint}", printable(&id)))
            }
            // With a single host, the task fails, and that failure is reported instead.
            ManagerReport::HostExcluded { .. } | ManagerReport::SetupFailed { .. }
                if self.monitor.tally.hosts.len() <= 1 =>
            {
                None
            }
            ManagerReport::HostExcluded { task, host, reason } => {
                let id = self.monitor.task_names.id(*task);
                Some(format!("task {id} cannot run on {}: {}; trying another host", host_name(host), printable(reason)))
            }
            ManagerReport::SetupFailed { task, host, reason } => {
                let host = host_name(host);
                let id = self.monitor.task_names.id(*task);
                Some(format!("{host}: cannot run task {id} or other tasks of the same job: {}", printable(reason)))
            }
            ManagerReport::Requeued { task, host, is_preempted } if *is_preempted || self.verbosity > 0 => {
                let cause = if *is_preempted {
                    "the allocation is about to expire, or the agent was terminated"
                } else {
                    "its GPU was taken"
                };
                Some(format!(
                    "task {} on {}: requeued, because {cause}",
                    self.monitor.task_names.id(*task),
                    host_name(host)
                ))
            }
            ManagerReport::Adopted { task, host, .. } if self.verbosity > 0 => Some(format!(
                "task {} is still running on {}{}",
                self.monitor.task_names.id(*task),
                host_name(host),
                self.command_suffix(*task)
            )),
            ManagerReport::Started { task, host, .. } if self.verbosity > 0 => Some(format!(
                "task {} started on {}{}",
                self.monitor.task_names.id(*task),
                host_name(host),
                self.command_suffix(*task)
            )),
            ManagerReport::Completed { task, host, run_time, .. } if self.verbosity > 0 => Some(format!(
                "task {} on {}: done in {}",
                self.monitor.task_names.id(*task),
                host_name(host),
                human_duration(*run_time)
            )),
            ManagerReport::SpeculationStarted { task, host, elapsed } if self.verbosity > 0 => Some(format!(
                "task {} has been running for {}; starting a speculative attempt on {}",
                self.monitor.task_names.id(*task),
                human_duration(*elapsed),
                host_name(host)
            )),
            ManagerReport::LateOutcome { attempt, host } if self.verbosity > 1 => {
                Some(format!("{}: ignoring the late result of attempt {attempt}", host_name(host)))
            }
            _ => None,
        }
    }
}

/// Limits the length of an explanation's text, and escapes its control characters.
fn shorten(explanation: &Explanation) -> Explanation {
    let mut shortened = explanation.clone();
    shortened.text = truncate_chars(&printable(&explanation.text), MAX_REASON_CHARS);
    shortened
}
