//! Restores a task's checkpoint before an attempt starts, and sends the checkpoint to the manager periodically and on
//! failure.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, RecvTimeoutError, SyncSender, TryRecvError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use titan_collections::SortedSet;
use titan_proto::command::{CHECKPOINT_ARCHIVE_PATH, CheckpointConfig};
use titan_proto::files::{ContentSource, DATABASE_JOURNAL_SUFFIXES};
use titan_proto::id::TaskId;

use super::attempt::CommandAttempt;
use super::host_context::HostContext;
use super::output_sink::{OutputBudget, OutputSink};
use crate::cache;
use crate::executor::{AttemptEvent, AttemptReporter};
use crate::files::archive::{self, ArchiveUnpacker};
use crate::files::materialize::{MaterializeError, as_path};
use crate::files::stamp::{MetadataStamp, stamp_of};

/// Upper bound on the quiet period: the time for which a running task must leave its checkpoint unmodified before the
/// checkpoint is saved.
const MAX_QUIET_PERIOD: Duration = Duration::from_secs(2);
/// The user is warned once this many consecutive saves have failed because the checkpoint kept changing.
const FAILED_SAVES_BEFORE_WARNING: u32 = 100;

/// The paths in a checkpoint, with the file metadata that reveals modifications.
type CheckpointFingerprint = Vec<(Vec<u8>, MetadataStamp)>;

/// Returns the checkpoint's path, plus the paths that its journal files would have if it is a database.
fn checkpoint_paths(checkpoint: &CheckpointConfig) -> Vec<Vec<u8>> {
    [""].into_iter()
        .chain(DATABASE_JOURNAL_SUFFIXES)
        .map(|suffix| [&checkpoint.path, suffix.as_bytes()].concat())
        .collect()
}

/// Unpacks the checkpoint archive from the task's inputs, replacing any existing checkpoint files. Does nothing if
/// there is no archive.
pub(super) fn restore(root: &Path, checkpoint: &CheckpointConfig) -> Result<(), MaterializeError> {
    let archive_path = root.join(as_path(CHECKPOINT_ARCHIVE_PATH));
    let Ok(file) = File::open(&archive_path) else { return Ok(()) };
    let unpack = || {
        let paths = checkpoint_paths(checkpoint);
        for relative_path in &paths {
            cache::force_remove(&root.join(as_path(relative_path)));
        }
        ArchiveUnpacker::new(root).with_allowed_paths(paths).unpack_all(file)?;
        fs::remove_file(&archive_path)
    };
    unpack().map_err(MaterializeError::io_at(&checkpoint.path))
}

/// Saves the checkpoint of one attempt.
struct CheckpointSaver {
    root: PathBuf,
    checkpoint: CheckpointConfig,
    task: TaskId,
    host: Arc<HostContext>,
    budget: Arc<OutputBudget>,
    reporter: AttemptReporter,
    /// The checkpoint version that the manager has, and the generation of the manager that received it.
    last_saved: (CheckpointFingerprint, u64),
    /// Total size of all saves so far.
    sent_bytes: u64,
}

/// Handle to the thread that periodically saves a checkpoint.
pub(super) struct CheckpointThread {
    stop_tx: SyncSender<()>,
    thread: JoinHandle<CheckpointSaver>,
    initial_fingerprint: CheckpointFingerprint,
}

/// Summary of an attempt's checkpoint saves.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct CheckpointSummary {
    pub(super) sent_bytes: u64,
    /// Whether the checkpoint differs from the version that the attempt started with.
    pub(super) has_changed: bool,
}

impl CheckpointThread {
    /// Spawns the thread. Must be called before the task starts, to record the checkpoint's initial state.
    pub(super) fn start(attempt: &CommandAttempt, root: &Path, checkpoint: &CheckpointConfig) -> io::Result<Self> {
        let initial_fingerprint = fingerprint(root, checkpoint);
        let mut saver = CheckpointSaver {
            root: root.to_owned(),
            checkpoint: checkpoint.clone(),
            task: attempt.task,
            host: Arc::clone(&attempt.host),
            budget: Arc::clone(&attempt.sink.budget),
            reporter: attempt.reporter.clone(),
            last_saved: (initial_fingerprint.clone(), attempt.host.manager_generation.load(Ordering::Relaxed)),
            sent_bytes: 0,
        };
        let (stop_tx, stop_rx) = mpsc::sync_channel::<()>(0);
        let thread = thread::Builder::new().name("checkpoint".to_owned()).spawn(move || {
            let interval = Duration::from_millis(saver.checkpoint.interval_ms);
            let quiet_period = MAX_QUIET_PERIOD.min(interval / 4);
            let sleep = |duration| stop_rx.recv_timeout(duration) == Err(RecvTimeoutError::Timeout);
            while sleep(interval - quiet_period) {
                for save_attempt in 1.. {
                    let fingerprint_before = fingerprint(&saver.root, &saver.checkpoint);
                    if !sleep(quiet_period)
                        || saver.save(fingerprint_before, || stop_rx.try_recv() != Err(TryRecvError::Empty))
                    {
                        break;
                    }
                    if save_attempt == FAILED_SAVES_BEFORE_WARNING {
                        saver.warn("it is being modified all the time");
                    }
                }
            }
            saver
        })?;
        Ok(Self { stop_tx, thread, initial_fingerprint })
    }

