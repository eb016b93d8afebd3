//! The state of a running batch, as it is written for others who ask about it.

use std::time::{Duration, Instant};

use titan_collections::SortedMap;
use titan_config::text::counted;
use titan_config::units::human_duration;
use titan_manager::{Controls, HostId, LeaseWait, Lifecycle, Manager, ReplicaView};
use titan_proto::id::TaskId;
use titan_store::live::{Live, LiveFailure, LiveReplica, LiveTask, LiveWorker};

use super::{HostState, Tally};

/// Most running tasks that are named.
const MAX_RUNNING: usize = 1_000;
/// Most tasks that are named for one kind of failure.
const MAX_FAILED: usize = 10;
/// Most hosts that are named for one reason.
const MAX_NAMED_HOSTS: usize = 5;
/// Most kinds of failures that are listed.
const MAX_KINDS: usize = 100;

/// Returns the span in which the end may come: the fewer tasks are done, the wider.
fn guessed(left: Duration, done: u64) -> [f64; 2] {
    let doubt = (1.0 / (done.max(1) as f64).sqrt()).min(0.5);
    [left.as_secs_f64() * (1.0 - doubt), left.as_secs_f64() * (1.0 + 2.0 * doubt)]
}

/// Returns the replicas of services.
fn services(tally: &Tally, manager: &Manager, label: impl Fn(TaskId) -> String) -> Vec<LiveReplica> {
    let replica = |view: ReplicaView| LiveReplica {
        service: label(view.task).split(' ').next().unwrap_or_default().to_owned(),
        replica: view.task.index + 1,
        state: match (&view.endpoint, view.state) {
            (Some(_), _) => "ready".to_owned(),
            (None, Lifecycle::Running) => "starting".to_owned(),
            (None, Lifecycle::Pending | Lifecycle::Scheduled) => "waiting".to_owned(),
            (None, Lifecycle::Completed | Lifecycle::Cancelled) => "ended".to_owned(),
            (None, Lifecycle::Failed) => "FAILED".to_owned(),
        },
        host: view.host.map(|host| tally.name(host).to_owned()),
        at: view.endpoint.map(|endpoint| endpoint.to_string()),
        restarts: view.restarts,
        failure: view.failure,
    };
    manager.replicas().into_iter().map(replica).collect()
}

/// Explains which tasks wait for a lease to expire, for how long, and how to avoid that.
fn describe(tally: &Tally, LeaseWait { hosts, tasks, remaining }: &LeaseWait) -> String {
    let hosts: Vec<&str> = hosts.iter().map(|host| tally.name(*host)).collect();
    format!(
        "{} may still be running on {}: waiting until the host responds or its lease expires in {} (to rerun such tasks \
         at once, start the batch with --idempotent; to wait less, lower --lease; if the host is dead, run \
         'titan host down')",
        counted(*tasks, "task"),
        hosts.join(", "),
        human_duration(Duration::from_secs(remaining.as_secs().max(1)))
    )
}

/// Names the processes that occupy GPUs for which tasks wait.
pub fn describe_gpu_wait(tally: &Tally, manager: &Manager) -> Option<String> {
    let hosts: Vec<String> =
        manager.gpu_waits().iter().map(|(host, reason)| format!("on {}, {reason}", tally.name(*host))).collect();
    (!hosts.is_empty()).then(|| format!("tasks are waiting for a free GPU: {}", hosts.join("; ")))
}

/// Names the hosts that get no tasks while tasks wait, with the reason.
pub fn describe_idle_hosts(tally: &Tally, manager: &Manager) -> Vec<String> {
    if manager.wanting().0 == 0 || manager.obstacle().is_some() {
        return Vec::new();
    }
    let quarantined = manager.workers().filter(|worker| worker.is_quarantined).map(|worker| worker.host);
    let Controls { drained, down, .. } = manager.controls();
    let reasons = [
        (drained.difference(down).copied().collect(), "drained (undo with 'titan host undrain')"),
        (down.iter().copied().collect(), "declared dead (undo with 'titan host undrain')"),
        (manager.throttled_hosts(), "overloaded or low on memory (--load, --memfree)"),
        (quarantined.collect(), "quarantined (--quarantine)"),
    ];
    let describe = |(hosts, reason): &(Vec<HostId>, &str)| {
        let names: Vec<&str> = hosts.iter().take(MAX_NAMED_HOSTS).map(|host| tally.name(*host)).collect();
        let more = if hosts.len() > names.len() { ", …" } else { "" };
        (!hosts.is_empty()).then(|| format!("no tasks start on {}{more}: {reason}", names.join(", ")))
    };
    reasons.iter().filter_map(describe).collect()
}

/// Collects everything that is known at this moment.
pub fn live(tally: &Tally, manager: &Manager, label: impl Fn(TaskId) -> String) -> Live {
    let counts = manager.counts();
    let mut running: SortedMap<HostId, Vec<LiveTask>> = SortedMap::new();
    for (&(task, host), (attempt, since)) in tally.running.iter().take(MAX_RUNNING) {
        running.entry(host).or_default().push(LiveTask {
            job: task.job.0,
            task: task.index,
            label: label(task),
            attempt: attempt.to_string(),
            seconds: since.elapsed().as_secs_f64(),
        });
    }
    let hosts = tally.hosts.iter().zip(0..).filter(|(host, _)| host.state != HostState::LeftOut);
    let workers = hosts.map(|(host, number)| LiveWorker {
        host: host.name.clone(),
        state: host.word().to_owned(),
        completed: host.done,
        faults: host.faults,
        traffic: host.traffic,
        reason: host.trouble.as_ref().filter(|_| !host.is_well()).map(|(reason, _)| reason.clone()),
        running: running.remove(&HostId(number)).unwrap_or_default(),
    });
    let workers = workers.collect();
    let waiting = counts.total - counts.completed - counts.failed - counts.cancelled - counts.running;
    let label = &label;
    let failures = tally.failures.iter().take(MAX_KINDS).map(|kind| LiveFailure {
        reason: kind.reason.clone(),
        state: kind.state().to_owned(),
        count: kind.tasks.len() as u64,
        tasks: kind.tasks.iter().take(MAX_FAILED).map(|task| label(*task)).collect(),
    });
    let lease_wait = manager.lease_wait().map(|wait| describe(tally, &wait));
    let gpu_wait = describe_gpu_wait(tally, manager);
    let blocked =
        lease_wait.clone().or_else(|| gpu_wait.clone().or_else(|| manager.obstacle()).filter(|_| counts.running == 0));
    Live {
        total: counts.total,
        is_growing: counts.is_growing,
        scheduled: counts.scheduled,
        running: counts.running,
        completed: counts.completed,
        failed: counts.failed,
        cancelled: counts.cancelled,
        retries: tally.retries,
        seconds: (Instant::now() - tally.begun).as_secs_f64(),
        left: tally
            .remaining(waiting)
            .filter(|_| !counts.is_growing && blocked.is_none() && !manager.controls().is_paused)
            .map(|left| guessed(left, tally.completed)),
        workers,
        services: services(tally, manager, label),
        logs: Vec::new(),
        waits: lease_wait
            .into_iter()
            .chain(gpu_wait)
            .chain(manager.waits())
            .chain(describe_idle_hosts(tally, manager))
            .collect(),
        blocked,
        group: None,
        failures: failures.collect(),
        end: None,
    }
}
