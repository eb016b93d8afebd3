//! Decides when the outputs of a job with `temporary = true` are removed.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::Arc;

use fs_err as fs;
use titan_config::Error;
use titan_manager::TaskLifecycle;
use titan_manager::journal::JournalEntry;
use titan_project::commit::Committer;
use titan_project::files::{SharedVersionIndex, TaskFiles};
use titan_project::reads::inherited::{producers_of_absent_files, producers_of_undeclared_files};
use titan_project::reuse::record::Record;
use titan_proto::id::{JobId, TaskId};
use titan_spec::batch::Batch;
use titan_store::dir::BatchDir;
use titan_store::history::BatchHistory;
use titan_store::spool::{Spool, batch_spool};

use super::PreparedBatch;
use crate::driver::{BatchDisposition, RunReport};
use crate::tasks::JobTasks;

/// Subdirectory of the batch directory for the results of [`ResultFetcher`].
const FETCHED_RESULTS_DIR: &str = "temporary-results";

/// Downloads the whole results of some jobs of a detached batch into a spool.
pub type ResultFetcher<'a> =
    &'a dyn Fn(BTreeSet<JobId>, Spool) -> Pin<Box<dyn Future<Output = Result<(), Error>> + 'a>>;

/// The jobs that read the outputs of each temporary job. A job is `None` if the batch leaves it out.
pub(super) struct Consumers(BTreeMap<JobId, Vec<Option<JobId>>>);

impl Consumers {
    pub(super) fn new(batch: &Batch) -> Self {
        let jobs = || (0..).map(JobId).zip(&batch.jobs);
        let ids: BTreeMap<&str, JobId> = jobs().map(|(id, job)| (job.name.as_str(), id)).collect();
        let find_all = |names: &Vec<String>| names.iter().map(|name| ids.get(name.as_str()).copied()).collect();
        Self(jobs().filter_map(|(id, job)| Some((id, find_all(job.derived.temporary_for.as_ref()?)))).collect())
    }

    /// Returns the consumers of `job` that are in the batch.
    pub(super) fn of(&self, job: JobId) -> impl Iterator<Item = JobId> {
        self.0.get(&job).into_iter().flatten().flatten().copied()
    }

    /// Returns the temporary jobs whose consumers are all in the batch. The outputs of the others are kept.
    fn removable_jobs(&self) -> BTreeSet<JobId> {
        self.0.iter().filter(|(_, consumers)| !consumers.contains(&None)).map(|(job, _)| *job).collect()
    }
}

/// Returns the producers of the absent files that a task reads.
pub(super) fn absent_inputs(task: TaskId, tasks: &dyn JobTasks, versions: &SharedVersionIndex) -> BTreeSet<TaskId> {
    if !versions.lock().has_absent_outputs() {
        return BTreeSet::new();
    }
    let files = tasks.files(task.index).unwrap_or_default();
    producers_of_absent_files(task, &files.reads, &versions.lock())
}

/// Like [`absent_inputs`], for all tasks of a job whose rows are unknown.
pub(super) fn absent_inputs_of_job(batch: &Batch, job: JobId, versions: &SharedVersionIndex) -> BTreeSet<TaskId> {
    let (reader, versions) = (&batch.jobs[job.0 as usize], versions.lock());
    let may_be_read = |producer: &&JobId| {
        let Some(consumers) = &batch.jobs[producer.0 as usize].derived.temporary_for else { return true };
        // Without declared files, the rows determine which files a command names.
        consumers.contains(&reader.name) || !reader.has_files()
    };
    let producers = versions.order.ancestors(job).keys().filter(may_be_read);
    producers.flat_map(|producer| versions.tasks_with_absent_outputs(*producer)).collect()
}

impl PreparedBatch<'_> {
    /// Makes a download leave temporary outputs on the hosts, unless they turn out to be needed. Returns their jobs.
    pub fn skip_temporary_outputs(&mut self) -> &BTreeSet<JobId> {
        self.skipped_jobs = Consumers::new(self.batch).removable_jobs();
        &self.skipped_jobs
    }
}

