//! Atomically moves a batch from the local machine to its hosts.
//!
//! 1. Start and configure the daemons, and upload the inputs. If a manager is running, it continues during this step.
//! 2. Wait for the tasks on hosts that the daemons cannot take over, then pause the manager.
//! 3. Upload the state from the batch directory.
//! 4. Commit by writing the [`DetachRecord`], then notify the daemons.
//!
//! The handover lock is held throughout. If it is released before step 4, the paused manager resumes automatically.

use std::collections::BTreeSet;
use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use fs_err as fs;
use titan_config::Error;
use titan_config::cluster::ConnectionMethod;
use titan_config::text::{pluralize, printable};
use titan_config::units::{human_duration, human_size};
use titan_engine::run::{EngineOptions, PreparedBatch};
use titan_engine::tasks::inputs;
use titan_manager::HostId;
use titan_manager::journal::{HostTraffic, JournalEntry, RecoveredState, TimelineEvent};
use titan_project::snapshot::InputSnapshot;
use titan_proto::message::TransferSample;
use titan_spec::batch::JobValues;
use titan_store::detached::DetachRecord;
use titan_store::dir::{BatchDir, OpenedBatch, SNAPSHOT_DIR};
use titan_store::end_marker::EndMarker;
use titan_store::hints::{batch_command, check_hosts_command};
use titan_store::progress::BatchProgress;
use titan_store::request::BatchRequest;
use titan_store::specification::{BatchSpecification, LegacyConverter};
use titan_store::{BatchStore, lock, view};
use titan_system::now_ms;
use tokio::time::{sleep, timeout};

use super::BatchClient;
use super::daemons::{DaemonSet, ReportFn, UploadError};
use super::handover_files::{copy_state_for_upload, list_batch_files};
use super::placement::ReplicaPlacement;
use super::upload_reporter::UploadReporter;
use crate::transfer::UploadEntry;

/// Subdirectory of the batch directory in which the state is assembled for the upload.
const OUTGOING_DIR: &str = "outgoing";
/// Maximum number of times that an upload is resumed.
const MAX_UPLOAD_RESUMPTIONS: u32 = 20;
/// Delay before the user is notified that the handover is waiting for running tasks.
const REPORT_DELAY: Duration = Duration::from_secs(1);
/// Lower bound on the timeout for uploading the state while the manager is paused. It applies if the agents' lease is
/// very short.
const MIN_PAUSE_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Clone, Copy)]
enum UploadScope {
    /// The snapshot and the inputs of tasks, which can be sent while a manager runs.
    Inputs,
    /// Also the journal and the undelivered results.
    Everything,
}

/// A handover that is ready to be committed. Dropping it leaves the batch unchanged.
pub struct PreparedHandover {
    batch_dir: PathBuf,
    specification: BatchSpecification,
    daemons: DaemonSet,
    /// The input files that have been uploaded, so that a later upload can skip those that have not changed.
    uploaded_entries: HashSet<UploadEntry>,
    has_reported_missing_inputs: bool,
    /// Whether the daemon has stored any data since the daemons were last started.
    has_upload_progressed: bool,
    /// Number of bytes sent to the first replica.
    sent_bytes: u64,
    /// Locks the directory of an interrupted batch, so that no other process modifies it.
    _directory_lock: Option<BatchDir>,
    _handover_lock: lock::HandoverLock,
}

