//! `titan status`: shows the progress of a running or finished batch.

use std::fmt::Write as _;
use std::io::{self, IsTerminal};
use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};
use titan_config::text::{display_width, pluralize, printable};
use titan_config::units::human_duration;
use titan_control::client::BatchClient;
use titan_lifecycle::{BatchHandle, retry};
use titan_manager::TaskLifecycle;
use titan_store::StoredBatch;
use titan_store::detached::DetachRecord;
use titan_store::end_marker::BatchLifecycle;
use titan_store::history::{BatchHistory, HistoryReader, TaskView};
use titan_store::json::{bytes_to_json, format_line, format_timestamp};
use titan_store::progress::{FailureSummary, ServiceReplicaProgress, TaskProgress, WorkerProgress};
use titan_store::view::BatchView;
use titan_system::now_ms;
use tokio::task::JoinSet;

use super::frontend;
use crate::exit::{self, CliError};
use crate::options::StorageOptions;
use crate::progress::host_list::FoldedHosts;
use crate::progress::summary::describe_values;
use crate::signals::SignalListener;
use crate::stdio::{print, print_stderr, stdout_columns};

/// Show the progress of a batch, its tasks per host, and why tasks are waiting or failed
#[derive(Debug, Args)]
#[command(after_help = STATUS_EXAMPLES)]
pub(crate) struct StatusArgs {
    /// Batch ID, ID prefix or name [default: the most recent batch]
    #[arg(value_name = "BATCH")]
    batch: Option<String>,
    /// Keep updating the status until the batch finishes
    #[arg(short, long)]
    follow: bool,
    /// Exit with the exit code of the batch, or 1 if it has none yet
    #[arg(long)]
    exit_code: bool,
    #[command(flatten)]
    storage: StorageOptions,
    /// Print the result as a JSON object
    #[arg(long, help_heading = "Output")]
    json: bool,
}

const STATUS_EXAMPLES: &str = "\
Examples:
  titan status                    Show the most recent batch
  titan status k3f9 -f            Follow batch k3f9 until it finishes; Ctrl-C does not stop the batch
  titan status --exit-code k3f9   Exit with the exit code of the batch

To investigate a failure:
  titan status                       Show the batch ID, which tasks failed and why
  titan logs k3f9 17                 Show the stdout and stderr of task 17
  titan resume k3f9 --retry-failed   Retry the failed tasks";

/// Maximum number of running tasks that are listed per host.
const MAX_LISTED_TASKS: usize = 4;
/// Polling interval of `--follow` for a local batch.
const LOCAL_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Polling interval of `--follow` for a detached batch that is managed by remote hosts.
const REMOTE_POLL_INTERVAL: Duration = Duration::from_secs(5);

pub(super) fn run(args: &StatusArgs) -> Result<u8, CliError> {
    let handle = frontend::find_batch(&args.storage, args.batch.as_deref())?;
    if args.follow {
        return titan_engine::runtime::block_on(follow(args, &handle));
    }
    let view = handle.status()?;
    print(format_status(args, &handle, &view, &mut None)?)?;
    Ok(exit_code(args, &view))
}

/// Concurrently refreshes the cached status of all running detached batches. Warns about each batch that is blocked
/// because it has no quorum of manager replicas.
pub(super) fn refresh_detached_statuses(batches: &[StoredBatch]) -> Result<(), CliError> {
    let is_running_detached = |batch: &&StoredBatch| DetachRecord::read(&batch.path).is_some() && batch.is_running();
    let detached_batches: Vec<StoredBatch> = batches.iter().filter(is_running_detached).cloned().collect();
    if detached_batches.is_empty() {
        return Ok(());
    }
    titan_engine::runtime::block_on(async {
        let refresh = |batch: StoredBatch| async move {
            let view_without_quorum = frontend::batch_handle(batch.clone())
                .client()
                .status()
                .await
                .ok()
                .filter(|view| view.progress.group.as_ref().is_some_and(|raft_group| !raft_group.has_quorum));
            if let Some(reason) = view_without_quorum.and_then(|view| view.progress.blocked_reason) {
                print_stderr(&format!("titan: batch {}: {}", batch.id, printable(&reason.to_string())));
            }
        };
        detached_batches.into_iter().map(refresh).collect::<JoinSet<()>>().join_all().await;
        Ok(())
    })
}

