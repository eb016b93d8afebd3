//! Selects the files of a batch directory that a handover uploads.

use std::collections::{BTreeMap, HashSet};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use fs_err as fs;
use titan_fs::create_private_dir_all;
use titan_manager::journal::{JournalEntry, JournalFile, RecoveredState};
use titan_project::snapshot::InputSnapshot;
use titan_proto::id::JobId;
use titan_spec::batch::JobValues;
use titan_store::dir::SNAPSHOT_DIR;
use titan_store::saved_pipe::STDIN_FILE;
use titan_store::specification::BatchSpecification;
use titan_store::spool::batch_spool;
use titan_store::{checkpoints, journal, versions};

use crate::record::finished_attempt;
use crate::transfer::{PARTIAL_RESULTS_DIR, UploadEntry, link_tree};

/// The subdirectories of a batch directory that hold the user's files, which the hosts' caches get anyway.
const USER_FILE_DIRS: [&str; 3] = [SNAPSHOT_DIR, checkpoints::CHECKPOINTS_DIR, versions::VERSIONS_DIR];
/// A file in the snapshot is a blob of its own from this size on. Smaller ones share a blob with their neighbors.
const MIN_SEPARATE_BLOB_BYTES: u64 = 128 << 10;

/// Lists the files in `directory` for upload to `destination`, a path relative to a batch directory.
pub(super) fn list_batch_files(
    directory: &Path,
    destination: &Path,
    snapshot: &InputSnapshot,
    project_dir: &Path,
) -> io::Result<Vec<UploadEntry>> {
    let with_caching = |entry: UploadEntry| {
        // The local path contains the batch's ID, so it would match no earlier version.
        let name = project_dir.join(entry.destination()).as_os_str().as_bytes().to_vec();
        if entry.destination() == InputSnapshot::data_path() {
            entry.cached_as(snapshot_blob_starts(snapshot, &name))
        } else if USER_FILE_DIRS.iter().chain([&STDIN_FILE]).any(|path| entry.destination().starts_with(path)) {
            entry.cached_as(vec![(0, name)])
        } else {
            entry
        }
    };
    Ok(UploadEntry::list_tree(directory, destination)?.into_iter().map(with_caching).collect())
}

/// Splits the snapshot's data so that each large file is the same blob as in an attached batch.
fn snapshot_blob_starts(snapshot: &InputSnapshot, data_name: &[u8]) -> Vec<(u64, Vec<u8>)> {
    let mut starts = BTreeMap::from([(0, [data_name, b"-first"].concat())]);
    for (range, path) in snapshot.copied_files().filter(|(range, _)| range.end - range.start >= MIN_SEPARATE_BLOB_BYTES)
    {
        starts.insert(range.start, path.to_vec());
        starts.entry(range.end).or_insert_with(|| [data_name, b"-after-", path, b"-"].concat());
    }
    starts.into_iter().collect()
}

/// Copies the files that the next manager needs from `batch_dir` to `outgoing_dir`. Returns the state recovered from
/// the copy.
pub(super) fn copy_state_for_upload(
    batch_dir: &Path,
    specification: &BatchSpecification,
    outgoing_dir: &Path,
) -> io::Result<RecoveredState> {
    let _ = fs::remove_dir_all(outgoing_dir);
    let results_dir = outgoing_dir.join(PARTIAL_RESULTS_DIR);
    create_private_dir_all(&results_dir)?;
    if batch_dir.join(STDIN_FILE).exists() {
        fs::copy(batch_dir.join(STDIN_FILE), outgoing_dir.join(STDIN_FILE))?;
    }
    for name in USER_FILE_DIRS.into_iter().filter(|name| batch_dir.join(name).exists()) {
        link_tree(&batch_dir.join(name), &outgoing_dir.join(name))?;
    }
    fs::copy(batch_dir.join(journal::JOURNAL_FILE), outgoing_dir.join(journal::JOURNAL_FILE))?;
    let mut recovered = RecoveredState::default();
    let mut finished_attempts = HashSet::new();
    let journal_copy =
        JournalFile::open(titan_wal::open_file(&outgoing_dir.join(journal::JOURNAL_FILE))?, |entry, _| {
            finished_attempts.extend(finished_attempt(&entry));
            recovered.apply(entry, true);
        });
    // This machine keeps and delivers the results of finished tasks, so mark those tasks as reported in the copy.
    let reported_entries: Vec<JournalEntry> =
        recovered.unreported_tasks().map(|task| JournalEntry::TaskReported { task }).collect();
    journal_copy
        .and_then(|mut journal_copy| journal_copy.append(&reported_entries).and_then(|_| journal_copy.flush()))
        .map_err(io::Error::other)?;
    for entry in reported_entries {
        recovered.apply(entry, true);
    }
    let mut specification = specification.clone();
    for (id, job) in (0..).map(JobId).zip(&mut specification.batch.jobs) {
        if let JobValues::Deferred(array) = &mut job.values {
            array.was_unread_at_upload = recovered.rows.get(id).is_none();
        }
    }
    specification.write(outgoing_dir)?;

    // These tasks have run, but their output files have not been installed yet, so the next manager needs their
    // results.
    let uninstalled_results: BTreeMap<_, _> = recovered
        .result_attempts()
        .filter(|(task, _)| !recovered.has_finished(*task))
        .map(|(task, attempt)| (attempt, task))
        .collect();
    // The spool holds the results on disk. Copy those of running attempts first, then those listed above.
    let spool = batch_spool(batch_dir);
    let copy_result =
        |attempt, result| spool.save_inline_form(Some(attempt), result, &results_dir.join(format!("{attempt}")));
    spool.for_each_unrecorded(
        |attempt| finished_attempts.contains(&attempt) && !uninstalled_results.contains_key(&attempt),
        copy_result,
    )?;
    for (attempt, task) in uninstalled_results {
        spool.open(task)?.map_or(Ok(()), |result| copy_result(attempt, result))?;
    }
    Ok(recovered)
}
