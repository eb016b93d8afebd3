//! Progress as JSON: an object on stderr for each thing that happens, with the names that docs/reference/json.md gives.

use serde_json::json;
use titan_engine::driver::notification::Notification;
use titan_engine::json::line;
use titan_engine::tally::Tally;
use titan_manager::{HostId, Lifecycle, Report};
use titan_proto::id::TaskId;

/// Makes an event of a line for people.
pub(super) fn message(text: &str) -> String {
    line("message", json!({ "text": text }))
}

/// Makes an event of a note. Returns `None` if there is none for it.
pub(super) fn event(note: &Notification, tally: &Tally) -> Option<String> {
    let of_host = |host: &HostId, reason: Option<&str>| {
        let state = tally.hosts[host.0 as usize].word();
        Some(line("host", json!({ "host": tally.name(*host), "state": state, "reason": reason })))
    };
    let of_task = |task: &TaskId, state: &str, host: Option<&HostId>, seconds: Option<f64>, reason: Option<&str>| {
        let job = task.job.0;
        let task = task.index;
        let host = host.map(|host| tally.name(*host));
        let body = json!({
            "job": job, "task": task, "state": state, "host": host, "seconds": seconds, "reason": reason,
        });
        Some(line("task", body))
    };
    match note {
        Notification::Joined { host, .. } | Notification::Back { host } | Notification::Unneeded { host } => {
            of_host(host, None)
        }
        Notification::Queued { host, reason } => of_host(host, Some(reason)),
        Notification::Trouble { host, error } | Notification::Down { host, error } => {
            of_host(host, Some(&error.reason))
        }
        Notification::Lost { host, reason } | Notification::Away { host, reason } => of_host(host, Some(reason)),
        Notification::Manager(report) => match report {
            Report::Quarantined { host, reason, .. } => of_host(host, Some(reason)),
            Report::Released { host, .. }
            | Report::Unhealthy { host, .. }
            | Report::HealthyAgain { host }
            | Report::TooSmall { host, .. } => of_host(host, None),
            Report::Started { task, host, .. } | Report::Adopted { task, host, .. } => {
                of_task(task, "RUNNING", Some(host), None, None)
            }
            Report::Completed { task, host, compute, .. } => {
                of_task(task, "COMPLETED", Some(host), Some(compute.as_secs_f64()), None)
            }
            Report::Ready { task, host, endpoint, .. } => {
                let job = task.job.0;
                let index = task.index;
                let host = tally.name(*host);
                let at = endpoint.to_string();
                Some(line("service", json!({ "job": job, "task": index, "host": host, "ready_at": at })))
            }
            Report::AttemptFailed { task, host, reason, .. } => {
                of_task(task, "PENDING", Some(host), None, Some(reason))
            }
            Report::Requeued { task, host, .. } => of_task(task, "PENDING", Some(host), None, None),
            _ => None,
        },
        Notification::Missed(end) if end.state == Lifecycle::Failed => {
            of_task(&end.task, "FAILED", None, None, end.reason.as_deref())
        }
        // No event has told of a task that was never tried, so none tells of its end.
        Notification::Missed(end) if end.attempts == 0 => None,
        Notification::Missed(end) => of_task(&end.task, "CANCELLED", None, None, end.reason.as_deref()),
        Notification::Moved { .. }
        | Notification::HostAdded { .. }
        | Notification::Stopping(_)
        | Notification::Cancelling
        | Notification::ManagersUnreachable { .. }
        | Notification::UpToDate
        | Notification::Blocked { .. }
        | Notification::NoMoreTasks { .. }
        | Notification::Left { .. }
        | Notification::CheckpointSaved { .. }
        | Notification::Remark { .. }
        | Notification::Said { .. } => None,
    }
}
