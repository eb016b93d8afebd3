//! What the journal says about files that hosts keep because they were not downloaded.

use std::path::Path;

use sha2::{Digest, Sha256};
use titan_collections::{SortedMap, SortedSet};
use titan_config::Error;
use titan_manager::journal::{Aside, Entry, JobName, Why};
use titan_manager::{Lifecycle, Record};
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::message::KeptFiles;
use titan_spec::batch::Job;

use super::view;

/// Returns the name under which hosts keep a batch's files. It does not reveal the batch's secret.
pub fn kept_key(secret: u64) -> u64 {
    let hash = Sha256::new().chain_update("kept").chain_update(secret.to_le_bytes()).finalize();
    u64::from_le_bytes(*hash.first_chunk().expect("a hash is longer"))
}

/// Returns the name of a task in file names: `BATCH-NUMBER`, or `BATCH-JOB-NUMBER` if the batch has several jobs.
pub fn file_label(batch: &str, jobs: &[JobName], task: TaskId) -> String {
    let label = view::label(jobs, task);
    // The tasks of a kernel run share their output.
    let run = label.strip_suffix(')').and_then(|label| label.rsplit_once(" (")).map_or(&*label, |(run, _)| run);
    format!("{batch}-{}", run.replace([' ', '/'], "-"))
}

/// The kept files that hosts have reported. A host that lost its connection may have more.
#[derive(Debug, Default)]
pub struct Leftovers {
    pub jobs: Vec<JobName>,
    /// Each report, with the name of its host.
    pub reports: Vec<(String, KeptFiles)>,
    /// The attempt that completed each task.
    completed: SortedMap<TaskId, Option<AttemptId>>,
    /// The attempt whose outputs were last received, for each task.
    pub received: SortedMap<TaskId, AttemptId>,
    /// Tasks with an attempt that was lost with its agent, whose files may not have been reported.
    lost: SortedSet<TaskId>,
    /// Jobs whose attempts continue each other's work, so that none is superseded.
    checkpointed: SortedSet<JobId>,
}

/// Totals of the kept files.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct LeftoverTotals {
    pub tasks: u64,
    pub files: u64,
    pub bytes: u64,
    pub hosts: SortedSet<String>,
    /// The path of one large file.
    pub example: String,
}

impl Leftovers {
    pub fn read(batch: &Path) -> Result<Self, Error> {
        let mut leftovers = Self::default();
        let mut host_names = Vec::new();
        // An agent repeats its recent reports to a new manager.
        let mut reported = SortedSet::new();
        view::read(batch, |entry| match entry {
            Entry::Began { hosts, jobs, .. } => (host_names, leftovers.jobs) = (hosts, jobs),
            Entry::HostAdded(host) => drop(host.add_to(&mut host_names)),
            Entry::Aside { aside: Aside::KeptFiles { host, files }, .. } if reported.insert(files.attempt) => {
                leftovers.reports.push((host_names.get(host.0 as usize).cloned().unwrap_or_default(), files));
            }
            Entry::Manager { record: Record::Ended { end, .. }, .. } if end.state == Lifecycle::Completed => {
                leftovers.completed.insert(end.task, end.attempt);
            }
            Entry::Manager { record: Record::Kept(kept), .. } => {
                leftovers.received.insert(kept.task, kept.attempt);
            }
            Entry::Aside { aside: Aside::InVain { task, why: Why::Lost, .. }, .. } => drop(leftovers.lost.insert(task)),
            _ => {}
        })?;
        Ok(leftovers)
    }

    /// Takes into account which jobs of the batch have checkpoints.
    #[must_use]
    pub fn with_checkpoints_of(self, jobs: &[Job]) -> Self {
        let jobs = jobs.iter().zip((0..).map(JobId)).filter(|(job, _)| job.checkpoint.is_some());
        Self { checkpointed: jobs.map(|(_, id)| id).collect(), ..self }
    }

    fn is_earlier(&self, task: TaskId, attempt: AttemptId) -> bool {
        self.completed.get(&task).is_some_and(|counted| *counted != Some(attempt))
    }

    /// Returns true if another attempt has done the whole task again, so that this one's files are of little interest.
    pub fn is_superseded(&self, task: TaskId, attempt: AttemptId) -> bool {
        self.is_earlier(task, attempt) && !self.checkpointed.contains(&task.job)
    }

    /// Returns the number of completed tasks with a checkpoint whose earlier attempts have left files.
    pub fn continued_tasks(&self) -> u64 {
        let reported = self.reports.iter().filter(|(_, kept)| self.is_earlier(kept.task, kept.attempt));
        let lost = self.lost.iter().filter(|task| self.completed.contains_key(task));
        let tasks =
            reported.map(|(_, kept)| &kept.task).chain(lost).filter(|task| self.checkpointed.contains(&task.job));
        tasks.collect::<SortedSet<_>>().len() as u64
    }

    /// Adds up the files of all attempts that are not superseded, on the hosts with a selected name.
    pub fn totals(&self, is_selected: impl Fn(&str) -> bool) -> LeftoverTotals {
        let reports = self.reports.iter().filter(|(host, _)| is_selected(host));
        let current = || reports.clone().filter(|(_, kept)| !self.is_superseded(kept.task, kept.attempt));
        let largest = current().min_by_key(|(_, kept)| (std::cmp::Reverse(kept.bytes), kept.task));
        LeftoverTotals {
            tasks: current().map(|(_, kept)| kept.task).collect::<SortedSet<_>>().len() as u64,
            files: current().fold(0, |sum, (_, kept)| kept.files.saturating_add(sum)),
            bytes: current().fold(0, |sum, (_, kept)| kept.bytes.saturating_add(sum)),
            hosts: current().map(|(host, _)| host.clone()).collect(),
            example: largest.map(|(_, kept)| kept.example.clone()).unwrap_or_default(),
        }
    }
}