impl BatchClient {
    /// Prepares to detach a running or interrupted batch. `convert_legacy` converts a specification that an older
    /// release stored.
    pub async fn prepare_detach(
        &self,
        store: &BatchStore,
        convert_legacy: LegacyConverter<'_>,
        placement: &ReplicaPlacement,
        report: ReportFn<'_>,
    ) -> Result<PreparedHandover, Error> {
        let lock = self.lock_handover()?;
        if !self.is_directory_in_use() {
            let OpenedBatch { directory, specification, recovered } =
                store.open_for_transfer(&self.batch, convert_legacy)?;
            self.ensure_unfinished()?;
            // Tasks can have outlived their manager only if this machine has not rebooted since.
            if recovered.boot == directory.boot_id() {
                self.ensure_no_local_tasks(&specification, &recovered)?;
            }
            // If a job reads its values from a pipe, reopen the saved input, so that all values can be journaled.
            for job in &specification.batch.jobs {
                if let JobValues::Lists(lists) = &job.values {
                    directory.reopen_pipe(lists, None)?;
                }
            }
            let prepared_batch =
                PreparedBatch::new(&specification.batch, &directory, recovered, EngineOptions::default())?;
            let handover =
                self.prepare_without_manager(lock, specification.clone(), prepared_batch, placement, report).await?;
            return Ok(PreparedHandover { _directory_lock: Some(directory), ..handover });
        }
        // A local manager is running the batch, so it must be paused before its state is uploaded.
        let mut handover =
            self.start_daemons(lock, self.batch.current_specification(convert_legacy)?, placement, report).await?;
        let prepare = async {
            self.send_to_manager(&BatchRequest::ReadAllValues).await?;
            self.upload_with_resumption(&mut handover, UploadScope::Inputs, placement, report).await?;
            self.pause_manager(&handover, report).await?;
            // Agents receive no heartbeats during the pause, so the pause must end well before their lease expires.
            let pause_timeout = (effective_lease(&handover.specification) / 2).max(MIN_PAUSE_TIMEOUT);
            timeout(pause_timeout, handover.upload(UploadScope::Everything, report))
                .await
                .map_err(|_| {
                    let message = format!(
                        "cannot detach batch {}: its state takes more than half the lease to upload",
                        self.batch.id
                    );
                    Error::local(message).with_hint("try again when the running tasks have less output")
                })?
                .map_err(UploadError::into_error)
        };
        match prepare.await {
            Ok(()) => Ok(handover),
            Err(error) => Err(handover.abort(error).await),
        }
    }

    /// Prepares to detach a batch that this process has opened but not started yet.
    pub async fn prepare_detached_start(
        &self,
        convert_legacy: LegacyConverter<'_>,
        prepared_batch: PreparedBatch<'_>,
        placement: &ReplicaPlacement,
        report: ReportFn<'_>,
    ) -> Result<PreparedHandover, Error> {
        self.prepare_without_manager(
            self.lock_handover()?,
            self.batch.specification(convert_legacy)?,
            prepared_batch,
            placement,
            report,
        )
        .await
    }

    /// Prepares to detach a batch that no manager is running, so there is nothing to pause.
    async fn prepare_without_manager(
        &self,
        lock: lock::HandoverLock,
        specification: BatchSpecification,
        prepared_batch: PreparedBatch<'_>,
        placement: &ReplicaPlacement,
        report: ReportFn<'_>,
    ) -> Result<PreparedHandover, Error> {
        let host_names = prepared_batch.host_names().clone();
        let directory = prepared_batch.directory();
        prepared_batch.journal_remaining_values().await?;
        let mut handover = self.start_daemons(lock, specification, placement, report).await?;
        if let Err(error) = self.upload_with_resumption(&mut handover, UploadScope::Everything, placement, report).await
        {
            return Err(handover.abort(error).await);
        }
        // Record the uploads in the journal, so that they count toward each host's traffic.
        let traffic_entry = |(name, sent_bytes): (&str, u64)| {
            let host = HostId(host_names.iter().position(|host| host == name)? as u32);
            let event =
                TimelineEvent::BytesTransferred { host, traffic: HostTraffic { sent_bytes, received_bytes: 0 } };
            (sent_bytes > 0).then(|| JournalEntry::Timeline { event, at_ms: now_ms() })
        };
        let daemons = &handover.daemons;
        directory.journal().append_and_flush(
            daemons
                .agent_binary_upload_bytes()
                .chain([(daemons.first_replica_host(), handover.sent_bytes)])
                .filter_map(traffic_entry),
            None,
        );
        Ok(handover)
    }

    fn lock_handover(&self) -> Result<lock::HandoverLock, Error> {
        let id = &self.batch.id;
        let lock = lock::HandoverLock::acquire(&self.batch.path)?;
        let lock = lock.map_err(|holder| Error::usage(format!("batch {id} is already being detached by {holder}")))?;
        match DetachRecord::read(&self.batch.path) {
            Some(_) => Err(Error::usage(format!("batch {id} is already detached"))),
            None => Ok(lock),
        }
    }

