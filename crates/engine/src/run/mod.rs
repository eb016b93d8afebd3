//! Restores a batch from its journal and sets up the components that run it.
//!
//! A new batch, `titan resume` and a newly elected leader all follow the same steps: [`PreparedBatch::new`] restores
//! the tasks from the journal, the manager commits a new epoch, and only then does the driver connect to the agents and
//! adopt their running attempts.
//!
//! - [`drive`]: runs the batch, or downloads its results.
//! - [`mod@hosts`]: builds the manager's configuration and the supervisor of each host.
//! - [`jobs`]: validates jobs before any of them runs.
//! - [`plan`]: decides before the start which tasks `--reuse` runs.
//! - [`reopen`]: decides which finished tasks run again.
//! - [`rerun`]: makes the tasks run again that a rerun needs or affects.
//! - [`sinks`]: creates a sink for each job, which writes or prints the results of the job's tasks.
//! - [`temporary`]: removes temporary outputs.
//! - [`values`]: reads the values from which tasks are created.

mod drive;
mod hosts;
mod jobs;
pub mod plan;
mod reopen;
mod rerun;
mod sinks;
pub mod temporary;
mod values;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;

use titan_config::Error;
use titan_config::cluster::{Host, Scheduler};
use titan_config::values::combine::ValueRows;
use titan_config::values::{WarningHandler, ignore_warnings};
use titan_launch::{DirectTransport, Transport};
use titan_manager::journal::{BootId, JobDisplayInfo, JournalEntry, RecoveredState};
use titan_project::environment::{InstallReporter, JobEnvironments};
use titan_project::files::contents::InputHasher;
use titan_project::reads::ProjectScope;
use titan_project::reads::named::NamedFileWatch;
use titan_project::reuse::ReuseCache;
use titan_project::reuse::record::Record;
use titan_project::snapshot::InputSnapshot;
use titan_project::staging::SharedSnapshot;
use titan_proto::files::BlobId;
use titan_proto::id::{Epoch, JobId};
use titan_spec::batch::{Batch, BatchKind, Job, JobValues, TaskArray};
use titan_store::dir::BatchDir;
use titan_store::journal::RecoveryScope;

use crate::tasks::feed::ValueObserver;
use titan_store::naming::TaskNaming;
use titan_store::versions::VersionStore;
use titan_system::now_ms;

use crate::driver::RunReport;
use crate::tasks::feed::ValueFeedSource;
use crate::tasks::parts::PartReceiver;
use crate::tasks::spec::PreparedJob;
use jobs::{check_jobs, compute_plan_hash};

/// The future that runs a batch. It is boxed so that the driver is compiled once, not in every crate that starts a
/// batch.
pub type BatchFuture<'a> = Pin<Box<dyn Future<Output = Result<RunReport, Error>> + 'a>>;

/// Settings that come from the process that runs a batch, not from the batch's specification.
pub struct EngineOptions {
    pub transport: Arc<dyn Transport>,
    /// Whether tasks that have already failed run again (`--retry-failed`).
    pub should_retry_failed: bool,
    /// The record of the batch file, if its results may be reused.
    pub record: Option<Record>,
    /// Task values that a program supplies through the Rust API.
    pub dynamic_values: Option<ValueRows>,
    /// Receives the kernel tasks ("parts") that a program submits one at a time. If set, the batch has no other tasks.
    pub part_receiver: Option<PartReceiver>,
    /// The snapshot in the batch directory, if the caller has just taken it. Otherwise it is read from there.
    pub snapshot: Option<InputSnapshot>,
    /// Hosts that no longer belong to the batch, but may have attempts of earlier managers.
    pub retired_hosts: Vec<Host>,
    /// Input files that are never modified in place, with their hashes.
    pub input_hashes: Vec<(PathBuf, BlobId)>,
    /// Receives warnings about value lists.
    pub on_warning: WarningHandler,
    pub value_observers: Vec<ValueObserver>,
}

