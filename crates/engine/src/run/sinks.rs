//! Creates the sinks of a batch. A sink receives the results of one job's tasks, and either delivers them to the user
//! or, in a detached batch, leaves them in the replicated log.

use std::io;
use std::sync::Arc;

use titan_project::commit::{Committer, ProjectContext};
use titan_project::files::SharedVersionIndex;
use titan_proto::id::JobId;
use titan_spec::batch::job::OutputTarget;
use titan_spec::batch::{BatchKind, RunSpec};
use titan_spec::order::TaskOrder;
use titan_store::detached::DetachRecord;

use super::{PreparedBatch, job_display_info};
use crate::sinks::command::{CommandSink, SinkContext};
use crate::sinks::deferred::DeferredSink;
use crate::sinks::kernel::KernelSink;
use crate::sinks::kernel_array::KernelArraySink;
use crate::sinks::outputs::KernelOutputs;
use crate::sinks::parts::PartsSink;
use crate::sinks::print::{Console, OutputPrinter};
use crate::sinks::retryable::RetryableValues;
use crate::sinks::{JobSink, ResultReporter, SinkThread};
use crate::tasks::spec::PreparedTasks;

impl PreparedBatch<'_> {
    /// Returns the committer that moves output files into the user's local project. It does not overwrite edits that
    /// were made after the batch started.
    pub(super) fn local_committer(&self) -> Arc<Committer> {
        self.create_committer(self.started_at_ms())
    }

    pub(super) fn started_at_ms(&self) -> Option<u64> {
        self.directory.to_stored().header.map(|header| header.started_at_ms)
    }

    /// `started_at_ms` is when the batch started. It is `None` on the leader of a detached batch, whose copy of the
    /// project has no user edits to protect.
    pub(super) fn create_committer(&self, started_at_ms: Option<u64>) -> Arc<Committer> {
        let mut committer =
            Committer::new(self.project_context(started_at_ms), self.restore_versions(), self.directory);
        committer.hasher = self.hasher.for_task();
        Arc::new(committer)
    }

    pub(super) fn project_context(&self, started_at_ms: Option<u64>) -> ProjectContext {
        let job_display_info = job_display_info(&self.jobs);
        let jobs_with_successors = self.batch.jobs_with_consumed_outputs();
        let outputs_become_shared_inputs = started_at_ms.is_some() && self.batch.has_downstream_shared_inputs();
        let is_detached_download = started_at_ms.is_some() && DetachRecord::read(self.directory.path()).is_some();
        // A job that collects results across runs needs them to stay.
        let has_accumulating_reader = self.batch.jobs.iter().any(|job| job.accumulates && !job.dependencies.is_empty());
        let has_record = matches!(self.batch.kind, BatchKind::File(_)) && !self.batch.settings.keeps_old_files;
        ProjectContext {
            old_outputs: (has_record && started_at_ms.is_some()).then(|| self.batch.old_outputs().clone()),
            accumulates: has_accumulating_reader,
            jobs_with_immediate_deletions: self.batch.jobs_with_immediate_deletions(),
            root: self.batch.root.clone(),
            batch_started_ms: started_at_ms,
            journal_repaired_ns: titan_store::journal::damage::repaired_at_ns(self.directory.path()),
            job_display_info,
            jobs_with_successors,
            outputs_become_shared_inputs,
            is_detached_download,
            edited_outputs: self.batch.edited_outputs().iter().map(|edit| (edit.path.clone(), edit.blob)).collect(),
        }
    }

    pub(super) fn restore_versions(&self) -> SharedVersionIndex {
        SharedVersionIndex::restore(self.task_order(), &self.recovered)
    }

    pub(super) fn task_order(&self) -> TaskOrder {
        let jobs = self.batch.jobs.iter().zip(self.jobs.iter().map(|job| job.spec.group_size));
        TaskOrder::new(jobs, &self.recovered.rows)
    }

    /// Starts the sinks that deliver all results. For a single kernel run, also returns the outputs that its tasks
    /// write together.
    pub(super) fn start_delivering_sinks(
        &self,
        committer: &Arc<Committer>,
        mut reporter: Box<dyn ResultReporter>,
    ) -> io::Result<(SinkThread, Option<KernelOutputs>)> {
        let kernel_outputs = self.create_kernel_outputs(&*reporter)?;
        let context = self.sink_context(committer);
        let sinks = self
            .job_ids()
            .map(|job| self.create_sink(job, &context, kernel_outputs.as_ref()))
            .collect::<io::Result<_>>()?;
        let printer = reporter
            .take_console()
            .map(|(console, limits)| self.open_printer(console).map(|printer| (printer, limits)));
        Ok((SinkThread::start(sinks, reporter, printer.transpose()?, self.directory)?, kernel_outputs))
    }

    fn open_printer(&self, console: Box<dyn Console>) -> io::Result<OutputPrinter> {
        let recovered = &self.recovered;
        let output_mode = &self.batch.output.mode;
        let is_final_attempt = |task, attempt| {
            let is_superseded_failure =
                recovered.superseded_failures.get(&task).is_some_and(|outcome| outcome.attempt == attempt);
            let result_attempt = || recovered.result_attempts().find(|entry| entry.0 == task).map(|entry| entry.1);
            is_superseded_failure || (recovered.has_finished(task) && result_attempt() == attempt)
        };
        let is_unreported = |(task, attempt)| {
            !recovered.is_reported(task) && (output_mode.is_live() || is_final_attempt(task, attempt))
        };
        OutputPrinter::open(console, output_mode.clone(), self.directory.path(), self.directory.spool(), &is_unreported)
    }

    /// Creates the sinks for the leader of a detached batch. They write only the output files that later jobs need, and
    /// defer all other delivery until the batch is downloaded.
    pub(super) fn create_deferred_sinks(&self, committer: &Arc<Committer>) -> io::Result<Vec<Box<dyn JobSink>>> {
        let context = self.sink_context(committer);
        let spool = self.directory.spool();
        let jobs_with_successors = &committer.project.jobs_with_successors;
        if !jobs_with_successors.is_empty() {
            // The leader's copy of the project exists only if inputs were uploaded.
            fs_err::create_dir_all(&self.batch.root)?;
        }
        let mut file_sinks = Vec::new();
        for job in self.job_ids() {
            let sink =
                if jobs_with_successors.contains(&job) { Some(self.create_sink(job, &context, None)?) } else { None };
            file_sinks.push(sink);
        }
        // An earlier leader committed the output files of these tasks on its own host, so commit them again on this
        // host.
        for task in self
            .recovered
            .unreported_completions()
            .filter(|task| jobs_with_successors.contains(&task.job) && spool.has_result(*task))
        {
            file_sinks[task.job.0 as usize].as_mut().map_or(Ok(()), |sink| sink.commit(task).map(drop))?;
        }
        let new_deferred_sink = |(file_sink, job): (_, JobId)| {
            let prepared = &self.jobs[job.0 as usize];
            let retryable_values = RetryableValues::new(prepared.tasks.to_job_tasks(), job, &self.recovered);
            Box::new(DeferredSink {
                file_sink,
                committed_versions: committer.versions.clone(),
                spool: spool.clone(),
                retryable_values,
                group_size: prepared.spec.group_size,
                finished_count_by_group: Default::default(),
            }) as _
        };
        Ok(file_sinks.into_iter().zip(self.job_ids()).map(new_deferred_sink).collect())
    }

    fn job_ids(&self) -> impl Iterator<Item = JobId> {
        (0..self.jobs.len() as u32).map(JobId)
    }

    fn create_kernel_outputs(&self, reporter: &dyn ResultReporter) -> io::Result<Option<KernelOutputs>> {
        let run =
            self.batch.jobs.iter().find_map(|job| if let RunSpec::Kernel(run) = &job.run { Some(run) } else { None });
        let Some(run) = run else { return Ok(None) };
        let has_stdout = run.outputs.values().any(|target| *target == OutputTarget::Stdout);
        let stdout = if has_stdout { Some(reporter.stdout()?) } else { None };
        let batch_id = self.directory.id().to_string();
        let targets = run.outputs.clone();
        let working_dir = self.batch.working_dir.clone();
        Ok(Some(KernelOutputs::new(targets, working_dir, batch_id, self.directory.temp_files(), stdout)))
    }

    fn sink_context(&self, committer: &Arc<Committer>) -> SinkContext<'_> {
        SinkContext {
            batch: self.batch,
            has_pods: !titan_store::known_hosts::pod_names(self.directory.path(), self.batch).is_empty(),
            host_names: &self.host_names,
            naming: &self.naming,
            directory: self.directory,
            recovered: &self.recovered,
            keeps_order: self.batch.output.mode.keeps_order(),
            reuse: self.reuse.clone(),
            scope: self.scope.clone(),
            skipped_jobs: &self.skipped_jobs,
            committer: Arc::clone(committer),
        }
    }

    fn create_sink(
        &self,
        job: JobId,
        context: &SinkContext<'_>,
        kernel_outputs: Option<&KernelOutputs>,
    ) -> io::Result<Box<dyn JobSink>> {
        let spool = self.directory.spool();
        Ok(match &self.jobs[job.0 as usize].tasks {
            PreparedTasks::Command(tasks) => {
                Box::new(CommandSink::new(context, job.0 as usize, Arc::clone(tasks) as _))
            }
            PreparedTasks::KernelArray(array) => Box::new(KernelArraySink::new(Arc::clone(array), job, context)),
            PreparedTasks::Parts(parts) => {
                Box::new(PartsSink { host_names: Arc::clone(&self.host_names), tasks: Arc::clone(parts) as _, spool })
            }
            PreparedTasks::Kernel(plan) => {
                let outputs = kernel_outputs.cloned().ok_or_else(|| io::Error::other("the kernel has no outputs"))?;
                Box::new(KernelSink::new(plan.create_sink(Box::new(outputs))?, spool.reader(job)))
            }
        })
    }
}
