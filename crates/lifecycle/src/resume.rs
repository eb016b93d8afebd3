//! Opens an interrupted or failed batch to continue it.

use std::fs::File;

use titan_config::Error;
use titan_config::cluster::slots::{Jobs, Slots};
use titan_config::text::printable;
use titan_manager::FinishReason;
use titan_manager::journal::RecoveredState;
use titan_proto::id::JobId;
use titan_spec::batch::{Batch, JobValues};
use titan_spec::hosts::{HostSelection, Reselection};
use titan_store::StoredBatch;
use titan_store::dir::BatchDir;
use titan_store::end_marker::{BatchLifecycle, EndMarker};
use titan_store::owner::BatchOwner;
use titan_store::saved_pipe::SavedPipe;
use titan_store::values::read_error;

use crate::error::LifecycleError;
use crate::handle::BatchHandle;
use crate::inputs::{self, InputVersion};
use crate::limits::TaskLimits;
use crate::run::{OpenBatch, RunMode};
use crate::{environment, kernel, known_hosts, overlap, records, related_batches};

#[derive(Debug, Default)]
pub struct ResumeOptions {
    /// Whether to run the failed tasks again.
    pub retry_failed: bool,
    /// The version of the shared inputs to use. Defaults to the old version, or with `retry_failed` to the new version,
    /// because a retry usually follows a fix.
    pub inputs: Option<InputVersion>,
    /// A file with the remaining values of a batch that was interrupted while it was reading its values from a pipe.
    pub more_values: Option<File>,
    /// Hosts to use instead of the batch's original hosts.
    pub hosts: Option<HostSelection>,
    /// The `--jobs` option, which overrides the number of slots on each of the batch's original hosts.
    pub jobs: Option<Jobs>,
    pub limits: TaskLimits,
    /// Whether local tasks may get other environment variables than the batch started with.
    pub accepts_new_env: bool,
}

pub enum ResumeOutcome {
    /// There is nothing left to run or to deliver.
    Finished(EndMarker),
    Open(Box<OpenBatch>),
}

impl BatchHandle {
    /// Opens the batch to run its remaining tasks. `adjust_batch` may change the batch's settings for this run.
    pub fn resume(
        &self,
        options: ResumeOptions,
        adjust_batch: &dyn Fn(&mut Batch) -> Result<(), Error>,
    ) -> Result<ResumeOutcome, LifecycleError> {
        let Self { stored, frontend } = self;
        if self.is_detached() {
            return Err(LifecycleError::CannotResumeDetached(Box::new(stored.clone())));
        }
        let store = self.store();
        let mut open_batch = OpenBatch::from_existing(
            self,
            store.open(stored, &|legacy| frontend.convert_legacy(legacy))?,
            RunMode::Resumed,
        );
        let OpenBatch { batch, directory, recovered, engine_options, .. } = &mut open_batch;
        if batch.is_embedded() {
            return Err(LifecycleError::Embedded { operation: "resume", batch: Box::new(stored.clone()) });
        }
        let counts = recovered.counts();
        let has_remaining_work = |end_marker: &EndMarker| {
            let can_retry = end_marker.state != BatchLifecycle::Cancelled && counts.completed < counts.total;
            (options.retry_failed && can_retry) || stored.has_unprinted_results()
        };
        if let Some(end_marker) = EndMarker::read(&stored.path).filter(|end_marker| !has_remaining_work(end_marker)) {
            return Ok(ResumeOutcome::Finished(end_marker));
        }
        if options.more_values.is_some() && !SavedPipe::is_incomplete(directory.path()) {
            return Err(LifecycleError::NoInterruptedPipe(stored.id.clone()));
        }
        directory.restore_lost_additions(batch, recovered).map_err(Error::from)?;
        adjust_batch(batch)?;
        // Only a cancelled batch has unprinted results, and its `--on-finish` command already ran when it was
        // cancelled.
        if batch.output.on_finish.is_some() && stored.has_unprinted_results() {
            batch.output.on_finish = None;
        }
        self.check_project_dirs(batch, "resume")?;
        if !recovered.is_cancel_requested {
            overlap::check_batch_file(batch, Some(&stored.id), &store, frontend)?;
        }
        let previous_hosts = batch.cluster.hosts.clone();
        let was_local = batch.cluster.is_local();
        match options.hosts {
            Some(hosts) => hosts.apply_to(batch),
            None => {
                self.reselect_hosts(batch, options.jobs)?;
                batch.add_hosts(&recovered.added_hosts);
            }
        }
        batch.place_local_jobs();
        let settled_count = if options.retry_failed { counts.completed } else { counts.completed + counts.failed };
        let runs_tasks = counts.is_growing || counts.total == 0 || settled_count < counts.total;
        if options.accepts_new_env {
            environment::record(batch, directory).map_err(LifecycleError::Write)?;
        } else if runs_tasks && !recovered.is_cancel_requested {
            let command =
                stored.resume_command(if options.retry_failed { " --retry-failed --new-env" } else { " --new-env" });
            environment::check_unchanged(batch, directory, command).map_err(Error::from)?;
        }
        let default_version = if options.retry_failed { InputVersion::New } else { InputVersion::Old };
        let input_version = options.inputs.unwrap_or(default_version);
        if was_local && !batch.cluster.is_local() {
            inputs::check_first_remote_host(batch, directory.path(), input_version)?;
        }
        let known_hosts =
            known_hosts::record(directory.path(), &previous_hosts, &batch.cluster.hosts).map_err(Error::from)?;
        let retired_hosts = known_hosts::retired(known_hosts, batch, recovered);
        titan_report::check_output_paths(&batch.output, &batch.working_dir)?;
        reopen_pipe(batch, directory, recovered, options.more_values)?;
        kernel::check_resumed(batch, directory.path())?;
        engine_options.record = records::open_for_resume(batch, &store, &**frontend);
        inputs::select_version(batch, directory, recovered, input_version, &**frontend)?;
        inputs::handle_edited_outputs(batch, directory, recovered, options.inputs, &**frontend)?;
        options.limits.store(self, batch, recovered)?;
        if stored.is_continued() {
            frontend.warn_about(
                batch,
                "warning: a later batch has continued this job log; its tasks may be run or printed again",
            );
        }
        related_batches::warn_about_newer_runs(batch, &store, &stored.id, &**frontend);
        engine_options.retired_hosts = retired_hosts;
        engine_options.should_retry_failed = options.retry_failed && !recovered.is_cancel_requested;
        Ok(ResumeOutcome::Open(Box::new(open_batch)))
    }

