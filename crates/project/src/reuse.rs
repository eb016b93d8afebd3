//! Implements `--reuse`: skips tasks that an earlier batch of the same batch file has completed, if their outputs still
//! exist.
//!
//! Tasks are matched by *identity*: a hash of the command, the environment, stdin, the input contents and the declared
//! outputs. If several tasks have the same identity, each earlier result is reused at most once.
//!
//! The identity does not cover undeclared inputs or side effects. Three rules compensate for that:
//!
//! - A result is not reused once the task has run with another identity, even if that left the outputs as they were.
//! - If a task wrote no files, its result is reused only from the newest batch that ran the task.
//! - If a task waits for another without receiving its files, its result is reused only if it is the newer one.

mod earlier;
mod signature;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use titan_fs::{UMASK, parent_dir};
use titan_manager::journal::{
    CommittedContent, CommittedFile, FileAttributes, OutputCaveat, OutputNote, OutputNoteKind, TaskFingerprint,
    TaskIdentity,
};
use titan_platform::sync::lock;
use titan_proto::files::BlobId;
use titan_proto::id::TaskId;
use titan_spec::batch::Batch;
use titan_spec::order::{PartnerKey, TaskOrder};
use titan_spec::paths::path_from_bytes;
use titan_store::StoredBatch;
use titan_store::hash::hash_file;
use titan_store::versions::VersionStore;

use crate::files::contents::content_at;
use crate::files::{SharedVersionIndex, listing};
use crate::snapshot::{BatchOutputs, InputSnapshot};
use earlier::EarlierResults;
pub use signature::{RerunReason, TaskSignature, short_hash};

/// An output file of a reused task.
#[derive(Debug, Clone)]
pub(crate) struct ReusedFile {
    pub(crate) file: CommittedFile,
    /// The mode and modification time that the file should have, if they are known.
    pub(crate) attributes: Option<FileAttributes>,
    /// The path to restore the output from. `None` if the file in the project needs no restoring.
    ///
    /// If another task has overwritten the output, this is a saved copy in a batch directory. If only the attributes
    /// have changed, it is the file in the project itself.
    pub(crate) restore_from: Option<PathBuf>,
}

/// The result of a task of an earlier batch, which is used instead of running the task again.
#[derive(Debug, Clone)]
pub struct ReusedResult {
    pub(crate) files: Vec<ReusedFile>,
    /// The earlier task's warnings, by path: inputs that it deleted, declared outputs that it did not write, and output
    /// patterns that may also match older files.
    pub(crate) caveats: Vec<(Vec<u8>, OutputCaveat)>,
    /// When the task ran, in Unix milliseconds.
    ran_at_ms: u64,
}

/// A shared handle to the reusable results of earlier batches. The default value reuses nothing.
#[derive(Debug, Clone, Default)]
pub struct ReuseCache(Option<Arc<Mutex<ReuseState>>>);

#[derive(Debug, Default)]
struct ReuseState {
    /// The project directory.
    root: PathBuf,
    earlier: EarlierResults,
    /// The results of reused tasks that have not been committed yet. [`ReuseCache::take_pending_result`] removes them.
    pending_results: BTreeMap<TaskId, ReusedResult>,
    /// When the result of each reused task was made. All other tasks count as running now, including those that a
    /// previous process has finished.
    ran_at_ms: BTreeMap<TaskId, u64>,
    /// The latest time at which one of the partners with a key ran.
    partners_ran_at_ms: BTreeMap<PartnerKey, u64>,
}

