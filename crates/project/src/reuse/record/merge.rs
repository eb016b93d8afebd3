//! Adds what a batch has done to a record.
//!
//! Most lists of a task have one item, for which a `Vec` would reserve four. This module therefore reserves exactly.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use titan_config::values::combine::ValueRow;
use titan_manager::TaskLifecycle;
use titan_manager::journal::{
    BatchKey, CommittedContent, CommittedFile, FileAttributes, NamedFilesCheck, OutputCaveat, OutputNoteKind,
    ResultOrigin, SignaturePart, WorkdirKind,
};
use titan_proto::files::{BlobId, LocalPath};
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_spec::batch::{Job, JobValues};
use titan_store::history::{BatchHistory, TaskView};

use super::{
    NotReusable, Record, RecordedJob, RecordedResult, RecordedRun, RecordedSignature, RecordedTask, WrittenVersion,
};
use crate::files::digest::short_hash;
use crate::reuse::rows_source_hash;
use crate::snapshot::SharedInputs;

/// Maximum number of versions that are remembered for one path.
const MAX_VERSIONS: usize = 64;

/// A batch that is being added.
pub(in crate::reuse) struct BatchResults<'a> {
    key: BatchKey,
    history: &'a BatchHistory,
    /// The attempts that have left files on their hosts, sorted.
    attempts_with_retained_files: Vec<AttemptId>,
    now_ms: u64,
}

impl<'a> BatchResults<'a> {
    pub(in crate::reuse) fn new(key: BatchKey, history: &'a BatchHistory, now_ms: u64) -> Self {
        let mut attempts: Vec<AttemptId> = history.retained_files().iter().map(|(_, files)| files.attempt).collect();
        attempts.sort_unstable();
        Self { key, history, attempts_with_retained_files: attempts, now_ms }
    }

    /// Returns when the batch last dealt with a task.
    fn time_of(&self, task: &TaskView<'_>) -> u64 {
        let attempt_end_ms = task.attempts().last().map(|attempt| attempt.end_ms);
        let time_ms = if task.state == TaskLifecycle::Completed { task.finished_at_ms() } else { attempt_end_ms };
        // The clock of a detached batch's leader may be wrong.
        time_ms.unwrap_or(0).min(self.now_ms).max(self.key.started_at_ms)
    }

    fn group_size(&self, job: JobId) -> u32 {
        self.history.jobs.get(job.0 as usize).map_or(1, |job| job.group_size.max(1))
    }

