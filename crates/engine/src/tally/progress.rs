//! Builds the progress snapshot of a running batch, which other processes read to show its status.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use titan_config::templates::shell::quote_for_message;
use titan_config::text::pluralize;
use titan_config::units::human_duration;
use titan_manager::{
    ControlState, Explanation, HostId, LeaseWait, Manager, ReplicaView, StartedAttempt, TaskLifecycle,
};
use titan_store::naming::TaskNaming;
use titan_store::progress::{
    BatchProgress, FailureSummary, MAX_LISTED_RUNNING_TASKS, ReplicaState, ServiceReplicaProgress, TaskProgress,
    WorkerProgress, running_batch_label,
};

use super::BatchTally;
use crate::driver::ManagerView;

/// Maximum number of idle hosts that are listed for each reason.
const MAX_LISTED_HOSTS: usize = 5;

/// Returns lower and upper bounds on the remaining time. The fewer tasks have completed, the wider the range.
fn eta_range_seconds(estimate: Duration, completed_task_count: u64) -> [f64; 2] {
    let uncertainty = (1.0 / (completed_task_count.max(1) as f64).sqrt()).min(0.5);
    [estimate.as_secs_f64() * (1.0 - uncertainty), estimate.as_secs_f64() * (1.0 + 2.0 * uncertainty)]
}

/// Returns the state of every service replica.
fn replica_progress(tally: &BatchTally, manager: &Manager, naming: &TaskNaming) -> Vec<ServiceReplicaProgress> {
    let to_progress = |view: ReplicaView| ServiceReplicaProgress {
        service: naming.job_name(view.task.job).to_owned(),
        replica: view.task.index + 1,
        state: match (&view.endpoint, view.state) {
            (Some(_), _) => ReplicaState::Ready,
            (None, TaskLifecycle::Running) => ReplicaState::Starting,
            (None, TaskLifecycle::Pending | TaskLifecycle::Scheduled) => ReplicaState::Waiting,
            (None, TaskLifecycle::Completed | TaskLifecycle::Cancelled) => ReplicaState::Stopped,
            (None, TaskLifecycle::Failed) => ReplicaState::Failed,
        },
        host: view.host.map(|host| tally.host_name(host).to_owned()),
        address: view.endpoint.map(|endpoint| endpoint.to_string()),
        restarts: view.restarts,
        failure: view.failure,
    };
    manager.replicas().into_iter().map(to_progress).collect()
}

/// Explains which tasks cannot be rerun until a lost host's lease expires, how long that takes, and how to avoid the
/// wait. The lease is the time for which an agent keeps running without contact with the manager.
fn describe_lease_wait(
    tally: &BatchTally,
    LeaseWait { hosts, jobs, task_count, remaining_time }: &LeaseWait,
) -> Explanation {
    let host_names: Vec<&str> = hosts.iter().map(|host| tally.host_name(*host)).collect();
    // Only the user knows which of several hosts are dead.
    let dead_host = if let [name] = host_names[..] { quote_for_message(name.as_bytes()) } else { "HOST".to_owned() };
    let option = jobs.iter().find_map(|job| *tally.idempotence_options.get(job.0 as usize)?);
    let idempotence_hint = option.map(|option| super::format_idempotence_hint(option) + "; ").unwrap_or_default();
    let text = format!(
        "{} may still be running on {}: waiting until the host responds or its lease expires in {} ({idempotence_hint}to \
         wait less, lower --lease)",
        pluralize(*task_count, "task"),
        host_names.join(", "),
        human_duration(Duration::from_secs(remaining_time.as_secs().max(1)))
    );
    Explanation::from(text).suggesting("if the host is dead, run", "host down", &[dead_host])
}

/// Describes the processes that occupy the GPUs that tasks are waiting for.
pub fn describe_gpu_wait(tally: &BatchTally, manager: &Manager) -> Option<Explanation> {
    let host_descriptions: Vec<String> = manager
        .hosts_with_occupied_gpus()
        .iter()
        .map(|(host, reason)| format!("on {}, {reason}", tally.host_name(*host)))
        .collect();
    if host_descriptions.is_empty() {
        return None;
    }
    Some(format!("tasks are waiting for a free GPU: {}", host_descriptions.join("; ")).into())
}

