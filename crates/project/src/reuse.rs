//! Implements `--reuse`: skips tasks that an earlier batch of the same batch file has completed, if their outputs still
//! exist.
//!
//! Tasks are matched by their *signatures*: hashes of the command, the environment, the inputs and the paths of the
//! outputs. If several tasks have the same signature, each earlier result is reused at most once.
//!
//! A signature does not cover undeclared inputs or side effects. Three rules compensate for that:
//!
//! - A result is not reused once the task has run with another signature, even if that left the outputs as they were.
//! - If a task wrote no files, its result is reused only from the newest batch that ran the task.
//! - If a task waits for another without receiving its files, its result is reused only if it is the newer one.
//!
//! # Layout
//! - [`record`]: the results of a batch file's runs.
//! - [`signature`]: what a task is recognized by. [`legacy`]: what older releases recognized it by.
//! - [`lookup`]: finds the result that matches a task. [`shared`]: compares shared inputs.
//! - [`outputs`]: checks the outputs of that result.
//! - [`reason`]: why a task is not reused.
//! - `accept`: takes existing files for a result.

mod accept;
mod legacy;
mod lookup;
mod outputs;
mod reason;
pub mod record;
mod shared;
mod signature;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use titan_config::values::combine::ValueRow;
use titan_fs::parent_dir;
use titan_manager::journal::{
    CommittedContent, JournalEntry, NamedFilesCheck, OutputNote, OutputNoteKind, PartList, RecoveredState,
    ResultOrigin, StoredSignature,
};
use titan_platform::sync::lock;
use titan_proto::codec;
use titan_proto::files::BlobId;
use titan_proto::id::{JobId, TaskId};
use titan_spec::batch::Batch;
use titan_spec::batch::deferred::DeferredArray;
use titan_spec::order::{PartnerKey, TaskOrder};
use titan_spec::paths::DeclaredOutput;
use titan_store::StoredBatch;
use titan_store::versions::VersionStore;

use crate::files::SharedVersionIndex;
use crate::files::contents::InputHasher;
use crate::files::part_list::{listed_file_bytes, omit_files};
use crate::snapshot::InputSnapshot;
pub use lookup::may_reuse_all;
use lookup::{Claims, ResultId, ResultIndex};
use outputs::OutputChecker;
pub use outputs::ReusedResult;
pub(crate) use outputs::{OutputState, ReusedFile};
pub use reason::RerunReason;
use record::Record;
pub use signature::TaskSignature;

/// Maximum size of the paths in all signatures of a batch. Later signatures cannot name the file that has changed.
const MAX_SIGNED_FILE_BYTES: usize = 64 << 20;

/// A shared handle to the results that a batch may reuse, and to those that it has reused.
#[derive(Debug, Clone, Default)]
pub struct ReuseCache {
    /// `None` if the batch has no use for its record.
    results: Option<Arc<EarlierResults>>,
    state: Arc<Mutex<ReuseState>>,
}

#[derive(Debug)]
struct EarlierResults {
    index: ResultIndex,
    /// The directory of all batches.
    store_dir: PathBuf,
    /// Whether the batch has `--reuse`.
    reuses_other_batches: bool,
    /// The tasks that had completed, and were reopened only because a predecessor runs again.
    rechecked_tasks: BTreeSet<TaskId>,
}

#[derive(Debug, Default)]
struct ReuseState {
    claims: Claims,
    /// What the plan has decided for the tasks that have not been dispatched: their result, or `None` if they run.
    planned: BTreeMap<TaskId, Option<Box<Reuse>>>,
    /// The results of reused tasks that have not been committed yet.
    uncommitted_results: BTreeMap<TaskId, ReusedResult>,
    /// When the result of each reused task was made. All other tasks count as running now.
    ran_at_ms: BTreeMap<TaskId, u64>,
    /// The latest time at which one of the partners with a key ran.
    partners_ran_at_ms: BTreeMap<PartnerKey, u64>,
    /// The jobs whose reason for running has been printed.
    explained_jobs: BTreeSet<JobId>,
    signed_file_bytes: usize,
}

