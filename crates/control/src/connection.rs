//! Connects to a host's daemon over the same transport as the host's agent, and starts the daemon if it is not running.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde::de::DeserializeOwned;
use titan_config::cluster::{Cluster, Host, SshOptions};
use titan_config::{Diagnostic, Error};
use titan_engine::driver::handshake::rendezvous_name;
use titan_launch::each_host::retry_while_busy;
use titan_launch::{AgentLink, LaunchContext, LaunchError, LaunchErrorKind, Transport};
use titan_platform::sync::lock;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;

use crate::protocol::{DaemonCall, DaemonReply, NO_BATCH_MESSAGE, UploadStatus};
use crate::transfer::{self, UploadEntry};
use crate::wire;

/// Prefix of a daemon's name.
pub(crate) const DAEMON_NAME_PREFIX: &str = "daemon";
/// Prefix of an alias that identifies a daemon by its batch. The batch ID follows the prefix.
pub(crate) const BATCH_ALIAS_PREFIX: &str = "daemonof";
/// Maximum time to wait for a daemon's reply.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay before a failed login is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Delay before a refused login is retried. It is long because some hosts ban addresses with repeated failures.
const REFUSED_RETRY_DELAY: Duration = Duration::from_secs(60);

/// Returns the name of a host's daemon. The name is derived from `secret`, a random number that is chosen at the
/// handover, so it cannot be guessed.
pub(crate) fn daemon_name(secret: u64, host_name: &str) -> String {
    format!("{DAEMON_NAME_PREFIX}{}", rendezvous_name(secret, host_name))
}

/// Returns `true` if the host rejected the login, or if the error is otherwise not expected to go away on a retry.
pub(crate) fn is_login_refused(error: &LaunchError) -> bool {
    matches!(error.kind, LaunchErrorKind::Permanent | LaunchErrorKind::Rejected)
}

/// An error from a call to a daemon.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    #[error(transparent)]
    Launch(#[from] LaunchError),
    #[error("the host daemon is not responding")]
    Timeout,
    #[error(
        "cannot run the host daemon: the host was sent only the agent, not the whole titan program (remove the host's \
         'agent' key; for another architecture, run packaging/install-agent)"
    )]
    AgentOnly,
    /// The host does not have the batch.
    #[error("{0}")]
    NoBatch(String),
    /// Any other error message from the host: either the error in a [`DaemonReply`] or the last line on stderr.
    #[error("{0}")]
    Remote(String),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl CallError {
    /// Classifies an error that a daemon has sent as text.
    pub(crate) fn decode(message: String) -> Self {
        if message.contains(NO_BATCH_MESSAGE) { Self::NoBatch(message) } else { Self::Remote(message) }
    }

    pub(crate) fn is_no_batch(&self) -> bool {
        matches!(self, Self::NoBatch(_))
    }
}

impl Diagnostic for CallError {
    fn hint(&self) -> Option<String> {
        if let Self::Launch(error) = self { error.hint.clone() } else { None }
    }
}

/// Connects to the daemons on a set of hosts.
#[derive(Clone)]
pub(crate) struct DaemonConnector {
    transport: Arc<dyn Transport>,
    launch_context: Arc<LaunchContext>,
    /// The last connection error of each host, and the time at which a retry is allowed. Until then, the cached error
    /// is returned without another login.
    recent_failures: Arc<Mutex<BTreeMap<String, (LaunchError, Instant)>>>,
}

/// A connection to a daemon.
pub(crate) struct DaemonConnection {
    /// The daemon is launched like an agent, so its streams have the same type.
    pub(crate) link: AgentLink,
}

