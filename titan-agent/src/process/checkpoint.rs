//! Restores a task's checkpoint before an attempt, and sends it to the manager while the attempt runs and when it fails.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, RecvTimeoutError, SyncSender, TryRecvError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use titan_collections::SortedSet;
use titan_proto::command::{CHECKPOINT_ARCHIVE, Checkpoint};
use titan_proto::files::{Content, JOURNAL_SUFFIXES};
use titan_proto::id::TaskId;

use super::attempt::Attempt;
use super::host::Host;
use super::output::{Budget, Sink};
use crate::cache;
use crate::executor::{AttemptEvent, AttemptReporter};
use crate::files::archive::{self, Unpacker};
use crate::files::place::{PlaceError, path};
use crate::files::stamp::{Stamp, stamp};

/// Maximum time for which a checkpoint must stay unchanged before it is saved while the task runs.
const MAX_QUIET_TIME: Duration = Duration::from_secs(2);
/// Number of consecutive failed attempts to find it unchanged after which the user is warned.
const UNQUIET_WARNING: u32 = 100;

/// The paths of a checkpoint, with their stamps.
type State = Vec<(Vec<u8>, Stamp)>;

/// Returns the checkpoint's path, and those of its journals in case it is a database.
fn paths(checkpoint: &Checkpoint) -> Vec<Vec<u8>> {
    [""].into_iter().chain(JOURNAL_SUFFIXES).map(|suffix| [&checkpoint.path, suffix.as_bytes()].concat()).collect()
}

/// Replaces the checkpoint's paths by the archive that came with the inputs, if there is one.
pub(super) fn restore(root: &Path, checkpoint: &Checkpoint) -> Result<(), PlaceError> {
    let archive = root.join(path(CHECKPOINT_ARCHIVE));
    let Ok(file) = File::open(&archive) else { return Ok(()) };
    let unpack = || {
        let paths = paths(checkpoint);
        for place in &paths {
            cache::remove(&root.join(path(place)));
        }
        Unpacker::new(root).only(paths).read_all(file)?;
        fs::remove_file(&archive)
    };
    unpack().map_err(PlaceError::at(&checkpoint.path))
}

/// Saves the checkpoint of one attempt.
struct Saver {
    root: PathBuf,
    checkpoint: Checkpoint,
    task: TaskId,
    host: Arc<Host>,
    budget: Arc<Budget>,
    reporter: AttemptReporter,
    /// What the manager has, and the number of the session in which it got that.
    saved: (State, u64),
    /// Number of bytes sent in all saves.
    sent_bytes: u64,
}

/// The thread that saves a checkpoint periodically.
pub(super) struct Periodic {
    stop: SyncSender<()>,
    thread: JoinHandle<Saver>,
    initial: State,
}

/// The result of all saves of an attempt.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Saved {
    pub(super) sent_bytes: u64,
    /// True if the checkpoint differs from the one that the attempt started with.
    pub(super) has_changed: bool,
}

impl Periodic {
    /// Starts the thread. This must happen before the task starts, so that the initial state is known.
    pub(super) fn start(attempt: &Attempt, root: &Path, checkpoint: &Checkpoint) -> io::Result<Self> {
        let initial = state(root, checkpoint);
        let mut saver = Saver {
            root: root.to_owned(),
            checkpoint: checkpoint.clone(),
            task: attempt.task,
            host: Arc::clone(&attempt.host),
            budget: Arc::clone(&attempt.sink.budget),
            reporter: attempt.reporter.clone(),
            saved: (initial.clone(), attempt.host.session.load(Ordering::Relaxed)),
            sent_bytes: 0,
        };
        let (stop, stopped) = mpsc::sync_channel::<()>(0);
        let thread = thread::Builder::new().name("checkpoint".to_owned()).spawn(move || {
            let interval = Duration::from_millis(saver.checkpoint.interval_ms);
            let quiet_time = MAX_QUIET_TIME.min(interval / 4);
            let sleep = |time| stopped.recv_timeout(time) == Err(RecvTimeoutError::Timeout);
            while sleep(interval - quiet_time) {
                for tries in 1.. {
                    let before = state(&saver.root, &saver.checkpoint);
                    if !sleep(quiet_time) || saver.save(before, || stopped.try_recv() != Err(TryRecvError::Empty)) {
                        break;
                    }
                    if tries == UNQUIET_WARNING {
                        saver.warn("it is being modified all the time");
                    }
                }
            }
            saver
        })?;
        Ok(Self { stop, thread, initial })
    }

    /// Stops the thread. With `saves`, the final state is sent, however long that takes.
    pub(super) fn finish(self, saves: bool) -> Saved {
        drop(self.stop);
        let Ok(mut saver) = self.thread.join() else { return Saved::default() };
        let last = state(&saver.root, &saver.checkpoint);
        let has_changed = last != self.initial;
        if saves && last.is_empty() {
            saver.warn(if saver.saved.0.is_empty() {
                "the task has not created it"
            } else {
                "the task has deleted it, so the next attempt gets the previous version"
            });
        } else if saves {
            saver.save(last, || false);
        }
        Saved { sent_bytes: saver.sent_bytes, has_changed }
    }
}

impl Saver {
    /// Sends the checkpoint unless the manager has it. Returns false if it did not stay in the `expected` state, and may be torn.
    fn save(&mut self, expected: State, gives_up: impl Fn() -> bool) -> bool {
        let session = self.host.session.load(Ordering::Relaxed);
        if expected != state(&self.root, &self.checkpoint) {
            return false;
        }
        // A new manager may lack what its predecessor had received.
        if expected.is_empty() || (&expected, session) == (&self.saved.0, self.saved.1) {
            return true;
        }
        let reporter = self.reporter.clone();
        let send = Box::new(move |bytes| reporter.report(AttemptEvent::CheckpointData(bytes), false));
        let mut sink = Sink::new(Arc::clone(&self.budget), Arc::clone(&self.host.scratch), send);
        let mut records = |channel, bytes: &[u8]| sink.take_waiting(channel, bytes, &gives_up);
        let packed = expected
            .iter()
            .try_for_each(|(place, _)| archive::pack(&self.root, place, Content::Follows, None, &mut records));
        let is_stable = expected == state(&self.root, &self.checkpoint);
        let is_complete = is_stable && packed.is_ok() && sink.flush_waiting(&gives_up) && !sink.is_lost();
        self.sent_bytes += sink.total().0;
        self.reporter.report(AttemptEvent::CheckpointEnd(self.task, is_complete.then(|| sink.total())), false);
        match packed {
            Err(error) if is_stable && !gives_up() => self.warn(&error.to_string()),
            _ if is_complete => self.saved = (expected, session),
            _ => {}
        }
        is_stable
    }

    fn warn(&self, problem: &str) {
        self.host.warn(
            &self.reporter,
            format!("cannot save checkpoint {}: {problem}", path(&self.checkpoint.path).display()),
        );
    }
}

fn state(root: &Path, checkpoint: &Checkpoint) -> State {
    let mut places = SortedSet::new();
    for place in paths(checkpoint) {
        // A directory that vanishes meanwhile makes the next state differ.
        let _ = archive::list(root, &place, &mut places);
    }
    let stamped =
        |place: Vec<u8>| fs::symlink_metadata(root.join(path(&place))).ok().map(|metadata| (place, stamp(&metadata)));
    places.into_iter().filter_map(stamped).collect()
}
