//! An allocation that outlives its connections: a Slurm batch job or a Kubernetes pod, here both called a job.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use titan_config::cluster::Host;
use titan_platform::sync::lock;
use tokio::time::{Instant, timeout};

use super::placeholder::GREETING;
use super::site::Site;
use super::{AllocationTerms, Allocator, OnPending, Polling, Recovered, reserve_briefly};
use crate::bootstrap::{Lines, Requirements};
use crate::control::Cleanup;
use crate::{BoxFuture, LaunchError, LaunchErrorKind, Launcher, Launching, Link, Shell, bootstrap};

/// Maximum wait for the end of a cancelled job. Schedulers kill what is left after half a minute.
const END_TIMEOUT: Duration = Duration::from_secs(90);

/// A scheduler, as one host sees it.
pub(super) trait Scheduler: Send + Sync {
    fn site(&self) -> &Site;

    /// Submits a job that runs the placeholder.
    fn submit(&self, launching: &Launching) -> impl Future<Output = Result<Submitted, LaunchError>> + Send;

    /// Lists the host's jobs, including those of earlier managers.
    fn jobs(&self, launching: &Launching) -> impl Future<Output = Result<Vec<Job>, LaunchError>> + Send;
}

pub(super) enum Submitted {
    Accepted(Job),
    /// The user has reached a limit, so the request has to be repeated later.
    Deferred(String),
}

#[derive(Debug, Clone)]
pub(super) struct Job {
    pub(super) id: String,
    pub(super) state: JobState,
    /// The command that removes the job if its ID is appended. `None` if nothing is left to remove.
    pub(super) cancel: Option<String>,
    /// Alternative commands that run the connector in the job.
    pub(super) connect: Vec<String>,
}

#[derive(Debug, Clone)]
pub(super) enum JobState {
    Pending(Option<String>),
    /// It has failed to start, and the scheduler tries again. Not every report has the cause.
    Retrying {
        problem: String,
        cause: Option<String>,
        hint: &'static str,
    },
    /// It is not going to start.
    Stuck(LaunchError),
    Running(AllocationTerms),
    /// It is being stopped for this reason.
    Ending(String),
    /// None of its processes is left.
    Ended(String),
}

impl JobState {
    fn has_ended(&self) -> bool {
        matches!(self, Self::Ended(_))
    }
}

pub(super) struct Durable<S> {
    pub(super) scheduler: S,
    requirements: Requirements,
    /// The job in use, as last seen, and its registration for the case that Titan is killed.
    current: Mutex<Option<(Job, Option<Cleanup>)>>,
    /// True if the scheduler may have a job that is not `current`: from an earlier manager, or from an unanswered request.
    may_have_unknown: AtomicBool,
}

impl<S: Scheduler> Durable<S> {
    pub(super) fn new(host: &Host, scheduler: S) -> Self {
        let requirements = Requirements::of(host);
        Self { scheduler, requirements, current: Mutex::default(), may_have_unknown: AtomicBool::new(false) }
    }

    fn current(&self) -> Option<Job> {
        lock(&self.current).as_ref().map(|(job, _)| job.clone())
    }

    fn set_current(&self, job: Job, launching: &Launching) {
        let mut current = lock(&self.current);
        let registered = current.take().filter(|(old, _)| old.id == job.id).and_then(|(_, cleanup)| cleanup);
        let cleanup = registered.or_else(|| {
            let command = self.scheduler.site().standalone(launching, job.cancel.as_ref()?);
            launching.control.as_ref()?.on_exit(&command, &job.id)
        });
        *current = Some((job, cleanup));
    }

    fn forget_current(&self) {
        lock(&self.current).take().and_then(|(_, cleanup)| cleanup).into_iter().for_each(Cleanup::cancel);
    }

    /// Submits a job, and makes it the current one. Returns the reason if it has to be submitted later.
    pub(super) async fn submit(&self, launching: &Launching) -> Result<Option<String>, LaunchError> {
        self.may_have_unknown.store(true, Ordering::Relaxed);
        let submitted = self.scheduler.submit(launching).await;
        if submitted.as_ref().err().is_none_or(|error| error.kind == LaunchErrorKind::Permanent) {
            self.may_have_unknown.store(false, Ordering::Relaxed);
        }
        match submitted? {
            Submitted::Accepted(job) => {
                self.set_current(job, launching);
                Ok(None)
            }
            Submitted::Deferred(reason) => Ok(Some(reason)),
        }
    }

