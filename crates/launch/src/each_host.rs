//! Runs an operation on all hosts of a cluster concurrently.

use std::sync::Arc;
use std::time::Duration;

use titan_config::cluster::{Cluster, Host};
use tokio::task::JoinSet;

use crate::deadline::LaunchDeadline;
use crate::login_limiter::with_jitter;
use crate::{LaunchContext, LaunchError, LaunchErrorKind};

/// Average delay before retrying a login to an sshd that has too many pending logins.
const BUSY_RETRY_DELAY: Duration = Duration::from_millis(500);

/// A host's name and the result of an operation on that host.
pub type HostResult<T> = (String, Result<T, LaunchError>);

/// Runs `operation` on all hosts concurrently, and returns the results in the cluster's host order.
pub async fn on_each_host<T, F>(
    cluster: &Cluster,
    context: &Arc<LaunchContext>,
    operation: impl Fn(Host, Arc<LaunchContext>) -> F + Clone + Send + Sync + 'static,
) -> Vec<HostResult<T>>
where
    T: Send + 'static,
    F: Future<Output = Result<T, LaunchError>> + Send,
{
    let mut tasks: JoinSet<(usize, String, Result<T, LaunchError>)> = JoinSet::new();
    for (index, host) in cluster.hosts.iter().cloned().enumerate() {
        let context = Arc::clone(context);
        let operation = operation.clone();
        tasks.spawn(async move {
            let name = host.name.clone();
            let timeout = context.ssh.start_timeout;
            let result = retry_while_busy(timeout, || operation(host.clone(), Arc::clone(&context))).await;
            (index, name, result)
        });
    }
    let mut results = tasks.join_all().await;
    results.sort_by_key(|(index, ..)| *index);
    results.into_iter().map(|(_, name, result)| (name, result)).collect()
}

/// Retries `operation` with a jittered delay while sshd is busy, for at most `timeout`.
pub async fn retry_while_busy<T, F>(timeout: Duration, operation: impl Fn() -> F) -> Result<T, LaunchError>
where
    F: Future<Output = Result<T, LaunchError>>,
{
    let deadline = LaunchDeadline::after(timeout);
    let mut last_error = LaunchError::timed_out(timeout);
    while let Ok(result) = deadline.run(operation()).await {
        match result {
            Err(error) if error.kind == LaunchErrorKind::Busy => last_error = error,
            result => return result,
        }
        tokio::time::sleep(with_jitter(BUSY_RETRY_DELAY)).await;
    }
    Err(last_error)
}