    /// Stops the thread. If `save_final_state` is set, also sends the final checkpoint, without a timeout.
    pub(super) fn finish(self, save_final_state: bool) -> CheckpointSummary {
        drop(self.stop_tx);
        let Ok(mut saver) = self.thread.join() else { return CheckpointSummary::default() };
        let final_fingerprint = fingerprint(&saver.root, &saver.checkpoint);
        let has_changed = final_fingerprint != self.initial_fingerprint;
        if save_final_state && final_fingerprint.is_empty() {
            saver.warn(if saver.last_saved.0.is_empty() {
                "the task has not created it"
            } else {
                "the task has deleted it, so the next attempt gets the previous version"
            });
        } else if save_final_state {
            saver.save(final_fingerprint, || false);
        }
        CheckpointSummary { sent_bytes: saver.sent_bytes, has_changed }
    }
}

impl CheckpointSaver {
    /// Sends the checkpoint, unless the manager already has this version.
    ///
    /// Returns false if the checkpoint differed from `expected` before or after it was read, since the copy could be
    /// inconsistent.
    fn save(&mut self, expected: CheckpointFingerprint, should_abort: impl Fn() -> bool) -> bool {
        let manager_generation = self.host.manager_generation.load(Ordering::Relaxed);
        if expected != fingerprint(&self.root, &self.checkpoint) {
            return false;
        }
        // After a takeover, send the checkpoint again: the new manager may not have the copy that the previous manager
        // received.
        if expected.is_empty() || (&expected, manager_generation) == (&self.last_saved.0, self.last_saved.1) {
            return true;
        }
        let reporter = self.reporter.clone();
        let send = Box::new(move |bytes| reporter.report(AttemptEvent::CheckpointData(bytes), false));
        let mut sink = OutputSink::new(Arc::clone(&self.budget), Arc::clone(&self.host.scratch), send);
        let mut write_record = |channel, bytes: &[u8]| sink.write_record_blocking(channel, bytes, &should_abort);
        let pack_result = expected.iter().try_for_each(|(relative_path, _)| {
            archive::pack_entry(&self.root, relative_path, ContentSource::Inline, None, &mut write_record)
        });
        let is_stable = expected == fingerprint(&self.root, &self.checkpoint);
        let is_complete =
            is_stable && pack_result.is_ok() && sink.flush_blocking(&should_abort) && !sink.has_lost_data();
        self.sent_bytes += sink.length_and_crc().0;
        self.reporter.report(AttemptEvent::CheckpointEnd(self.task, is_complete.then(|| sink.length_and_crc())), false);
        match pack_result {
            Err(error) if is_stable && !should_abort() => self.warn(&error.to_string()),
            _ if is_complete => self.last_saved = (expected, manager_generation),
            _ => {}
        }
        is_stable
    }

    fn warn(&self, reason: &str) {
        self.host.warn(
            &self.reporter,
            format!("cannot save checkpoint {}: {reason}", as_path(&self.checkpoint.path).display()),
        );
    }
}

fn fingerprint(root: &Path, checkpoint: &CheckpointConfig) -> CheckpointFingerprint {
    let mut relative_paths = SortedSet::new();
    for relative_path in checkpoint_paths(checkpoint) {
        // Errors can be ignored: if a directory is deleted during the listing, the next fingerprint differs from this
        // one.
        let _ = archive::list_recursive(root, &relative_path, &mut relative_paths);
    }
    let with_stamp = |relative_path: Vec<u8>| {
        fs::symlink_metadata(root.join(as_path(&relative_path)))
            .ok()
            .map(|metadata| (relative_path, stamp_of(&metadata)))
    };
    relative_paths.into_iter().filter_map(with_stamp).collect()
}
