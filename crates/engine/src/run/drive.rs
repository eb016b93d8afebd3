//! Runs a prepared batch: in this process, on the leader of a detached batch, or as a download of its results.

use std::time::Duration;

use titan_config::Error;
use titan_manager::{FinishReason, HostId, ManagerConfig, ManagerEvent};
use titan_project::commit::Committer;
use titan_project::files::SharedVersionIndex;
use titan_project::report::OutputReport;
use titan_project::staging::InputStager;
use titan_proto::id::{JobId, TaskId};
use titan_spec::batch::{Batch, RunSpec};
use titan_store::dir::BatchDir;
use titan_store::journal::RecoveryScope;
use titan_store::request::{RequestEnvelope, RequestSender};
use titan_store::shutdown::ShutdownReceiver;
use titan_store::{job_durations, mailbox};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::temporary::{ResultFetcher, TemporaryOutputs};
use super::{BatchFuture, PreparedBatch};
use crate::driver::batch_core::BatchCore;
use crate::driver::fan_out::RowReads;
use crate::driver::follower::{DownloadEvent, JournalFollower};
use crate::driver::output_locations::OutputLocations;
use crate::driver::service_updates::ServiceVersions;
use crate::driver::staging::TaskStaging;
use crate::driver::{
    BatchDriver, BatchObserver, DriverInputs, DriverJobs, DriverSettings, HOST_EVENT_CAPACITY, RunReport,
};
use crate::sinks::deferred::NoopReporter;
use crate::sinks::outputs::KernelOutputs;
use crate::sinks::{ResultReporter, SinkThread};

/// Extra time to wait for the outcomes of stopped tasks after they were sent SIGKILL.
const STOP_MARGIN: Duration = Duration::from_secs(1);
/// Replaces [`STOP_MARGIN`] if stopped tasks need time to send their checkpoints.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(120);

impl<'a> PreparedBatch<'a> {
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
            let Self { batch, directory, .. } = self;
            let committer = self.local_committer();
            let (sink_thread, kernel_outputs) = self.start_delivering_sinks(&committer, reporter)?;
            let (request_sender, requests) = RequestSender::channel();
            let job_tasks = self.jobs.iter().map(|job| job.tasks.to_job_tasks()).collect();
            let check_rows = self.row_check(&committer.versions);
            let batch_future = self.drive(observer, sink_thread, committer.versions.clone(), requests, shutdown);
            let report = mailbox::serve_during(directory.path(), request_sender, batch_future).await?;
            save_durations(&report, batch, directory);
            let row_error = if has_run_to_end(&report) { check_rows() } else { None };
            if let Some(outputs) = TemporaryOutputs::at_end(&report, batch, job_tasks, directory, &committer).await {
                outputs.remove_consumed();
            }
            let mut report = commit_and_report_outputs(report, kernel_outputs, &committer, batch, directory).await;
            report.output_report.errors.extend(row_error);
            Ok(report)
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
        fetch_results: ResultFetcher<'f>,
        shutdown: &'f mut ShutdownReceiver,
    ) -> BatchFuture<'f>
    where
        'a: 'f,
    {
        Box::pin(async move {
            let committer = self.local_committer();
            let (mut sink_thread, kernel_outputs) = self.start_delivering_sinks(&committer, reporter)?;
            self.restore_tasks();
            for (attempt, task) in self.recovered.unfinished_attempts() {
                sink_thread.on_attempt_started(attempt, task);
            }
            let config = ManagerConfig { is_follower: true, ..self.manager_config() };
            let job_tasks: Vec<_> = self.jobs.iter().map(|job| job.tasks.to_job_tasks()).collect();
            let specs = self.job_specs(&committer.versions.lock().order);
            let rows = std::mem::take(&mut self.recovered.rows);
            let task_finished_at_ms = std::mem::take(&mut self.recovered.task_finished_at_ms);
            let batch_core =
                BatchCore::new(config, self.recovered, &self.host_names, self.directory, sink_thread, observer);
            let mut initial_events: Vec<ManagerEvent> =
                (0..self.host_names.len() as u32).map(|id| ManagerEvent::HostStarting { host: HostId(id) }).collect();
            initial_events.push(ManagerEvent::Submit(specs));
            initial_events.extend(self.value_sources.iter().map(|(job, _)| ManagerEvent::Close { job: *job }));
            let follower = JournalFollower::new(
                batch_core,
                job_tasks.clone(),
                committer.versions.clone(),
                self.skipped_jobs.clone(),
                rows,
                task_finished_at_ms,
            );
            let mut report = follower.run(initial_events, downloads, shutdown).await;
            save_durations(&report, self.batch, self.directory);
            if let Some(outputs) =
                TemporaryOutputs::at_end(&report, self.batch, job_tasks, self.directory, &committer).await
            {
                tokio::select! {
                    result = outputs.download_needed(&self.skipped_jobs, fetch_results) => result?,
                    reason = shutdown.next() => report.shutdown_reason = Some(reason),
                }
                outputs.remove_consumed();
            }
            Ok(commit_and_report_outputs(report, kernel_outputs, &committer, self.batch, self.directory).await)
        })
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
        let (feed_sender, feed_events) = self.start_feeds()?;
        let specs = self.job_specs(&committed_versions.lock().order);
        let job_tasks: Vec<_> = self.jobs.iter().map(|job| job.tasks.to_job_tasks()).collect();
        let service_versions = ServiceVersions::restore(self.batch, self.directory, &self.recovered, &job_tasks);
        let output_locations = OutputLocations::new(self.batch, committed_versions.clone());
        let staging = TaskStaging::new(self.input_stager(committed_versions), self.batch, self.directory);
        let checkpoints = staging.checkpoints().clone();
        let config = self.manager_config();
        let is_cancelled = self.recovered.is_cancel_requested;
        let added_host_requests = self.recovered.added_hosts.iter().map(|host| host.request).collect();
        let warnings = std::mem::take(&mut self.recovered.warnings);
        let recovered = std::mem::take(&mut self.recovered);
        let batch_core =
            BatchCore::new(config.clone(), recovered, &self.host_names, self.directory, sink_thread, observer);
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
            // The host of a detached batch is not the user's to keep awake.
            inhibits_sleep: self.batch.sleep_policy.inhibits_sleep
                && self.directory.journal().recovery_scope() == RecoveryScope::SameMachine,
            reuse_cache: self.reuse,
            naming: self.naming,
        };
        drop(self.jobs);
        let jobs = DriverJobs { job_tasks, staging, output_locations, services: service_versions };
        let driver_inputs = DriverInputs { host_events, feed_events, row_reads: RowReads::new(feed_sender), requests };
        Ok(BatchDriver::new(batch_core, self.directory, settings, jobs, hosts, driver_inputs, warnings)
            .run(specs, is_cancelled, shutdown)
            .await)
    }

    pub(super) fn input_stager(&self, versions: SharedVersionIndex) -> InputStager {
        let (snapshot, hasher) = (self.snapshot.clone(), self.hasher.for_task());
        InputStager::new(self.batch, self.directory, snapshot, &self.environments, versions, hasher, self.scope.clone())
    }

    /// Returns the maximum time that stopping the batch takes. Services stop one after another, after all other tasks.
    fn stop_timeout(&self) -> Duration {
        let services = self.batch.jobs.iter().filter_map(|job| job.service.as_ref());
        let margin = if self.batch.has_checkpoints() { CHECKPOINT_TIMEOUT } else { STOP_MARGIN };
        self.batch.settings.kill_after + margin + services.map(|service| service.stop_timeout).sum::<Duration>()
    }
}