    /// Rereads the cluster file, because the user may have edited it to fix a failing host.
    fn reselect_hosts(&self, batch: &mut Batch, jobs: Option<Jobs>) -> Result<(), LifecycleError> {
        match HostSelection::reselect(batch, jobs)? {
            Reselection::Selected(hosts) => {
                hosts.apply_to(batch);
                return Ok(());
            }
            Reselection::FileMissing(file) => {
                let file = printable(&file.to_string_lossy());
                self.frontend
                    .notice(batch, &format!("{file} no longer exists: resuming the batch with its previous hosts"));
            }
            Reselection::NotApplicable => {}
        }
        for host in &mut batch.cluster.hosts {
            host.slots = jobs.map_or(host.slots, Slots::Jobs);
        }
        Ok(())
    }
}

/// Returns true if a batch is unfinished, but not running, detached or continued by another batch. With `retry_failed`,
/// it may also have finished with tasks to retry.
pub fn can_resume_by_default(batch: &StoredBatch, retry_failed: bool) -> bool {
    let is_idle = matches!(BatchOwner::detect(&batch.path), BatchOwner::Unowned);
    let has_tasks_to_retry = |EndMarker { state, completion, .. }: EndMarker| {
        let has_failures =
            state == BatchLifecycle::Failed || completion.reason == FinishReason::DoneWithInheritedFailures;
        retry_failed && has_failures && completion.failed + completion.cancelled > 0
    };
    is_idle
        && !batch.is_continued()
        && EndMarker::read(&batch.path).is_none_or(has_tasks_to_retry)
        && !batch.is_embedded()
}

/// Reopens the saved copy of the pipe from which the batch read its values. Does nothing if the batch had no such pipe,
/// or if the journal already contains all of the values.
fn reopen_pipe(
    batch: &Batch,
    directory: &BatchDir,
    recovered: &RecoveredState,
    more_values: Option<File>,
) -> Result<(), Error> {
    let lists_and_job = batch.jobs.iter().zip(0..).find_map(|(job, index)| match &job.values {
        JobValues::Lists(lists) => Some((lists, JobId(index))),
        _ => None,
    });
    let Some((lists, job)) = lists_and_job else { return Ok(()) };
    let has_all_values = recovered.is_closed(job) && !SavedPipe::is_incomplete(directory.path());
    if has_all_values {
        return Ok(());
    }
    let Some(pipe_name) = lists.pipe_name() else { return Ok(()) };
    directory.reopen_pipe(lists, more_values).map_err(|error| read_error(pipe_name, &error))
}
