//! Input and output files of command tasks.
//!
//! The agent downloads each distinct file content (a blob) from the manager once and caches it. It copies a task's
//! inputs into the task directory before the task starts, and sends the declared outputs after the task exits.
//!
//! # Layout
//! - `fetch` downloads missing blobs on a dedicated thread. `messages` defines that thread's commands and events.
//! - `materialize` creates inputs in a task directory.
//! - `workspace` tracks the inputs in a task directory, using the metadata snapshots from `stamp`. A *workspace* is a
//!   task directory together with this state.
//! - `pool` reuses workspaces within a batch, and `project_cache` reuses them across batches.
//! - `spare_copies` passes the unchanged copies of inputs from one directory to another, and `spare_dirs` reuses
//!   empty directories.
//! - `read_only` links the inputs that all tasks of the host share one copy of.
//! - `changes` lists and classifies the files that a task wrote. `start_marker` recovers that list after a crash.
//! - `collect` finds a task's declared outputs.
//! - `output_cache` adds the outputs that other tasks will read to the blob store.
//! - `retained` stores the files that tasks wrote but the manager did not download.
//! - `build_caches` sends the changes in directories such as `target/` to the manager, for use by dependent tasks.
//! - `environment_cache` limits the age and size of the Python and conda environments.
//! - [`eviction`] frees disk space at the expense of the `caches`.
//! - `walk` lists a directory tree.
//!
//! [`titan_blobs`] stores the downloaded blobs, and serializes directory trees.

pub(crate) mod build_caches;
mod caches;
pub(crate) mod changes;
pub(crate) mod collect;
pub(crate) mod environment_cache;
pub mod eviction;
mod fetch;
pub(crate) mod materialize;
mod messages;
pub(crate) mod output_cache;
pub(crate) mod pool;
pub(crate) mod project_cache;
pub(crate) mod read_only;
pub(crate) mod retained;
pub(crate) mod spare_copies;
pub(crate) mod spare_dirs;
pub(crate) mod stamp;
pub(crate) mod start_marker;
mod walk;
pub(crate) mod workspace;

use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use titan_platform::sync::lock;
use titan_proto::message::TransferSample;

use eviction::CacheEvictor;
pub use fetch::BlobFetcher;
pub use messages::{FetchCommand, FetchEvent, StagedInputs};
use spare_dirs::SpareDirs;

/// The time without a command after which the fetch thread handles [`FetchCommand::Idle`].
const IDLE_DELAY: Duration = Duration::from_millis(100);

/// The progress of the fetch thread's downloads.
#[derive(Debug, Default)]
pub(crate) struct FetchProgress(Mutex<TransferSample>);

impl FetchProgress {
    /// Returns the progress since the last call.
    pub(crate) fn take_sample(&self) -> TransferSample {
        let mut sample = lock(&self.0);
        TransferSample { transferred_bytes: std::mem::take(&mut sample.transferred_bytes), ..*sample }
    }

    fn update(&self, written_bytes: u64, remaining_bytes: u64) {
        let mut sample = lock(&self.0);
        *sample = TransferSample { transferred_bytes: sample.transferred_bytes + written_bytes, remaining_bytes };
    }
}

/// Spawns the fetch thread, which keeps disk I/O off the agent's event loop. The thread handles commands in order, and
/// exits when all senders are dropped.
///
/// Blobs are stored next to the agent's executable. If that directory is unavailable or full, they are stored in one of
/// the `scratch_dirs`.
pub(crate) fn spawn_fetch_thread(
    host_name: String,
    max_cache_bytes: u64,
    scratch_dirs: Vec<PathBuf>,
    evictor: Arc<CacheEvictor>,
    spare_dirs: Arc<SpareDirs>,
    progress: Arc<FetchProgress>,
    on_events: impl Fn(Vec<FetchEvent>) + Send + 'static,
) -> std::io::Result<Sender<FetchCommand>> {
    let (sender, receiver) = mpsc::channel();
    thread::Builder::new().name("files".to_owned()).spawn(move || {
        let mut fetcher =
            BlobFetcher::new(host_name, titan_blobs::store::candidate_dirs(scratch_dirs), max_cache_bytes);
        fetcher.set_evictor(evictor);
        fetcher.spare_dirs = spare_dirs;
        loop {
            let timeout = if fetcher.has_pending_work() { IDLE_DELAY } else { Duration::MAX };
            let command = match receiver.recv_timeout(timeout) {
                Ok(command) => command,
                Err(RecvTimeoutError::Timeout) => FetchCommand::Idle,
                Err(RecvTimeoutError::Disconnected) => return,
            };
            let written_bytes = fetcher.written_bytes();
            let events = fetcher.handle(command);
            progress.update(fetcher.written_bytes() - written_bytes, fetcher.remaining_bytes());
            if !events.is_empty() {
                on_events(events);
            }
        }
    })?;
    Ok(sender)
}