    /// Returns `None` for a task that has not started, or can never be reused.
    fn describe(&self, task: &TaskView<'_>, group: &[TaskView<'_>]) -> Option<RecordedTask> {
        let signature = match (task.signature(), task.legacy_identity_and_key()) {
            (Some(signature), _) => RecordedSignature::Current(signature.clone()),
            (None, Some((identity, key))) => {
                let key_from_identity = u64::from_le_bytes(*identity.0.first_chunk()?);
                RecordedSignature::Legacy { identity, key: key.unwrap_or(key_from_identity) }
            }
            (None, None) => return None,
        };
        // A task that was stopped in a host's queue, or before it was reused, has had no effect.
        let has_run = task.attempt_count() > 0 && task.reused_from().is_none();
        if task.state != TaskLifecycle::Completed && !has_run && self.history.exit.is_some() {
            return None;
        }
        let (index, group_size) = (task.task.index, self.group_size(task.task.job));
        let position = match self.history.job(task.task.job).map(|job| &job.values) {
            Some(JobValues::Array(array)) => array.position(index / group_size) * group_size + index % group_size,
            _ => index,
        };
        let recorded_at_ms = self.time_of(task);
        Some(RecordedTask {
            signature,
            run: self.key.clone(),
            recorded_at_ms,
            position,
            result: self.result(task, group),
        })
    }

    pub(in crate::reuse) fn result(
        &self,
        task: &TaskView<'_>,
        group: &[TaskView<'_>],
    ) -> Result<RecordedResult, NotReusable> {
        let (mut files, mut caveats) = (Vec::new(), Vec::new());
        for member in group {
            if member.state == TaskLifecycle::Failed
                && member.committed_files().iter().any(|file| file.content.exists())
            {
                return Err(NotReusable::FailedWithOutputs);
            }
            if member.state != TaskLifecycle::Completed {
                return Err(NotReusable::Unsuccessful);
            }
            for note in member.output_notes() {
                match note.kind {
                    OutputNoteKind::Caveat(caveat @ (OutputCaveat::Deleted | OutputCaveat::NotWritten)) => {
                        caveats.push((note.path.clone(), caveat));
                    }
                    OutputNoteKind::Caveat(OutputCaveat::LostAppend) => {
                        return Err(NotReusable::OutputNotInPlace(note.path.to_vec()));
                    }
                    OutputNoteKind::Caveat(_)
                    | OutputNoteKind::Attributes(_)
                    | OutputNoteKind::Absent
                    | OutputNoteKind::DeletedInput(_)
                    | OutputNoteKind::CreatedDirectory => {}
                    OutputNoteKind::Renamed { .. } | OutputNoteKind::Blocked { .. } | OutputNoteKind::Cached(_) => {
                        return Err(NotReusable::OutputNotInPlace(note.path.to_vec()));
                    }
                }
            }
            files.reserve_exact(member.committed_files().len());
            files.extend(files_with_attributes(member).map(|(file, attributes)| (file.clone(), attributes)));
        }
        // The download of a detached batch gets the list of temporary outputs separately.
        if files.is_empty() && self.history.job(task.task.job).is_some_and(|job| job.derived.temporary_for.is_some()) {
            return Err(NotReusable::Unsuccessful);
        }
        let named_files = match task.named_files() {
            Some(NamedFilesCheck::Changed(path)) => return Err(NotReusable::ChangedWhileRunning(path.clone())),
            Some(NamedFilesCheck::Unchanged(files)) => Some(files.clone()),
            None => None,
        };
        let origin = task.reused_from().cloned().unwrap_or_else(|| self.origin(task, group));
        Ok(RecordedResult { origin, files, caveats, named_files })
    }

    fn origin(&self, task: &TaskView<'_>, group: &[TaskView<'_>]) -> ResultOrigin {
        let ran_at_ms = |member: &TaskView<'_>| member.legacy_reused_at_ms().unwrap_or_else(|| self.time_of(member));
        let attempt = task.attempt.filter(|attempt| attempt.process.is_some()).and_then(|attempt| attempt.id);
        let has_retained_files = attempt.is_some_and(|id| self.attempts_with_retained_files.binary_search(&id).is_ok());
        let has_outputs = self.history.job(task.task.job).is_some_and(Job::has_output_files);
        let workdir = match task.signature().map(|signature| signature.workdir) {
            _ if has_outputs => None,
            Some(WorkdirKind::Host) => Some(WorkdirKind::Host),
            _ => has_retained_files.then_some(WorkdirKind::Scratch),
        };
        ResultOrigin {
            batch: self.key.clone(),
            task: task.task,
            attempt,
            ran_at_ms: group.iter().map(ran_at_ms).max().unwrap_or(0),
            left_files_on: task.host_name().map(str::to_owned).zip(workdir),
        }
    }
}

fn files_with_attributes<'a>(task: &TaskView<'a>) -> impl Iterator<Item = (&'a CommittedFile, Option<FileAttributes>)> {
    let mut attributes_by_path = BTreeMap::new();
    for note in task.output_notes() {
        if let OutputNoteKind::Attributes(attributes) = note.kind {
            attributes_by_path.insert(&note.path[..], attributes);
        }
    }
    task.committed_files().iter().map(move |file| (file, attributes_by_path.get(&file.path[..]).copied()))
}

impl Record {
    pub(super) fn merge(&mut self, batch: &BatchResults<'_>, shared_inputs: BTreeMap<BlobId, SharedInputs>) {
        let mut run = self.runs.remove(&batch.key).unwrap_or_default();
        // A resumed batch may have taken a second snapshot.
        run.shared_inputs.extend(shared_inputs);
        run.outputs.clear();
        let tasks: Vec<TaskView<'_>> = batch.history.tasks().collect();
        let edits = batch.history.batch.iter().flat_map(titan_spec::batch::Batch::edited_outputs);
        let mut edited_paths: BTreeSet<&LocalPath> = edits.map(|edit| &edit.path).collect();
        for task in &tasks {
            self.add_written_files(batch, task, &mut run, &mut edited_paths);
        }
        for job_tasks in tasks.chunk_by(|a, b| a.task.job == b.task.job) {
            let id = job_tasks[0].task.job;
            let mut new_tasks = Vec::with_capacity(job_tasks.len());
            for group in job_tasks.chunks(batch.group_size(id) as usize) {
                new_tasks.extend(group.iter().filter_map(|task| batch.describe(task, group)));
            }
            let job = self.jobs.entry(job_tasks[0].job_name().to_owned()).or_default();
            job.merge_tasks(new_tasks);
            job.merge_last_run(batch, job_tasks);
            if let Some(rows) = rows_from_temporary_outputs(batch.history, id, &tasks) {
                job.rows = Some(rows);
            }
        }
        for (id, job) in (0..).map(JobId).zip(batch.history.batch.iter().flat_map(|batch| &batch.jobs)) {
            if batch.history.rows.get(id).is_some_and(<[_]>::is_empty) {
                self.jobs.entry(job.name.clone()).or_default().merge_run_without_tasks(batch);
            }
        }
        for file in self.written.values_mut() {
            file.versions.sort_by_key(|version| Reverse(version.recorded_at_ms));
            file.versions.truncate(MAX_VERSIONS);
        }
        self.runs.insert(batch.key.clone(), run);
        self.remove_unused();
    }

