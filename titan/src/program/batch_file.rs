//! The builder for a batch that is defined in a batch file.

use std::ffi::OsStr;
use std::fmt::Display;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use titan_config::cluster::Cluster;
use titan_engine::run::EngineOptions;
use titan_lifecycle::batch_file::{self, BatchFileRequest, Selection};
use titan_spec::batch::env_vars::EnvArgument;
use titan_spec::batch_file::BatchFileContext;

use super::runner::{BatchRunner, empty_batch};
use super::warnings::WarningCollector;
use super::{Batch, BatchError, Run};

/// A builder for a batch of interdependent jobs that are defined in a TOML file, like `titan batch`.
#[derive(Debug, Clone)]
pub struct BatchFile {
    path: PathBuf,
    variables: Vec<(String, String)>,
    env: Vec<EnvArgument>,
    reuse_results: bool,
    updates_conda: bool,
    batch_dir: Option<PathBuf>,
}

impl BatchFile {
    /// Creates a builder for the file at `path`. The file is not read until the batch starts.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self {
            path: path.into(),
            variables: Vec::new(),
            env: Vec::new(),
            reuse_results: false,
            updates_conda: false,
            batch_dir: None,
        }
    }

    /// Sets a variable that the file declares under `[vars]`, like `titan batch --set`.
    #[must_use]
    pub fn set(mut self, name: impl Into<String>, value: impl Display) -> Self {
        self.variables.push((name.into(), value.to_string()));
        self
    }

    /// Sets an environment variable for all jobs and services, like `titan batch --env`. The value has no placeholders.
    #[must_use]
    pub fn env(mut self, name: impl AsRef<OsStr>, value: impl AsRef<OsStr>) -> Self {
        self.env.push(EnvArgument {
            name: name.as_ref().as_bytes().to_vec(),
            value: value.as_ref().as_bytes().to_vec(),
            is_literal: true,
        });
        self
    }

    /// Skips the tasks whose results from earlier runs of the file are still valid, like `titan batch --reuse`.
    #[must_use]
    pub fn reuse(mut self) -> Self {
        self.reuse_results = true;
        self
    }

    /// Chooses the versions of the conda packages again, like `titan batch --update-conda`.
    #[must_use]
    pub fn update_conda(mut self) -> Self {
        self.updates_conda = true;
        self
    }

    /// Stores the batch's state in a subdirectory of `directory`, like `titan --batch-dir`.
    #[must_use]
    pub fn batch_dir(mut self, directory: impl Into<PathBuf>) -> Self {
        self.batch_dir = Some(directory.into());
        self
    }

    /// Starts the jobs on the cluster's hosts.
    ///
    /// # Errors
    /// Fails if the file is invalid, [`init`](crate::init) has not been called, or the batch directory cannot be
    /// created.
    pub fn start(self, cluster: &Cluster) -> Result<Run, BatchError> {
        let runner = self.create_runner(cluster)?;
        Run::new(Batch::from_runner(&runner), Some(runner))
    }

    /// Starts the jobs as a detached batch, which the hosts manage, so that the program may exit. Use [`Batch::attach`]
    /// to get the results.
    ///
    /// # Errors
    /// Fails like [`BatchFile::start`], and also if no remote host can be reached.
    pub fn detach(self, cluster: &Cluster) -> Result<Batch, BatchError> {
        Batch::start_detached(self.create_runner(cluster)?)
    }

    fn create_runner(self, cluster: &Cluster) -> Result<BatchRunner, BatchError> {
        let mut batch = empty_batch(cluster)?;
        batch.settings.reuse_results = self.reuse_results;
        batch.settings.updates_conda = self.updates_conda;
        // The run reports any problem with the record of earlier runs again.
        let frontend = &WarningCollector::default();
        let request = BatchFileRequest {
            path: &self.path,
            display_path: &self.path,
            // Run all jobs of the file.
            selection: Selection {
                only: &[],
                until: &[],
                forced: &[],
                accepted: &[],
                is_fresh: false,
                batch_dir: self.batch_dir.as_deref(),
                frontend,
            },
            context: BatchFileContext {
                variables: self.variables,
                env: self.env,
                ..BatchFileContext::for_cluster(cluster)
            },
        };
        let batch = batch_file::load(batch, &request).map_err(BatchError)?;
        BatchRunner::create(batch, self.batch_dir.as_deref(), EngineOptions::default()).map_err(BatchError)
    }
}
