//! The sink (the receiver of results) for a command job. It commits the tasks' output files by moving them to their
//! destinations, and decides when each finished task is reported to the user: immediately, or in task order. Results
//! that have to wait stay in the [`Spool`], the batch's on-disk result store.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kernels::SinkReport;
use titan_config::text::printable;
use titan_manager::journal::{CommittedFile, JournalEntry, RecoveredState};
use titan_manager::{TaskLifecycle, TaskOutcome};
use titan_project::commit::{CommitOutcome, Committer};
use titan_project::files::TaskFiles;
use titan_project::files::check::OutputCheck;
use titan_project::reads::ProjectScope;
use titan_project::reuse::ReuseCache;
use titan_proto::files::LocalPath;
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_spec::batch::Batch;
use titan_store::dir::BatchDir;
use titan_store::journal::BatchJournal;
use titan_store::naming::TaskNaming;
use titan_store::saved_pipe::SavedPipe;
use titan_store::spool::retained_output::OutputClass;
use titan_store::spool::{Spool, has_kept_files};

use super::record::TaskRecord;
use super::retryable::RetryableValues;
use super::{JobSink, ResultReporter};
use crate::tasks::JobTasks;

/// The state that all sinks of a batch are created from.
pub(crate) struct SinkContext<'a> {
    pub(crate) host_names: &'a Arc<[String]>,
    pub(crate) naming: &'a Arc<TaskNaming>,
    pub(crate) directory: &'a BatchDir,
    /// State that earlier titan processes have recorded in the journal.
    pub(crate) recovered: &'a RecoveredState,
    /// True if tasks are reported in task order instead of completion order.
    pub(crate) keeps_order: bool,
    pub(crate) batch: &'a Batch,
    /// Whether any run of the batch has used Kubernetes.
    pub(crate) has_pods: bool,
    /// Results of earlier batches that need not be computed again.
    pub(crate) reuse: ReuseCache,
    pub(crate) scope: ProjectScope,
    /// The jobs whose results lack the output files, which are temporary and stay on the hosts.
    pub(crate) skipped_jobs: &'a BTreeSet<JobId>,
    pub(crate) committer: Arc<Committer>,
}

/// Commits the output files of a command job, and orders its finished tasks for reporting.
pub(crate) struct CommandSink {
    host_names: Arc<[String]>,
    naming: Arc<TaskNaming>,
    tasks: Arc<dyn JobTasks>,
    spool: Spool,
    pub(super) committer: Arc<Committer>,
    /// The committed files of each task that has not been reported yet.
    committed_paths: BTreeMap<u32, Vec<PathBuf>>,
    skips_files: bool,
    /// Whether a result may come from a pod, and so have files for `titan fetch`.
    has_pods: bool,
    /// Whether the spool has the only copy of the tasks' stdout and stderr.
    is_output_unprinted: bool,
    keeps_order: bool,
    /// Finished tasks that are waiting to be reported. Their values stay in `tasks` until then.
    unreported: BTreeMap<u32, UnreportedTask>,
    /// Tasks that were cancelled with the whole batch. They are reported last, and not at all if another manager takes
    /// over.
    interrupted: BTreeMap<u32, UnreportedTask>,
    /// Index of the next task to report, if tasks are reported in task order.
    next_index: u32,
    /// Tasks that an earlier titan process has reported, at least in part.
    previously_reported: BTreeSet<u32>,
    journal: BatchJournal,
    /// Reported tasks whose results are removed once the report is durable in the journal.
    pending_removals: VecDeque<PendingRemoval>,
    retryable_values: RetryableValues,
    reuse: ReuseCache,
    scope: ProjectScope,
    /// The saved copy of titan's piped stdin, if there is one. Tasks read their chunks from it.
    saved_pipe: Option<SavedPipe>,
}

/// A finished task that has not been reported yet.
pub(super) struct UnreportedTask {
    pub(super) outcome: TaskOutcome,
    /// Time since the Unix epoch, according to the local clock.
    finished_at: Duration,
}

/// A reported task whose result is still in the spool.
struct PendingRemoval {
    /// The journal must be durable up to this position before the result is removed.
    journal_position: u64,
    task: TaskId,
    attempt: Option<AttemptId>,
    class: OutputClass,
}