/// An earlier result that can take the place of a task.
#[derive(Debug)]
pub struct Reuse {
    pub result: ReusedResult,
    /// `None` if the user has accepted existing files.
    id: Option<ResultId>,
    origin: ResultOrigin,
    signature: StoredSignature,
    named_files: PartList,
}

impl ReuseCache {
    /// Creates the cache of a batch. Without a record, it reuses nothing more than `recovered` has.
    ///
    /// Each of the `rechecked_tasks` keeps the result that it had in this batch if it gets the same inputs again.
    pub fn new(
        record: Option<Record>,
        batch: &Batch,
        stored: &StoredBatch,
        snapshot: &InputSnapshot,
        recovered: &RecoveredState,
        rechecked_tasks: BTreeSet<TaskId>,
    ) -> Self {
        let results = record.map(|record| EarlierResults {
            index: ResultIndex::new(record, batch, stored.key(), snapshot),
            store_dir: parent_dir(&stored.path).to_owned(),
            reuses_other_batches: batch.settings.reuse_results,
            rechecked_tasks,
        });
        let state = ReuseState { ran_at_ms: recovered.reused_tasks.clone(), ..ReuseState::default() };
        Self { results: results.map(Arc::new), state: Arc::new(Mutex::new(state)) }
    }

    /// Returns a cache with the same earlier results, of which it has reused none.
    #[must_use]
    pub fn for_planning(&self) -> Self {
        Self { results: self.results.clone(), state: Arc::default() }
    }

    pub fn is_enabled(&self) -> bool {
        self.results.as_ref().is_some_and(|results| results.reuses_other_batches)
    }

    /// Returns `true` if no run of the batch file has started a task, as far as the record knows.
    pub fn is_record_empty(&self) -> bool {
        self.results.as_ref().is_none_or(|results| results.index.record.jobs.values().all(|job| job.tasks.is_empty()))
    }

    /// Finds and claims the result for a task whose predecessors have finished, using blocking I/O.
    ///
    /// If `may_be_absent`, the outputs are temporary and need not exist.
    pub fn find(
        &self,
        task: TaskId,
        signature: &TaskSignature,
        versions: &SharedVersionIndex,
        hasher: &InputHasher,
        may_be_absent: bool,
    ) -> Result<Reuse, RerunReason> {
        let results = self.results.as_ref().ok_or(RerunReason::NoResult)?;
        let query = results.index.query(task.job, signature)?;
        let find = if results.rechecked_tasks.contains(&task) { ResultIndex::find_own } else { ResultIndex::find };
        let id = find(&results.index, &query, &mut lock(&self.state).claims)?;
        let result = results.check_outputs(id, hasher, may_be_absent).map_err(|reason| match reason {
            RerunReason::Output(path) if results.index.is_temporary(task.job) => RerunReason::TemporaryOutput(path),
            reason => reason,
        })?;
        let origin = results.index.result(id).origin.clone();
        let order = &versions.lock().order;
        lock(&self.state).check_predecessors(task, &signature.producers, origin.ran_at_ms, order)?;
        Ok(Reuse { result, id: Some(id), origin, signature: query.stored, named_files: query.named_files })
    }

    /// Takes the files in the project for the `outputs` of a task, as if it had just run. Uses blocking I/O.
    pub fn adopt_existing(
        &self,
        task: TaskId,
        signature: &TaskSignature,
        outputs: &[DeclaredOutput],
    ) -> Result<Reuse, RerunReason> {
        let ResultIndex { root, own_batch, .. } = &self.results.as_ref().ok_or(RerunReason::NoResult)?.index;
        let ran_at_ms = own_batch.started_at_ms;
        Ok(Reuse {
            result: accept::existing_result(root, outputs)?,
            id: None,
            origin: ResultOrigin { batch: own_batch.clone(), task, attempt: None, ran_at_ms, left_files_on: None },
            signature: signature.to_stored(),
            named_files: signature.named_files.to_parts(),
        })
    }

