//! State that all command attempts on a host share: directories, resources and service endpoints.

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockWriteGuard};
use std::time::{Duration, Instant};

use rustix::process::Rlimit;
use titan_collections::SortedSet;
use titan_platform::sync::lock;
use titan_proto::message::{MAX_REASON_CHARS, SessionConfig, ToManager};

use super::resources::ResourceAllocator;
use super::service::endpoints::EndpointRegistry;
use crate::executor::{AttemptEvent, AttemptReporter};
use crate::fd_limit;
use crate::files::pool::WorkspacePool;
use crate::files::project_cache;
use crate::files::retained::RetainedFileStore;
use crate::gpu::GpuAllocator;
use crate::scratch::ScratchRoot;

/// Number of file descriptors to budget for each attempt.
///
/// A running attempt holds its stdout and stderr pipes, both ends of its stop pipe, and a pidfd. Spawning also opens
/// the child's ends of the pipes, the `cgroup.procs` file and, in the child only, `oom_score_adj`.
pub(crate) const FDS_PER_ATTEMPT: u64 = 10;

/// Maximum number of distinct warnings that an agent sends.
const MAX_WARNINGS: usize = 20;

/// State shared by all command attempts on this host.
#[derive(Debug)]
pub(crate) struct HostContext {
    pub(super) batch_id: String,
    pub(crate) name: String,
    pub(super) scratch: Arc<ScratchRoot>,
    pub(super) resources: Arc<ResourceAllocator>,
    pub(crate) services: Arc<EndpointRegistry>,
    /// The open file limit for tasks, or `None` if they inherit the agent's limit.
    pub(super) open_file_limit: Option<Rlimit>,
    pub(super) workspace_pool: Arc<WorkspacePool>,
    pub(super) retained_store: RetainedFileStore,
    /// Total size of the cache directories that tasks have sent for use by dependent tasks.
    pub(super) sent_cache_bytes: AtomicU64,
    max_cache_bytes: u64,
    /// The expiry time and total duration of the host's allocation, if it has a time limit.
    pub(super) allocation: Option<(Instant, Duration)>,
    /// Incremented each time a new manager takes over the agent.
    pub(crate) manager_generation: AtomicU64,
    /// Attempts hold a read lock while they move files out of their directories. The agent takes the write lock when it
    /// shuts down.
    pub(super) shutdown_lock: RwLock<()>,
    sent_warnings: Mutex<SortedSet<String>>,
}

impl HostContext {
    /// Creates the context, and raises the agent's open file limit to fit all slots. Tasks still run with the user's
    /// original limit.
    pub(crate) fn new(config: SessionConfig, scratch: Arc<ScratchRoot>) -> Self {
        let SessionConfig {
            batch: batch_id,
            host,
            slots,
            cache_bytes: max_cache_bytes,
            retention_key,
            remaining_time_ms,
            ..
        } = config;
        let original_limit = fd_limit::soft_limit();
        fd_limit::raise_for_tasks(slots.into(), FDS_PER_ATTEMPT);
        let limit_from_env = std::env::var(fd_limit::ORIGINAL_LIMIT_VARIABLE).ok().and_then(|limit| limit.parse().ok());
        let open_file_limit = limit_from_env
            .or(original_limit)
            .filter(|limit| Some(*limit) != fd_limit::soft_limit())
            .map(fd_limit::with_soft_limit);
        let services = Arc::new(EndpointRegistry::new(Arc::clone(&scratch)));
        let allocation = remaining_time_ms
            .map(Duration::from_millis)
            .and_then(|time_left| Some((Instant::now().checked_add(time_left)?, time_left)));
        Self {
            batch_id,
            name: host,
            scratch,
            resources: Arc::default(),
            services,
            open_file_limit,
            workspace_pool: Arc::default(),
            retained_store: RetainedFileStore::new(retention_key),
            sent_cache_bytes: AtomicU64::new(0),
            max_cache_bytes,
            allocation,
            manager_generation: AtomicU64::new(0),
            shutdown_lock: RwLock::default(),
            sent_warnings: Mutex::default(),
        }
    }

    pub(crate) fn gpus(&self) -> &Arc<GpuAllocator> {
        &self.resources.gpus
    }

    /// Waits for attempts to finish moving files, then moves idle project copies to the host cache. Attempts cannot
    /// release their directories while the returned guard is held.
    pub(crate) fn shut_down(&self) -> RwLockWriteGuard<'_, ()> {
        let guard = self.shutdown_lock.write().unwrap_or_else(PoisonError::into_inner);
        project_cache::store_all(self.workspace_pool.drain_projects(), self.max_cache_bytes);
        guard
    }

    /// Sends a warning to the user, unless it is a duplicate or [`MAX_WARNINGS`] has been reached.
    pub(super) fn warn(&self, reporter: &AttemptReporter, mut message: String) {
        message.truncate(message.floor_char_boundary(MAX_REASON_CHARS));
        let mut sent_warnings = lock(&self.sent_warnings);
        if sent_warnings.len() < MAX_WARNINGS && sent_warnings.insert(message.clone()) {
            drop(sent_warnings);
            reporter.report(AttemptEvent::Notice(ToManager::Warning { text: message }), false);
        }
    }
}
