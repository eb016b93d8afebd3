//! The *record* of a batch file: what its runs have produced. It outlives the batches.
//!
//! The record is derived from journals, so a crash loses nothing: the next run adds what is missing. Every fact has a
//! time, and the newer one wins. A batch can therefore be added twice, or after a newer one.
//!
//! - [`edits`]: finds the outputs that the user has edited.
//! - `old_outputs`: finds the outputs that they have not edited, which a new run hides from its tasks.
//! - [`merge`]: adds a batch to a record.
//! - [`store`]: finds, reads and writes the files of records.
//!
//! The encoding is the record's format. A change needs a new number in [`store`].

pub mod edits;
pub(super) mod merge;
mod old_outputs;
pub mod store;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;

use serde::{Deserialize, Deserializer, Serialize};
use titan_config::values::combine::ValueRow;
use titan_manager::journal::{
    BatchKey, CommittedFile, FileAttributes, OutputCaveat, PartList, ResultOrigin, StoredSignature, TaskIdentity,
};
use titan_proto::files::{BlobId, LocalPath};
use titan_spec::batch::Job;
use titan_spec::batch_file::last_run::LastRun;

use crate::files::contents::content_at;
use crate::files::digest::FileDigest;
use crate::snapshot::SharedInputs;

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Record {
    /// The batches that `jobs` refers to.
    pub(super) runs: BTreeMap<BatchKey, RecordedRun>,
    /// By name.
    pub(super) jobs: BTreeMap<String, RecordedJob>,
    /// The files that tasks have written, by local path.
    #[serde(deserialize_with = "merge_spellings")]
    pub(super) written: BTreeMap<LocalPath, WrittenFile>,
    /// The directories that tasks have created or changed.
    pub(super) written_dirs: BTreeSet<LocalPath>,
    /// The directories that did not exist before a task's outputs were committed. They have their own section in the file.
    #[serde(skip)]
    created_dirs: BTreeSet<LocalPath>,
    /// What `titan report` and `titan fetch` have written into the project, by path.
    pub(super) exports: BTreeMap<Vec<u8>, FileDigest>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct RecordedRun {
    /// By the identities of their listings.
    pub(super) shared_inputs: BTreeMap<BlobId, SharedInputs>,
    /// The short hashes of the versions that the batch wrote at each path. Empty if it has no shared inputs.
    pub(super) outputs: BTreeMap<LocalPath, Vec<u64>>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct RecordedJob {
    /// The tasks with each key, from the last batch that had any. Sorted by key.
    pub(super) tasks: Vec<RecordedTask>,
    /// The outputs of each row in the job's last run, or `None` for a row that did not complete.
    outputs_by_row: BTreeMap<ValueRow, Option<Vec<CommittedFile>>>,
    /// When the batch of that run started. `None` if the job has never run as a whole.
    last_run_ms: Option<u64>,
    /// The rows that were read from temporary outputs, with the hash of what they were read from.
    pub(super) rows: Option<(BlobId, Vec<ValueRow>)>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RecordedTask {
    pub(super) signature: RecordedSignature,
    /// The last batch that has run or reused the task.
    pub(super) run: BatchKey,
    /// When that batch last dealt with the task.
    pub(super) recorded_at_ms: u64,
    /// The task's place among those of its job.
    position: u32,
    pub(super) result: Result<RecordedResult, NotReusable>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum RecordedSignature {
    Current(StoredSignature),
    /// From batch format 5 or earlier.
    Legacy {
        identity: TaskIdentity,
        key: u64,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum NotReusable {
    Unsuccessful,
    /// This named file changed while the task ran.
    ChangedWhileRunning(Vec<u8>),
    /// This output was saved under another name, or was not written to the project.
    OutputNotInPlace(Vec<u8>),
    /// The task has failed, and has replaced some of its outputs.
    FailedWithOutputs,
}

/// The tasks of a group, such as the tiles of one image, each have the files of the whole group.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RecordedResult {
    pub(super) origin: ResultOrigin,
    pub(super) files: Vec<(CommittedFile, Option<FileAttributes>)>,
    /// Inputs that the task deleted. Up to 0.6.0, also declared outputs that it did not write, and patterns that may
    /// match older files.
    pub(super) caveats: Vec<(LocalPath, OutputCaveat)>,
    pub(super) named_files: Option<PartList>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct WrittenFile {
    /// The job that last wrote the file.
    pub(super) job: String,
    /// Whether that job declares its outputs.
    pub(super) is_declared: bool,
    /// Whether a task has written the file without getting it. Otherwise it may be a source that tasks only modify.
    pub(super) was_created: bool,
    /// Newest first.
    pub(super) versions: Vec<WrittenVersion>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct WrittenVersion {
    pub(super) blob: BlobId,
    pub(super) attributes: Option<FileAttributes>,
    recorded_at_ms: u64,
}

/// Reads the written files. Up to 0.6.0, a record could have one file under several spellings, such as `./a` and `a`.
fn merge_spellings<'de, D: Deserializer<'de>>(deserializer: D) -> Result<BTreeMap<LocalPath, WrittenFile>, D::Error> {
    let mut entries = Vec::<(LocalPath, WrittenFile)>::deserialize(deserializer)?;
    entries
        .sort_by_key(|(path, file)| (path.clone(), Reverse(file.versions.first().map(|newest| newest.recorded_at_ms))));
    entries.dedup_by(|(older_path, older), (path, newer)| {
        if older_path == path {
            newer.was_created |= older.was_created;
            newer.versions.append(&mut older.versions);
        }
        older_path == path
    });
    Ok(entries.into_iter().collect())
}

impl RecordedJob {
    pub(super) fn tasks_with_key(&self, key: u64) -> &[RecordedTask] {
        &self.tasks[self.indexes_with_key(key)]
    }

    pub(super) fn indexes_with_key(&self, key: u64) -> Range<usize> {
        self.tasks.partition_point(|task| task.key() < key)..self.tasks.partition_point(|task| task.key() <= key)
    }
}

impl RecordedTask {
    fn key(&self) -> u64 {
        match &self.signature {
            RecordedSignature::Current(signature) => signature.key,
            RecordedSignature::Legacy { key, .. } => *key,
        }
    }

    pub(super) fn identity(&self) -> TaskIdentity {
        match &self.signature {
            RecordedSignature::Current(signature) => signature.parts.hash,
            RecordedSignature::Legacy { identity, .. } => *identity,
        }
    }

    fn is_result_without_files(&self) -> bool {
        self.result.as_ref().is_ok_and(|result| result.files.is_empty())
    }

    /// Returns true if the task may have changed files of the project that are not among its outputs.
    fn may_have_edited_files(&self) -> bool {
        self.is_result_without_files() || matches!(self.result, Err(NotReusable::ChangedWhileRunning(_)))
    }
}

impl WrittenFile {
    pub(super) fn has_version(&self, blob: BlobId) -> bool {
        self.versions.iter().any(|version| version.blob == blob)
    }
}

impl Record {
    /// Returns the outputs of a job's last run, and of the single tasks that were run after it. Returns `None` unless
    /// they include every task of the job.
    pub fn last_run(&self, job: &Job, root: &Path) -> Option<LastRun> {
        let recorded = self.jobs.get(&job.name).filter(|recorded| recorded.last_run_ms.is_some())?;
        let rows = recorded.outputs_by_row.iter().map(|(row, files)| Some((row.clone(), files.clone()?)));
        let mut run = LastRun { outputs_by_row: rows.collect::<Option<_>>()?, ..LastRun::default() };
        if job.derived.temporary_for.is_some() {
            let is_absent = |file: &&CommittedFile| {
                let is_written = file.content.blob().is_some() && !file.content.is_unchanged();
                is_written && content_at(&root.join(&file.path)).ok() != Some(file.content)
            };
            let files = run.outputs_by_row.values().flatten();
            run.absent_paths = files.filter(is_absent).map(|file| file.path.clone()).collect();
        }
        Some(run)
    }

    /// Returns the files in `root` that a job has written last, in any run.
    pub fn written_paths(&self, job: &Job, root: &Path) -> Vec<LocalPath> {
        let files = self.written.iter().filter(|(path, file)| file.job == job.name && root.join(path).exists());
        files.map(|(path, _)| path.clone()).collect()
    }

    /// Returns `true` if a task has written the file at `path` without getting it.
    pub(crate) fn was_created(&self, path: &LocalPath) -> bool {
        self.written.get(path).is_some_and(|file| file.was_created)
    }

    /// Forgets the results that nothing in the project confirms.
    fn remove_results_without_files(&mut self) {
        for job in self.jobs.values_mut() {
            job.tasks.retain(|task| !task.is_result_without_files());
        }
        self.remove_unused();
    }

    /// Forgets the older half of the tasks, and what was recorded before them.
    fn remove_older_half(&mut self) {
        let task_times = self.jobs.values().flat_map(|job| &job.tasks).map(|task| task.recorded_at_ms);
        let mut times: Vec<u64> = task_times.collect();
        times.sort_unstable();
        let Some(&cutoff_ms) = times.get(times.len() / 2) else { return *self = Self::default() };
        for job in self.jobs.values_mut() {
            job.tasks.retain(|task| task.recorded_at_ms > cutoff_ms);
        }
        self.jobs.retain(|_, job| !job.tasks.is_empty());
        self.written.retain(|_, file| file.versions.iter().any(|version| version.recorded_at_ms > cutoff_ms));
        self.remove_unused();
    }

    fn remove_unused(&mut self) {
        let used: BTreeSet<&BatchKey> = self.jobs.values().flat_map(|job| &job.tasks).map(|task| &task.run).collect();
        self.runs.retain(|key, _| used.contains(key));
    }
}