/// Describes the hosts that receive no tasks although tasks are waiting, with the reason.
pub fn describe_idle_hosts(tally: &BatchTally, manager: &Manager) -> Vec<Explanation> {
    let (waiting_task_count, _) = manager.unmet_demand();
    if waiting_task_count == 0 || manager.blocked_reason().is_some() {
        return Vec::new();
    }
    let quarantined_hosts = manager.workers().filter(|worker| worker.is_quarantined).map(|worker| worker.host);
    let ControlState { drained_hosts, dead_hosts, .. } = manager.controls();
    let hosts_by_reason = [
        (drained_hosts.difference(dead_hosts).copied().collect(), "drained", true),
        (dead_hosts.iter().copied().collect(), "declared dead", true),
        (manager.throttled_hosts(), "overloaded or low on memory (--load, --memfree)", false),
        (quarantined_hosts.collect(), "quarantined (--quarantine)", false),
    ];
    let describe_hosts = |(hosts, reason, can_undrain): &(Vec<HostId>, &str, bool)| {
        if hosts.is_empty() {
            return None;
        }
        let names: Vec<&str> = hosts.iter().take(MAX_LISTED_HOSTS).map(|host| tally.host_name(*host)).collect();
        let ellipsis = if hosts.len() > names.len() { ", …" } else { "" };
        let host_args: Vec<String> = names.iter().map(|name| quote_for_message(name.as_bytes())).collect();
        let idle = Explanation::from(format!("no tasks start on {}{ellipsis}: {reason}", names.join(", ")));
        Some(if *can_undrain { idle.suggesting("undo with", "host undrain", &host_args) } else { idle })
    };
    hosts_by_reason.iter().filter_map(describe_hosts).collect()
}

fn worker_progress(tally: &BatchTally, view: ManagerView<'_>, naming: &TaskNaming) -> Vec<WorkerProgress> {
    let mut attempts: Vec<StartedAttempt> = view.running_attempts().collect();
    attempts.sort_unstable_by_key(|attempt| attempt.task);
    let mut running_by_host: BTreeMap<HostId, Vec<TaskProgress>> = BTreeMap::new();
    for StartedAttempt { task, attempt, host, elapsed } in attempts.into_iter().take(MAX_LISTED_RUNNING_TASKS) {
        running_by_host.entry(host).or_default().push(TaskProgress::new(naming, task, attempt, elapsed));
    }
    let workers = tally.current_hosts().map(|(id, host)| WorkerProgress {
        host: host.name.clone(),
        state: host.status(),
        completed: view.totals.counters.host(id).completed,
        faults: view.totals.counters.host(id).faults,
        traffic: host.traffic,
        reason: host.problem().map(str::to_owned),
        running: running_by_host.remove(&id).unwrap_or_default(),
    });
    workers.collect()
}

/// Returns a snapshot of the batch's current progress. The commands that it suggests have a placeholder for the batch:
/// see [`BatchProgress::with_completed_commands`].
pub fn batch_progress(tally: &BatchTally, view: ManagerView<'_>, naming: &TaskNaming) -> BatchProgress {
    let ManagerView { manager, totals, .. } = view;
    let counts = manager.counts();
    let expected = tally.expected_counts(counts);
    let lease_wait = manager.lease_wait().map(|wait| describe_lease_wait(tally, &wait));
    let gpu_wait = describe_gpu_wait(tally, manager);
    let mut blocked_reason = lease_wait.clone();
    if blocked_reason.is_none() && counts.running == 0 {
        blocked_reason = gpu_wait.clone().or_else(|| manager.blocked_reason());
    }
    let is_predictable = !expected.is_growing && blocked_reason.is_none() && !manager.controls().is_paused;
    let remaining_time = if is_predictable { tally.estimate_remaining_time(expected.waiting()) } else { None };
    BatchProgress {
        total: counts.total,
        is_growing: counts.is_growing,
        expected_total: (counts.is_growing && !expected.is_growing).then_some(expected.total),
        scheduled: counts.scheduled,
        running: counts.running,
        completed: counts.completed,
        failed: counts.failed,
        cancelled: counts.cancelled,
        retries: totals.counters.retry_count(),
        reused: totals.counters.reused_count(),
        jobs: view.jobs(naming),
        dependency_wait_reasons: manager.dependency_wait_reasons(),
        elapsed_seconds: (Instant::now() - tally.started_at).as_secs_f64(),
        eta_seconds: remaining_time.map(|estimate| eta_range_seconds(estimate, tally.completed_count)),
        workers: worker_progress(tally, view, naming),
        upload: tally.transfers.upload(Instant::now()),
        download: tally.transfers.download(Instant::now()),
        services: replica_progress(tally, manager, naming),
        logs: Vec::new(),
        wait_reasons: lease_wait
            .into_iter()
            .chain(gpu_wait)
            .chain(manager.wait_reasons())
            .chain(describe_idle_hosts(tally, manager))
            .collect(),
        blocked_reason,
        group: None,
        failures: FailureSummary::list(&totals.failure_groups, &|task| running_batch_label(naming, task)),
        end_marker: None,
    }
}
