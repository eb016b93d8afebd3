//! Hands a new, running or interrupted batch over to its hosts.

use std::path::Path;
use std::time::Duration;

use titan_config::cluster::Cluster;
use titan_config::text::printable;
use titan_config::{Error, ErrorKind};
use titan_control::client::{BatchClient, PreparedHandover, ReplicaPlacement, can_run_detached};
use titan_control::daemon_hosts::daemon_hosts;
use titan_engine::runtime::block_on;
use titan_engine::tasks::inputs::unfinished_jobs;
use titan_manager::journal::RecoveredState;
use titan_spec::batch::Batch;
use titan_spec::batch_file::symlinks;
use titan_store::detached::DetachRecord;
use titan_store::end_marker::EndMarker;
use titan_store::mailbox::wait_for_cancel_during_handover;
use titan_store::shutdown::ShutdownReceiver;
use titan_store::specification::{LegacySpecification, reject_legacy};
use titan_store::transfer_progress::HandoverUploadFile;
use titan_store::{lock, view};

use crate::error::{LifecycleError, LifecycleStep};
use crate::frontend::{MessageLevel, Presenter};
use crate::handle::BatchHandle;
use crate::initial_allocations;
use crate::run::{BatchRun, RunFuture, RunMode};

const UPLOAD_DISPLAY_INTERVAL: Duration = Duration::from_secs(1);

impl<'a> BatchRun<'a> {
    /// Starts a new batch on its hosts, without running a manager locally. `placement` selects the hosts of the manager
    /// replicas.
    pub fn detach(
        mut self,
        placement: &'a ReplicaPlacement,
        presenter: &'a dyn Presenter,
        mut shutdown: ShutdownReceiver,
    ) -> RunFuture<'a, DetachRecord> {
        Box::pin(async move {
            if !self.prepared.batch().cluster.hosts.iter().any(can_run_detached) {
                return Err(
                    Error::usage("cannot detach the batch: all of its hosts depend on the local machine").into()
                );
            }
            let result = check_jobs_have_hosts(self.prepared.batch(), self.prepared.recovered());
            if result.is_err() && matches!(self.mode, RunMode::New) {
                self.prepared.directory().discard();
            }
            result?;
            self.set_up(/* is_detached */ true, presenter, &mut shutdown).await?;
            let Self { handle, mode, prepared, .. } = self;
            let cluster = &prepared.batch().cluster;
            let directory = prepared.directory();
            let mut report_progress = |message: &str| presenter.show(MessageLevel::Info, message);
            describe_excluded_host(cluster).inspect(|message| report_progress(message));
            let client = BatchClient::new(&handle.stored);
            let result = tokio::select! {
                result = client.prepare_detached_start(&reject_legacy, prepared, placement, &mut report_progress) => result,
                reason = shutdown.next() => return Err(handle.interrupted_error(LifecycleStep::StartDetached, reason)),
                () = wait_for_cancel_during_handover(&handle.stored.path) => {
                    return Err(LifecycleError::CancelledDuringHandover(handle.stored.id.clone()));
                }
                never = show_upload(&handle.stored.path, presenter) => match never {},
            };
            // Do not keep a new batch that was rejected as invalid.
            if matches!(mode, RunMode::New) && result.as_ref().is_err_and(|error| error.kind == ErrorKind::Usage) {
                directory.discard();
            }
            let handover = result?;
            presenter.clear();
            let detach_record = handle.commit_handover(handover).await?;
            tokio::select! {
                result = initial_allocations::check_accepted(&client, &detach_record, cluster, &*handle.frontend) => result?,
                _ = shutdown.next() => {}
            }
            Ok(detach_record)
        })
    }
}

