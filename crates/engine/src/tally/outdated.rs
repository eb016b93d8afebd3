//! Finds the jobs whose results are older than those of a task that they depend on.
//!
//! A job with `when = "finished"` runs even if a dependency has failed, and does not run again when that dependency is
//! retried.

use std::path::Path;

use titan_collections::{SortedMap, SortedSet};
use titan_config::Error;
use titan_manager::journal::{JobDisplayInfo, JournalEntry};
use titan_manager::{ManagerRecord, TaskLifecycle};
use titan_proto::id::{JobId, TaskId};
use titan_spec::batch::Batch;
use titan_spec::batch::job::task_order;
use titan_store::view;

/// The order in which tasks have started, according to a journal.
#[derive(Default)]
struct StartOrder {
    jobs: Vec<JobDisplayInfo>,
    /// Number of journal entries that have been applied.
    journal_position: u64,
    /// The journal position of each task's last start, or of its completion if its result was reused.
    start_positions: SortedMap<TaskId, u64>,
    completed: SortedSet<TaskId>,
    /// Tasks that have failed or were cancelled at least once.
    unsuccessful: SortedSet<TaskId>,
}

/// Returns the outdated jobs of the batch in `directory`. A job that has run and depends on an outdated job is outdated
/// too.
pub(super) fn outdated_jobs(directory: &Path, batch: &Batch) -> Result<SortedSet<JobId>, Error> {
    let mut start_order = StartOrder::default();
    if batch.continues_after_failures() {
        view::read_journal(directory, |entry| start_order.apply(entry))?;
    }
    Ok(start_order.outdated_jobs(batch))
}

impl StartOrder {
    fn apply(&mut self, entry: JournalEntry) {
        self.journal_position += 1;
        match entry {
            JournalEntry::ManagerStarted { jobs, .. } => self.jobs = jobs,
            JournalEntry::Manager { record: ManagerRecord::AttemptAssigned { task, .. }, .. } => {
                self.start_positions.insert(task, self.journal_position);
            }
            JournalEntry::Manager { record: ManagerRecord::TaskFinished { outcome, .. }, .. }
                if outcome.state == TaskLifecycle::Completed =>
            {
                self.start_positions.entry(outcome.task).or_insert(self.journal_position);
                self.completed.insert(outcome.task);
            }
            JournalEntry::Manager { record: ManagerRecord::TaskFinished { outcome, .. }, .. } => {
                self.unsuccessful.insert(outcome.task);
            }
            _ => {}
        }
    }

    fn outdated_jobs(mut self, batch: &Batch) -> SortedSet<JobId> {
        self.start_positions.retain(|task, _| self.completed.contains(task));
        let dependency_order = task_order(batch.jobs.iter().zip(self.jobs.iter().map(|job| job.group_size)));
        let mut first_start_by_job: SortedMap<JobId, u64> = SortedMap::new();
        for (task, &start) in &self.start_positions {
            let earliest = first_start_by_job.entry(task.job).or_insert(start);
            *earliest = start.min(*earliest);
        }
        let retried_tasks: Vec<(TaskId, u64)> =
            self.unsuccessful.iter().filter_map(|task| Some((*task, *self.start_positions.get(task)?))).collect();
        let mut outdated_job_ids = SortedSet::new();
        for (&job, &first_start) in &first_start_by_job {
            // Tests whether a task of `job` depends on the retried task, but started before the retry did.
            let started_before_retry_of = |&(task, retry_start): &(TaskId, u64)| {
                let successors = (task.job < job && first_start < retry_start)
                    .then(|| dependency_order.related_tasks(task, job))
                    .flatten();
                successors.is_some_and(|tasks| {
                    self.start_positions.range(tasks).any(|(_, successor_start)| *successor_start < retry_start)
                })
            };
            let depends_on_outdated = batch.jobs[job.0 as usize]
                .dependencies
                .iter()
                .any(|dependency| outdated_job_ids.contains(&dependency.job));
            if depends_on_outdated || retried_tasks.iter().any(started_before_retry_of) {
                outdated_job_ids.insert(job);
            }
        }
        outdated_job_ids
    }
}
