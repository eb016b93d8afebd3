//! Names of tasks, by which people know them.

use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

use titan_config::pattern::shell;
use titan_proto::id::TaskId;
use titan_spec::batch::{Batch, Job, Kind, Values};

use crate::tasks::JobTasks;
use crate::tasks::spec::ReadyJob;

pub struct Names {
    kind: Kind,
    jobs: Vec<Named>,
}

/// Facts that the names of one job's tasks are made of.
struct Named {
    name: String,
    /// Number of tasks that make up one element of the job's array.
    group: u32,
    /// Position in the array of the only element that runs.
    only: Option<u32>,
    has_axes: bool,
    tasks: Arc<dyn JobTasks>,
}

/// True if a job is a service with one replica, which needs no number.
fn is_single(job: &Job) -> bool {
    job.service.is_some() && matches!(&job.values, Values::Array(array) if array.count() == 1)
}

impl Names {
    /// Takes these facts from the jobs of a batch.
    pub fn of(batch: &Batch, ready: &[ReadyJob]) -> Self {
        let named = |(job, ready): (&titan_spec::batch::Job, &ReadyJob)| {
            let array = if let Values::Array(array) = &job.values { Some(array) } else { None };
            Named {
                name: job.name.clone(),
                group: ready.spec.group,
                only: array.and_then(|array| array.only),
                has_axes: array.is_some_and(|array| !array.axes.is_empty() && !is_single(job)),
                tasks: ready.tasks.for_driver(),
            }
        };
        Self { kind: batch.kind.clone(), jobs: batch.jobs.iter().zip(ready).map(named).collect() }
    }

    fn job(&self, task: TaskId) -> &Named {
        &self.jobs[task.job.0 as usize]
    }

    pub fn label(&self, task: TaskId) -> String {
        match self.kind {
            Kind::Kernel => task.index.to_string(),
            // Each host has a job of its own, with one task.
            Kind::Command if self.jobs.len() > 1 => (u64::from(task.job.0) + 1).to_string(),
            Kind::Command => (u64::from(task.index) + 1).to_string(),
            Kind::File(_) => {
                let job = self.job(task);
                let part = match job.group {
                    1 => String::new(),
                    group => format!(" ({} of {group})", task.index % group + 1),
                };
                let number = job.number(task).map(|number| format!(" {number}")).unwrap_or_default();
                format!("{}{number}{part}", job.name)
            }
        }
    }

    /// Returns the argument that selects the task in `titan logs`. Returns `None` for kernel tasks, which print
    /// nothing, and if an earlier job has the same name, since `titan logs` would select that job.
    pub fn logs_argument(&self, task: TaskId) -> Option<String> {
        let job = self.job(task);
        if self.kind == Kind::Kernel || self.jobs[..task.job.0 as usize].iter().any(|other| other.name == job.name) {
            return None;
        }
        let number = u64::from(task.index / job.group) + 1;
        Some(if self.jobs.len() == 1 { number.to_string() } else { format!("{}:{number}", job.name) })
    }

    /// Returns a command that runs the task again by itself, if that isn't the task's own command.
    pub fn alone(&self, task: TaskId) -> Option<String> {
        let Kind::File(file) = &self.kind else { return None };
        let job = self.job(task);
        let number = job.number(task).map(|number| format!(":{number}")).unwrap_or_default();
        let file = shell::for_paste(&[file.shown.as_os_str().as_bytes().to_vec()]);
        Some(format!("titan batch --only {}{number} {}", job.name, String::from_utf8_lossy(&file)))
    }

    /// Returns the task's command in a form that can be pasted into sh. Returns `None` if it isn't known any more, or if there is none.
    pub fn command(&self, task: TaskId) -> Option<Vec<u8>> {
        self.job(task).tasks.command(task.index)
    }
}

impl Named {
    /// Returns the number of a task's element in the job's array, if there is one.
    fn number(&self, task: TaskId) -> Option<u64> {
        let position = self.only.unwrap_or(task.index / self.group);
        self.has_axes.then_some(u64::from(position) + 1)
    }
}
