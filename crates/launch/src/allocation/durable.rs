//! Manages allocations that outlive their connections: Slurm batch jobs and Kubernetes pods. This module calls both
//! "jobs".

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use titan_config::cluster::Host;
use titan_platform::sync::lock;
use tokio::time::{Instant, timeout};

use super::placeholder::GREETING_MARKER;
use super::submit_host::SubmitHost;
use super::{
    AllocationTerms, Allocator, PendingCallback, RecoveredAllocation, SchedulerPoller, reserve_with_short_timeout,
};
use crate::bootstrap::{AgentSettings, MarkedLineReader};
use crate::control_dir::ExitHook;
use crate::{
    AgentLink, BoxFuture, HostShell, LaunchContext, LaunchError, LaunchErrorKind, LaunchFuture, Launcher, bootstrap,
};

/// How long to wait for a cancelled job to exit. Schedulers kill its remaining processes after 30 seconds.
const JOB_EXIT_TIMEOUT: Duration = Duration::from_secs(90);

/// Submits and lists the jobs of one host.
pub(super) trait ExternalScheduler: Send + Sync {
    /// Returns the machine on which the scheduler's commands run.
    fn submit_host(&self) -> &SubmitHost;

    /// Submits a job that runs the [placeholder script](super::placeholder), which keeps the job alive between
    /// connections.
    fn submit(&self, context: &LaunchContext) -> impl Future<Output = Result<SubmitOutcome, LaunchError>> + Send;

    /// Lists the host's jobs, including those that previous managers submitted.
    fn list_jobs(&self, context: &LaunchContext)
    -> impl Future<Output = Result<Vec<SchedulerJob>, LaunchError>> + Send;
}

pub(super) enum SubmitOutcome {
    Accepted(SchedulerJob),
    /// The user has reached a quota, so the job must be resubmitted later. Holds a message for the user.
    Deferred(String),
}

/// A Slurm job or a Kubernetes pod.
#[derive(Debug, Clone)]
pub(super) struct SchedulerJob {
    pub(super) id: String,
    pub(super) state: SchedulerJobState,
    /// The command that cancels the job when its ID is appended. `None` if there is nothing to cancel.
    pub(super) cancel_command: Option<String>,
    /// Alternative commands that open a shell inside the job. They are tried in order.
    pub(super) connect_commands: Vec<String>,
}

#[derive(Debug, Clone)]
pub(super) enum SchedulerJobState {
    /// The job is waiting to start. Holds the reason, if the scheduler reports one.
    Pending(Option<String>),
    /// The job has failed to start, and the scheduler is retrying. `message` describes what has failed. `cause` is the
    /// underlying error, if the scheduler reports one.
    Retrying {
        message: String,
        cause: Option<String>,
        hint: &'static str,
    },
    /// The job will never start.
    Stuck(LaunchError),
    Running(AllocationTerms),
    /// The job is being stopped for the given reason.
    Stopping(String),
    /// All of the job's processes have exited. Holds the reason.
    Ended(String),
}

impl SchedulerJobState {
    fn has_ended(&self) -> bool {
        matches!(self, Self::Ended(_))
    }
}

/// Launches agents in a job that keeps running between connections.
pub(super) struct DurableLauncher<S> {
    pub(super) scheduler: S,
    settings: AgentSettings,
    /// The last known state of the job in use, and the hook that cancels it if Titan is killed.
    current_job: Mutex<Option<(SchedulerJob, Option<ExitHook>)>>,
    /// Whether the scheduler may have a job other than `current_job`, either from a previous manager or from a
    /// submission whose reply was lost.
    may_have_untracked_job: AtomicBool,
}

impl<S: ExternalScheduler> DurableLauncher<S> {
    pub(super) fn new(host: &Host, scheduler: S) -> Self {
        let settings = AgentSettings::from_host(host);
        Self { scheduler, settings, current_job: Mutex::default(), may_have_untracked_job: AtomicBool::new(false) }
    }

    fn current_job(&self) -> Option<SchedulerJob> {
        lock(&self.current_job).as_ref().map(|(job, _)| job.clone())
    }

