//! A stored batch: its status, and the operations that continue, move or cancel it.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};

use titan_config::Error;
use titan_config::cluster::Cluster;
use titan_control::client::Placement;
use titan_engine::runtime::block_on;
use titan_engine::sinks::deferred::NoReporter;
use titan_lifecycle::{BatchHandle, OpenBatch, ResumeOptions, Resumption};
use titan_project::fetch::Fetch;
use titan_spec::batch::{Batch as BatchSpec, Choice};
use titan_spec::hosts::HostSelection;
use titan_store::ended::{self, EndMark};
use titan_store::specification::Specification;

use super::running::{Startable, outside_runtime};
use super::warnings::Warnings;
use super::{BatchError, Run, check_ready};

/// The state of a batch, as `titan status` shows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum BatchState {
    /// A local process or the hosts are running the batch.
    Running,
    /// The batch has stopped, and [`Batch::resume`] continues it.
    Interrupted,
    /// All tasks succeeded.
    Completed,
    /// The batch has finished with failures, which [`Batch::retry_failed`] runs again.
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
    /// Whether the batch is on its hosts, which keep its results for [`Batch::attach`].
    pub is_detached: bool,
    /// The number of tasks that are known so far.
    pub total: u64,
    /// The number of completed tasks.
    pub completed: u64,
    /// The number of failed tasks.
    pub failed: u64,
    /// The number of cancelled tasks.
    pub cancelled: u64,
    /// The exit code that `titan` has for the latest run, if that has ended.
    pub exit_code: Option<u8>,
}

/// A stored batch, which a program or the command line has started.
#[derive(Clone)]
pub struct Batch {
    handle: BatchHandle,
    warnings: Arc<Warnings>,
    /// Replaces the batch's hosts when it is resumed.
    cluster: Option<Arc<Cluster>>,
}

impl Batch {
    /// Finds a batch by its ID, a prefix of its ID, or its name.
    ///
    /// # Errors
    /// Fails if there is no such batch.
    pub fn open(name: &str) -> Result<Self, BatchError> {
        Self::find(None, name)
    }

    /// Like [`Batch::open`], for a batch that was started with a `batch_dir`.
    ///
    /// # Errors
    /// Fails if there is no such directory or batch.
    pub fn open_in(batch_dir: impl AsRef<Path>, name: &str) -> Result<Self, BatchError> {
        Self::find(Some(batch_dir.as_ref()), name)
    }

    /// Returns the ID, which the `titan` commands accept too.
    pub fn id(&self) -> &str {
        self.handle.stored.id.as_str()
    }

    /// Returns the current status. If the hosts of a detached batch cannot be reached, it is the last known one.
    ///
    /// # Errors
    /// Fails if the batch directory cannot be read.
    pub fn status(&self) -> Result<BatchStatus, BatchError> {
        if self.handle.is_on_hosts() {
            self.check_ready()?;
        }
        let view = outside_runtime(|| self.handle.status())?;
        Ok(BatchStatus {
            state: match view.state {
                ended::BatchState::Running => BatchState::Running,
                ended::BatchState::Interrupted => BatchState::Interrupted,
                ended::BatchState::Completed => BatchState::Completed,
                ended::BatchState::Failed => BatchState::Failed,
                ended::BatchState::Cancelled => BatchState::Cancelled,
            },
            is_detached: !view.managers.is_empty(),
            total: view.live.total,
            completed: view.live.completed,
            failed: view.live.failed,
            cancelled: view.live.cancelled,
            exit_code: view.end.map(|end| end.exit_code),
        })
    }

    /// Makes [`Batch::resume`] and [`Batch::retry_failed`] use this cluster instead of the one that the batch started with.
    #[must_use]
    pub fn with_cluster(self, cluster: &Cluster) -> Self {
        Self { cluster: Some(Arc::new(cluster.clone())), ..self }
    }

    /// Runs the remaining tasks of an interrupted batch, like `titan resume`. For a finished or cancelled batch, it only yields the
    /// results that were not delivered yet.
    ///
    /// While no host is usable, the run waits for the cluster's `wait_for_hosts`, or else for its lease.
    ///
    /// # Errors
    /// Fails if the batch is running or detached, its directory is gone, or [`init`](crate::init) has not been called.
    pub fn resume(&self) -> Result<Run, BatchError> {
        self.resume_with(ResumeOptions::default())
    }

    /// Like [`Batch::resume`], but also runs the failed tasks again, with the current version of the shared inputs.
    ///
    /// # Errors
    /// Fails like [`Batch::resume`].
    pub fn retry_failed(&self) -> Result<Run, BatchError> {
        self.resume_with(ResumeOptions { retry_failed: true, ..ResumeOptions::default() })
    }

