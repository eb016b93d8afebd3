//! Launchers for hosts that an external scheduler allocates on demand.
//!
//! This module defines [`Allocator`], through which the batch engine requests and releases these hosts. In this module,
//! a "job" is the Slurm job or Kubernetes pod that provides an allocation.
//!
//! - [`durable`]: the scheduler-independent lifecycle of an allocation that outlives its connections.
//! - [`placeholder`]: the shell scripts that keep such an allocation alive.
//! - [`slurm`], [`kubernetes`]: the supported schedulers.
//! - [`submit_host`]: runs a scheduler's commands locally or on a login node.

mod durable;
pub mod kubernetes;
mod placeholder;
mod slurm;
mod submit_host;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use titan_config::cluster::{ConnectionMethod, Host};
use titan_platform::sync::lock;
use tokio::time::{Instant, timeout};

use super::{BoxFuture, LaunchContext, LaunchError, LaunchErrorKind, LaunchFuture, Launcher};
use durable::DurableLauncher;
use kubernetes::KubernetesScheduler;
use slurm::{SlurmScheduler, SrunLauncher};
use submit_host::SubmitHost;

/// How long a command that runs no tasks, such as `titan hosts`, waits for an allocation.
const SHORT_RESERVE_TIMEOUT: Duration = Duration::from_secs(10);

/// A callback that receives the reason why an allocation request is pending.
pub type PendingCallback<'a> = &'a (dyn Fn(String) + Sync);

/// Requests and releases the allocation of one host.
pub trait Allocator: Send + Sync {
    /// Looks for an allocation that a previous manager requested for this host.
    fn recover<'a>(&'a self, context: &'a LaunchContext) -> LaunchFuture<'a, RecoveredAllocation>;

    /// Waits until the host has an allocation, and requests one if necessary.
    fn reserve<'a>(
        &'a self,
        context: &'a LaunchContext,
        on_pending: PendingCallback<'a>,
    ) -> BoxFuture<'a, Result<(), LaunchError>>;

    /// Releases the allocation or withdraws the request, without waiting for the job to stop. Returns `false` if the
    /// scheduler could not be reached.
    fn release<'a>(&'a self, context: &'a LaunchContext) -> BoxFuture<'a, bool>;

    /// Cancels all jobs of this host, including those of previous managers. Returns `true` once all their processes
    /// have exited.
    fn kill<'a>(&'a self, context: &'a LaunchContext) -> BoxFuture<'a, bool>;

    /// Returns the reason why the allocation ended. Returns `None` until the scheduler confirms that all its processes
    /// have exited.
    fn end_reason<'a>(&'a self, _context: &'a LaunchContext) -> BoxFuture<'a, Option<String>> {
        Box::pin(async { None })
    }

    /// Like [`Self::end_reason`], but also for an allocation whose processes are still being stopped.
    fn stop_reason<'a>(&'a self, _context: &'a LaunchContext) -> BoxFuture<'a, Option<String>> {
        Box::pin(async { None })
    }

    /// Returns the ID of the current job or pod, if it still needs to be cancelled.
    fn job_id_to_cancel(&self) -> Option<String> {
        None
    }

    /// Stops tracking the allocation without cancelling it, so that the next manager can adopt it.
    fn hand_over(&self) {}

    /// Returns `true` if the allocation and its agent outlive a connection.
    fn is_durable(&self) -> bool;

    /// Returns the limits and resources of the allocation, or `None` if it is not running.
    fn terms(&self) -> Option<AllocationTerms>;
}

/// The state of an allocation that a previous manager requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecoveredAllocation {
    /// There is no job, so none of the host's tasks can still be running.
    Absent,
    /// The job is being stopped, and may still be running tasks.
    Stopping,
    Pending,
    Running,
}

/// The time limit and resources that a scheduler has granted on a host.
#[derive(Debug, Clone)]
pub struct AllocationTerms {
    /// When the time limit is reached. `None` if there is no known limit.
    pub expires_at: Option<Instant>,
    /// Describes the time limit in messages, such as `-t 1h`.
    pub time_limit_label: String,
    pub cores: Option<u32>,
    /// Memory that all tasks may use together.
    pub memory_bytes: Option<u64>,
    /// The amounts of countable resources, such as GPUs, by name.
    pub resources: BTreeMap<String, u32>,
    /// `false` if a previous allocation of this host may still be running tasks.
    pub is_sole_allocation: bool,
}

/// Returns the launcher for a host in a Slurm or Kubernetes pool, or `None` for any other host.
///
/// If the host has a login node, `create_login_launcher` is called to create the launcher for that node.
pub fn launcher_for(
    host: &Host,
    create_login_launcher: impl FnOnce(&Host) -> Arc<dyn Launcher>,
) -> Option<Arc<dyn Launcher>> {
    let ConnectionMethod::Slurm(node) = &host.reach else {
        return host
            .pod()
            .map(|pod| Arc::new(DurableLauncher::new(host, KubernetesScheduler::new(host, pod.clone()))) as _);
    };
    Some(match host.login_node() {
        Some(login_node) => Arc::new(DurableLauncher::new(
            host,
            SlurmScheduler::new(host, node, SubmitHost::login_node(&login_node, create_login_launcher(&login_node))),
        )),
        None => Arc::new(SrunLauncher::new(host, SlurmScheduler::new(host, node, SubmitHost::Local))),
    })
}

/// Reserves an allocation, waiting at most [`SHORT_RESERVE_TIMEOUT`]. Used by commands that run no tasks and should not
/// wait in a queue.
async fn reserve_with_short_timeout(allocator: &dyn Allocator, context: &LaunchContext) -> Result<(), LaunchError> {
    let reason = Mutex::new("the scheduler has not started the allocation yet".to_owned());
    let result =
        timeout(SHORT_RESERVE_TIMEOUT, allocator.reserve(context, &|new_reason| *lock(&reason) = new_reason)).await;
    result.unwrap_or_else(|_| Err(LaunchError::new(&*lock(&reason), None, LaunchErrorKind::Transient)))
}

/// Rate-limits queries to a scheduler, and reports the pending reason whenever it changes.
struct SchedulerPoller<'a> {
    started_at: Instant,
    on_pending: PendingCallback<'a>,
    last_reason: String,
}

impl<'a> SchedulerPoller<'a> {
    const MIN_INTERVAL: Duration = Duration::from_millis(100);
    const MAX_INTERVAL: Duration = Duration::from_secs(15);

    fn new(on_pending: PendingCallback<'a>) -> Self {
        Self { started_at: Instant::now(), on_pending, last_reason: String::new() }
    }

    /// Sleeps until the next poll. The interval grows with the time waited so far, so the delay that polling adds stays
    /// small relative to the total wait.
    fn sleep(&self) -> tokio::time::Sleep {
        tokio::time::sleep((self.started_at.elapsed() / 4).clamp(Self::MIN_INTERVAL, Self::MAX_INTERVAL))
    }

    /// Reports `reason` and sleeps before a rejected request is resubmitted. The delay is longer than for a poll,
    /// because a submission puts more load on the scheduler.
    async fn back_off(&mut self, reason: String) {
        self.report_if_changed(reason);
        tokio::time::sleep(self.started_at.elapsed().clamp(Duration::from_secs(1), 2 * Self::MAX_INTERVAL)).await;
    }

    fn report_if_changed(&mut self, reason: String) {
        if reason != self.last_reason {
            self.last_reason.clone_from(&reason);
            (self.on_pending)(reason);
        }
    }
}
