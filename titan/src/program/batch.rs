//! Inspects, resumes, detaches, attaches to and cancels a stored batch.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};

use titan_config::Error;
use titan_config::cluster::Cluster;
use titan_control::client::ReplicaPlacement;
use titan_engine::runtime::block_on;
use titan_engine::sinks::deferred::NoopReporter;
use titan_lifecycle::{BatchHandle, OpenBatch, ResumeOptions, ResumeOutcome};
use titan_project::fetch::FetchRequest;
use titan_spec::batch::{Batch as BatchDefinition, StoredHostRequest};
use titan_spec::hosts::HostSelection;
use titan_store::end_marker::{BatchLifecycle, EndMarker};

use super::runner::{BatchRunner, run_outside_runtime};
use super::warnings::WarningCollector;
use super::{BatchError, Run, check_cluster};

/// The state of a batch, as `titan status` shows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum BatchState {
    /// The batch is running, managed either by a local process or by its hosts.
    Running,
    /// The batch stopped before it finished. [`Batch::resume`] continues it.
    Interrupted,
    /// All tasks succeeded.
    Completed,
    /// The batch finished with failed tasks. [`Batch::retry_failed`] runs them again.
    Failed,
    /// The batch was cancelled, and runs no more tasks.
    Cancelled,
}

/// The state and the progress of a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BatchStatus {
    /// The state of the batch.
    pub state: BatchState,
    /// Whether the batch is managed by its hosts, which store its results until [`Batch::attach`] downloads them.
    pub is_detached: bool,
    /// The number of tasks known so far.
    pub total: u64,
    /// The number of completed tasks.
    pub completed: u64,
    /// The number of failed tasks.
    pub failed: u64,
    /// The number of cancelled tasks.
    pub cancelled: u64,
    /// The exit code that the `titan` command reports for the batch. `None` if the batch has not stopped since it was
    /// last started or resumed.
    pub exit_code: Option<u8>,
}

/// A batch that is stored on disk. It may have been started by a program or from the command line.
#[derive(Clone)]
pub struct Batch {
    handle: BatchHandle,
    warnings: Arc<WarningCollector>,
    /// If set, the batch is resumed on this cluster instead of its original one.
    cluster: Option<Arc<Cluster>>,
    accepts_new_env: bool,
}

impl Batch {
    /// Finds a batch by its ID, a prefix of its ID, or its name.
    ///
    /// # Errors
    /// Fails if there is no such batch.
    pub fn open(id_or_name: &str) -> Result<Self, BatchError> {
        Self::find(None, id_or_name)
    }

    /// Like [`Batch::open`], for a batch whose builder set a custom `batch_dir`.
    ///
    /// # Errors
    /// Fails if there is no such directory or batch.
    pub fn open_in(batch_dir: impl AsRef<Path>, id_or_name: &str) -> Result<Self, BatchError> {
        Self::find(Some(batch_dir.as_ref()), id_or_name)
    }

    /// Returns the batch ID, which the `titan` commands also accept.
    pub fn id(&self) -> &str {
        self.handle.stored.id.as_str()
    }

    /// Returns the current status. If the hosts of a detached batch cannot be reached, returns the last known status.
    ///
    /// # Errors
    /// Fails if the batch directory cannot be read.
    pub fn status(&self) -> Result<BatchStatus, BatchError> {
        if self.handle.is_detached() {
            self.check_cluster()?;
        }
        let view = run_outside_runtime(|| self.handle.status())?;
        Ok(BatchStatus {
            state: match view.state {
                BatchLifecycle::Running => BatchState::Running,
                BatchLifecycle::Interrupted => BatchState::Interrupted,
                BatchLifecycle::Completed => BatchState::Completed,
                BatchLifecycle::Failed => BatchState::Failed,
                BatchLifecycle::Cancelled => BatchState::Cancelled,
            },
            is_detached: !view.manager_hosts.is_empty(),
            total: view.progress.total,
            completed: view.progress.completed,
            failed: view.progress.failed,
            cancelled: view.progress.cancelled,
            exit_code: view.last_exit.map(|exit| exit.exit_code),
        })
    }

