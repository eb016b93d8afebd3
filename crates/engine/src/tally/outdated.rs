//! Finds the jobs whose results are older than those of a task that they wait for.
//!
//! A job with `when = "finished"` runs although a predecessor has failed, and does not run again if that is retried.

use std::path::Path;

use titan_collections::{SortedMap, SortedSet};
use titan_config::Error;
use titan_manager::journal::{Entry, JobName};
use titan_manager::{Lifecycle, Record};
use titan_proto::id::{JobId, TaskId};
use titan_spec::batch::Batch;
use titan_spec::batch::job::task_order;
use titan_store::view;

/// The order in which tasks have started, according to a journal.
#[derive(Default)]
struct StartOrder {
    jobs: Vec<JobName>,
    position: u64,
    /// The position of each task's last start, or of its end if it was reused.
    starts: SortedMap<TaskId, u64>,
    completed: SortedSet<TaskId>,
    /// Tasks that have failed or were cancelled at least once.
    unsuccessful: SortedSet<TaskId>,
}

/// Returns the outdated jobs of the batch in `directory`, and the jobs that have run after those.
pub(super) fn outdated_jobs(directory: &Path, batch: &Batch) -> Result<SortedSet<JobId>, Error> {
    let mut history = StartOrder::default();
    if batch.continues_after_failures() {
        view::read(directory, |entry| history.add(entry))?;
    }
    Ok(history.outdated_jobs(batch))
}

impl StartOrder {
    fn add(&mut self, entry: Entry) {
        self.position += 1;
        match entry {
            Entry::Began { jobs, .. } => self.jobs = jobs,
            Entry::Manager { record: Record::Given { task, .. }, .. } => _ = self.starts.insert(task, self.position),
            Entry::Manager { record: Record::Ended { end, .. }, .. } if end.state == Lifecycle::Completed => {
                self.starts.entry(end.task).or_insert(self.position);
                self.completed.insert(end.task);
            }
            Entry::Manager { record: Record::Ended { end, .. }, .. } => _ = self.unsuccessful.insert(end.task),
            _ => {}
        }
    }

    fn outdated_jobs(mut self, batch: &Batch) -> SortedSet<JobId> {
        self.starts.retain(|task, _| self.completed.contains(task));
        let order = task_order(batch.jobs.iter().zip(self.jobs.iter().map(|job| job.group)));
        let mut first_starts: SortedMap<JobId, u64> = SortedMap::new();
        for (task, &start) in &self.starts {
            let first = first_starts.entry(task.job).or_insert(start);
            *first = start.min(*first);
        }
        let retried: Vec<(TaskId, u64)> =
            self.unsuccessful.iter().filter_map(|task| Some((*task, *self.starts.get(task)?))).collect();
        let mut outdated = SortedSet::new();
        for (&job, &first_start) in &first_starts {
            let has_started_before = |&(task, start): &(TaskId, u64)| {
                let successors = (task.job < job && first_start < start).then(|| order.related(task, job)).flatten();
                successors.is_some_and(|tasks| self.starts.range(tasks).any(|(_, successor)| *successor < start))
            };
            let follows_outdated = batch.jobs[job.0 as usize].after.iter().any(|after| outdated.contains(&after.job));
            if follows_outdated || retried.iter().any(has_started_before) {
                outdated.insert(job);
            }
        }
        outdated
    }
}