/// The temporary outputs of a batch that has run to its end.
pub(super) struct TemporaryOutputs<'a> {
    /// The jobs whose outputs no task will read again.
    consumed_jobs: BTreeSet<JobId>,
    history: BatchHistory,
    batch: &'a Batch,
    job_tasks: Vec<Arc<dyn JobTasks>>,
    directory: &'a BatchDir,
    committer: &'a Committer,
}

impl<'a> TemporaryOutputs<'a> {
    /// Returns `None` if there are none, or if the batch was interrupted.
    pub(super) async fn at_end(
        report: &RunReport,
        batch: &'a Batch,
        job_tasks: Vec<Arc<dyn JobTasks>>,
        directory: &'a BatchDir,
        committer: &'a Committer,
    ) -> Option<Self> {
        let consumers = Consumers::new(batch);
        let mut consumed_jobs = consumers.removable_jobs();
        let has_ended = report.completion.is_some() && report.shutdown_reason.is_none() && report.write_error.is_none();
        if consumed_jobs.is_empty()
            || !has_ended
            || matches!(report.disposition, BatchDisposition::Lost | BatchDisposition::Detached)
        {
            return None;
        }
        // No file may be removed before the completion of its consumers is durable.
        directory.journal().commit().await.ok()?;
        let history = BatchHistory::read(directory.path()).ok()?;
        let unfinished = || history.tasks().filter(|task| task.state != TaskLifecycle::Completed).map(|task| task.task);
        let unfinished_jobs: BTreeSet<JobId> = unfinished().map(|task| task.job).collect();
        consumed_jobs.retain(|job| consumers.of(*job).all(|consumer| !unfinished_jobs.contains(&consumer)));
        for task in unfinished() {
            if consumed_jobs.is_empty() {
                break;
            }
            let files = job_tasks[task.job.0 as usize].files(task.index).unwrap_or_default();
            let read_jobs = producers_of_undeclared_files(task, &files.reads, &committer.versions.lock());
            consumed_jobs.retain(|job| !read_jobs.contains(job));
        }
        // A symlink that stays must not dangle. It points to the outputs of an earlier job.
        for job in (0..batch.jobs.len() as u32).rev().map(JobId) {
            if !consumed_jobs.contains(&job) {
                consumed_jobs = &consumed_jobs - &committer.jobs_linked_from(job);
            }
        }
        Some(Self { consumed_jobs, history, batch, job_tasks, directory, committer })
    }

    fn files_of(&self, task: TaskId) -> TaskFiles {
        self.job_tasks[task.job.0 as usize].files(task.index).unwrap_or_default()
    }

    pub(super) fn remove_consumed(&self) {
        let record = Record::of_batch(self.batch, self.directory.path());
        self.committer
            .remove_temporary_outputs(&self.consumed_jobs, &self.history, &record, &|task| self.files_of(task));
    }

    /// Downloads the outputs of those `skipped_jobs` whose consumers have not all completed, so that a retry has them.
    pub(super) async fn download_needed(
        &self,
        skipped_jobs: &BTreeSet<JobId>,
        fetch_results: ResultFetcher<'_>,
    ) -> Result<(), Error> {
        let jobs = skipped_jobs - &self.consumed_jobs;
        if jobs.is_empty() {
            return Ok(());
        }
        let dir = self.directory.path().join(FETCHED_RESULTS_DIR);
        let _ = fs::remove_dir_all(&dir);
        let spool = batch_spool(&dir);
        spool.create_dir()?;
        fetch_results(jobs.clone(), spool.clone()).await?;
        let tasks =
            self.history.tasks().filter(|task| jobs.contains(&task.task.job) && task.state == TaskLifecycle::Completed);
        for task in tasks.map(|task| task.task) {
            // A task that has no result on the hosts had completed before the batch was detached.
            let Some(mut result) = spool.open(task)? else { continue };
            let files = self.files_of(task);
            self.committer.versions.lock().withdraw(task);
            let outcome = self.committer.commit_command_result(task, &mut result, &files)?;
            let entries =
                [JournalEntry::OutputsWithdrawn { task }].into_iter().chain(self.committer.publish(task, &outcome));
            self.directory.journal().append_and_flush(entries, None);
        }
        Ok(fs::remove_dir_all(&dir)?)
    }
}