    /// Makes [`Batch::resume`] and [`Batch::retry_failed`] use `cluster` instead of the one that the batch started
    /// with.
    #[must_use]
    pub fn with_cluster(self, cluster: &Cluster) -> Self {
        Self { cluster: Some(Arc::new(cluster.clone())), ..self }
    }

    /// Lets a resume give local tasks this program's environment variables, although the batch started with other
    /// ones, like `titan resume --new-env`.
    #[must_use]
    pub fn new_env(self) -> Self {
        Self { accepts_new_env: true, ..self }
    }

    /// Runs the remaining tasks of an interrupted batch, like `titan resume`. For a finished or cancelled batch, the
    /// returned [`Run`] yields only the results that have not been delivered yet.
    ///
    /// If no host is usable, the run waits up to the cluster's `wait_for_hosts` setting for one. That setting defaults
    /// to the cluster's `lease`: how long a host keeps running tasks after it has lost contact with this program.
    ///
    /// # Errors
    /// Fails if the batch is running or detached, its working directory is missing, the
    /// [environment has changed](Batch::new_env), or [`init`](crate::init) has not been called.
    pub fn resume(&self) -> Result<Run, BatchError> {
        self.resume_with(ResumeOptions::default())
    }

    /// Like [`Batch::resume`], but also runs the failed tasks again. They get the current version of the input files
    /// that all tasks share.
    ///
    /// # Errors
    /// Fails like [`Batch::resume`].
    pub fn retry_failed(&self) -> Result<Run, BatchError> {
        self.resume_with(ResumeOptions { retry_failed: true, ..ResumeOptions::default() })
    }

    /// Hands a running or interrupted batch over to its hosts, like `titan detach`, so that the program may exit.
    ///
    /// If this program has a [`Run`] of the batch, drop it first or keep consuming its results on another thread.
    ///
    /// # Errors
    /// Fails if the batch has finished, no remote host can be reached, or [`init`](crate::init) has not been called.
    pub fn detach(&self) -> Result<(), BatchError> {
        if !self.handle.is_detached() {
            self.check_cluster()?;
            run_outside_runtime(|| self.handle.detach(&ReplicaPlacement::Default)).map_err(BatchError)?;
        }
        Ok(())
    }

    /// Downloads the results of a detached batch as its tasks finish, and then removes the batch from its hosts.
    ///
    /// If the batch has already finished and its results are local, the returned [`Run`] yields no tasks.
    ///
    /// # Errors
    /// Fails if the batch is not detached, another process is attached, or [`init`](crate::init) has not been called.
    pub fn attach(&self) -> Result<Run, BatchError> {
        self.check_cluster()?;
        let open_batch = if self.handle.is_detached() { self.handle.attach().map_err(BatchError)? } else { None };
        // Only a finished batch has an end marker.
        if open_batch.is_none() && EndMarker::read(&self.handle.stored.path).is_none() {
            let error = Error::usage(format!("cannot attach to batch {}: it is not detached", self.id()));
            return Err(error.with_hint("if it was interrupted, resume it").into());
        }
        Run::new(self.clone(), open_batch.map(|open_batch| self.create_runner(open_batch)))
    }

    /// Cancels the batch permanently, like `titan cancel`, and waits until it has stopped.
    ///
    /// If this program has a [`Run`] of the batch, drop it first or keep consuming its results on another thread.
    ///
    /// # Errors
    /// Fails if the process managing the batch does not respond, or [`init`](crate::init) has not been called.
    pub fn cancel(&self) -> Result<(), BatchError> {
        self.check_cluster()?;
        // An interrupted batch may have to run once more, to collect the outputs of its services.
        let run_to_completion = |open_batch| {
            let (sender, receiver) = mpsc::channel();
            let _batch_thread = self
                .create_runner(open_batch)
                .spawn(Box::new(NoopReporter), move |result| drop(sender.send(result)))?;
            receiver.recv().map_err(Error::local)?.map(drop)
        };
        run_outside_runtime(|| self.handle.cancel(&run_to_completion)).map(drop).map_err(BatchError)
    }

