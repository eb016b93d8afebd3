//! The client through which commands reach a batch's manager, whether the manager is local or runs on a host.
//!
//! - This module: querying the status, and removing a batch from its hosts.
//! - [`requests`]: requests to the manager.
//! - [`wait`]: timeouts and interruption of requests.
//! - [`handover`], [`handover_files`], [`daemons`], [`placement`], [`upload_reporter`]: `titan detach`.
//! - [`add_host`]: `titan host add`. [`recovery`]: `titan resume --recover`.
//! - [`download`]: copies the replicated log into the local batch directory.
//! - [`snapshot`]: copies the replicated log into a temporary directory, for a single command.
//! - [`raft_group`]: calls to the manager replicas. [`replicas`]: what they return.

mod add_host;
mod daemons;
mod download;
mod handover;
mod handover_files;
mod placement;
mod raft_group;
mod recovery;
mod replicas;
mod requests;
mod snapshot;
mod upload_reporter;
mod wait;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use titan_config::Error;
use titan_config::cluster::Cluster;
use titan_config::text::printable;
use titan_launch::deadline::LaunchDeadline;
use titan_launch::{DirectTransport, Transport};
use titan_store::detached::DetachRecord;
use titan_store::end_marker::EndMarker;
use titan_store::owner::BatchOwner;
use titan_store::progress::{BatchProgress, RaftGroupProgress};
use titan_store::view::BatchView;
use titan_store::{StoredBatch, lock};
use tokio::time::sleep;

pub use daemons::{ConnectivitySurvey, ReportFn, survey_connectivity};
pub use handover::PreparedHandover;
pub use placement::{ReplicaPlacement, can_run_detached};
pub use raft_group::OldBatchState;
use raft_group::RaftGroup;
pub use recovery::ReplicaSurvey;
use replicas::ReplicaGroupError;
pub use replicas::{InitialBatchState, ReplicaDiagnostics};
pub use requests::RequestDelivery;
pub use snapshot::{DetachedBatchSnapshot, SnapshotUpdater};
pub use wait::UserHooks;

/// Lower bound on the timeout of a status query. It allows for uploading a new binary to the hosts after an upgrade.
const MIN_STATUS_TIMEOUT: Duration = Duration::from_secs(15);
const LOCAL_POLL_INTERVAL: Duration = Duration::from_millis(50);
const REMOTE_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Queries and controls one batch, wherever its manager runs.
#[derive(Clone)]
pub struct BatchClient {
    batch: StoredBatch,
    transport: Arc<dyn Transport>,
    user_hooks: Option<UserHooks>,
    is_recovering: bool,
    /// The most recently used group, which keeps its connections for the next operation.
    cached_group: Arc<Mutex<Option<CachedGroup>>>,
}

struct CachedGroup {
    detach_record: DetachRecord,
    replicas: Arc<RaftGroup>,
}

impl BatchClient {
    pub fn new(batch: &StoredBatch) -> Self {
        Self {
            batch: batch.clone(),
            transport: Arc::new(DirectTransport),
            user_hooks: None,
            is_recovering: false,
            cached_group: Arc::default(),
        }
    }

    #[must_use]
    pub fn with_transport(self, transport: Arc<dyn Transport>) -> Self {
        Self { transport, ..self }
    }

    #[must_use]
    pub fn with_user_hooks(self, user_hooks: UserHooks) -> Self {
        Self { user_hooks: Some(user_hooks), ..self }
    }

    pub fn owner(&self) -> BatchOwner {
        BatchOwner::detect(&self.batch.path)
    }

    fn replica_group(&self, detach_record: &DetachRecord) -> Result<Arc<RaftGroup>, Error> {
        let mut cached_group = titan_platform::sync::lock(&self.cached_group);
        if let Some(group) = cached_group.as_ref().filter(|group| group.detach_record == *detach_record) {
            return Ok(Arc::clone(&group.replicas));
        }
        let replicas = Arc::new(RaftGroup::new(&self.transport, detach_record)?);
        *cached_group = Some(CachedGroup { detach_record: detach_record.clone(), replicas: Arc::clone(&replicas) });
        Ok(replicas)
    }

    /// Returns the status of the batch. If the batch is detached and its hosts are unreachable, returns the last known
    /// status, marked as outdated.
    pub async fn status(&self) -> Result<BatchView, Error> {
        // A local end marker means that the results have been downloaded, so the local state is final even though the
        // hosts still have their copies.
        if matches!(self.owner(), BatchOwner::Hosts(_)) && EndMarker::read(&self.batch.path).is_some() {
            return BatchView::load_after_exit(&self.batch);
        }
        self.with_slow_response_notice(self.query_status()).await
    }

