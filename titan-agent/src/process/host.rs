//! The state that the commands of an agent share: its directories, resources and known services.

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockWriteGuard};
use std::time::{Duration, Instant};

use rustix::process::Rlimit;
use titan_collections::SortedSet;
use titan_platform::sync::lock;
use titan_proto::message::{Configure, MAX_REASON_CHARS, ToManager};

use super::limits::Shares;
use super::service::known::Known;
use crate::descriptors;
use crate::executor::{AttemptEvent, AttemptReporter};
use crate::files::kept::KeptStore;
use crate::files::parked;
use crate::files::pool::Pool;
use crate::gpu::Gpus;
use crate::scratch::ScratchRoot;

/// Number of files that a running attempt has open: two pipes of its output, both ends of the pipe that stops it, and its pidfd. While it
/// is spawned there are also the ends that become its own, its cgroup's file and, in the child alone, its `oom_score_adj`.
pub(crate) const FILES_EACH: u64 = 10;

/// Maximum number of different warnings that an agent sends.
const MAX_WARNINGS: usize = 20;

/// The state that all commands on this host share.
#[derive(Debug)]
pub(crate) struct Host {
    pub(super) batch: String,
    pub(crate) name: String,
    pub(super) scratch: Arc<ScratchRoot>,
    pub(super) shares: Arc<Shares>,
    pub(crate) services: Arc<Known>,
    /// Limit of open files for tasks. None: the agent's own.
    pub(super) open_files: Option<Rlimit>,
    pub(super) pool: Arc<Pool>,
    pub(super) kept: KeptStore,
    /// Size of the caches that tasks have sent for their successors.
    pub(super) sent_cache_bytes: AtomicU64,
    cache_bytes: u64,
    /// The end and the length of the host's allocation.
    pub(super) allocation: Option<(Instant, Duration)>,
    /// Number of managers that have taken the agent over.
    pub(crate) session: AtomicU64,
    /// Read while an attempt moves files out of its directory, and written when the agent exits.
    pub(super) exiting: RwLock<()>,
    warnings: Mutex<SortedSet<String>>,
}

impl Host {
    /// Makes room for the open files of so many tasks, and notes the user's own limit, which they get back.
    pub(crate) fn new(configure: Configure, scratch: Arc<ScratchRoot>) -> Self {
        let Configure { batch, host, slots, cache_bytes, kept_key, time_left_ms, .. } = configure;
        let before = descriptors::limit();
        descriptors::make_room(slots.into(), FILES_EACH);
        let told = std::env::var(descriptors::VARIABLE).ok().and_then(|limit| limit.parse().ok());
        let open_files = told.or(before).filter(|own| Some(*own) != descriptors::limit()).map(descriptors::lowered);
        let services = Arc::new(Known::new(Arc::clone(&scratch)));
        let allocation =
            time_left_ms.map(Duration::from_millis).and_then(|left| Some((Instant::now().checked_add(left)?, left)));
        Self {
            batch,
            name: host,
            scratch,
            shares: Arc::default(),
            services,
            open_files,
            pool: Arc::default(),
            kept: KeptStore::new(kept_key),
            sent_cache_bytes: AtomicU64::new(0),
            cache_bytes,
            allocation,
            session: AtomicU64::new(0),
            exiting: RwLock::default(),
            warnings: Mutex::default(),
        }
    }

    pub(crate) fn gpus(&self) -> &Arc<Gpus> {
        &self.shares.gpus
    }

    /// Waits until no attempt moves files, and moves idle project copies to the host cache. While the result is held, attempts
    /// leave their directories alone.
    pub(crate) fn shut_down(&self) -> RwLockWriteGuard<'_, ()> {
        let exiting = self.exiting.write().unwrap_or_else(PoisonError::into_inner);
        parked::park(self.pool.drain_projects(), self.cache_bytes);
        exiting
    }

    /// Sends a warning to the user, unless it was sent before.
    pub(super) fn warn(&self, reporter: &AttemptReporter, mut text: String) {
        text.truncate(text.floor_char_boundary(MAX_REASON_CHARS));
        let mut warnings = lock(&self.warnings);
        if warnings.len() < MAX_WARNINGS && warnings.insert(text.clone()) {
            drop(warnings);
            reporter.report(AttemptEvent::Message(ToManager::Warning { text }), false);
        }
    }
}
