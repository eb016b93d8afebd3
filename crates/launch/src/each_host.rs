//! Runs an operation on all hosts of a cluster concurrently.

use std::sync::Arc;
use std::time::Duration;

use titan_config::cluster::{Cluster, Host};
use tokio::task::JoinSet;

use crate::gate::jittered;
use crate::prompt::Deadline;
use crate::{LaunchError, LaunchErrorKind, Launching};

/// Approximate wait before the next login at an sshd that has too many under way.
const BUSY_WAIT: Duration = Duration::from_millis(500);

/// A host's name, and its answer.
pub type Answer<T> = (String, Result<T, LaunchError>);

/// Runs `act` on all hosts side by side, and returns the results in the order of the hosts.
pub async fn on_each_host<T, F>(
    cluster: &Cluster,
    launching: &Arc<Launching>,
    act: impl Fn(Host, Arc<Launching>) -> F + Clone + Send + Sync + 'static,
) -> Vec<Answer<T>>
where
    T: Send + 'static,
    F: Future<Output = Result<T, LaunchError>> + Send,
{
    let mut acts: JoinSet<(usize, String, Result<T, LaunchError>)> = JoinSet::new();
    for (number, host) in cluster.hosts.iter().cloned().enumerate() {
        let launching = Arc::clone(launching);
        let act = act.clone();
        acts.spawn(async move {
            let name = host.name.clone();
            let span = launching.ssh.start_timeout;
            let result = until_let_in(span, || act(host.clone(), Arc::clone(&launching))).await;
            (number, name, result)
        });
    }
    let mut acts = acts.join_all().await;
    titan_collections::sort_by_key(&mut acts, |(number, ..)| *number);
    acts.into_iter().map(|(_, name, result)| (name, result)).collect()
}

/// Repeats `act` while the sshd is busy, at slightly different times, for as long as a start may take.
async fn until_let_in<T, F>(span: Duration, act: impl Fn() -> F) -> Result<T, LaunchError>
where
    F: Future<Output = Result<T, LaunchError>>,
{
    let deadline = Deadline::after(span);
    let mut last = LaunchError::too_slow(span);
    while let Ok(result) = deadline.run(act()).await {
        match result {
            Err(error) if error.kind == LaunchErrorKind::Busy => last = error,
            result => return result,
        }
        tokio::time::sleep(jittered(BUSY_WAIT)).await;
    }
    Err(last)
}
