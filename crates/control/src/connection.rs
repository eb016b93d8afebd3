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
use titan_manager::journal::HostTraffic;
use titan_platform::sync::lock;
use titan_proto::message::TransferSample;
use titan_system::boxed;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::paced_stream::StreamPump;
use crate::protocol::{DaemonCall, DaemonReply, NO_BATCH_MESSAGE};
use crate::transfer::{self, UploadEntry};
use crate::upload::upload_through_cache;
use crate::wire::{self, REPLY_TIMEOUT};

/// Prefix of a daemon's name.
pub(crate) const DAEMON_NAME_PREFIX: &str = "daemon";
/// Prefix of an alias that identifies a daemon by its batch. The batch ID follows the prefix.
pub(crate) const BATCH_ALIAS_PREFIX: &str = "daemonof";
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
    host_name: String,
    /// Set once the connection is a paced stream.
    pacing: Option<Pacing>,
}

struct Pacing {
    /// The bytes that have crossed the link since pacing started.
    traffic: Arc<Mutex<HostTraffic>>,
    _pump: JoinSet<io::Result<()>>,
}

impl DaemonConnector {
    pub(crate) fn new(transport: &Arc<dyn Transport>, hosts: Vec<Host>, ssh: &SshOptions) -> Result<Self, Error> {
        // The directory for ssh's control sockets must be unique among all connectors in use.
        static NEXT_ID: AtomicUsize = AtomicUsize::new(0);
        let control_dir_name = format!("client-{}-{}", std::process::id(), NEXT_ID.fetch_add(1, Ordering::Relaxed));
        let mut cluster = Cluster::default().with_hosts(hosts);
        cluster.ssh = ssh.clone();
        let launch_context = transport.launch_context(&cluster, &control_dir_name, None)?;
        Ok(Self {
            transport: Arc::clone(transport),
            launch_context: Arc::new(LaunchContext { reuses_logins: true, ..launch_context }),
            recent_failures: Arc::default(),
        })
    }

    /// Returns the recent progress of slow uploads of the executable.
    pub(crate) fn take_executable_upload_sample(&self) -> Option<TransferSample> {
        self.launch_context.upload_queue.progress.take_sample()
    }

    pub(crate) async fn connect(&self, host: &Host, daemon_name: &str) -> Result<DaemonConnection, LaunchError> {
        if let Some((error, _)) =
            lock(&self.recent_failures).get(&host.name).filter(|(_, retry_at)| Instant::now() < *retry_at)
        {
            return Err(error.clone());
        }
        // A daemon does not need the tasks' working directory, which may have been removed.
        let launcher = self.transport.launcher(&host.without_workdir(), &self.launch_context.ssh);
        let start_timeout = self.launch_context.ssh.start_timeout;
        let result = retry_while_busy(start_timeout, || launcher.launch(&self.launch_context, daemon_name)).await;
        if let Err(error) = &result {
            let retry_at = Instant::now() + if is_login_refused(error) { REFUSED_RETRY_DELAY } else { RETRY_DELAY };
            lock(&self.recent_failures).insert(host.name.clone(), (error.clone(), retry_at));
        }
        result.map(|link| DaemonConnection { link, host_name: host.name.clone(), pacing: None })
    }

    /// Turns `connection` into a paced stream. Returns the bytes that cross the link from then on.
    pub(crate) async fn pace(&self, connection: &mut DaemonConnection) -> Result<Arc<Mutex<HostTraffic>>, CallError> {
        if let Some(pacing) = &connection.pacing {
            return Ok(Arc::clone(&pacing.traffic));
        }
        let may_compress = !connection.link.stats.is_compressed;
        connection.call::<()>(&DaemonCall::Pace { may_compress }).await?;
        let (pump, stream) = StreamPump::new(&self.transport, may_compress);
        let (reader, writer) = tokio::io::split(stream);
        let mut link_reader = std::mem::replace(&mut connection.link.reader, Box::new(reader));
        let mut link_writer = std::mem::replace(&mut connection.link.writer, Box::new(writer));
        let traffic = Arc::clone(&pump.traffic);
        let mut pump_task = JoinSet::new();
        pump_task.spawn(boxed(async move { pump.run(&mut *link_reader, &mut *link_writer).await }));
        connection.pacing = Some(Pacing { traffic: Arc::clone(&traffic), _pump: pump_task });
        Ok(traffic)
    }

    /// Uploads files to a daemon, which copies them to all replicas. `stream` must be paced.
    pub(crate) async fn upload(
        &self,
        stream: &mut (impl AsyncRead + AsyncWrite + Send + Unpin),
        entries: &[UploadEntry],
        on_progress: impl FnMut(TransferSample),
    ) -> io::Result<()> {
        upload_through_cache(stream, &*self.transport, entries, on_progress).await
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
        self.send_call(call).await?;
        self.receive_reply().await
    }

    pub(crate) fn host_name(&self) -> &str {
        &self.host_name
    }

    /// Sends a call without waiting for its reply, so that several calls can share one round trip.
    pub(crate) async fn send_call(&mut self, call: &(impl serde::Serialize + Sync)) -> Result<(), CallError> {
        match wire::send(&mut *self.link.writer, call).await {
            Ok(()) => Ok(()),
            Err(error) => Err(self.explain(error).await),
        }
    }

    pub(crate) async fn receive_reply<T: DeserializeOwned>(&mut self) -> Result<T, CallError> {
        match wire::receive::<DaemonReply<T>>(&mut *self.link.reader, REPLY_TIMEOUT).await {
            Ok(reply) => reply.map_err(CallError::decode),
            Err(error) => Err(self.explain(error).await),
        }
    }

    async fn explain(&mut self, error: io::Error) -> CallError {
        match error.kind() {
            io::ErrorKind::TimedOut => CallError::Timeout,
            // A standalone agent responds with its own greeting, which is not a valid frame.
            io::ErrorKind::InvalidData => CallError::AgentOnly,
            _ => {
                let stderr = self.link.stderr.wait_for_text().await;
                stderr.lines().next_back().map_or(error.into(), |line| CallError::decode(line.to_owned()))
            }
        }
    }

    /// Makes a call whose reply is a stream of files, and writes those files to `directory`.
    pub(crate) async fn download(&mut self, call: &DaemonCall, directory: &Path) -> io::Result<()> {
        wire::send(&mut *self.link.writer, call).await?;
        transfer::receive(&mut *self.link.reader, directory).await?
    }
}