    fn ensure_unfinished(&self) -> Result<(), Error> {
        match EndMarker::read(&self.batch.path) {
            Some(_) => Err(Error::usage(format!("cannot detach batch {}: it has finished", self.batch.id))),
            None => Ok(()),
        }
    }

    /// Fails if a killed manager may have left tasks running on this machine. Only a local manager can adopt those
    /// tasks; a remote leader would run them a second time.
    fn ensure_no_local_tasks(
        &self,
        specification: &BatchSpecification,
        recovered: &RecoveredState,
    ) -> Result<(), Error> {
        let mut local_hosts =
            specification.batch.cluster.hosts.iter().filter(|host| host.reach == ConnectionMethod::Local);
        if effective_lease(specification).is_zero()
            || !local_hosts.any(|host| recovered.has_orphaned_attempts_on(&host.name))
        {
            return Ok(());
        }
        let message = format!("cannot detach batch {}: its tasks on this machine may still be running", self.batch.id);
        let hint = format!("first run: {}; then detach the batch", self.batch.command("resume --detach"));
        Err(Error::usage(message).with_hint(hint))
    }

    async fn start_daemons(
        &self,
        lock: lock::HandoverLock,
        specification: BatchSpecification,
        placement: &ReplicaPlacement,
        report: ReportFn<'_>,
    ) -> Result<PreparedHandover, Error> {
        let daemons = self.start_daemon_set(&specification, report).await?;
        let mut handover = PreparedHandover {
            batch_dir: self.batch.path.clone(),
            specification,
            daemons,
            uploaded_entries: HashSet::new(),
            has_reported_missing_inputs: false,
            has_upload_progressed: false,
            sent_bytes: 0,
            _directory_lock: None,
            _handover_lock: lock,
        };
        match handover.daemons.configure(self.batch.id.as_str(), placement, report).await {
            Ok(()) => Ok(handover),
            Err(error) => Err(handover.abort(error).await),
        }
    }

    async fn start_daemon_set(
        &self,
        specification: &BatchSpecification,
        report: ReportFn<'_>,
    ) -> Result<DaemonSet, Error> {
        let add_hint = |error: Error| match check_hosts_command(&specification.batch) {
            Some(command) if error.remedy.is_none() => error.with_hint(format!("for details, run: {command}")),
            _ => error,
        };
        let daemons = DaemonSet::start(&self.transport, &specification.batch.cluster, Some(&self.batch.path), report)
            .await
            .map_err(add_hint)?;
        // Record the daemons as *leftovers* (daemons that need cleanup) before uploading anything, so that their files
        // can still be removed if this client is killed or a host reboots.
        daemons.detach_record(&specification.batch.cluster).set_leftover(&self.batch.path, &daemons.host_names());
        Ok(daemons)
    }

    /// Uploads files. Resumes if a file has changed, and after a lost connection as long as each attempt makes progress.
    /// The daemons exit with their connections, so new ones take their place, and find the data in their host's cache.
    async fn upload_with_resumption(
        &self,
        handover: &mut PreparedHandover,
        scope: UploadScope,
        placement: &ReplicaPlacement,
        report: ReportFn<'_>,
    ) -> Result<(), Error> {
        for _ in 0..MAX_UPLOAD_RESUMPTIONS {
            match handover.upload(scope, report).await {
                Err(UploadError::ConnectionLost(error)) if handover.has_upload_progressed => {
                    handover.has_upload_progressed = false;
                    report(&format!("{}; resuming", error.problem));
                }
                Err(UploadError::FileChanged(error)) => report(&format!("{}; resuming", error.problem)),
                result => return result.map_err(UploadError::into_error),
            }
            remove_daemons(&mut handover.daemons, &handover.specification, &handover.batch_dir).await;
            handover.uploaded_entries.clear();
            handover.sent_bytes = 0;
            handover.daemons = self.start_daemon_set(&handover.specification, report).await?;
            handover.daemons.configure(self.batch.id.as_str(), placement, report).await?;
        }
        handover.upload(scope, report).await.map_err(UploadError::into_error)
    }

