//! Restores a batch from its journal and sets up the components that run it.
//!
//! A new batch, `titan resume` and a newly elected leader all follow the same steps: [`PreparedBatch::new`] restores
//! the tasks from the journal, the manager commits a new epoch, and only then does the driver connect to the agents and
//! adopt their running attempts.
//!
//! - [`mod@hosts`]: builds the manager's configuration and the supervisor of each host.
//! - [`jobs`]: validates jobs before any of them runs.
//! - [`reopen`]: decides which finished tasks run again.
//! - [`sinks`]: creates a sink for each job, which writes or prints the results of the job's tasks.

mod hosts;
mod jobs;
mod reopen;
mod sinks;

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use titan_config::Error;
use titan_config::cluster::Scheduler;
use titan_config::values::WarningHandler;
use titan_config::values::combine::ValueRows;
use titan_config::values::split::InputChunk;
use titan_launch::{DirectTransport, Transport};
use titan_manager::journal::{BootId, JobDisplayInfo, JournalEntry, RecoveredState};
use titan_manager::{FinishReason, HostId, Manager, ManagerConfig, ManagerEvent, ManagerRecord};
use titan_project::commit::Committer;
use titan_project::files::{InputError, OutputReport, SharedVersionIndex};
use titan_project::python;
use titan_project::reuse::ReuseCache;
use titan_project::snapshot::InputSnapshot;
use titan_proto::id::{Epoch, JobId, TaskId};
use titan_proto::message::JobPayload;
use titan_spec::batch::{Batch, JobValues, RunSpec, ValueLists};
use titan_spec::paths::path_from_bytes;
use titan_store::dir::BatchDir;
use titan_store::naming::TaskNaming;
use titan_store::request::{RequestEnvelope, RequestSender};
use titan_store::saved_pipe::SavedPipe;
use titan_store::shutdown::ShutdownReceiver;
use titan_store::versions::VersionStore;
use titan_store::{mailbox, now_ms, values};
use tokio::sync::mpsc;

use crate::driver::batch_core::BatchCore;
use crate::driver::follower::{DownloadEvent, JournalFollower};
use crate::driver::service_updates::ServiceVersions;
use crate::driver::staging::TaskStaging;
use crate::driver::{
    BatchDriver, BatchObserver, DriverInputs, DriverJobs, DriverSettings, HOST_EVENT_CAPACITY, RunReport,
};
use crate::sinks::deferred::NoopReporter;
use crate::sinks::outputs::KernelOutputs;
use crate::sinks::{ResultReporter, SinkThread};
use crate::tasks::feed::{self, FeedEvent, ValueFeedSource};
use crate::tasks::parts::PartReceiver;
use crate::tasks::spec::{PreparedJob, PreparedTasks};
use jobs::{check_jobs, compute_plan_hash};

/// Extra time to wait for the outcomes of stopped tasks after they were sent SIGKILL.
const STOP_MARGIN: Duration = Duration::from_secs(1);
/// Replaces [`STOP_MARGIN`] if stopped tasks need time to send their checkpoints.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum number of events that the value feeds (the threads that read task values) can queue for the driver.
const FEED_CHANNEL_CAPACITY: usize = 256;

/// The future that runs a batch. It is boxed so that the driver is compiled once, not in every crate that starts a
/// batch.
pub type BatchFuture<'a> = Pin<Box<dyn Future<Output = Result<RunReport, Error>> + 'a>>;

/// Settings that come from the process that runs a batch, not from the batch's specification.
pub struct EngineOptions {
    pub transport: Arc<dyn Transport>,
    /// Whether tasks that have already failed run again (`--retry-failed`).
    pub should_retry_failed: bool,
    /// Results of earlier batches that need not be computed again.
    pub reuse: ReuseCache,
    /// Task values that a program supplies through the Rust API.
    pub dynamic_values: Option<ValueRows>,
    /// Receives the kernel tasks ("parts") that a program submits one at a time. If set, the batch has no other tasks.
    pub part_receiver: Option<PartReceiver>,
    /// Receives warnings about value lists.
    pub on_warning: WarningHandler,
}

