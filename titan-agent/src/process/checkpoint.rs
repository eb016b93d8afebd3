//! Restores a task's checkpoint before an attempt starts, and saves it periodically and on failure.
//!
//! A checkpoint is a file or directory from which the task can resume. Saving it means sending it to the manager.
//!
//! A copy is consistent if the task was not in the middle of an update. The best sign of that is a *quiet period*
//! without modifications. If the task updates its checkpoint more often, the period shrinks until it fits between two
//! updates, and the copy is taken while the task has none of the files open for writing.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender, TryRecvError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use titan_blobs::archive::{self, ArchiveUnpacker};
use titan_fs::{as_path, cache};
use titan_proto::capture::CaptureChannel;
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
/// A quiet period that would be shorter than this is skipped, and saves are tried at this interval instead.
const MIN_QUIET_PERIOD: Duration = Duration::from_millis(50);

/// The first bytes of an SQLite database.
const DATABASE_MAGIC: &[u8; 16] = b"SQLite format 3\0";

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
            let full_quiet_period = MAX_QUIET_PERIOD.min(interval / 4);
            while sleep_unless_stopped(&stop_rx, interval - full_quiet_period) {
                saver.save_while_running(full_quiet_period, &stop_rx);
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

/// Returns false if the thread was asked to stop.
fn sleep_unless_stopped(stop_rx: &Receiver<()>, duration: Duration) -> bool {
    stop_rx.recv_timeout(duration) == Err(RecvTimeoutError::Timeout)
}

impl CheckpointSaver {
    /// Tries to save the checkpoint of a running task until a copy is consistent, or the thread is asked to stop.
    fn save_while_running(&mut self, full_quiet_period: Duration, stop_rx: &Receiver<()>) {
        let mut quiet_period = full_quiet_period;
        let mut unmodified_since = (fingerprint(&self.working_dir, &self.config), Instant::now());
        for save_number in 1.. {
            if !sleep_unless_stopped(stop_rx, quiet_period.max(MIN_QUIET_PERIOD.min(full_quiet_period))) {
                return;
            }
            let current = fingerprint(&self.working_dir, &self.config);
            let is_unmodified = current == unmodified_since.0;
            if !is_unmodified {
                unmodified_since = (current.clone(), Instant::now());
            }
            let has_been_quiet = unmodified_since.1.elapsed() >= full_quiet_period;
            let may_be_complete = is_unmodified || quiet_period < MIN_QUIET_PERIOD;
            let is_consistent = has_been_quiet || (may_be_complete && !self.is_being_written(&current));
            if is_consistent && self.save(current, || stop_rx.try_recv() != Err(TryRecvError::Empty)) {
                return;
            }
            if save_number == FAILED_SAVES_BEFORE_WARNING {
                self.warn("it is being modified all the time");
            }
            quiet_period /= 2;
        }
    }

    /// Returns true if the task has a file of the checkpoint open for writing. That does not matter for a database,
    /// which is consistent at every moment together with its journal.
    fn is_being_written(&self, fingerprint: &CheckpointFingerprint) -> bool {
        let full_path = |relative_path: &[u8]| self.working_dir.join(as_path(relative_path));
        let mut magic = [0; DATABASE_MAGIC.len()];
        let is_database =
            File::open(full_path(&self.config.path)).and_then(|mut file| file.read_exact(&mut magic)).is_ok()
                && magic == *DATABASE_MAGIC;
        let paths = fingerprint.iter().map(|(relative_path, _)| full_path(relative_path));
        !is_database && paths.filter(|path| path.is_file()).any(|path| titan_platform::fs::has_writer(&path))
    }
    /// Sends the checkpoint, unless it does not exist or the manager already has this version.
    ///
    /// Returns false if the checkpoint differed from `expected_fingerprint` before or while it was read, because the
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
        let (pack_result, is_stable) = self.pack(&expected_fingerprint, &mut sink, &should_abort);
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

    /// Writes the checkpoint to `sink`. The flag is true if the copy is of the version in `expected_fingerprint`.
    ///
    /// Once the last file is open, the task may replace it by a rename without affecting the copy. Otherwise a
    /// checkpoint that takes longer to send than to replace could never be saved.
    fn pack(
        &self,
        expected_fingerprint: &CheckpointFingerprint,
        sink: &mut OutputSink,
        should_abort: impl Fn() -> bool,
    ) -> (io::Result<()>, bool) {
        let is_unchanged = || *expected_fingerprint == fingerprint(&self.working_dir, &self.config);
        let Some((last_path, _)) = expected_fingerprint.last() else { return (Ok(()), true) };
        let last_full_path = self.working_dir.join(as_path(last_path));
        let last_file = if last_full_path.is_file() { File::open(&last_full_path).ok() } else { None };
        let size_and_mtime = || {
            let metadata = last_file.as_ref()?.metadata().ok()?;
            Some((metadata.len(), metadata.modified().ok()?))
        };
        let last_version = size_and_mtime();
        let mut was_unchanged_until_last_file = false;
        let result = expected_fingerprint.iter().try_for_each(|(relative_path, _)| {
            let mut write_record = |channel, bytes: &[u8]| {
                // A file's entry is written right after the file was opened.
                if channel == CaptureChannel::Entry && relative_path == last_path {
                    was_unchanged_until_last_file = is_unchanged();
                }
                sink.write_record_blocking(channel, bytes, &should_abort)
            };
            archive::pack_entry(&self.working_dir, relative_path, ContentSource::Inline, None, &mut write_record)
        });
        let was_only_replaced =
            was_unchanged_until_last_file && last_version.is_some() && last_version == size_and_mtime();
        (result, was_only_replaced || is_unchanged())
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