    async fn send_to_manager(&self, request: &BatchRequest) -> Result<(), Error> {
        let format_error = |message: &str| format!("cannot detach batch {}: {message}", self.batch.id);
        let response = self.request_handover_step(request).await;
        match response.map_err(|error| error.map_message(|message| format_error(&message)))? {
            Some(Ok(())) => Ok(()),
            Some(Err(rejection)) => {
                Err(rejection.into_error(&self.batch.path).map_message(|message| format_error(&message)))
            }
            None => {
                self.ensure_unfinished()?;
                Err(Error::usage(format_error("the process that ran it has exited")).with_hint("run the command again"))
            }
        }
    }

    async fn pause_manager(&self, handover: &PreparedHandover, report: ReportFn<'_>) -> Result<(), Error> {
        // Without a lease, an agent exits as soon as its connection closes, so the next manager cannot adopt (take
        // over) the tasks of any host.
        let has_lease = !effective_lease(&handover.specification).is_zero();
        let adopted_hosts = if has_lease {
            handover.daemons.reachable_hosts(&handover.specification.batch.cluster)
        } else {
            Vec::new()
        };
        let report_waiting = async {
            sleep(REPORT_DELAY).await;
            let workers = BatchProgress::read(&self.batch.path).unwrap_or_default().workers;
            for worker in
                workers.iter().filter(|worker| !adopted_hosts.contains(&worker.host) && !worker.running.is_empty())
            {
                report(&format!(
                    "waiting for {} on {} to finish, because a detached batch cannot take over tasks on that host; Ctrl-C leaves \
                     the batch attached",
                    pluralize(worker.running.len() as u64, "task"),
                    printable(&worker.host)
                ));
            }
            std::future::pending().await
        };
        let pause_request = BatchRequest::Pause { adopted_hosts: adopted_hosts.clone() };
        tokio::select! {
            result = self.send_to_manager(&pause_request) => result,
            never = report_waiting => never,
        }
    }
}

impl PreparedHandover {
    /// Transfers ownership of the batch to the hosts.
    ///
    /// This future is not cancel-safe: if it is dropped, the batch may stall until the next client connects.
    pub async fn commit(mut self, report: ReportFn<'_>) -> Result<DetachRecord, Error> {
        let stage_result = self.daemons.stage(&self.specification.batch.cluster).await;
        let detach_record = match stage_result
            .and_then(|detach_record| Ok(detach_record.write(&self.batch_dir).map(|()| detach_record)?))
        {
            Ok(detach_record) => detach_record,
            Err(error) => return Err(self.abort(error).await),
        };
        tracing::info!(replicas = ?detach_record.replica_names(), "the handover is committed");
        // The daemons now belong to the batch, so they no longer need cleanup.
        detach_record.set_leftover(&self.batch_dir, &[]);
        // The handover can no longer be undone, so only report a failure here. The daemons tolerate it like any later
        // host failure.
        if let Err(error) = self.daemons.activate().await {
            report(&format!("{}; check the batch with: {}", error.problem, batch_command(&self.batch_dir, "status")));
        }
        Ok(detach_record)
    }

    /// Abandons the handover and removes its daemons. Returns `error` unchanged.
    async fn abort(self, error: Error) -> Error {
        let Self { batch_dir, specification, mut daemons, _handover_lock: handover_lock, .. } = self;
        // Release the lock first so that the manager resumes immediately: a failed host may take long to time out.
        drop(handover_lock);
        remove_daemons(&mut daemons, &specification, &batch_dir).await;
        error
    }

    /// Uploads the files in `scope`, except for the inputs that the daemons already have.
    async fn upload(&mut self, scope: UploadScope, report: ReportFn<'_>) -> Result<(), UploadError> {
        let snapshot = InputSnapshot::read(&self.batch_dir).unwrap_or_default();
        let project_dir = self.specification.batch.working_dir.clone();
        let outgoing_dir = self.batch_dir.join(OUTGOING_DIR);
        let upload = async {
            let snapshot_dir = self.batch_dir.join(SNAPSHOT_DIR);
            let (recovered, mut entries) = match scope {
                UploadScope::Inputs if !snapshot_dir.exists() => (view::recover_state(&self.batch_dir)?, Vec::new()),
                UploadScope::Inputs => (
                    view::recover_state(&self.batch_dir)?,
                    list_batch_files(&snapshot_dir, Path::new(SNAPSHOT_DIR), &snapshot, &project_dir)?,
                ),
                UploadScope::Everything => (
                    copy_state_for_upload(&self.batch_dir, &self.specification, &outgoing_dir)?,
                    list_batch_files(&outgoing_dir, Path::new(""), &snapshot, &project_dir)?,
                ),
            };
            entries.extend(self.list_new_inputs(recovered, &snapshot, report)?);
            if entries.is_empty() { Ok(()) } else { self.upload_entries(&entries, report).await }
        };
        let result = upload.await;
        let _ = fs::remove_dir_all(&outgoing_dir);
        result
    }