impl CommandSink {
    pub(crate) fn new(context: &SinkContext<'_>, job_index: usize, tasks: Arc<dyn JobTasks>) -> Self {
        let job = JobId(job_index as u32);
        let committed_files = context.recovered.committed_files_of_job(job);
        let previously_reported = context.recovered.reported_indexes(job);
        let spool = context.directory.spool();
        spool.enable_output_retention();
        let is_output_unprinted = context.batch.output.mode.is_stored_instead();
        // An earlier titan process reported these tasks, but exited before it could remove their results.
        let leftover_results =
            if previously_reported.is_empty() { Vec::new() } else { spool.tasks_with_large_results() };
        for task in
            leftover_results.into_iter().filter(|task| task.job == job && previously_reported.contains(&task.index))
        {
            spool.remove_and_retain(task, None, output_class(TaskLifecycle::Completed, is_output_unprinted));
        }
        Self {
            naming: Arc::clone(context.naming),
            host_names: Arc::clone(context.host_names),
            retryable_values: RetryableValues::new(Arc::clone(&tasks), job, context.recovered),
            tasks,
            spool,
            committer: Arc::clone(&context.committer),
            committed_paths: committed_files.map(|(task, files)| (task.index, file_paths(files))).collect(),
            skips_files: context.skipped_jobs.contains(&job),
            has_pods: context.has_pods,
            is_output_unprinted,
            keeps_order: context.keeps_order,
            unreported: BTreeMap::new(),
            interrupted: BTreeMap::new(),
            next_index: 0,
            previously_reported,
            journal: context.directory.journal().clone(),
            pending_removals: VecDeque::new(),
            reuse: context.reuse.clone(),
            scope: context.scope.clone(),
            saved_pipe: context.directory.saved_pipe().cloned(),
        }
    }

    /// Removes and returns the next task that is ready to be reported.
    pub(super) fn pop_ready(&mut self) -> Option<UnreportedTask> {
        while self.previously_reported.remove(&self.next_index) {
            self.next_index += 1;
        }
        let index = *self.unreported.keys().next()?;
        // A retried task can have an index below `next_index`, and is then reported immediately.
        if self.keeps_order && index >= self.next_index {
            if index > self.next_index {
                return None;
            }
            self.next_index += 1;
        }
        self.unreported.remove(&index)
    }

    /// Removes and returns a task that an earlier process has started to report, regardless of the task order.
    pub(super) fn take_out_of_order(&mut self, index: u32) -> Option<UnreportedTask> {
        self.previously_reported.insert(index);
        self.unreported.remove(&index)
    }

    /// Removes and returns the tasks that never became ready to report.
    ///
    /// If `should_defer_to_resume` is true, only cancelled tasks are returned. The others have output, which the
    /// resumed batch prints.
    pub(super) fn take_remaining(
        &mut self,
        should_defer_to_resume: bool,
    ) -> impl Iterator<Item = UnreportedTask> + use<> {
        self.unreported.extend(std::mem::take(&mut self.interrupted));
        std::mem::take(&mut self.unreported)
            .into_values()
            .filter(move |task| !should_defer_to_resume || task.outcome.state == TaskLifecycle::Cancelled)
    }

    /// Builds the record of a task and releases its values, which frees capacity for another task.
    pub(super) fn start_report(&mut self, UnreportedTask { outcome, finished_at }: UnreportedTask) -> TaskRecord {
        let index = outcome.task.index;
        let host_name = outcome.host.map(|host| self.host_names[host.0 as usize].clone());
        let mut output_paths = self.committed_paths.remove(&index).unwrap_or_default();
        output_paths
            .retain(|path| !self.committer.versions.lock().is_absent(outcome.task, &LocalPath::from_path(path)));
        // Keep the values of a task that the user may retry. A task without a failure reason cannot be retried: it has
        // completed, or was cancelled with the whole batch.
        if outcome.reason.is_some() {
            self.retryable_values.insert(index, self.tasks.values(index));
        }
        let id = self.naming.id(outcome.task).to_string();
        TaskRecord { id, outcome, host_name, invocation: self.tasks.release(index), output_paths, finished_at }
    }

    /// Records in the journal that a task was reported. Cancelled tasks are skipped, because each manager decides again
    /// which tasks to cancel.
    pub(super) fn finish_report(&mut self, record: &TaskRecord) -> io::Result<()> {
        let TaskOutcome { task, attempt, state, .. } = record.outcome;
        if state == TaskLifecycle::Cancelled {
            return Ok(());
        }
        let journal_position = self.journal.append([JournalEntry::TaskReported { task }], None);
        if !self.journal.flush() {
            // The journal is not writable, so a resume would print any further output again. Stop here: syncing fails
            // with the journal's write error.
            self.journal.sync()?;
        }
        let class = output_class(state, self.is_output_unprinted);
        // A task that the plan has reused has nothing in the spool.
        if record.outcome.has_result || record.outcome.attempt_count > 0 {
            self.pending_removals.push_back(PendingRemoval { journal_position, task, attempt, class });
        }
        self.remove_reported_results();
        Ok(())
    }

    /// Removes the results of the tasks whose report is durable in the journal.
    fn remove_reported_results(&mut self) {
        let durable_position = self.journal.committed_position();
        let is_durable = |removal: &mut PendingRemoval| removal.journal_position <= durable_position;
        while let Some(PendingRemoval { task, attempt, class, .. }) = self.pending_removals.pop_front_if(is_durable) {
            self.spool.remove_and_retain(task, attempt, class);
        }
    }

