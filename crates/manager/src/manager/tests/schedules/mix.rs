//! A *mix* is a cluster and a batch whose tasks have known durations.

use std::sync::Arc;

use super::*;
use crate::event::LabelConstraint;
use crate::row_limits::{RowError, RowLimitSource, RowLimits, SharedRowLimits};

#[derive(Debug, Clone, Copy)]
pub(super) struct MixHost {
    pub(super) cores: u32,
    pub(super) memory_gib: u32,
    pub(super) devices: u32,
    pub(super) has_label: bool,
}

#[derive(Debug, Clone, Default)]
pub(super) struct MixJob {
    pub(super) durations_ms: Vec<u64>,
    pub(super) cpus: u32,
    pub(super) memory_gib: u32,
    /// The memory of each task, if it depends on the row.
    pub(super) row_memory_gib: Vec<u32>,
    pub(super) devices: u32,
    pub(super) needs_label: bool,
    pub(super) priority: i32,
    pub(super) dependencies: Vec<JobDependency>,
}

/// What one task needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TaskNeeds {
    cpus: u32,
    memory_gib: u32,
    devices: u32,
    needs_label: bool,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Mix {
    pub(super) hosts: Vec<MixHost>,
    pub(super) jobs: Vec<MixJob>,
    pub(super) policy: Placement,
    /// Whether the manager knows each job's mean duration from an earlier run.
    pub(super) has_history: bool,
    /// The time that a message takes in each direction.
    pub(super) latency_ms: u64,
    /// The time that a worker needs to fetch a task's inputs.
    pub(super) upload_ms: u64,
    /// The time to commit a task's outputs, or zero if it has none.
    pub(super) commit_ms: u64,
}

pub(super) fn host(cores: u32) -> MixHost {
    MixHost { cores, memory_gib: 4, devices: 1, has_label: false }
}

/// Returns a job with tasks of one second.
pub(super) fn job(task_count: usize) -> MixJob {
    MixJob { durations_ms: vec![1_000; task_count], ..MixJob::default() }
}

impl MixHost {
    pub(super) fn capacity(self) -> WorkerCapacity {
        WorkerCapacity {
            memory_bytes: u64::from(self.memory_gib) << 30,
            resources: [("device".to_owned(), self.devices)].into(),
            labels: [("label".to_owned(), self.has_label.to_string())].into(),
            ..capacity(SlotCount(self.cores))
        }
    }

    /// Returns true if a task fits beside others. This counts resources independently of the manager.
    pub(super) fn fits(self, task: TaskNeeds, others: impl IntoIterator<Item = TaskNeeds>) -> bool {
        let tasks: Vec<TaskNeeds> = others.into_iter().chain([task]).collect();
        let has_enough = |amount: fn(TaskNeeds) -> u32, total: u32| {
            amount(task) == 0 || tasks.iter().copied().map(amount).sum::<u32>() <= total
        };
        (self.has_label || !task.needs_label)
            && has_enough(|task| task.cpus.max(1), self.cores)
            && has_enough(|task| task.memory_gib, self.memory_gib)
            && has_enough(|task| task.devices, self.devices)
    }
}

impl MixJob {
    fn shared_needs(&self) -> TaskNeeds {
        let Self { cpus, memory_gib, devices, needs_label, .. } = *self;
        TaskNeeds { cpus, memory_gib, devices, needs_label }
    }
}

impl RowLimitSource for MixJob {
    fn rows_differ(&self) -> bool {
        true
    }

    fn limits(&self, index: u32, _: Option<&[Vec<u8>]>) -> Result<RowLimits, RowError> {
        let memory_sizes_bytes = vec![u64::from(self.row_memory_gib[index as usize]) << 30];
        Ok(RowLimits { cpus: self.cpus, memory_sizes_bytes, timeout_ms: 0 })
    }
}

impl TaskNeeds {
    pub(super) fn request(self) -> ResourceRequest {
        let label = LabelConstraint { label: "label".into(), value: Some("true".into()), negated: false };
        ResourceRequest {
            cpus: self.cpus,
            memory_bytes: u64::from(self.memory_gib) << 30,
            resources: (self.devices > 0).then(|| ("device".to_owned(), self.devices)).into_iter().collect(),
            constraints: self.needs_label.then_some(label).into_iter().collect(),
            ..ResourceRequest::default()
        }
    }
}

impl Mix {
    pub(super) fn on(hosts: &[MixHost]) -> Self {
        Self { hosts: hosts.to_vec(), ..Self::default() }
    }

    pub(super) fn with(mut self, job: MixJob) -> Self {
        self.jobs.push(job);
        self
    }

    /// Adds a job that waits for the previous one.
    pub(super) fn then(self, dependency: fn(JobId) -> JobDependency, job: MixJob) -> Self {
        let dependencies = vec![dependency(JobId(self.jobs.len() as u32 - 1))];
        self.with(MixJob { dependencies, ..job })
    }

    pub(super) fn with_chain(self, length: u32, step: &MixJob) -> Self {
        (1..length).fold(self.with(step.clone()), |mix, _| mix.then(after_job, step.clone()))
    }

    pub(super) fn with_pipeline(self, [first, second, third]: [MixJob; 3]) -> Self {
        self.with(first).then(after_matching_task, second).then(after_matching_task, third)
    }

    pub(super) fn job_of(&self, task: TaskId) -> &MixJob {
        &self.jobs[task.job.0 as usize]
    }

    pub(super) fn needs(&self, task: TaskId) -> TaskNeeds {
        let job = self.job_of(task);
        let memory_gib = job.row_memory_gib.get(task.index as usize).copied().unwrap_or(job.memory_gib);
        TaskNeeds { memory_gib, ..job.shared_needs() }
    }

    pub(super) fn duration_ms(&self, task: TaskId) -> u64 {
        self.job_of(task).durations_ms[task.index as usize]
    }

    pub(super) fn tasks(&self) -> impl Iterator<Item = TaskId> {
        (0..)
            .zip(&self.jobs)
            .flat_map(|(id, job)| (0..job.durations_ms.len() as u32).map(move |index| task_in(JobId(id), index)))
    }

    pub(super) fn specs(&self) -> Vec<JobSpec> {
        let spec = |job: &MixJob| {
            let mean_ms = job.durations_ms.iter().sum::<u64>() / job.durations_ms.len() as u64;
            JobSpec {
                request: job.shared_needs().request(),
                row_limits: (!job.row_memory_gib.is_empty()).then(|| SharedRowLimits(Arc::new(job.clone()))),
                priority: job.priority,
                dependencies: job.dependencies.clone(),
                expected_duration: self.has_history.then_some(Duration::from_millis(mean_ms)),
                commits_outputs: self.commit_ms > 0,
                ..fenced_job(TaskCount(job.durations_ms.len() as u32))
            }
        };
        self.jobs.iter().map(spec).collect()
    }
}
