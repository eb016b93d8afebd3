//! Waits for Slurm to accept or reject a detached batch's initial allocation requests.
//!
//! This shows configuration errors to the user before they disconnect.

use std::time::Duration;

use titan_collections::SortedMap;
use titan_config::cluster::Cluster;
use titan_config::text::printable;
use titan_control::client::BatchClient;
use titan_engine::tally::HostStatus;
use titan_manager::FinishReason;
use titan_store::detached::DetachRecord;
use titan_store::progress::{BatchProgress, WorkerProgress};
use tokio::time::timeout;

use crate::error::LifecycleError;
use crate::frontend::Frontend;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// Maps the name of each pooled host to the name of its pool.
type PoolNames<'c> = SortedMap<&'c str, String>;

/// Warns about each pool that Slurm has rejected. Fails if no usable host remains.
pub(super) async fn check(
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
    let response = client.wait_for_status(detach_record, |progress| have_pools_responded(progress, &pool_names));
    // The batch is already detached, so failing to get its status is not an error.
    let Ok(Ok(progress)) = timeout(RESPONSE_TIMEOUT, response).await else { return Ok(()) };
    let rejected_pools = workers_by_pool(&progress, &pool_names)
        .into_iter()
        .filter(|(_, workers)| have_all_failed(&progress, workers.iter().copied()));
    let rejections: Vec<String> = rejected_pools
        .filter_map(|(pool, workers)| Some(printable(&format!("{pool}: {}", workers[0].reason.as_ref()?))))
        .collect();
    if have_all_failed(&progress, &progress.workers)
        && progress.end.as_ref().is_none_or(|end_marker| end_marker.completion.reason == FinishReason::NoWorkers)
    {
        return Err(LifecycleError::PoolsRejected(rejections));
    }
    rejections.iter().for_each(|rejection| frontend.warn(rejection));
    Ok(())
}

fn workers_by_pool<'l>(
    progress: &'l BatchProgress,
    pool_names: &'l PoolNames<'_>,
) -> SortedMap<&'l str, Vec<&'l WorkerProgress>> {
    let mut pools: SortedMap<&str, Vec<&WorkerProgress>> = SortedMap::new();
    for (pool, worker) in
        progress.workers.iter().filter_map(|worker| Some((pool_names.get(worker.host.as_str())?, worker)))
    {
        pools.entry(pool).or_default().push(worker);
    }
    pools
}

fn host_state(worker: &WorkerProgress) -> HostStatus {
    HostStatus::from_name(&worker.state).0
}

/// Returns `true` if all of `workers` are down, or if the batch has already finished.
fn have_all_failed<'w>(progress: &BatchProgress, workers: impl IntoIterator<Item = &'w WorkerProgress>) -> bool {
    progress.end.is_some() || workers.into_iter().all(|worker| host_state(worker) == HostStatus::Down)
}

fn have_pools_responded(progress: &BatchProgress, pool_names: &PoolNames<'_>) -> bool {
    let is_accepted = |worker: &&WorkerProgress| matches!(host_state(worker), HostStatus::Healthy | HostStatus::Queued);
    let has_responded = |workers: &Vec<&WorkerProgress>| {
        workers.iter().any(is_accepted) || have_all_failed(progress, workers.iter().copied())
    };
    let pools = workers_by_pool(progress, pool_names);
    // A pool requests no allocation while the other hosts have capacity for all tasks.
    let all_tasks_started =
        progress.running > 0 && progress.running + progress.completed + progress.failed == progress.total;
    all_tasks_started || (!pools.is_empty() && pools.values().all(has_responded))
}