    /// Makes a job that is not known yet the current one, if it can still be used. Removes those that have ended.
    async fn adopt(&self, launching: &Launching) -> Result<Recovered, LaunchError> {
        let mut recovered = Recovered::Nothing;
        for job in self.scheduler.jobs(launching).await? {
            match (&job.state, recovered) {
                (JobState::Ending(_), Recovered::Nothing) => recovered = Recovered::Ending,
                (JobState::Ending(_), _) => {}
                (JobState::Ended(_), _) | (_, Recovered::Pending | Recovered::Running) => {
                    self.cancel(&job, launching).await;
                }
                (state, _) => {
                    let is_running = matches!(state, JobState::Running(_));
                    recovered = if is_running { Recovered::Running } else { Recovered::Pending };
                    self.set_current(job, launching);
                }
            }
        }
        self.may_have_unknown.store(false, Ordering::Relaxed);
        Ok(recovered)
    }

    /// Queries the state of a job.
    async fn refresh(&self, last: Job, launching: &Launching) -> Result<JobState, LaunchError> {
        let jobs = self.scheduler.jobs(launching).await?;
        let is_only = jobs.iter().all(|job| job.id == last.id || job.state.has_ended());
        let mut job = jobs.into_iter().find(|job| job.id == last.id).unwrap_or_else(|| {
            let reason = match &last.state {
                JobState::Ending(reason) | JobState::Ended(reason) => reason.clone(),
                _ => format!("the allocation ({}) no longer exists", last.id),
            };
            Job { state: JobState::Ended(reason), cancel: None, ..last }
        });
        if let JobState::Running(terms) = &mut job.state {
            terms.is_only = is_only;
        }
        self.set_current(job.clone(), launching);
        Ok(job.state)
    }

    async fn cancel(&self, job: &Job, launching: &Launching) -> bool {
        let Some(command) = &job.cancel else { return true };
        let cancelled = self.scheduler.site().run(launching, format!("{command} {}", job.id), "").await;
        cancelled.is_ok_and(|output| output.is_success)
    }

    /// Returns false if the jobs cannot be listed, or if some are still there after a timeout.
    async fn wait_until_all_have_ended(&self, launching: &Launching) -> bool {
        let polling = Polling::new(&|_| {});
        let ended = async {
            while !self.scheduler.jobs(launching).await?.iter().all(|job| job.state.has_ended()) {
                polling.sleep().await;
            }
            Ok::<(), LaunchError>(())
        };
        matches!(timeout(END_TIMEOUT, ended).await, Ok(Ok(())))
    }

    async fn wait_until_running(&self, launching: &Launching, on_pending: OnPending<'_>) -> Result<(), LaunchError> {
        let mut polling = Polling::new(on_pending);
        let mut has_submitted = false;
        let mut failing_since = None;
        let mut last_cause = String::new();
        loop {
            if self.current().is_none() && self.may_have_unknown.load(Ordering::Relaxed) {
                self.adopt(launching).await?;
            }
            let Some(job) = self.current() else {
                failing_since = None;
                match self.submit(launching).await? {
                    Some(reason) => polling.defer(reason).await,
                    None => (polling, has_submitted) = (Polling::new(on_pending), true),
                }
                continue;
            };
            match self.refresh(job, launching).await {
                Ok(JobState::Running(_)) => return Ok(()),
                Ok(JobState::Pending(reason)) => reason.into_iter().for_each(|reason| polling.report(reason)),
                Ok(JobState::Retrying { problem, cause, hint }) => {
                    last_cause = cause.map_or(last_cause, |cause| format!(": {cause}"));
                    let limit = launching.ssh.start_timeout;
                    let since = failing_since.get_or_insert_with(Instant::now);
                    let Some(remaining) = limit.checked_sub(since.elapsed()) else {
                        self.release(launching).await;
                        let reason = format!("{problem} within {} s{last_cause}", limit.as_secs());
                        return Err(LaunchError::new(reason, Some(hint.to_owned()), LaunchErrorKind::Rejected));
                    };
                    polling.report(format!("{problem}; waiting up to {} s{last_cause}", limit.as_secs()));
                    let _ = timeout(remaining, polling.sleep()).await;
                    continue;
                }
                Ok(JobState::Stuck(error)) => {
                    self.release(launching).await;
                    return Err(error);
                }
                Ok(JobState::Ending(reason) | JobState::Ended(reason)) => {
                    self.release(launching).await;
                    self.forget_current();
                    if has_submitted {
                        return Err(LaunchError::new(reason, None, LaunchErrorKind::Transient));
                    }
                }
                Err(error) if error.kind == LaunchErrorKind::Permanent => return Err(error),
                // The request keeps its position in the queue meanwhile.
                Err(error) => polling.report(format!("cannot query the pending request: {}", error.reason)),
            }
            polling.sleep().await;
        }
    }

