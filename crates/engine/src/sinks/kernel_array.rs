//! The sink (the receiver of results) for a job that runs a kernel once per array element. Each run consists of one or
//! more tasks and has its own output, which is committed (moved to its destination) once all of those tasks have
//! completed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use kernels::{OutputKind, SinkReport};
use titan_config::paths::resolve_path;
use titan_fs::temp_files::TempFileRegistry;
use titan_fs::{error_with_path, parent_dir};
use titan_manager::journal::JournalEntry;
use titan_manager::{TaskLifecycle, TaskOutcome};
use titan_project::commit::Committer;
use titan_project::files::TaskFiles;
use titan_project::reuse::{ReuseCache, ReusedResult};
use titan_proto::id::{JobId, TaskId};
use titan_spec::batch::job::OutputTarget;
use titan_store::journal::BatchJournal;
use titan_store::spool::{Spool, SpoolReader};

use super::command::SinkContext;
use super::outputs::KernelOutputs;
use super::{JobSink, ResultReporter};
use crate::tasks::kernel_array::KernelArray;

/// Assembles the output of each active run. A run produces no output unless all of its tasks complete.
pub(crate) struct KernelArraySink {
    array: Arc<KernelArray>,
    job: JobId,
    /// The project directory, which output paths are relative to.
    root: PathBuf,
    batch_id: String,
    temp_files: TempFileRegistry,
    /// The on-disk store that holds each task's result until its run has been reported.
    spool: Spool,
    committer: Arc<Committer>,
    /// The runs that are in progress, by run index.
    active_runs: BTreeMap<u32, KernelRunState>,
    /// Tasks that [`JobSink::commit`] has added to their run, and that have not been passed to
    /// [`JobSink::on_task_finished`] yet.
    added_tasks: BTreeSet<u32>,
    journal: BatchJournal,
    /// The journal position and index of each reported run. The results of its tasks are removed once the journal is
    /// durable up to that position.
    pending_removals: VecDeque<(u64, u32)>,
    reuse: ReuseCache,
    /// Runs whose output has already been committed.
    committed_runs: BTreeSet<u32>,
}

struct KernelRunState {
    /// `None` until the first task has completed, and after the run was committed or abandoned.
    writer: Option<RunWriter>,
    /// True if the run produces no output, because a task did not complete or the output could not be written.
    is_abandoned: bool,
    /// Number of tasks whose result or failure has not been applied to the output yet.
    unprocessed_task_count: u32,
    /// Number of tasks that have not been passed to [`JobSink::on_task_finished`] yet.
    unfinished_task_count: u32,
}

/// Combines the results of a run's tasks into its temporary output files.
struct RunWriter {
    sink: Box<dyn kernels::ResultSink>,
    outputs: KernelOutputs,
}

impl KernelRunState {
    /// Discards the output, because a task has failed or the output cannot be written.
    fn abandon(&mut self) {
        self.is_abandoned = true;
        if let Some(writer) = self.writer.take() {
            writer.outputs.discard();
        }
    }
}

impl KernelArraySink {
    pub(crate) fn new(array: Arc<KernelArray>, job: JobId, context: &SinkContext<'_>) -> Self {
        let tasks_per_run = array.tasks_per_run();
        let committed_files = context.recovered.committed_files_of_job(job);
        Self {
            array,
            job,
            root: context.committer.project.root.clone(),
            batch_id: context.directory.id().to_string(),
            temp_files: context.directory.temp_files(),
            spool: context.directory.spool(),
            committer: Arc::clone(&context.committer),
            active_runs: BTreeMap::new(),
            added_tasks: BTreeSet::new(),
            journal: context.directory.journal().clone(),
            pending_removals: VecDeque::new(),
            reuse: context.reuse.clone(),
            committed_runs: committed_files.map(|(task, _)| task.index / tasks_per_run).collect(),
        }
    }