    async fn query_status(&self) -> Result<BatchView, Error> {
        let BatchOwner::Hosts(detach_record) = self.owner() else { return BatchView::load(&self.batch) };
        let replicas = self.replica_group(&detach_record)?;
        let status =
            LaunchDeadline::after(MIN_STATUS_TIMEOUT.max(detach_record.ssh.start_timeout)).run(replicas.status()).await;
        match status.unwrap_or(Err(ReplicaGroupError::NoResponse)) {
            Ok(progress) => {
                let progress = progress.with_completed_commands(&self.batch.path);
                DetachRecord::cache_progress(&self.batch.path, &progress);
                Ok(BatchView::from_remote(&self.batch, &detach_record, progress))
            }
            Err(error) => {
                let mut view = BatchView::load(&self.batch)?;
                // Skip the warning if a concurrent download has finished and removed the batch from its hosts.
                if !view.manager_hosts.is_empty() && view.last_exit.is_none() {
                    let reason = format!("cannot get the status from the hosts, so it may be outdated: {error}");
                    let unavailable =
                        view.manager_hosts.iter().map(|host| (host.clone(), "not responding".to_owned())).collect();
                    let group = Some(RaftGroupProgress { unavailable, ..RaftGroupProgress::default() });
                    view.progress = BatchProgress {
                        eta_seconds: None,
                        wait_reasons: vec![reason.clone().into()],
                        blocked_reason: Some(reason.into()),
                        group,
                        ..view.progress
                    };
                }
                Ok(view)
            }
        }
    }

    /// Polls the status of a detached batch until `condition` holds.
    pub async fn wait_for_status(
        &self,
        detach_record: &DetachRecord,
        condition: impl Fn(&BatchProgress) -> bool,
    ) -> Result<BatchProgress, Error> {
        let replicas = self.replica_group(detach_record)?;
        loop {
            match replicas.status().await {
                Ok(progress) if condition(&progress) => return Ok(progress),
                Err(error @ ReplicaGroupError::BatchRemoved) => {
                    return Err(self.replica_group_error(detach_record, &error));
                }
                _ => sleep(REMOTE_POLL_INTERVAL).await,
            }
        }
    }

    /// Waits until no manager is running the batch. Returns the batch's outcome, or `None` if it was interrupted.
    pub async fn wait_for_exit(&self) -> Result<Option<EndMarker>, Error> {
        loop {
            match self.owner() {
                BatchOwner::Process(_) | BatchOwner::Handover(_) => sleep(LOCAL_POLL_INTERVAL).await,
                BatchOwner::Unowned => return Ok(EndMarker::read(&self.batch.path)),
                BatchOwner::Hosts(detach_record) => {
                    match self.replica_group(&detach_record)?.status().await {
                        Ok(progress @ BatchProgress { end_marker: Some(_), .. }) => {
                            DetachRecord::cache_progress(&self.batch.path, &progress);
                            return Ok(progress.end_marker);
                        }
                        // A download writes the local end marker before it removes the batch from the hosts.
                        Err(_) if EndMarker::read(&self.batch.path).is_some() => {
                            return Ok(EndMarker::read(&self.batch.path));
                        }
                        Err(error @ ReplicaGroupError::BatchRemoved) => {
                            return Err(self.replica_group_error(&detach_record, &error));
                        }
                        _ => sleep(REMOTE_POLL_INTERVAL).await,
                    }
                }
            }
        }
    }

    /// Returns `None` unless the batch was handed over to the daemons of an earlier release, and a host says so.
    pub async fn old_batch_state(&self, detach_record: &DetachRecord) -> Option<OldBatchState> {
        self.replica_group(detach_record).ok()?.old_batch_state().await.ok()?
    }

    /// Returns true if a request of this client has cancelled such a batch. Its agents are then still running.
    pub fn has_cancelled_old_batch(&self) -> bool {
        let cached_group = titan_platform::sync::lock(&self.cached_group);
        cached_group.as_ref().is_some_and(|group| group.replicas.has_cancelled_old_batch())
    }

    /// Returns the diagnostic log of each manager replica, or the error that prevented fetching it.
    pub async fn diagnostics(&self, detach_record: &DetachRecord) -> Result<Vec<ReplicaDiagnostics>, Error> {
        Ok(self.with_slow_response_notice(self.replica_group(detach_record)?.diagnostics()).await)
    }

