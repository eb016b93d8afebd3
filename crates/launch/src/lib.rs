//! Starts agents on hosts and connects to them.
//!
//! A [`Launcher`] turns a host's configuration into a byte stream to an agent. To add a kind of launcher, add a module
//! and a line in [`launcher_for`].
//!
//! # Layout
//! - [`local`], [`ssh`], [`command`]: the launchers for permanent hosts.
//! - [`allocation`]: the launchers for hosts that Slurm or Kubernetes allocates.
//! - [`gateway`]: runs processes on a Slurm login node.
//! - [`child`]: manages the local processes that launchers spawn.
//! - [`prompt`]: gives ssh access to the terminal for password prompts.
//! - [`bootstrap`], [`script`]: start an agent from a shell on the host.
//! - [`binaries`], [`upload_file`], [`upload`]: find the agent executable for each target, hash it and upload it.
//! - [`upload_queue`]: shares the uplink between these uploads, and detects stalls.
//! - [`upload_progress`]: adds up their progress.
//! - [`deadline`]: limits the duration of a launch.
//! - [`error`], [`ssh_errors`]: describe launch failures and classify ssh's error messages.
//! - [`control_dir`]: the directory for ssh control sockets, and the guard process that cleans up if Titan dies.
//! - [`locale`]: passes the user's locale to the tasks on all hosts.
//! - [`helper`]: sends requests to a host outside an agent session.
//! - [`each_host`]: runs an operation on all hosts.
//! - [`login_limiter`]: limits the concurrent logins to each sshd.
//! - [`pacer`]: spreads out the connections to many hosts.
//!
//! # Allocations
//! - A *pool* is a group of hosts that Slurm or Kubernetes allocates on demand. The batch engine decides when it needs
//!   these hosts, and an [`Allocator`] requests them from the scheduler.
//! - A job that a local `srun` started exits when its connection closes. An `sbatch` job or a pod keeps running: its
//!   main process is a *placeholder* script, which starts a shell for each connection. The agent therefore belongs to
//!   the job rather than to the Slurm step or `kubectl exec` session that connected to it.
//! - Once the scheduler reports that a job has ended, its tasks are rescheduled without waiting for the agent's lease
//!   to expire.
//! - A *gateway* process on a login node runs all Slurm commands over one ssh session, because sshd allows only ten
//!   sessions per connection. The leader of a detached batch starts the gateway through the login node's host daemon.
//! - If Titan is killed, the guard process cancels its jobs and pods. The leader of a detached batch has no guard
//!   process, because the next leader adopts its jobs and pods.
//!
//! # Logins
//! Titan first tries to open its own ssh connection. The user's ControlMaster is only a fallback, because it may be
//! stale, or may be closed at any time.

#![forbid(unsafe_code)]
#![expect(missing_docs, reason = "self-explanatory items of this internal crate are undocumented")]
#![expect(
    rustdoc::private_intra_doc_links,
    reason = "module overviews link to private files, which keeps the links checked"
)]

pub mod allocation;
pub mod binaries;
pub mod bootstrap;
pub mod child;
pub(crate) mod command;
mod control_dir;
pub mod deadline;
pub mod each_host;
pub mod error;
#[cfg(test)]
mod fuzz;
pub mod gateway;
pub mod helper;
pub mod local;
pub(crate) mod locale;
pub mod login_limiter;
pub mod pacer;
pub mod prompt;
pub mod script;
pub mod ssh;
mod ssh_errors;
pub(crate) mod upload;
pub mod upload_file;
pub mod upload_progress;
pub mod upload_queue;

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use titan_config::Error;
use titan_config::cluster::{Cluster, ConnectionMethod, Host, SshOptions};
use titan_fs::temp_files::TempFileRegistry;
use titan_proto::hash::sha256_hex;
use titan_proto::id::BatchId;
use tokio::io::{AsyncRead, AsyncWrite};

pub use allocation::{AllocationTerms, Allocator};
pub use binaries::BinaryCache;
pub use child::StderrTail;
pub use control_dir::ControlDirectory;
pub use error::{LaunchError, LaunchErrorKind};
use gateway::GatewayPool;
pub use locale::TaskLocale;
pub use login_limiter::{LoginLimiter, LoginPermit};
use pacer::ConnectionPacer;
use ssh::banner::BannerWatcher;
pub use ssh::history::{close_logins, share_logins};
use ssh::login::SshLogin;
use upload_queue::UploadQueue;