    /// Journals which local files a task has seen, if it has run and its command names any.
    fn check_named_files(&self, task: TaskId) {
        let ProjectScope::BatchFile(watch) = &self.scope else { return };
        if self.reuse.is_reused(task) {
            return watch.forget(task);
        }
        let files = self.tasks.files(task.index).unwrap_or_default();
        if let Some(check) = watch.on_task_completed(task, &files.reads, &self.committer.versions) {
            self.journal.append([JournalEntry::NamedFilesChecked { task, check }], None);
        }
    }

    /// Commits a task, unless that needs its stored result. Such commits are made in groups.
    pub(super) fn start_commit(&mut self, task: TaskId) -> io::Result<CommitStart> {
        if self.skips_files {
            return Ok(CommitStart::Finished(None));
        }
        let task_files = self.tasks.declared_files(task.index).unwrap_or_default();
        if let Some(reused_result) = self.reuse.take_uncommitted_result(task) {
            let outcome = self.committer.commit_reused_result(task, &reused_result, &task_files)?;
            self.committer.publish_and_journal(task, &outcome);
            self.committed_paths.insert(task.index, file_paths(&outcome.files));
            return Ok(CommitStart::Finished(None));
        }
        // An earlier process removed the content files, which it does only once their commit is durable.
        if self.committed_paths.contains_key(&task.index) && self.spool.lacks_content_files(task)? {
            return Ok(CommitStart::Finished(self.collision_message(task, &task_files)));
        }
        Ok(CommitStart::NeedsResult(task_files))
    }

    /// Completes a commit that [`Self::start_commit`] has left to a group. Returns what [`JobSink::commit`] would.
    pub(super) fn finish_commit(&mut self, task: TaskId, files: &TaskFiles, outcome: &CommitOutcome) -> Option<String> {
        self.committed_paths.insert(task.index, file_paths(&outcome.files));
        self.collision_message(task, files)
    }

    /// Returns an error message if a committed task must fail because of an output collision.
    fn collision_message(&self, task: TaskId, files: &TaskFiles) -> Option<String> {
        // Only declared outputs must be distinct. Tasks of a `--sync` job may write the same files.
        if !files.has_declared_outputs() {
            return None;
        }
        let (path, other) = self.committer.find_collision(task)?;
        let path = printable(&String::from_utf8_lossy(&path));
        Some(format!("output {path} was already written by task {}", self.naming.id(other)))
    }
}

/// The first step of a commit.
pub(super) enum CommitStart {
    /// Holds the error message of an output collision, if any.
    Finished(Option<String>),
    NeedsResult(TaskFiles),
}

fn output_class(state: TaskLifecycle, is_unprinted: bool) -> OutputClass {
    match state {
        _ if is_unprinted => OutputClass::Unprinted,
        TaskLifecycle::Completed => OutputClass::Completed,
        _ => OutputClass::Unsuccessful,
    }
}

impl JobSink for CommandSink {
    fn commit(&mut self, task: TaskId) -> io::Result<Option<String>> {
        let group = match self.start_commit(task)? {
            CommitStart::Finished(collision_message) => return Ok(collision_message),
            CommitStart::NeedsResult(files) => [(task, files)],
        };
        let outcome = self.committer.commit_stored_results(&group).remove(0)?;
        Ok(self.finish_commit(task, &group[0].1, &outcome))
    }

    fn has_failure_outputs(&self) -> bool {
        self.tasks.has_failure_outputs()
    }

    fn commit_failure(&mut self, task: TaskId) -> io::Result<()> {
        let task_files = self.tasks.declared_files(task.index).unwrap_or_default().after_failure();
        // The result of a failed attempt has not been validated. It may have been cut off amid the other outputs, and
        // `titan fetch` then gets the files from the host.
        let Some((mut check, mut result)) = OutputCheck::new(&task_files).zip(self.spool.open(task)?) else {
            return Ok(());
        };
        io::copy(&mut result, &mut check)?;
        let (Ok(()), Some(mut result)) = (check.finish(), self.spool.open(task)?) else { return Ok(()) };
        if self.spool.lacks_content_files(task)? {
            return Ok(());
        }
        let outcome = self.committer.commit_command_result(task, &mut result, &task_files)?;
        self.committer.publish_and_journal(task, &outcome);
        self.committed_paths.insert(task.index, file_paths(&outcome.files));
        Ok(())
    }