/// Saves the jobs' durations for the next run. A single job, as with `--only`, must not hide those of a whole run.
fn save_durations(report: &RunReport, batch: &Batch, directory: &BatchDir) {
    if batch.jobs.len() < 2 || report.job_durations_us.is_empty() {
        return;
    }
    if let Err(error) = job_durations::write(directory.path(), &report.job_durations_us) {
        tracing::info!(%error, "cannot save the durations of the jobs");
    }
}

fn has_run_to_end(report: &RunReport) -> bool {
    report.completion.is_some_and(|completion| completion.reason.is_done())
        && report.sink_reports.is_some()
        && report.shutdown_reason.is_none()
}

/// Commits a kernel's outputs and applies the tasks' deletions if the batch has ended, and adds the outputs of all tasks to the report.
async fn commit_and_report_outputs(
    mut report: RunReport,
    kernel_outputs: Option<KernelOutputs>,
    committer: &Committer,
    batch: &Batch,
    directory: &BatchDir,
) -> RunReport {
    let completion = if has_run_to_end(&report) { report.completion } else { None };
    match (completion, kernel_outputs) {
        (Some(completion), Some(kernel_outputs)) => {
            let task = TaskId { job: JobId(0), index: 0 };
            let prefix_len = 0;
            let started_at = Instant::now();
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
                    commit.files.iter().map(|file| kernel_outputs.display_path(&file.path)).collect()
                });
            report.output_finish_time += started_at.elapsed();
        }
        (Some(_), None) => report.output_files = Ok(committer.versions.lock().project_file_paths()),
        (None, _) => {}
    }
    // A batch that halts or is cancelled has ended too.
    let has_ended = report.completion.is_some_and(|completion| completion.reason != FinishReason::NoWorkers)
        && report.shutdown_reason.is_none()
        && report.write_error.is_none();
    if has_ended && !batch.settings.keeps_old_files && committer.versions.lock().has_deletions() {
        // No file may be removed before the completion of the task that deleted it is durable.
        let result = directory.journal().commit().await.and_then(|()| committer.apply_deletions());
        report.output_files = result.and(report.output_files);
    }
    report.output_report = OutputReport::new(&committer.versions.lock(), batch, has_ended);
    report
}