/// Returns the exit code of `titan status`, which reflects the batch's outcome only with `--exit-code`.
fn exit_code(args: &StatusArgs, view: &BatchView) -> u8 {
    match view.last_exit {
        Some(last_exit) if args.exit_code => last_exit.exit_code,
        // A batch that has no exit code yet must not look like success.
        None if args.exit_code => exit::TASKS_FAILED,
        _ => exit::SUCCESS,
    }
}

/// Formats the status. `journal` provides the ids and values of failed tasks, and is read only once there are any.
fn format_status(
    args: &StatusArgs,
    handle: &BatchHandle,
    view: &BatchView,
    journal: &mut Option<HistoryReader>,
) -> Result<String, CliError> {
    let mut failures = Vec::new();
    if !view.progress.failures.is_empty() {
        let journal = journal.get_or_insert_with(|| handle.local_history());
        journal.catch_up()?;
        failures.extend(view.progress.failures.iter().map(|summary| ListedFailure::new(summary, &journal.history)));
    }
    let batch = &handle.stored;
    Ok(if args.json { format_json(batch, view, &failures) + "\n" } else { format_text(batch, view, &failures) })
}

/// A group of tasks that did not complete, with the first few of them.
struct ListedFailure<'a> {
    summary: &'a FailureSummary,
    history: &'a BatchHistory,
    tasks: Vec<TaskView<'a>>,
}

impl<'a> ListedFailure<'a> {
    fn new(summary: &'a FailureSummary, history: &'a BatchHistory) -> Self {
        Self { summary, history, tasks: summary.task_ids.iter().map(|task| history.task(*task)).collect() }
    }

    fn ids(&self) -> Vec<String> {
        self.tasks.iter().map(|task| task.id().to_string()).collect()
    }

    fn write_text(&self, text: &mut String) {
        let FailureSummary { reason, state, count, .. } = self.summary;
        let ids = self.ids();
        let ellipsis = if (ids.len() as u64) < *count { ", …" } else { "" };
        let noun = if *count == 1 { "task" } else { "tasks" };
        let _ = writeln!(
            text,
            "  {count} {noun} {}: {} ({noun} {}{ellipsis})",
            state.as_str(),
            printable(reason),
            printable(&ids.join(", "))
        );
        if *state == TaskLifecycle::Failed {
            text.extend(self.tasks.iter().filter_map(describe_values).map(|line| line + "\n"));
        }
    }

    fn to_json(&self) -> Value {
        let FailureSummary { reason, state, count, task_labels, .. } = self.summary;
        let values_json = |task: &TaskView<'_>| task.values().iter().map(|value| bytes_to_json(value)).collect();
        let values: Vec<Value> = self.tasks.iter().map(values_json).collect();
        json!({ "reason": reason, "state": state, "count": count, "ids": self.ids(), "values": values, "tasks": task_labels })
    }
}