    async fn open(&self, launching: &Launching) -> Result<Shell, LaunchError> {
        if self.current().is_none() {
            reserve_briefly(self, launching).await?;
        }
        let mut errors = Vec::new();
        for command in self
            .current()
            .filter(|job| matches!(job.state, JobState::Running(_)))
            .into_iter()
            .flat_map(|job| job.connect)
        {
            let mut shell = self.scheduler.site().start(launching, command).await?;
            if Lines::new(GREETING).next(&mut shell.reader).await.is_ok() {
                return Ok(shell);
            }
            errors.extend(shell.stderr.wait_for_text().await.trim().lines().next_back().map(str::to_owned));
        }
        let reason = if errors.is_empty() { "it is not running".to_owned() } else { errors.join("; ") };
        let kind = if reason.contains("forbidden") { LaunchErrorKind::Rejected } else { LaunchErrorKind::Transient };
        Err(LaunchError::new(format!("cannot connect to the allocation: {reason}"), None, kind))
    }
}

impl<S: Scheduler> Allocator for Durable<S> {
    fn recover<'a>(&'a self, launching: &'a Launching) -> BoxFuture<'a, Result<Recovered, LaunchError>> {
        self.may_have_unknown.store(true, Ordering::Relaxed);
        Box::pin(async {
            Ok(match self.adopt(launching).await? {
                Recovered::Ending if self.wait_until_all_have_ended(launching).await => Recovered::Nothing,
                recovered => recovered,
            })
        })
    }

    fn reserve<'a>(
        &'a self,
        launching: &'a Launching,
        on_pending: OnPending<'a>,
    ) -> BoxFuture<'a, Result<(), LaunchError>> {
        Box::pin(self.wait_until_running(launching, on_pending))
    }

    fn release<'a>(&'a self, launching: &'a Launching) -> BoxFuture<'a, bool> {
        Box::pin(async {
            if self.current().is_none()
                && self.may_have_unknown.load(Ordering::Relaxed)
                && self.adopt(launching).await.is_err()
            {
                return false;
            }
            let Some(job) = self.current() else { return true };
            let is_released = self.cancel(&job, launching).await;
            if is_released {
                self.forget_current();
            }
            is_released
        })
    }

    fn kill<'a>(&'a self, launching: &'a Launching) -> BoxFuture<'a, bool> {
        self.may_have_unknown.store(true, Ordering::Relaxed);
        Box::pin(async { self.release(launching).await && self.wait_until_all_have_ended(launching).await })
    }

    fn end_reason<'a>(&'a self, launching: &'a Launching) -> BoxFuture<'a, Option<String>> {
        Box::pin(async {
            match self.refresh(self.current()?, launching).await {
                Ok(JobState::Ended(reason)) => Some(reason),
                _ => None,
            }
        })
    }

    fn held(&self) -> Option<String> {
        self.current().filter(|job| job.cancel.is_some()).map(|job| job.id)
    }

    fn hand_over(&self) {
        self.forget_current();
    }

    fn is_durable(&self) -> bool {
        true
    }

    fn terms(&self) -> Option<AllocationTerms> {
        match self.current()?.state {
            JobState::Running(terms) => Some(terms),
            _ => None,
        }
    }
}

impl<S: Scheduler> Launcher for Durable<S> {
    fn allocator(&self) -> Option<&dyn Allocator> {
        Some(self)
    }

    fn launch<'a>(&'a self, launching: &'a Launching, rendezvous: &'a str) -> BoxFuture<'a, Result<Link, LaunchError>> {
        Box::pin(bootstrap::start_agent(self.open(launching), &self.requirements, launching, rendezvous))
    }

    fn shell<'a>(&'a self, launching: &'a Launching) -> BoxFuture<'a, Result<Shell, LaunchError>> {
        Box::pin(self.open(launching))
    }
}