/// Settings and resources that all launchers share.
pub struct LaunchContext {
    /// The executables that can be uploaded to hosts.
    pub binaries: BinaryCache,
    pub login_limiter: LoginLimiter,
    pub login_pacer: ConnectionPacer,
    pub upload_queue: UploadQueue,
    pub gateways: GatewayPool,
    /// The directory for ssh control sockets. `None` if the cluster has neither ssh hosts nor pools.
    pub control_dir: Option<ControlDirectory>,
    pub ssh: SshOptions,
    /// Whether a launch may use the ssh connection of an earlier one, even of another context. That suits short calls.
    /// An agent reconnects only when its connection has failed, so it needs a new one.
    pub reuses_logins: bool,
    /// The locale of tasks on all hosts. If `None`, tasks use the locale of their host.
    pub locale: Option<TaskLocale>,
    /// The batch's ID, used in the names of Slurm jobs and pods.
    pub batch_id: String,
    /// Distinguishes the batch from other batches with the same ID.
    pub batch_token: String,
    pub batch_dir: Option<PathBuf>,
    /// The duration of an agent's lease. An allocation without a running agent waits this long for a connection.
    pub lease: Duration,
    /// The working directory of local processes. If `None`, they inherit Titan's.
    pub working_dir: Option<PathBuf>,
}

impl LaunchContext {
    /// Creates the context for launching agents on the hosts of `cluster`.
    ///
    /// The control socket directory is named after `name` and registered in `temp_files`. `name` also serves as the
    /// batch ID until [`Self::for_batch`] replaces it.
    pub fn new(cluster: &Cluster, name: &str, temp_files: Option<&TempFileRegistry>) -> Result<Self, Error> {
        titan_platform::fd_limit::raise_for_hosts(cluster.hosts.len());
        Ok(Self {
            binaries: BinaryCache::default(),
            login_limiter: LoginLimiter::default(),
            login_pacer: ConnectionPacer::for_logins(),
            upload_queue: UploadQueue::default(),
            gateways: GatewayPool::default(),
            control_dir: ControlDirectory::for_cluster(cluster, name, temp_files)?,
            ssh: cluster.ssh.clone(),
            reuses_logins: false,
            locale: None,
            batch_id: name.to_owned(),
            batch_token: derive_token(RandomState::new().hash_one(0)),
            batch_dir: None,
            lease: cluster.scheduler.lease,
            working_dir: None,
        })
    }

    /// Associates the context with a batch, so that launchers can label its allocations and find them again.
    #[must_use]
    pub fn for_batch(self, id: &BatchId, secret: u64, dir: &Path) -> Self {
        Self { batch_id: id.to_string(), batch_token: derive_token(secret), batch_dir: Some(dir.to_owned()), ..self }
    }

    fn require_control_dir(&self) -> Result<&ControlDirectory, LaunchError> {
        let control_dir = self.control_dir.as_ref();
        let control_dir =
            control_dir.ok_or_else(|| LaunchError::unreachable("no directory for ssh control sockets"))?;
        control_dir.ensure_exists().map(|()| control_dir)
    }
}

/// Derives a token that can be published without revealing `secret`.
fn derive_token(secret: u64) -> String {
    sha256_hex(&secret.to_le_bytes())[..16].to_owned()
}

/// A connection to an agent. The agent sends the first message, which starts the handshake.
pub struct AgentLink {
    pub reader: Box<dyn AsyncRead + Send + Unpin>,
    pub writer: Box<dyn AsyncWrite + Send + Unpin>,
    /// The most recent stderr output of the agent and of the processes that relay the connection.
    pub stderr: StderrTail,
    /// Keeps the connection open. Dropping it closes the connection and kills its local processes.
    pub guard: Box<dyn LinkGuard>,
    pub stats: LaunchStats,
}

/// Owns the local processes of a connection, and kills them when dropped.
pub trait LinkGuard: Send {
    /// Waits until the remote end closes the connection. Returns `true` if the local process exited without a signal.
    fn wait_until_closed(&mut self) -> BoxFuture<'_, bool>;
}

/// Metrics of a launch, for progress output and reports.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct LaunchStats {
    /// The time it took to open a shell, or zero if the launcher does not use one.
    #[serde(rename = "login")]
    pub login_time: Duration,
    /// The number of bytes uploaded to install the agent. `None` if the launcher never uploads an agent.
    pub sent_bytes: Option<u64>,
    /// Whether ssh compresses the connection.
    #[serde(skip)]
    pub is_compressed: bool,
}

