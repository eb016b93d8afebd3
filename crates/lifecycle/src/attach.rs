//! Opens a detached batch to download its results.

use std::sync::Arc;

use titan_config::Error;
use titan_config::cluster::Cluster;
use titan_control::client::{self, Origin};
use titan_engine::runtime::block_on;
use titan_spec::batch::{Batch, Job};
use titan_store::Store;
use titan_store::detached::Detached;

use crate::error::LifecycleError;
use crate::frontend::Frontend;
use crate::handle::BatchHandle;
use crate::run::{OpenBatch, RunMode};

impl BatchHandle {
    /// Returns `None` if the batch is not on its hosts, which includes that another process has completed the download.
    pub fn attach(&self) -> Result<Option<OpenBatch>, LifecycleError> {
        let opened = self.store().open_shared(&self.stored, &|earlier| self.frontend.convert(earlier))?;
        let Some(detached) = Detached::of(&self.stored.path) else { return Ok(None) };
        if writes_files(&opened.specification.batch) {
            self.check_project(&opened.specification.batch, "attach")?;
        }
        Ok(Some(OpenBatch::continued(self, opened, RunMode::Download(Box::new(detached)))))
    }

    /// Finds a batch that another machine has started on these hosts, and creates a directory for it. Its files go to the current
    /// directory.
    pub fn adopt(
        store: &Store,
        cluster: &Cluster,
        id_prefix: &str,
        frontend: Arc<dyn Frontend>,
    ) -> Result<Self, Error> {
        let (Origin { id, mut specification, journal }, detached) = block_on(client::find(cluster, id_prefix))?;
        if let Ok(known) = store.named(id.as_str()) {
            return Ok(Self::new(known, frontend));
        }
        specification.batch.folder = std::env::current_dir()?;
        specification.batch.root = specification.batch.folder.clone();
        let stored = store.adopt(&id, &specification, &journal)?;
        detached.write(&stored.path)?;
        Ok(Self::new(stored, frontend))
    }
}

/// Returns true if a download may write to the project directory.
fn writes_files(Batch { jobs, printing, .. }: &Batch) -> bool {
    let has_outputs = |job: &Job| !job.is_command() || !job.outputs.is_empty() || job.sync.is_some();
    let logs = [&printing.results, &printing.joblog, &printing.report, &printing.metrics];
    jobs.iter().any(has_outputs) || logs.iter().any(|path| path.is_some())
}
