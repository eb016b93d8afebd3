//! Loads the results of earlier batches from their journals.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use titan_manager::TaskLifecycle;
use titan_manager::journal::{
    CommittedContent, FileAttributes, OutputCaveat, OutputNote, OutputNoteKind, TaskFingerprint, TaskIdentity,
};
use titan_proto::files::parent_dirs;
use titan_proto::id::{JobId, TaskId};
use titan_store::StoredBatch;
use titan_store::history::{BatchHistory, HistoryReader, TaskView};

use super::{ReusedFile, ReusedResult};
use crate::snapshot::BatchOutputs;

/// Maximum number of earlier batches that are searched.
const MAX_BATCHES: usize = 20;

#[derive(Debug, Default)]
pub(super) struct EarlierResults {
    /// The results that have not been reused yet, by task identity.
    pub(super) candidates: BTreeMap<TaskIdentity, Vec<Arc<ReusedResult>>>,
    /// The directory of each earlier batch, and the paths and hashes of the files that the batch wrote. The current
    /// batch is appended with no outputs, so that its directory is searched for saved copies too.
    pub(super) outputs_by_batch_dir: Vec<(PathBuf, BatchOutputs)>,
    /// The modes and modification times that earlier tasks gave each path. Any other values were set by the user.
    pub(super) attributes_by_path: BTreeMap<Vec<u8>, Vec<FileAttributes>>,
    /// The fingerprint of the latest task with each job name and key, and whether that task completed.
    pub(super) fingerprints: BTreeMap<(String, u64), (TaskFingerprint, bool)>,
    /// The command and environment parts of the fingerprints of all completed tasks.
    pub(super) definitions: BTreeSet<Option<(u32, u32)>>,
    /// The identity with which each task last started, by job name and key.
    latest_identities: BTreeMap<(String, u64), TaskIdentity>,
    /// The indexes of the tasks in the batches that are loaded so far, by job name.
    task_indexes: BTreeMap<String, BTreeSet<u32>>,
}

impl EarlierResults {
    /// Loads `batches`, which are ordered newest first.
    pub(super) fn load<'b>(batches: impl Iterator<Item = &'b StoredBatch>) -> Self {
        let mut earlier = Self::default();
        for batch in batches.take(MAX_BATCHES) {
            let mut reader = HistoryReader::new(&batch.path, None);
            // A read error only means that fewer results are reused.
            let _ = reader.catch_up();
            earlier.add_candidates(&reader.history);
            let mut outputs = BatchOutputs::new();
            for task in reader.history.tasks() {
                earlier.add_files(task, &mut outputs);
                earlier.add_signature(task);
            }
            earlier.outputs_by_batch_dir.push((batch.path.clone(), outputs));
        }
        earlier
    }

    /// Adds the results of a batch that the newer batches have not superseded.
    fn add_candidates(&mut self, history: &BatchHistory) {
        let mut candidates: BTreeMap<TaskIdentity, Vec<Arc<ReusedResult>>> = BTreeMap::new();
        for (task, identity, result) in reusable_results(history) {
            let view = history.task(task);
            let key = view.fingerprint().map(|fingerprint| (view.job_name().to_owned(), fingerprint.key));
            let has_changed =
                key.and_then(|key| self.latest_identities.get(&key)).is_some_and(|latest| *latest != identity);
            let has_run_again =
                self.task_indexes.get(view.job_name()).is_some_and(|indexes| indexes.contains(&task.index));
            if !(has_changed || (has_run_again && result.files.is_empty()) || self.candidates.contains_key(&identity)) {
                candidates.entry(identity).or_default().push(result);
            }
        }
        self.candidates.extend(candidates);
    }

    fn add_files(&mut self, task: TaskView<'_>, outputs: &mut BatchOutputs) {
        for file in task.committed_files() {
            if !file.content.is_unchanged() && file.content != CommittedContent::Deleted {
                outputs.extend(parent_dirs(&file.path).map(|parent| (parent.to_vec(), None)));
                outputs.insert((file.path.clone(), file.content.blob()));
            }
        }
        for (path, attributes) in written_attributes(task) {
            self.attributes_by_path.entry(path.to_vec()).or_default().push(attributes);
        }
    }

    fn add_signature(&mut self, task: TaskView<'_>) {
        let Some(identity) = task.identity() else { return };
        let has_completed = task.state == TaskLifecycle::Completed;
        self.task_indexes.entry(task.job_name().to_owned()).or_default().insert(task.task.index);
        if has_completed {
            self.definitions
                .insert(task.fingerprint().map(|fingerprint| (fingerprint.command, fingerprint.environment)));
        }
        if let Some(fingerprint) = task.fingerprint().filter(|_| task.attempt_count() > 0) {
            let key = (task.job_name().to_owned(), fingerprint.key);
            self.latest_identities.entry(key.clone()).or_insert(identity);
            self.fingerprints.entry(key).or_insert((fingerprint, has_completed));
        }
    }
}

