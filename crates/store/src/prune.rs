//! Retention: removes old batches whenever a new one is created.
//!
//! A completed batch that is due for removal but [protected](super::removal) is *spared*. There can be any number of
//! those, so the store lists them in a file, and each pass examines only a sample.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::path::Path;
use std::time::Duration;

use titan_config::cluster::StateOptions;
use titan_fs::temp_files::remove_stale_temp_files;
use titan_manager::journal::RecoveredState;
use titan_manager::{TaskLifecycle, TaskOutcome};
use titan_proto::id::BatchId;

use super::detached::DetachRecord;
use super::end_marker::{BatchLifecycle, EndMarker};
use super::lock::{handover_holder, lock_if_abandoned};
use super::progress::BatchProgress;
use super::removal::{DAY, RemovalRule, age_since, last_modified, protections, retention};
use super::{BatchStore, StoredBatch, view};

/// Maximum number of completed batches to retain, apart from spared ones.
const MAX_COMPLETED_BATCHES: usize = 100;
/// How long an unfinished batch is retained, unless it holds the only copy of something.
const UNFINISHED_RETENTION: Duration = DAY.saturating_mul(90);
/// File in the store with the IDs of the spared batches, one per line. It only saves time: nothing is removed because
/// of it, and a pass rebuilds it if it is missing.
const SPARED_FILE: &str = ".spared";
/// Number of spared batches that a pass examines. A new batch adds one on average, so removal keeps up.
const SPARED_SAMPLE_SIZE: usize = 32;

/// Removes expired batches and the temporary files of killed processes. The caller must hold the store lock.
pub(super) fn prune_batches(store: &BatchStore, options: StateOptions) {
    let spared_list = read_spared_list(store);
    let mut spared_ids: Vec<&str> = spared_list.lines().collect();
    let sample = take_sample(&mut spared_ids);
    let mut newly_spared = Vec::new();
    for (id, state) in sweep(store, &spared_ids.iter().copied().collect(), options) {
        match RemovalRule::Unprotected(options).check(&store.dir.join(id.as_str())) {
            // After an error, the next pass tries again.
            Ok(batch) => {
                announce_removal(store, &id);
                let _ = batch.remove();
            }
            Err(_) if state == BatchLifecycle::Completed => newly_spared.push(id),
            Err(_) => {}
        }
    }
    if sample != newly_spared.iter().map(BatchId::as_str).collect() {
        spared_ids.extend(newly_spared.iter().map(BatchId::as_str));
        // Without the update, the next pass examines more batches.
        let _ = titan_fs::replace_file(&store.dir.join(SPARED_FILE), spared_ids.join("\n").as_bytes());
    }
}

fn announce_removal(store: &BatchStore, id: &BatchId) {
    if let Some(batch) = StoredBatch::read(id.clone(), store.dir.join(id.as_str())) {
        (store.before_removal)(&batch);
    }
}

/// Returns the IDs of the spared batches, one per line. Some of them may have been removed since.
pub(super) fn read_spared_list(store: &BatchStore) -> String {
    fs::read_to_string(store.dir.join(SPARED_FILE)).unwrap_or_default()
}

/// Must be called when a batch is created, because it may have the ID of a spared batch that was removed.
pub(super) fn on_batch_created(store: &BatchStore, id: &BatchId) {
    if read_spared_list(store).lines().any(|spared_id| spared_id == id.as_str()) {
        // If the list stays, a later sample corrects it.
        let _ = fs::remove_file(store.dir.join(SPARED_FILE));
    }
}

fn take_sample<'a>(ids: &mut Vec<&'a str>) -> HashSet<&'a str> {
    let sample_size = ids.len().min(SPARED_SAMPLE_SIZE);
    let take_one = |draw: usize| ids.swap_remove(RandomState::new().hash_one(draw) as usize % ids.len());
    (0..sample_size).map(take_one).collect()
}

