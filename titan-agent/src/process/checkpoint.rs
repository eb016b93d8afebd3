//! Restores a task's checkpoint before an attempt starts, and saves it periodically and on failure.
//!
//! A checkpoint is a file or directory from which the task can resume. Saving it means sending it to the manager.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, RecvTimeoutError, SyncSender, TryRecvError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use titan_blobs::archive::{self, ArchiveUnpacker};
use titan_fs::{as_path, cache};
use titan_proto::command::{CHECKPOINT_ARCHIVE_PATH, CheckpointConfig};
use titan_proto::files::{ContentSource, DATABASE_JOURNAL_SUFFIXES};
use titan_proto::id::TaskId;

use super::attempt::CommandAttempt;
use super::host_context::HostContext;
use super::output_sink::{OutputBudget, OutputSink};
use crate::attempt_events::{AttemptEvent, AttemptReporter};
use crate::files::materialize::MaterializeError;
use crate::files::stamp::{MetadataStamp, stamp_of};

/// Upper bound on the quiet period: the time for which a running task must leave its checkpoint unmodified before the
/// checkpoint is saved.
const MAX_QUIET_PERIOD: Duration = Duration::from_secs(2);
/// The user is warned once this many consecutive saves have failed because the checkpoint kept changing.
const FAILED_SAVES_BEFORE_WARNING: u32 = 100;

/// The paths in a checkpoint, with the file metadata that reveals modifications.
type CheckpointFingerprint = Vec<(Vec<u8>, MetadataStamp)>;

/// Returns the checkpoint's path, plus the paths that its journal files would have if it is a database.
fn checkpoint_paths(config: &CheckpointConfig) -> Vec<Vec<u8>> {
    [""].into_iter().chain(DATABASE_JOURNAL_SUFFIXES).map(|suffix| [&config.path, suffix.as_bytes()].concat()).collect()
}

/// Unpacks the checkpoint archive from the task's inputs, replacing any existing checkpoint files. Does nothing if
/// there is no archive.
pub(super) fn restore(working_dir: &Path, config: &CheckpointConfig) -> Result<(), MaterializeError> {
    let archive_path = working_dir.join(as_path(CHECKPOINT_ARCHIVE_PATH));
    let Ok(file) = File::open(&archive_path) else { return Ok(()) };
    let unpack = || {
        let paths = checkpoint_paths(config);
        for relative_path in &paths {
            cache::force_remove(&working_dir.join(as_path(relative_path)));
        }
        ArchiveUnpacker::new(working_dir).with_allowed_paths(paths).unpack_all(file)?;
        fs::remove_file(&archive_path)
    };
    unpack().map_err(MaterializeError::io_at(&config.path))
}

/// Saves the checkpoint of one attempt.
struct CheckpointSaver {
    working_dir: PathBuf,
    config: CheckpointConfig,
    task: TaskId,
    host: Arc<HostContext>,
    output_budget: Arc<OutputBudget>,
    reporter: AttemptReporter,
    /// The fingerprint of the checkpoint that the manager has, and the value of [`HostContext::manager_generation`]
    /// when the manager received it.
    last_saved_version: (CheckpointFingerprint, u64),
    /// Total size of all saves so far.
    sent_bytes: u64,
}

/// Handle to the thread that periodically saves a checkpoint.
pub(super) struct CheckpointThread {
    /// Dropped to stop the thread.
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
    pub(super) fn start(attempt: &CommandAttempt, working_dir: &Path, config: &CheckpointConfig) -> io::Result<Self> {
        let initial_fingerprint = fingerprint(working_dir, config);
        let mut saver = CheckpointSaver {
            working_dir: working_dir.to_owned(),
            config: config.clone(),
            task: attempt.task,
            host: Arc::clone(&attempt.host),
            output_budget: Arc::clone(&attempt.sink.budget),
            reporter: attempt.reporter.clone(),
            last_saved_version: (initial_fingerprint.clone(), attempt.host.manager_generation.load(Ordering::Relaxed)),
            sent_bytes: 0,
        };
        let (stop_tx, stop_rx) = mpsc::sync_channel::<()>(0);
        let thread = thread::Builder::new().name("checkpoint".to_owned()).spawn(move || {
            let interval = Duration::from_millis(saver.config.interval_ms);
            let quiet_period = MAX_QUIET_PERIOD.min(interval / 4);
            // Returns false if the thread was asked to stop.
            let sleep_unless_stopped = |duration| stop_rx.recv_timeout(duration) == Err(RecvTimeoutError::Timeout);
            while sleep_unless_stopped(interval - quiet_period) {
                // Repeat until the checkpoint stays unmodified for long enough to be saved.
                for save_number in 1.. {
                    let fingerprint_before = fingerprint(&saver.working_dir, &saver.config);
                    if !sleep_unless_stopped(quiet_period)
                        || saver.save(fingerprint_before, || stop_rx.try_recv() != Err(TryRecvError::Empty))
                    {
                        break;
                    }
                    if save_number == FAILED_SAVES_BEFORE_WARNING {
                        saver.warn("it is being modified all the time");
                    }
                }
            }
            saver
        })?;
        Ok(Self { stop_tx, thread, initial_fingerprint })
    }

