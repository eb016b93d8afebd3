//! Lines for the reports of the manager.

use titan_config::text::{counted, cut, printable};
use titan_config::units::human_duration;
use titan_manager::{Control, HostId, Report};

use super::{MAX_REASON_CHARS, MAX_TOLD_FAILURES, MOST_COUNTED_TRIES, Once, Progress};

/// Describes a change that the user has made.
pub(crate) fn describe_control(control: &Control, name: impl Fn(HostId) -> String) -> String {
    let names = |hosts: &[HostId]| printable(&hosts.iter().map(|host| name(*host)).collect::<Vec<_>>().join(", "));
    match control {
        Control::Cancel(tasks) => format!("cancelling {}", counted(tasks.len() as u64, "task")),
        Control::Retry(tasks) => format!("retrying {}", counted(tasks.len() as u64, "failed task")),
        Control::Add(values) => format!("adding {}", counted(values.len() as u64, "task")),
        Control::Pause => "paused; running tasks will finish".to_owned(),
        Control::Unpause => "continuing after a pause".to_owned(),
        Control::Drain(hosts) => format!("draining {}", names(hosts)),
        Control::Down(hosts) => format!("declared dead: {}", names(hosts)),
        Control::Undrain(hosts) => format!("back in use: {}", names(hosts)),
        Control::Slots(hosts, slots) => format!("{} on {}", counted((*slots).into(), "slot"), names(hosts)),
    }
}

impl Progress {
    pub(super) fn report_line(&mut self, report: &Report) -> Option<String> {
        self.host_line(report).or_else(|| self.task_line(report))
    }

    fn host_line(&mut self, report: &Report) -> Option<String> {
        let name = |host: &titan_manager::HostId| printable(self.monitor.tally.name(*host));
        match report {
            Report::Control(control) => {
                Some(describe_control(control, |host| self.monitor.tally.name(host).to_owned()))
            }
            Report::Crowded { host, room, slots, reason } if self.told.insert(Once::Crowded(*host)) => {
                let room = counted((*room).into(), "task");
                Some(format!("{}: can run only {room} of {slots} tasks at a time: {}", name(host), printable(reason)))
            }
            Report::Held { host, tasks, span } => Some(format!(
                "{}: {} may still be running and must not run twice; waiting up to {} more (until 10 s after the lease \
                 expires)",
                name(host),
                counted(u64::from(*tasks), "task"),
                human_duration(*span)
            )),
            Report::Quarantined { host, faults, reason, span } => Some(format!(
                "{}: {faults} consecutive host failures (last: {}); quarantined for {}",
                name(host),
                cut(&printable(reason), MAX_REASON_CHARS),
                human_duration(*span)
            )),
            Report::Released { host, is_needed } => {
                let why = if *is_needed { " early: no other host can run the pending tasks" } else { "" };
                Some(format!("{}: quarantine lifted{why}", name(host)))
            }
            Report::NoneUp { span } => Some(format!(
                "no host is available; waiting up to {} (--wait-for-hosts); you can also stop now \
                 and run 'titan resume' later",
                human_duration(*span)
            )),
            Report::Unhealthy { host, silent, given_back: 0 } => {
                Some(format!("{}: no heartbeat for {}", name(host), human_duration(*silent)))
            }
            Report::Unhealthy { host, silent, given_back } => Some(format!(
                "{}: no heartbeat for {}; also scheduling {given_back} of its tasks on other hosts",
                name(host),
                human_duration(*silent)
            )),
            Report::HealthyAgain { host } => Some(format!("{}: responding again", name(host))),
            Report::TooSmall { host, .. } => {
                let trouble = self.monitor.tally.hosts[host.0 as usize].trouble.as_ref();
                trouble.map(|(reason, _)| format!("{}: not used: {reason}", name(host)))
            }
            Report::Lost { host, given_back } if self.verbose > 1 => {
                Some(format!("{}: {} requeued", name(host), counted(u64::from(*given_back), "task")))
            }
            _ => None,
        }
    }

    fn task_line(&mut self, report: &Report) -> Option<String> {
        let name = |host: &titan_manager::HostId| printable(self.monitor.tally.name(*host));
        match report {
            Report::AttemptFailed { task, host, reason, attempt, of, wait, .. } => {
                self.told_failures += 1;
                self.last_failed = Some(*task);
                let number = self.monitor.names.label(*task);
                let host = name(host);
                let what = self.what(*task);
                let next =
                    if wait.is_zero() { String::new() } else { format!(", retrying in {}", human_duration(*wait)) };
                // A service may be tried for ever.
                let of = if *of > MOST_COUNTED_TRIES { String::new() } else { format!(" of {of}") };
                (self.told_failures <= MAX_TOLD_FAILURES).then(|| {
                    format!(
                        "task {number} on {host}: {} (attempt {attempt}{of}{next}){what}",
                        cut(&printable(reason), MAX_REASON_CHARS)
                    )
                })
            }
            Report::Ready { task, host, endpoint, .. } => {
                let label = self.monitor.names.label(*task);
                let host = name(host);
                Some(format!("{} is ready on {host}: {endpoint}", printable(&label)))
            }
            Report::HostLacks { task, host, reason } => {
                // Without another host this is the task's end, and reported as such.
                let is_new = self.told.insert(Once::Lacks(*host)) && self.monitor.tally.hosts.len() > 1;
                let number = self.monitor.names.label(*task);
                is_new.then(|| {
                    format!("task {number} cannot run on {}: {}; trying another host", name(host), printable(reason))
                })
            }
            Report::SetupFailed { task, host, reason } => {
                let is_new = self.told.insert(Once::Setup(task.job, *host)) && self.monitor.tally.hosts.len() > 1;
                let host = name(host);
                let number = self.monitor.names.label(*task);
                is_new.then(|| {
                    format!("{host}: cannot run task {number} or other tasks of the same job: {}", printable(reason))
                })
            }
            Report::Requeued { task, host, is_preempted } if *is_preempted || self.verbose > 0 => {
                let why = if *is_preempted { "the allocation is about to expire" } else { "its GPU was taken" };
                Some(format!("task {} on {}: requeued, because {why}", self.monitor.names.label(*task), name(host)))
            }
            Report::Adopted { task, host, .. } if self.verbose > 0 => Some(format!(
                "task {} is still running on {}{}",
                self.monitor.names.label(*task),
                name(host),
                self.what(*task)
            )),
            Report::Started { task, host, .. } if self.verbose > 0 => {
                Some(format!("task {} started on {}{}", self.monitor.names.label(*task), name(host), self.what(*task)))
            }
            Report::Completed { task, host, compute, .. } if self.verbose > 0 => Some(format!(
                "task {} on {}: done in {}",
                self.monitor.names.label(*task),
                name(host),
                human_duration(*compute)
            )),
            Report::Speculated { task, host, span } if self.verbose > 0 => Some(format!(
                "task {} has been running for {}; starting a speculative attempt on {}",
                self.monitor.names.label(*task),
                human_duration(*span),
                name(host)
            )),
            Report::Late { attempt, host } if self.verbose > 1 => {
                Some(format!("{}: ignoring the late result of attempt {attempt}", name(host)))
            }
            _ => None,
        }
    }
}