/// Removes temporary files and expired unfinished batches. Returns the finished batches that are due for removal.
fn sweep(store: &BatchStore, skipped_ids: &HashSet<&str>, options: StateOptions) -> Vec<(BatchId, BatchLifecycle)> {
    let mut due_batches = Vec::new();
    let mut completed_batches = Vec::new();
    for (id, path) in store.batch_dirs(skipped_ids) {
        // Skip batches that another process has open.
        let Ok(_lock) = lock_if_abandoned(&path) else { continue };
        remove_stale_temp_files(&path, &id);
        BatchProgress::remove(&path);
        let modified_at = last_modified(&path);
        let age = age_since(modified_at);
        match EndMarker::read(&path).map(|marker| marker.state) {
            // After an error, the next pass tries again.
            None if has_unfinished_batch_expired(&path, age) => {
                announce_removal(store, &id);
                let _ = fs::remove_dir_all(&path);
            }
            Some(state) if age >= retention(state, options) => due_batches.push((id, state)),
            Some(BatchLifecycle::Completed) => completed_batches.push((Reverse(modified_at), id)),
            _ => {}
        }
    }
    // Newest first. The ages are not comparable, because each was measured at a different time.
    completed_batches.sort();
    let excess_batches = completed_batches.into_iter().skip(MAX_COMPLETED_BATCHES);
    due_batches.extend(excess_batches.map(|(_, id)| (id, BatchLifecycle::Completed)));
    due_batches
}

fn has_unfinished_batch_expired(batch_dir: &Path, age: Duration) -> bool {
    // Once the batch has started, the journal is longer than its 16-byte header.
    let has_started = fs::metadata(batch_dir.join(super::journal::JOURNAL_FILE)).is_ok_and(|file| file.len() > 16);
    if (has_started && age < UNFINISHED_RETENTION) || handover_holder(batch_dir).is_some() {
        return false;
    }
    if DetachRecord::exists(batch_dir).unwrap_or(true) {
        return false;
    }
    if has_started && holds_only_copy(batch_dir) {
        // Finding that out has read the journal, so postpone the next check by a whole period. If this fails, the next
        // pass checks again.
        let journal = fs::File::open(batch_dir.join(super::journal::JOURNAL_FILE));
        let _ = journal.and_then(|journal| journal.set_modified(titan_fs::cache::wall_clock()));
        return false;
    }
    true
}