    async fn upload_entries(&mut self, entries: &[UploadEntry], report: ReportFn<'_>) -> Result<(), UploadError> {
        let host = printable(self.daemons.first_replica_host());
        let mut reporter = UploadReporter::new(Instant::now(), Some(&self.batch_dir));
        let on_progress = |sample: TransferSample| {
            self.has_upload_progressed |= sample.transferred_bytes > 0;
            if let Some(progress) = reporter.add(Instant::now(), sample) {
                report(&format!("uploading files to {host}: {progress}"));
            }
        };
        let total_sent_bytes = self.daemons.upload(entries, on_progress).await?;
        let sent_bytes = total_sent_bytes.saturating_sub(self.sent_bytes);
        self.sent_bytes = total_sent_bytes;
        if let Some(time) = reporter.finish(Instant::now()) {
            report(&format!("sent {} to {host} in {}", human_size(sent_bytes), human_duration(time)));
        }
        Ok(())
    }

    /// Lists the inputs of unfinished tasks that have not been uploaded yet.
    fn list_new_inputs(
        &mut self,
        mut recovered: RecoveredState,
        input_snapshot: &InputSnapshot,
        report: ReportFn<'_>,
    ) -> Result<Vec<UploadEntry>, Error> {
        let mut batch = self.specification.batch.clone();
        batch.apply_updates(&recovered);
        // The retry below withdraws the outputs of failed tasks, which their successors need if there is no retry.
        let mut files_without_retry = BTreeSet::new();
        if batch.jobs.iter().any(|job| !job.always_outputs.is_empty()) {
            files_without_retry = inputs::for_unfinished_tasks(&batch, &mut recovered).files;
        }
        // Include failed tasks, because the user may retry them on the hosts.
        recovered.prepare_resume(true);
        let mut inputs = inputs::for_unfinished_tasks(&batch, &mut recovered);
        inputs.files.append(&mut files_without_retry);
        drop(recovered);
        if let Some(error) = inputs.symlink_error.take() {
            return Err(error.into());
        }
        // Add the shared inputs of which the batch directory has no copy. Skip those that have been deleted: a missing
        // file fails only the tasks whose host does not have the file yet.
        inputs.files.extend(
            input_snapshot.uncopied_files().map(|file| file.path).filter(|path| path.is_file()).map(Path::to_owned),
        );
        // Warn only if there is a single job. With several jobs, one job may create the inputs of another.
        if let (Some(first_missing), 1) = (inputs.missing.first(), batch.jobs.len())
            && !std::mem::replace(&mut self.has_reported_missing_inputs, true)
        {
            let count = pluralize(inputs.missing.len() as u64, "missing input");
            let first_missing = printable(&first_missing.to_string_lossy());
            report(&format!("tasks will fail because of {count}, starting with '{first_missing}'"));
        }
        let entries = UploadEntry::list_inputs(&inputs)?;
        let mut new_entries = Vec::new();
        for entry in entries {
            if self.uploaded_entries.insert(entry.clone()) {
                new_entries.push(entry);
            }
        }
        Ok(new_entries)
    }
}

/// Removes the daemons, and records those that cannot be reached as leftovers.
async fn remove_daemons(daemons: &mut DaemonSet, specification: &BatchSpecification, batch_dir: &Path) {
    let unreachable_hosts = daemons.remove().await;
    daemons.detach_record(&specification.batch.cluster).set_leftover(batch_dir, &unreachable_hosts);
}

/// Returns the agents' lease: how long an agent keeps running without contact with the manager.
fn effective_lease(BatchSpecification { batch, .. }: &BatchSpecification) -> Duration {
    batch.settings.apply_to(&batch.cluster.scheduler).lease
}
