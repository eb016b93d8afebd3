//! Turns a host's entry into a byte stream that reaches an agent. A launcher does nothing else: another kind is one file and
//! one line in [`launcher_for`].
//!
//! # Layout
//! - [`local`], [`ssh`], [`command`]: the kinds of launchers. [`child`]: their local processes.
//! - [`prompt`]: lends the terminal to ssh.
//! - [`allocation`]: hosts that Slurm or Kubernetes allocates. [`gateway`]: processes on a login node.
//! - [`bootstrap`] and `script`: turn a shell into an agent, for all kinds that give a shell.
//! - [`binaries`]: finds the agent for each target. [`parcel`]: sends it.
//! - [`reasons`]: one-line errors with hints. [`complaints`]: interprets ssh's messages.
//! - [`control`]: the directory for ssh control sockets, and the process that kills ssh if titan dies.
//! - [`locale`]: the part of this user's environment that tasks have everywhere.
//! - [`helper`]: requests to a host outside a session.
//! - [`each_host`]: runs an operation on all hosts.
//! - [`gate`]: limits the logins to one sshd at once.
//!
//! # Allocations
//! - The engine's driver decides when the hosts of a pool are wanted, and an `Allocator` requests them.
//! - A local `srun` job ends with its connection. An `sbatch` job or a pod does not: its main process is a *placeholder*, which starts a
//!   shell for each connection. The agent therefore belongs to the job, and not to the step or `exec` session that reached it.
//! - Tasks run elsewhere without waiting for the lease once the scheduler reports that their job has ended.
//! - A *gateway* process on a login node runs all Slurm commands over one ssh session, because sshd allows only ten per connection. The
//!   leader of a detached batch reaches the same gateway through the login node's daemon.
//! - If Titan is killed, the guard ([`control`]) cancels its jobs and pods. A leader has no guard, since its successor adopts them.
//!
//! # Logins
//! Titan tries its own ssh login before the user's ControlMaster, which may be stale or closed at any time.

#![forbid(unsafe_code)]
#![expect(missing_docs, reason = "an internal crate: names that explain themselves have no comment")]
#![expect(
    rustdoc::private_intra_doc_links,
    reason = "module overviews link to private files, which keeps the links checked"
)]

pub mod allocation;
pub mod binaries;
pub mod bootstrap;
pub mod child;
pub(crate) mod command;
mod complaints;
mod control;
pub mod each_host;
#[cfg(test)]
mod fuzz;
pub mod gate;
pub mod gateway;
pub mod helper;
pub mod local;
pub(crate) mod locale;
pub(crate) mod parcel;
pub mod prompt;
pub mod reasons;
pub mod script;
pub mod ssh;

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use titan_config::Error;
use titan_config::cluster::{Cluster, Host, Reach, SshOptions};
use titan_store::dir::BatchDir;
use titan_store::hash::sha256;
pub use titan_store::temporaries::Temporaries;
use tokio::io::{AsyncRead, AsyncWrite};

pub use allocation::{AllocationTerms, Allocator};
pub use binaries::Binaries;
pub use child::StderrTail;
pub use control::ControlDirectory;
pub use gate::{Gates, LoginPermit};
use gateway::Gateways;
pub use locale::Locale;
pub use reasons::{LaunchError, LaunchErrorKind};
pub use ssh::access::share_logins;
use ssh::login::Login;

/// Resources that all launchers share.
pub struct Launching {
    /// The agents that can be sent.
    pub binaries: Binaries,
    /// Limits on logins at once.
    pub gates: Gates,
    pub gateways: Gateways,
    /// Directory for ssh's control sockets, if any host is reached by ssh.
    pub control: Option<ControlDirectory>,
    pub ssh: SshOptions,
    /// Locale that tasks have on every host. None: they have what they find there.
    pub locale: Option<Locale>,
    /// Id of the batch, for names.
    pub batch: String,
    /// Distinguishes the batch from others with the same ID.
    pub token: String,
    /// The batch's directory.
    pub directory: Option<PathBuf>,
    /// Time for which an allocation waits for a connection.
    pub lease: Duration,
    /// Working directory of local processes. None: titan's own.
    pub folder: Option<PathBuf>,
}

impl Launching {
    /// Prepares to reach the hosts of a cluster. `name` names the control socket directory, which is
    /// registered in `temporaries`.
    pub fn new(cluster: &Cluster, name: &str, temporaries: Option<&Temporaries>) -> Result<Self, Error> {
        Ok(Self {
            binaries: Binaries::default(),
            gates: Gates::default(),
            gateways: Gateways::default(),
            control: ControlDirectory::for_cluster(cluster, name, temporaries)?,
            ssh: cluster.ssh.clone(),
            locale: None,
            batch: name.to_owned(),
            token: token(RandomState::new().hash_one(0)),
            directory: None,
            lease: cluster.scheduler.lease,
            folder: None,
        })
    }

    /// Makes the launchers use, and find, the allocations of a batch.
    #[must_use]
    pub fn for_batch(self, directory: &BatchDir) -> Self {
        let batch = directory.id().to_string();
        let token = token(directory.secret());
        Self { batch, token, directory: Some(directory.path().to_owned()), ..self }
    }