/// Prints the status whenever it changes, until the batch stops running or a signal arrives.
async fn follow(args: &StatusArgs, handle: &BatchHandle) -> Result<u8, CliError> {
    let batch = &handle.stored;
    let mut journal = None;
    let mut signals = SignalListener::install()?;
    let should_redraw = io::stdout().is_terminal() && !args.json;
    let mut previous_output = String::new();
    loop {
        // Only the client from the batch handle prints notices, so use it for the first request only. Later notices
        // would shift the lines that are redrawn.
        let client = if previous_output.is_empty() { handle.client() } else { BatchClient::new(batch) };
        let view = client.status().await?;
        let output = format_status(args, handle, &view, &mut journal)?;
        if output != previous_output {
            let erase_previous = if should_redraw && !previous_output.is_empty() {
                // Move the cursor up to the start of the previous output, and clear the screen from there.
                format!("\x1b[{}F\x1b[J", count_terminal_rows(&previous_output))
            } else {
                String::new()
            };
            print(format!("{erase_previous}{output}"))?;
            previous_output = output;
        }
        if view.state != BatchLifecycle::Running {
            return Ok(exit_code(args, &view));
        }
        let interval = if view.manager_hosts.is_empty() { LOCAL_POLL_INTERVAL } else { REMOTE_POLL_INTERVAL };
        if !wait_for_next_poll(&mut signals, interval, batch).await {
            return Ok(exit::SUCCESS);
        }
    }
}

/// Returns the number of terminal rows that `text` occupies after line wrapping.
fn count_terminal_rows(text: &str) -> usize {
    let width = stdout_columns().unwrap_or(0);
    text.lines().map(|line| if width == 0 { 1 } else { display_width(line).div_ceil(width).max(1) }).sum()
}

/// Sleeps for `interval`. If a signal arrives first, reports that the batch is still running and returns `false`.
pub(super) async fn wait_for_next_poll(signals: &mut SignalListener, interval: Duration, batch: &StoredBatch) -> bool {
    tokio::select! {
        () = tokio::time::sleep(interval) => true,
        _ = signals.next() => {
            report_still_running(batch);
            false
        }
    }
}

/// Reminds the user that the batch keeps running after this command exits.
pub(super) fn report_still_running(batch: &StoredBatch) {
    print_stderr(&format!("titan: batch {} is still running; cancel it with: {}", batch.id, batch.command("cancel")));
}

