//! Finds out which task files were not downloaded and are still retained on the hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use titan_config::Error;
use titan_manager::TaskLifecycle;
use titan_manager::journal::JobDisplayInfo;
use titan_proto::files::BlobId;
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::message::RetainedFiles;
use titan_spec::batch::Job;

use super::history::{AttemptStatus, BatchHistory};
use super::naming::legacy_group_label;

/// Returns the key under which hosts retain a batch's files. The key is a hash, so it does not reveal `batch_secret`.
pub fn retention_key(batch_secret: u64) -> u64 {
    let BlobId(hash) = BlobId::of_parts([&b"kept"[..], &batch_secret.to_le_bytes()]);
    u64::from_le_bytes(*hash.first_chunk().expect("a SHA-256 hash has at least 8 bytes"))
}

/// Returns a task's label for use in file names: `BATCH-NUMBER`, or `BATCH-JOB-NUMBER` if the batch has several jobs.
pub fn file_label(batch_id: &str, jobs: &[JobDisplayInfo], task: TaskId) -> String {
    format!("{batch_id}-{}", legacy_group_label(jobs, task).replace([' ', '/'], "-"))
}

/// The retained files that hosts have reported. A host that lost its connection may have unreported ones.
#[derive(Debug, Default)]
pub struct RetainedFileIndex {
    pub jobs: Vec<JobDisplayInfo>,
    /// Each report, with the name of its host.
    pub reports: Vec<(String, RetainedFiles)>,
    /// For each completed task, the attempt that completed it, or `None` if no attempt is recorded.
    completing_attempts: BTreeMap<TaskId, Option<AttemptId>>,
    /// The attempt whose outputs were last received, for each task.
    pub received_attempts: BTreeMap<TaskId, AttemptId>,
    /// The host and task of each attempt whose agent was lost. Such an attempt may have left unreported files.
    lost_attempts: Vec<(String, TaskId)>,
    /// Jobs that use checkpoints. In these jobs, an attempt continues the work of the previous one, so it does not make
    /// the previous attempt's files obsolete.
    checkpointed_jobs: BTreeSet<JobId>,
    /// Tasks whose completing attempt started from a checkpoint.
    continued_tasks: BTreeSet<TaskId>,
}

/// Totals over a set of retained files.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct RetainedFileTotals {
    pub task_count: u64,
    pub file_count: u64,
    pub total_bytes: u64,
    pub host_names: BTreeSet<String>,
    /// The path of one large file, to show as an example.
    pub example_path: String,
}

impl RetainedFileIndex {
    pub fn read(batch_dir: &Path) -> Result<Self, Error> {
        BatchHistory::read(batch_dir).map(|history| Self::new(&history))
    }

    pub fn new(history: &BatchHistory) -> Self {
        let reports = history.retained_files().iter();
        let reports = reports.map(|(host, files)| (history.host_name(*host).to_owned(), files.clone())).collect();
        let mut index = Self { jobs: history.jobs.clone(), reports, ..Self::default() };
        for task in history.tasks() {
            if task.state == TaskLifecycle::Completed {
                let attempt = task.attempt.and_then(|attempt| attempt.id);
                index.completing_attempts.insert(task.task, attempt);
                index.continued_tasks.extend(
                    attempt.is_some_and(|attempt| history.has_restored_checkpoint(attempt)).then_some(task.task),
                );
            }
            for attempt in task.attempts() {
                if attempt.was_accepted
                    && let Some(id) = attempt.id
                {
                    index.received_attempts.insert(task.task, id);
                }
                if attempt.status == AttemptStatus::Lost {
                    index.lost_attempts.push((history.host_name(attempt.host).to_owned(), task.task));
                }
            }
        }
        index
    }

    /// Records which of the batch's jobs use checkpoints.
    #[must_use]
    pub fn with_checkpointed_jobs(self, jobs: &[Job]) -> Self {
        let jobs = jobs.iter().zip((0..).map(JobId)).filter(|(job, _)| job.checkpoint.is_some());
        Self { checkpointed_jobs: jobs.map(|(_, id)| id).collect(), ..self }
    }

    pub fn has_completed_task(&self, task: TaskId, attempt: AttemptId) -> bool {
        self.completing_attempts.get(&task) == Some(&Some(attempt))
    }

    fn was_completed_by_another_attempt(&self, task: TaskId, attempt: AttemptId) -> bool {
        self.completing_attempts.get(&task).is_some_and(|completing_attempt| *completing_attempt != Some(attempt))
    }

    /// Returns `true` if another attempt has completed the task from scratch, which makes this attempt's files
    /// obsolete.
    pub fn is_superseded(&self, task: TaskId, attempt: AttemptId) -> bool {
        self.was_completed_by_another_attempt(task, attempt) && !self.checkpointed_jobs.contains(&task.job)
    }

    /// Returns the number of tasks that have completed from a checkpoint, and whose earlier attempts may have left
    /// files on a host whose name `is_selected` accepts.
    pub fn checkpoint_resumed_task_count(&self, is_selected: impl Fn(&str) -> bool) -> u64 {
        let earlier_attempt_reports = self
            .reports
            .iter()
            .filter(|(_, report)| self.was_completed_by_another_attempt(report.task, report.attempt));
        let tasks = earlier_attempt_reports
            .map(|(host, report)| (host, report.task))
            .chain(self.lost_attempts.iter().map(|(host, task)| (host, *task)))
            .filter(|(host, task)| is_selected(host) && self.continued_tasks.contains(task))
            .map(|(_, task)| task);
        tasks.collect::<BTreeSet<_>>().len() as u64
    }

    /// Sums the files of all attempts that are not superseded, on the hosts whose names `is_selected` accepts.
    pub fn totals(&self, is_selected: impl Fn(&str) -> bool) -> RetainedFileTotals {
        let reports = self.reports.iter().filter(|(host, _)| is_selected(host));
        let current_reports = || reports.clone().filter(|(_, report)| !self.is_superseded(report.task, report.attempt));
        let largest_report =
            current_reports().min_by_key(|(_, report)| (std::cmp::Reverse(report.total_bytes), report.task));
        RetainedFileTotals {
            task_count: current_reports().map(|(_, report)| report.task).collect::<BTreeSet<_>>().len() as u64,
            file_count: current_reports().fold(0, |sum, (_, report)| report.file_count.saturating_add(sum)),
            total_bytes: current_reports().fold(0, |sum, (_, report)| report.total_bytes.saturating_add(sum)),
            host_names: current_reports().map(|(host, _)| host.clone()).collect(),
            example_path: largest_report.map(|(_, report)| report.largest_path.clone()).unwrap_or_default(),
        }
    }
}
