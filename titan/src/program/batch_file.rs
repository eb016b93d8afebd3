//! Starts the jobs of a batch file.

use std::path::PathBuf;

use titan_config::Error;
use titan_config::cluster::Cluster;
use titan_engine::run::Options;
use titan_lifecycle::batch_file::{self, FileRequest};
use titan_spec::batch_file::Surroundings;

use super::running::{Startable, batch};
use super::{Batch, BatchError, Run};

/// A builder for a batch of jobs that depend on each other, as `titan batch` reads them from a TOML file.
#[derive(Debug, Clone)]
pub struct BatchFile {
    path: PathBuf,
    reuses: bool,
    batch_dir: Option<PathBuf>,
}

impl BatchFile {
    /// Selects a file. It is read when the batch starts.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into(), reuses: false, batch_dir: None }
    }

    /// Skips the tasks whose results from earlier runs of the file are still valid, like `titan batch --reuse`.
    #[must_use]
    pub fn reuse(mut self) -> Self {
        self.reuses = true;
        self
    }

    /// Stores the batch's state in this directory, like `titan --batch-dir`.
    #[must_use]
    pub fn batch_dir(mut self, directory: impl Into<PathBuf>) -> Self {
        self.batch_dir = Some(directory.into());
        self
    }

    /// Starts the jobs on the cluster's hosts.
    ///
    /// # Errors
    /// Fails if the file is invalid, [`init`](crate::init) has not been called, or the batch directory cannot be created.
    pub fn start(self, cluster: &Cluster) -> Result<Run, BatchError> {
        let startable = self.create(cluster)?;
        Run::new(Batch::of(&startable), Some(startable))
    }

    /// Starts the jobs as a detached batch, which the hosts manage, so that the program may exit. [`Batch::attach`] gets the results.
    ///
    /// # Errors
    /// Fails like [`BatchFile::start`], after [`BatchFile::reuse`], or if no remote host can be reached.
    pub fn detach(self, cluster: &Cluster) -> Result<Batch, BatchError> {
        if self.reuses {
            return Err(Error::usage("reuse is not supported when remote hosts manage a detached batch").into());
        }
        Batch::start_detached(self.create(cluster)?)
    }

    fn create(self, cluster: &Cluster) -> Result<Startable, BatchError> {
        let mut batch = batch(cluster)?;
        batch.rules.reuses = self.reuses;
        let request =
            FileRequest { path: &self.path, shown: &self.path, only: None, surroundings: Surroundings::of(cluster) };
        let batch = batch_file::load(batch, &request).map_err(BatchError)?;
        Startable::create(batch, self.batch_dir.as_deref(), Options::default()).map_err(BatchError)
    }
}