    /// Hands a running or interrupted batch over to its hosts, like `titan detach`, so that the program may exit.
    ///
    /// If this program has a [`Run`] of the batch, drop that first or keep taking its results on another thread.
    ///
    /// # Errors
    /// Fails if the batch has finished, no remote host can be reached, or [`init`](crate::init) has not been called.
    pub fn detach(&self) -> Result<(), BatchError> {
        if !self.handle.is_on_hosts() {
            self.check_ready()?;
            outside_runtime(|| self.handle.detach(&Placement::Default)).map_err(BatchError)?;
        }
        Ok(())
    }

    /// Downloads the results of a detached batch as its tasks finish, and then removes it from its hosts. For a batch that has
    /// finished locally, the run has no tasks.
    ///
    /// # Errors
    /// Fails if the batch is not detached, another process is attached, or [`init`](crate::init) has not been called.
    pub fn attach(&self) -> Result<Run, BatchError> {
        self.check_ready()?;
        let open = if self.handle.is_on_hosts() { self.handle.attach().map_err(BatchError)? } else { None };
        if open.is_none() && EndMark::read(&self.handle.stored.path).is_none() {
            let error = Error::usage(format!("cannot attach to batch {}: it is not detached", self.id()));
            return Err(error.with_hint("if it was interrupted, resume it").into());
        }
        Run::new(self.clone(), open.map(|open| self.startable(open)))
    }

    /// Cancels the batch permanently, like `titan cancel`, and waits until it has stopped.
    ///
    /// If this program has a [`Run`] of the batch, drop that first or keep taking its results on another thread.
    ///
    /// # Errors
    /// Fails if the manager of the batch does not respond, or [`init`](crate::init) has not been called.
    pub fn cancel(&self) -> Result<(), BatchError> {
        self.check_ready()?;
        let execute = |open| {
            let (sender, end) = mpsc::channel();
            let _running = self.startable(open).spawn(Box::new(NoReporter), move |result| drop(sender.send(result)))?;
            end.recv().map_err(Error::local)?.map(drop)
        };
        outside_runtime(|| self.handle.cancel(&execute)).map(drop).map_err(BatchError)
    }

    /// Returns the warnings that the command line would print, as [`Tasks::warnings`](crate::Tasks::warnings) does.
    ///
    /// # Errors
    /// Fails if the batch directory cannot be read.
    pub fn warnings(&self) -> Result<Vec<String>, BatchError> {
        Ok(self.all_warnings(!self.handle.stored.is_under_way())?)
    }

    pub(super) fn of(startable: &Startable) -> Self {
        Self { handle: startable.open.handle.clone(), warnings: Arc::clone(&startable.warnings), cluster: None }
    }

    pub(super) fn start_detached(startable: Startable) -> Result<Self, BatchError> {
        let batch = Self::of(&startable);
        startable.detach().map_err(BatchError)?;
        Ok(batch)
    }

    pub(super) fn all_warnings(&self, is_idle: bool) -> Result<Vec<String>, Error> {
        Ok([self.warnings.all(), self.handle.describe_files(is_idle)?].concat())
    }

    /// Downloads the files that hosts have kept, and returns their directories.
    pub(super) fn fetch(&self, destination: &Path) -> Result<Vec<PathBuf>, Error> {
        let Specification { secret, batch: spec, .. } = &self.handle.specification()?;
        let batch = &self.handle.stored;
        let fetch = Fetch {
            batch,
            journal: &batch.path,
            secret: *secret,
            cluster: &spec.cluster,
            jobs: &spec.jobs,
            tasks: None,
            destination,
        };
        let outcome = outside_runtime(|| block_on(fetch.run()))?;
        match outcome.problems.is_empty() {
            true => Ok(outcome.fetched.into_iter().map(|task| task.directory).collect()),
            false => Err(Error::hosts(outcome.problems.join("; "))),
        }
    }

    fn find(batch_dir: Option<&Path>, name: &str) -> Result<Self, BatchError> {
        let warnings = Arc::new(Warnings::default());
        Ok(Self {
            handle: BatchHandle::find(batch_dir, Some(name), warnings.clone()).map_err(BatchError)?,
            warnings,
            cluster: None,
        })
    }

    fn resume_with(&self, options: ResumeOptions) -> Result<Run, BatchError> {
        let hosts = self.cluster.as_deref().map(|cluster| HostSelection {
            source: None,
            cluster: cluster.clone(),
            choice: Choice::default(),
        });
        let check = |batch: &mut BatchSpec| check_ready(self.cluster.as_deref().unwrap_or(&batch.cluster));
        let startable = match self.handle.resume(ResumeOptions { hosts, ..options }, &check).map_err(BatchError)? {
            Resumption::Open(open) => Some(self.startable(*open)),
            Resumption::Finished(_) => None,
        };
        Run::new(self.clone(), startable)
    }

    fn startable(&self, open: OpenBatch) -> Startable {
        Startable { open, warnings: Arc::clone(&self.warnings) }
    }

    fn check_ready(&self) -> Result<(), Error> {
        check_ready(&self.handle.specification()?.batch.cluster)
    }
}

impl fmt::Debug for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Batch").field("id", &self.id()).finish_non_exhaustive()
    }
}
