//! Opens a detached batch to download its results.

use std::sync::Arc;

use titan_config::Error;
use titan_config::cluster::Cluster;
use titan_control::client::{self, InitialBatchState, OldBatchState};
use titan_engine::runtime::block_on;
use titan_spec::batch::{Batch, Job};
use titan_store::BatchStore;
use titan_store::detached::DetachRecord;

use crate::error::LifecycleError;
use crate::frontend::Frontend;
use crate::handle::BatchHandle;
use crate::run::{OpenBatch, RunMode};

impl BatchHandle {
    /// Opens the detached batch for download.
    ///
    /// Returns `None` if the batch is not detached, for example because another process has just completed the
    /// download.
    pub fn attach(&self) -> Result<Option<OpenBatch>, LifecycleError> {
        let opened = self.store().open_for_transfer(&self.stored, &|legacy| self.frontend.convert_legacy(legacy))?;
        let Some(detach_record) = DetachRecord::read(&self.stored.path) else { return Ok(None) };
        if writes_project_files(&opened.specification.batch) {
            self.check_project_dirs(&opened.specification.batch, "attach")?;
        }
        Ok(Some(OpenBatch::from_existing(self, opened, RunMode::Download(Box::new(detach_record)))))
    }

    /// Returns true if the daemons of an earlier release have stopped before they finished the batch, so that only a
    /// recovery can finish it. Fails if they would run it forever.
    pub fn has_stopped_old_daemons(&self) -> Result<bool, Error> {
        let Some(detach_record) = DetachRecord::read(&self.stored.path).filter(DetachRecord::may_be_old) else {
            return Ok(false);
        };
        match block_on(async { Ok::<_, Error>(self.client().old_batch_state(&detach_record).await) })? {
            None | Some(OldBatchState::Finishes) => Ok(false),
            Some(OldBatchState::Stopped) => Ok(true),
            Some(OldBatchState::NeedsCancel) => {
                let message = format!(
                    "batch {} will not finish: it is paused or has only services, and an earlier release of Titan runs it",
                    self.stored.id
                );
                Err(Error::usage(message).with_hint(format!("stop it first with: {}", self.stored.command("cancel"))))
            }
        }
    }

    /// Finds a batch that another machine started on `cluster`, and creates a local batch directory for it.
    ///
    /// The batch's output files will be downloaded to the current directory.
    pub fn adopt(
        store: &BatchStore,
        cluster: &Cluster,
        id_prefix: &str,
        frontend: Arc<dyn Frontend>,
    ) -> Result<Self, Error> {
        let (InitialBatchState { id, mut specification, journal }, detach_record) =
            block_on(client::find_remote_batch(cluster, id_prefix))?;
        if let Ok(existing_batch) = store.resolve(id.as_str()) {
            return Ok(Self::new(existing_batch, frontend));
        }
        specification.batch.working_dir = std::env::current_dir()?;
        specification.batch.root = specification.batch.working_dir.clone();
        let stored = store.adopt(&id, &specification, &journal)?;
        detach_record.write(&stored.path)?;
        Ok(Self::new(stored, frontend))
    }
}

/// Returns true if a download may write to the project directory.
fn writes_project_files(Batch { jobs, output, .. }: &Batch) -> bool {
    let writes_files = |job: &Job| !job.is_command() || !job.outputs.is_empty() || job.sync.is_some();
    let log_and_report_paths = [&output.results_dir, &output.joblog_path, &output.report_path, &output.metrics_path];
    jobs.iter().any(writes_files) || log_and_report_paths.iter().any(|path| path.is_some())
}