impl BatchHandle {
    /// Detaches a running or interrupted batch.
    pub fn detach(&self, placement: &ReplicaPlacement) -> Result<DetachRecord, LifecycleError> {
        let batch_dir = &self.stored.path;
        if let Some(end_marker) = EndMarker::read(batch_dir)
            && lock::batch_holder(batch_dir).is_none()
        {
            return Err(LifecycleError::CannotDetachFinished(self.describe_outcome(&end_marker)));
        }
        let batch = self.specification()?.batch;
        if batch.is_embedded() {
            return Err(LifecycleError::Embedded { operation: "detach", batch: Box::new(self.stored.clone()) });
        }
        self.check_manager_hosts(&batch.cluster, placement)?;
        symlinks::check_detachable(&batch)?;
        // The journal matters only if a job has no host, because that job may have finished.
        if check_jobs_have_hosts(&batch, &RecoveredState::default()).is_err() {
            let mut recovered = RecoveredState::default();
            view::read_journal(batch_dir, |entry| recovered.apply(entry, /* is_synced */ true))?;
            check_jobs_have_hosts(&batch, &recovered)?;
        }
        describe_excluded_host(&batch.cluster).inspect(|message| self.frontend.warn(message));
        self.with_client("detach", async |client| client.ensure_local_manager_responds().await)?;
        block_on(async {
            let mut shutdown = self.frontend.listen_for_shutdown()?;
            let client = self.client();
            let store = self.store();
            let convert_legacy = |legacy: &LegacySpecification<'_>| self.frontend.convert_legacy(legacy);
            let mut report_progress = |message: &str| self.frontend.progress(message);
            let handover = tokio::select! {
                result = client.prepare_detach(&store, &convert_legacy, placement, &mut report_progress) => result?,
                reason = shutdown.next() => return Err(self.interrupted_error(LifecycleStep::Detach, reason)),
                () = wait_for_cancel_during_handover(batch_dir) => {
                    return Err(LifecycleError::CancelledDuringHandover(self.stored.id.clone()));
                }
            };
            self.commit_handover(handover).await
        })
    }

    /// Checks that the hosts can take over the batch, and that each host named in `placement` can run a manager
    /// replica.
    ///
    /// This check runs before the current manager is asked to stop.
    fn check_manager_hosts(&self, cluster: &Cluster, placement: &ReplicaPlacement) -> Result<(), LifecycleError> {
        if !cluster.hosts.iter().any(can_run_detached) {
            return Err(LifecycleError::CannotDetachLocalOnly(Box::new(self.stored.clone())));
        }
        let ReplicaPlacement::Hosts(names) = placement else { return Ok(()) };
        let candidates = daemon_hosts(cluster);
        match names.iter().find(|name| candidates.iter().all(|host| host.name != **name)) {
            Some(name) => Err(LifecycleError::InvalidManagerHost {
                batch: self.stored.id.clone(),
                host: printable(name),
                candidates: candidates.iter().map(|host| printable(&host.name)).collect(),
            }),
            None => Ok(()),
        }
    }

    /// Completes the handover of the batch to its hosts, and prints the batch's ID.
    async fn commit_handover(&self, handover: PreparedHandover) -> Result<DetachRecord, LifecycleError> {
        let detach_record = handover.commit(&mut |message| self.frontend.warn(message)).await?;
        self.frontend.print(self.stored.id.as_str()).map_err(LifecycleError::Stdout)?;
        Ok(detach_record)
    }
}

fn check_jobs_have_hosts(batch: &Batch, recovered: &RecoveredState) -> Result<(), Error> {
    let jobs = unfinished_jobs(batch, recovered).into_iter().map(|job| &batch.jobs[job.0 as usize]);
    Ok(batch.check_detachable(jobs, can_run_detached)?)
}

/// Passes the progress that the handover publishes to `presenter`.
async fn show_upload(batch_dir: &Path, presenter: &dyn Presenter) -> ! {
    loop {
        tokio::time::sleep(UPLOAD_DISPLAY_INTERVAL).await;
        if let Some(progress) = HandoverUploadFile::read(batch_dir) {
            presenter.show_upload(progress);
        }
    }
}

/// Describes the first host that a detached batch cannot use.
fn describe_excluded_host(cluster: &Cluster) -> Option<String> {
    let host = cluster.hosts.iter().find(|host| !can_run_detached(host))?;
    Some(format!("not using {}: a detached batch must be able to run without the local machine", printable(&host.name)))
}