impl Default for EngineOptions {
    fn default() -> Self {
        Self {
            transport: Arc::new(DirectTransport),
            should_retry_failed: false,
            reuse: ReuseCache::default(),
            dynamic_values: None,
            part_receiver: None,
            on_warning: Arc::new(|_: &str| ()),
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
    snapshot: Result<InputSnapshot, Arc<InputError>>,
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
        prepared.snapshot = InputSnapshot::read_or_take(batch, directory.path()).map_err(Arc::new);
        for (job, prepared_job) in batch.jobs.iter().zip(&mut prepared.jobs) {
            if let (true, JobPayload::Command(command)) = (job.has_venv, &mut prepared_job.spec.work) {
                command.venv = prepared.snapshot.as_ref().map_err(Error::usage)?.venv_key;
            }
        }
        for (job, id) in batch.jobs.iter().zip((0..).map(JobId)) {
            let (source, job_task_count) = match &job.values {
                JobValues::Lists(lists) => prepared.open_value_source(lists, id)?,
                JobValues::Dynamic => (
                    prepared.options.dynamic_values.take().map_or(ValueFeedSource::Closed, ValueFeedSource::Continued),
                    None,
                ),
                JobValues::Array(_) | JobValues::OnHost(_) => continue,
            };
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
        for (job, id) in batch.jobs.iter().zip((0..).map(JobId)) {
            if matches!(job.values, JobValues::Lists(_) | JobValues::Dynamic) {
                prepared.value_sources.push((id, ValueFeedSource::Closed));
                // The total determines the zero-padding of the task directory names under `--results`. It must
                // therefore be known in exactly the cases in which a batch that is not detached knows it.
                let is_count_known = matches!(&job.values, JobValues::Lists(lists) if !lists.is_streamed());
                prepared.total_tasks = prepared
                    .total_tasks
                    .filter(|_| is_count_known)
                    .map(|total| total + prepared.recovered.fingerprints(id).len() as u64);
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
        let scheduler = batch.settings.apply_to(&batch.cluster.scheduler);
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
            snapshot: Ok(InputSnapshot::default()),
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

    /// Installs the batch's Python environment on all hosts that do not have it yet. The callbacks receive messages for
    /// the user.
    pub async fn install_venv(&self, on_progress: &dyn Fn(&str), on_warning: &dyn Fn(&str)) -> Result<(), Error> {
        match self.snapshot.as_ref().ok().and_then(|snapshot| snapshot.venv_key) {
            Some(venv_key) => python::install(self.batch, venv_key, self.directory, on_progress, on_warning).await,
            None => Ok(()),
        }
    }

    /// Runs the batch in this process and delivers its results. Other processes send control requests through the
    /// mailbox in the batch directory.
    pub fn run<'f>(
        self,
        observer: &'f mut dyn BatchObserver,
        reporter: Box<dyn ResultReporter>,
        shutdown: &'f mut ShutdownReceiver,
    ) -> BatchFuture<'f>
    where
        'a: 'f,
    {
        Box::pin(async move {
            let directory = self.directory;
            let committer = self.local_committer();
            let (sink_thread, kernel_outputs) = self.start_delivering_sinks(&committer, reporter)?;
            let (request_sender, requests) = RequestSender::channel();
            let batch_future = self.drive(observer, sink_thread, committer.versions.clone(), requests, shutdown);
            let report = mailbox::serve_during(directory.path(), request_sender, batch_future).await?;
            Ok(commit_and_report_outputs(report, kernel_outputs, &committer))
        })
    }

    /// Runs a detached batch on the leader of its manager replicas. Results stay in the replicated log.
    pub fn run_as_leader<'f>(
        self,
        observer: &'f mut dyn BatchObserver,
        requests: mpsc::Receiver<RequestEnvelope>,
    ) -> BatchFuture<'f>
    where
        'a: 'f,
    {
        Box::pin(async move {
            let committer = self.create_committer(None);
            let sink_thread = SinkThread::start(
                self.create_deferred_sinks(&committer)?,
                Box::new(NoopReporter),
                None,
                self.directory,
            )?;
            self.drive(observer, sink_thread, committer.versions.clone(), requests, &mut ShutdownReceiver::channel().1)
                .await
        })
    }

    /// Delivers the results of a detached batch as they are downloaded.
    pub fn download<'f>(
        mut self,
        observer: &'f mut dyn BatchObserver,
        reporter: Box<dyn ResultReporter>,
        downloads: mpsc::Receiver<DownloadEvent>,
        shutdown: &'f mut ShutdownReceiver,
    ) -> BatchFuture<'f>
    where
        'a: 'f,
    {
        Box::pin(async move {
            let committer = self.local_committer();
            let (mut sink_thread, kernel_outputs) = self.start_delivering_sinks(&committer, reporter)?;
            self.restore_tasks();
            self.recovered
                .unfinished_attempts()
                .for_each(|(attempt, task)| sink_thread.on_attempt_started(attempt, task));
            let config = ManagerConfig { is_follower: true, ..self.manager_config() };
            let job_tasks = self.jobs.iter().map(|job| job.tasks.to_job_tasks()).collect();
            let manager = Manager::resumed(config, self.recovered);
            let batch_core = BatchCore::new(manager, &self.host_names, self.directory, sink_thread, observer);
            let mut initial_events: Vec<ManagerEvent> =
                (0..self.host_names.len() as u32).map(|id| ManagerEvent::HostStarting { host: HostId(id) }).collect();
            initial_events.push(ManagerEvent::Submit(self.jobs.into_iter().map(|job| job.spec).collect()));
            initial_events.extend(self.value_sources.iter().map(|(job, _)| ManagerEvent::Close { job: *job }));
            let follower = JournalFollower::new(batch_core, job_tasks, committer.versions.clone());
            let report = follower.run(initial_events, downloads, shutdown).await;
            Ok(commit_and_report_outputs(report, kernel_outputs, &committer))
        })
    }

    /// Reads all remaining values into the journal, so that a manager on another machine can run the batch.
    pub async fn journal_remaining_values(mut self) -> Result<(), Error> {
        self.start_epoch().await?;
        let journal = self.directory.journal();
        for (job, source) in self.value_sources {
            let mut task_count = self.recovered.count_tasks_with_values(job);
            for values in source.skip_journaled(self.recovered.fingerprints(job))? {
                let values = values?;
                feed::check_task(task_count, &values)?;
                journal.append([JournalEntry::ValuesRead { task: TaskId { job, index: task_count }, values }], None);
                task_count += 1;
            }
            let records = [ManagerRecord::JobGrown { job, task_count }, ManagerRecord::JobClosed { job }];
            journal.append(records.map(|record| JournalEntry::Manager { record, at_ms: now_ms() }), None);
        }
        Ok(journal.commit().await?)
    }

    /// Recreates the tasks whose values are in the journal, and updates the task count of their jobs.
    fn restore_tasks(&mut self) {
        for (job, _) in &self.value_sources {
            if let PreparedJob { spec, tasks: PreparedTasks::Command(tasks) } = &mut self.jobs[job.0 as usize] {
                spec.task_count = feed::restore_tasks(*job, tasks, &mut self.recovered);
            }
        }
    }

    /// Starts the threads that read values, and returns the channel on which they report new tasks.
    fn start_feeds(&mut self) -> Result<mpsc::Receiver<FeedEvent>, Error> {
        let (sender, feed_events) = mpsc::channel(FEED_CHANNEL_CAPACITY);
        for (job, source) in std::mem::take(&mut self.value_sources) {
            if let PreparedTasks::Command(tasks) = &self.jobs[job.0 as usize].tasks {
                let fingerprints = self.recovered.fingerprints(job).to_vec();
                feed::spawn(job, Arc::clone(tasks), source, fingerprints, self.directory, sender.clone())?;
            }
        }
        Ok(self.options.part_receiver.take().map_or(feed_events, |receiver| receiver.events))
    }

    /// Commits a new epoch. This must happen before the manager takes any other action.
    async fn start_epoch(&mut self) -> Result<(), Error> {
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

    /// Starts a new epoch, builds the manager and its driver, and runs the batch until it finishes or is stopped.
    async fn drive(
        mut self,
        observer: &mut dyn BatchObserver,
        sink_thread: SinkThread,
        committed_versions: SharedVersionIndex,
        requests: mpsc::Receiver<RequestEnvelope>,
        shutdown: &mut ShutdownReceiver,
    ) -> Result<RunReport, Error> {
        self.restore_tasks();
        self.start_epoch().await?;
        let live_backlog = sink_thread.live_backlog();
        let feed_events = self.start_feeds()?;
        let (specs, job_tasks): (Vec<_>, Vec<_>) =
            self.jobs.iter().map(|job| (job.spec.clone(), job.tasks.to_job_tasks())).unzip();
        let service_versions = ServiceVersions::restore(self.batch, self.directory, &self.recovered, &job_tasks);
        let has_task_identities =
            specs.iter().zip(&job_tasks).any(|(spec, tasks)| spec.task_count > 0 && tasks.identity(0).is_some());
        self.snapshot
            .iter_mut()
            .for_each(|snapshot| snapshot.record_python_environment_hash(self.batch, self.directory.path()));
        self.options.reuse.register_current_batch(self.batch, self.directory.path(), self.snapshot.as_mut().ok());
        let snapshot = std::mem::replace(&mut self.snapshot, Ok(InputSnapshot::default()));
        let staging = TaskStaging::new(
            self.batch.root.clone(),
            self.directory,
            snapshot,
            committed_versions,
            has_task_identities,
        );
        let checkpoints = staging.checkpoints().clone();
        let config = self.manager_config();
        let is_cancelled = self.recovered.is_cancel_requested;
        let added_host_requests = self.recovered.added_hosts.iter().map(|host| host.request).collect();
        let warnings = std::mem::take(&mut self.recovered.warnings);
        let manager = Manager::resumed(config.clone(), std::mem::take(&mut self.recovered));
        let batch_core = BatchCore::new(manager, &self.host_names, self.directory, sink_thread, observer);
        let (host_event_sender, host_events) = mpsc::channel(HOST_EVENT_CAPACITY);
        let hosts = self.create_host_supervisors(
            batch_core.clock(),
            live_backlog,
            &config,
            checkpoints,
            host_event_sender,
            added_host_requests,
        )?;
        let settings = DriverSettings {
            tick_interval: self.scheduler.tick,
            stop_timeout: self.stop_timeout(),
            has_single_output: self.batch.jobs.iter().any(|job| matches!(job.run, RunSpec::Kernel(_))),
            has_checkpoints: self.batch.has_checkpoints(),
            keeps_order: self.batch.output.mode.keeps_order(),
            reuse_cache: self.options.reuse,
            naming: self.naming,
        };
        drop(self.jobs);
        let jobs = DriverJobs { job_tasks, staging, services: service_versions };
        let driver_inputs = DriverInputs { host_events, feed_events, requests };
        Ok(BatchDriver::new(batch_core, self.directory, settings, jobs, hosts, driver_inputs, warnings)
            .run(specs, is_cancelled, shutdown)
            .await)
    }

    /// Returns the maximum time that stopping the batch takes. Services stop one after another, after all other tasks.
    fn stop_timeout(&self) -> Duration {
        let services = self.batch.jobs.iter().filter_map(|job| job.service.as_ref());
        let margin = if self.batch.has_checkpoints() { CHECKPOINT_TIMEOUT } else { STOP_MARGIN };
        self.batch.settings.kill_after + margin + services.map(|service| service.stop_timeout).sum::<Duration>()
    }

    /// Opens the value lists of a job, unless all values are in the journal. Also returns the number of tasks, if it is
    /// known.
    fn open_value_source(&self, lists: &ValueLists, job: JobId) -> Result<(ValueFeedSource, Option<u64>), Error> {
        let is_closed = self.recovered.is_closed(job) && !SavedPipe::is_incomplete(self.directory.path());
        jobs::check_split_file(self.batch, job)?;
        if is_closed && lists.is_streamed() {
            return Ok((ValueFeedSource::Closed, None));
        }
        if lists.split_rules.is_some() {
            let last_chunk = self.recovered.last_values(job).and_then(InputChunk::from_values);
            let saved_pipe = self.directory.saved_pipe();
            let unfinished_chunks = self.recovered.retained_values(job).filter_map(InputChunk::from_values);
            if let Some(saved_pipe) = saved_pipe {
                saved_pipe.restore_chunks(last_chunk.as_ref(), unfinished_chunks);
            }
            return Ok((
                ValueFeedSource::Continued(values::read_chunks(
                    lists,
                    &self.batch.working_dir,
                    saved_pipe,
                    last_chunk,
                )?),
                None,
            ));
        }
        let opened_lists =
            values::open(lists, &self.batch.working_dir, self.directory.saved_pipe(), &self.options.on_warning)?;
        match opened_lists.early_error {
            Some(error) => Err(error.into()),
            None if is_closed => Ok((ValueFeedSource::Closed, opened_lists.task_count)),
            None => Ok((ValueFeedSource::FromStart(opened_lists.values), opened_lists.task_count)),
        }
    }
}

fn job_display_info(jobs: &[PreparedJob]) -> Vec<JobDisplayInfo> {
    jobs.iter().map(|job| JobDisplayInfo { name: job.spec.name.clone(), group_size: job.spec.group_size }).collect()
}

/// Commits a kernel's outputs if the batch ran to completion, and adds the outputs of all tasks to the report.
fn commit_and_report_outputs(
    mut report: RunReport,
    kernel_outputs: Option<KernelOutputs>,
    committer: &Committer,
) -> RunReport {
    let completion = report.completion.filter(|completion| {
        completion.reason == FinishReason::Done && report.sink_reports.is_some() && report.shutdown_reason.is_none()
    });
    match (completion, kernel_outputs) {
        (Some(completion), Some(kernel_outputs)) => {
            let task = TaskId { job: JobId(0), index: 0 };
            let prefix_len = 0;
            report.output_files = kernel_outputs
                .finish(prefix_len)
                .and_then(|changes| committer.commit_changes(task, changes))
                .map(|commit| {
                    // If tasks are missing from the output, the user may retry them. Only then must the journal record
                    // that this batch wrote the output files, so that the retry replaces them instead of treating them
                    // as local edits.
                    if completion.failed + completion.cancelled > 0 {
                        committer.publish_and_journal(task, &commit);
                    } else {
                        committer.publish(task, &commit);
                    }
                    commit.files.iter().map(|file| path_from_bytes(&file.path).to_owned()).collect()
                });
        }
        (Some(_), None) => report.output_files = Ok(committer.versions.lock().project_file_paths()),
        (None, _) => {}
    }
    report.output_report = OutputReport::new(
        &committer.versions.lock(),
        &committer.project.root,
        completion.is_some() && report.output_files.is_ok(),
    );
    report
}