    /// Stops the thread. If `save_final_state` is set, also saves the checkpoint one last time, however long that
    /// takes.
    pub(super) fn finish(self, save_final_state: bool) -> CheckpointSummary {
        drop(self.stop_tx);
        let Ok(mut saver) = self.thread.join() else { return CheckpointSummary::default() };
        let final_fingerprint = fingerprint(&saver.working_dir, &saver.config);
        let has_changed = final_fingerprint != self.initial_fingerprint;
        if save_final_state && final_fingerprint.is_empty() {
            saver.warn(if saver.last_saved_version.0.is_empty() {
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
    /// Sends the checkpoint, unless it does not exist or the manager already has this version.
    ///
    /// Returns false if the checkpoint differed from `expected_fingerprint` before or after it was read, because the
    /// copy could then be inconsistent. Returns true otherwise, even if sending failed.
    fn save(&mut self, expected_fingerprint: CheckpointFingerprint, should_abort: impl Fn() -> bool) -> bool {
        let manager_generation = self.host.manager_generation.load(Ordering::Relaxed);
        if expected_fingerprint != fingerprint(&self.working_dir, &self.config) {
            return false;
        }
        // Compare the generation too, so that the checkpoint is sent again after a new manager takes over. The new
        // manager may not have the copy that the previous manager received.
        if expected_fingerprint.is_empty()
            || (&expected_fingerprint, manager_generation) == (&self.last_saved_version.0, self.last_saved_version.1)
        {
            return true;
        }
        let reporter = self.reporter.clone();
        let send_data = Box::new(move |bytes| reporter.report(AttemptEvent::CheckpointData(bytes), false));
        let mut sink = OutputSink::new(Arc::clone(&self.output_budget), Arc::clone(&self.host.scratch), send_data);
        let mut write_record = |channel, bytes: &[u8]| sink.write_record_blocking(channel, bytes, &should_abort);
        let pack_result = expected_fingerprint.iter().try_for_each(|(relative_path, _)| {
            archive::pack_entry(&self.working_dir, relative_path, ContentSource::Inline, None, &mut write_record)
        });
        let is_stable = expected_fingerprint == fingerprint(&self.working_dir, &self.config);
        let is_complete =
            is_stable && pack_result.is_ok() && sink.flush_blocking(&should_abort) && !sink.has_lost_data();
        self.sent_bytes += sink.length_and_crc().0;
        self.reporter.report(AttemptEvent::CheckpointEnd(self.task, is_complete.then(|| sink.length_and_crc())), false);
        match pack_result {
            Err(error) if is_stable && !should_abort() => self.warn(&error.to_string()),
            _ if is_complete => self.last_saved_version = (expected_fingerprint, manager_generation),
            _ => {}
        }
        is_stable
    }

    fn warn(&self, reason: &str) {
        self.host
            .warn(&self.reporter, format!("cannot save checkpoint {}: {reason}", as_path(&self.config.path).display()));
    }
}

fn fingerprint(working_dir: &Path, config: &CheckpointConfig) -> CheckpointFingerprint {
    let mut relative_paths = BTreeSet::new();
    for relative_path in checkpoint_paths(config) {
        // Errors can be ignored: if a directory is deleted during the listing, the next fingerprint differs from this
        // one.
        let _ = archive::list_recursive(working_dir, &relative_path, &mut relative_paths);
    }
    let with_stamp = |relative_path: Vec<u8>| {
        fs::symlink_metadata(working_dir.join(as_path(&relative_path)))
            .ok()
            .map(|metadata| (relative_path, stamp_of(&metadata)))
    };
    relative_paths.into_iter().filter_map(with_stamp).collect()
}
