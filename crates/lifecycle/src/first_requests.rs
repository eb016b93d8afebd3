//! Waits for Slurm's answer to the first requests of a detached batch, so that users see a mistake before they disconnect.

use std::time::Duration;

use titan_collections::SortedMap;
use titan_config::cluster::Cluster;
use titan_config::text::printable;
use titan_control::client::Client;
use titan_engine::tally::HostState;
use titan_manager::End;
use titan_store::detached::Detached;
use titan_store::live::{Live, LiveWorker};
use tokio::time::timeout;

use crate::error::LifecycleError;
use crate::frontend::Frontend;

const TIMEOUT: Duration = Duration::from_secs(20);

/// The name of the pool of each host that has one.
type PoolNames<'c> = SortedMap<&'c str, String>;

/// Reports each pool that Slurm has refused. Fails if no other host is left.
pub(super) async fn check(
    client: &Client,
    detached: &Detached,
    cluster: &Cluster,
    frontend: &dyn Frontend,
) -> Result<(), LifecycleError> {
    let names: PoolNames<'_> =
        cluster.hosts.iter().filter_map(|host| Some((host.name.as_str(), host.pool()?.name))).collect();
    if names.is_empty() {
        return Ok(());
    }
    let answered = client.wait_for_status(detached, |live| is_answered(live, &names));
    // The batch is detached whether or not its status is available.
    let Ok(Ok(live)) = timeout(TIMEOUT, answered).await else { return Ok(()) };
    let refused = pools(&live, &names).into_iter().filter(|(_, workers)| is_given_up(&live, workers.iter().copied()));
    let refusals: Vec<String> = refused
        .filter_map(|(pool, workers)| Some(printable(&format!("{pool}: {}", workers[0].reason.as_ref()?))))
        .collect();
    if is_given_up(&live, &live.workers) && live.end.as_ref().is_none_or(|end| end.verdict.end == End::NoWorkers) {
        return Err(LifecycleError::PoolsRefused(refusals));
    }
    refusals.iter().for_each(|refusal| frontend.warn(refusal));
    Ok(())
}

fn pools<'l>(live: &'l Live, names: &'l PoolNames<'_>) -> SortedMap<&'l str, Vec<&'l LiveWorker>> {
    let mut pools: SortedMap<&str, Vec<&LiveWorker>> = SortedMap::new();
    for (pool, worker) in live.workers.iter().filter_map(|it| Some((names.get(it.host.as_str())?, it))) {
        pools.entry(pool).or_default().push(worker);
    }
    pools
}

fn state(worker: &LiveWorker) -> HostState {
    HostState::of_word(&worker.state).0
}

fn is_given_up<'w>(live: &Live, workers: impl IntoIterator<Item = &'w LiveWorker>) -> bool {
    live.end.is_some() || workers.into_iter().all(|worker| state(worker) == HostState::Down)
}

fn is_answered(live: &Live, names: &PoolNames<'_>) -> bool {
    let is_accepted = |worker: &&LiveWorker| matches!(state(worker), HostState::Healthy | HostState::Queued);
    let has_answer =
        |workers: &Vec<&LiveWorker>| workers.iter().any(is_accepted) || is_given_up(live, workers.iter().copied());
    let pools = pools(live, names);
    // A pool makes no request while other hosts have room for all tasks.
    let has_started_all = live.running > 0 && live.running + live.completed + live.failed == live.total;
    has_started_all || (!pools.is_empty() && pools.values().all(has_answer))
}