    /// Checks the outputs again, because the project has changed since they were found.
    pub fn refresh(&self, reuse: &mut Reuse, hasher: &InputHasher) -> Result<(), RerunReason> {
        let results = self.results.as_ref().ok_or(RerunReason::NoResult)?;
        if let Some(id) = reuse.id {
            reuse.result = results.check_outputs(id, hasher, reuse.result.has_absent_files())?;
        }
        Ok(())
    }

    /// Returns why a task runs whatever its input files are, if there is such a reason.
    pub fn definition_change(&self, job: JobId, signature: &TaskSignature) -> Option<RerunReason> {
        let index = &self.results.as_ref()?.index;
        index.query(job, signature).map_or_else(Some, |query| index.definition_change(&query))
    }

    /// Returns the rows that a job has read from the same outputs as `versions` has now.
    pub fn recorded_rows(
        &self,
        job: JobId,
        array: &DeferredArray,
        versions: &SharedVersionIndex,
    ) -> Option<Vec<ValueRow>> {
        let versions = versions.lock();
        let (hash, rows) = self.results.as_ref()?.index.record.jobs.get(versions.order.job_name(job))?.rows.as_ref()?;
        let files = array.definition.producers().into_iter().flat_map(|producer| versions.versions_of_job(producer));
        let current_hash = rows_source_hash(array, files.map(|(path, version)| (&path[..], version.content)));
        (current_hash == *hash).then(|| rows.clone())
    }

    /// Makes a task count as reused, and its outputs visible to its successors, without changing the project.
    pub fn assume_reused(
        &self,
        task: TaskId,
        reuse: &Reuse,
        versions: &SharedVersionIndex,
        store: &VersionStore,
    ) -> io::Result<()> {
        let Some(results) = &self.results else { return Ok(()) };
        lock(&self.state).ran_at_ms.insert(task, reuse.origin.ran_at_ms);
        let mut versions = versions.lock();
        for ReusedFile { file, attributes, state } in &reuse.result.files {
            match (file.content.blob(), state) {
                (Some(blob), OutputState::RestorableFrom(path)) => store.add_copy(blob, path)?,
                (Some(blob), _) if file.content.is_symlink() => {
                    store.add(blob, &results.index.root.join(&file.path))?;
                }
                _ => {}
            }
            let absence = (*state == OutputState::Absent).then_some(OutputNoteKind::Absent);
            for kind in attributes.map(OutputNoteKind::Attributes).into_iter().chain(absence) {
                versions.add_note(&OutputNote { task, path: file.path.clone(), kind });
            }
            versions.add_files(task, std::slice::from_ref(file));
        }
        Ok(())
    }

    /// Stores the plan's decision for a task that goes through the scheduler: its result, or `None` if it runs.
    pub fn set_planned(&self, task: TaskId, reuse: Option<Reuse>) {
        let mut state = lock(&self.state);
        if let Some(id) = reuse.as_ref().and_then(|reuse| reuse.id) {
            state.claims.claim(id);
        }
        state.planned.insert(task, reuse.map(Box::new));
    }

    /// Removes and returns the result that the plan has chosen for a task.
    pub fn take_planned(&self, task: TaskId) -> Option<Reuse> {
        lock(&self.state).planned.get_mut(&task)?.take().map(|reuse| *reuse)
    }

    /// Returns `true` if a task may have a result to reuse, and the plan has left it open.
    pub fn is_undecided(&self, task: TaskId) -> bool {
        let is_rechecked = self.results.as_ref().is_some_and(|results| results.rechecked_tasks.contains(&task));
        (self.is_enabled() || is_rechecked) && !lock(&self.state).planned.contains_key(&task)
    }

    /// Returns `true` if the plan has chosen results that the scheduler has not reached yet.
    pub fn has_planned_results(&self) -> bool {
        lock(&self.state).planned.values().any(Option::is_some)
    }

