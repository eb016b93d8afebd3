//! `--progress json`: formats each event as one line of JSON, as specified in `docs/reference/json.md`.

use serde_json::json;
use titan_engine::driver::notification::Notification;
use titan_engine::tally::BatchTally;
use titan_manager::{HostId, ManagerReport, TaskLifecycle};
use titan_proto::id::TaskId;
use titan_store::json::format_line;
use titan_store::transfer_progress::TransferProgress;

/// Wraps a human-readable message in a JSON event.
pub(super) fn format_message(text: &str) -> String {
    format_line("message", json!({ "text": text }))
}

/// Formats the progress of the large transfers as a JSON event.
pub(super) fn format_transfers(upload: Option<TransferProgress>, download: Option<TransferProgress>) -> String {
    format_line("transfer", json!({ "upload": upload, "download": download }))
}

/// Formats a notification as a JSON event. Returns `None` if it has no corresponding event.
pub(super) fn format_notification(notification: &Notification, tally: &BatchTally) -> Option<String> {
    let host_event = |host: &HostId, reason: Option<&str>| {
        let state = tally.hosts[host.0 as usize].status();
        Some(format_line("host", json!({ "host": tally.host_name(*host), "state": state, "reason": reason })))
    };
    let is_reused = matches!(notification, Notification::Manager(report) if report.reused_task().is_some());
    let task_event = |task: &TaskId,
                      state: &str,
                      host: Option<&HostId>,
                      run_secs: Option<f64>,
                      reason: Option<&str>| {
        let host = host.map(|host| tally.host_name(*host));
        let body = json!({
            "job": task.job.0, "task": task.index, "state": state, "host": host, "seconds": run_secs, "reason": reason,
            "reused": is_reused,
        });
        Some(format_line("task", body))
    };
    match notification {
        Notification::HostJoined { host, .. }
        | Notification::Reconnected { host }
        | Notification::HostUnneeded { host } => host_event(host, None),
        Notification::AllocationQueued { host, reason } => host_event(host, Some(reason)),
        Notification::LaunchFailed { host, error } | Notification::HostDown { host, error } => {
            host_event(host, Some(&error.reason))
        }
        Notification::SessionLost { host, reason } | Notification::Disconnected { host, reason } => {
            host_event(host, Some(reason))
        }
        Notification::Manager(report) => match report {
            ManagerReport::Quarantined { host, reason, .. } => host_event(host, Some(&reason.to_string())),
            ManagerReport::QuarantineLifted { host, .. }
            | ManagerReport::Unhealthy { host, .. }
            | ManagerReport::HealthyAgain { host }
            | ManagerReport::InsufficientMemory { host, .. } => host_event(host, None),
            ManagerReport::Started { task, host, .. } | ManagerReport::Adopted { task, host, .. } => {
                task_event(task, "RUNNING", Some(host), None, None)
            }
            ManagerReport::Completed { task, .. } if is_reused => task_event(task, "COMPLETED", None, Some(0.0), None),
            ManagerReport::Completed { task, host, run_time, .. } => {
                task_event(task, "COMPLETED", Some(host), Some(run_time.as_secs_f64()), None)
            }
            ManagerReport::ReplicaReady { task, host, endpoint, .. } => {
                let job = task.job.0;
                let index = task.index;
                let host = tally.host_name(*host);
                let address = endpoint.to_string();
                // `ready_at` is the address of the service replica, not a time.
                Some(format_line("service", json!({ "job": job, "task": index, "host": host, "ready_at": address })))
            }
            ManagerReport::AttemptFailed { task, host, reason, .. }
            | ManagerReport::MemoryRaised { task, host, reason, .. } => {
                task_event(task, "PENDING", Some(host), None, Some(reason))
            }
            ManagerReport::Requeued { task, host, .. } => task_event(task, "PENDING", Some(host), None, None),
            _ => None,
        },
        Notification::TaskNotCompleted(outcome) if outcome.state == TaskLifecycle::Failed => {
            task_event(&outcome.task, "FAILED", None, None, outcome.reason.as_deref())
        }
        // A task that never started has had no events, so its cancellation is omitted too.
        Notification::TaskNotCompleted(outcome) if outcome.attempt_count == 0 => None,
        Notification::TaskNotCompleted(outcome) => {
            task_event(&outcome.task, "CANCELLED", None, None, outcome.reason.as_deref())
        }
        Notification::BytesTransferred { .. }
        | Notification::ExecutableUploads(_)
        | Notification::Transfers { .. }
        | Notification::DownloadProgress { .. }
        | Notification::HostAdded { .. }
        | Notification::Stopping(_)
        | Notification::Cancelling
        | Notification::TasksCounted { .. }
        | Notification::ManagersUnreachable { .. }
        | Notification::DownloadCaughtUp
        | Notification::Blocked { .. }
        | Notification::FeedFailed { .. }
        | Notification::StrayProcesses { .. }
        | Notification::CheckpointSaved { .. }
        | Notification::InputCopied { .. }
        | Notification::HostWarning { .. }
        | Notification::RerunExplained { .. }
        | Notification::RowsWarning { .. }
        | Notification::ProtocolMessage { .. } => None,
    }
}