pub use titan_system::BoxFuture;

/// The future of a [`Launcher`]'s method.
pub type LaunchFuture<'a, T> = BoxFuture<'a, Result<T, LaunchError>>;

/// Starts agents on a host.
pub trait Launcher: Send + Sync {
    /// Starts an agent, or reconnects to one that is already running. `rendezvous` is the unique name by which a
    /// running agent is found.
    ///
    /// Dropping the future closes the partially established connection.
    fn launch<'a>(&'a self, context: &'a LaunchContext, rendezvous: &'a str) -> LaunchFuture<'a, AgentLink>;

    /// Returns the host's allocator, or `None` for a permanent host.
    fn allocator(&self) -> Option<&dyn Allocator> {
        None
    }

    /// Returns `true` if the agent runs on the local machine and Titan spawns it directly.
    fn is_local(&self) -> bool {
        false
    }

    /// Opens a shell on the host, for diagnostics.
    fn shell<'a>(&'a self, _context: &'a LaunchContext) -> LaunchFuture<'a, HostShell> {
        Box::pin(async { Err(LaunchError::unreachable("cannot open a shell on this host")) })
    }
}

/// A shell that runs on a host and reads commands from stdin.
pub struct HostShell {
    pub reader: Box<dyn AsyncRead + Send + Unpin>,
    pub writer: Box<dyn AsyncWrite + Send + Unpin>,
    pub stderr: StderrTail,
    pub guard: Box<dyn LinkGuard>,
    /// The environment variables that the user's ssh configuration forwards (`SendEnv`).
    pub forwarded_env: BTreeMap<String, String>,
    /// Whether ssh compresses the connection.
    pub is_compressed: bool,
    /// The duration of the login, or zero while it is in progress.
    pub login_time: Duration,
    /// When Titan started to open the shell, including the login.
    pub started_at: Instant,
    /// Held until the shell's first output shows that the login has completed.
    pub pending_login: Option<(LoginPermit, BannerWatcher)>,
    /// The ssh login, if it may still be in progress. Used to diagnose a failure.
    pub ssh_login: Option<SshLogin>,
    /// The host's configured `command`, if that command started the shell.
    pub host_command: Option<Vec<String>>,
}

/// Determines how this process connects to hosts.
pub trait Transport: Send + Sync {
    /// Creates the context that the launchers of `cluster` share. See [`LaunchContext::new`].
    fn launch_context(
        &self,
        cluster: &Cluster,
        name: &str,
        temp_files: Option<&TempFileRegistry>,
    ) -> Result<LaunchContext, Error> {
        Ok(LaunchContext { locale: TaskLocale::for_cluster(cluster), ..LaunchContext::new(cluster, name, temp_files)? })
    }

    fn launcher(&self, host: &Host, options: &SshOptions) -> Arc<dyn Launcher>;

    /// Runs the blocking part of a transfer, such as reading or compressing its data.
    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        tokio::task::spawn_blocking(work);
    }
}

/// Connects to each host as configured in the cluster file.
#[derive(Debug, Clone, Copy)]
pub struct DirectTransport;

impl Transport for DirectTransport {
    fn launcher(&self, host: &Host, options: &SshOptions) -> Arc<dyn Launcher> {
        launcher_for(host, options)
    }
}

/// A launcher that always fails. Used for hosts that only the leader of a detached batch can reach.
struct UnreachableLauncher;

impl Launcher for UnreachableLauncher {
    fn launch<'a>(&'a self, _context: &'a LaunchContext, _rendezvous: &'a str) -> LaunchFuture<'a, AgentLink> {
        Box::pin(async { Err(LaunchError::unreachable("this batch has no host daemons")) })
    }
}

/// Returns the launcher that matches a host's configuration.
pub fn launcher_for(host: &Host, options: &SshOptions) -> Arc<dyn Launcher> {
    if let Some(launcher) = allocation::launcher_for(host, |login_node| launcher_for(login_node, options)) {
        return launcher;
    }
    match &host.reach {
        ConnectionMethod::Local => Arc::new(local::LocalLauncher::new(host)),
        ConnectionMethod::Command(args) => Arc::new(command::CommandLauncher::new(host, args)),
        ConnectionMethod::Ssh { .. } => Arc::new(ssh::SshLauncher::new(host, options.control)),
        // Only the leader of a detached batch can connect through a host daemon.
        _ => Arc::new(UnreachableLauncher),
    }
}