    fn on_task_finished(
        &mut self,
        outcome: TaskOutcome,
        at_ms: u64,
        _reporter: &mut dyn ResultReporter,
    ) -> io::Result<()> {
        let index = outcome.task.index;
        if outcome.state == TaskLifecycle::Completed {
            self.check_named_files(outcome.task);
            if self.has_pods
                && let Some(result) = self.spool.open(outcome.task)?
                && has_kept_files(result)?
            {
                self.committer.save_undelivered(outcome.task)?;
            }
        }
        let chunk = self.tasks.finish_chunk(index);
        if let (Some(chunk), Some(saved_pipe)) = (chunk, &self.saved_pipe)
            && outcome.state != TaskLifecycle::Cancelled
        {
            saved_pipe.release_chunk(&chunk, outcome.state == TaskLifecycle::Failed);
        }
        let is_interrupted = outcome.state == TaskLifecycle::Cancelled && outcome.reason.is_none();
        let waiting_tasks = if is_interrupted { &mut self.interrupted } else { &mut self.unreported };
        waiting_tasks.insert(index, UnreportedTask { outcome, finished_at: Duration::from_millis(at_ms) });
        Ok(())
    }

    fn as_command(&mut self) -> Option<&mut CommandSink> {
        Some(self)
    }

    fn reopen(&mut self, task: TaskId) {
        let unreported = self.unreported.remove(&task.index).or(self.interrupted.remove(&task.index));
        let pending_removal = self.pending_removals.iter().find(|removal| removal.task == task);
        let attempt =
            unreported.and_then(|task| task.outcome.attempt).or(pending_removal.and_then(|removal| removal.attempt));
        self.spool.remove_superseded(task, attempt);
        self.previously_reported.remove(&task.index);
        self.committed_paths.remove(&task.index);
        self.committer.versions.lock().withdraw(task);
        self.pending_removals.retain(|removal| removal.task != task);
        self.retryable_values.reopen(task.index);
    }

    fn set_host_names(&mut self, host_names: &Arc<[String]>) {
        self.host_names = Arc::clone(host_names);
    }

    fn task_values(&self, index: u32) -> Vec<Vec<u8>> {
        self.tasks.values(index)
    }

    fn finish(&mut self, _is_complete: bool, _reporter: &mut dyn ResultReporter) -> io::Result<Option<SinkReport>> {
        if !self.pending_removals.is_empty() {
            self.journal.sync()?;
            self.remove_reported_results();
        }
        Ok(None)
    }
}

/// Returns the paths of regular files and symlinks, omitting directories.
fn file_paths(files: &[CommittedFile]) -> Vec<PathBuf> {
    let non_directories = files.iter().filter(|file| file.content.blob().is_some());
    non_directories.map(|file| file.path.as_path().to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;
    use crate::tasks::TaskInvocation;
    use titan_project::commit::ProjectContext;
    use titan_project::files::SharedVersionIndex;
    use titan_store::BatchStore;

    /// Records the index of each task that is released.
    #[derive(Default)]
    struct RecordingTasks(Mutex<Vec<u32>>);

    impl JobTasks for RecordingTasks {
        fn release(&self, index: u32) -> TaskInvocation {
            self.0.lock().unwrap().push(index);
            TaskInvocation::default()
        }
    }

    struct SilentReporter;

    impl ResultReporter for SilentReporter {
        fn on_task_finished(&mut self, _task: &TaskRecord, _spool: &Spool) -> io::Result<()> {
            Ok(())
        }
    }

    fn completed_outcome(index: u32) -> TaskOutcome {
        TaskOutcome {
            task: TaskId { job: JobId(0), index },
            state: TaskLifecycle::Completed,
            attempt: None,
            attempt_count: 1,
            host: None,
            has_result: false,
            process: None,
            reason: None,
        }
    }

    #[test]
    fn out_of_order_task_is_not_released_until_reported() {
        let temp_dir = tempfile::tempdir().unwrap();
        let directory = BatchStore::new(temp_dir.path()).create(&Default::default(), Default::default()).unwrap();
        let context = SinkContext {
            host_names: &Arc::from([]),
            naming: &Arc::default(),
            directory: &directory,
            recovered: &RecoveredState::default(),
            keeps_order: true,
            batch: &Batch::default(),
            has_pods: false,
            reuse: ReuseCache::default(),
            scope: ProjectScope::Commands,
            skipped_jobs: &BTreeSet::new(),
            committer: Arc::new(Committer::new(ProjectContext::default(), SharedVersionIndex::default(), &directory)),
        };
        let tasks = Arc::new(RecordingTasks::default());
        let mut sink = CommandSink::new(&context, 0, tasks.clone());
        for (index, expected_released) in [(1, &[][..]), (2, &[]), (0, &[0, 1, 2]), (3, &[0, 1, 2, 3])] {
            sink.on_task_finished(completed_outcome(index), 0, &mut SilentReporter).unwrap();
            while let Some(task) = sink.pop_ready() {
                sink.start_report(task);
            }
            assert_eq!(*tasks.0.lock().unwrap(), expected_released, "after task {index} has finished");
        }
    }
}
