//! Finds the jobs whose results are older than those of a task that they depend on.
//!
//! A job with `when = "finished"` runs even if a dependency has failed, and does not run again when that dependency is
//! retried.

use std::path::Path;

use titan_collections::{SortedMap, SortedSet};
use titan_config::Error;
use titan_manager::journal::{JobName, JournalEntry};
use titan_manager::{ManagerRecord, TaskLifecycle};
use titan_proto::id::{JobId, TaskId};
use titan_spec::batch::Batch;
use titan_spec::batch::job::task_order;
use titan_store::view;

/// The order in which tasks have started, according to a journal.
#[derive(Default)]
struct StartOrder {
    jobs: Vec<JobName>,
    position: u64,
    /// The journal position of each task's last start, or of its completion if its result was reused.
    starts: SortedMap<TaskId, u64>,
    completed: SortedSet<TaskId>,
    /// Tasks that have failed or were cancelled at least once.
    unsuccessful: SortedSet<TaskId>,
}

/// Returns the outdated jobs of the batch in `directory`, including the jobs that depend on them and have run.
pub(super) fn outdated_jobs(directory: &Path, batch: &Batch) -> Result<SortedSet<JobId>, Error> {
    let mut start_order = StartOrder::default();
    if batch.continues_after_failures() {
        view::read_journal(directory, |entry| start_order.add(entry))?;
    }
    Ok(start_order.outdated_jobs(batch))
}

impl StartOrder {
    fn add(&mut self, entry: JournalEntry) {
        self.position += 1;
        match entry {
            JournalEntry::ManagerStarted { jobs, .. } => self.jobs = jobs,
            JournalEntry::Manager { record: ManagerRecord::AttemptAssigned { task, .. }, .. } => {
                self.starts.insert(task, self.position);
            }
            JournalEntry::Manager { record: ManagerRecord::TaskFinished { outcome, .. }, .. }
                if outcome.state == TaskLifecycle::Completed =>
            {
                self.starts.entry(outcome.task).or_insert(self.position);
                self.completed.insert(outcome.task);
            }
            JournalEntry::Manager { record: ManagerRecord::TaskFinished { outcome, .. }, .. } => {
                self.unsuccessful.insert(outcome.task);
            }
            _ => {}
        }
    }

    fn outdated_jobs(mut self, batch: &Batch) -> SortedSet<JobId> {
        self.starts.retain(|task, _| self.completed.contains(task));
        let order = task_order(batch.jobs.iter().zip(self.jobs.iter().map(|job| job.group_size)));
        let mut first_starts: SortedMap<JobId, u64> = SortedMap::new();
        for (task, &start) in &self.starts {
            let earliest = first_starts.entry(task.job).or_insert(start);
            *earliest = start.min(*earliest);
        }
        let retried_tasks: Vec<(TaskId, u64)> =
            self.unsuccessful.iter().filter_map(|task| Some((*task, *self.starts.get(task)?))).collect();
        let mut outdated = SortedSet::new();
        for (&job, &first_start) in &first_starts {
            let started_before_retry = |&(task, start): &(TaskId, u64)| {
                let successors =
                    (task.job < job && first_start < start).then(|| order.related_tasks(task, job)).flatten();
                successors
                    .is_some_and(|tasks| self.starts.range(tasks).any(|(_, successor_start)| *successor_start < start))
            };
            let depends_on_outdated =
                batch.jobs[job.0 as usize].dependencies.iter().any(|dependency| outdated.contains(&dependency.job));
            if depends_on_outdated || retried_tasks.iter().any(started_before_retry) {
                outdated.insert(job);
            }
        }
        outdated
    }
}