    /// Returns the directory for ssh's control sockets.
    fn control(&self) -> Result<&ControlDirectory, LaunchError> {
        self.control.as_ref().ok_or_else(|| LaunchError::lost("no directory for ssh control sockets"))
    }
}

/// Derives a name that may be public from a secret.
fn token(secret: u64) -> String {
    sha256(&secret.to_le_bytes())[..16].to_owned()
}

/// A stream that reaches an agent; the agent's hello is the first thing on it.
pub struct Link {
    pub reader: Box<dyn AsyncRead + Send + Unpin>,
    pub writer: Box<dyn AsyncWrite + Send + Unpin>,
    /// Output of the other end on its stderr.
    pub stderr: StderrTail,
    /// Keeps the connection open. Dropping it closes the connection and kills its local processes.
    pub guard: Box<dyn LinkGuard>,
    pub stats: LaunchStats,
}

/// Owns a link's local processes. Dropping it kills them.
pub trait LinkGuard: Send {
    /// Waits until the other end has closed. Returns true if the local process exited without a signal.
    fn closed(&mut self) -> BoxFuture<'_, bool>;
}

/// Measurements of a launch, for progress and reports.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct LaunchStats {
    /// Time that it took to get a shell, where there is one.
    pub login: Duration,
    /// Bytes of the agent that had to be sent. None: agents are never sent there.
    pub sent_bytes: Option<u64>,
}

pub use titan_store::system::BoxFuture;

/// Starts agents on a host.
pub trait Launcher: Send + Sync {
    /// Starts an agent with the given rendezvous name, or connects to the one that is already running. If the
    /// future is dropped, nothing of the connection is left behind.
    fn launch<'a>(&'a self, launching: &'a Launching, rendezvous: &'a str) -> BoxFuture<'a, Result<Link, LaunchError>>;

    /// Returns `None` for a permanent host.
    fn allocator(&self) -> Option<&dyn Allocator> {
        None
    }

    /// True if the agents are processes of this machine that titan has started itself.
    fn is_local(&self) -> bool {
        false
    }

    /// Opens a shell on the host, for diagnostics.
    fn shell<'a>(&'a self, _launching: &'a Launching) -> BoxFuture<'a, Result<Shell, LaunchError>> {
        Box::pin(async { Err(LaunchError::lost("cannot open a shell on this host")) })
    }
}

/// A shell's streams, and how long it took to get them.
pub struct Shell {
    pub reader: Box<dyn AsyncRead + Send + Unpin>,
    pub writer: Box<dyn AsyncWrite + Send + Unpin>,
    pub stderr: StderrTail,
    pub guard: Box<dyn LinkGuard>,
    /// Variables that the user's own ssh configuration sends along.
    pub sent: BTreeMap<String, String>,
    /// Time that the login took. Zero as long as it isn't known.
    pub login: Duration,
    pub begun: Instant,
    /// Held until the login completes, which the shell's first output shows.
    pub permit: Option<LoginPermit>,
    /// The login by ssh, as long as ssh itself may be what fails.
    pub login_by_ssh: Option<Login>,
    /// The host's `command`, if that is what started the shell.
    pub command: Option<Vec<String>>,
}

/// Decides how this process reaches hosts.
pub trait Transport: Send + Sync {
    /// Prepares what the launchers of these hosts share. See [`Launching::new`].
    fn launching(&self, cluster: &Cluster, name: &str, temporaries: Option<&Temporaries>) -> Result<Launching, Error> {
        Ok(Launching { locale: Locale::of_commands(cluster), ..Launching::new(cluster, name, temporaries)? })
    }

    fn launcher(&self, host: &Host, options: &SshOptions) -> Arc<dyn Launcher>;
}

/// Reaches each host as its entry in the cluster file says.
#[derive(Debug, Clone, Copy)]
pub struct Direct;

impl Transport for Direct {
    fn launcher(&self, host: &Host, options: &SshOptions) -> Arc<dyn Launcher> {
        launcher_for(host, options)
    }
}

/// Stands for a host that only the leader of a detached batch can reach.
struct Unreachable;

impl Launcher for Unreachable {
    fn launch<'a>(
        &'a self,
        _launching: &'a Launching,
        _rendezvous: &'a str,
    ) -> BoxFuture<'a, Result<Link, LaunchError>> {
        Box::pin(async { Err(LaunchError::lost("this batch has no host daemons")) })
    }
}

pub fn launcher_for(host: &Host, options: &SshOptions) -> Arc<dyn Launcher> {
    if let Some(launcher) = allocation::launcher_for(host, |login_node| launcher_for(login_node, options)) {
        return launcher;
    }
    match &host.reach {
        Reach::Local => Arc::new(local::Local::new(host)),
        Reach::Command(words) => Arc::new(command::Command::new(host, words)),
        Reach::Ssh { .. } => Arc::new(ssh::Ssh::new(host, options.control)),
        Reach::Slurm(_) => unreachable!("a Slurm node belongs to a pool"),
        Reach::Deputy(_) => Arc::new(Unreachable),
    }
}
