//! State that all command attempts on a host share: directories, resources and service endpoints.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockWriteGuard};
use std::time::{Duration, Instant};

use titan_platform::fd_limit;
use titan_platform::sync::lock;
use titan_proto::command::EPHEMERAL_HOST_ENV;
use titan_proto::message::{MAX_REASON_CHARS, ManagerDirs, SessionConfig, ToManager};

use super::disk_space::DiskSpaceGuard;
use super::resources::ResourceAllocator;
use super::service::endpoints::EndpointRegistry;
use crate::attempt_events::{AttemptEvent, AttemptReporter};
use crate::files::output_cache::OutputCache;
use crate::files::pool::WorkspacePool;
use crate::files::project_cache;
use crate::files::read_only::SharedCopies;
use crate::files::retained::RetainedFileStore;
use crate::gpu::GpuAllocator;
use crate::scratch::ScratchDirs;

/// Number of file descriptors to budget for each attempt.
///
/// A running attempt holds its stdout and stderr pipes, both ends of the pipe that delivers stop requests, and a pidfd.
/// Spawning also opens the child's ends of the output pipes, the `cgroup.procs` file and, in the child only,
/// `oom_score_adj`.
pub(crate) const FDS_PER_ATTEMPT: u64 = 10;

/// Maximum number of distinct warnings that an agent sends.
const MAX_WARNINGS: usize = 20;

/// State shared by all command attempts on this host.
#[derive(Debug)]
pub(crate) struct HostContext {
    pub(super) batch_id: String,
    /// The name of this host.
    pub(crate) name: String,
    /// The agent's directory for temporary files.
    pub(super) scratch: Arc<ScratchDirs>,
    pub(super) resources: Arc<ResourceAllocator>,
    pub(crate) services: Arc<EndpointRegistry>,
    /// Task directories that later attempts can reuse.
    pub(super) workspace_pool: Arc<WorkspacePool>,
    pub(super) shared_copies: SharedCopies,
    /// Set if the agent runs on the manager's machine.
    pub(super) manager_dirs: Option<ManagerDirs>,
    /// Stores the files that tasks wrote but the manager did not download.
    pub(crate) retained_store: RetainedFileStore,
    /// Whether the retained files are deleted with this host, as in a pod.
    pub(super) is_ephemeral: bool,
    pub(super) output_cache: OutputCache,
    pub(super) disk_space: DiskSpaceGuard,
    /// Total size of the build caches, such as `target/`, that the agent has sent to the manager for use by dependent
    /// tasks.
    pub(super) sent_build_cache_bytes: AtomicU64,
    /// Size limit of the host cache, the directory in which the host stores files for later batches.
    max_host_cache_bytes: u64,
    /// The expiry time and total duration of the host's allocation (such as a Slurm job), if it has a time limit.
    pub(super) allocation: Option<(Instant, Duration)>,
    /// Incremented each time a new manager takes over the agent.
    pub(crate) manager_generation: AtomicU64,
    /// Set by the signal handler when the agent receives a termination signal.
    pub(super) is_terminated: Arc<AtomicBool>,
    /// Attempts hold a read lock while they release their task directories, which involves moving files out of them.
    /// The agent takes the write lock when it shuts down.
    pub(super) shutdown_lock: RwLock<()>,
    sent_warnings: Mutex<BTreeSet<String>>,
}

impl HostContext {
    /// Creates the context, and raises the agent's open file limit to fit all slots. Tasks still run with the user's
    /// original limit.
    pub(crate) fn new(config: SessionConfig, scratch: Arc<ScratchDirs>, is_terminated: Arc<AtomicBool>) -> Self {
        let SessionConfig {
            batch: batch_id,
            host,
            slots,
            max_cache_bytes: max_host_cache_bytes,
            retention_key,
            remaining_time_ms,
            manager_dirs,
            ..
        } = config;
        fd_limit::raise_for_tasks(slots.into(), FDS_PER_ATTEMPT);
        let services = Arc::new(EndpointRegistry::new(Arc::clone(&scratch)));
        let allocation = remaining_time_ms
            .map(Duration::from_millis)
            .and_then(|time_left| Some((Instant::now().checked_add(time_left)?, time_left)));
        Self {
            batch_id,
            name: host,
            shared_copies: SharedCopies::default(),
            manager_dirs,
            workspace_pool: Arc::clone(&scratch.evictor.workspace_pool),
            retained_store: RetainedFileStore::new(retention_key, Arc::clone(&scratch.evictor)),
            is_ephemeral: std::env::var_os(EPHEMERAL_HOST_ENV).is_some(),
            scratch,
            resources: Arc::default(),
            services,
            disk_space: DiskSpaceGuard::default(),
            output_cache: OutputCache::new(max_host_cache_bytes),
            sent_build_cache_bytes: AtomicU64::new(0),
            max_host_cache_bytes,
            allocation,
            manager_generation: AtomicU64::new(0),
            is_terminated,
            shutdown_lock: RwLock::default(),
            sent_warnings: Mutex::default(),
        }
    }

    pub(super) fn project_dir(&self) -> Option<&Path> {
        self.manager_dirs.as_ref().map(|dirs| titan_fs::as_path(&dirs.project))
    }

    pub(crate) fn gpus(&self) -> &Arc<GpuAllocator> {
        &self.resources.gpus
    }

    /// Waits for attempts to finish releasing their task directories, then moves unused copies of the user's project to
    /// the host cache. No attempt can release its directory while the returned guard is held.
    pub(crate) fn shut_down(&self) -> RwLockWriteGuard<'_, ()> {
        let guard = self.shutdown_lock.write().unwrap_or_else(PoisonError::into_inner);
        project_cache::store_all(self.workspace_pool.drain_project_workspaces(), self.max_host_cache_bytes);
        guard
    }

    /// Sends a warning to the user, unless it is a duplicate or [`MAX_WARNINGS`] has been reached.
    pub(super) fn warn(&self, reporter: &AttemptReporter, mut message: String) {
        message.truncate(message.floor_char_boundary(MAX_REASON_CHARS));
        let mut sent_warnings = lock(&self.sent_warnings);
        if sent_warnings.len() < MAX_WARNINGS && !sent_warnings.contains(&message) {
            sent_warnings.insert(message.clone());
            drop(sent_warnings);
            reporter.report(AttemptEvent::Notice(ToManager::Warning { text: message }), false);
        }
    }
}
