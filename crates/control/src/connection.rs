//! Reaches a host's daemon the way its agent is reached, and starts it if it is not running.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde::de::DeserializeOwned;
use titan_collections::SortedMap;
use titan_config::cluster::{Cluster, Host, SshOptions};
use titan_config::{Diagnostic, Error};
use titan_engine::driver::handshake::rendezvous_name;
use titan_launch::prompt::Deadline;
use titan_launch::{LaunchError, LaunchErrorKind, Launching, Link, Transport};
use titan_platform::sync::lock;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;

use crate::protocol::{Call, Reply, Upload};
use crate::transfer::{self, Source};
use crate::wire;

/// The prefix of a daemon's name.
pub(crate) const DAEMON_PREFIX: &str = "daemon";
/// The prefix of a name that stands for the daemon of a batch, whose ID follows.
pub(crate) const BY_BATCH_PREFIX: &str = "daemonof";
/// Time in which a daemon must reply.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause after a failed login, and after one that was refused: some hosts ban addresses that fail often.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const REFUSED_RETRY_DELAY: Duration = Duration::from_secs(60);

/// Returns the name of a host's daemon. Nobody who lacks the secret can guess it.
pub(crate) fn daemon_name(secret: u64, host: &str) -> String {
    format!("{DAEMON_PREFIX}{}", rendezvous_name(secret, host))
}

pub(crate) fn is_refused(error: &LaunchError) -> bool {
    matches!(error.kind, LaunchErrorKind::Permanent | LaunchErrorKind::Rejected)
}

/// Why a call to a daemon has failed.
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
    /// The host's own text: the error in a [`Reply`], or the last line on stderr.
    #[error("{0}")]
    Remote(String),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl Diagnostic for CallError {
    fn hint(&self) -> Option<String> {
        if let Self::Launch(error) = self { error.hint.clone() } else { None }
    }
}

/// Connects to the daemons on a set of hosts.
#[derive(Clone)]
pub(crate) struct Connector {
    transport: Arc<dyn Transport>,
    launching: Arc<Launching>,
    /// The last failure to reach each host, and until when it is repeated instead of logging in again.
    failures: Arc<Mutex<SortedMap<String, (LaunchError, Instant)>>>,
}

/// A connection to a daemon.
pub(crate) struct Connection {
    pub(crate) link: Link,
}

impl Connector {
    pub(crate) fn new(transport: &Arc<dyn Transport>, hosts: Vec<Host>, ssh: &SshOptions) -> Result<Self, Error> {
        // The name of the directory for ssh's control sockets, which must differ from all others in use.
        static COUNT: AtomicUsize = AtomicUsize::new(0);
        let name = format!("client-{}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
        let launching = transport.launching(&Cluster { hosts, ssh: ssh.clone(), ..Cluster::default() }, &name, None)?;
        Ok(Self { transport: Arc::clone(transport), launching: Arc::new(launching), failures: Arc::default() })
    }

    pub(crate) async fn connect(&self, host: &Host, name: &str) -> Result<Connection, LaunchError> {
        if let Some((error, _)) = lock(&self.failures).get(&host.name).filter(|(_, until)| Instant::now() < *until) {
            return Err(error.clone());
        }
        // A daemon does not need the tasks' working directory, which may be gone.
        let launcher = self.transport.launcher(&Host { workdir: None, ..host.clone() }, &self.launching.ssh);
        let limit = self.launching.ssh.start_timeout;
        let launched = Deadline::after(limit).run(launcher.launch(&self.launching, name)).await;
        let launched = launched.unwrap_or_else(|_| Err(LaunchError::too_slow(limit)));
        if let Err(error) = &launched {
            let until = Instant::now() + if is_refused(error) { REFUSED_RETRY_DELAY } else { RETRY_DELAY };
            lock(&self.failures).insert(host.name.clone(), (error.clone(), until));
        }
        launched.map(|link| Connection { link })
    }

    /// Makes one call on a new connection.
    pub(crate) async fn call<T: DeserializeOwned>(&self, host: &Host, name: &str, call: &Call) -> Result<T, CallError> {
        self.connect(host, name).await?.call(call).await
    }
}

impl Connection {
    pub(crate) async fn call<T: DeserializeOwned>(
        &mut self,
        call: &(impl serde::Serialize + Sync),
    ) -> Result<T, CallError> {
        let replied = async {
            wire::send(&mut *self.link.writer, call).await?;
            wire::receive::<Reply<T>>(&mut *self.link.reader, REPLY_TIMEOUT).await
        };
        match replied.await {
            Ok(reply) => reply.map_err(CallError::Remote),
            Err(error) if error.kind() == io::ErrorKind::TimedOut => Err(CallError::Timeout),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => Err(CallError::AgentOnly),
            Err(error) => {
                let stderr = self.link.stderr.wait_for_text().await;
                Err(stderr.lines().next_back().map_or(error.into(), |line| CallError::Remote(line.to_owned())))
            }
        }
    }

    /// Stores files on all replicas.
    pub(crate) async fn upload(&mut self, sources: &[Source]) -> io::Result<()> {
        upload(&mut tokio::io::join(&mut *self.link.reader, &mut *self.link.writer), sources).await
    }

    /// Makes a call that is answered with files, and stores them in a directory.
    pub(crate) async fn download(&mut self, call: &Call, directory: &Path) -> io::Result<()> {
        wire::send(&mut *self.link.writer, call).await?;
        transfer::receive(&mut *self.link.reader, directory).await?
    }
}

/// Performs [`Call::Upload`] on a stream.
pub(crate) async fn upload(
    stream: &mut (impl AsyncRead + AsyncWrite + Send + Unpin),
    sources: &[Source],
) -> io::Result<()> {
    wire::send(stream, &Call::Upload).await?;
    transfer::send(stream, sources).await?;
    while let Upload::InProgress =
        wire::receive::<Reply<Upload>>(stream, REPLY_TIMEOUT).await?.map_err(io::Error::other)?
    {}
    Ok(())
}
