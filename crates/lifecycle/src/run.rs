//! Runs an open batch, and records its outcome.

use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use titan_control::client::BatchClient;
use titan_engine::driver::{BatchDisposition, RunReport};
use titan_engine::on_finish;
use titan_engine::outcome::{self, BatchOutcome};
use titan_engine::run::plan::PlanOptions;
use titan_engine::run::{EngineOptions, PreparedBatch};
use titan_engine::summary::{DeliverySummary, RunSummary};
use titan_engine::tally::files::FileSummary;
use titan_manager::journal::RecoveredState;
use titan_project::environment::InstallReporter;
use titan_project::report::ResultError;
use titan_spec::batch::Batch;
use titan_store::detached::DetachRecord;
use titan_store::dir::{BatchDir, OpenedBatch};
use titan_store::host_status::HostStatus;
use titan_store::mailbox::wait_for_cancel;
use titan_store::naming::TaskNaming;
use titan_store::shutdown::{ShutdownReason, ShutdownReceiver};
use titan_store::unfetched::UnfetchedList;

use crate::error::{LifecycleError, LifecycleStep};
use crate::frontend::{MessageLevel, Presenter};
use crate::handle::BatchHandle;
use crate::logs::{LogMode, TaskLogs};
use crate::monitor::BatchMonitor;

/// How this process runs the batch that it has opened.
#[derive(Debug)]
pub enum RunMode {
    /// This process created the batch, and stores it so that it can be resumed.
    New,
    /// The batch is new, has no journal, and ends when this process exits.
    Ephemeral,
    /// An earlier process started the batch.
    Resumed,
    /// The batch is detached, and this process downloads its results.
    Download(Box<DetachRecord>),
}

/// A batch whose directory this process has locked.
pub struct OpenBatch {
    pub handle: BatchHandle,
    pub batch: Batch,
    pub directory: BatchDir,
    /// The state recovered from the journal.
    pub recovered: RecoveredState,
    pub mode: RunMode,
    pub(crate) log_mode: LogMode,
    pub(crate) engine_options: EngineOptions,
    /// Whether a download only saves what is left of the batch's log.
    pub(crate) is_recovery: bool,
}

/// A batch that is ready to run: its tasks are restored, but no host has been contacted yet.
pub struct BatchRun<'a> {
    pub handle: &'a BatchHandle,
    pub mode: &'a RunMode,
    pub prepared: PreparedBatch<'a>,
    /// Whether this run retries the tasks that failed in earlier runs.
    pub retry_failed: bool,
    log_mode: LogMode,
    is_recovery: bool,
}

/// A future that is boxed so that it is compiled here, instead of in each front end.
pub type RunFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, LifecycleError>> + 'a>>;

/// The result of a run. A run that hits a local write error returns a [`LifecycleError`] instead.
#[derive(Debug)]
pub struct FinishedRun {
    pub outcome: BatchOutcome,
    pub run_report: RunReport,
}

impl OpenBatch {
    /// Wraps a batch that an earlier process started.
    pub(crate) fn from_existing(handle: &BatchHandle, opened: OpenedBatch, mode: RunMode) -> Self {
        Self {
            handle: handle.clone(),
            batch: opened.specification.batch,
            directory: opened.directory,
            recovered: opened.recovered,
            mode,
            log_mode: LogMode::Resume,
            engine_options: EngineOptions::default(),
            is_recovery: false,
        }
    }