    /// Removes a batch from its hosts, and makes it local again. Returns the hosts that may still have a copy.
    pub async fn release_from_hosts(&self, detach_record: &DetachRecord) -> Vec<String> {
        let mut detach_record = detach_record.clone();
        // The hosts that the latest removal could not reach, or `None` before the first removal.
        let mut last_unreachable_hosts = None;
        // Another process may add a host at any time, so repeat the removal until the stored record lists no new hosts.
        let unreachable_hosts = loop {
            let has_added_hosts = |latest: &DetachRecord| {
                latest.secret == detach_record.secret && latest.workers.len() > detach_record.workers.len()
            };
            match (DetachRecord::read(&self.batch.path).filter(has_added_hosts), last_unreachable_hosts) {
                (None, Some(unreachable_hosts)) => break unreachable_hosts,
                (latest, _) => detach_record = latest.unwrap_or(detach_record),
            }
            // An adopted batch was started by another machine, and only that machine removes the batch from the hosts.
            last_unreachable_hosts = Some(if detach_record.adopted_id.is_some() {
                Vec::new()
            } else {
                self.remove_from_hosts(&detach_record).await
            });
        };
        detach_record.release(&self.batch.path, &unreachable_hosts);
        unreachable_hosts
    }

    /// Removes the *leftovers*: the copies of the batch that [`BatchClient::release_from_hosts`] or a failed handover
    /// left on the hosts. Returns the hosts that are still unreachable.
    pub async fn remove_leftovers(&self) -> Vec<String> {
        // A handover records its daemons as leftovers until it commits. Read the leftovers first, then the handover
        // lock, then the active detach record. In this order, the daemons of a handover that commits concurrently are
        // never mistaken for leftovers.
        let batch_dir = &self.batch.path;
        let mut remaining_hosts = Vec::new();
        let leftovers = DetachRecord::read_leftovers(batch_dir);
        let handover_holder = lock::handover_holder(batch_dir);
        let active_record = DetachRecord::read(batch_dir);
        for mut leftover in leftovers {
            if handover_holder.is_some()
                || active_record.as_ref().is_some_and(|record| record.secret == leftover.secret)
            {
                continue;
            }
            // List the replicas as plain workers. Otherwise, the removal would poll them for a leader, and polling
            // starts a replica even if its handover was never committed.
            leftover.workers.append(&mut leftover.replicas);
            let unreachable_hosts = self.remove_from_hosts(&leftover).await;
            leftover.set_leftover(batch_dir, &unreachable_hosts);
            remaining_hosts.extend(unreachable_hosts);
        }
        remaining_hosts
    }

    /// Removes the daemons and their files. Returns the hosts on which the removal failed.
    async fn remove_from_hosts(&self, detach_record: &DetachRecord) -> Vec<String> {
        match self.replica_group(detach_record) {
            Ok(replicas) => replicas.remove().await,
            Err(_) => detach_record.hosts().map(|host| host.name.clone()).collect(),
        }
    }

    /// Returns `true` if a process has locked the batch directory, either to run the batch or to download it.
    pub(crate) fn is_directory_in_use(&self) -> bool {
        lock::batch_holder(&self.batch.path).is_some()
    }
}

/// Searches the hosts of `cluster` for a batch that another machine started and whose ID starts with `id_prefix`.
pub async fn find_remote_batch(cluster: &Cluster, id_prefix: &str) -> Result<(InitialBatchState, DetachRecord), Error> {
    let transport: Arc<dyn Transport> = Arc::new(DirectTransport);
    let mut last_error =
        Error::usage("no host specified").with_hint("specify one of the batch's hosts with --hosts HOST");
    for host in &cluster.hosts {
        let replicas = vec![host.clone()];
        let ssh = cluster.ssh.clone();
        let adopted_id = Some(id_prefix.to_owned());
        // With an `adopted_id`, the daemon is located by batch ID, so the record's `secret` is not used.
        let mut detach_record =
            DetachRecord { replicas, workers: Vec::new(), ssh, secret: 0, adopted_id, protocol_version: 0 };
        match RaftGroup::new(&transport, &detach_record)?.initial_state().await {
            Ok(initial_state) => {
                detach_record.adopted_id = Some(initial_state.id.to_string());
                return Ok((initial_state, detach_record));
            }
            Err(error) => last_error = Error::usage(format!("{}: {error}", host.name)),
        }
    }
    Err(last_error)
}

impl BatchClient {
    fn replica_group_error(&self, detach_record: &DetachRecord, error: &ReplicaGroupError) -> Error {
        let hosts = printable(&detach_record.replica_names().join(", "));
        let hint = match error {
            ReplicaGroupError::BatchRemoved => self.recovery_hint(),
            ReplicaGroupError::OldBatch => {
                let cancel = self.batch.command("cancel");
                return Error::usage(error).with_hint(format!("wait until it has finished, or run: {cancel}"));
            }
            _ => format!("try again when a majority of these hosts is up: {hosts}; {}", self.recovery_hint()),
        };
        Error::local(error).with_hint(hint)
    }

    /// Names the commands that finish or abandon a batch whose replicas will not regain their majority.
    fn recovery_hint(&self) -> String {
        let [resume, cancel] = ["resume --recover", "cancel --recover"].map(|command| self.batch.command(command));
        format!("if the replicas are permanently lost, finish the batch with: {resume}; or abandon it with: {cancel}")
    }
}