    /// Stores `job` as the current job, and ensures that an exit hook will cancel it if Titan is killed.
    fn set_current_job(&self, job: SchedulerJob, context: &LaunchContext) {
        let mut current = lock(&self.current_job);
        let existing_hook =
            current.take().filter(|(previous, _)| previous.id == job.id).and_then(|(_, exit_hook)| exit_hook);
        let exit_hook = existing_hook.or_else(|| {
            let command = self.scheduler.submit_host().standalone_command(context, job.cancel_command.as_ref()?);
            context.control_dir.as_ref()?.register_exit_hook(&command, &job.id)
        });
        *current = Some((job, exit_hook));
    }

    /// Stops tracking the current job and removes its exit hook. The job itself is not cancelled.
    fn forget_current_job(&self) {
        if let Some((_, Some(exit_hook))) = lock(&self.current_job).take() {
            exit_hook.cancel();
        }
    }

    /// Submits a job and makes it the current job. Returns `Some(reason)` if the submission must be retried later.
    pub(super) async fn submit(&self, context: &LaunchContext) -> Result<Option<String>, LaunchError> {
        self.may_have_untracked_job.store(true, Ordering::Relaxed);
        let result = self.scheduler.submit(context).await;
        // After a temporary error, the scheduler may have accepted the job even though no reply arrived.
        if result.as_ref().err().is_none_or(|error| error.kind == LaunchErrorKind::Permanent) {
            self.may_have_untracked_job.store(false, Ordering::Relaxed);
        }
        match result? {
            SubmitOutcome::Accepted(job) => {
                self.set_current_job(job, context);
                Ok(None)
            }
            SubmitOutcome::Deferred(reason) => Ok(Some(reason)),
        }
    }

    /// Makes the host's first usable job the current job, and cancels any duplicate or finished jobs.
    async fn adopt_existing_job(&self, context: &LaunchContext) -> Result<RecoveredAllocation, LaunchError> {
        let mut recovered = RecoveredAllocation::Absent;
        for job in self.scheduler.list_jobs(context).await? {
            match (&job.state, recovered) {
                (SchedulerJobState::Stopping(_), RecoveredAllocation::Absent) => {
                    recovered = RecoveredAllocation::Stopping;
                }
                (SchedulerJobState::Stopping(_), _) => {}
                // The job has ended, or is a duplicate because another job has already been adopted.
                (SchedulerJobState::Ended(_), _) | (_, RecoveredAllocation::Pending | RecoveredAllocation::Running) => {
                    self.cancel(&job, context).await;
                }
                (state, _) => {
                    let is_running = matches!(state, SchedulerJobState::Running(_));
                    recovered = if is_running { RecoveredAllocation::Running } else { RecoveredAllocation::Pending };
                    self.set_current_job(job, context);
                }
            }
        }
        self.may_have_untracked_job.store(false, Ordering::Relaxed);
        Ok(recovered)
    }

    /// Queries the scheduler for the latest state of a job, and updates `current_job`.
    async fn refresh(
        &self,
        last_seen: SchedulerJob,
        context: &LaunchContext,
    ) -> Result<SchedulerJobState, LaunchError> {
        let jobs = self.scheduler.list_jobs(context).await?;
        let is_sole_allocation = jobs.iter().all(|job| job.id == last_seen.id || job.state.has_ended());
        let mut job = jobs.into_iter().find(|job| job.id == last_seen.id).unwrap_or_else(|| {
            let reason = match &last_seen.state {
                SchedulerJobState::Stopping(reason) | SchedulerJobState::Ended(reason) => reason.clone(),
                _ => format!("the allocation ({}) no longer exists", last_seen.id),
            };
            SchedulerJob { state: SchedulerJobState::Ended(reason), cancel_command: None, ..last_seen }
        });
        if let SchedulerJobState::Running(terms) = &mut job.state {
            terms.is_sole_allocation = is_sole_allocation;
        }
        self.set_current_job(job.clone(), context);
        Ok(job.state)
    }

