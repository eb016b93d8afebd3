//! Hosts that a scheduler allocates.
//!
//! - This file: what the driver needs of such a host.
//! - [`durable`]: the life of an allocation that outlives its connections, for any scheduler. [`placeholder`]: its scripts.
//! - [`slurm`], [`kubernetes`]: the schedulers. [`site`]: where their commands run.

mod durable;
pub mod kubernetes;
mod placeholder;
mod site;
mod slurm;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use titan_config::cluster::{Host, Reach};
use titan_manager::Allocation;
use titan_platform::sync::lock;
use tokio::time::{Instant, timeout};

use super::{BoxFuture, LaunchError, LaunchErrorKind, Launcher, Launching};
use durable::Durable;
use kubernetes::Kubernetes;
use site::Site;
use slurm::{Slurm, Srun};

/// Time for which a command without tasks, such as `titan hosts`, waits for an allocation.
const BRIEF_WAIT: Duration = Duration::from_secs(10);

/// Receives the reason why a request is pending.
pub type OnPending<'a> = &'a (dyn Fn(String) + Sync);

/// Requests and releases the allocation of one host.
pub trait Allocator: Send + Sync {
    /// Finds out what an earlier manager has left.
    fn recover<'a>(&'a self, launching: &'a Launching) -> BoxFuture<'a, Result<Recovered, LaunchError>>;

    /// Waits until the host has an allocation, and requests one if necessary.
    fn reserve<'a>(
        &'a self,
        launching: &'a Launching,
        on_pending: OnPending<'a>,
    ) -> BoxFuture<'a, Result<(), LaunchError>>;

    /// Gives up the allocation or the request, without waiting for its end. Returns false if the scheduler was not reached.
    fn release<'a>(&'a self, launching: &'a Launching) -> BoxFuture<'a, bool>;

    /// Cancels all jobs of this host, whoever requested them. Returns true once none of their processes is left.
    fn kill<'a>(&'a self, launching: &'a Launching) -> BoxFuture<'a, bool>;

    /// Returns why the allocation has ended, if the scheduler confirms that none of its processes is left.
    fn end_reason<'a>(&'a self, _launching: &'a Launching) -> BoxFuture<'a, Option<String>> {
        Box::pin(async { None })
    }

    /// Returns the ID of the job or pod that Titan holds, if it has to be cancelled.
    fn held(&self) -> Option<String> {
        None
    }

    /// Leaves the allocation to the next manager.
    fn hand_over(&self) {}

    /// True if the allocation and its agent outlive a connection.
    fn is_durable(&self) -> bool;

    fn terms(&self) -> Option<AllocationTerms>;
}

/// What an earlier manager has left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Recovered {
    /// No job, and no process.
    Nothing,
    /// A job that is being stopped, and may still run tasks.
    Ending,
    Pending,
    Running,
}

/// What a scheduler has allocated on a host.
#[derive(Debug, Clone)]
pub struct AllocationTerms {
    /// When the time limit is reached.
    pub end: Option<Instant>,
    /// The time limit as the user wrote it.
    pub time_limit: String,
    pub cores: Option<u32>,
    /// Memory that all tasks may use together.
    pub memory_bytes: Option<u64>,
    pub resources: BTreeMap<String, u32>,
    /// False while an earlier allocation of the host may still run tasks.
    pub is_only: bool,
}

impl AllocationTerms {
    /// Returns the time limit, counted from now.
    pub fn allocation(&self) -> Allocation {
        let left = self.end.map(|end| end.saturating_duration_since(Instant::now()));
        Allocation { left, asked: self.time_limit.clone() }
    }
}

/// Returns the launcher of a host that belongs to a pool. `login` returns the launcher of its login node, if it has one.
pub fn launcher_for(host: &Host, login: impl FnOnce(&Host) -> Arc<dyn Launcher>) -> Option<Arc<dyn Launcher>> {
    let Reach::Slurm(node) = &host.reach else {
        return host.pod().map(|pod| Arc::new(Durable::new(host, Kubernetes::new(host, pod))) as _);
    };
    Some(match host.login_node() {
        Some(it) => Arc::new(Durable::new(host, Slurm::new(host, node, Site::login_node(&it, login(&it))))),
        None => Arc::new(Srun::new(host, Slurm::new(host, node, Site::Local))),
    })
}

/// Reserves an allocation for a command that runs no tasks, and so does not wait in a queue.
async fn reserve_briefly(allocator: &dyn Allocator, launching: &Launching) -> Result<(), LaunchError> {
    let reason = Mutex::new("the scheduler has not started the allocation yet".to_owned());
    let reserved = timeout(BRIEF_WAIT, allocator.reserve(launching, &|pending| *lock(&reason) = pending)).await;
    reserved.unwrap_or_else(|_| Err(LaunchError::new(&*lock(&reason), None, LaunchErrorKind::Transient)))
}

/// Paces the queries to a scheduler, and reports each new reason for a wait once.
struct Polling<'a> {
    started_at: Instant,
    on_pending: OnPending<'a>,
    reported: String,
}

impl<'a> Polling<'a> {
    const MIN_INTERVAL: Duration = Duration::from_millis(100);
    const MAX_INTERVAL: Duration = Duration::from_secs(15);

    fn new(on_pending: OnPending<'a>) -> Self {
        Self { started_at: Instant::now(), on_pending, reported: String::new() }
    }

    /// The interval is a fraction of the time waited so far, and so is the delay that polling adds.
    fn sleep(&self) -> tokio::time::Sleep {
        tokio::time::sleep((self.started_at.elapsed() / 4).clamp(Self::MIN_INTERVAL, Self::MAX_INTERVAL))
    }

    /// Waits before a refused request is repeated, which costs the scheduler more than a query.
    async fn defer(&mut self, reason: String) {
        self.report(reason);
        tokio::time::sleep(self.started_at.elapsed().clamp(Duration::from_secs(1), 2 * Self::MAX_INTERVAL)).await;
    }

    fn report(&mut self, reason: String) {
        if reason != self.reported {
            self.reported.clone_from(&reason);
            (self.on_pending)(reason);
        }
    }
}