    fn open_writer(&self, run_index: u32) -> io::Result<RunWriter> {
        let plan = self.array.plan(run_index).map_err(|job_error| io::Error::other(job_error.error.problem))?;
        titan_config::paths::check_project_exists(&self.root)?;
        let output_spec = self.array.output_spec();
        let path = self.array.output_path(run_index);
        let target = match output_spec.kind {
            OutputKind::File | OutputKind::Video { .. } => {
                std::fs::create_dir_all(parent_dir(&resolve_path(&self.root, &path)))
                    .map_err(|error| error_with_path(&path, &error))?;
                OutputTarget::for_kind(output_spec.kind, path)
            }
            OutputKind::Directory => OutputTarget::Directory(path),
        };
        let targets = BTreeMap::from([(output_spec.name.to_owned(), target)]);
        let outputs =
            KernelOutputs::new(targets, self.root.clone(), self.batch_id.clone(), self.temp_files.clone(), None);
        let sink = plan.create_sink(Box::new(outputs.clone()))?;
        Ok(RunWriter { sink, outputs })
    }

    fn write_result(&self, run_index: u32, task_in_run: u32, run: &mut KernelRunState) -> io::Result<()> {
        let writer = match &mut run.writer {
            Some(writer) => writer,
            empty_writer => empty_writer.insert(self.open_writer(run_index)?),
        };
        let results = RunResultReader {
            reader: self.spool.reader(self.job),
            first_task_index: run_index * self.array.tasks_per_run(),
        };
        writer.sink.on_completed(task_in_run, &results)
    }

    /// Removes a run from `active_runs` and returns it, or returns a new state if the run is not active.
    fn take_or_create_run(&mut self, run_index: u32) -> KernelRunState {
        let tasks_per_run = self.array.tasks_per_run();
        let new_run = KernelRunState {
            writer: None,
            is_abandoned: false,
            unprocessed_task_count: tasks_per_run,
            unfinished_task_count: tasks_per_run,
        };
        self.active_runs.remove(&run_index).unwrap_or(new_run)
    }

    /// Adds the result of a completed task to its run.
    fn add_result(&mut self, run_index: u32, task_in_run: u32, run: &mut KernelRunState) -> io::Result<()> {
        let is_needed = !run.is_abandoned && !self.committed_runs.contains(&run_index);
        let result = if is_needed { self.write_result(run_index, task_in_run, run) } else { Ok(()) };
        if result.is_err() {
            run.abandon();
        }
        result.and(self.finish_processing_task(run_index, run))
    }

    /// Counts a task as processed, and commits the run's output after the last one.
    fn finish_processing_task(&mut self, run_index: u32, run: &mut KernelRunState) -> io::Result<()> {
        run.unprocessed_task_count -= 1;
        if run.unprocessed_task_count > 0 {
            return Ok(());
        }
        match run.writer.take() {
            Some(writer) => self.commit_or_discard(run_index, writer).inspect_err(|_| run.abandon()),
            None => Ok(()),
        }
    }

    /// Records a run as reported once all of its tasks have finished, and schedules the removal of their results.
    ///
    /// The results of an abandoned run stay in the spool, because its failed tasks may be retried.
    fn retire_run(&mut self, run_index: u32, run: &KernelRunState) {
        if !run.is_abandoned {
            let entries: Vec<JournalEntry> =
                self.task_ids(run_index).map(|task| JournalEntry::TaskReported { task }).collect();
            let position = self.journal.append_and_flush(entries, None);
            self.pending_removals.push_back((position, run_index));
        }
        let durable_position = self.journal.committed_position();
        while let Some((_, run_index)) =
            self.pending_removals.pop_front_if(|(position, _)| *position <= durable_position)
        {
            for task in self.task_ids(run_index) {
                self.spool.remove(task);
            }
        }
    }

