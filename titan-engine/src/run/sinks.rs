//! Where the results of a batch go: to a kernel's outputs, to the reporter, or nowhere, if they wait for whoever attaches.

use std::io;
use std::sync::Arc;

use titan_proto::id::JobId;

use super::{Ready, Role};
use crate::batch::Run;
use crate::batch::job::Target;
use crate::files::Committed;
use crate::sinks::command::{CommandSink, Outlet};
use crate::sinks::deferred::Deferred;
use crate::sinks::kernel::KernelSink;
use crate::sinks::outputs::Outputs;
use crate::sinks::parts::PartsSink;
use crate::sinks::runs::RunsSink;
use crate::sinks::{JobSink, Reporter};
use crate::tasks::spec::{ReadyJob, ReadyTasks};

impl Ready<'_> {
    /// Returns the outputs of the kernel that all tasks make together, if there is one.
    pub(super) fn outputs(&self, reporter: &dyn Reporter) -> io::Result<Option<Outputs>> {
        let run = self.batch.jobs.iter().find_map(|job| if let Run::Kernel(run) = &job.run { Some(run) } else { None });
        let Some(run) = run.filter(|_| !self.is_deputy()) else { return Ok(None) };
        let has_stdout = run.outputs.values().any(|target| *target == Target::Stdout);
        let stdout = if has_stdout { Some(reporter.stdout()?) } else { None };
        let batch = self.directory.id().to_string();
        let (targets, folder) = (run.outputs.clone(), self.batch.folder.clone());
        Ok(Some(Outputs::new(targets, folder, batch, self.directory.temporaries(), stdout)))
    }

    pub(super) fn sinks(&self, committed: &Committed, outputs: Option<&Outputs>) -> io::Result<Vec<Box<dyn JobSink>>> {
        let outlet = Outlet {
            hosts: &self.hosts,
            directory: self.directory,
            past: &self.past,
            root: self.batch.root.clone(),
            keeps_order: self.batch.printing.keeps_order,
            reuse: self.options.reuse.clone(),
            committed: committed.clone(),
        };
        let delivering = |(number, job): (usize, &ReadyJob)| -> io::Result<Box<dyn JobSink>> {
            Ok(match &job.tasks {
                ReadyTasks::Command(tasks) => Box::new(CommandSink::new(&outlet, number, Arc::clone(tasks) as _)?),
                ReadyTasks::Kernels(runs) => Box::new(RunsSink::new(Arc::clone(runs), JobId(number as u32), &outlet)),
                ReadyTasks::Parts(parts) => Box::new(PartsSink {
                    hosts: Arc::clone(&self.hosts),
                    tasks: Arc::clone(parts) as _,
                    spool: self.directory.spool(),
                }),
                ReadyTasks::Kernel(plan) => {
                    let outputs = outputs.cloned().ok_or_else(|| io::Error::other("the kernel has no outputs"))?;
                    let results = self.directory.spool().reader(JobId(number as u32));
                    Box::new(KernelSink { sink: Some(plan.sink(Box::new(outputs))?), results })
                }
            })
        };
        let jobs = self.jobs.iter().enumerate();
        match self.is_deputy() {
            false => jobs.map(delivering).collect(),
            true => jobs.map(|job| self.leaving(job, delivering)).collect(),
        }
    }

    pub(super) fn is_deputy(&self) -> bool {
        matches!(self.options.role, Role::Deputy { .. })
    }

    /// Returns the sink of a job whose results stay. Files that other tasks are given have to be here.
    fn leaving(
        &self,
        job: (usize, &ReadyJob),
        delivering: impl Fn((usize, &ReadyJob)) -> io::Result<Box<dyn JobSink>>,
    ) -> io::Result<Box<dyn JobSink>> {
        let id = JobId(job.0 as u32);
        let is_awaited = self.jobs.iter().any(|other| other.spec.after.iter().any(|after| after.job == id));
        if !is_awaited || !job.1.spec.commits {
            return Ok(Box::new(Deferred(None)));
        }
        let mut sink = delivering(job)?;
        // The titan before has put them in their places on another host.
        for result in self.past.results().into_iter().filter(|result| result.task.job == id) {
            sink.commit(result.task)?;
        }
        Ok(Box::new(Deferred(Some(sink))))
    }
}