/// Returns the attributes with which a task wrote its outputs, by path.
fn written_attributes<'a>(task: TaskView<'a>) -> BTreeMap<&'a [u8], FileAttributes> {
    let attributes = |note: &'a OutputNote| match note.kind {
        OutputNoteKind::Attributes(attributes) => Some((&note.path[..], attributes)),
        _ => None,
    };
    task.output_notes().iter().filter_map(attributes).collect()
}

/// Returns `true` if the task has completed, and all its outputs are at their own paths in the project. A conflict, for
/// example, causes an output to be saved under another name.
fn is_reusable(task: &TaskView<'_>) -> bool {
    let is_in_place =
        |note: &OutputNote| matches!(note.kind, OutputNoteKind::Attributes(_) | OutputNoteKind::Caveat(_));
    task.state == TaskLifecycle::Completed && task.output_notes().iter().all(is_in_place)
}

/// Returns the identity and result of each task whose entire group is reusable.
///
/// A *group* consists of `group_size` consecutive tasks of a job, such as the tiles of one image. They share one
/// result, which contains the files of all of them.
fn reusable_results(history: &BatchHistory) -> Vec<(TaskId, TaskIdentity, Arc<ReusedResult>)> {
    let group_size = |job: JobId| history.jobs.get(job.0 as usize).map_or(1, |job| job.group_size.max(1));
    let mut groups: BTreeMap<(JobId, u32), Vec<TaskView<'_>>> = BTreeMap::new();
    for view in history.tasks().filter(|view| view.identity().is_some()) {
        groups.entry((view.task.job, view.task.index / group_size(view.task.job))).or_default().push(view);
    }
    let mut results = Vec::new();
    for ((job, _), tasks) in groups {
        if tasks.len() as u32 == group_size(job) && tasks.iter().all(is_reusable) {
            let result = Arc::new(ReusedResult::of_group(&tasks));
            results.extend(tasks.iter().filter_map(|view| Some((view.task, view.identity()?, Arc::clone(&result)))));
        }
    }
    results
}

impl ReusedResult {
    fn of_group(tasks: &[TaskView<'_>]) -> Self {
        let ran_at_ms = tasks.iter().filter_map(TaskView::ran_at_ms).max().unwrap_or(0);
        let mut result = Self { files: Vec::new(), caveats: Vec::new(), ran_at_ms };
        for task in tasks {
            let attributes_by_path = written_attributes(*task);
            for file in task.committed_files() {
                let attributes = attributes_by_path.get(&file.path[..]).copied();
                result.files.push(ReusedFile { file: file.clone(), attributes, restore_from: None });
            }
            for note in task.output_notes() {
                if let OutputNoteKind::Caveat(
                    caveat @ (OutputCaveat::Deleted | OutputCaveat::NotWritten | OutputCaveat::MayMatchOldFiles),
                ) = note.kind
                {
                    result.caveats.push((note.path.clone(), caveat));
                }
            }
        }
        result
    }
}

#[cfg(test)]
mod tests;
