//! Services that are to run otherwise, while the batch runs.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use titan_manager::journal::Entry;
use titan_manager::{Event, JobSpec};
use titan_proto::id::JobId;

use super::Driver;
use crate::batch::change::Change;
use crate::batch::{Batch, Job, Values};
use crate::files::Input;
use crate::files::listing::{self, Local};
use crate::state::dir::BatchDir;
use crate::tasks::JobTasks;
use crate::tasks::spec::ReadyJob;
use titan_config::Error;

/// Makes a job ready to run.
type Make<'a> = Box<dyn Fn(&Job) -> Result<(JobSpec, Arc<dyn JobTasks>), Error> + 'a>;

/// The services of a batch as they run now.
pub(crate) struct Services<'a> {
    running: BTreeMap<JobId, Running>,
    root: &'a Path,
    make: Make<'a>,
}

impl<'a> Services<'a> {
    /// Returns the services of a batch as they run at first.
    pub(crate) fn of(batch: &'a Batch, directory: &'a BatchDir, tasks: &[Arc<dyn JobTasks>]) -> Self {
        let running = |(id, (service, tasks)): (JobId, (&Job, &Arc<dyn JobTasks>))| {
            let files = files_of(&batch.root, service, &**tasks);
            service.service.is_some().then(|| (id, Running { service: service.clone(), files }))
        };
        let make = |service: &Job| {
            let ready = ReadyJob::new(batch, service, directory.path())?;
            Ok((ready.spec, ready.tasks.for_driver()))
        };
        let running = (0..).map(JobId).zip(batch.jobs.iter().zip(tasks)).filter_map(running).collect();
        Self { running, root: &batch.root, make: Box::new(make) }
    }
}

/// A service as it runs now, with the files that its replicas were given.
#[derive(PartialEq)]
struct Running {
    service: Job,
    files: Vec<Local>,
}

/// Lists the files that the replicas of a service are given.
fn files_of(root: &Path, service: &Job, tasks: &dyn JobTasks) -> Vec<Local> {
    if service.service.is_none() {
        return Vec::new();
    }
    let Values::Array(replicas) = &service.values else { return Vec::new() };
    let files = (0..replicas.count() as u32).filter_map(|index| tasks.files(index).ok());
    let inputs: Vec<Input> = files.flat_map(|files| files.inputs).chain(tasks.base().to_vec()).collect();
    listing::list(root, &inputs).unwrap_or_default()
}

impl Driver<'_> {
    /// Takes up changes that somebody has asked for.
    pub(super) fn look_for_changes(&mut self) {
        for change in self.directory.take_changes() {
            self.change(change);
        }
    }

    fn change(&mut self, Change { job, service }: Change) {
        // Whoever has asked has checked the service: it can't be made only if this is another titan's.
        let Ok((spec, tasks)) = (self.services.make)(&service) else { return };
        let Ok(text) = serde_json::to_vec(&service) else { return };
        let files = files_of(self.services.root, &service, &*tasks);
        let changed = Running { service, files };
        let Some(known) = self.services.running.get_mut(&job).filter(|known| **known != changed) else { return };
        *known = changed;
        self.sources[job.0 as usize] = tasks;
        // A titan that goes on with the batch reads the change here.
        self.journal.note_soon([Entry::Changed { job, service: text }], None);
        self.handle(Event::Change { job, spec: Box::new(spec) });
    }
}
