//! Chooses the sinks of a batch: those that deliver results, or those that leave them in the replicated log.

use std::io;
use std::sync::Arc;

use titan_project::commit::{Committer, Project};
use titan_project::files::Committed;
use titan_proto::id::JobId;
use titan_spec::batch::Run;
use titan_spec::batch::job::{Target, task_order};
use titan_store::detached::Detached;

use super::Ready;
use crate::sinks::command::{CommandSink, Outlet};
use crate::sinks::deferred::Deferred;
use crate::sinks::kernel::KernelSink;
use crate::sinks::outputs::Outputs;
use crate::sinks::parts::PartsSink;
use crate::sinks::print::{Console, Printer};
use crate::sinks::retryable::Retryable;
use crate::sinks::runs::RunsSink;
use crate::sinks::{JobSink, Reporter, SinkThread};
use crate::tasks::spec::ReadyTasks;

impl Ready<'_> {
    /// Returns the committer for the user's own project, where edits since the start of the batch are protected.
    pub(super) fn local_committer(&self) -> Arc<Committer> {
        self.committer(self.directory.stored().heading.map(|heading| heading.began_ms))
    }

    pub(super) fn committer(&self, began_ms: Option<u64>) -> Arc<Committer> {
        let job_names = self.job_names();
        let feeding = self.batch.jobs_feeding_others();
        let order = task_order(self.batch.jobs.iter().zip(job_names.iter().map(|job| job.group)));
        let extends_snapshot = began_ms.is_some() && self.batch.has_inheriting_jobs();
        let is_download = began_ms.is_some() && Detached::of(self.directory.path()).is_some();
        let project =
            Project { root: self.batch.root.clone(), began_ms, job_names, feeding, extends_snapshot, is_download };
        Arc::new(Committer::new(project, Committed::restore(order, &self.past), self.directory))
    }

    /// Starts the sinks that deliver all results. Also returns the outputs of a kernel that all tasks compute together.
    pub(super) fn delivering_sinks(
        &self,
        committer: &Arc<Committer>,
        mut reporter: Box<dyn Reporter>,
    ) -> io::Result<(SinkThread, Option<Outputs>)> {
        let outputs = self.outputs(&*reporter)?;
        let outlet = self.outlet(committer);
        let sinks = self.job_ids().map(|job| self.sink(job, &outlet, outputs.as_ref())).collect::<io::Result<_>>()?;
        let printer =
            reporter.console().map(|(console, limits)| self.printer(console).map(|printer| (printer, limits)));
        Ok((SinkThread::start(sinks, reporter, printer.transpose()?, self.directory)?, outputs))
    }

    fn printer(&self, console: Box<dyn Console>) -> io::Result<Printer> {
        let past = &self.past;
        let output = &self.batch.printing.tasks;
        let is_result = |task, attempt| {
            past.superseded.get(&task).is_some_and(|end| end.attempt == attempt)
                || (past.has_ended(task)
                    && past.holders().find(|holder| holder.0 == task).map(|holder| holder.1) == attempt)
        };
        let is_unreported = |(task, attempt)| !past.is_told(task) && (output.is_live() || is_result(task, attempt));
        Printer::open(console, output.clone(), self.directory.path(), self.directory.spool(), &is_unreported)
    }

    /// Returns sinks that write only the files which later jobs need.
    pub(super) fn deferred_sinks(&self, committer: &Arc<Committer>) -> io::Result<Vec<Box<dyn JobSink>>> {
        let outlet = self.outlet(committer);
        let spool = self.directory.spool();
        let feeding = &committer.project.feeding;
        if !feeding.is_empty() {
            // The leader's copy of the project exists only if inputs were uploaded.
            std::fs::create_dir_all(&self.batch.root)?;
        }
        let mut outputs = Vec::new();
        for job in self.job_ids() {
            outputs.push(feeding.contains(&job).then(|| self.sink(job, &outlet, None)).transpose()?);
        }
        // An earlier leader wrote these files on its own host.
        for task in self.past.completed().filter(|task| feeding.contains(&task.job) && spool.has(*task)) {
            outputs[task.job.0 as usize].as_mut().map_or(Ok(()), |sink| sink.commit(task).map(drop))?;
        }
        let deferred = |(outputs, job): (_, JobId)| {
            let ready = &self.jobs[job.0 as usize];
            let retryable = Retryable::new(ready.tasks.for_driver(), job, &self.past);
            Box::new(Deferred {
                outputs,
                committed: committer.committed.clone(),
                spool: spool.clone(),
                retryable,
                group: ready.spec.group,
                ended_in_group: Default::default(),
            }) as _
        };
        Ok(outputs.into_iter().zip(self.job_ids()).map(deferred).collect())
    }

    fn job_ids(&self) -> impl Iterator<Item = JobId> {
        (0..self.jobs.len() as u32).map(JobId)
    }

    fn outputs(&self, reporter: &dyn Reporter) -> io::Result<Option<Outputs>> {
        let run = self.batch.jobs.iter().find_map(|job| if let Run::Kernel(run) = &job.run { Some(run) } else { None });
        let Some(run) = run else { return Ok(None) };
        let has_stdout = run.outputs.values().any(|target| *target == Target::Stdout);
        let stdout = if has_stdout { Some(reporter.stdout()?) } else { None };
        let batch = self.directory.id().to_string();
        let targets = run.outputs.clone();
        let folder = self.batch.folder.clone();
        Ok(Some(Outputs::new(targets, folder, batch, self.directory.temporaries(), stdout)))
    }

    fn outlet(&self, committer: &Arc<Committer>) -> Outlet<'_> {
        Outlet {
            hosts: &self.hosts,
            directory: self.directory,
            past: &self.past,
            keeps_order: self.batch.printing.tasks.keeps_order(),
            reuse: self.options.reuse.clone(),
            committer: Arc::clone(committer),
        }
    }

    fn sink(&self, job: JobId, outlet: &Outlet<'_>, outputs: Option<&Outputs>) -> io::Result<Box<dyn JobSink>> {
        let spool = self.directory.spool();
        Ok(match &self.jobs[job.0 as usize].tasks {
            ReadyTasks::Command(tasks) => Box::new(CommandSink::new(outlet, job.0 as usize, Arc::clone(tasks) as _)?),
            ReadyTasks::Kernels(runs) => Box::new(RunsSink::new(Arc::clone(runs), job, outlet)),
            ReadyTasks::Parts(parts) => {
                Box::new(PartsSink { hosts: Arc::clone(&self.hosts), tasks: Arc::clone(parts) as _, spool })
            }
            ReadyTasks::Kernel(plan) => {
                let outputs = outputs.cloned().ok_or_else(|| io::Error::other("the kernel has no outputs"))?;
                Box::new(KernelSink::new(plan.sink(Box::new(outputs))?, spool.reader(job)))
            }
        })
    }
}
