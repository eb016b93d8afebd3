//! Waits for Slurm to accept or reject a detached batch's initial allocation requests.
//!
//! Waiting lets the user see configuration errors before disconnecting.

use std::collections::BTreeMap;
use std::time::Duration;

use titan_config::cluster::Cluster;
use titan_config::text::printable;
use titan_control::client::BatchClient;
use titan_manager::FinishReason;
use titan_store::detached::DetachRecord;
use titan_store::host_status::HostStatus;
use titan_store::progress::{BatchProgress, WorkerProgress};
use tokio::time::timeout;

use crate::error::LifecycleError;
use crate::frontend::Frontend;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// Maps the name of each host that belongs to a pool to the name of that pool. A pool is a group of hosts that Titan
/// allocates, such as Slurm nodes.
type PoolNames<'c> = BTreeMap<&'c str, String>;

/// Warns about each pool that Slurm has rejected. Fails if no usable host remains.
pub(super) async fn check_accepted(
    client: &BatchClient,
    detach_record: &DetachRecord,
    cluster: &Cluster,
    frontend: &dyn Frontend,
) -> Result<(), LifecycleError> {
    let pool_names: PoolNames<'_> =
        cluster.hosts.iter().filter_map(|host| Some((host.name.as_str(), host.pool()?.name))).collect();
    if pool_names.is_empty() {
        return Ok(());
    }
    let wait_for_responses = client.wait_for_status(detach_record, |progress| can_stop_waiting(progress, &pool_names));
    // The batch is already detached, so failing to get its status is not an error.
    let Ok(Ok(progress)) = timeout(RESPONSE_TIMEOUT, wait_for_responses).await else { return Ok(()) };
    let rejected_pools = workers_by_pool(&progress, &pool_names)
        .into_iter()
        .filter(|(_, workers)| all_down_or_batch_finished(&progress, workers.iter().copied()));
    let rejections: Vec<String> = rejected_pools
        .filter_map(|(pool, workers)| Some(printable(&format!("{pool}: {}", workers[0].reason.as_ref()?))))
        .collect();
    if all_down_or_batch_finished(&progress, &progress.workers)
        && progress.end_marker.as_ref().is_none_or(|end_marker| end_marker.completion.reason == FinishReason::NoWorkers)
    {
        return Err(LifecycleError::PoolsRejected(rejections));
    }
    for rejection in &rejections {
        frontend.warn(rejection);
    }
    Ok(())
}

fn workers_by_pool<'a>(
    progress: &'a BatchProgress,
    pool_names: &'a PoolNames<'_>,
) -> BTreeMap<&'a str, Vec<&'a WorkerProgress>> {
    let mut pools: BTreeMap<&str, Vec<&WorkerProgress>> = BTreeMap::new();
    for (pool, worker) in
        progress.workers.iter().filter_map(|worker| Some((pool_names.get(worker.host.as_str())?, worker)))
    {
        pools.entry(pool).or_default().push(worker);
    }
    pools
}

/// Returns `true` if all of `workers` are down, or if the batch has already finished.
fn all_down_or_batch_finished<'w>(
    progress: &BatchProgress,
    workers: impl IntoIterator<Item = &'w WorkerProgress>,
) -> bool {
    progress.end_marker.is_some() || workers.into_iter().all(|worker| worker.state == HostStatus::Down)
}

/// Returns `true` once Slurm has accepted or rejected each pool, or once all tasks have started.
fn can_stop_waiting(progress: &BatchProgress, pool_names: &PoolNames<'_>) -> bool {
    let is_accepted = |worker: &&WorkerProgress| worker.state.is_up() || worker.state == HostStatus::Queued;
    let has_responded = |workers: &Vec<&WorkerProgress>| {
        workers.iter().any(is_accepted) || all_down_or_batch_finished(progress, workers.iter().copied())
    };
    let pools = workers_by_pool(progress, pool_names);
    // A pool requests no allocation while the other hosts have capacity for all tasks, so its response would never
    // arrive.
    let all_tasks_started =
        progress.running > 0 && progress.running + progress.completed + progress.failed == progress.total;
    all_tasks_started || (!pools.is_empty() && pools.values().all(has_responded))
}