impl Default for EngineOptions {
    fn default() -> Self {
        Self {
            transport: Arc::new(DirectTransport),
            should_retry_failed: false,
            record: None,
            dynamic_values: None,
            part_receiver: None,
            snapshot: None,
            retired_hosts: Vec::new(),
            input_hashes: Vec::new(),
            on_warning: ignore_warnings(),
            value_observers: Vec::new(),
        }
    }
}

/// A batch that has been restored from its journal and is ready to run.
pub struct PreparedBatch<'a> {
    batch: &'a Batch,
    directory: &'a BatchDir,
    scheduler: Scheduler,
    recovered: RecoveredState,
    /// Names of all hosts that the batch has ever had. A host's ID is its index, even after a resume with other hosts.
    host_names: Arc<[String]>,
    jobs: Vec<PreparedJob>,
    naming: Arc<TaskNaming>,
    /// The value source of each job whose tasks are created while the batch runs.
    value_sources: Vec<(JobId, ValueFeedSource)>,
    /// Number of tasks that `value_sources` produce, if it is known in advance.
    total_tasks: Option<u64>,
    /// The snapshot of the input files that tasks share. If it could not be taken, only the tasks that need it fail.
    snapshot: SharedSnapshot,
    environments: JobEnvironments,
    hasher: InputHasher,
    scope: ProjectScope,
    reuse: ReuseCache,
    /// The jobs whose temporary outputs a download leaves on the hosts.
    skipped_jobs: BTreeSet<JobId>,
    has_started_epoch: bool,
    options: EngineOptions,
}

impl<'a> PreparedBatch<'a> {
    /// Prepares a batch for a new manager, given the state recovered from its journal.
    pub fn new(
        batch: &'a Batch,
        directory: &'a BatchDir,
        mut recovered: RecoveredState,
        options: EngineOptions,
    ) -> Result<Self, Error> {
        reopen::reopen_tasks_and_services(batch, directory, &mut recovered, options.should_retry_failed);
        let mut prepared = Self::restore(batch, directory, recovered, options)?;
        let rechecked_tasks = prepared.reopen_dependent_tasks();
        let read_snapshot = || InputSnapshot::read_or_take(batch, directory.path());
        prepared.snapshot =
            prepared.options.snapshot.take().map_or_else(read_snapshot, Ok).map(Arc::new).map_err(Arc::new);
        let needs_record = batch.settings.reuse_results || !rechecked_tasks.is_empty();
        let record = if needs_record { prepared.options.record.take() } else { None };
        let snapshot = prepared.snapshot.clone().unwrap_or_default();
        prepared.reuse =
            ReuseCache::new(record, batch, &directory.to_stored(), &snapshot, &prepared.recovered, rechecked_tasks);
        if batch.jobs.iter().any(Job::has_environment) {
            let legacy_venv_key = prepared.snapshot.as_ref().map_err(Error::usage)?.legacy_venv_key;
            prepared.environments = JobEnvironments::read(batch, directory.path(), legacy_venv_key)
                .map_or_else(|| JobEnvironments::from_files(batch, directory.path()), Ok)?;
        }
        for (job, id) in batch.jobs.iter().zip((0..).map(JobId)) {
            let (source, job_task_count) = match &job.values {
                JobValues::Lists(lists) => prepared.open_value_source(lists, id)?,
                JobValues::Dynamic => (
                    prepared.options.dynamic_values.take().map_or(ValueFeedSource::Closed, ValueFeedSource::Continued),
                    None,
                ),
                JobValues::Array(_) | JobValues::OnHost(_) | JobValues::Deferred(_) => continue,
            };
            let source = prepared.options.value_observers.drain(..).fold(source, ValueFeedSource::inspect);
            prepared.value_sources.push((id, source));
            prepared.total_tasks =
                prepared.total_tasks.zip(job_task_count).map(|(total, job_task_count)| total + job_task_count);
        }
        Ok(prepared)
    }