impl DaemonConnector {
    pub(crate) fn new(transport: &Arc<dyn Transport>, hosts: Vec<Host>, ssh: &SshOptions) -> Result<Self, Error> {
        // The directory for ssh's control sockets must be unique among all connectors in use.
        static NEXT_ID: AtomicUsize = AtomicUsize::new(0);
        let control_dir_name = format!("client-{}-{}", std::process::id(), NEXT_ID.fetch_add(1, Ordering::Relaxed));
        let launch_context = transport.launch_context(
            &Cluster { hosts, ssh: ssh.clone(), ..Cluster::default() },
            &control_dir_name,
            None,
        )?;
        Ok(Self {
            transport: Arc::clone(transport),
            launch_context: Arc::new(launch_context),
            recent_failures: Arc::default(),
        })
    }

    pub(crate) async fn connect(&self, host: &Host, daemon_name: &str) -> Result<DaemonConnection, LaunchError> {
        if let Some((error, _)) =
            lock(&self.recent_failures).get(&host.name).filter(|(_, retry_at)| Instant::now() < *retry_at)
        {
            return Err(error.clone());
        }
        // A daemon does not need the tasks' working directory, which may have been removed.
        let launcher = self.transport.launcher(&Host { workdir: None, ..host.clone() }, &self.launch_context.ssh);
        let start_timeout = self.launch_context.ssh.start_timeout;
        let result = retry_while_busy(start_timeout, || launcher.launch(&self.launch_context, daemon_name)).await;
        if let Err(error) = &result {
            let retry_at = Instant::now() + if is_login_refused(error) { REFUSED_RETRY_DELAY } else { RETRY_DELAY };
            lock(&self.recent_failures).insert(host.name.clone(), (error.clone(), retry_at));
        }
        result.map(|link| DaemonConnection { link })
    }

    /// Makes one call on a new connection.
    pub(crate) async fn call<T: DeserializeOwned>(
        &self,
        host: &Host,
        daemon_name: &str,
        call: &DaemonCall,
    ) -> Result<T, CallError> {
        self.connect(host, daemon_name).await?.call(call).await
    }
}

impl DaemonConnection {
    pub(crate) async fn call<T: DeserializeOwned>(
        &mut self,
        call: &(impl serde::Serialize + Sync),
    ) -> Result<T, CallError> {
        let exchange = async {
            wire::send(&mut *self.link.writer, call).await?;
            wire::receive::<DaemonReply<T>>(&mut *self.link.reader, REPLY_TIMEOUT).await
        };
        match exchange.await {
            Ok(reply) => reply.map_err(CallError::decode),
            Err(error) if error.kind() == io::ErrorKind::TimedOut => Err(CallError::Timeout),
            // A standalone agent responds with its own greeting, which is not a valid frame.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => Err(CallError::AgentOnly),
            Err(error) => {
                let stderr = self.link.stderr.wait_for_text().await;
                Err(stderr.lines().next_back().map_or(error.into(), |line| CallError::decode(line.to_owned())))
            }
        }
    }

    /// Uploads files to the daemon, which copies them to all replicas.
    pub(crate) async fn upload(&mut self, entries: &[UploadEntry]) -> io::Result<()> {
        upload(&mut tokio::io::join(&mut *self.link.reader, &mut *self.link.writer), entries).await
    }

    /// Makes a call whose reply is a stream of files, and writes those files to `directory`.
    pub(crate) async fn download(&mut self, call: &DaemonCall, directory: &Path) -> io::Result<()> {
        wire::send(&mut *self.link.writer, call).await?;
        transfer::receive(&mut *self.link.reader, directory).await?
    }
}

/// Performs a [`DaemonCall::Upload`] on `stream`, and waits for the upload to complete.
pub(crate) async fn upload(
    stream: &mut (impl AsyncRead + AsyncWrite + Send + Unpin),
    entries: &[UploadEntry],
) -> io::Result<()> {
    wire::send(stream, &DaemonCall::Upload).await?;
    transfer::send(stream, entries).await?;
    while let UploadStatus::InProgress =
        wire::receive::<DaemonReply<UploadStatus>>(stream, REPLY_TIMEOUT).await?.map_err(io::Error::other)?
    {}
    Ok(())
}
