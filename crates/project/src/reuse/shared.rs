//! Compares the shared inputs of a job with those of an earlier batch.
//!
//! With `sync`, outputs become inputs of the next batch: if a batch writes `results/a.csv`, the project changes although
//! the user has edited nothing. Such differences do not count.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, OnceLock};

use titan_manager::journal::{BatchKey, SignaturePart};
use titan_platform::sync::lock;
use titan_proto::files::{BlobId, LocalPath};
use titan_spec::batch::{Batch, BatchKind};
use titan_spec::output_check::canonical_path;

use super::reason::{Change, RerunReason};
use super::record::{Record, RecordedRun};
use crate::files::digest::{FileDigest, is_in_python_cache};
use crate::snapshot::{InputSnapshot, SharedInputs};

/// The identity of the current inputs, whether they are synced, and the batch and identity of the earlier ones.
type Comparison = (BlobId, bool, BatchKey, BlobId);

#[derive(Debug, Default)]
pub(super) struct SharedInputComparer {
    /// The sets of the current batch.
    current: BTreeMap<BlobId, SharedInputs>,
    /// The paths in a synced project whose contents do not count.
    ignored_paths: BTreeSet<LocalPath>,
    /// The declared outputs that are hidden from tasks, although an earlier copy of the project may have had them.
    hidden_paths: BTreeSet<LocalPath>,
    results: Mutex<BTreeMap<Comparison, Result<(), RerunReason>>>,
    /// The result of [`Self::equivalents`] for each current set.
    equivalents: BTreeMap<BlobId, OnceLock<Vec<BlobId>>>,
}

impl SharedInputComparer {
    pub(super) fn new(batch: &Batch, snapshot: &InputSnapshot, record: &Record) -> Self {
        let current = snapshot.summarize();
        let equivalents = current.keys().map(|identity| (*identity, OnceLock::new())).collect();
        let mut comparer = Self { current, equivalents, ..Self::default() };
        if batch.jobs.iter().any(|job| job.sync.is_some()) {
            let old_paths = batch.old_outputs().0.iter().map(|old| &old.path);
            let is_declared = |path: &&LocalPath| record.written.get(*path).is_some_and(|file| file.is_declared);
            comparer.hidden_paths = old_paths.filter(is_declared).cloned().collect();
            comparer.ignored_paths = own_files(batch);
        }
        comparer
    }

    /// Fails with the first difference between two sets. The earlier one is from the batch `run`.
    pub(super) fn compare(
        &self,
        record: &Record,
        (run, earlier): (&BatchKey, Option<BlobId>),
        current: Option<BlobId>,
        is_synced: bool,
    ) -> Result<(), RerunReason> {
        if earlier == current {
            return Ok(());
        }
        let compare = || {
            let run = record.runs.get(run).ok_or(RerunReason::ManyFiles)?;
            let none = SharedInputs::default();
            let earlier = earlier.map_or(Some(&none), |identity| run.shared_inputs.get(&identity));
            let current = current.map_or(Some(&none), |identity| self.current.get(&identity));
            let (earlier, current) = earlier.zip(current).ok_or(RerunReason::ManyFiles)?;
            self.compare_files(record, is_synced.then_some(run), earlier, current)
        };
        let key = (current.unwrap_or_default(), is_synced, run.clone(), earlier.unwrap_or_default());
        lock(&self.results).entry(key).or_insert_with(compare).clone()
    }

    /// Returns the identities of the earlier synced projects that count as equal to the current one.
    pub(super) fn equivalents(&self, record: &Record, current: BlobId) -> &[BlobId] {
        let find = || {
            let sets = record.runs.iter().flat_map(|(key, run)| run.shared_inputs.keys().map(move |set| (key, *set)));
            let is_equal =
                |(key, set): &(&BatchKey, BlobId)| self.compare(record, (key, Some(*set)), Some(current), true).is_ok();
            sets.filter(is_equal).map(|(_, set)| set).collect()
        };
        self.equivalents.get(&current).map_or(&[], |cell| cell.get_or_init(find))
    }

    /// `synced_run` is the earlier batch if the sets are copies of the project, which contain its outputs.
    fn compare_files(
        &self,
        record: &Record,
        synced_run: Option<&RecordedRun>,
        earlier: &SharedInputs,
        current: &SharedInputs,
    ) -> Result<(), RerunReason> {
        let mut changed_dir = None;
        for (path, _) in current.0.iter().chain(&earlier.0) {
            let digest = current.get(path);
            let Some(change) = Change::between(earlier.get(path).as_ref(), digest.as_ref()) else { continue };
            let is_export =
                record.exports.get(path).is_some_and(|export| digest.is_none_or(|digest| digest == *export));
            let is_output = synced_run.is_some_and(|run| self.is_output(record, run, path, digest));
            if is_export || is_output || is_in_python_cache(path) {
                continue;
            }
            let reason = RerunReason::Changed(SignaturePart::File(path.clone()), change);
            // A file in the directory is the better explanation.
            if digest.or(earlier.get(path)) != Some(FileDigest::Directory) {
                return Err(reason);
            }
            changed_dir.get_or_insert(reason);
        }
        changed_dir.map_or(Ok(()), Err)
    }

    /// Returns `true` if the batches explain that `path` now has `digest`, or no longer exists.
    fn is_output(&self, record: &Record, run: &RecordedRun, path: &[u8], digest: Option<FileDigest>) -> bool {
        // The task that wrote a deleted output runs again anyway.
        let is_from_run = run.outputs.get(path).is_some_and(|hashes| {
            digest.is_none_or(|digest| digest.content_hash().is_some_and(|hash| hashes.contains(&hash)))
        });
        let dir_prefix = [path, b"/"].concat();
        let first_below = record.written.range(LocalPath::lower_bound(&dir_prefix)..).next();
        let is_output_dir = digest.is_none_or(|digest| digest == FileDigest::Directory)
            && (first_below.is_some_and(|(below, _)| below.starts_with(&dir_prefix))
                || record.written_dirs.contains(path));
        let is_hidden = digest.is_none() && self.hidden_paths.contains(path);
        is_from_run || is_output_dir || is_hidden || self.ignored_paths.contains(path)
    }
}

/// Returns the paths of the batch file, whose meaning is part of each signature, and of the reports on the batch.
fn own_files(batch: &Batch) -> BTreeSet<LocalPath> {
    let BatchKind::File(file) = &batch.kind else { return BTreeSet::new() };
    let paths = [&file.path].into_iter().chain(&batch.output.report_path).chain(&batch.output.metrics_path);
    paths.map(|path| LocalPath::in_project(&batch.root, canonical_path(&batch.working_dir.join(path)))).collect()
}