impl ReuseCache {
    /// Loads the results that `batches`, ordered newest first, have committed under `root`.
    pub fn from_batches<'b>(batches: impl Iterator<Item = &'b StoredBatch>, root: &Path) -> Self {
        let earlier = EarlierResults::load(batches);
        Self(Some(Arc::new(Mutex::new(ReuseState { root: root.to_owned(), earlier, ..ReuseState::default() }))))
    }

    /// Registers the current batch, which is stored in `batch_dir`.
    ///
    /// An earlier batch's outputs may be among the current batch's inputs, which changes the task identities. If the
    /// inputs of the two batches differ in nothing else, this method marks the inputs as equivalent in `snapshot`, so
    /// that the earlier tasks still match.
    pub fn register_current_batch(&self, batch: &Batch, batch_dir: &Path, snapshot: Option<&mut InputSnapshot>) {
        let Some(mut state) = self.0.as_deref().map(lock) else { return };
        if let Some(snapshot) = snapshot {
            snapshot.add_identity_aliases(batch, &state.earlier.outputs_by_batch_dir);
        }
        state.earlier.outputs_by_batch_dir.push((batch_dir.to_owned(), BatchOutputs::new()));
    }

    /// Tries to reuse an earlier result for a task whose dependencies have finished. Returns when that result was made.
    pub fn try_reuse(
        &self,
        task: TaskId,
        signature: &TaskSignature,
        versions: &SharedVersionIndex,
    ) -> Result<u64, RerunReason> {
        let mut state = self.0.as_deref().map(lock).ok_or(RerunReason::NoResult)?;
        state.ran_at_ms.remove(&task);
        let mut reason = None;
        for &(identity, not_before_ms) in &signature.identities {
            let candidates = state.earlier.candidates.get_mut(&TaskIdentity::from_sha256(identity));
            let Some(result) =
                candidates.and_then(|results| results.pop_if(|result| result.ran_at_ms >= not_before_ms))
            else {
                continue;
            };
            let order_check = state.check_predecessors(task, signature, result.ran_at_ms, &versions.lock().order);
            match order_check.and_then(|()| state.prepare_result(&result)) {
                Ok(prepared) => {
                    state.pending_results.insert(task, prepared);
                    state.ran_at_ms.insert(task, result.ran_at_ms);
                    return Ok(result.ran_at_ms);
                }
                Err(error) => drop(reason.get_or_insert(error)),
            }
        }
        // The outputs of an older result are usually gone because of a change, which is then the better explanation.
        let fallback = if signature.has_shared_inputs { RerunReason::SharedInputs } else { RerunReason::NoResult };
        let change = state.compare(versions.lock().order.job_name(task.job), signature.fingerprint);
        Err(change.or(reason).unwrap_or(fallback))
    }

    /// Returns why a task of the job called `job_name` runs whatever its input files are, if there is such a reason.
    pub fn definition_change(&self, job_name: &str, signature: &TaskSignature) -> Option<RerunReason> {
        let state = lock(self.0.as_ref()?);
        // An older task with the same definition may still match. One from before batch format 5 has no fingerprint.
        let TaskFingerprint { command, environment, .. } = signature.fingerprint;
        let may_match = [None, Some((command, environment))]
            .iter()
            .any(|definition| state.earlier.definitions.contains(definition));
        state.compare(job_name, signature.fingerprint).filter(|reason| !may_match && *reason != RerunReason::Files)
    }

    /// Makes the outputs of a reused task visible to its successors in a dry run, without changing the project.
    pub fn publish_without_commit(
        &self,
        task: TaskId,
        versions: &SharedVersionIndex,
        store: &VersionStore,
    ) -> io::Result<()> {
        let Some(mut state) = self.0.as_deref().map(lock) else { return Ok(()) };
        let mut versions = versions.lock();
        for ReusedFile { file, attributes, restore_from } in
            state.pending_results.remove(&task).into_iter().flat_map(|result| result.files)
        {
            match (file.content.blob(), restore_from) {
                (Some(blob), Some(path)) => store.add_copy(blob, &path)?,
                (Some(blob), None) if file.content.is_symlink() => {
                    drop(store.add(blob, &state.root.join(path_from_bytes(&file.path)))?);
                }
                _ => {}
            }
            if let Some(kind) = attributes.map(OutputNoteKind::Attributes) {
                versions.add_note(&OutputNote { task, path: file.path.clone(), kind });
            }
            versions.add_files(task, &[file]);
        }
        Ok(())
    }

    /// Removes and returns the result of a reused task.
    pub fn take_pending_result(&self, task: TaskId) -> Option<ReusedResult> {
        lock(self.0.as_ref()?).pending_results.remove(&task)
    }

    /// Returns the number of reused tasks.
    pub fn reused_count(&self) -> u64 {
        self.0.as_ref().map_or(0, |state| lock(state).ran_at_ms.len() as u64)
    }
}

impl ReuseState {
    /// Fails if the task waits for one that has run since `ran_at_ms`, and whose effects are unknown.
    fn check_predecessors(
        &mut self,
        task: TaskId,
        signature: &TaskSignature,
        ran_at_ms: u64,
        order: &TaskOrder,
    ) -> Result<(), RerunReason> {
        for (dependency_index, job) in
            order.upstream_jobs(task.job).filter(|(_, job)| !signature.producers.contains(job))
        {
            let (key, partners) = order.partners(task, dependency_index);
            let times = order.list(&partners).map(|partner| self.ran_at_ms.get(&partner).copied().unwrap_or(u64::MAX));
            if *self.partners_ran_at_ms.entry(key).or_insert_with(|| times.max().unwrap_or(0)) > ran_at_ms {
                return Err(RerunReason::Predecessor(order.job_name(job).to_owned()));
            }
        }
        Ok(())
    }