    /// Commits the output that an earlier batch has already produced for a task's run.
    fn commit_reused(&mut self, task: TaskId, reused_result: &ReusedResult) -> io::Result<()> {
        if self.committed_runs.insert(task.index / self.array.tasks_per_run()) {
            self.committer.publish_and_journal(
                task,
                &self.committer.commit_reused_result(task, reused_result, &TaskFiles::default())?,
            );
        }
        Ok(())
    }

    fn task_ids(&self, run_index: u32) -> impl Iterator<Item = TaskId> + use<> {
        let job = self.job;
        let tasks_per_run = self.array.tasks_per_run();
        (run_index * tasks_per_run..(run_index + 1) * tasks_per_run).map(move |index| TaskId { job, index })
    }

    fn commit_or_discard(&self, run_index: u32, writer: RunWriter) -> io::Result<()> {
        let outputs = writer.outputs.clone();
        let result = self.commit_run(run_index, writer);
        if result.is_err() {
            outputs.discard();
        }
        result
    }

    fn commit_run(&self, run_index: u32, RunWriter { sink, outputs }: RunWriter) -> io::Result<()> {
        sink.finish()?;
        let output = self.array.declared_output(run_index).map_err(io::Error::other)?;
        let last_task = self.task_ids(run_index).last().expect("a run has at least one task");
        let outcome = self.committer.commit_changes(last_task, outputs.finish(output.prefix_len())?)?;
        let files = TaskFiles { outputs: vec![output], ..TaskFiles::default() };
        self.committer.remove_old_contents(last_task, &files, &outcome)?;
        self.committer.publish_and_journal(last_task, &outcome);
        Ok(())
    }
}

impl JobSink for KernelArraySink {
    /// Adds a task to its run. The last task commits the run's output.
    fn commit(&mut self, task: TaskId) -> io::Result<Option<String>> {
        let tasks_per_run = self.array.tasks_per_run();
        let run_index = task.index / tasks_per_run;
        let task_in_run = task.index % tasks_per_run;
        let mut run = self.take_or_create_run(run_index);
        let result = match self.reuse.take_uncommitted_result(task) {
            Some(reused_result) => {
                self.commit_reused(task, &reused_result).and(self.finish_processing_task(run_index, &mut run))
            }
            None => self.add_result(run_index, task_in_run, &mut run),
        };
        self.added_tasks.insert(task.index);
        self.active_runs.insert(run_index, run);
        result.map(|()| None)
    }

    fn on_task_finished(
        &mut self,
        outcome: TaskOutcome,
        _at_ms: u64,
        _reporter: &mut dyn ResultReporter,
    ) -> io::Result<()> {
        let tasks_per_run = self.array.tasks_per_run();
        let run_index = outcome.task.index / tasks_per_run;
        let task_in_run = outcome.task.index % tasks_per_run;
        let mut run = self.take_or_create_run(run_index);
        // A completed task was already added by `commit`, unless an earlier titan process committed it.
        if !self.added_tasks.remove(&outcome.task.index) {
            if outcome.state == TaskLifecycle::Completed {
                self.add_result(run_index, task_in_run, &mut run)?;
            } else {
                run.abandon();
                self.finish_processing_task(run_index, &mut run)?;
            }
        }
        run.unfinished_task_count -= 1;
        match run.unfinished_task_count {
            0 => self.retire_run(run_index, &run),
            _ => {
                self.active_runs.insert(run_index, run);
            }
        }
        Ok(())
    }

    fn finish(&mut self, _is_complete: bool, _reporter: &mut dyn ResultReporter) -> io::Result<Option<SinkReport>> {
        Ok(None)
    }
}

/// Reads the results of one run, whose tasks are indexed from 0.
struct RunResultReader {
    reader: SpoolReader,
    /// Index within the job of the run's first task.
    first_task_index: u32,
}

impl kernels::ResultReader for RunResultReader {
    fn read_at(&self, task: u32, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.reader.read_at(self.first_task_index + task, offset, buffer)
    }
}