    /// Returns the warnings that the command line would print, as [`Tasks::warnings`](crate::Tasks::warnings) does.
    ///
    /// # Errors
    /// Fails if the batch directory cannot be read.
    pub fn warnings(&self) -> Result<Vec<String>, BatchError> {
        Ok(self.all_warnings(!self.handle.stored.is_running())?)
    }

    pub(super) fn from_runner(runner: &BatchRunner) -> Self {
        Self {
            handle: runner.open_batch.handle.clone(),
            warnings: Arc::clone(&runner.warnings),
            cluster: None,
            accepts_new_env: false,
        }
    }

    /// Starts a new batch as a detached batch, which its hosts manage.
    pub(super) fn start_detached(runner: BatchRunner) -> Result<Self, BatchError> {
        let batch = Self::from_runner(&runner);
        runner.detach().map_err(BatchError)?;
        Ok(batch)
    }

    /// Returns the collected warnings, followed by the warnings about the tasks' files.
    ///
    /// `is_idle` means that no task is running or waiting to run. Only then are the deleted files reported that still
    /// exist locally.
    pub(super) fn all_warnings(&self, is_idle: bool) -> Result<Vec<String>, Error> {
        Ok([self.warnings.to_vec(), self.handle.file_warnings(is_idle)?].concat())
    }

    pub(super) fn check_results(&self) -> Result<(), Error> {
        self.handle.check_results()
    }

    /// Downloads the files that tasks have left on the hosts, and returns one local directory per attempt.
    pub(super) fn fetch(&self, destination: &Path) -> Result<Vec<PathBuf>, Error> {
        let specification = self.handle.specification()?;
        let request = FetchRequest {
            batch: &self.handle.stored,
            journal_dir: &self.handle.stored.path,
            batch_secret: specification.secret,
            cluster: &specification.batch.cluster,
            jobs: &specification.batch.jobs,
            // `None` selects all tasks.
            tasks: None,
            destination,
        };
        let outcome = run_outside_runtime(|| block_on(request.run()))?;
        if outcome.errors.is_empty() {
            Ok(outcome.fetched_attempts.into_iter().map(|attempt| attempt.directory).collect())
        } else {
            Err(Error::hosts(outcome.errors.join("; ")))
        }
    }

    fn find(batch_dir: Option<&Path>, id_or_name: &str) -> Result<Self, BatchError> {
        let warnings = Arc::new(WarningCollector::default());
        Ok(Self {
            handle: BatchHandle::find(batch_dir, Some(id_or_name), warnings.clone()).map_err(BatchError)?,
            warnings,
            cluster: None,
            accepts_new_env: false,
        })
    }

    fn resume_with(&self, options: ResumeOptions) -> Result<Run, BatchError> {
        let hosts = self.cluster.as_deref().cloned().map(|mut cluster| {
            cluster.scheduler.inhibits_sleep = false;
            HostSelection { summary: None, cluster, request: StoredHostRequest::default() }
        });
        let validate_cluster =
            |batch: &mut BatchDefinition| check_cluster(self.cluster.as_deref().unwrap_or(&batch.cluster));
        let runner = match self
            .handle
            .resume(ResumeOptions { hosts, accepts_new_env: self.accepts_new_env, ..options }, &validate_cluster)
            .map_err(BatchError)?
        {
            ResumeOutcome::Open(open_batch) => Some(self.create_runner(*open_batch)),
            ResumeOutcome::Finished(_) => None,
        };
        Run::new(self.clone(), runner)
    }

    fn create_runner(&self, open_batch: OpenBatch) -> BatchRunner {
        BatchRunner { open_batch, warnings: Arc::clone(&self.warnings) }
    }

    /// Checks that agents can run on the batch's original cluster.
    fn check_cluster(&self) -> Result<(), Error> {
        check_cluster(&self.handle.specification()?.batch.cluster)
    }
}

impl fmt::Debug for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Batch").field("id", &self.id()).finish_non_exhaustive()
    }
}