fn format_text(batch: &StoredBatch, view: &BatchView, failures: &[ListedFailure<'_>]) -> String {
    let progress = &view.progress;
    let header = batch.header.clone().unwrap_or_default();
    let mut text = format!("{}  {}  {}\n", batch.id, printable(&header.name), view.state.as_str());
    let _ = writeln!(text, "  {}", printable(&header.command_line));
    let total = progress.describe_total();
    let _ = write!(text, "  {} of {total} done", progress.completed);
    let unread_count = progress.expected_total.map_or(0, |total| total.saturating_sub(progress.total));
    // These tasks were cancelled for a reason of their own, which resuming does not remove.
    let cancelled_groups = progress.failures.iter().filter(|group| group.state == TaskLifecycle::Cancelled);
    let stopped_count = match view.state {
        BatchLifecycle::Interrupted => {
            progress.cancelled.saturating_sub(cancelled_groups.map(|group| group.count).sum())
        }
        _ => 0,
    };
    for (count, label) in [
        (progress.reused, "reused"),
        (progress.running, "running"),
        (progress.scheduled, "scheduled"),
        (progress.counts().pending(), "pending"),
        (progress.failed, "failed"),
        (progress.cancelled - stopped_count, "cancelled"),
        (stopped_count, "cancelled until resumed"),
        (unread_count, "not read"),
        (progress.retries, "retried"),
    ] {
        if count > 0 {
            let _ = write!(text, ", {count} {label}");
        }
    }
    let age = Duration::from_millis(now_ms().saturating_sub(header.started_at_ms));
    let owner_suffix = view.holder.as_ref().map(|lock_holder| format!(", run by {lock_holder}")).unwrap_or_default();
    let _ = writeln!(text, "; started {} ago{owner_suffix}", human_duration(age));
    if view.state == BatchLifecycle::Running
        && let Some(time_left) = progress.describe_time_left()
    {
        let _ = writeln!(text, "  {time_left}");
    }
    for line in progress.jobs.lines() {
        let _ = writeln!(text, "{line}");
    }
    write_workers(&mut text, view);
    write_service_replicas(&mut text, &progress.services);
    if !view.manager_hosts.is_empty() {
        let hosts = printable(&view.manager_hosts.join(", "));
        let attach_command = batch.command("attach");
        let _ = match view.last_exit {
            None => writeln!(text, "  detached, managed by {hosts}; attach with: {attach_command}"),
            Some(_) => writeln!(
                text,
                "  results are still on the hosts; download them with: {attach_command}\n  or discard them with: {}",
                batch.command("clean --discard")
            ),
        };
    }
    if let Some(raft_group) =
        progress.group.as_ref().filter(|raft_group| raft_group.has_quorum && view.last_exit.is_none())
    {
        let leader_line = raft_group.leader.iter().map(|leader| format!("leader: {leader}"));
        let unavailable_lines = raft_group
            .unavailable
            .iter()
            .map(|(host, reason)| format!("the manager replica on {host} is down: {reason}"));
        for line in leader_line.chain(unavailable_lines) {
            text.push_str(&format!("  {}\n", printable(&line)));
        }
    }
    for transfer in progress.describe_transfers() {
        let _ = writeln!(text, "  {transfer}");
    }
    for reason in &progress.wait_reasons {
        let _ = writeln!(text, "  {}", printable(&reason.to_string()));
    }
    for failure in failures {
        failure.write_text(&mut text);
    }
    if progress.failed > 0 {
        let _ = writeln!(text, "  list the failed tasks with: {}", batch.command("tasks --state failed"));
        let _ = writeln!(text, "  show a task's output with: {} TASK", batch.command("logs"));
    }
    if let Some(command) = suggested_resume_command(batch, view, failures) {
        let _ = writeln!(text, "  resume with: {command}");
    }
    text
}

/// Appends a line for each worker, and folds the list if it is long.
fn write_workers(text: &mut String, view: &BatchView) {
    let workers =
        FoldedHosts::new(view.progress.workers.iter().collect(), |worker| worker.faults > 0 || worker.reason.is_some());
    let host_width = workers.listed.iter().map(|worker| printable(&worker.host).chars().count()).max().unwrap_or(0);
    for WorkerProgress { host, state, completed, faults, reason, running, .. } in &workers.listed {
        let state = if view.state == BatchLifecycle::Running { format!("{:<12}", state.name()) } else { String::new() };
        let _ = write!(text, "  {:host_width$}  {state}{completed:5} done", printable(host));
        if *faults > 0 {
            let _ = write!(text, ", {}", pluralize(*faults, "host failure"));
        }
        let running_tasks =
            // The clamp prevents `Duration::from_secs_f64` from panicking on a negative or huge value.
            running.iter().take(MAX_LISTED_TASKS).map(|TaskProgress { id, elapsed_seconds, .. }| {
                format!(
                    "{} ({})",
                    printable(id),
                    human_duration(Duration::from_secs_f64(elapsed_seconds.clamp(0.0, 1e9)))
                )
            });
        let running_tasks: Vec<String> = running_tasks.collect();
        if !running_tasks.is_empty() {
            let noun = if running.len() == 1 { "task" } else { "tasks" };
            let ellipsis = if running.len() > MAX_LISTED_TASKS { ", …" } else { "" };
            let _ = write!(text, "; running {noun} {}{ellipsis}", running_tasks.join(", "));
        }
        let _ =
            writeln!(text, "{}", reason.as_ref().map(|reason| format!(": {}", printable(reason))).unwrap_or_default());
    }
    let completed: u64 = workers.folded.iter().map(|worker| worker.completed).sum();
    let totals = match workers.folded.iter().map(|worker| worker.running.len()).sum::<usize>() {
        0 => format!("{completed} done"),
        running => format!("{running} running  {completed} done"),
    };
    text.extend(workers.overflow_line(&totals).map(|line| line + "\n"));
}

/// Appends a line for each service replica.
fn write_service_replicas(text: &mut String, services: &[ServiceReplicaProgress]) {
    for ServiceReplicaProgress { service, replica, state, host, address, restarts, failure } in services {
        let replica_suffix = if services.iter().filter(|other| other.service == *service).count() > 1 {
            format!(" {replica}")
        } else {
            String::new()
        };
        let state = state.name();
        let _ = write!(text, "  {}{replica_suffix} {state}", printable(service));
        let _ = write!(text, "{}", host.as_ref().map(|host| format!(" on {}", printable(host))).unwrap_or_default());
        let _ =
            write!(text, "{}", address.as_ref().map(|address| format!(": {}", printable(address))).unwrap_or_default());
        if *restarts > 0 {
            let _ = write!(text, " ({})", pluralize((*restarts).into(), "restart"));
        }
        let _ = writeln!(
            text,
            "{}",
            failure.as_ref().map(|reason| format!("; last failure: {}", printable(reason))).unwrap_or_default()
        );
    }
}

fn suggested_resume_command(batch: &StoredBatch, view: &BatchView, failures: &[ListedFailure<'_>]) -> Option<String> {
    match view.state {
        _ if !view.manager_hosts.is_empty() => None,
        BatchLifecycle::Interrupted if batch.is_embedded() => None,
        BatchLifecycle::Interrupted if view.damage.is_some() => Some(batch.resume_command(" --recover")),
        // A recovery does not reopen a finished batch.
        _ if view.damage.is_some() => None,
        BatchLifecycle::Interrupted => Some(batch.resume_command("")),
        BatchLifecycle::Failed => {
            retry::suggest_command(batch, failures.first().map_or(&BatchHistory::default(), |failure| failure.history))
        }
        BatchLifecycle::Running | BatchLifecycle::Completed | BatchLifecycle::Cancelled => None,
    }
}

/// Formats the status as JSON.
fn format_json(batch: &StoredBatch, view: &BatchView, failures: &[ListedFailure<'_>]) -> String {
    let progress = &view.progress;
    let header = batch.header.clone().unwrap_or_default();
    let mut wait_reasons: Vec<String> = progress.wait_reasons.iter().map(ToString::to_string).collect();
    wait_reasons.extend_from_slice(&progress.dependency_wait_reasons);
    format_line(
        "status",
        json!({
            "batch": batch.id.as_str(),
            "name": header.name,
            "command": header.command_line,
            "state": view.state.as_str(),
            "started": format_timestamp(header.started_at_ms),
            "ended": view.last_exit.map(|last_exit| format_timestamp(last_exit.at_ms)),
            "exit_code": view.last_exit.map(|last_exit| last_exit.exit_code),
            "pid": view.holder.as_ref().map(|lock_holder| lock_holder.pid),
            "managers": view.manager_hosts,
            "leader": progress.group.as_ref().and_then(|raft_group| raft_group.leader.as_ref()),
            "quorum": progress.group.as_ref().map(|raft_group| raft_group.has_quorum),
            "unreachable_managers": progress.group.iter()
            .flat_map(|raft_group| &raft_group.unavailable)
            .map(|(host, _)| host)
            .collect::<Vec<_>>(),
            "manager_host": view.holder.as_ref().map(|lock_holder| &lock_holder.host),
            "tasks": {
                "total": progress.total,
                "growing": progress.is_growing,
                "final_total": progress.final_total(),
                "pending": progress.counts().pending(),
                "scheduled": progress.scheduled,
                "running": progress.running,
                "completed": progress.completed,
                "failed": progress.failed,
                "cancelled": progress.cancelled,
            },
            "jobs": progress.jobs.to_json(),
            "reused": progress.reused,
            "retries": progress.retries,
            "seconds": progress.elapsed_seconds,
            "workers": progress.workers,
            "services": progress.services,
            "waits": wait_reasons,
            "upload": progress.upload,
            "download": progress.download,
            "failures": failures.iter().map(ListedFailure::to_json).collect::<Vec<_>>(),
            "resume_command": suggested_resume_command(batch, view, failures),
            "directory": batch.path.display().to_string(),
        }),
    )
}