    /// Prepares a detached batch for [`PreparedBatch::download`]. All of its values are already in the journal.
    pub fn for_download(
        batch: &'a Batch,
        directory: &'a BatchDir,
        mut recovered: RecoveredState,
    ) -> Result<Self, Error> {
        let should_retry_failed = false;
        reopen::reopen_tasks(directory, &mut recovered, should_retry_failed);
        let mut prepared = Self::restore(batch, directory, recovered, EngineOptions::default())?;
        prepared.reuse = ReuseCache::new(
            None,
            batch,
            &directory.to_stored(),
            &InputSnapshot::default(),
            &prepared.recovered,
            BTreeSet::new(),
        );
        for (job, id) in batch.jobs.iter().zip((0..).map(JobId)) {
            if matches!(job.values, JobValues::Lists(_) | JobValues::Dynamic) {
                prepared.value_sources.push((id, ValueFeedSource::Closed));
                // The total determines the zero-padding of the task directory names under `--results`. It must
                // therefore be known in exactly the cases in which a batch that is not detached knows it.
                let is_count_known = matches!(&job.values, JobValues::Lists(lists) if !lists.is_streamed());
                prepared.total_tasks = match prepared.total_tasks {
                    Some(total) if is_count_known => Some(total + prepared.recovered.fingerprints(id).len() as u64),
                    _ => None,
                };
            }
        }
        Ok(prepared)
    }

    /// Performs the setup that running and downloading have in common: assigns host IDs, and prepares and validates
    /// the jobs.
    fn restore(
        batch: &'a Batch,
        directory: &'a BatchDir,
        recovered: RecoveredState,
        options: EngineOptions,
    ) -> Result<Self, Error> {
        // After a reboot, stored file versions that had not been synced to disk may be corrupt.
        if recovered.boot != directory.boot_id() && directory.boot_id() != BootId::Replicated {
            VersionStore::new(directory.path()).remove_corrupt();
        }
        let mut host_names = recovered.host_names.clone();
        for host in &batch.cluster.hosts {
            if !host_names.contains(&host.name) {
                host_names.push(host.name.clone());
            }
        }
        let jobs = batch.jobs.iter().map(|job| PreparedJob::new(batch, job, directory.path()));
        let mut jobs = jobs.collect::<Result<Vec<_>, _>>()?;
        jobs.extend(options.part_receiver.as_ref().map(|receiver| receiver.parts.prepare_job()));
        check_jobs(batch, &jobs)?;
        for (id, job) in (0..).map(JobId).zip(&jobs) {
            if let Some(rows) = recovered.rows.get(id) {
                job.tasks.to_job_tasks().set_rows(Arc::new(TaskArray::from_rows(rows.to_vec())));
            }
        }
        let scheduler = batch.settings.apply_to(&batch.cluster.scheduler);
        let has_signatures =
            jobs.iter().any(|job| job.spec.task_count > 0 && job.tasks.to_job_tasks().signature(0).is_some());
        let hasher = InputHasher::new(VersionStore::new(directory.path()), has_signatures);
        for (path, blob) in &options.input_hashes {
            hasher.add_known_hash(path, *blob);
        }
        let scope = match (&batch.kind, directory.journal().recovery_scope()) {
            (BatchKind::File(_), RecoveryScope::SameMachine) => {
                let started_at_ms = directory.to_stored().key().started_at_ms;
                ProjectScope::BatchFile(Arc::new(NamedFileWatch::new(
                    &batch.root,
                    hasher.for_task(),
                    started_at_ms,
                    now_ms(),
                )))
            }
            (BatchKind::File(_), _) => ProjectScope::UploadedCopy,
            _ => ProjectScope::Commands,
        };
        Ok(Self {
            batch,
            directory,
            scheduler,
            recovered,
            host_names: host_names.into(),
            naming: Arc::new(TaskNaming::new(&job_display_info(&jobs), Some(batch))),
            jobs,
            value_sources: Vec::new(),
            total_tasks: Some(0),
            snapshot: Ok(Arc::default()),
            environments: JobEnvironments::default(),
            hasher,
            scope,
            reuse: ReuseCache::default(),
            skipped_jobs: BTreeSet::new(),
            has_started_epoch: false,
            options,
        })
    }