    /// `edited_paths` are the outputs that the user had edited before the batch, and that no task has written since.
    fn add_written_files(
        &mut self,
        batch: &BatchResults<'_>,
        task: &TaskView<'_>,
        run: &mut RecordedRun,
        edited_paths: &mut BTreeSet<&LocalPath>,
    ) {
        let created_dirs = task.output_notes().iter().filter(|note| note.kind == OutputNoteKind::CreatedDirectory);
        self.created_dirs.extend(created_dirs.map(|note| note.path.clone()));
        let own_inputs = task.signature().map_or(&[][..], |signature| &signature.parts.parts);
        let may_have_received =
            |set: &BlobId| task.signature().is_none_or(|signature| signature.shared_inputs == Some(*set));
        // After `mv` or `gzip`, the task's files are the only copy of the user's data.
        let has_moved_source = task.output_notes().iter().any(|note| {
            let OutputNoteKind::DeletedInput(version) = &note.kind else { return false };
            let is_source = self.written.get(&note.path).is_none_or(|file| !file.was_created);
            is_source && !version.content.is_some_and(CommittedContent::is_directory)
        });
        for (CommittedFile { path, content, prefix_len }, attributes) in files_with_attributes(task) {
            if *content == CommittedContent::Directory {
                self.written_dirs.insert(path.clone());
            }
            let (Some(blob), false) = (content.blob(), content.is_unchanged()) else { continue };
            let recorded_at_ms = batch.time_of(task);
            if !run.shared_inputs.is_empty() {
                run.outputs.entry(path.clone()).or_default().push(short_hash(blob));
            }
            let task_path = path.task_path(*prefix_len as usize);
            let part = SignaturePart::File(task_path.to_vec());
            let was_input = own_inputs.binary_search_by(|(other, _)| other.cmp(&part)).is_ok()
                || run
                    .shared_inputs
                    .iter()
                    .any(|(set, inputs)| may_have_received(set) && inputs.get(&task_path).is_some());
            let file = self.written.entry(path.clone()).or_default();
            // A file that has the user's edit in it is the user's from now on.
            let has_edit = edited_paths.remove(path) && was_input;
            file.was_created = (file.was_created || !was_input) && !has_edit && !has_moved_source;
            if file.versions.first().is_none_or(|newest| newest.recorded_at_ms <= recorded_at_ms) {
                task.job_name().clone_into(&mut file.job);
                file.is_declared = batch.history.job(task.task.job).is_some_and(|job| !job.outputs.is_empty());
            }
            let is_same = |version: &&mut WrittenVersion| (version.blob, version.attributes) == (blob, attributes);
            match file.versions.iter_mut().take(MAX_VERSIONS).find(is_same) {
                Some(version) => version.recorded_at_ms = version.recorded_at_ms.max(recorded_at_ms),
                None => {
                    file.versions.reserve_exact(1);
                    file.versions.push(WrittenVersion { blob, attributes, recorded_at_ms });
                }
            }
        }
    }
}

impl RecordedJob {
    /// Adds the tasks of one batch. This implements the first two rules of [`crate::reuse`].
    fn merge_tasks(&mut self, mut new_tasks: Vec<RecordedTask>) {
        let mut latest_ms_by_position: BTreeMap<u32, u64> = BTreeMap::new();
        for task in self.tasks.iter().chain(&new_tasks) {
            let latest_ms = latest_ms_by_position.entry(task.position).or_default();
            *latest_ms = task.recorded_at_ms.max(*latest_ms);
        }
        // A stable sort would need a second buffer.
        let sort = |tasks: &mut [RecordedTask]| tasks.sort_unstable_by_key(|task| (task.key(), task.position));
        sort(&mut new_tasks);
        let replaced_keys: BTreeSet<u64> = new_tasks
            .chunk_by(|a, b| a.key() == b.key())
            .filter(|new| replaces(new, self.tasks_with_key(new[0].key())))
            .map(|new| new[0].key())
            .collect();
        self.tasks.retain(|task| !replaced_keys.contains(&task.key()));
        new_tasks.retain(|task| replaced_keys.contains(&task.key()));
        new_tasks.append(&mut self.tasks);
        sort(&mut new_tasks);
        self.tasks = new_tasks;
        let has_run_again = |task: &RecordedTask| latest_ms_by_position[&task.position] > task.recorded_at_ms;
        self.tasks.retain(|task| !(task.is_result_without_files() && has_run_again(task)));
    }