/// Returns true if an unfinished batch is protected, or if a resume may deliver results that the user has not seen.
fn holds_only_copy(batch_dir: &Path) -> bool {
    let has_unseen_results = |recovered: RecoveredState| {
        let has_completed = |outcome: &TaskOutcome| outcome.state == TaskLifecycle::Completed;
        // Hosts store the results of the attempts that finish after their manager is gone.
        !recovered.unconfirmed_hosts().is_empty() || recovered.unreported_outcomes().any(has_completed)
    };
    !protections(batch_dir, /* has_expired */ true).is_empty()
        || view::recover_state(batch_dir).is_ok_and(has_unseen_results)
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt;

    use titan_fs::temp_files::MANIFEST_FILE;

    use std::fs::File;
    use std::time::SystemTime;

    use titan_manager::{BatchCompletion, FinishReason};

    use super::*;
    use crate::create_test_batch;

    fn create_aged_batch(store_dir: &Path, id: &str, state: Option<BatchLifecycle>, age: Duration) {
        create_batch_modified_at(store_dir, id, state, now() - age);
    }

    #[expect(clippy::disallowed_methods, reason = "backdates file modification times")]
    fn now() -> SystemTime {
        SystemTime::now()
    }

    fn create_batch_modified_at(store_dir: &Path, id: &str, state: Option<BatchLifecycle>, modified_at: SystemTime) {
        let batch_dir = store_dir.join(id);
        fs::create_dir(&batch_dir).unwrap();
        let mut files = vec![("lock", String::new()), ("journal", "x".repeat(20)), ("unfetched.json", "[]".to_owned())];
        let completion = BatchCompletion { reason: FinishReason::Done, completed: 1, failed: 0, cancelled: 0 };
        let marker_json =
            |state| serde_json::to_string(&EndMarker { state, completion, exit_code: 0, at_ms: 0 }).unwrap();
        files.extend(state.map(|state| ("ended", marker_json(state))));
        for (name, text) in files {
            fs::write(batch_dir.join(name), text).unwrap();
            File::options().write(true).open(batch_dir.join(name)).unwrap().set_modified(modified_at).unwrap();
        }
    }

    #[test]
    fn retention_period_depends_on_batch_state() {
        let temp_dir = tempfile::tempdir().unwrap();
        let hour = Duration::from_secs(3_600);
        for (id, state, retention) in [
            ("completed", Some(BatchLifecycle::Completed), DAY * 7),
            ("failed", Some(BatchLifecycle::Failed), DAY * 30),
            ("cancelled", Some(BatchLifecycle::Cancelled), DAY * 30),
            ("unfinished", None, DAY * 90),
        ] {
            create_aged_batch(temp_dir.path(), &format!("{id}1"), state, retention - hour);
            create_aged_batch(temp_dir.path(), &format!("{id}2"), state, retention + hour);
        }
        let store = BatchStore::new(temp_dir.path());
        let new_batch = create_test_batch(temp_dir.path());
        let mut remaining_ids: Vec<_> = store.batch_dirs(&HashSet::new()).map(|(id, _)| id.to_string()).collect();
        remaining_ids.retain(|id| id != new_batch.id().as_str());
        remaining_ids.sort();
        // The journals are unreadable, so hosts may keep results of the unfinished batches.
        assert_eq!(remaining_ids, ["cancelled1", "completed1", "failed1", "unfinished1", "unfinished2"]);
    }

    #[test]
    fn oldest_completed_batches_are_pruned_above_limit() {
        let temp_dir = tempfile::tempdir().unwrap();
        let newest = now();
        for number in 0..MAX_COMPLETED_BATCHES + 5 {
            // The batches are closer in age than the time that it takes to examine one.
            let modified_at = newest - Duration::from_micros(number as u64);
            let id = format!("b{number:04}");
            create_batch_modified_at(temp_dir.path(), &id, Some(BatchLifecycle::Completed), modified_at);
        }
        let store = BatchStore::new(temp_dir.path());
        prune_batches(&store, StateOptions::default());
        let mut remaining_ids: Vec<_> = store.batch_dirs(&HashSet::new()).map(|(id, _)| id.to_string()).collect();
        remaining_ids.sort();
        assert_eq!((remaining_ids.len(), remaining_ids.last().unwrap().as_str()), (MAX_COMPLETED_BATCHES, "b0099"));
    }

    #[test]
    fn cleanup_removes_only_files_of_killed_batch() {
        let temp_dir = tempfile::tempdir().unwrap();
        let running_batch = create_test_batch(temp_dir.path());
        // The killed batch has the ID "dead". Only paths whose file names contain that ID are removed.
        let dead_batch_dir = temp_dir.path().join("dead");
        fs::create_dir(&dead_batch_dir).unwrap();
        let owned_file = temp_dir.path().join("tmp-dead");
        let foreign_file = temp_dir.path().join("precious");
        fs::write(&owned_file, "").unwrap();
        fs::write(&foreign_file, "").unwrap();
        // APFS rejects names that are not UTF-8.
        let unusual_name: &[u8] = if cfg!(target_os = "linux") { b"tmp\n\xff-dead" } else { b"tmp\n-dead" };
        let unusual_file = temp_dir.path().join(OsStr::from_bytes(unusual_name));
        fs::write(&unusual_file, "").unwrap();
        let entries =
            [&owned_file, &foreign_file, &unusual_file].map(|path| [path.as_os_str().as_bytes(), b"\0"].concat());
        fs::write(dead_batch_dir.join(MANIFEST_FILE), entries.concat()).unwrap();
        let next_batch = create_test_batch(temp_dir.path());
        assert!(!dead_batch_dir.exists() && !owned_file.exists() && !unusual_file.exists());
        assert!(foreign_file.exists() && running_batch.path().exists() && next_batch.path().exists());
    }
}