    /// Returns the names of all hosts that the batch has ever had.
    pub fn host_names(&self) -> &Arc<[String]> {
        &self.host_names
    }

    pub fn batch(&self) -> &'a Batch {
        self.batch
    }

    pub fn directory(&self) -> &'a BatchDir {
        self.directory
    }

    pub fn jobs(&self) -> &[PreparedJob] {
        &self.jobs
    }

    pub fn naming(&self) -> &Arc<TaskNaming> {
        &self.naming
    }

    pub fn reuse(&self) -> &ReuseCache {
        &self.reuse
    }

    /// Returns the state that earlier managers have recorded in the journal.
    pub fn recovered(&self) -> &RecoveredState {
        &self.recovered
    }

    /// Returns the number of tasks that the value lists produce, if it is known in advance.
    pub fn total_tasks(&self) -> Option<u64> {
        self.total_tasks
    }

    /// Returns true if no manager has run the batch before.
    pub fn is_new(&self) -> bool {
        self.recovered.epoch == Epoch::default()
    }

    /// Installs the jobs' environments on all hosts that do not have them yet.
    pub async fn install_environments(&mut self, reporter: InstallReporter<'_>) -> Result<(), Error> {
        let is_new = self.is_new();
        self.environments.install(self.batch, self.directory, is_new, reporter).await
    }

    /// Makes the manager cancel the batch before it starts any task.
    pub fn cancel_at_start(&mut self) {
        self.recovered.is_cancel_requested = true;
    }

    /// Commits a new epoch, unless that has happened. The manager must take no action before.
    async fn start_epoch(&mut self) -> Result<(), Error> {
        if std::mem::replace(&mut self.has_started_epoch, true) {
            return Ok(());
        }
        let plan_hash = compute_plan_hash(self.jobs.iter().map(|job| &job.spec));
        if self.recovered.plan_hash().is_some_and(|previous_hash| previous_hash != plan_hash) {
            let message = format!("cannot resume batch {}: the task list has changed", self.directory.id());
            let hint = "start a new batch, because either the titan binary or a file that the batch reads has changed";
            return Err(Error::usage(message).with_hint(hint));
        }
        let previous_epoch = self.recovered.epoch;
        let start_entry = JournalEntry::ManagerStarted {
            epoch: Epoch(previous_epoch.0 + 1),
            boot: self.directory.boot_id(),
            host_names: self.host_names.to_vec(),
            jobs: job_display_info(&self.jobs),
            plan_hash,
            should_retry_failed: self.options.should_retry_failed,
            at_ms: now_ms(),
        };
        if self.recovered.download_positions != (0, 0) {
            // Reset the download positions, because detaching the batch again starts a new replicated log.
            self.directory
                .journal()
                .append([JournalEntry::Downloaded { results_position: 0, entries_position: 0 }], None);
        }
        self.directory.record_start(start_entry.clone()).await?;
        tracing::info!(batch = %self.directory.id(), epoch = previous_epoch.0 + 1, "the manager has started");
        let is_synced = true;
        self.recovered.apply(start_entry, is_synced);
        // Applying the entry has advanced the epoch, but `manager_config` computes the new epoch from the previous one.
        self.recovered.epoch = previous_epoch;
        Ok(())
    }
}

fn job_display_info(jobs: &[PreparedJob]) -> Vec<JobDisplayInfo> {
    jobs.iter().map(|job| JobDisplayInfo { name: job.spec.name.clone(), group_size: job.spec.group_size }).collect()
}
