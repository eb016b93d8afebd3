//! Removes old batches, based on file modification times and the local clock. A wrong clock only affects how long a
//! batch is retained.

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use titan_config::cluster::StateOptions;
use titan_fs::temp_files::remove_stale_temp_files;

use super::BatchStore;
use super::end_marker::{self, BatchLifecycle, EndMarker};
use super::lock::lock_if_abandoned;
use super::progress::BatchProgress;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// Maximum number of completed batches to retain.
const MAX_COMPLETED_BATCHES: usize = 100;
/// How long failed and cancelled batches are retained.
const UNSUCCESSFUL_RETENTION: Duration = DAY.saturating_mul(30);
/// How long unfinished batches, which can still be resumed, are retained.
const UNFINISHED_RETENTION: Duration = DAY.saturating_mul(90);

/// Determines how long a batch is retained.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RetentionClass {
    /// The process was killed before the batch started.
    NeverStarted,
    Unfinished,
    Completed,
    /// The batch failed or was cancelled.
    Unsuccessful,
}

/// Removes expired batches and the temporary files of killed processes. The caller must hold the store lock.
pub(super) fn prune_batches(store: &BatchStore, options: StateOptions) {
    let mut completed_batches: Vec<(Duration, std::path::PathBuf)> = Vec::new();
    for (id, path) in store.batch_dirs() {
        // Skip batches that another process has open.
        let Ok(_lock) = lock_if_abandoned(&path) else { continue };
        remove_stale_temp_files(&path, &id);
        BatchProgress::remove(&path);
        let class = classify(&path);
        let age = batch_age(&path);
        let retention = match class {
            RetentionClass::NeverStarted => Duration::ZERO,
            RetentionClass::Unfinished => UNFINISHED_RETENTION,
            RetentionClass::Unsuccessful => UNSUCCESSFUL_RETENTION,
            RetentionClass::Completed => options.keep,
        };
        if age >= retention {
            let _ = fs::remove_dir_all(&path);
        } else if class == RetentionClass::Completed {
            completed_batches.push((age, path));
        }
    }
    completed_batches.sort();
    for (_, path) in completed_batches.iter().skip(MAX_COMPLETED_BATCHES) {
        let _ = fs::remove_dir_all(path);
    }
}

fn classify(batch_dir: &Path) -> RetentionClass {
    match EndMarker::read(batch_dir) {
        Some(marker) if marker.state == BatchLifecycle::Completed => RetentionClass::Completed,
        Some(_) => RetentionClass::Unsuccessful,
        // Once the batch has started, the journal is longer than its 16-byte header.
        None => match fs::metadata(batch_dir.join(super::journal::JOURNAL_FILE)) {
            Ok(journal) if journal.len() > 16 => RetentionClass::Unfinished,
            _ => RetentionClass::NeverStarted,
        },
    }
}

/// Returns a batch's age, which is the time since its journal or end marker was last modified.
fn batch_age(batch_dir: &Path) -> Duration {
    let modified_at = |file: &str| fs::metadata(batch_dir.join(file)).and_then(|metadata| metadata.modified()).ok();
    let last_modified =
        modified_at(end_marker::END_MARKER_FILE).into_iter().chain(modified_at(super::journal::JOURNAL_FILE)).max();
    #[expect(clippy::disallowed_methods, reason = "retention periods are measured in wall-clock time")]
    let now = SystemTime::now();
    last_modified.and_then(|last_modified| now.duration_since(last_modified).ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt;

    use titan_fs::temp_files::MANIFEST_FILE;

    use std::fs::File;

    use titan_manager::{BatchCompletion, FinishReason};

    use super::*;
    use crate::create_test_batch;

    fn create_aged_batch(store_dir: &Path, id: &str, state: Option<BatchLifecycle>, age: Duration) {
        let batch_dir = store_dir.join(id);
        fs::create_dir(&batch_dir).unwrap();
        #[expect(clippy::disallowed_methods, reason = "backdates file modification times")]
        let modified_at = SystemTime::now() - age;
        let mut files = vec![("lock", String::new()), ("journal", "x".repeat(20))];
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
        let mut remaining_ids: Vec<_> = store.batch_dirs().map(|(id, _)| id.to_string()).collect();
        remaining_ids.retain(|id| id != new_batch.id().as_str());
        remaining_ids.sort();
        assert_eq!(remaining_ids, ["cancelled1", "completed1", "failed1", "unfinished1"]);
    }

    #[test]
    fn oldest_completed_batches_are_pruned_above_limit() {
        let temp_dir = tempfile::tempdir().unwrap();
        for number in 0..MAX_COMPLETED_BATCHES + 5 {
            let age = Duration::from_secs(number as u64 * 60);
            create_aged_batch(temp_dir.path(), &format!("b{number:04}"), Some(BatchLifecycle::Completed), age);
        }
        let store = BatchStore::new(temp_dir.path());
        prune_batches(&store, StateOptions::default());
        let mut remaining_ids: Vec<_> = store.batch_dirs().map(|(id, _)| id.to_string()).collect();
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