    fn merge_run_without_tasks(&mut self, batch: &BatchResults<'_>) {
        if self.last_run_ms <= Some(batch.key.started_at_ms) {
            self.outputs_by_row.clear();
            self.last_run_ms = Some(batch.key.started_at_ms);
        }
    }

    fn merge_last_run(&mut self, batch: &BatchResults<'_>, tasks: &[TaskView<'_>]) {
        let Some(job) = batch.history.job(tasks[0].task.job).filter(|job| job.has_output_files()) else { return };
        let has_started = tasks.iter().any(|task| task.state == TaskLifecycle::Completed || task.attempt_count() > 0);
        if !has_started || self.last_run_ms > Some(batch.key.started_at_ms) {
            return;
        }
        let mut outputs: BTreeMap<ValueRow, Option<Vec<CommittedFile>>> = BTreeMap::new();
        for task in tasks {
            let row = task.values().into_iter().map(Into::into).collect();
            match outputs.entry(row).or_insert_with(|| Some(Vec::new())) {
                Some(files) if task.state == TaskLifecycle::Completed => {
                    files.reserve_exact(task.committed_files().len());
                    files.extend_from_slice(task.committed_files());
                }
                files => *files = None,
            }
        }
        if matches!(&job.values, JobValues::Array(array) if array.count() < array.total_count()) {
            let updates =
                outputs.into_iter().filter(|(row, files)| files.is_some() && self.outputs_by_row.contains_key(row));
            let updates: Vec<_> = updates.collect();
            self.outputs_by_row.extend(updates);
        } else {
            self.outputs_by_row = outputs;
            self.last_run_ms = Some(batch.key.started_at_ms);
        }
    }
}

/// Decides between the tasks with one key that a batch has, and those that the record has.
fn replaces(new: &[RecordedTask], old: &[RecordedTask]) -> bool {
    let latest_ms = |tasks: &[RecordedTask]| tasks.iter().map(|task| task.recorded_at_ms).max();
    match (new, old) {
        // An equal task that was interrupted has left the outputs as they were.
        ([new], [old]) if is_failed_repetition(new, old) => false,
        ([new], [old]) if is_failed_repetition(old, new) && old.run != new.run => true,
        _ => latest_ms(new) >= latest_ms(old),
    }
}

fn is_failed_repetition(new: &RecordedTask, old: &RecordedTask) -> bool {
    let (RecordedSignature::Current(new_signature), RecordedSignature::Current(old_signature)) =
        (&new.signature, &old.signature)
    else {
        return false;
    };
    // It is unknown which named files the new task has seen.
    let is_confirmed_by_files = |result: &RecordedResult| !result.files.is_empty() && result.named_files.is_none();
    matches!(new.result, Err(NotReusable::Unsuccessful))
        && new_signature == old_signature
        && old.result.as_ref().is_ok_and(is_confirmed_by_files)
}

/// Returns the rows of a job that fans out over a temporary job, whose files a later batch may lack.
fn rows_from_temporary_outputs(
    history: &BatchHistory,
    job: JobId,
    tasks: &[TaskView<'_>],
) -> Option<(BlobId, Vec<ValueRow>)> {
    let JobValues::Deferred(array) = &history.job(job)?.values else { return None };
    let producers = array.definition.producers();
    if !producers.iter().filter_map(|producer| history.job(*producer)).any(|job| job.derived.temporary_for.is_some()) {
        return None;
    }
    let tasks_of = |job: JobId| {
        let start = tasks.partition_point(|task| task.task < TaskId { job, index: 0 });
        tasks[start..].iter().take_while(move |task| task.task.job == job)
    };
    let files = producers.into_iter().flat_map(tasks_of).flat_map(TaskView::committed_files);
    let hash = rows_source_hash(array, files.map(|file| (&file.path[..], file.content)));
    Some((hash, history.rows.get(job)?.to_vec()))
}