    /// Returns `true` the first time for each job.
    pub fn mark_explained(&self, job: JobId) -> bool {
        lock(&self.state).explained_jobs.insert(job)
    }

    /// Reuses a result, which must then be committed. Returns the entries for the journal.
    pub fn accept(
        &self,
        task: TaskId,
        Reuse { result, id, origin, signature, named_files }: Reuse,
    ) -> Vec<JournalEntry> {
        let origin = Box::new(origin);
        let mut state = lock(&self.state);
        if let Some(id) = id {
            state.claims.claim(id);
        }
        state.ran_at_ms.insert(task, origin.ran_at_ms);
        state.uncommitted_results.insert(task, result);
        let mut entries = vec![state.signed_entry(task, signature), JournalEntry::TaskReused { task, origin }];
        if !named_files.parts.is_empty() || !named_files.has_all_files {
            entries.push(JournalEntry::NamedFilesChecked { task, check: NamedFilesCheck::Unchanged(named_files) });
        }
        entries
    }

    /// Returns the journal's entry for a task that runs.
    pub fn decline(&self, task: TaskId, signature: &TaskSignature) -> JournalEntry {
        let signature = signature.to_stored();
        let mut state = lock(&self.state);
        state.ran_at_ms.remove(&task);
        state.signed_entry(task, signature)
    }

    /// Removes and returns the result of a reused task.
    pub fn take_uncommitted_result(&self, task: TaskId) -> Option<ReusedResult> {
        lock(&self.state).uncommitted_results.remove(&task)
    }

    pub fn is_reused(&self, task: TaskId) -> bool {
        lock(&self.state).ran_at_ms.contains_key(&task)
    }
}

impl EarlierResults {
    fn check_outputs(
        &self,
        id: ResultId,
        hasher: &InputHasher,
        may_be_absent: bool,
    ) -> Result<ReusedResult, RerunReason> {
        let Self { index, store_dir, .. } = self;
        let checker = OutputChecker { record: &index.record, root: &index.root, store_dir, hasher: &hasher.for_task() };
        checker.check(index.result(id), may_be_absent)
    }
}

impl ReuseState {
    /// Fails if the task waits for one that has run since `ran_at_ms`, and whose effects are unknown.
    fn check_predecessors(
        &mut self,
        task: TaskId,
        producers: &BTreeSet<JobId>,
        ran_at_ms: u64,
        order: &TaskOrder,
    ) -> Result<(), RerunReason> {
        for (dependency_index, job) in order.upstream_jobs(task.job).filter(|(_, job)| !producers.contains(job)) {
            let (key, partners) = order.partners(task, dependency_index);
            let times = order.list(&partners).map(|partner| self.ran_at_ms.get(&partner).copied().unwrap_or(u64::MAX));
            if *self.partners_ran_at_ms.entry(key).or_insert_with(|| times.max().unwrap_or(0)) > ran_at_ms {
                return Err(RerunReason::Predecessor(order.job_name(job).to_owned()));
            }
        }
        Ok(())
    }

    fn signed_entry(&mut self, task: TaskId, mut signature: StoredSignature) -> JournalEntry {
        let size_bytes = listed_file_bytes(&signature.parts);
        if self.signed_file_bytes + size_bytes > MAX_SIGNED_FILE_BYTES {
            omit_files(&mut signature.parts);
        } else {
            self.signed_file_bytes += size_bytes;
        }
        JournalEntry::TaskSigned { task, signature: Box::new(signature) }
    }
}

/// Hashes all that determines the rows of `array`, given the outputs of the jobs that it reads.
fn rows_source_hash<'a>(array: &DeferredArray, files: impl Iterator<Item = (&'a [u8], CommittedContent)>) -> BlobId {
    let files: BTreeSet<(&[u8], BlobId)> = files.filter_map(|(path, content)| Some((path, content.blob()?))).collect();
    BlobId::of(codec::encode_large(&(array.definition.with_relative_job_ids(), files)).unwrap_or_default())
}