    /// Restores the tasks. This consumes the recovered state, so it must be called only once.
    pub fn prepare(&mut self) -> Result<BatchRun<'_>, LifecycleError> {
        let recovered = std::mem::take(&mut self.recovered);
        let mut options = std::mem::take(&mut self.engine_options);
        if !self.batch.output.verbosity.is_quiet() {
            let frontend = Arc::clone(&self.handle.frontend);
            options.on_warning = Arc::new(move |message| frontend.warn(message));
        }
        let retry_failed = options.should_retry_failed;
        let prepared = match self.mode {
            RunMode::Download(_) => PreparedBatch::for_download(&self.batch, &self.directory, recovered)?,
            _ => PreparedBatch::new(&self.batch, &self.directory, recovered, options)?,
        };
        Ok(BatchRun {
            handle: &self.handle,
            mode: &self.mode,
            prepared,
            retry_failed,
            log_mode: self.log_mode,
            is_recovery: self.is_recovery,
        })
    }
}

impl<'a> BatchRun<'a> {
    /// Returns a monitor for the run's presenter.
    pub fn monitor(&self) -> BatchMonitor {
        let mut monitor = BatchMonitor::new(&self.prepared, !matches!(self.mode, RunMode::Ephemeral));
        if let RunMode::Download(_) = self.mode {
            // Assume that hosts are healthy until the batch's remote manager reports otherwise.
            for host in &mut monitor.tally.hosts {
                host.state = HostStatus::Healthy;
            }
        }
        monitor
    }

    /// Runs the batch, or downloads its results, until it finishes, is detached or is stopped.
    pub fn execute(
        mut self,
        presenter: &'a mut dyn Presenter,
        mut shutdown: ShutdownReceiver,
    ) -> RunFuture<'a, FinishedRun> {
        Box::pin(async move {
            self.set_up(/* is_detached */ false, presenter, &mut shutdown).await?;
            let Self { handle, mode, prepared, retry_failed, log_mode, is_recovery } = self;
            let client = BatchClient::new(&handle.stored);
            let finalizer = RunFinalizer {
                handle,
                client: client.clone(),
                mode,
                batch: prepared.batch(),
                directory: prepared.directory(),
                is_first_run: prepared.is_new(),
                is_recovery,
                naming: Arc::clone(prepared.naming()),
            };
            let had_retained_files = prepared.recovered().has_retained_files;
            let had_repeated_tasks = prepared.recovered().has_repeated_tasks;
            let lost_results = prepared.recovered().warnings.lost_results.clone();
            let task_logs = TaskLogs::open(&prepared, log_mode, retry_failed).map_err(titan_config::Error::from)?;
            let reporter = task_logs.wrap(presenter.take_reporter()?);
            let mut run_report = match mode {
                RunMode::Download(detach_record) => {
                    let client = if is_recovery { client.for_recovery() } else { client };
                    client.download(detach_record, prepared, presenter.observer(), reporter, &mut shutdown).await?
                }
                _ => prepared.run(presenter.observer(), reporter, &mut shutdown).await?,
            };
            drop(shutdown);
            presenter.clear();
            run_report.has_retained_files |= had_retained_files;
            run_report.has_repeated_tasks |= had_repeated_tasks;
            if let Some((host, reason)) = lost_results.or(run_report.lost_results.take()) {
                let host = presenter.tally().host_name(host).to_owned();
                run_report.output_report.errors.push(ResultError::LostOnHost { host, reason });
            }
            if presenter.has_panicked() {
                // Report only the panic, because it probably caused any other errors.
                run_report.shutdown_reason = Some(ShutdownReason::Bug);
                run_report.write_error = None;
            }
            finalizer.finalize(run_report, presenter).await
        })
    }

    /// Installs the environments of the jobs, and applies the plan of a new batch with `--reuse`. A new
    /// batch is discarded if that fails.
    pub(crate) async fn set_up(
        &mut self,
        is_detached: bool,
        presenter: &dyn Presenter,
        shutdown: &mut ShutdownReceiver,
    ) -> Result<(), LifecycleError> {
        let result = match self.mode {
            RunMode::Download(_) => Ok(()),
            _ => self.install_and_plan(is_detached, presenter, shutdown).await,
        };
        match (&result, self.mode) {
            // The process that has sent the request records the cancellation.
            (Err(LifecycleError::CancelledDuringHandover(_)), _) => self.prepared.directory().keep(),
            (Err(_), RunMode::New) => self.prepared.directory().discard(),
            _ => {}
        }
        result
    }

    async fn install_and_plan(
        &mut self,
        is_detached: bool,
        presenter: &dyn Presenter,
        shutdown: &mut ShutdownReceiver,
    ) -> Result<(), LifecycleError> {
        let on_info = |message: &str| presenter.show(MessageLevel::Info, message);
        let on_warning = |message: &str| presenter.show(MessageLevel::Warning, message);
        let reporter = InstallReporter { progress: &on_info, warn: &on_warning };
        tokio::select! {
            biased;
            result = self.prepared.install_environments(reporter) => result?,
            reason = shutdown.next() => {
                return Err(self.handle.interrupted_error(LifecycleStep::InstallEnvironments, reason));
            }
            () = wait_for_cancel(&self.handle.stored.path) => {
                if is_detached {
                    return Err(LifecycleError::CancelledDuringHandover(self.handle.stored.id.clone()));
                }
                self.prepared.cancel_at_start();
                return Ok(());
            }
        }
        if !self.prepared.reuse().is_enabled() || !self.prepared.is_new() {
            return Ok(());
        }
        let plan = tokio::select! {
            plan = self.prepared.plan(PlanOptions { is_detached, is_dry_run: false }) => plan?,
            reason = shutdown.next() => return Err(self.handle.interrupted_error(LifecycleStep::Plan, reason)),
        };
        self.prepared.check_accepted(&plan).map_err(titan_config::Error::from)?;
        for line in self.prepared.explain(&plan) {
            on_info(&line);
        }
        Ok(self.prepared.apply_plan(plan).await?)
    }
}

