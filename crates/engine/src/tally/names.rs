//! Formats the names of tasks, as shown to the user.

use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

use titan_config::templates::shell;
use titan_proto::id::TaskId;
use titan_spec::batch::{Batch, BatchKind, Job, JobValues};

use crate::tasks::JobTasks;
use crate::tasks::spec::PreparedJob;

pub struct TaskNames {
    kind: BatchKind,
    jobs: Vec<JobNaming>,
}

/// The properties of a job that determine the names of its tasks.
struct JobNaming {
    name: String,
    /// Number of tasks that make up one element of the job's array.
    group_size: u32,
    /// The 0-based position of the only array element that runs, if `--only` selects one.
    selected_position: Option<u32>,
    /// True if task names include the number of their array element.
    is_numbered: bool,
    tasks: Arc<dyn JobTasks>,
}

/// Returns true for a service with one replica, whose name needs no number.
fn is_single_replica_service(job: &Job) -> bool {
    job.service.is_some() && matches!(&job.values, JobValues::Array(array) if array.count() == 1)
}

impl TaskNames {
    pub fn new(batch: &Batch, prepared_jobs: &[PreparedJob]) -> Self {
        let job_naming = |(job, prepared): (&Job, &PreparedJob)| {
            let array = if let JobValues::Array(array) = &job.values { Some(array) } else { None };
            JobNaming {
                name: job.name.clone(),
                group_size: prepared.spec.group_size,
                selected_position: array.and_then(|array| array.selected_position),
                is_numbered: array.is_some_and(|array| !array.axes.is_empty() && !is_single_replica_service(job)),
                tasks: prepared.tasks.to_job_tasks(),
            }
        };
        Self { kind: batch.kind.clone(), jobs: batch.jobs.iter().zip(prepared_jobs).map(job_naming).collect() }
    }

    fn job(&self, task: TaskId) -> &JobNaming {
        &self.jobs[task.job.0 as usize]
    }

    /// Returns the name of a task in messages: a number, preceded by the job's name if the batch comes from a batch
    /// file.
    pub fn label(&self, task: TaskId) -> String {
        match self.kind {
            BatchKind::Kernel => task.index.to_string(),
            // A command batch has several jobs only if it runs the command once on each host. Each job then has one
            // task, so the job's number identifies the task.
            BatchKind::Command if self.jobs.len() > 1 => (u64::from(task.job.0) + 1).to_string(),
            BatchKind::Command => (u64::from(task.index) + 1).to_string(),
            BatchKind::File(_) => {
                let job = self.job(task);
                let part_suffix = match job.group_size {
                    1 => String::new(),
                    group_size => format!(" ({} of {group_size})", task.index % group_size + 1),
                };
                let number_suffix = job.element_number(task).map(|number| format!(" {number}")).unwrap_or_default();
                format!("{}{number_suffix}{part_suffix}", job.name)
            }
        }
    }

    /// Returns the argument that selects the task in `titan logs`. Returns `None` for kernel tasks, which print
    /// nothing, and if an earlier job has the same name, because `titan logs` would select that job.
    pub fn logs_argument(&self, task: TaskId) -> Option<String> {
        let job = self.job(task);
        if self.kind == BatchKind::Kernel || self.jobs[..task.job.0 as usize].iter().any(|other| other.name == job.name)
        {
            return None;
        }
        let number = u64::from(task.index / job.group_size) + 1;
        Some(if self.jobs.len() == 1 { number.to_string() } else { format!("{}:{number}", job.name) })
    }

    /// Returns a titan command that reruns only this task. Returns `None` unless the batch comes from a batch file.
    pub fn rerun_command(&self, task: TaskId) -> Option<String> {
        let BatchKind::File(file) = &self.kind else { return None };
        let job = self.job(task);
        let number_suffix = job.element_number(task).map(|number| format!(":{number}")).unwrap_or_default();
        let quoted_path = shell::join_quoted(&[file.display_path.as_os_str().as_bytes().to_vec()]);
        Some(format!("titan batch --only {}{number_suffix} {}", job.name, String::from_utf8_lossy(&quoted_path)))
    }

    /// Returns the task's command, quoted for `sh`. Returns `None` if the task has no command, or its values have been
    /// released.
    pub fn command(&self, task: TaskId) -> Option<Vec<u8>> {
        self.job(task).tasks.command(task.index)
    }
}

impl JobNaming {
    /// Returns the 1-based number of the task's array element, or `None` if the job's tasks are not numbered.
    fn element_number(&self, task: TaskId) -> Option<u64> {
        let position = self.selected_position.unwrap_or(task.index / self.group_size);
        self.is_numbered.then_some(u64::from(position) + 1)
    }
}