    /// Returns `true` if the job was cancelled, or needed no cancellation.
    async fn cancel(&self, job: &SchedulerJob, context: &LaunchContext) -> bool {
        let Some(command) = &job.cancel_command else { return true };
        let result = self.scheduler.submit_host().run(context, format!("{command} {}", job.id), "").await;
        result.is_ok_and(|output| output.is_success)
    }

    /// Waits for all of the host's jobs to end. Returns `false` on timeout, or if the jobs cannot be listed.
    async fn wait_for_all_jobs_to_end(&self, context: &LaunchContext) -> bool {
        let poller = SchedulerPoller::new(&|_| {});
        let poll_until_ended = async {
            while !self.scheduler.list_jobs(context).await?.iter().all(|job| job.state.has_ended()) {
                poller.sleep().await;
            }
            Ok::<(), LaunchError>(())
        };
        matches!(timeout(JOB_EXIT_TIMEOUT, poll_until_ended).await, Ok(Ok(())))
    }

    async fn wait_until_running(
        &self,
        context: &LaunchContext,
        on_pending: PendingCallback<'_>,
    ) -> Result<(), LaunchError> {
        let mut poller = SchedulerPoller::new(on_pending);
        let mut has_submitted = false;
        let mut failing_since = None;
        let mut cause_suffix = String::new();
        loop {
            if self.current_job().is_none() && self.may_have_untracked_job.load(Ordering::Relaxed) {
                self.adopt_existing_job(context).await?;
            }
            let Some(job) = self.current_job() else {
                failing_since = None;
                match self.submit(context).await? {
                    Some(reason) => poller.back_off(reason).await,
                    None => {
                        poller = SchedulerPoller::new(on_pending);
                        has_submitted = true;
                    }
                }
                continue;
            };
            match self.refresh(job, context).await {
                Ok(SchedulerJobState::Running(_)) => return Ok(()),
                Ok(SchedulerJobState::Pending(reason)) => {
                    if let Some(reason) = reason {
                        poller.report_if_changed(reason);
                    }
                }
                Ok(SchedulerJobState::Retrying { message, cause, hint }) => {
                    cause_suffix = cause.map_or(cause_suffix, |cause| format!(": {cause}"));
                    let start_timeout = context.ssh.start_timeout;
                    let first_failure_at = failing_since.get_or_insert_with(Instant::now);
                    let Some(remaining_time) = start_timeout.checked_sub(first_failure_at.elapsed()) else {
                        self.release(context).await;
                        let reason = format!("{message} within {} s{cause_suffix}", start_timeout.as_secs());
                        return Err(LaunchError::new(reason, Some(hint.to_owned()), LaunchErrorKind::Rejected));
                    };
                    poller.report_if_changed(format!(
                        "{message}; waiting up to {} s{cause_suffix}",
                        start_timeout.as_secs()
                    ));
                    let _ = timeout(remaining_time, poller.sleep()).await;
                    continue;
                }
                Ok(SchedulerJobState::Stuck(error)) => {
                    self.release(context).await;
                    return Err(error);
                }
                Ok(SchedulerJobState::Stopping(reason) | SchedulerJobState::Ended(reason)) => {
                    self.release(context).await;
                    self.forget_current_job();
                    // A job that existed before this call is replaced in the next iteration. A job that this call
                    // submitted is not, so its exit is an error.
                    if has_submitted {
                        return Err(LaunchError::new(reason, None, LaunchErrorKind::Transient));
                    }
                }
                Err(error) if error.kind == LaunchErrorKind::Permanent => return Err(error),
                // Keep polling after a temporary error, so that the job does not lose its position in the queue.
                Err(error) => poller.report_if_changed(format!("cannot query the pending request: {}", error.reason)),
            }
            poller.sleep().await;
        }
    }