/// Records and publishes the outcome of a run after its event loop has exited.
struct RunFinalizer<'a> {
    handle: &'a BatchHandle,
    /// Shares the connections of a download.
    client: BatchClient,
    mode: &'a RunMode,
    batch: &'a Batch,
    directory: &'a BatchDir,
    /// Whether no manager has run the batch before.
    is_first_run: bool,
    is_recovery: bool,
    naming: Arc<TaskNaming>,
}

impl RunFinalizer<'_> {
    async fn finalize(
        self,
        mut run_report: RunReport,
        presenter: &dyn Presenter,
    ) -> Result<FinishedRun, LifecycleError> {
        if let RunMode::Download(detach_record) = self.mode {
            self.finalize_download(detach_record, &mut run_report)?;
        }
        if run_report.disposition == BatchDisposition::Detached {
            return Ok(FinishedRun { outcome: BatchOutcome::Detached, run_report });
        }
        let output_report = std::mem::take(&mut run_report.output_report);
        let file_summary = FileSummary::after_run(
            self.directory,
            self.batch,
            run_report.has_retained_files || run_report.has_repeated_tasks,
            output_report,
        )
        .await;
        run_report.has_wrong_results = !file_summary.errors().is_empty();
        let outcome = BatchOutcome::from_report(&run_report);
        // Only the first run can establish this, because a host may have been usable in an earlier run.
        let hosts_never_usable =
            self.is_first_run && presenter.tally().current_hosts().all(|(_, host)| host.has_permanent_error);
        let exit_record = outcome::exit_record(&run_report, hosts_never_usable);
        if let Some((exit, state)) = exit_record
            && !matches!(self.mode, RunMode::Ephemeral)
        {
            self.directory.record_exit(exit, state).map_err(LifecycleError::Write)?;
            let has_only_completed_tasks = exit.completion.failed + exit.completion.cancelled == 0;
            if has_only_completed_tasks && !run_report.has_retained_files && !self.batch.has_checkpoints() {
                UnfetchedList::save_without_remote_files(self.directory.path());
            }
        } else if run_report.write_error.is_some() && matches!(self.mode, RunMode::New | RunMode::Resumed) {
            self.directory.record_stop();
        }
        self.handle.record_results(self.batch);
        let should_list_outputs = run_report.shutdown_reason.is_none() && run_report.write_error.is_none();
        let has_kernel = self.batch.jobs.iter().any(|job| !job.is_command());
        let output_paths =
            if should_list_outputs { run_report.output_files.as_deref().unwrap_or_default() } else { &[] };
        let summary = RunSummary {
            batch_id: self.directory.id().as_str(),
            batch_name: &self.batch.name,
            outcome,
            completion: run_report.completion,
            totals: &run_report.totals,
            tally: presenter.tally(),
            naming: &self.naming,
            ended_at: Instant::now(),
            delivery: Some(DeliverySummary {
                kernel_report: run_report.sink_reports.as_deref().and_then(<[_]>::first),
                encoding_time: if has_kernel { run_report.output_finish_time } else { Duration::ZERO },
                output_paths,
                files: &file_summary,
            }),
        };
        presenter.show_outcome(&summary, &run_report, exit_record.is_some_and(|(exit, _)| exit.is_final));
        let publish_result = self.publish_summary(&summary, &run_report, presenter).await;
        if let RunMode::Download(detach_record) = self.mode {
            self.handle.remove_from_hosts(&self.client, detach_record).await;
        }
        let result = publish_result
            .and_then(|()| run_report.take_local_error().map_or(Ok(()), |error| Err(LifecycleError::Write(error))));
        let exit_code = result.as_ref().map_or_else(LifecycleError::exit_code, |()| outcome.exit_code());
        let final_reports_result = titan_report::write_final_reports(self.batch, self.directory, exit_code);
        result?;
        final_reports_result?;
        Ok(FinishedRun { outcome, run_report })
    }

    /// Handles the outcome of downloading a detached batch.
    ///
    /// If the hosts have lost the batch, releases its detach record and fails. Also fails if a result could not be
    /// written. Marks an interrupted download as detached, so that the batch stays on its hosts.
    fn finalize_download(
        &self,
        detach_record: &DetachRecord,
        run_report: &mut RunReport,
    ) -> Result<(), LifecycleError> {
        let batch = Box::new(self.handle.stored.clone());
        if run_report.disposition == BatchDisposition::Lost {
            self.directory.record_lost_entries().map_err(LifecycleError::Write)?;
            // A recovery must first stop the surviving replicas.
            if !self.is_recovery {
                detach_record.release(self.directory.path(), &[]);
            }
            return Err(LifecycleError::BatchLost { batch, is_adopted: detach_record.adopted_id.is_some() });
        }
        if let Some(source) = run_report.take_local_error() {
            return Err(LifecycleError::Download { batch, source });
        }
        if run_report.shutdown_reason.is_some() {
            run_report.disposition = BatchDisposition::Detached;
        }
        Ok(())
    }

    /// Passes the summary to `--on-finish`, and prints it for `--json`.
    async fn publish_summary(
        &self,
        summary: &RunSummary<'_>,
        run_report: &RunReport,
        presenter: &dyn Presenter,
    ) -> Result<(), LifecycleError> {
        let output = &self.batch.output;
        // The remote manager of a detached batch has already run the `--on-finish` command. The command must not run
        // for an interrupted batch either, because that batch has not finished.
        let should_run_hook = !matches!(self.mode, RunMode::Download(_)) && run_report.shutdown_reason.is_none();
        if should_run_hook
            && let Some(command) = &output.on_finish
            && let Err(error) = on_finish::run(command, &self.batch.working_dir, &summary.to_json()).await
        {
            presenter.show(MessageLevel::Critical, &format!("warning: {error}"));
            presenter.clear();
        }
        if output.json && summary.outcome != BatchOutcome::BrokenPipe && !run_report.is_output_partial {
            self.handle.frontend.print(&summary.to_json()).map_err(LifecycleError::Stdout)?;
        }
        Ok(())
    }
}