    /// Returns how a task differs from the latest one with its key.
    fn compare(&self, job_name: &str, fingerprint: TaskFingerprint) -> Option<RerunReason> {
        Some(match self.earlier.fingerprints.get(&(job_name.to_owned(), fingerprint.key)) {
            None => RerunReason::NoResult,
            Some((earlier, _)) if earlier.command != fingerprint.command => RerunReason::Command,
            Some((earlier, _)) if earlier.environment != fingerprint.environment => RerunReason::Environment,
            Some((_, false)) => RerunReason::Unsuccessful,
            Some((earlier, _)) if earlier.files != fingerprint.files => RerunReason::Files,
            Some(_) => return None,
        })
    }

    /// Fails unless all files of an earlier result are still available.
    fn prepare_result(&self, result: &ReusedResult) -> Result<ReusedResult, RerunReason> {
        let prepare =
            |file: &ReusedFile| self.prepare_output(file).ok_or_else(|| RerunReason::Output(file.file.path.clone()));
        let files = result.files.iter().map(prepare).collect::<Result<_, _>>()?;
        Ok(ReusedResult { files, caveats: result.caveats.clone(), ran_at_ms: result.ran_at_ms })
    }

    /// Prepares an earlier output for being committed again. Returns `None` if it is neither intact nor restorable.
    fn prepare_output(&self, reused_file: &ReusedFile) -> Option<ReusedFile> {
        let path = self.root.join(path_from_bytes(&reused_file.file.path));
        let is_intact = match reused_file.file.content {
            CommittedContent::File(blob) | CommittedContent::UnchangedInput(blob) => {
                return self.prepare_regular_file_output(reused_file, blob, path);
            }
            CommittedContent::Symlink(blob) | CommittedContent::UnchangedSymlink(blob) => {
                content_at(&path).is_ok_and(|current_content| current_content == CommittedContent::Symlink(blob))
            }
            CommittedContent::LegacySymlink => path.is_symlink(),
            CommittedContent::Directory | CommittedContent::UnchangedDirectory => {
                path.is_dir() || parent_dir(&path) == path
            }
            CommittedContent::Deleted => true,
        };
        is_intact.then(|| reused_file.clone())
    }

    /// Like [`Self::prepare_output`], for the regular file at `path`. The earlier task wrote the content
    /// `expected_blob`.
    fn prepare_regular_file_output(
        &self,
        ReusedFile { file, attributes, .. }: &ReusedFile,
        expected_blob: BlobId,
        path: PathBuf,
    ) -> Option<ReusedFile> {
        let current_blob = hash_file(&path).ok()?;
        let current_attributes = listing::file_attributes(&path.metadata().ok()?);
        let attributes_set_by_tasks = self.earlier.attributes_by_path.get(&file.path).map_or(&[][..], Vec::as_slice);
        let mut attributes = attributes.filter(|_| !path.is_symlink()).unwrap_or(current_attributes);
        // Do not restore permissions that the umask forbids, unless the file already has them.
        attributes.mode &= !*UMASK | current_attributes.mode;
        // Preserve a `chmod` or `touch` by the user. A mode or modification time is the user's if no task has set it.
        if attributes_set_by_tasks.iter().all(|task_attributes| task_attributes.mode != current_attributes.mode) {
            attributes.mode = current_attributes.mode;
        }
        if current_blob == expected_blob
            && attributes_set_by_tasks
                .iter()
                .all(|task_attributes| task_attributes.mtime_ns != current_attributes.mtime_ns)
        {
            attributes.mtime_ns = current_attributes.mtime_ns;
        }
        let was_written_by_earlier_batch = || {
            self.earlier
                .outputs_by_batch_dir
                .iter()
                .any(|(_, outputs)| outputs.contains(&(file.path.clone(), Some(current_blob))))
        };
        let restore_from = if current_blob == expected_blob {
            (attributes != current_attributes).then_some(path)
        } else if was_written_by_earlier_batch() && !path.is_symlink() {
            let mut stored_paths = self
                .earlier
                .outputs_by_batch_dir
                .iter()
                .map(|(batch_dir, _)| VersionStore::new(batch_dir).path(expected_blob));
            Some(stored_paths.find(|stored_path| hash_file(stored_path).is_ok_and(|hash| hash == expected_blob))?)
        } else {
            return None;
        };
        Some(ReusedFile { file: file.clone(), attributes: Some(attributes), restore_from })
    }
}