    async fn open_shell(&self, context: &LaunchContext) -> Result<HostShell, LaunchError> {
        if self.current_job().is_none() {
            reserve_with_short_timeout(self, context).await?;
        }
        let mut errors = Vec::new();
        for command in self
            .current_job()
            .filter(|job| matches!(job.state, SchedulerJobState::Running(_)))
            .into_iter()
            .flat_map(|job| job.connect_commands)
        {
            let mut shell = self.scheduler.submit_host().spawn_shell(context, command).await?;
            // The command prints a greeting line once it is running inside the job.
            if MarkedLineReader::new(GREETING_MARKER).next_line(&mut shell.reader).await.is_ok() {
                return Ok(shell);
            }
            errors.extend(shell.stderr.wait_for_text().await.trim().lines().next_back().map(str::to_owned));
        }
        let reason = if errors.is_empty() { "it is not running".to_owned() } else { errors.join("; ") };
        // Kubernetes reports a missing permission as "forbidden".
        let kind = if reason.contains("forbidden") { LaunchErrorKind::Rejected } else { LaunchErrorKind::Transient };
        Err(LaunchError::new(format!("cannot connect to the allocation: {reason}"), None, kind))
    }
}

impl<S: ExternalScheduler> Allocator for DurableLauncher<S> {
    fn recover<'a>(&'a self, context: &'a LaunchContext) -> LaunchFuture<'a, RecoveredAllocation> {
        self.may_have_untracked_job.store(true, Ordering::Relaxed);
        Box::pin(async {
            Ok(match self.adopt_existing_job(context).await? {
                RecoveredAllocation::Stopping if self.wait_for_all_jobs_to_end(context).await => {
                    RecoveredAllocation::Absent
                }
                recovered => recovered,
            })
        })
    }

    fn reserve<'a>(
        &'a self,
        context: &'a LaunchContext,
        on_pending: PendingCallback<'a>,
    ) -> BoxFuture<'a, Result<(), LaunchError>> {
        Box::pin(self.wait_until_running(context, on_pending))
    }

    fn release<'a>(&'a self, context: &'a LaunchContext) -> BoxFuture<'a, bool> {
        Box::pin(async {
            if self.current_job().is_none()
                && self.may_have_untracked_job.load(Ordering::Relaxed)
                && self.adopt_existing_job(context).await.is_err()
            {
                return false;
            }
            let Some(job) = self.current_job() else { return true };
            let is_released = self.cancel(&job, context).await;
            if is_released {
                self.forget_current_job();
            }
            is_released
        })
    }

    fn kill<'a>(&'a self, context: &'a LaunchContext) -> BoxFuture<'a, bool> {
        self.may_have_untracked_job.store(true, Ordering::Relaxed);
        Box::pin(async { self.release(context).await && self.wait_for_all_jobs_to_end(context).await })
    }

    fn end_reason<'a>(&'a self, context: &'a LaunchContext) -> BoxFuture<'a, Option<String>> {
        Box::pin(async {
            match self.refresh(self.current_job()?, context).await {
                Ok(SchedulerJobState::Ended(reason)) => Some(reason),
                _ => None,
            }
        })
    }

    fn stop_reason<'a>(&'a self, context: &'a LaunchContext) -> BoxFuture<'a, Option<String>> {
        Box::pin(async {
            match self.refresh(self.current_job()?, context).await {
                Ok(SchedulerJobState::Stopping(reason) | SchedulerJobState::Ended(reason)) => Some(reason),
                _ => None,
            }
        })
    }

    fn job_id_to_cancel(&self) -> Option<String> {
        self.current_job().filter(|job| job.cancel_command.is_some()).map(|job| job.id)
    }

    fn hand_over(&self) {
        self.forget_current_job();
    }

    fn is_durable(&self) -> bool {
        true
    }

    fn terms(&self) -> Option<AllocationTerms> {
        match self.current_job()?.state {
            SchedulerJobState::Running(terms) => Some(terms),
            _ => None,
        }
    }
}

impl<S: ExternalScheduler> Launcher for DurableLauncher<S> {
    fn allocator(&self) -> Option<&dyn Allocator> {
        Some(self)
    }

    fn launch<'a>(&'a self, context: &'a LaunchContext, rendezvous: &'a str) -> LaunchFuture<'a, AgentLink> {
        Box::pin(bootstrap::start_agent(self.open_shell(context), &self.settings, context, rendezvous))
    }

    fn shell<'a>(&'a self, context: &'a LaunchContext) -> LaunchFuture<'a, HostShell> {
        Box::pin(self.open_shell(context))
    }
}
